"""Transfers leadership to another voter (thesis 3.10).

Rules:

1. During a transfer, the leader holds back new commands. The commands are appended if the transfer fails.
2. Once the target's log matches the leader's, the leader tells the target to start an election (`TimeoutNow`).
3. After that, the leader doesn't use its lease again in this term, because the target's election need not wait for
   the lease to end (thesis 6.4.1).
4. The leader cancels a transfer that takes longer than an election timeout, unless it was extended.
"""

from replidict.messages.peer_messages import TimeoutNow
from replidict.raft.outbox import Outbox
from replidict.raft.peer import Peer
from replidict.raft.read_index import ReadIndex
from replidict.raft.replicated_log import ReplicatedLog
from replidict.raft.state import RaftState


class LeadershipTransfer:
    """Transfers leadership from this node to another voter."""

    def __init__(self, state: RaftState, outbox: Outbox, log: ReplicatedLog, read_index: ReadIndex) -> None:
        self._state = state
        self._outbox = outbox
        self._log = log
        self._read_index = read_index
        self.target: str | None = None
        """The voter that is to become the leader, or None if no transfer is in progress."""
        self._deadline = 0.0
        self._held: list[bytes] = []

    def begin(self, target: str | None = None) -> bool:
        """Start a transfer to `target`, or to the best voter (see `_rank`) if `target` is None. Returns False if this
        node is not the leader, or if no such voter is connected."""
        voters = self._state.members.voters
        if target is None:
            return self.begin_among(voters)
        return self.begin_among(voters & {target})

    def begin_among(self, wanted: frozenset[str]) -> bool:
        """Start a transfer to the best of the `wanted` voters, which `tick` then carries out. Returns False if this
        node is not the leader, or if none of them is connected."""
        state = self._state
        candidates = [peer for peer in state.peers.values() if peer.connected and peer.address in wanted]
        if not state.is_leader or not candidates:
            return False
        self.target = max(candidates, key=self._rank).address
        self._deadline = state.clock() + state.options.election_timeout
        return True

    def extend(self, seconds: float) -> None:
        """Give the transfer more time, because its messages must wait on a slow link."""
        self._deadline += seconds

    def _rank(self, peer: Peer) -> tuple[bool, bool, int, int, str]:
        """Return a sort key that is greatest for the best successor. In order of importance, that one is not closing,
        is up to date, has the highest priority, and has the longest log. The address breaks ties."""
        state = self._state
        match_index = peer.progress.match_index
        two_heartbeats_ago = state.clock() - 2 * state.options.heartbeat
        # `heard_at` alone is not enough, because it is also set when this node becomes the leader.
        has_answered = match_index > 0 and peer.heard_at > two_heartbeats_ago
        is_up_to_date = has_answered and match_index >= state.commit_index
        return not peer.closing, is_up_to_date, peer.priority, match_index, peer.address

    def hold(self, command: bytes) -> None:
        """Keep a command until the transfer has ended (rule 1)."""
        self._held.append(command)

    def tick(self) -> None:
        """Tell the target to start its election if its log is now complete (rule 2). End the transfer if it has timed
        out (rule 4), this node has stepped down, or the target is no longer a member."""
        state = self._state
        if self.target is None:
            return
        peer = state.peers.get(self.target)
        has_timed_out = state.clock() >= self._deadline
        if not state.is_leader or peer is None or has_timed_out:
            self._end()
        elif peer.progress.match_index == state.log.last_index:
            # The voters won't wait for this leader's lease to run out, so it must stop reading under it first (rule 3).
            self._read_index.end_lease()
            self._outbox.send(peer, TimeoutNow(state.term))  # the target ignores repeats once its election begins

    def _end(self) -> None:
        """End the transfer. If this node still leads, append the commands that were held back (rule 1)."""
        self.target = None
        held = self._held
        self._held = []
        if self._state.is_leader:
            for command in held:
                self._log.append(command)
