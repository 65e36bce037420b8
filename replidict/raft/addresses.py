"""Keeps track of each member's current address, and finds out which member a connecting node is.

The rest of the engine knows a member by its name (see `messages.member_names`), which a configuration ties to one node
id. With `discover`, a directory may be opened at another address. That changes no name and no configuration.

With `discover`, a name passes to another node only after its member was forgotten or removed. The entry that gives it
away also renames the forgotten member, and a node takes its own name from the configuration in force. So a node that
returns never counts as its successor. For `peers=`, see rule 7 of `raft.reconfiguration`.

A node's *pins* are what it has stored about its peers by itself, such as their ids and latest addresses.

Rules:

1. A connection belongs to the member whose node id the other side has, whatever its address. So every vote and every
   acknowledgement counts for the directory that has stored it.
2. An address only says where to connect. A wrong one costs just a failed attempt, so addresses are not committed to the
   log. A node takes a member's address from the member's own connection and, while there is none, from `discover` and
   from its peers' reports.
3. When a connection ends, a node records the last committed entry that it knows to be on that member's disk, and tells
   its peers. Committed entries are never truncated. So a directory that lacks this entry is an older copy, and at
   another address it is refused for good. At the same address it may just have lost power, and gets the entries again.
"""

from replidict.messages.peer_messages import Acknowledged, LinksAre
from replidict.raft.peer import Peer
from replidict.raft.state import RaftState
from replidict.runtime.logging_thread import Logger

logger = Logger(__name__)


class Addresses:
    """Learns where the members are. `RaftState.address_of` and `RaftState.shown` give the result."""

    def __init__(self, state: RaftState) -> None:
        self._state = state

    def name_of(self, node_id: str, address: str) -> str | None:
        """Return the name of the node with this id at this address, or None if it can't be a member.

        If no configuration has the id, the node is named after its address. The caller must then check that no other
        node was seen at that address before.
        """
        configurations = self._state.configurations
        if name := configurations.name_of(node_id):
            return name
        members = configurations.current
        if members.autopilot is None:
            return address  # without `discover`, members don't move, so a member's name is its address
        if configurations.identity(address) is not None:
            return None  # that name belongs to another node
        if members.has_forgotten(node_id):
            return None  # the leader must add it again first
        return address

    # -- addresses (rule 2) -------------------------------------------------------------------------------------------

    def found(self, node_id: str, address: str) -> None:
        """Record the address at which the member with this id was found, unless the member is connected."""
        state = self._state
        name = state.configurations.name_of(node_id)
        if name is None:
            return
        peer = state.peers.get(name)
        if peer is not None and not peer.connected:
            self.record(peer, node_id, address)

    def record(self, peer: Peer, node_id: str, address: str) -> None:
        """Store the address at which a member was just seen, and log it if the member has moved.

        An unchanged address is stored again if `RaftState.shown` gives it to another member that was also seen there,
        because `shown` prefers the member whose address was stored last.
        """
        state = self._state
        name = peer.address  # a member keeps this name when it moves
        old_address = state.address_of(name)
        is_shown_there = state.shown().get(name) == address
        if not is_shown_there:
            state.store.member.set_address(node_id, address)
        if old_address != address:
            logger.info("%s: the member that was at %s is at %s now", state.own_address, old_address, address)

    def on_report(self, report: LinksAre) -> None:
        """Learn from a peer where the other members are, and what they have acknowledged."""
        for node_id, acknowledged in report.acknowledged.items():
            self._learn_acknowledged(node_id, acknowledged)
        for link in report.links.values():
            if link.address:
                self.found(link.process.node_id, link.address)

    def _learn_acknowledged(self, node_id: str, acknowledged: Acknowledged) -> None:
        """Store what a peer says that a member has on disk, if that is more than this node knew. If this
        node has no address for that member yet, also take the one that the member had at that time."""
        if self._state.configurations.name_of(node_id) is None:
            return  # it is not a member
        record = self._state.store.member
        previous = record.pins.acknowledged.get(node_id)
        if previous is not None and previous.index >= acknowledged.index:
            return
        record.set_acknowledged(node_id, acknowledged)
        if node_id not in record.pins.addresses:
            self.found(node_id, acknowledged.address)

    # -- older copies (rule 3) ----------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Update `Peer.stored`, the last committed entry that a peer is known to have on disk. Unlike `match_index`,
        it stays valid when the leader changes. A leader knows it for every peer, and a follower only for the leader."""
        state = self._state
        if state.is_leader:
            for peer in state.peers.values():
                committed_there = min(peer.progress.match_index, state.commit_index)
                peer.stored = max(peer.stored, committed_there)
        elif leader := state.leading_peer:
            # A leader syncs each entry before it reads any acknowledgement, so it has all that is committed.
            leader.stored = state.commit_index

    def on_disconnected(self, peer: Peer) -> None:
        """Store how much of the log a peer has on disk, because its connection is ending. If the peer returns at
        another address with less than that, it is refused as an older copy (rule 3)."""
        state = self._state
        uses_discover = state.members.autopilot is not None
        if not uses_discover or not peer.connected:
            return
        self.tick()  # brings `peer.stored` up to date
        node_id = peer.process.node_id
        previous = state.store.member.pins.acknowledged.get(node_id)
        knows_more_already = previous is not None and previous.index > peer.stored
        if peer.stored > 0 and not knows_more_already:
            acknowledged = Acknowledged(peer.stored, state.address_of(peer.address))
            state.store.member.set_acknowledged(node_id, acknowledged)

    def refusal(self, node_id: str, address: str, last_index: int) -> str | None:
        """Return why the node with this id is refused at this address, or None if it is accepted. It is refused if it
        has moved, and its log, which ends at `last_index`, lacks committed entries that it once had (rule 3)."""
        known = self._state.store.member.pins.acknowledged.get(node_id)
        if known is None:
            return None
        if known.address == address:
            return None  # it has not moved, so it may just have lost power, and gets the entries again
        if last_index >= known.index:
            return None  # it still has all that it has acknowledged
        return f"at {known.address} it had stored the log up to entry {known.index}, and now that ends at {last_index}"
