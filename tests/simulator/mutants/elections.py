"""Mutants of elections, and of the reads that rely on them."""

from math import inf
from typing import Any
from unittest import mock

from replidict.local_copy import reads
from replidict.messages.peer_messages import AppendEntries, ConfirmLeader, ReadIndexReply, ReadIndexRequest, VoteReply
from replidict.options import CLOCK_DRIFT
from replidict.raft import elections, outbox, read_index, replication
from replidict.raft.leader_death import LeaderDeath
from replidict.raft.peer import Peer
from replidict.raft.state import Role
from replidict.storage.log import CachedLog
from tests.simulator.mutants.mutant import Replacements, mutant
from tests.simulator.scenarios import basics as scenarios
from tests.simulator.scenarios import failover as failover_scenarios


@mutant("5.4.1", 25)
def vote_for_complete_logs_only() -> Replacements:
    """A node that lacks committed entries is elected."""

    def may_vote(self: elections.Elections, candidate: Peer, message: Any, asked: int) -> bool:
        state = self._state
        return (
            asked > state.term if message.pre else asked == state.term and state.voted_for in (None, candidate.address)
        )

    yield elections.Elections, "_may_vote", may_vote


@mutant("5.2", 25)
def one_vote_a_term() -> Replacements:
    """A node votes twice in a term, so two leaders are elected."""

    def may_vote(self: elections.Elections, candidate: Peer, message: Any, asked: int) -> bool:
        state = self._state
        if (message.last_term, message.last_index) < (state.log.last_term, state.log.last_index):
            return False
        return asked > state.term if message.pre else asked == state.term

    yield elections.Elections, "_may_vote", may_vote


@mutant("E12", 25)
def votes_of_this_election_only() -> Replacements:
    """A vote for another term, or a pre-vote, counts as a vote."""

    def on_vote_reply(self: elections.Elections, sender: Peer, message: VoteReply) -> None:
        self.see_term(message.term)
        if message.granted and self._state.role is not Role.LEADER:
            self._votes.add(sender.address)
            self._count()

    yield elections.Elections, "on_vote_reply", on_vote_reply


@mutant("E12", scenario=scenarios.a_voter_counts_once, nodes=5)
def count_voters() -> Replacements:
    """A vote that arrives twice counts twice."""

    def on_vote_reply(self: elections.Elections, sender: Peer, message: VoteReply) -> None:
        state = self._state
        if message.granted and state.role is Role.CANDIDATE and message.asked == state.term and not message.pre:
            heard = getattr(self, "_heard", 1) + 1
            self._heard = heard  # type: ignore[attr-defined]
            if heard * 2 > len(state.members.voters):
                self._lead()
        else:
            original(self, sender, message)

    original = elections.Elections.on_vote_reply
    yield elections.Elections, "on_vote_reply", on_vote_reply


@mutant("E12, thesis 9.6", scenario=scenarios.a_node_that_returns_disturbs_nobody)
def ask_before_standing() -> Replacements:
    """A node that is cut off keeps incrementing its term, and deposes the leader when it comes back."""

    def ask(self: elections.Elections, *, pre: bool, transfer: bool = False) -> None:
        if pre:
            self._become_candidate(transfer=False)
        else:
            original(self, pre=pre, transfer=transfer)

    original = elections.Elections._request_votes
    yield elections.Elections, "_request_votes", ask


@mutant("E9, thesis 6.2", scenario=scenarios.a_leader_without_a_majority_steps_down)
def step_down_without_a_majority() -> Replacements:
    """A leader that has lost its majority doesn't step down."""

    def tick(self: elections.Elections) -> None:
        if not self._state.is_leader:
            original(self)

    original = elections.Elections.tick
    yield elections.Elections, "tick", tick


@mutant("E12, thesis 6.4.1", scenario=scenarios.a_voter_is_true_to_its_leader)
def silence_towards_candidates() -> Replacements:
    """Voters elect a new leader while the current one holds a lease."""

    def leader_is_alive(self: elections.Elections) -> bool:
        return False

    yield elections.Elections, "leader_is_alive", leader_is_alive


@mutant("thesis 6.4.1", scenario=scenarios.a_voter_is_true_after_a_restart)
def silence_after_a_restart() -> Replacements:
    """A voter that restarts votes at once, although the leader's lease relies on what it acknowledged before."""

    def init(self: elections.Elections, *arguments: Any) -> None:
        original(self, *arguments)
        self._heard_leader_at = -inf

    original = elections.Elections.__init__
    yield elections.Elections, "__init__", init


@mutant("fig. 2, all servers", 25)
def follow_higher_terms() -> Replacements:
    """A node ignores higher terms: it can't vote in them, and a deposed leader continues."""

    def see_term(self: elections.Elections, term: int) -> None:
        pass

    yield elections.Elections, "see_term", see_term


@mutant("thesis 6.4, step 3", scenario=scenarios.a_deposed_leader_serves_no_read)
def a_round_for_each_read() -> Replacements:
    """A deposed leader that doesn't know it yet serves a linearizable read."""

    def begin_round(self: read_index.ReadIndex, answers: list[read_index.Answer]) -> None:
        state = self._state
        known = state.is_leader and state.committed_in_term
        for answer in answers:
            answer(state.commit_index if known else None)

    yield read_index.ReadIndex, "_begin_round", begin_round


@mutant("thesis 6.4, step 3", scenario=scenarios.a_deposed_leader_helps_no_follower_to_read, nodes=5)
def a_question_is_one_answer() -> Replacements:
    """A deposed leader answers a follower's read without asking a majority, and the follower reads an old value."""

    def on_read_index_request(self: read_index.ReadIndex, peer: Peer, message: ReadIndexRequest) -> None:
        index = self._state.commit_index if self._state.is_leader else None
        self._outbox.answer(peer, peer.connections, ReadIndexReply(self._state.term, message.request_id, index))

    yield read_index.ReadIndex, "on_read_index_request", on_read_index_request


@mutant("thesis 6.4, step 1", scenario=scenarios.a_new_leader_serves_no_read_yet)
def read_after_an_entry_of_the_own_term() -> Replacements:
    """A new leader serves a linearizable read before it knows what is committed."""

    def begin_round(self: read_index.ReadIndex, answers: list[read_index.Answer]) -> None:
        state = self._state
        if not state.is_leader or state.committed_in_term:
            original(self, answers)
            return
        if state.term != self._term:
            self._term = state.term
            self._rounds.reset()
        number = self._rounds.begin(state.clock())
        self.unconfirmed += [read_index.UnconfirmedRead(number, state.commit_index, answer) for answer in answers]
        for other in state.peers.values():
            self._outbox.send(other, ConfirmLeader(state.term, number))

    original = read_index.ReadIndex._begin_round
    yield read_index.ReadIndex, "_begin_round", begin_round


@mutant("thesis 6.4, step 4", 50)
def wait_for_the_read_index() -> Replacements:
    """A read is served before the node has applied its log up to the read index."""

    def release(self: reads.Reads) -> None:
        while self.confirmed:
            for read in self.confirmed.pop(0)[2]:
                read.answer()

    yield reads.Reads, "release", release


@mutant("thesis 6.4.1", scenario=scenarios.a_lease_ends_before_the_next_leader)
def a_lease_shorter_than_the_silence() -> Replacements:
    """A lease lasts longer than the time for which voters ignore candidates."""
    yield read_index, "CLOCK_DRIFT", -1.0


@mutant("thesis 6.4.1", scenario=scenarios.a_lease_ends_with_a_transfer)
def no_lease_after_a_transfer() -> Replacements:
    """A leader that has asked another node to take over still reads under its lease."""

    def end_lease(self: read_index.ReadIndex) -> None:
        pass

    yield read_index.ReadIndex, "end_lease", end_lease


@mutant("Exactly once", scenario=scenarios.an_answer_meets_a_full_queue)
def answers_wait_for_their_queue() -> Replacements:
    """The answer to a follower's read is dropped if the connection's queue is full, so the read waits for ever."""

    def answer(self: outbox.Outbox, receiver: Peer, connection: int, message: Any) -> None:
        if receiver.connections == connection:
            self.send(receiver, message)

    yield outbox.Outbox, "answer", answer


@mutant("bounded staleness", 25)
def fresh_by_own_term_only() -> Replacements:
    """A new leader tells followers that they are up to date before it knows what is committed."""

    def send(self: replication.Replication, receiver: Peer, *arguments: Any) -> bool:
        term = self._state.term

        def term_at(held: CachedLog, index: int) -> int:
            return term

        with mock.patch.object(CachedLog, "term_at", term_at):
            return original(self, receiver, *arguments)

    original = replication.Replication._send
    yield replication.Replication, "_send", send


@mutant("bounded staleness", 50)
def forget_the_clock_of_a_last_life() -> Replacements:
    """After a machine has lost power and its clock has restarted, the node trusts timestamps of the old clock, and
    wrongly considers itself up to date."""

    def on_reconnected(self: Peer) -> None:
        stamp = getattr(self, "stamp", 0.0)
        original(self)
        self.stamp = stamp

    def on_leader_message(self: read_index.ReadIndex, message: AppendEntries) -> None:
        since = message.echo - message.age * (1 + CLOCK_DRIFT)
        if message.echo > 0 and since > self._fresh_time:
            self._fresh_index = message.commit_index
            self._fresh_time = since

    original = Peer.on_reconnected
    yield Peer, "on_reconnected", on_reconnected
    yield read_index.ReadIndex, "on_leader_message", on_leader_message


@mutant("bounded staleness", 25)
def fresh_when_applied() -> Replacements:
    """A node considers itself up to date before it has applied everything that it knows to be committed."""

    def note_time(self: read_index.ReadIndex) -> None:
        state = self._state
        applied = state.last_applied
        state.last_applied = 1 << 60
        try:
            original(self)
        finally:
            state.last_applied = applied

    original = read_index.ReadIndex.note_time
    yield read_index.ReadIndex, "note_time", note_time


@mutant("failover", scenario=failover_scenarios.a_killed_leader_is_replaced_at_once)
def evidence_that_the_leader_died() -> Replacements:
    """When the leader is killed, its followers wait for the election timeout."""

    def on_closed(self: LeaderDeath, peer: Peer, may_hold_lease: bool) -> None:
        pass

    yield LeaderDeath, "on_closed", on_closed


@mutant("failover", scenario=failover_scenarios.distant_voters_need_one_election)
def give_way() -> Replacements:
    """Distant voters grant each other's pre-votes, and then split the vote."""
    yield elections, "MOST_TIMES_TO_GIVE_WAY", 0


@mutant("failover", scenario=failover_scenarios.a_hopeless_candidate_holds_nobody_back, nodes=5)
def stop_giving_way() -> Replacements:
    """The only voter that could win keeps giving way to candidates that can't."""
    yield elections, "MOST_TIMES_TO_GIVE_WAY", inf


@mutant("thesis 4.2.3", scenario=failover_scenarios.a_leader_that_loses_its_connections_leads_on)
def a_refusal_beside_the_end_of_a_connection() -> Replacements:
    """A leader is deposed because its connections were closed, although it is alive."""

    def on_closed(self: LeaderDeath, peer: Peer, may_hold_lease: bool) -> None:
        if peer.address == self._state.leader:
            self._elections.leader_died()

    yield LeaderDeath, "on_closed", on_closed


@mutant("thesis 4.2.3", scenario=failover_scenarios.who_alone_is_refused_disturbs_nobody)
def a_voter_believes_its_own_eyes() -> Replacements:
    """A voter that still hears from the leader votes for a candidate that considers the leader dead."""

    def on_request_vote(self: elections.Elections, sender: Peer, message: Any) -> None:
        if message.pre:
            self._heard_leader_at = -inf
        original(self, sender, message)

    original = elections.Elections.on_request_vote
    yield elections.Elections, "on_request_vote", on_request_vote


@mutant("thesis 6.4.1", scenario=failover_scenarios.a_leader_with_a_lease_seems_to_have_ended)
def no_evidence_against_a_lease() -> Replacements:
    """Voters to which a leader seems dead elect a new one while the old one holds a lease."""

    def on_closed(self: LeaderDeath, peer: Peer, may_hold_lease: bool) -> None:
        original(self, peer, False)

    original = LeaderDeath.on_closed
    yield LeaderDeath, "on_closed", on_closed
