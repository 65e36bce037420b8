"""Mutants of the comparison of digests."""

from math import inf

from replidict.messages.peer_messages import DigestAt
from replidict.raft.digest_comparison import DigestComparison, _Comparison
from replidict.raft.peer import Peer
from replidict.storage.scrubber import Scrubber
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import divergence as stories


@mutant("Identical everywhere", scenario=stories.a_follower_applies_in_another_way)
def compare_digests() -> Replacements:
    """A node that applied a command differently from the others continues, and differs for ever."""

    def question(self: DigestComparison, peer: Peer) -> DigestAt | None:
        return None

    yield DigestComparison, "question", question


@mutant("Identical everywhere", scenario=stories.a_row_of_a_follower_is_flipped)
def tell_who_differs() -> Replacements:
    """The leader knows that a follower differs, but doesn't tell it."""

    def verdict(self: DigestComparison, peer: Peer) -> DigestAt | None:
        return None

    yield DigestComparison, "verdict", verdict


@mutant("Identical everywhere", scenario=stories.a_row_of_the_leader_is_flipped)
def stop_the_leader_too() -> Replacements:
    """A leader that differs from all others stays the leader."""

    def judge(self: DigestComparison, index: int, comparison: _Comparison) -> None:
        comparison.digests[self._state.address] = next(reversed(comparison.digests.values()))
        original(self, index, comparison)

    original = DigestComparison._judge
    yield DigestComparison, "_judge", judge


@mutant("Identical everywhere", scenario=stories.a_leader_applies_in_another_way)
def believe_a_majority_only() -> Replacements:
    """A node that differs from the leader stops, even if the leader is the one that is wrong."""

    def reached(self: DigestComparison) -> None:
        index = self._state.last_applied
        leader = self._state.leader
        original(self)
        if self.differing and leader is not None:
            digests = self._comparisons[index].digests
            self._stop(index, digests[self._state.address], digests[leader])

    original = DigestComparison.make_wanted_digest
    yield DigestComparison, "make_wanted_digest", reached


@mutant("Identical everywhere", scenario=stories.a_row_of_a_running_node_is_flipped)
def scrub() -> Replacements:
    """A wrong row in the file of a running node is not found until the node restarts."""

    def step(self: Scrubber) -> None:
        return None

    yield Scrubber, "step", step
    yield Scrubber, "next_deadline", lambda self: inf  # or the node would never sleep


@mutant("Identical everywhere", scenario=stories.a_row_of_a_running_node_is_flipped)
def hold_rows_against_memory() -> Replacements:
    """Only the checksums and the number of the rows in the file are checked, not their content."""

    def differs(self: Scrubber, what: str) -> None:
        return None

    yield Scrubber, "_fail_on_mismatch", differs


@mutant("Identical everywhere", scenario=stories.nobody_differs_under_load)
def compare_at_the_same_index() -> Replacements:
    """A follower answers with its current digest, which the leader then compares with one of another index."""

    def on_leader_digests(self: DigestComparison, leader: str, asked: DigestAt | None, agreed: DigestAt | None) -> None:
        original(self, leader, None, agreed)
        if asked is not None:
            self.answer = DigestAt(asked.index, self._digest())
            self._record(asked.index, self._state.address, self.answer.digest)

    original = DigestComparison.on_leader_digests
    yield DigestComparison, "on_leader_digests", on_leader_digests
