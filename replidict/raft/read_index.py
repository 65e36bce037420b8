"""Makes reads linearizable without adding entries to the log (thesis 6.4), and determines how recent a copy is.

Rules:

1. The read index is the leader's commit index at the time of the read, or the index of the `Tick` entry that removes
   expired keys, if that is higher. The leader must first have committed an entry of its own term, because until then it
   may not know which entries are committed (6.4, step 1).
2. The leader then asks the members whether they have seen a higher term. If a majority has not, no other leader had
   been elected when this round of messages began (step 3). One round serves all waiting reads. To save messages, the
   leader normally asks only the members that confirmed the previous round. It asks all members if that subset doesn't
   answer in time, and also once per heartbeat interval.
3. A follower that asks for a read index in the leader's term thereby confirms the leader. In a cluster of three, the
   leader and this follower are a majority, so no round is needed.
4. If the leader's term or role changes, pending reads get no index. Their callers retry until they time out.
5. With a lease (6.4.1), no new round is needed while the last one is recent: voters that answered it ignore candidates
   for an election timeout, so no other leader can have been elected. Timeouts can differ between nodes while the option
   is being changed, so the leader uses the shortest one among the voters that have ever connected. There is no
   lease while the timeout of one of them is unknown. A voter that restarts with a shorter
   timeout uses it immediately, even before the leader knows of the change.
6. From each `AppendEntries`, a follower can work out how recent its copy is, by the follower's own clock.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from replidict.options import CLOCK_DRIFT
from replidict.protocol.peer_messages import (
    AppendEntries,
    ConfirmLeader,
    LeaderConfirmed,
    ReadIndexReply,
    ReadIndexRequest,
)
from replidict.raft.elections import Elections
from replidict.raft.outbox import Outbox
from replidict.raft.peer import Peer
from replidict.raft.replication import Replication
from replidict.raft.state import LEADER, QuorumRounds, RaftState

ASK_ALL_AFTER = 0.002
"""How long the leader waits for the first subset of members before it asks all of them (rule 2), in seconds."""

Answer = Callable[[int | None], None]
"""Called with the read index, or with None if there is no leader that can determine it now."""


class ReadIndex:
    """Determines read indices, and how recent this node's copy is."""

    def __init__(self, state: RaftState, outbox: Outbox, elections: Elections, replication: Replication) -> None:
        self._state = state
        self._outbox = outbox
        self._elections = elections
        self._replication = replication
        self._rounds = QuorumRounds(state)
        self._term = 0  # the term to which `_rounds` belongs
        self._all_asked_at = -inf
        self.due = inf
        """The time, on this node's clock, at which to ask all members that have not answered the current round."""
        self.new: list[Answer] = []
        """The callbacks of reads that are waiting for the next round to begin."""
        self.unconfirmed: list[tuple[int, int, Answer]] = []
        """(round number, read index, callback) of each read that is waiting for a majority to answer its round."""
        self.served = 0
        """How often this node has helped with a read on another member."""
        self._lease_ended_in = 0  # the last term in which this node told a follower to start an election
        self.lease_until = -inf
        """Until this time on this node's clock, no other leader can be elected, so reads on this leader need no
        round."""
        self.fresh_as_of = -inf
        """This copy includes everything that was committed up to this time, on this node's clock."""
        # The leader's last known commit index, and a time on this node's clock. A copy that has applied the log up to
        # this index includes everything that was committed before that time.
        self._latest = (0, -inf)

    def ask(self, answer: Answer) -> None:
        """Call `answer`, now or later, with the index that a linearizable read must wait for."""
        if self._state.is_leader:
            self.new.append(answer)
        elif not self._outbox.ask_leader(ReadIndexRequest, lambda reply: answer(reply and reply.index)):
            answer(None)

    def tick(self) -> None:
        """Begin one round for all new reads. If this node has lost leadership, pending reads get None."""
        state = self._state
        if (not state.is_leader or state.term != self._term) and self.unconfirmed:
            waiting = self.unconfirmed
            self.unconfirmed = []
            self.due = inf
            for _, _, answer in waiting:
                answer(None)
        self.note_time()
        if self.unconfirmed:
            self._rounds.count()  # the configuration may have fewer voters now
            self._answer_confirmed()
        if self.new:
            new = self.new
            self.new = []
            self._begin_round(new)
        elif self.unconfirmed and state.clock() >= self.due:
            self._send_round()  # repeat the round, because its messages may have been lost with a connection

    def _begin_round(self, answers: list[Answer]) -> None:
        state = self._state
        may_answer = state.is_leader and state.committed_in_term  # rule 1
        index = max(state.commit_index, state.listener.expire_due()) if may_answer else None
        if index is None or state.clock() < self.lease_until:
            for answer in answers:
                answer(index)
            return
        if state.term != self._term:
            self._term = state.term
            self._rounds.reset()
        number = self._rounds.begin(state.clock())
        self.unconfirmed += [(number, index, answer) for answer in answers]
        self._send_round()
        self._rounds.count()  # a single voter is a majority by itself
        self._answer_confirmed()

    def _send_round(self) -> None:
        state = self._state
        rounds = self._rounds
        now = state.clock()
        heartbeat = state.options.heartbeat
        message = ConfirmLeader(state.term, rounds.number)
        asks_all = not rounds.quickest or now >= min(self.due, self._all_asked_at + heartbeat)
        for address, peer in state.peers.items():
            if (asks_all or address in rounds.quickest) and rounds.answered.get(peer, 0) < rounds.number:
                self._outbox.send(peer, message)
        if asks_all:
            self._all_asked_at = now
            self.due = now + heartbeat
        else:
            self.due = min(self.due, now + ASK_ALL_AFTER)

    def on_confirm_leader(self, peer: Peer, message: ConfirmLeader) -> None:
        """Follower: answer a leader that asks whether there is a higher term (rule 2)."""
        state = self._state
        if message.term > state.term or (message.term == state.term and state.leader is None):
            self._elections.step_down(message.term, peer.address)
        if message.term == state.term:
            self._elections.on_leader_message()
        if message.round:  # round 0 only announces the leader
            self.served += 1
        reply = LeaderConfirmed(state.term, message.round)
        if state.store.member.pending:
            self._outbox.send_after_commit(peer, reply)  # the term must be on disk first
        else:
            self._outbox.send(peer, reply)

    def on_leader_confirmed(self, peer: Peer, message: LeaderConfirmed) -> None:
        """Leader: count a member's answer to a round."""
        state = self._state
        self._elections.see_term(message.term)
        if not state.is_leader or message.term != state.term or state.term != self._term:
            return
        peer.heard_at = state.clock()
        self._rounds.answer(peer, message.round)
        self._answer_confirmed()

    def _answer_confirmed(self) -> None:
        """Pass the read index to each read whose round has been confirmed by a majority."""
        while self.unconfirmed and self.unconfirmed[0][0] <= self._rounds.confirmed:
            _, index, answer = self.unconfirmed.pop(0)
            self.due = self._state.clock() + ASK_ALL_AFTER if self.unconfirmed else inf
            answer(index)

    # -- followers --------------------------------------------------------------------------------------------------

    def on_read_index_request(self, peer: Peer, message: ReadIndexRequest) -> None:
        """Leader: answer a follower that asks for a read index."""
        state = self._state
        term = state.term
        connection = peer.connections
        self.served += 1

        def reply(index: int | None) -> None:
            self._outbox.answer(peer, connection, ReadIndexReply(term, message.request_id, index))
            if index is not None:
                peer.progress.wants_commit = max(peer.progress.wants_commit, index)

        if not state.is_leader:
            reply(None)
        elif (
            message.term == term
            and state.committed_in_term
            and state.members.is_majority((state.address, peer.address))
        ):
            reply(max(state.commit_index, state.listener.expire_due()))  # rule 3
        else:
            self.new.append(reply)

    # -- leases and bounded staleness --------------------------------------------------------------------------------

    def end_lease(self) -> None:
        """Stop using the lease for the rest of this term. Called before this node tells a follower to start an election
        (thesis 6.4.1)."""
        self._lease_ended_in = self._state.term
        self.lease_until = -inf

    def on_leader_message(self, message: AppendEntries) -> None:
        """Follower: work out how recent this copy will be once it has applied the log up to the message's commit index.

        `echo` is a timestamp from this follower's own clock, which the leader has sent back. The message was therefore
        sent after `echo`. The last confirmed round began `age` seconds before the message was sent, and `commit_index`
        includes everything that was committed when that round began.
        """
        since = message.echo - message.age * (1 + CLOCK_DRIFT)
        if 0 < message.echo <= self._state.clock() and since > self._latest[1]:
            self._latest = (message.commit_index, since)

    def note_time(self) -> None:
        """Update `lease_until` and `fresh_as_of`, which other threads read."""
        state = self._state
        self.lease_until = -inf
        if state.role is not LEADER:
            index, since = self._latest
            self.fresh_as_of = since if state.last_applied >= index else -inf
        elif not state.committed_in_term or state.last_applied < state.commit_index:
            self.fresh_as_of = -inf
        elif state.configurations.current.voters == {state.address}:
            self.lease_until = inf
            self.fresh_as_of = inf
        else:
            confirmed = self._rounds.confirmed_at if state.term == self._term else -inf
            fresh = max(confirmed, self._replication.rounds.confirmed_at)
            self.fresh_as_of = fresh
            if fresh > self._latest[1]:
                self._latest = (state.commit_index, fresh)  # remains valid after this node steps down
            if state.options.lease_reads and self._lease_ended_in != state.term:
                voters = state.members.voters
                peers = [peer for peer in state.peers.values() if peer.address in voters and peer.connections]
                shortest = min([peer.election_timeout for peer in peers], default=0.0)
                self.lease_until = fresh + shortest * (1 - CLOCK_DRIFT)
