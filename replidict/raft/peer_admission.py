"""Decides whether a member that connects is accepted, words the refusals, and handles those that this node gets.

The transport asks these questions once it has authenticated the member (see `transport.tcp_transport.refusal`). A
node's *lineage*, which it sends when it connects, tells which history it has and how recent its list of members is.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NoReturn

from replidict.errors import StorageError
from replidict.fsm.commands import FINAL_ORIGIN_LEVEL
from replidict.messages import peer_messages as msg
from replidict.raft.addresses import Addresses
from replidict.raft.duplicates import Duplicates
from replidict.raft.fsm import FSM
from replidict.raft.links import Links
from replidict.raft.roster import Roster
from replidict.raft.state import RaftState
from replidict.storage.directory import leave_note
from replidict.version import Release

_NO_LINEAGE = msg.Lineage()
"""Stands for the lineage of a node that has only answered a question of `discover=`, which has none."""


@dataclass(eq=False, repr=False)
class PeerAdmission:
    """Checks a member's process, log, release, history and node id before its connection opens."""

    _state: RaftState
    _machine: FSM
    _roster: Roster
    _addresses: Addresses
    _duplicates: Duplicates
    _links: Links
    _request_full_step: Callable[[], None]

    # -- this node judges a peer ---------------------------------------------------------------------------------------

    def old_copy_refusal(self, node_id: str, address: str, last_index: int) -> str | None:
        """Return why a member whose log ends at `last_index` is refused at this address, or None if it is accepted."""
        return self._addresses.refusal(node_id, address, last_index)

    def release_refusal(self, address: str, release: Release) -> str | None:
        """Return why a node of this release is refused at this address, or None if it is accepted."""
        return self._state.listener.release_refusal(address, release)

    def process_refusal(self, address: str, process: msg.Process) -> tuple[str, str] | None:
        """Return why this process of a member is refused, as (code, text), or None if it is accepted."""
        refusal = None
        if peer := self._state.peers.get(address):
            refusal = self._duplicates.refusal(peer, process)
        if self._links.changed:  # a full step reports a refused process to the other members
            self._request_full_step()
        return refusal

    def history_refusal(
        self, name: str, node_id: str, last_index: int, theirs: msg.Lineage, is_last_check: bool
    ) -> str | None:
        """Record which log history a connecting member has (`theirs`), which may log a conflict. Then return why the
        member is refused, or None if it is accepted (see `Roster.refusal`)."""
        self._roster.meet(name, node_id, last_index, theirs)
        return self._roster.refusal(name, theirs, is_last_check)

    def identity_refusal(self, address: str, node_id: str) -> str | None:
        """Return why the node with this id is refused at this address, or None if it is accepted."""
        known_id = self._state.configurations.identity(address) or self._state.store.member.pins.node_ids.get(address)
        if known_id is None or known_id == node_id:
            return None
        if self._state.members.autopilot is not None:  # the cluster replaces members by itself, so give no advice
            return f"another node than the expected member answers at {self._state.address_of(address)}"
        # The advice comes first, because the handshake cuts a refusal off after 300 characters.
        return (
            f"{address} runs on another directory than the member there. With peers=, it takes that member's place. "
            f"Otherwise, mount its volume, or run `replidict remove {address}`, and give it a new directory and join=. "
            f"The node there was {known_id} and is now {node_id}"
        )

    def identify(self, name: str, process: msg.Process, address: str) -> None:
        """Record which process of the member `name` is connecting, and at which address it listens. The transport calls
        this just before `on_connected`."""
        peer = self._state.peers.get(name)
        if peer is None:
            return
        if process != peer.process:
            peer.closing = False  # it was the previous process that closed
        peer.process = process
        peer.node_id = process.node_id
        self._addresses.record(peer, process.node_id, address)

    def has_missed_changes(self, theirs: msg.Lineage) -> bool:
        """Whether another node has a newer list of this cluster's members than this node. `theirs` describes that
        node's history: the random id of its cluster (its *origin*), and the index of its list.

        If so, and it is at another member's address, it may have replaced that member while this node was away. But it
        may also be a founder that has lost its disk and created a second cluster. So it must have the same origin as
        this node, unless this node has just joined and has no log yet.
        """
        own = self._roster.lineage()
        if not theirs.origin or theirs.members_index <= own.members_index or self._roster.is_foreign(theirs):
            return False
        has_only_joined = own.members_index > 0 and self._state.log.last_index == 0
        return theirs.origin == own.origin or has_only_joined

    def may_be_foreign(self, theirs: msg.Lineage) -> bool:
        """Whether the node whose history `theirs` describes may belong to a second cluster, which founders have created
        after losing their disks.

        It may if the founders' node ids differ, or the clusters' random ids (*origins*) do. That includes a node that
        has joined and has no origin yet. The origins are not compared if the node's is unknown, or while this node's
        may still change.
        """
        if self._roster.is_foreign(theirs):
            return True
        if theirs == _NO_LINEAGE or self._machine.level < FINAL_ORIGIN_LEVEL:
            return False
        return theirs.origin != self._roster.lineage().origin

    # -- a peer refuses this node --------------------------------------------------------------------------------------

    def on_duplicate(self, witness: str, why: str) -> None:
        """Raise `StorageError`, because a member reports that this node's directory is a copy."""
        self._duplicates.stop(witness, why)

    def on_identity_conflict(self, witness: str, theirs: msg.Lineage) -> None:
        """Handle a peer's report that it knows this node's address under another node id: this node may have lost its
        disk. `witness` is that peer, and `theirs` its lineage. Raises `StorageError` if this node must stop."""
        self._request_full_step()
        members = self._state.members
        is_first_configuration = members.index == 0
        is_only_founder = is_first_configuration and members.voters == {self._state.own_address}
        uses_discover = members.autopilot is not None  # then an address may pass from one node to another
        if is_only_founder and not uses_discover:  # a majority by itself: it would lead a second cluster
            self._stop_as_second_cluster(witness)
        self._roster.on_identity_conflict(witness, theirs)

    def _stop_as_second_cluster(self, witness: str) -> NoReturn:
        """Raise `StorageError`, because `witness` belongs to an earlier cluster that was created at this address."""
        address = self._state.own_address
        text = (
            f"{witness} belongs to the cluster that was created at {address}, and knows another node at that "
            "address. That node's disk was lost or replaced, so this node would be a second cluster, and has stopped. "
            "Anything that was written to this node exists only in this directory. To come back, remove "
            f"{address} from the cluster through {witness}, then start this node with a new directory and join=. "
            f"To remove it, run `replidict remove {address} --node {witness}`"
        )
        # Leave a note, because a supervisor may restart this node. If the cluster has removed this node by then, no
        # member connects to it to report the conflict again.
        about_note = leave_note(self._state.directory, text)
        raise StorageError(f"{self._state.store.file.name}: {text}{about_note}")
