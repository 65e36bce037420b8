"""Mutants of a cluster that uses `peers=`. The rules are those of `raft.policy.founding`, `raft.reconfiguration` and
`node.cluster.peer_lists`."""

from dataclasses import replace

from msgspec import structs

from replidict.node.cluster import discovery, peer_lists
from replidict.raft.callbacks import Callbacks
from replidict.raft.configurations import MemberSet
from replidict.raft.links import Links
from replidict.raft.peer_admission import PeerAdmission
from replidict.raft.policy import founding
from replidict.raft.policy.founding import Newcomer
from replidict.raft.reconfiguration import Reconfiguration
from replidict.raft.state import RaftState
from replidict.storage.member_record import MemberRecord
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import peer_lists as scenarios

# -- creating a cluster -----------------------------------------------------------------------------------------------


@mutant("founding 1", scenario=scenarios.an_empty_majority_waits)
def every_peer_must_answer() -> Replacements:
    """An empty majority creates a second cluster."""
    yield founding, "obstacle_to_founding", lambda answers: None
    yield founding, "_obstacle_in_links", lambda reports: None
    yield founding, "wanted_voters", len
    yield founding, "may_promise", lambda report, proposal: True


@mutant("founding 9", scenario=scenarios.the_lists_differ)
def the_same_list_everywhere() -> Replacements:
    """A node creates a cluster with other nodes than it lists."""
    report = Newcomer.report
    everybody = ["n1:7000", "n2:7000", "n3:7000"]
    yield Newcomer, "report", lambda self: structs.replace(report(self), peers=everybody)


@mutant("peer lists 3", scenario=scenarios.empty_founders_of_an_old_release_wait)
def empty_old_founders_begin_anew() -> Replacements:
    """Founders that were emptied before their upgrade create a second cluster."""
    yield peer_lists, "take_correction", lambda store, address, new_id: None


@mutant("peer lists 3", scenario=scenarios.an_old_founder_that_has_voted_stays_a_member)
def a_vote_is_a_promise() -> Replacements:
    """A founder forgets its vote when it is upgraded."""
    yield MemberRecord, "has_promised_nothing", property(lambda self: not self._log.last_index)


# -- taking a member's place ------------------------------------------------------------------------------------------


@mutant("reconfiguration 7", scenario=scenarios.every_disk_is_lost_in_turn)
def a_replacement_has_no_vote() -> Replacements:
    """An empty node has the vote of a member whose entries it lacks."""
    yield MemberSet, "replaced", lambda self, name, node_id: replace(self, node_ids={**self.node_ids, name: node_id})


@mutant("reconfiguration 7", scenario=scenarios.the_third_founder_starts_after_the_upgrade)
def an_unknown_founder_is_replaced() -> Replacements:
    """An empty node has the vote of a founder that the leader has never met."""
    original = Reconfiguration._may_be_another_node

    def if_known(self, name, node_id):
        return self._state.node_id_of(name) is not None and original(self, name, node_id)

    yield Reconfiguration, "_may_be_another_node", if_known


def _without_in_place(is_affected):
    """Make the leader take some requests of nodes with `peers=` for those of nodes with `join=`."""
    original = Reconfiguration._plan_addition

    def added(self, change):
        is_in_place = change.in_place and not is_affected(self._state.members, change)
        return original(self, structs.replace(change, in_place=is_in_place))

    return Reconfiguration, "_plan_addition", added


@mutant("reconfiguration 7", scenario=scenarios.a_removed_node_stays_out)
def admit_only_at_a_members_address() -> Replacements:
    """A node that was removed comes back by itself."""
    yield _without_in_place(lambda members, change: change.address not in members.all)


@mutant("reconfiguration 7", scenario=scenarios.a_read_replica_stays_one)
def peers_give_no_vote_to_a_replica() -> Replacements:
    """A read replica that starts with `peers=` becomes a voter."""
    yield _without_in_place(lambda members, change: change.address not in members.node_ids)


@mutant("reconfiguration 7", scenario=scenarios.a_running_member_is_not_replaced)
def the_old_node_must_be_gone() -> Replacements:
    """An empty node with the same address takes the vote of a healthy member."""
    yield Links, "is_running", lambda self, name: False


@mutant("reconfiguration 7", scenario=scenarios.a_claim_is_not_enough)
def the_new_node_must_answer() -> Replacements:
    """A node that only claims a member's address takes that member's vote."""
    yield Callbacks, "obstacle", lambda self, address, node_id: None


# -- a directory that returns -----------------------------------------------------------------------------------------


@mutant("reconfiguration 7", scenario=scenarios.two_directories_take_turns)
def a_displaced_node_asks_for_its_place() -> Replacements:
    """A directory whose volume was not mounted stays out for ever."""
    yield discovery, "needs_current_members", lambda engine: False


@mutant("elections 3", scenario=scenarios.a_displaced_directory_is_not_the_only_voter)
def a_displaced_node_does_not_stand() -> Replacements:
    """A directory that returns votes as its successor, and leads without the latest writes."""
    yield RaftState, "votes_in", lambda self, members: self.address in members.voters


@mutant("reconfiguration 7", scenario=scenarios.a_displaced_directory_completes_no_majority)
def a_displaced_node_is_refused() -> Replacements:
    """The members count a directory that returns as its successor, and elect a leader without the latest writes."""
    yield PeerAdmission, "identity_refusal", lambda self, address, node_id: None
