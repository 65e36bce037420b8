"""The invariants of the leader's automatic changes, for clusters that use `discover`.

Never a live member evicted: a member is *live* while it runs, follows a leader, and is connected to all running members
over undisturbed links. Once that has lasted for `STEADY` seconds, every member must have noticed. The leader must not
demote, forget or replace such a member, nor one that was live more recently than the options allow. It may demote a
member that is closing, or whose successor it has just promoted.

Never weaker: no promotion or demotion lowers the number of further voters that the cluster can lose, unless it still
is what `voter_count` stands for. The leader can't know what has happened a moment ago, so the member in question gets
the benefit of the doubt.
"""

from collections.abc import Sequence
from math import inf

from replidict.fsm import commands as cmd
from replidict.fsm.autopilot_state import MemberChange
from replidict.local_copy.loop import LONGEST_PAUSE
from replidict.messages.peer_messages import Entry
from replidict.raft.configurations import MemberSet
from replidict.raft.policy.votes import STABLE_MAX
from replidict.testing.simulator.loop import Violation
from tests.simulator.machines import Machine
lazy from tests.simulator.checked_cluster import Cluster

STEADY = 4.0
"""In seconds. A node that does not look at its peers for this long starts counting silence anew."""

FAST_CLOCK = 0.85
"""The true time that passes while the fastest clock advances by a second, at least."""


class AutopilotChecks:
    """Records when each node was live, and checks the leader's automatic changes against that."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._streaks: dict[str, tuple[float, float]] = {}  # node id -> (live since, last step)
        self._steady_at: dict[str, float] = {}  # node id -> when it last had been live for `STEADY` seconds
        self._stable_at: dict[str, float] = {}  # node id -> when it last had been live for long enough to end trouble
        self._ran_at: dict[str, float] = {}  # node id -> its last step
        self._closed: set[str] = set()  # the nodes that have begun to close, and have not been steady since

    def stepped(self, machine: Machine) -> None:
        """Called after each step of a node."""
        assert machine.node is not None
        if machine.node.engine.state.members.autopilot is None:
            return
        node_id = machine.disk.node_id
        now = self._cluster.loop.now
        since, last = self._streaks.pop(node_id, (now, now))
        self._ran_at[node_id] = now
        if machine.node.engine.autopilot.closing:
            self._closed.add(node_id)
        elif self._is_live(machine):
            since = since if now - last <= LONGEST_PAUSE else now
            self._streaks[node_id] = since, now
            if now - since >= STEADY:
                self._steady_at[node_id] = now
                self._closed.discard(node_id)
            if now - since >= STEADY + min(STABLE_MAX, self._cluster.options.replace_after / 4):
                self._stable_at[node_id] = now

    def _is_live(self, machine: Machine) -> bool:
        assert machine.node is not None
        engine = machine.node.engine
        network = self._cluster.network
        if not engine.elections.leader_is_alive() or engine.state.leader is None or network.filter is not None:
            return False
        if any(machine.address in link for link in (*network.blocked, *network.slow, *network.bandwidth)):
            return False
        running = {other.member for other in self._cluster.machines.values() if other.alive}
        return all(peer.connected for name, peer in engine.peers.items() if name in running)

    def appended(self, leader: Machine, entries: Sequence[Entry]) -> None:
        """Called before a leader appends new entries."""
        for entry in entries:
            command = cmd.decode(entry.command) if cmd.is_configuration(entry.command) else None
            if isinstance(command, cmd.AutopilotConfiguration):
                for change in command.autopilot.changes:
                    if change.index == entry.index and change.address is not None:
                        self._check_eviction(leader, change)
                        self._check_tolerance(leader, change, MemberSet.of(entry.index, command))

    def _check_eviction(self, leader: Machine, change: MemberChange) -> None:
        members = leader.node.engine.state.members
        options = leader.node.engine.state.options
        limits = {"demoted": options.replace_after, "forgotten": options.forget_after, "replaced": 0.0}
        if change.action not in limits:
            return
        node_id = self._cluster.checker.members.identity(members, change.address)
        live_at = self._steady_at
        if change.action == "demoted":
            moves = [each.action for each in members.changes if each.action in ("promoted", "demoted")]
            has_successor = moves[-1:] == ["promoted"] and len(members.voters) > members.autopilot.voter_count
            if has_successor or node_id in self._closed:
                return
            live_at = self._stable_at
        ago = self._cluster.loop.now - live_at.get(node_id, -inf)
        if ago < max(FAST_CLOCK * limits[change.action] - STEADY, LONGEST_PAUSE):
            what = f"{leader.address} says: {change.reason}. That node was live {ago:.1f} s ago"
            raise Violation("never a live member evicted", what)

    def _check_tolerance(self, leader: Machine, change: MemberChange, after: MemberSet) -> None:
        if change.action not in ("promoted", "demoted"):
            return
        before = leader.node.engine.state.members
        now = self._cluster.loop.now
        count = after.autopilot.voter_count
        node_id = self._cluster.checker.members.identity(before, change.address)
        running = {machine.member for machine in self._cluster.machines.values() if machine.reachable}
        if change.action == "promoted":
            counts = now - self._ran_at.get(node_id, -inf) < STEADY
        elif node_id in self._closed:  # it is as good as gone once it has a successor
            peer = leader.node.engine.peers[change.address]
            counts = peer.connected and peer.closing and len(before.voters) <= count and not peer.health.trouble
        else:
            counts = change.address in running and now - self._steady_at.get(node_id, -inf) <= LONGEST_PAUSE
        running = running | {change.address} if counts else running - {change.address}
        was, becomes = (len(each.voters & running) - len(each.voters) // 2 - 1 for each in (before, after))
        if becomes < min(was, (count - 1) // 2):
            what = f"{leader.address} says: {change.reason}. The cluster can now lose {becomes} voters instead of {was}"
            raise Violation("never weaker", what)
