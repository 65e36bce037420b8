"""Mutants of `node.repair.steps`, `node.repair.leader` and `raft.divergence`."""

from msgspec.structs import replace

from replidict.messages.client_messages import RepairVerdict
from replidict.messages.peer_messages import RemoveMember
from replidict.node.raft_node import RaftNode
from replidict.node.repair import steps
from replidict.node.repair.leader import RepairCoordinator
from replidict.raft import divergence, install_snapshot
from replidict.raft.links import Links
from replidict.raft.peer_admission import PeerAdmission
from replidict.raft.roster import Roster
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import repairs as scenarios


def _as_if(fields):
    """Make the leader check its data as if the question had the fields that `fields` returns."""

    def lacks_data(self, question, name):
        return original(self, replace(question, **fields(self)), name)

    original = RepairCoordinator._lacks_data
    return RepairCoordinator, "_lacks_data", lacks_data


@mutant("repair leader 1", scenario=scenarios.a_cluster_that_was_created_anew_repairs_nobody)
def repair_only_within_the_origin() -> Replacements:
    """The last copy of the data gives way to the empty cluster of two wiped founders."""
    yield _as_if(lambda leader: {"origin": leader._machine.origin.decode()})


@mutant("repair leader 1", scenario=scenarios.a_cluster_that_is_behind_repairs_nobody)
def repair_only_from_newer_data() -> Replacements:
    """The last copy of some writes gives way to a cluster that was rolled back."""
    yield _as_if(lambda leader: {"applied": 0})


@mutant("repair leader 1", scenario=scenarios.a_cluster_with_another_log_repairs_nobody)
def repair_only_from_the_same_log() -> Replacements:
    """The last copy of some writes gives way to a cluster that was rolled back, and has written much since."""
    yield _as_if(lambda leader: {"applied_term": 0})


@mutant("repair leader 1", scenario=scenarios.a_removed_member_stays_out)
def repair_only_listed_nodes() -> Replacements:
    """A removed member comes back by being damaged."""
    yield _as_if(lambda leader: {"has_moved_files": True})


@mutant("repair leader 2", scenario=scenarios.a_repair_needs_a_majority_without_the_member, nodes=2)
def confirm_without_the_damaged_member() -> Replacements:
    """A node gives up its files although the cluster can't do without it."""
    yield RepairCoordinator, "_has_majority_without", lambda *_: True


@mutant("repair leader 3", scenario=scenarios.another_node_answers_the_callback)
def call_the_damaged_node_back() -> Replacements:
    """A node replaces a member whose address it doesn't have."""
    yield RepairCoordinator, "_callback_failure", lambda *_: None


@mutant("repair leader 3", scenario=scenarios.a_damaged_copy_expels_nobody)
def replace_no_running_node() -> Replacements:
    """A damaged copy expels the healthy original."""
    yield Links, "is_running", lambda *_: False


@mutant("repair leader 4", scenario=scenarios.a_late_question_spares_the_successor)
def remove_by_node_id() -> Replacements:
    """A late question removes the successor, which has the same address."""

    def by_address(self, question):
        return answer(
            self, replace(question, old_id=self._state.members.node_ids.get(question.address, question.old_id))
        )

    answer = RepairCoordinator.answer
    yield RepairCoordinator, "answer", by_address


@mutant("repair leader 4", scenario=scenarios.a_removal_waits_for_a_majority)
def never_force_a_repair() -> Replacements:
    """A removal is appended that the remaining voters can't commit."""

    def forced(self, change):
        return make(self, replace(change, force=True) if isinstance(change, RemoveMember) else change)

    make = RepairCoordinator._begin_change
    yield RepairCoordinator, "_begin_change", forced


@mutant("repair leader", scenario=scenarios.a_reader_gets_no_vote)
def inherit_only_a_vote_that_was_there() -> Replacements:
    """A member with `voter=False` becomes a voter."""
    yield RepairCoordinator, "_may_vote", lambda *_: True


@mutant("repair 2", scenario=scenarios.an_interrupted_repair_continues)
def record_a_repair_first() -> Replacements:
    """After a crash, a directory has neither a database nor a repair."""
    yield steps, "write_record", lambda *_: None


@mutant("repair 2", scenario=scenarios.an_interrupted_repair_continues)
def note_joining_first() -> Replacements:
    """An earlier release creates a second cluster in the emptied directory."""
    yield steps, "write_atomically", lambda *_: None


@mutant("repair 3", scenario=scenarios.an_interrupted_repair_continues)
def move_the_database_first() -> Replacements:
    """A database that has lost writes stays behind without the evidence."""
    yield steps, "NODE_FILES", steps.NODE_FILES[::-1]


@mutant("repair 3", scenario=scenarios.an_interrupted_repair_continues)
def keep_the_damaged_files() -> Replacements:
    """What could still be saved from the files is gone."""
    yield steps, "set_aside", lambda path, folder: path.unlink(missing_ok=True)


@mutant("repair 4", scenario=scenarios.a_successor_joins_only_once)
def close_a_repair_before_running() -> Replacements:
    """A successor that loses its database joins again with the same id."""
    yield steps.Repair, "_finish", lambda self: setattr(self, "record", replace(self.record, stage="admitted"))


@mutant("repair 4", scenario=scenarios.a_successor_joins_only_once)
def admit_no_voter_again() -> Replacements:
    """An older copy of a successor's directory becomes a voter with an empty log."""
    yield RepairCoordinator, "_admit", lambda self, _: RepairVerdict("admitted", members=self._engine.members_are())


@mutant("repair 5", scenario=scenarios.a_second_damage_is_not_repaired)
def one_repair_a_day() -> Replacements:
    """A faulty disk gets its vote back again and again."""
    yield steps, "REPAIR_COOLDOWN", 0.0


@mutant("repair reads", scenario=scenarios.an_interrupted_repair_continues)
def withhold_until_repaired() -> Replacements:
    """A repaired node shows an empty dict."""
    yield RaftNode, "_has_what_readers_saw", lambda self: True


@mutant("repair divergence", scenario=scenarios.the_only_copy_of_a_write_is_kept)
def no_snapshot_over_other_data() -> Replacements:
    """A snapshot overwrites the only copy of a write."""
    yield install_snapshot, "check_snapshot", lambda *_: None


@mutant("repair divergence", scenario=scenarios.a_conflicting_log_stops_a_member_for_good)
def stay_stopped_after_a_conflict() -> Replacements:
    """A supervisor restarts a diverged member until its data is overwritten."""
    yield divergence, "leave_note", lambda *_: ""


@mutant("thesis 4.1", scenario=scenarios.wiped_founders_are_no_successors)
def hear_successors_only_within_the_origin() -> Replacements:
    """The last copy of the data takes two wiped founders for repaired members, and follows their second cluster."""

    def has_missed_changes(self, theirs):
        return theirs.members_index > self._roster.lineage().members_index

    yield Roster, "is_foreign", lambda *_: False  # as between releases without rosters
    yield PeerAdmission, "has_missed_changes", has_missed_changes
    yield PeerAdmission, "may_be_foreign", lambda *_: False


@mutant("thesis 4.1", scenario=scenarios.a_newcomer_does_not_vouch_for_wiped_founders)
def hear_non_members_only_within_the_origin() -> Replacements:
    """The last copy of the data adopts the members of a second cluster from a node that has joined that one."""
    yield PeerAdmission, "may_be_foreign", lambda *_: False
