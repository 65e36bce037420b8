"""A read of several keys shows one moment, and doesn't start over, wherever other changes come in between."""

import itertools
import threading
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm import key_index, key_map, overlays
from replidict.fsm.key_index import KeyIndex
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy.key_ranges import count_keys, find_together, items_under, keys_in_order, pairs_in_order
from replidict.runtime.threads import node_thread
from tests.support.clusters import standing_still
from tests.support.internals import copy_of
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


@pytest.mark.slow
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


@pytest.mark.parametrize("read", [*READS.values(), StateMachine.count], ids=[*READS, "len"])
def test_a_read_outlasts_a_long_update_without_copying(read: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A read waits for a command that takes as long as a hundred of its pauses, if there are enough keys."""
    machine = _machine()
    apply_operation(machine, cmd.Update([(encode_key(f"new {number}"), encode(1)) for number in range(1000)]))
    machine.must_not_wait = lambda: False
    machine.revision += 1
    final_map = machine._overlay({})
    pauses = itertools.count()

    def pause() -> None:
        if next(pauses) == 100:
            machine.readable = final_map
            machine.settled = machine.revision

    monkeypatch.setattr(key_map, "pause", pause)
    monkeypatch.setattr(overlays.Overlay, "copy", mock.Mock(side_effect=AssertionError("it was copied")))
    assert read(machine) == read(machine)


def test_only_the_nodes_thread_does_not_wait_for_a_change(d: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A finalizer may have interrupted the change in that thread. Other readers wait, but not for ever."""
    machine = copy_of(d).machine
    pause = mock.Mock()
    monkeypatch.setattr(key_map, "pause", pause)
    d["key"] = 1
    with standing_still(d), mock.patch.object(machine, "revision", machine.revision + 1):
        with node_thread():
            assert (d.get_many(["key"]), pause.called) == ({"key": 1}, False)
        assert (d.get_many(["key"]), pause.called) == ({"key": 1}, True)
        assert pause.call_count < 100  # copying so few keys is quicker


@pytest.mark.parametrize("is_sorted", [True, False], ids=["sorted keys", "queued keys"])
def test_a_read_waits_longer_for_the_reader_of_more_keys(is_sorted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """With many keys, a read outwaits a slow reader instead of copying them, except in the node's thread."""
    machine = _machine()
    apply_operation(machine, cmd.Update([(encode_key(f"new {number}"), encode(1)) for number in range(100)]))
    if is_sorted:
        count_keys(machine, "")
    busy_lock = mock.Mock(_is_owned=lambda: False, acquire=lambda _, timeout: timeout > 100 * key_index.READER_TIMEOUT)
    copy = mock.Mock(wraps=machine.copy)
    monkeypatch.setattr(key_index, "KEYS_PER_TIMEOUT", 1)
    monkeypatch.setattr(machine.key_index, "_reader_lock", busy_lock)
    monkeypatch.setattr(machine, "copy", copy)
    assert (count_keys(machine, "k"), copy.call_count) == (5, 0)
    with node_thread():
        assert (count_keys(machine, "k"), copy.call_count) == (5, 1)


def test_a_handler_that_has_interrupted_a_reader_may_read_and_join_readers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the handler nor a thread that it waits for uses the half-updated index. Each reads from a copy."""
    machine = _machine()
    apply_operation(machine, put("k1", 0))
    update = machine.key_index._update
    counts = []

    def interrupted_update(*change: Any) -> None:
        counts.append(count_keys(machine, "k"))
        worker = threading.Thread(target=lambda: counts.append(count_keys(machine, "k")))
        worker.start()
        worker.join()
        update(*change)

    monkeypatch.setattr(machine.key_index, "_update", interrupted_update)
    assert count_keys(machine, "k") == 6
    assert counts == [6, 6]
