"""Tells each peer which members this node is connected to, and keeps the peers' reports.

Rules:

1. A node sends a new report (`LinksAre`) to its peers whenever its connections or its leader change, or its reasons to
   keep the feature level from rising (see `node.feature_level`).
2. A peer's report counts only while that peer is connected. So no report outlives the link that it describes by much
   more than the silence timeout.
3. The reports explain failures, find second processes (see `raft.duplicates`), spread new addresses (see
   `raft.addresses`), and show when a tie-breaker should lead (see `raft.policy.handover`). Raft itself doesn't use
   them.
4. They also name the members that were closed, because a node that joins later may become the leader. A node accepts
   such a report unless it has seen another process of that member.
"""

from replidict.messages.peer_messages import Link, LinksAre
from replidict.raft.outbox import Outbox
from replidict.raft.peer import Peer
from replidict.raft.state import RaftState


class Links:
    """What one node knows about the connections between the members."""

    def __init__(self, state: RaftState, outbox: Outbox) -> None:
        self._state = state
        self._outbox = outbox
        self.changed = False
        """Set when the report may differ from the one that a peer was sent."""
        self.level_holds: dict[int, str] = {}
        """The feature levels that this node keeps the cluster from rising to, each with the reason."""
        self._reported_leader: str | None = None

    def hold_levels(self, holds: dict[int, str]) -> None:
        """Set `level_holds`, and tell the peers at once if they have changed."""
        if holds != self.level_holds:
            self.level_holds = holds
            self.changed = True
            self.tick()

    def on_links_are(self, peer: Peer, message: LinksAre) -> None:
        """Keep a peer's report, and mark the members that it reports as closing or closed (rule 4)."""
        peer.report = message
        self.changed = True
        for address, closed_process_id in message.closing.items():
            closing_peer = self._state.peers.get(address)
            if closing_peer is None:
                continue
            known_id = closing_peer.process.process_id  # empty if this node has never been connected to that member
            may_have_restarted = known_id not in ("", closed_process_id)
            if not may_have_restarted:
                closing_peer.closing = True

    def tick(self) -> None:
        """If this node's report may have changed, send it to each connected peer that has another version (rule 1)."""
        state = self._state
        if not self.changed and state.leader == self._reported_leader:
            return
        self.changed = False
        self._reported_leader = state.leader
        report = self._own_report()
        for peer in state.peers.values():
            if peer.connected and peer.report_sent != report:
                self._send(peer, report)

    def _own_report(self) -> LinksAre:
        """Return what this node tells its peers about its connections, its leader and its limits."""
        state = self._state
        peers = state.peers.values()
        return LinksAre(
            term=state.term,
            leader=state.leader,
            links={
                peer.address: Link(peer.process, peer.outlived, state.address_of(peer.address))
                for peer in peers
                if peer.connected
            },
            refused={peer.address: peer.refused for peer in peers if peer.refused},
            level_holds=self.level_holds,
            acknowledged=state.store.member.pins.acknowledged,
            closing={peer.address: peer.process.process_id for peer in peers if peer.closing},
            max_dict_bytes=state.options.max_dict_bytes or 0,
        )

    def _send(self, peer: Peer, report: LinksAre) -> None:
        """Send a report to a peer, and remember that the peer has it."""
        if self._outbox.send(peer, report):
            peer.report_sent = report
        else:
            self.changed = True  # try again in the next step

    def is_running(self, name: str) -> bool:
        """Whether the member with this name is this node, or is connected to this node or to one of its peers."""
        state = self._state
        if name == state.address:
            return True
        return any(name in peer.reach or (peer.address == name and peer.connected) for peer in state.peers.values())

    def down(self) -> dict[str, list[str]]:
        """Return, for each member, the members to which it has no connection. A connection counts as down if either end
        reports that. If neither end has reported, it counts as up. Thread-safe."""
        state = self._state
        peers = list(state.peers.values())
        members = sorted(state.members.all)
        own_links = {peer.address for peer in peers if peer.connected}
        links_of = {state.address: own_links}
        for peer in peers:
            if report := peer.report:
                links_of[peer.address] = set(report.links)

        def reports_no_link(one: str, other: str) -> bool:
            return one != other and one in links_of and other not in links_of[one]

        down = {}
        for one in members:
            down[one] = [other for other in members if reports_no_link(one, other) or reports_no_link(other, one)]
        return down

    def unreachable_leader(self) -> str | None:
        """Return the leader that other members follow, if this node has no connection to it. Thread-safe."""
        state = self._state
        peers = list(state.peers.values())
        unreachable = {peer.address for peer in peers if not peer.connected}
        for peer in peers:
            report = peer.report
            if report is None or report.term < state.term:
                continue  # the peer has not reported on the current term
            peer_reaches_leader = report.leader in report.links
            if peer_reaches_leader and report.leader in unreachable:
                return report.leader
        return None
