"""Mutants of `node.founder_check` and `node.cluster.peer_lists`. They have a list of their own, because their stories
need a site with several clusters."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import NamedTuple

from replidict.node import founder_check
from replidict.node.cluster import peer_lists
from replidict.node.founder_check import FounderCheck
from replidict.raft.elections import Elections
from replidict.storage.directory import founded_by
from replidict.storage.member_record import MemberRecord
from tests.simulator import peer_list_scenarios as stories
from tests.simulator.mutants.mutant import Replacements
from tests.simulator.peer_lists import Site

Story = Callable[[Site], None]


class ListMutant(NamedTuple):
    story: Story
    remove: Callable[[], Replacements]


LIST_MUTANTS: dict[str, ListMutant] = {}


def mutant(story: Story) -> Callable[[Callable[[], Replacements]], None]:
    def register(remove: Callable[[], Replacements]) -> None:
        LIST_MUTANTS[remove.__name__.replace("_", "-")] = ListMutant(story, remove)

    return register


# -- no founding beside a cluster -------------------------------------------------------------------------------------


@mutant(stories.an_old_node_is_slow_to_answer)
def wait_for_the_answers() -> Replacements:
    "The new nodes have a leader before the old one has answered."
    yield founder_check, "FIRST_WAIT", 0.0


@mutant(stories.a_founder_never_starts)
def the_wait_ends() -> Replacements:
    "A majority of the founders is not enough."
    yield founder_check, "FIRST_WAIT", inf


@mutant(stories.an_old_node_is_restarted_with_the_new_ones)
def a_refused_connection_is_no_answer() -> Replacements:
    "The new nodes create a cluster while the old one is still loading its data."
    yield FounderCheck, "_on_silence", lambda self, address, why: setattr(self, "awaited", self.awaited - {address})


@mutant(stories.an_old_node_comes_back_late)
def go_on_asking() -> Replacements:
    "A founder that has waited for long overlooks a node that has come back."
    yield founder_check, "FIRST_PAUSE", inf
    yield founder_check, "LATER_PAUSE", inf


@mutant(stories.a_late_founder_is_needed)
def only_another_cluster_counts() -> Replacements:
    "A founder takes its own cluster for another one, and withholds its vote."
    yield FounderCheck, "_is_foreign", lambda self, status: True


@mutant(stories.a_late_founder_restores_the_majority)
def no_wait_once_the_cluster_exists() -> Replacements:
    "A cluster has no leader for three more seconds."
    on_request_vote = Elections.on_request_vote

    def forgetful(self, peer, message):
        on_request_vote(self, peer, message)
        self.was_asked = False

    yield Elections, "on_request_vote", forgetful


@mutant(stories.a_member_is_slow_to_refuse_two_empty_founders)
def wait_until_a_member_connects() -> Replacements:
    "Two founders that have lost their disks create an empty cluster beside the third."
    yield FounderCheck, "_on_answer", lambda self, address, status: setattr(self, "awaited", self.awaited - {address})


@mutant(stories.one_founder_has_a_typo)
def only_a_node_with_entries_counts() -> Replacements:
    "One founder with a typo holds up all the others."
    yield founder_check, "has_entries", lambda status: True


@mutant(stories.an_old_node_has_applied_nothing)
def stored_entries_count() -> Replacements:
    "A node that has yet to apply its log is overlooked."
    yield founder_check, "has_entries", lambda status: status.applied_index > 0


@mutant(stories.an_old_node_has_an_empty_log)
def applied_entries_count() -> Replacements:
    "A node that has its data from a snapshot is overlooked."
    yield founder_check, "has_entries", lambda status: status.log_entries > 0


@mutant(stories.an_old_node_answers_and_crashes)
def silence_frees_no_address() -> Replacements:
    "The new nodes create a cluster as soon as the old one is down."
    yield FounderCheck, "_on_silence", lambda self, address, why: self._set_taken(self.taken - {address})


@mutant(stories.the_new_nodes_restart_while_the_old_one_is_down)
def a_restart_frees_no_address() -> Replacements:
    "A supervisor restarts the new nodes until the old one happens to be down."
    yield FounderCheck, "_read_taken", lambda self: frozenset()


@mutant(stories.an_old_node_is_emptied)
def another_answer_frees_an_address() -> Replacements:
    "The founders wait for ever, although the other cluster is gone."
    set_taken = FounderCheck._set_taken
    yield FounderCheck, "_set_taken", lambda self, taken: set_taken(self, taken | self.taken)


@mutant(stories.an_old_node_was_listed_by_mistake)
def a_correction_frees_an_address() -> Replacements:
    "The founders wait for an address that they no longer list."

    def read_all(self):
        return frozenset(self._path.read_text().split() if self._path.exists() else ())

    yield FounderCheck, "_read_taken", read_all


@mutant(stories.an_answer_arrives_during_an_election)
def ignore_votes_in_flight() -> Replacements:
    "A founder that has been told of the other cluster finishes the election that it has begun."
    step_down = Elections.step_down

    def unless_held_back(self, term, leader=None):
        if not self.is_held_back:
            step_down(self, term, leader)

    yield Elections, "step_down", unless_held_back


@mutant(stories.the_others_have_elected_a_leader)
def a_leader_ends_the_check() -> Replacements:
    "A member of a running cluster never votes."
    yield FounderCheck, "_is_needless", lambda self: False
    yield Elections, "abstains", property(lambda self: self.is_held_back)


@mutant(stories.a_founder_that_has_voted_is_needed)
def only_in_term_zero() -> Replacements:
    "A cluster that has had a leader gets none again."
    init = FounderCheck.__init__

    def in_any_term(self, *arguments):
        init(self, *arguments)
        self.is_over = False

    yield FounderCheck, "__init__", in_any_term


# -- corrected lists --------------------------------------------------------------------------------------------------


@mutant(stories.a_typo_is_corrected)
def take_a_corrected_list() -> Replacements:
    "A typo is permanent."
    yield MemberRecord, "has_promised_nothing", False


@mutant(stories.a_founder_that_has_voted_gets_another_list)
def no_correction_after_a_vote() -> Replacements:
    "A node takes its vote to another cluster."
    yield MemberRecord, "has_promised_nothing", MemberRecord.is_empty_founder


@mutant(stories.a_node_that_has_joined_gets_a_list)
def no_correction_of_later_members() -> Replacements:
    "A node that has just joined creates a second cluster."
    yield (
        MemberRecord,
        "is_empty_founder",
        property(lambda self: self.members.autopilot is None and not self._log.last_index),
    )


@mutant(stories.a_founder_with_discover_gets_a_list)
def no_correction_with_discover() -> Replacements:
    "A founder with `discover=` breaks its promise."
    yield MemberRecord, "is_empty_founder", property(lambda self: self.members.index == 0 and not self._log.last_index)


@mutant(stories.a_list_is_removed)
def no_list_is_no_correction() -> Replacements:
    "A node that is opened without `peers=` creates a cluster of one."
    take_correction = peer_lists.take_correction
    yield peer_lists, "take_correction", lambda store, own, founders: take_correction(store, own, [own, *founders])


@mutant(stories.a_typo_is_corrected)
def keep_the_node_id() -> Replacements:
    "The founders that have met this node take it for one that has lost its disk."
    begin_anew = MemberRecord.begin_anew
    yield (
        MemberRecord,
        "begin_anew",
        lambda self, own, beginning: begin_anew(self, own, founded_by(beginning.members.voters)),
    )
