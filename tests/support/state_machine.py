"""Helpers for tests of the state machine without a node."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from random import Random
from typing import Any

from hypothesis import strategies as st

from replidict.fsm import commands as cmd
from replidict.fsm.key_range import KeyRange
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


_keys = st.sampled_from([1, True, 1.0, "a", "b", (1, "x"), (True, "x"), None]).map(encode_key)
_values = st.sampled_from([0, 1, True, "v", [1], None]).map(encode)
_garbage = st.one_of(st.binary(max_size=6), st.sampled_from([b"", b"\xc1", encode([1]), encode(float("nan")), b"\xc4"]))
_any_keys = st.one_of(_keys, _keys, _keys, _garbage)
_numbers = st.integers(0, 6)
_bounds = st.sampled_from(["", "a", "b"])
_ranges = st.builds(KeyRange, _bounds, _bounds, st.none() | _bounds)
_increments = st.builds(cmd.Increment, _any_keys, st.one_of(_values, _garbage), _values)
_operations: st.SearchStrategy[cmd.Operation] = st.one_of(
    st.builds(cmd.Put, _any_keys, _values),
    st.builds(cmd.Put, _keys, _values),
    st.builds(cmd.Add, _any_keys, _values),
    st.builds(cmd.SetDefault, _any_keys, _values),
    st.builds(cmd.Delete, _any_keys),
    st.builds(cmd.Pop, _any_keys),
    st.builds(cmd.PopItem),
    st.builds(cmd.Update, st.lists(st.tuples(_keys, _values), max_size=4)),
    st.builds(cmd.Update, st.lists(st.tuples(_any_keys, _values), max_size=4)),
    st.builds(cmd.Clear),
    st.builds(cmd.DeletePrefix, st.sampled_from(["", "a", "b"])),
    st.builds(cmd.CompareAndSet, _any_keys, st.one_of(_values, _garbage), _values),
    _increments,
    st.builds(cmd.IncrementExpiring, _any_keys, st.one_of(_values, _garbage), _values, st.integers(1, 9)),
    st.builds(
        cmd.Transact,
        st.lists(st.tuples(_any_keys, st.none() | st.integers(0, 12)), max_size=1),
        st.lists(
            st.one_of(
                st.builds(cmd.Put, _any_keys, _values),
                st.builds(cmd.Delete, _keys),
                _increments,
                st.builds(cmd.Rewrite, _any_keys, _values),
            ),
            max_size=4,
        ),
        st.none() | st.integers(0, 12),
    ),
    st.builds(
        cmd.TransactUnder,
        st.just([]),
        st.lists(st.builds(cmd.Put, _any_keys, _values), max_size=2),
        ranges=st.lists(st.tuples(_ranges, st.integers(0, 2), st.integers(0, 3)), max_size=2),
        read_at=st.integers(0, 12),
    ),
    st.builds(cmd.Replace, _any_keys, _values, st.integers(0, 12)),
    st.builds(cmd.Remove, _any_keys, st.integers(0, 12), st.booleans()),
    st.builds(cmd.Take, st.none() | _any_keys),
)
_commands = st.one_of(
    st.builds(cmd.Batch, st.integers(1, 3), _numbers, _numbers, st.lists(_operations, max_size=5)).map(cmd.encode),
    st.builds(cmd.OpenSession, st.just(NONCE)).map(cmd.encode),
    st.just(cmd.NO_OP),
    st.just(cmd.encode(cmd.Configuration(["a:1"], []))),
)


@st.composite
def histories(draw: st.DrawFn) -> list[bytes]:
    """Commands that are mostly in sequence, with retries, gaps and nonsense in between."""
    sequences = {1: 0, 2: 0, 3: 0}
    history = [cmd.encode(cmd.OpenSession(NONCE))] * draw(st.integers(1, 3))
    for _ in range(draw(st.integers(0, 25))):
        if draw(st.integers(0, 4)) == 0:
            history.append(draw(_commands))
            continue
        session = draw(st.integers(1, 3))
        sequences[session] += 1
        operations = draw(st.lists(_operations, min_size=1, max_size=4))
        sequence = sequences[session]
        history.append(batch(sequence, *operations, session=session, acknowledged=max(0, sequence - 3)))
        if draw(st.integers(0, 4)) == 0:
            history.append(history[-1])
    return history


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
