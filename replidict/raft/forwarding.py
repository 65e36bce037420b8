"""Forwards commands from this node, and from the processes attached to it, to the leader.

Rules:

1. Only a leader appends commands. Any other node refuses forwarded commands and names the leader.
2. A command may be lost if the leader crashes, the connection breaks or the receiver refuses the command. Each of
   these changes what `route` returns, and `Proposals` then resends the unanswered commands.
3. A program or node with higher limits may send a command that is too large for the leader's `Options`. An empty
   batch is appended instead, so that the sender learns that nothing was written. Members accept each other's entries
   regardless of their own `Options`.
"""

from collections.abc import Callable

from replidict.fsm import commands as cmd
from replidict.messages.peer_messages import Propose, ProposeRefused
from replidict.raft.elections import Elections
from replidict.raft.outbox import Outbox
from replidict.raft.peer import Peer
from replidict.raft.state import LEADER, RaftState

BESIDE_COMMAND = 512 * 1024
"""How many bytes of a message are reserved for everything except the command."""


class Forwarding:
    """Forwards commands to the leader."""

    def __init__(
        self, state: RaftState, outbox: Outbox, elections: Elections, propose: Callable[[bytes], None]
    ) -> None:
        """`propose` appends a command to the log. It is called only while this node is the leader."""
        self._state = state
        self._outbox = outbox
        self._elections = elections
        self._append = propose
        self._propose = propose  # replaced while commands are held, so that a usual write needs no check
        self._held: dict[bytes, None] = {}  # in order, and each only once, although it may be resent
        self._refusals = 0  # how many forwarded commands were refused
        self._max_bytes = state.options.max_frame_bytes - BESIDE_COMMAND
        self.has_room = state.has_room

    def hold(self) -> None:
        """As the leader, keep the programs' commands out of the log until `release` (see `node.first_majority`)."""
        self._propose = self._held.setdefault

    def release(self) -> None:
        """Append the commands that were held. If another node leads by now, their senders resend them (rule 2)."""
        self._propose = self._append
        if self._state.is_leader:
            for command in self._held:
                self._append(command)
        self._held.clear()

    def route(self) -> object:
        """Return a value that identifies the current connection to the leader, or None if there is none.

        The value is only for comparing. It changes with the term, the leader, each new connection and each refused
        command: that is, whenever commands that were sent earlier may have been lost.
        """
        state = self._state
        if state.role is LEADER:
            return state.term
        peer = state.leading_peer
        if peer is None or not peer.connected:
            return None
        return state.term, peer.address, peer.connections, self._refusals

    @property
    def frees_room(self) -> bool:
        """Whether this node is still deleting the rows of removed keys. The other members then do the same."""
        return bool(self._state.store.table.leftover)

    @property
    def alone(self) -> bool:
        """Whether this node has no peers."""
        return not self._state.peers

    def send(self, command: bytes) -> bool:
        """Send a command to the leader, which may be this node. Returns False if it was definitely not sent.

        If the command is too large, an empty batch is sent instead. Its result tells the writer that nothing was
        written (rule 3).
        """
        state = self._state
        if len(command) > self._max_bytes:
            command = self._without_operations(command)
        if state.role is LEADER:
            self._propose(command)
            return True
        leader = state.leading_peer
        return leader is not None and self._outbox.send(leader, Propose(state.term, command))

    def _without_operations(self, command: bytes) -> bytes:
        """Warn about an oversized command, and return an empty batch to take its place."""
        why = (
            f"refused a write of {len(command)} bytes, because this node accepts at most {self._max_bytes}. Give all "
            "nodes and programs the same `max_value_bytes`, `max_key_bytes` and `max_command_bytes`"
        )
        self._state.warn("too large", why)
        return cmd.without_operations(command)

    def on_propose(self, peer: Peer, message: Propose) -> None:
        """Append a command that a follower has forwarded, or refuse it if this node is not the leader."""
        state = self._state
        if not cmd.may_be_proposed(message.command):
            why = f"ignored a command from {peer.address}: this release doesn't know it as a write or a new session"
            state.warn(f"proposals of {peer.address}", why)
        elif state.is_leader:
            command = message.command
            if len(command) > self._max_bytes:
                command = self._without_operations(command)
            self._propose(command)
            # The writer is waiting on that peer, so the peer must hear of the commit without delay.
            peer.progress.wants_commit = max(peer.progress.wants_commit, state.log.last_index)
        else:
            self._outbox.send(peer, ProposeRefused(state.term, state.leader))

    def on_refused(self, peer: Peer, message: ProposeRefused) -> None:
        """Handle a refused command: the peer that received it is not the leader."""
        state = self._state
        self._elections.see_term(message.term)
        if message.term == state.term and peer.address == state.leader:
            # That node has stepped down, and the next leader is not known yet.
            self._elections.step_down(state.term)
        self._refusals += 1  # this changes the `route`, so the command is sent again
