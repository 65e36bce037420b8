"""Invariants of the feature level: no node gets data that its release can't read, and no command is used before its
level."""

from replidict.fsm import commands as cmd
from replidict.storage.schema import level_of
from replidict.testing.simulator.loop import Violation
from replidict.version import OLDEST
from tests.simulator.disk import Row, Write, disk_of
lazy from tests.simulator.checked_cluster import Cluster
lazy from tests.simulator.machines import Machine


def needed(command: bytes) -> int:
    """Return the lowest feature level that a release must know to read an entry."""
    match cmd.decode(command):
        case cmd.RaiseLevel(level=level):
            return level
        case cmd.Batch(operations=operations):
            return max((operation.level for operation in operations), default=1)
        case cmd.Resume():
            return 9
        case cmd.BeginTerm() | cmd.SetLimits():
            return 5
        case cmd.AutopilotConfiguration():
            return 4
        case other:
            return 2 if isinstance(other, cmd.Tick) else 1


class LevelChecks:
    """Checks the data that each machine gets against its release."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._best: dict[str, int] = {}  # node id -> highest level that a node with this disk ever knew
        self.raised = 0  # number of entries that raised the level

    def started(self, machine: Machine) -> None:
        known = machine.release.level
        self._best[machine.disk.node_id] = max(known, self._best.get(machine.disk.node_id, OLDEST.level))
        self.readable(machine)

    def readable(self, machine: Machine) -> None:
        """Check that a machine's release can read its disk."""
        if level_of(disk_of(machine).format) > machine.release.level:
            raise Violation(
                "levels",
                f"{machine.address} knows level {machine.release.level}, and its file has format "
                f"{disk_of(machine).format}",
            )

    def written(self, machine: Machine, writes: list[Write]) -> None:
        """Called just before a transaction is committed on a node's disk."""
        for write in writes:
            if isinstance(write, Row) and (level := needed(write.command)) > machine.release.level:
                raise Violation(
                    "levels",
                    f"{machine.address} knows level {machine.release.level}, and got entry {write.number} of {level}",
                )

    def applied(self, machine: Machine, index: int, command: bytes) -> None:
        """Called just before a node applies an entry."""
        assert machine.node is not None
        level = machine.node.machine.level
        if cmd.raises_level(command):
            if level_of(disk_of(machine).format) < needed(command):
                raise Violation("levels", f"{machine.address} raises the level, and its file does not say so")
        elif needed(command) > level:
            raise Violation("levels", f"entry {index} needs level {needed(command)}, and the cluster has {level}")

    def proposed(self, machine: Machine, command: bytes) -> None:
        """Called when a leader appends a new entry to its log."""
        if not cmd.raises_level(command):
            return
        self.raised += 1
        assert machine.node is not None
        checks = self._cluster.checker.members
        members = machine.node.engine.state.members
        for address in sorted(members.all):
            if self._best.get(checks.identity(members, address), OLDEST.level) < needed(command):
                raise Violation("levels", f"{machine.address} raises the level, and {address} never knew it")

    def settled(self, machines: list[Machine]) -> str | None:
        """Return a message if the level is still too low on some of these members, or None. They must all be
        running."""
        known = min(machine.release.level for machine in machines)
        behind = [m.address for m in machines if m.node is not None and m.node.machine.level < known]
        return f"the level is below {known} on {behind}" if behind else None
