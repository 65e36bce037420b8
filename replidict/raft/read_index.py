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
   lease while the timeout of one of them is unknown. A voter that restarts with a shorter timeout uses it
   immediately, even before the leader knows of the change.
6. From each `AppendEntries`, a follower can work out how recent its copy is, by the follower's own clock.
"""

from collections.abc import Callable
from math import inf
from typing import NamedTuple

from replidict.messages.peer_messages import (
    AppendEntries,
    ConfirmLeader,
    LeaderConfirmed,
    ReadIndexReply,
    ReadIndexRequest,
)
from replidict.options import CLOCK_DRIFT
from replidict.raft.elections import Elections
from replidict.raft.outbox import Outbox
from replidict.raft.peer import Peer
from replidict.raft.replication import Replication
from replidict.raft.state import LEADER, QuorumRounds, RaftState

ASK_ALL_AFTER = 0.002
"""How long the leader waits for the first subset of members before it asks all of them (rule 2), in seconds."""

type Answer = Callable[[int | None], None]
"""Called with the read index, or with None if there is no leader that can determine it now."""


class UnconfirmedRead(NamedTuple):
    """A read that gets its index once a majority has answered its round."""

    round: int
    read_index: int
    answer: Answer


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
        self.unconfirmed: list[UnconfirmedRead] = []
        """The reads that are waiting for a majority, oldest first."""
        self.served = 0
        """How often this node has helped with a read on another member."""
        self._lease_ended_in = 0  # the last term in which this node told a follower to start an election
        self.lease_until = -inf
        """Until this time on this node's clock, no other leader can be elected, so reads on this leader need no
        round."""
        self.fresh_as_of = -inf
        """This copy includes everything that was committed up to this time, on this node's clock."""
        # A copy that has applied the log up to `_fresh_index` includes everything that was committed before
        # `_fresh_time`, on this node's clock.
        self._fresh_index = 0
        self._fresh_time = -inf

    def ask(self, answer: Answer) -> None:
        """Call `answer`, now or later, with the index that a linearizable read must wait for. It gets None if no leader
        can determine that index now."""
        if self._state.is_leader:
            self.new.append(answer)  # the next `tick` begins a round for it
            return

        def on_reply(reply: ReadIndexReply | None) -> None:
            answer(None if reply is None else reply.index)

        if not self._outbox.ask_leader(ReadIndexRequest, on_reply):
            answer(None)

    def tick(self) -> None:
        """Advance the reads on this leader: answer those that a majority has confirmed, begin one round for all new
        ones, and repeat a round that is overdue. If this node has lost leadership, the reads get None.

        On every node, this also updates the lease and `fresh_as_of`.
        """
        state = self._state
        if self.unconfirmed and not self._still_leads():
            self._abandon_reads()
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

    def _still_leads(self) -> bool:
        """Whether this node leads the term in which its last round began."""
        state = self._state
        return state.role is LEADER and state.term == self._term

    def _abandon_reads(self) -> None:
        """Tell the reads that wait for a majority that they get no index (rule 4)."""
        reads = self.unconfirmed
        self.unconfirmed = []
        self.due = inf
        for read in reads:
            read.answer(None)

    def _current_index(self) -> int | None:
        """Return the index for a read that begins now. Returns None unless this node leads and has committed an entry
        of its own term, because only then does it know what is committed.

        If keys have expired, the index includes the entry that removes them, so that the read doesn't see them.
        """
        state = self._state
        if state.role is not LEADER or not state.committed_in_term:
            return None
        return max(state.commit_index, state.listener.expire_due())

    def _begin_round(self, answers: list[Answer]) -> None:
        """Give these reads their index once a majority has confirmed that this node still leads.

        They are answered at once in two cases: with None if this node can't know the index, and with the index if its
        lease guarantees that there is no other leader.
        """
        state = self._state
        index = self._current_index()
        if index is None or state.clock() < self.lease_until:
            for answer in answers:
                answer(index)
            return
        if state.term != self._term:  # this is the first round of the term, and earlier answers don't count
            self._term = state.term
            self._rounds.reset()
        round_number = self._rounds.begin(state.clock())
        self.unconfirmed += [UnconfirmedRead(round_number, index, answer) for answer in answers]
        self._send_round()
        self._rounds.count()  # a single voter is a majority by itself
        self._answer_confirmed()

    def _send_round(self) -> None:
        """Send the current round to members that have not answered it, and set `due` to when it is sent again.

        To save messages, it normally goes only to the voters that were quickest to answer the last round. All members
        are asked if there was no such round, if the quickest are late, and once per heartbeat interval.
        """
        state = self._state
        rounds = self._rounds
        now = state.clock()
        heartbeat = state.options.heartbeat
        message = ConfirmLeader(state.term, rounds.number)
        asks_all = not rounds.quickest or now >= self.due or now >= self._all_asked_at + heartbeat
        for address, peer in state.peers.items():
            has_answered = rounds.answered.get(peer, 0) >= rounds.number
            if not has_answered and (asks_all or address in rounds.quickest):
                self._outbox.send(peer, message)
        if asks_all:
            self._all_asked_at = now
            self.due = now + heartbeat
        else:
            self.due = min(self.due, now + ASK_ALL_AFTER)

    def on_confirm_leader(self, peer: Peer, message: ConfirmLeader) -> None:
        """Follower: answer a leader that asks whether there is a higher term. The answer is this node's term. Unless
        the sender's term is over, this node also accepts it as the leader, and postpones its next election."""
        state = self._state
        # Follow the sender if its term is new, or if this node doesn't know the leader of the current term yet.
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
        """Leader: count a member's answer to a round, and answer the reads for which it completes a majority."""
        state = self._state
        self._elections.see_term(message.term)
        if message.term != state.term or not self._still_leads():
            return
        peer.heard_at = state.clock()
        self._rounds.answer(peer, message.round)
        self._answer_confirmed()

    def _answer_confirmed(self) -> None:
        """Pass the read index to each read whose round has been confirmed by a majority."""
        while self.unconfirmed and self.unconfirmed[0].round <= self._rounds.confirmed:
            read = self.unconfirmed.pop(0)
            if self.unconfirmed:  # give the quickest voters time to answer the next round
                self.due = self._state.clock() + ASK_ALL_AFTER
            else:
                self.due = inf
            read.answer(read.read_index)

    # -- followers --------------------------------------------------------------------------------------------------

    def on_read_index_request(self, peer: Peer, message: ReadIndexRequest) -> None:
        """Leader: answer a follower that asks for a read index."""
        state = self._state
        term = state.term
        connection = peer.connections  # the number of this connection: a late reply must not go to a later one
        self.served += 1

        def reply(index: int | None) -> None:
            self._outbox.answer(peer, connection, ReadIndexReply(term, message.request_id, index))
            if index is not None:  # the reader now waits for the peer to commit this index
                peer.progress.wants_commit = max(peer.progress.wants_commit, index)

        if not state.is_leader:
            reply(None)
            return
        # A follower that asks in this term confirms the leader. If the two are a majority, no round is needed.
        is_confirmed = message.term == term and state.members.is_majority((state.address, peer.address))
        if is_confirmed and state.committed_in_term:
            reply(self._current_index())
        else:
            self.new.append(reply)  # the next `tick` begins a round for it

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
        round_began = message.echo - message.age * (1 + CLOCK_DRIFT)
        # An echo of 0 means that there is none. One from the future is from before this node's clock was reset.
        if 0 < message.echo <= self._state.clock() and round_began > self._fresh_time:
            self._fresh_index = message.commit_index
            self._fresh_time = round_began
        if not message.entries:  # the step after a heartbeat may be a short one that applies nothing
            self.note_time()

    def note_time(self) -> None:
        """Update `lease_until` and `fresh_as_of`, which other threads read. `-inf` means that there is no lease, or
        that it is unknown how recent the copy is."""
        state = self._state
        self.lease_until = -inf
        if state.role is not LEADER:
            # What the leader has reported holds only once this copy has applied the log that far.
            self.fresh_as_of = self._fresh_time if state.last_applied >= self._fresh_index else -inf
        elif not state.committed_in_term or state.last_applied < state.commit_index:
            self.fresh_as_of = -inf  # this leader's copy may lack committed entries
        elif state.is_only_voter:  # no other node can lead or commit anything
            self.lease_until = inf
            self.fresh_as_of = inf
        else:
            self._note_confirmation()

    def _note_confirmation(self) -> None:
        """Leader: derive `fresh_as_of` and the lease from the last round that a majority has answered."""
        state = self._state
        # Both kinds of rounds count: those of `AppendEntries`, and those that reads have begun in this term.
        confirmed_at = self._replication.rounds.confirmed_at
        if state.term == self._term:
            confirmed_at = max(confirmed_at, self._rounds.confirmed_at)
        self.fresh_as_of = confirmed_at
        if confirmed_at > self._fresh_time:  # `note_time` needs these two after this node has stepped down
            self._fresh_index = state.commit_index
            self._fresh_time = confirmed_at
        if state.options.lease_reads and self._lease_ended_in != state.term:
            self.lease_until = confirmed_at + self._lease_seconds()

    def _lease_seconds(self) -> float:
        """Return for how long the voters ignore candidates after they have answered a round (rule 5). That is the
        shortest of their election timeouts, less a margin for clock drift. It is 0 while one of them is unknown."""
        state = self._state
        voters = state.members.voters
        # A voter that has never connected has answered no round, so the lease doesn't rely on it.
        timeouts = [
            peer.election_timeout for peer in state.peers.values() if peer.address in voters and peer.connections
        ]
        return min(timeouts, default=0.0) * (1 - CLOCK_DRIFT)
