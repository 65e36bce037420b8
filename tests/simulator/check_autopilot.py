"""The invariant "never a live member evicted", for clusters that use `discover`.

A member is *live* while it runs, follows a leader, and is connected to all running members over undisturbed links. Once
that has lasted for `STEADY` seconds, every member must have noticed. The leader must not demote, forget or replace such
a member, nor one that was live more recently than the options allow.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import TYPE_CHECKING

from replidict.machine import commands as cmd
from replidict.protocol.peer_messages import Entry
from replidict.testing.simulator.loop import Violation
from replidict.testing.simulator.machine import LONGEST_PAUSE, Machine

if TYPE_CHECKING:
    from tests.simulator.checked_cluster import Cluster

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
        self.evictions = 0

    def stepped(self, machine: Machine) -> None:
        """Called after each step of a node."""
        assert machine.node is not None
        if machine.node.engine.state.members.autopilot is None:
            return
        node_id, now = machine.disk.node_id, self._cluster.loop.now
        since, last = self._streaks.pop(node_id, (now, now))
        if self._is_live(machine):
            since = since if now - last <= LONGEST_PAUSE else now
            self._streaks[node_id] = since, now
            if now - since >= STEADY:
                self._steady_at[node_id] = now

    def _is_live(self, machine: Machine) -> bool:
        assert machine.node is not None
        engine, network = machine.node.engine, self._cluster.network
        if not engine.elections.leader_is_alive() or engine.state.leader is None:
            return False
        if any(machine.address in link for link in (*network.blocked, *network.slow, *network.bandwidth)):
            return False
        running = {other.member for other in self._cluster.machines.values() if other.alive}
        return all(peer.connected for name, peer in engine.peers.items() if name in running)

    def appended(self, leader: Machine, entries: Sequence[Entry]) -> None:
        """Called before a leader appends new entries."""
        assert leader.node is not None
        state = leader.node.engine.state
        limits = {"demoted": state.options.replace_after, "forgotten": state.options.forget_after, "replaced": 0.0}
        for entry in entries:
            command = cmd.decode(entry.command) if cmd.is_configuration(entry.command) else None
            if not isinstance(command, cmd.AutopilotConfiguration):
                continue
            for change in command.autopilot.changes:
                if change.index == entry.index and change.action in limits and change.address is not None:
                    self.evictions += 1
                    node_id = self._cluster.checker.members.identity(state.members, change.address)
                    ago = self._cluster.loop.now - self._steady_at.get(node_id, -inf)
                    if ago < max(FAST_CLOCK * limits[change.action] - STEADY, LONGEST_PAUSE):
                        what = f"{leader.address} says: {change.reason}. That node was live {ago:.1f} s ago"
                        raise Violation("never a live member evicted", what)
