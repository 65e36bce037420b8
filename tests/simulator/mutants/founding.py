"""Mutants of `raft.policy.founding`. They have a list of their own, because the seeds of `BoxSite` detect them."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from replidict.raft.policy import founding
from replidict.raft.policy.founding import Newcomer
from tests.simulator.mutants.mutant import Replacements

FOUNDING_MUTANTS: dict[str, Callable[[], Replacements]] = {}


def mutant(remove: Callable[[], Replacements]) -> None:
    FOUNDING_MUTANTS[remove.__name__.replace("_", "-")] = remove


def _reporting(**changes: Any) -> tuple[Any, str, Any]:
    report = Newcomer.report
    return Newcomer, "report", lambda self: replace(report(self), **changes)


def _forgetting(**changes: Any) -> tuple[Any, str, Any]:
    """Make a restarted node lose a part of its promises."""
    init = Newcomer.__init__

    def forgetful(self, identity, promises, **arguments):
        init(self, identity, replace(promises, **changes), **arguments)

    return Newcomer, "__init__", forgetful


@mutant
def silence_is_no_answer() -> Replacements:
    "Rule 1. The nodes on each side of a partition create a cluster."
    obstacle = founding.obstacle_to_founding

    def ignoring_silence(answers):
        reports = {address: each for address, each in answers.items() if not isinstance(each, str)}
        return obstacle({each.address: each for each in reports.values()} | reports)

    yield founding, "obstacle_to_founding", ignoring_silence
    yield _reporting(unreached=[])  # rule 10 would stop them, too


@mutant
def a_failed_lookup_is_no_answer() -> Replacements:
    "Rule 1. A node whose lookup has failed overlooks a cluster."
    yield _reporting(lookup_error="")


@mutant
def ask_what_the_others_know() -> Replacements:
    "Rule 1. A proposer overlooks a cluster that only another founder lists."
    known_to = founding.addresses_known_to
    may_promise = founding.may_promise

    def own_list(answers):
        own, *others = answers
        return known_to([own, *(each if isinstance(each, str) else replace(each, known=[]) for each in others)])

    yield founding, "addresses_known_to", own_list
    yield founding, "may_promise", lambda report, proposal: may_promise(replace(report, known=[]), proposal)


@mutant
def check_the_list_when_promising() -> Replacements:
    "Rule 1. A node promises although it has learned of an address that the proposer has not asked."
    may_promise = founding.may_promise
    yield founding, "may_promise", lambda report, new: may_promise(replace(report, known=[], lookup_error=""), new)
    yield _reporting(unreached=[])  # rule 10 would usually stop it, too


@mutant
def count_nodes_by_id() -> Replacements:
    "Rule 1. A node that is listed under two names counts twice."
    obstacle = founding.obstacle_to_founding

    def counting_addresses(answers):
        found = obstacle(answers)
        return None if found and found.startswith("more nodes") and len(answers) >= 3 else found

    yield founding, "obstacle_to_founding", counting_addresses


@mutant
def founders_may_vote() -> Replacements:
    "Rule 1. A node with voter=False becomes a founder."
    yield _reporting(voter=True)


@mutant
def one_promise_at_a_time() -> Replacements:
    "Rule 2. A node promises to two foundings, and both succeed."
    yield founding, "supersedes", lambda new, old: True


@mutant
def promises_are_on_disk() -> Replacements:
    "Rule 2. A restarted node promises again."
    yield _forgetting(given=[])


@mutant
def everybody_must_promise() -> Replacements:
    "Rule 2. A founding succeeds although a node has refused it."
    yield founding, "has_promised", lambda answer, node_id, proposal: not isinstance(answer, str)


@mutant
def proposals_are_withdrawn() -> Replacements:
    "Rule 3. After a failed proposal, no cluster is ever created."
    yield founding, "outstanding", lambda given, withdrawn: given


@mutant
def only_the_proposer_withdraws() -> Replacements:
    "Rule 3. A node drops its promise while the proposer is still collecting others."
    yield _reporting(withdrawn=1 << 40)


@mutant
def proposal_numbers_are_on_disk() -> Replacements:
    "Rule 3. A restarted proposer reuses a number, so its old proposal is not withdrawn, or its new one seems to be."
    yield _forgetting(proposed=0)


@mutant
def founders_follow_the_proposer() -> Replacements:
    "Rule 4. The other founders ask to join a cluster that has no leader without them."
    yield founding, "proves_success", lambda report, proposal, later: False


@mutant
def founders_are_named_by_id() -> Replacements:
    "Rule 4. A node that has lost its disk, or shares an address, is taken for the founder that had its address."
    may_promise = founding.may_promise
    original = Newcomer._founding_that_created_cluster

    def by_address(self, reports):
        node_id = self._node_id
        for given in self._promises.given:
            self._node_id = given.founders.get(self._address, node_id)
        try:
            return original(self, reports)
        finally:
            self._node_id = node_id

    yield founding, "may_promise", lambda report, new: may_promise(replace(report, node_id=new.proposer), new)
    yield founding, "has_promised", lambda answer, _, new: not isinstance(answer, str) and new in answer.promises.given
    yield Newcomer, "_founding_that_created_cluster", by_address


@mutant
def a_lost_proposer_is_superseded() -> Replacements:
    "Rule 5. If a proposer loses its disk, no cluster is ever created."
    yield founding, "supersedes", lambda new, old: False


@mutant
def supersede_only_a_minority() -> Replacements:
    "Rule 5. A founding is superseded although the founders that are gone could have elected a leader."
    yield founding, "supersedes", lambda new, old: old.proposer not in new.nodes


@mutant
def a_superseded_founding_is_not_entered() -> Replacements:
    "Rule 5. A founder enters the old founding while the new one succeeds with its promise."
    proves_success = founding.proves_success
    yield founding, "proves_success", lambda report, proposal, later: proves_success(report, proposal, [])


@mutant
def who_began_to_join_never_creates_a_cluster() -> Replacements:
    "Rule 6. A node that may have been admitted creates another cluster after a restart."
    yield _forgetting(joining="")


@mutant
def join_neither_of_two_clusters() -> Replacements:
    "Rule 7. A node joins one of two clusters."
    note = Newcomer._note_clusters

    def as_one(self, answers):
        note(self, answers)
        self._clusters = dict.fromkeys(self._clusters, min(self._clusters.values(), default=""))

    yield Newcomer, "_note_clusters", as_one
