"""Appends entries to this node's log, and truncates it.

If this changes the configuration in force, the node's peers are updated, too.

Rules:

1. A configuration takes effect as soon as its entry is in the log, even before it is committed. If the entry is
   truncated, the previous configuration takes effect again (thesis 4.1). In both cases, the node's peers and its
   connections to them are updated immediately.
2. Committed entries are never truncated. If the leader's log has different entries at their indices, one of the two
   nodes has lost data.
"""

from collections.abc import Callable

from replidict.fsm import commands as cmd
from replidict.messages.peer_messages import Entry
from replidict.raft.divergence import check_conflict
from replidict.raft.outbox import TransportInterface
from replidict.raft.peer import Peer
from replidict.raft.state import LEADER, RaftState

type Stamping = Callable[[bytes, int], bytes]
"""Takes a command and the leader's term, and returns the command to append (see `storage.archive.stamps`)."""


class ReplicatedLog:
    """Modifies the log, and updates the configurations and the peers to match."""

    def __init__(self, state: RaftState, network: TransportInterface, stamp: Stamping) -> None:
        self._state = state
        self._network = network
        self._stamp = stamp

    def append(self, command: bytes) -> None:
        """Stamp a command for the history, and append it as an entry of the current term. Only the leader may call
        this."""
        state = self._state
        assert state.role is LEADER
        # The second byte says what kind of command it is. A timed one needs the cluster's clock to be up to date.
        if command[1:2] == cmd.TIMED:
            state.listener.before_timed_entry()
        command = self._stamp(command, state.term)
        self.extend([Entry(state.log.last_index + 1, state.term, command)])

    def extend(self, entries: list[Entry]) -> None:
        """Append entries. If any of them are configurations, they take effect immediately (rule 1)."""
        state = self._state
        state.log.append(entries)
        for entry in entries:
            # The first test is `cmd.is_configuration`, without the cost of a call for every entry. `note` then puts the
            # configuration in force, and returns whether it was new.
            if entry.command[1:2] in cmd.CONFIGURATIONS and state.configurations.note([entry]):
                self.follow_configuration()

    def truncate(self, index: int) -> None:
        """Remove the entry at `index` and all later ones, because they conflict with the leader's log (figure 2,
        AppendEntries rule 3). Raises `StorageError` if one of them is committed."""
        state = self._state
        check_conflict(state, index)
        state.log.truncate(index)
        has_removed_configuration = state.configurations.cut(index)
        if has_removed_configuration:
            self.follow_configuration()

    def follow_configuration(self) -> None:
        """Update this node's name, its peers and their connections to match the configurations."""
        state = self._state
        configurations = state.configurations
        state.address = configurations.own_name(state.store.member.identity.node_id) or state.address
        wanted = configurations.addresses - {state.address}
        for address, peer in sorted(state.peers.items()):
            if address not in wanted or self._has_changed_identity(peer):
                self._drop_peer(peer)
        for address in sorted(wanted - state.peers.keys()):
            self._add_peer(address)

    def _drop_peer(self, peer: Peer) -> None:
        del self._state.peers[peer.address]
        peer.on_disconnected()
        self._network.dropNode(peer.node)

    def _add_peer(self, address: str) -> None:
        state = self._state
        peer = Peer(address)
        state.peers[address] = peer
        peer.reset(state.log.last_index + 1, state.clock())
        self._network.addNode(peer.node)

    def _has_changed_identity(self, peer: Peer) -> bool:
        """Whether the configurations have given a peer's name to another node, or another name to its node."""
        if peer.node_id is None:
            return False
        configurations = self._state.configurations
        name_has_other_node = configurations.identity(peer.address) not in (None, peer.node_id)
        node_has_other_name = configurations.name_of(peer.node_id) not in (None, peer.address)
        return name_has_other_node or node_has_other_name
