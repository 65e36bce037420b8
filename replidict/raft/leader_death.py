"""Detects that the leader's process has ended, so that followers need not wait for the election timeout.

Rules:

1. The leader's process has ended if it closed its connection to this node and its address then refuses new
   connections. Silence proves nothing, because a paused process, a slow disk or a slow network can cause it, too.
2. A node acts only on a crash that it detected itself. Nodes don't report crashes to each other, so a voter that
   detected nothing still waits for the election timeout (`raft.elections`, rule 5).
3. A leader that may serve reads under a lease (thesis 6.4.1) is never considered dead, because its lease relies on
   the voters ignoring candidates for an election timeout. Each node says in its `Hello` whether it may hold a lease.
4. Only a crash of the current term's leader matters. If that leader connects again, it is alive.
"""

from replidict.raft.elections import Elections
from replidict.raft.outbox import TransportInterface
from replidict.raft.peer import Peer
from replidict.raft.state import RaftState


class LeaderDeath:
    """Informs `Elections` when the leader's process has ended."""

    def __init__(self, state: RaftState, elections: Elections, network: TransportInterface) -> None:
        self._state = state
        self._elections = elections
        self._network = network
        self._closed: tuple[str, int] | None = None  # (address, term) of the leader that closed its connection

    def on_closed(self, peer: Peer, may_hold_lease: bool) -> None:
        """Called when a peer has closed its connection. If it is the leader, try to connect to it, so that `on_refused`
        is called if its process has ended.

        A leader that may serve reads under a lease is exempt: its lease relies on the full election timeout (rule 3).
        """
        state = self._state
        if peer.address == state.leader and not may_hold_lease:
            self._closed = (peer.address, state.term)  # `on_refused` acts only on this leader, in this term
            self._network.probe(peer.node)

    def on_refused(self, peer: Peer) -> None:
        """Called when no process listens at a peer's address any more. If the peer is the leader, has closed its
        connection in this term, and has not connected again, tell `Elections` that it has crashed (rules 1 and 4)."""
        state = self._state
        has_closed_in_this_term = self._closed == (peer.address, state.term)
        if peer.address == state.leader and has_closed_in_this_term and not peer.connected:
            self._elections.leader_died()
