"""Prevents elections while a node's thread is busy with one long piece of work (see `runtime.long_work`).

All members apply the same entries, so another leader would be just as busy.

Rules:

1. A busy leader keeps announcing itself, and a busy follower keeps sending empty acknowledgements. Neither message
   says anything about the log, commits an entry or extends a lease, so they are safe in the middle of any work.
2. A busy node reads no messages. So it doesn't hold that time against the others (`Elections.on_busy`). That only
   applies once a single step has taken half an election timeout. Otherwise, frequent short work would keep a leader in
   office that nobody answers, and keep its followers from replacing it.
"""

from __future__ import annotations

from math import inf

from replidict.protocol.peer_messages import AppendReply, ConfirmLeader
from replidict.raft.elections import Elections
from replidict.raft.outbox import Outbox
from replidict.raft.state import RaftState


class KeepAlive:
    """The signs of life of a busy node."""

    def __init__(self, state: RaftState, outbox: Outbox, elections: Elections) -> None:
        self._state, self._outbox, self._elections = state, outbox, elections
        self._due = -inf
        self.busy_since = inf
        """When the current step first reported long work. The node resets this at the start of each step."""

    def __call__(self) -> None:
        """Send a sign of life, unless one was sent within the last half heartbeat."""
        state, now = self._state, self._state.clock()
        self.busy_since = min(self.busy_since, now)
        if now - self.busy_since >= state.options.election_timeout / 2:
            self._elections.on_busy()
        if now < self._due or state.store.term_pending:  # no message may carry a term that is not on disk
            return
        self._due = now + state.options.heartbeat / 2
        if state.is_leader:
            for peer in list(state.peers.values()):
                self._outbox.send(peer, ConfirmLeader(state.term, round=0))
        elif (leader := state.leading_peer) is not None:
            full = state.store.space.room is not None and state.store.space.room <= 0  # `has_room` might use the disk
            self._outbox.send(
                leader,
                AppendReply(
                    term=state.term, success=True, match_index=0, stamp=now, disk_full=full, fitness=state.fitness
                ),
            )
