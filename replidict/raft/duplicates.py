"""Keeps a second process of a member out of the cluster, such as one that runs on a copy of the member's directory.

Both processes have the same node id, but each lacks the votes and entries that the other one has stored. If
they took turns as one member, acknowledged writes would be lost. So each process also has an id of its own.

Rules:

1. A process is refused while this node is connected to that member, or while a peer reports a connection to another
   process of that member (see `raft.links`). The refused process keeps trying. After a real restart, it is accepted as
   soon as the old connections have been reset or have timed out.
2. A node that learns of a rival of a connected process sends that process a request. An answer proves that the process
   was still running after the rival had started: it has *outlived* the rival's start. Other messages prove nothing,
   because a dead process may have sent them long ago.
3. A rival that connects again after this proof is a duplicate. It is told so, and stops for good, because its directory
   lacks what the other process has stored.
4. If members that could not reach each other have accepted different processes, the process that most other members
   are connected to wins. If there is none, the older one wins. The loser is disconnected, and then treated as in rule
   3. If members disagree about the winner, both processes may stop, which is safe.
"""

import logging
from functools import partial
from typing import NoReturn

from replidict.messages.peer_messages import Link, MembersReply, MembersRequest, Process
from replidict.raft.links import Links
from replidict.raft.outbox import Outbox, TransportInterface
from replidict.raft.peer import Peer
from replidict.raft.state import RaftState
from replidict.storage.directory import refused_copy

REFUSED_MAX = 4
"""How many refused processes are remembered for each member."""

COPY_ADVICE = (
    "One of the two directories is a copy, for instance in a cloned machine, a disk snapshot or an overlapping "
    "deployment. This process has stopped, because two versions of one member would lose acknowledged writes. Keep "
    "the other one, and set this directory aside. If the other one is gone, start this node with a new directory. "
    "If it has join=, first remove the member from the cluster"
)
"""What a process that stops as a duplicate tells its operator."""


class Duplicates:
    """Decides which process of a member may be connected.

    Two processes with the same node id are *rivals*. That is normal just after a restart, when the old one is dead. But
    if a process answers after its rival has started, it has *outlived* that start, and one of the two is a duplicate.
    """

    def __init__(self, state: RaftState, outbox: Outbox, links: Links, network: TransportInterface) -> None:
        self._state = state
        self._outbox = outbox
        self._links = links
        self._network = network

    def refusal(self, peer: Peer, process: Process) -> tuple[str, str] | None:
        """Decide on a process that connects as `peer`. Returns None to accept it, or else the code and the text of the
        refusal. After the code "occupied", the process tries again. After "duplicate", it stops for good."""
        state = self._state
        links = self._links_to(peer, process.node_id)
        is_connected_here = state.address in links
        has_rival = any(link.process != process for link in links.values())
        if not is_connected_here and not has_rival:
            return None
        self._note_refused(peer, process, links)
        address = state.address_of(peer.address)
        if self._has_lost(process, links):
            return "duplicate", f"another process is already running as {address}, with the same node id"
        return "occupied", f"an earlier connection of {address} to the cluster is still open"

    def _note_refused(self, peer: Peer, process: Process, links: dict[str, Link]) -> None:
        """Remember a process that was refused as `peer`, so that the other members hear of it. Log a warning if another
        process of that member has answered since this one started: then this is a copy, not a restart."""
        if process not in peer.refused:
            peer.refused = [*peer.refused, process][-REFUSED_MAX:]
            self._links.changed = True
        other_is_running = any(process.process_id in link.outlived for link in links.values())
        if other_is_running:
            self._state.warn(
                f"processes of {peer.address}",
                f"refused a second process of {peer.address}, because the first one is still running. Is it a copy of "
                "that node's directory or machine?",
                logging.WARNING,
            )

    def tick(self) -> None:
        """If anything about the connections has changed, check each connected process for *rivals*: other processes
        with the same node id, such as one on a copied directory.

        If a running rival takes precedence, disconnect the process (rule 4). Otherwise, if it has new rivals, ask it
        whether it is still alive (rule 2).
        """
        if not self._links.changed:
            return
        for peer in list(self._state.peers.values()):
            if not peer.connected:
                continue
            links = self._links_to(peer, peer.process.node_id)
            if self._has_lost(peer.process, links):
                # Close the connection, and accept new ones again.
                self._network.dropNode(peer.node)
                self._network.addNode(peer.node)
            elif not peer.challenged:
                self._challenge(peer, self._rivals(peer, links))

    def _challenge(self, peer: Peer, rivals: list[str]) -> None:
        """Ask a peer's process whether it is alive, unless it has already answered since all these rivals started."""
        if all(rival in peer.outlived for rival in rivals):
            return
        on_answer = partial(self._on_answer, peer, rivals)
        # `MembersRequest` serves as a ping, because a node of any release answers it, whether or not it is the leader.
        peer.challenged = self._outbox.ask(peer, MembersRequest, on_answer)

    def _on_answer(self, peer: Peer, rivals: list[str], answer: MembersReply | None) -> None:
        """Record that the peer's process has outlived these rivals, unless the request was lost."""
        peer.challenged = False
        self._links.changed = True
        if answer is not None:
            peer.outlived = rivals

    def _links_to(self, peer: Peer, node_id: str) -> dict[str, Link]:
        """Return the connections that this node and its peers have to `peer`, by the member that has the connection.
        Leaves out connections to a node with another id than `node_id`, such as an earlier holder of the name."""
        state = self._state
        links = {}
        for reporter in state.peers.values():
            if reporter.report is not None and peer.address in reporter.report.links:
                links[reporter.address] = reporter.report.links[peer.address]
        if peer.connected:
            links[state.address] = Link(peer.process, peer.outlived)
        return {address: link for address, link in links.items() if link.process.node_id == node_id}

    def _rivals(self, peer: Peer, links: dict[str, Link]) -> list[str]:
        """Return the ids of the other processes that have claimed to be this connected peer: those that another member
        is connected to, and those that any member has refused."""
        rivals = {link.process for link in links.values()}
        for reporter in self._state.peers.values():
            if reporter.report is not None:
                rivals.update(reporter.report.refused.get(peer.address, ()))
        rivals.discard(peer.process)
        # A process that this node has refused is a rival even if it has the same process id as the connected one,
        # as the clone of a running machine does.
        rivals.update(peer.refused)
        return sorted(rival.process_id for rival in rivals if rival.node_id == peer.process.node_id)

    def _has_lost(self, process: Process, links: dict[str, Link]) -> bool:
        """Whether `process` must give way to a rival: one that is known to have been running after `process` started,
        and that ranks before it (rule 4). `links` are the members' connections to these processes."""

        def rank(candidate: Process) -> tuple[bool, str]:
            """The winner sorts first: the one that most members accept, or else the older one, whose id is lower."""
            accepted_by = sum(link.process == candidate for link in links.values())
            has_majority = 2 * accepted_by > len(self._state.peers)
            return not has_majority, candidate.process_id

        running_rivals = [link.process for link in links.values() if process.process_id in link.outlived]
        return any(rank(rival) < rank(process) for rival in running_rivals)

    def stop(self, witness: str, why: str) -> NoReturn:
        """Raise `StorageError`, because a member has found that this process is a duplicate (rule 3), or runs on an
        older copy of its directory (see `raft.addresses`)."""
        raise refused_copy(self._state.directory, f"{why}, as {witness} has found. {COPY_ADVICE}")
