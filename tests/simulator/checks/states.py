"""Invariants of the state: it is the same on all nodes, each write takes effect once, and nodes are as fresh as they
claim."""

import hashlib
from bisect import bisect_right
from collections.abc import Callable
from typing import Any

import msgspec

from replidict.fsm import commands as cmd
from replidict.fsm.outcomes import BatchApplied, Outcome
from replidict.fsm.state_machine import StateMachine
from replidict.local_copy.dict_copy import LEADER_WAIT
from replidict.testing.simulator.loop import Violation
lazy from tests.simulator.checked_cluster import Cluster
lazy from tests.simulator.checks.logs import LogChecks
lazy from tests.simulator.checks.watches import WatchChecks
lazy from tests.simulator.machines import Machine

_encode = msgspec.msgpack.Encoder().encode


def state_digest(machine: StateMachine) -> bytes:
    """Return a digest of the whole state."""
    system_rows = {**machine.system_rows, **machine._changes.system_rows, **machine.coordination.changed_rows}
    state = (
        machine.revision, machine.next_position, list(machine.items), list(machine.items.values()),
        list(machine.sessions.items()), machine.level,
        sorted((name, data) for name, data in system_rows.items() if data is not None),
    )  # fmt: skip
    return hashlib.blake2b(_encode(state), digest_size=8).digest()


def _visible_revision(machine: StateMachine) -> int:
    """Return the revision whose keys readers see. Hiding expired keys anticipates the next one."""
    return machine.revision + bool(machine.hidden)


class Effect:
    """The log index and the result of a write that has a marker in its value."""

    __slots__ = ("index", "result")

    def __init__(self, index: int, result: cmd.Result) -> None:
        self.index = index
        self.result = result


class StateChecks:
    """Records the state's digest at each index, and the effect of each write."""

    def __init__(self, cluster: Cluster, logs: LogChecks, watches: WatchChecks) -> None:
        self._cluster = cluster
        self._logs = logs
        self._watches = watches
        self._digests: dict[int, bytes] = {0: state_digest(StateMachine(_NoCodec()))}
        self.effects: dict[str, Effect] = {}
        self.first_applied = 0
        self._shown: dict[str, int] = {}  # node id -> last revision that plain reads may have seen
        self._opened: dict[str, tuple[float, int]] = {}  # address -> time and commit index, until its first read
        self._closed: dict[tuple[str, int], tuple[int, bool]] = {}
        """For the next run of each closed node, by node id and incarnation: the revision that readers saw at the close,
        and whether keys were hidden ahead of the log."""
        self.rules: list[Callable[[StateMachine], str | None]] = []
        """Functions that check every state on every node, and return what is wrong with it, or None."""

    def applied(self, machine: Machine, index: int, command: bytes, outcome: Outcome) -> None:
        """Called when a node has applied an entry."""
        if index > self.first_applied:
            if index != self.first_applied + 1:
                raise Violation("apply", f"{machine.address} applies {index}; nobody applied {self.first_applied + 1}")
            self.first_applied = index
            self._take_effects(index, command, outcome)
            self._watches.applied(machine, command, outcome)
            self._cluster.checker.coordination.applied(machine, command, outcome)
        self.state(machine, "applied")
        self.shown(machine)

    def state(self, machine: Machine, how: str) -> None:
        """Check a node's state against that of the other nodes at the same index."""
        if machine.differs:
            return
        assert machine.node is not None
        state = machine.node.machine
        index = state.applied_index
        digest = state_digest(state)
        for rule in self.rules:
            if (broken := rule(state)) is not None:
                raise Violation("rule", f"{machine.address} at {index} ({how}): {broken}")
        known = self._digests.setdefault(index, digest)
        if known != digest:
            raise Violation(
                "determinism",
                f"the state of {machine.address} at {index} ({how}) is not the one that others have: "
                f"revision {state.revision}, {len(state.items)} items, sessions {list(state.sessions.items())}",
            )

    def has_seen(self, state: StateMachine) -> bool:
        """Whether the nodes had this state at its index."""
        return self._digests.get(state.applied_index) == state_digest(state)

    def shown(self, machine: Machine) -> None:
        """Check that plain reads on a node never go back, even after a restart."""
        node = machine.node
        assert node is not None
        if node.is_readable or node.is_unconfirmed:  # a reader whose timeout ends would see it
            revision = node.machine.revision
            before = self._shown.get(machine.disk.node_id, 0)
            if revision < before:
                raise Violation("plain reads", f"{machine.address} shows revision {revision} after {before}")
            self._shown[machine.disk.node_id] = revision

    def close(self, machine: Machine) -> None:
        """Close a node, and remember what it must show when it is started again."""
        node = machine.node
        was_shown = node.is_readable or node.is_unconfirmed
        seen = _visible_revision(node.machine), bool(node.machine.hidden)
        disk_faults = machine.disk.hits
        machine.close()
        if was_shown and machine.disk.hits == disk_faults:
            self._closed[machine.disk.node_id, machine.incarnation + 1] = seen

    def reopened(self, machine: Machine) -> None:
        """Check that a closed node needs no leader to be readable again, unless it had hidden expired keys. Then those
        must not come back."""
        seen = self._closed.pop((machine.disk.node_id, machine.incarnation), None)
        if seen is None:
            return
        revision, had_hidden_keys = seen
        node = machine.node
        if not (node.is_readable or node.is_unconfirmed):
            if not had_hidden_keys:
                raise Violation("after a close", f"{machine.address} was closed, but refuses plain reads")
        elif (shown := _visible_revision(node.machine)) < revision:
            raise Violation("plain reads", f"{machine.address} shows revision {shown}, and {revision} before its close")

    def started(self, machine: Machine) -> None:
        """Remember what a node's first read must see."""
        self._opened[machine.address] = machine.node.clock(), self._logs.highest_commit

    def first_read(self, machine: Machine) -> None:
        """Check that a node's first read sees everything that was committed before it started, unless the read has
        waited in vain for a leader. A reader waits on each node from its start."""
        node = machine.node
        if machine.address not in self._opened:
            return
        if not node.is_readable:
            if not node._held_calls:
                node.call(lambda: None, reads=True)
            return
        opened_at, committed = self._opened.pop(machine.address)
        applied = node.machine.applied_index
        has_waited = node.engine.state.leader is None and node.clock() >= opened_at + LEADER_WAIT
        if applied < committed and not has_waited:
            raise Violation("first reads", f"{machine.address} shows {applied}, but {committed} was committed before")

    def _take_effects(self, index: int, command: bytes, outcome: Outcome) -> None:
        if not isinstance(outcome, BatchApplied) or not isinstance(outcome.results, list):
            return
        batch = cmd.decode(command)
        assert isinstance(batch, cmd.Batch)
        for operation, result in zip(batch.operations, outcome.results, strict=False):
            marker = marker_of(operation)
            if marker is None or isinstance(operation, cmd.Dated):  # the values with a ttl are not unique
                continue
            known = self.effects.get(marker)
            if known is None:
                self.effects[marker] = Effect(index, result)
            elif known.result != result or not self._is_repetition(batch, index):
                raise Violation("exactly once", f"{marker} was applied by entry {known.index} and again by {index}")

    def _is_repetition(self, batch: cmd.Batch, index: int) -> bool:
        """Whether the state machine treated this entry as a duplicate, which changes nothing: it has not updated the
        session."""
        for machine in self._cluster.machines.values():
            if machine.node is not None and machine.node.machine.applied_index == index:
                session = machine.node.machine.sessions.get(batch.session)
                return session is not None and session.used < index
        return False

    # -- freshness and acknowledgements -------------------------------------------------------------------------------

    def fresh(self, machine: Machine, fresh_as_of: float, applied: int) -> None:
        """Check a node which claims to have applied everything that was committed at a certain time."""
        since = self._cluster.loop.now if fresh_as_of == float("inf") else machine.true_time(fresh_as_of)
        position = bisect_right(self._logs.commit_times, since - 1e-6)
        index = self._logs.commit_indices[position - 1] if position else 0
        if index > applied:
            raise Violation(
                "freshness",
                f"{machine.address} believes to know everything up to {since:.4f}, when {index} was committed; it has "
                f"applied {applied}",
            )

    def acknowledged(self, machine: Machine, marker: str, result: Any) -> None:
        """Check the result that a client gets for a write with a marker."""
        effect = self.effects.get(marker)
        if effect is None:
            raise Violation(
                "exactly once", f"{machine.address}: {marker} was acknowledged with {result!r}, and never applied"
            )
        assert machine.node is not None
        if machine.node.machine.applied_index < effect.index:
            raise Violation("read your writes", f"{machine.address} has not applied {marker}, which it acknowledges")
        if effect.result != result:
            raise Violation("exactly once", f"{marker} gave {effect.result!r}, but its caller got {result!r}")


class _NoCodec:
    """The codec of a state machine that never applies anything."""

    def encode(self, value: Any, /) -> bytes:
        raise NotImplementedError

    def decode(self, data: bytes, /) -> Any:
        raise NotImplementedError


def marker_of(operation: cmd.Operation) -> str | None:
    """Return the marker in the value of a write, which is unique, or None if it has no value."""
    if isinstance(operation, cmd.Update):
        value = operation.items[0][1]
    elif isinstance(operation, cmd.Put | cmd.Add | cmd.SetDefault | cmd.CompareAndSet | cmd.Replace):
        value = operation.value
    else:
        return None
    text = msgspec.msgpack.decode(value, type=str)
    return text.split("|")[0]
