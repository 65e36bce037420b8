"""Mutants that rely on what a node knew earlier, or on what only looks like a confirmation."""

from unittest import mock

from replidict.local_copy.proposals import Proposals
from replidict.raft.configurations import MemberSet
from replidict.raft.install_snapshot import InstallSnapshot
from replidict.raft.peer import Peer
from replidict.raft.read_index import ReadIndex
from replidict.raft.state import QuorumRounds
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import stale_knowledge as scenarios


@mutant("fig. 2", scenario=scenarios.a_leader_forgets_what_followers_had_in_its_last_term, nodes=5)
def reset_the_match_index() -> Replacements:
    """A leader counts a follower for what it acknowledged in an earlier term, although those entries were replaced."""

    def reset(self, next_index, now):
        match_index = self.progress.match_index
        original(self, next_index, now)
        self.progress.match_index = min(match_index, next_index - 1)

    original = Peer.reset
    yield Peer, "reset", reset


@mutant("fig. 13, rule 6", scenario=scenarios.a_snapshot_replaces_entries_of_another_term)
def compare_the_term_of_a_snapshot() -> Replacements:
    """A follower takes another entry at the same index for a snapshot's last one, and commits it."""

    def already_in_log(self, index, term):
        return original(self, index, self._state.log.term_at(index) or term)

    original = InstallSnapshot._already_in_log
    yield InstallSnapshot, "_already_in_log", already_in_log


@mutant("fig. 13, rule 6", scenario=scenarios.the_log_catches_up_while_a_snapshot_is_checked)
def look_at_the_log_again_before_installing() -> Replacements:
    """A snapshot replaces committed entries that arrived while it was checked."""

    def install_intact(self, incoming, loaded):
        with mock.patch.object(self, "_already_in_log", return_value=False):
            original(self, incoming, loaded)

    original = InstallSnapshot._install_intact
    yield InstallSnapshot, "_install_intact", install_intact


@mutant("Exactly once", scenario=scenarios.a_session_ends_behind_a_snapshot)
def resend_nothing_that_a_snapshot_may_have() -> Replacements:
    """A write whose entry was skipped is sent again in a new session, and is applied twice."""

    def on_session_ended(self):
        for batch in self._in_flight.values():
            batch.snapshots_installed = self._snapshots_installed
        original(self)

    original = Proposals.on_session_ended
    yield Proposals, "on_session_ended", on_session_ended


@mutant("6.4", scenario=scenarios.a_learner_confirms_no_read, nodes=4)
def only_voters_confirm_a_read() -> Replacements:
    """A learner's request counts as a confirmation of the leader, so a read has no quorum."""

    def on_request(self, peer, message):
        with mock.patch.object(MemberSet, "is_majority", lambda members, names: 2 * len(names) > len(members.voters)):
            original(self, peer, message)

    original = ReadIndex.on_read_index_request
    yield ReadIndex, "on_read_index_request", on_request


@mutant("6.4.1", scenario=scenarios.a_late_answer_gives_no_new_lease)
def begin_a_lease_when_asking() -> Replacements:
    """A lease begins when the answers arrive, and outlasts the promise of the voters."""

    def count(self):
        confirmed = self.confirmed
        original(self)
        if self.confirmed > confirmed:
            self.confirmed_at = self._state.clock()

    original = QuorumRounds.count
    yield QuorumRounds, "count", count
