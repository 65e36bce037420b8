"""Helpers for tests of the state machine without a node."""

from collections.abc import Sequence
from itertools import chain
from random import Random
from typing import Any

from replidict.fsm import commands as cmd
from replidict.fsm.loaded_state import LoadedState
from replidict.fsm.outcomes import BatchApplied, Changes, Outcome, Refusal
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC, decode, encode, encode_key

NONCE = b"n" * 16


def new_state_machine(sessions: int = 1) -> StateMachine:
    """Return a state machine with this many sessions. Their ids are 1, 2, ..."""
    machine = StateMachine(DEFAULT_CODEC)
    for index in range(1, sessions + 1):
        machine.apply(index, cmd.encode(cmd.OpenSession(NONCE)))
    return machine


def batch(sequence: int, *operations: cmd.Operation, session: int = 1, acknowledged: int = 0) -> bytes:
    return cmd.encode(cmd.Batch(session, sequence, acknowledged, list(operations)))


def apply_next(machine: StateMachine, command: bytes) -> Outcome:
    return machine.apply(machine.applied_index + 1, command)


def apply_batch(machine: StateMachine, command: bytes) -> list[cmd.Result] | Refusal:
    """Apply a batch, and return its results."""
    outcome = apply_next(machine, command)
    assert isinstance(outcome, BatchApplied)
    return outcome.results


def apply_operation(machine: StateMachine, operation: cmd.Operation) -> cmd.Result:
    """Apply one operation, and return its result."""
    return perform(machine, operation)[0]


def perform(machine: StateMachine, *operations: cmd.Operation) -> list[cmd.Result]:
    """Apply the next batch of the first session, and return its results."""
    last = machine.sessions[1].sequence
    found = apply_batch(machine, batch(last + 1, *operations, acknowledged=last))
    assert isinstance(found, list)
    return found


def machine_after(*operations: cmd.Operation) -> StateMachine:
    """Return a state machine that has applied these operations as its first batch."""
    machine = new_state_machine()
    perform(machine, *operations)
    return machine


def reloaded(machine: StateMachine, order: Random | None = None, replaces: StateMachine | None = None) -> StateMachine:
    """Return a new machine with the state of `machine`. With `order`, sessions and named rows are shuffled first."""
    again = StateMachine(DEFAULT_CODEC)
    rows = [(item.position, item.key, item.value, item.revision) for item in machine.items.values()]
    sessions = list(machine.sessions.items())
    system_rows = list(machine.system_rows.items())
    if order is not None:
        order.shuffle(sessions)
        order.shuffle(system_rows)
    state = LoadedState(
        rows, sessions, index=machine.applied_index, revision=machine.revision,
        next_position=machine.next_position, system_rows=system_rows, replaces=replaces,
    )  # fmt: skip
    again.restore(state)
    return again


def replay(history: Sequence[bytes], machine: StateMachine | None = None) -> StateMachine:
    machine = StateMachine(DEFAULT_CODEC) if machine is None else machine
    for command in history[machine.applied_index :]:
        apply_next(machine, command)
    return machine


class Log:
    """A state machine that applies one operation at a time, and can be stored and loaded like that of a node."""

    def __init__(self) -> None:
        self.machine = new_state_machine()

    def _take_changes(self) -> Changes:
        changes = self.machine.take_changes()
        self.changes = changes
        told = [*chain(*self.machine.take_events())]
        if not changes.cleared and not changes.deleted:
            assert told == changes.rows
        self.expired = {change.revision for change in told if change.kind == "expire"}
        return changes

    def perform(self, operation: cmd.Operation) -> cmd.Result:
        last = self.machine.sessions[1].sequence
        found = apply_batch(self.machine, cmd.encode(cmd.TimedBatch(1, last + 1, last, [operation])))
        self._take_changes()
        assert isinstance(found, list)
        return found[0]

    def tick(self, milliseconds: int) -> Changes:
        apply_next(self.machine, cmd.encode(cmd.Tick(milliseconds)))
        return self._take_changes()

    def reload(self) -> None:
        """Load what was stored into a new state machine."""
        self.machine = reloaded(self.machine)

    @property
    def map(self) -> dict[Any, Any]:
        return {key: decode(item.value) for key, item in self.machine.items.items()}


def increment(key: Any, by: Any = 1, default: Any = 0) -> cmd.Increment:
    return cmd.Increment(encode_key(key), encode(by), encode(default))
