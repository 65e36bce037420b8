"""A read of several keys shows one moment, and doesn't start over, wherever other changes come in between."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm import key_index
from replidict.fsm.key_index import KeyIndex
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.key_ranges import count_keys, find_together, items_under, keys_in_order, pairs_in_order
from tests.support.line_interrupts import interrupt_at_line
from tests.support.state_machine import apply_next, apply_operation, machine_after, perform
from tests.support.storage import put

READS: dict[str, Callable[[StateMachine], Any]] = {
    "scan": lambda machine: pairs_in_order(machine, "k", None, None),
    "page": lambda machine: pairs_in_order(machine, "k", "k2", 2),
    "page backwards": lambda machine: pairs_in_order(machine, "k", None, 2, reverse=True),
    "keys": lambda machine: keys_in_order(machine, "k", None, 3),
    "all keys": lambda machine: keys_in_order(machine, "", None, None),
    "get_many": lambda machine: find_together(machine, ["k2", "k3", "k4", "k8", 1]),
    "count": lambda machine: count_keys(machine, "k"),
    "sub-dict": lambda machine: [*items_under(machine, "k").items()],
    "sub-dict backwards": lambda machine: [*reversed(items_under(machine, "k").items())],
}


def _transact(added: list[str], removed: list[str]) -> Callable[[StateMachine], object]:
    """Return a function that removes and adds these keys in one transaction."""
    writes = [*(cmd.Delete(encode_key(key)) for key in removed), *(put(key, 1) for key in added)]
    return lambda machine: apply_operation(machine, cmd.Transact([], writes))


CHANGES: dict[str, Callable[[StateMachine], object]] = {
    "add": _transact(["k1", "k3", "k31", "k9", "k91"], []),
    "remove": _transact([], ["k2", "k4", "k8"]),
    "move": _transact(["k2", "k6", "k3"], ["k2", "k4"]),
    "clear": lambda machine: apply_operation(machine, cmd.Clear()),
    "hide": lambda machine: machine.hide_expired(10),
}


def _machine() -> StateMachine:
    """Return a machine with an index, in which two keys expire at 10 ms."""
    machine = machine_after(*(put(key, 0) for key in ("k2", "a", "k6", "k4", 1, "z", "k7", "k8")))
    expiring = [cmd.Expire(encode_key(key), 5) for key in ("k4", "k8")]
    apply_next(machine, cmd.encode(cmd.TimedBatch(1, 2, 1, expiring)))
    count_keys(machine, "")
    return machine


@pytest.fixture(autouse=True)
def _sub_dicts_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(key_index, "MANY_KEYS", 2)


@pytest.mark.parametrize("read", READS.values(), ids=READS)
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_a_read_shows_one_moment(read: Any, change: Any) -> None:
    """If keys change at any line of a read, the result is the one from before or the one from afterwards."""
    machine = _machine()
    before = read(machine)
    change(machine)
    after = read(machine)
    found = []
    for point in itertools.count():
        machine = _machine()
        if not interrupt_at_line(point, lambda: found.append(read(machine)), partial(change, machine)):  # noqa: B023
            break
        assert found[-1] in (before, after)
        assert read(machine) == after
    # The earliest change came before the read, and the last run had none.
    assert (found[0], found[-1]) == (after, before)


@pytest.mark.parametrize("name", ["count", "page"])
def test_a_read_sees_all_expired_keys_or_none(name: str) -> None:
    """At every line of the code that hides expired keys and shows them again, a read sees all of them or none."""
    read = READS[name]

    def hide_and_show() -> None:
        machine.hide_expired(10)
        machine._show_hidden()

    machine = _machine()
    shown = read(machine)
    machine.hide_expired(10)
    hidden = read(machine)
    found = []
    for point in itertools.count():
        machine = _machine()
        if not interrupt_at_line(point, hide_and_show, lambda: found.append(read(machine))):  # noqa: B023
            break
        assert found[-1] in (shown, hidden)
    assert hidden in found


@pytest.mark.parametrize("name", [name for name in READS if name != "all keys"])
def test_other_writes_do_not_make_a_read_start_over(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A read does not start over or copy the state, although an unrelated key is added during each of its accesses."""
    machine = _machine()
    expected = READS[name](machine)
    numbers = itertools.count()

    def disturbed(method: Any) -> Any:
        """Wrap a method so that an unrelated key is added before each call."""

        def call(*arguments: Any) -> Any:
            perform(machine, cmd.Put(encode_key(f"other {next(numbers)}"), encode(1)))
            return method(*arguments)

        return mock.create_autospec(method, side_effect=call)

    index_read = disturbed(KeyIndex._read)
    monkeypatch.setattr(KeyIndex, "_read", index_read)
    monkeypatch.setattr(StateMachine, "find", disturbed(StateMachine.find))
    monkeypatch.setattr(StateMachine, "copy", mock.Mock(side_effect=AssertionError("it was copied")))
    assert READS[name](machine) == expected
    # The index was read at most once, and at least one key was added.
    assert index_read.call_count <= 1 <= next(numbers)
