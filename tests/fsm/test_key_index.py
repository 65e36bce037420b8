"""The index of keys in order: it is correct even if keys change while it is filled, and exists only if it is needed."""

import itertools
import threading
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replidict.fsm import commands as cmd
from replidict.fsm import frozen_views, key_index, key_map, key_runs, overlays
from replidict.fsm.key_map import KeyIndex, KeyMap
from replidict.fsm.key_range import KeyRange
from replidict.fsm.loaded_state import LoadedState
from replidict.fsm.outcomes import Item
from replidict.fsm.queues import key_of, number_in
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import encode, encode_key
from replidict.local_copy import key_ranges
from replidict.local_copy.key_ranges import count_entries, items_under, keys_in_order, pairs_in_order, within_a_step
from replidict.runtime.threads import node_thread
from tests.support.clusters import Dict
from tests.support.internals import copy_of
from tests.support.line_interrupts import interrupt_at_line
from tests.support.state_machine import apply_operation, machine_after, new_state_machine, perform
from tests.support.storage import put


def held(machine: StateMachine) -> tuple[list[str], list[bytes]]:
    """Return the machine's string keys and its other keys (encoded), each sorted."""
    held = machine.copy()
    texts = sorted(key for key in held if isinstance(key, str))
    return texts, sorted(item.key for key, item in held.items() if not isinstance(key, str))


def indexed(machine: StateMachine) -> tuple[list[str], list[bytes]]:
    """Return the string keys and the other keys that the machine's index lists."""
    index = machine.key_index
    assert index is not None
    texts = index.texts("", None, None)
    others = index.others(None, None)
    assert texts is not None and others is not None
    return texts, others


_keys = st.sampled_from(["a", "ab", "b", 1, True, (1,), None])
_operations = st.one_of(
    st.builds(put, _keys, st.integers(0, 3)),
    st.builds(cmd.Delete, _keys.map(encode_key)),
    st.builds(cmd.PopItem),
    st.builds(lambda key: cmd.Update([(encode_key(key), encode(1)), (encode_key("z"), encode(2))]), _keys),
    st.builds(cmd.Clear),
    st.builds(cmd.DeletePrefix, st.sampled_from(["", "a", "b"])),
    st.builds(lambda key: cmd.Transact([], [cmd.Delete(encode_key(key)), put("a", 1)]), _keys),
)
_lists = st.lists(_operations, max_size=8)


class _Halfway(dict[Any, Any]):
    """A copy of a map that calls a function when somebody begins to iterate."""

    def __init__(self, items: Mapping[Any, Item], then: Any) -> None:
        super().__init__(items)
        self._then = then

    def __iter__(self) -> Iterator[Any]:
        self._then()
        self._then = lambda: None
        return super().__iter__()


@pytest.mark.slow
@given(_lists, _lists, _lists)
def test_nothing_is_left_out(before: list[Any], meanwhile: list[Any], after: list[Any]) -> None:
    """The index has exactly the machine's keys, whichever operations are applied before, while and after it is filled.
    An index that the machine dropped meanwhile is not checked, because nobody uses it."""
    machine = machine_after(*before)
    index = KeyIndex()
    machine.key_index = index
    early = meanwhile[:3]
    late = meanwhile[3:]
    perform(machine, *early)
    index.fill(_Halfway(machine.copy(), lambda: perform(machine, *late)))
    if machine.key_index is index:
        assert indexed(machine) == held(machine)
    for operation in after:
        apply_operation(machine, operation)
        if machine.key_index is index:
            assert indexed(machine) == held(machine)


@given(_lists, _lists, _lists, st.booleans())
def test_a_large_map_is_read_while_it_changes(
    before: list[Any], meanwhile: list[Any], late: list[Any], backwards: bool
) -> None:
    """Readers of a map that is too large to copy see its state at one moment, even if operations are applied between
    any two keys that they read."""
    machine = machine_after(*before)
    expected = [(key, item) for key, item in machine.copy().items()]
    with mock.patch.object(key_map, "COPY_AT_ONCE", -1):
        moment = machine.copy()
    assert isinstance(moment, frozen_views.FrozenView)
    perform(machine, *meanwhile)
    found = []
    with mock.patch.object(frozen_views, "PART", 1):
        for pair in reversed(moment.items()) if backwards else moment.items():
            found.append(pair)
            if late:
                apply_operation(machine, late.pop())
    assert found == (expected[::-1] if backwards else expected)
    assert [*moment.items()] == expected and [*moment] == [key for key, _ in expected] and len(moment) == len(expected)
    assert all(moment.get(key) == item for key, item in expected)
    del moment
    apply_operation(machine, put("last", 1))
    assert not machine._views, "nothing is kept once the reader is gone"


def test_a_large_map_is_never_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    """Copying a dict blocks all threads, so a large one is never copied."""

    class Large(dict[Any, Any]):
        def copy(self) -> dict[Any, Any]:
            raise AssertionError("it was copied")

    machine = machine_after(*(put(key, 1) for key in "bca"))
    machine.items = Large(machine.items)
    machine.readable = machine.items
    monkeypatch.setattr(key_map, "COPY_AT_ONCE", 2)
    assert [*machine.copy()] == [key for key, _ in machine.pairs()] == ["b", "c", "a"]
    assert [key for key, _ in pairs_in_order(machine, "", None, 2)[1]] == ["a", "b"]


@pytest.mark.parametrize("read", [KeyMap.count, lambda machine: len(pairs_in_order(machine, "", None, None)[1])])
def test_a_reader_waits_for_a_command_instead_of_copying(monkeypatch: pytest.MonkeyPatch, read: Any) -> None:
    """While a command with several keys is being applied, counting or scanning the keys of a large dict waits until it
    is done. Neither reads the whole dict."""
    machine = machine_after(*(put(key, 1) for key in "abc"))
    pairs_in_order(machine, "", None, 1)  # builds the index
    machine.must_not_wait = lambda: False
    # Put the machine in the middle of a command that removes "a".
    machine.revision += 1
    at_rest = machine._overlay({"a": None})

    def finish() -> None:
        """Complete the command. This replaces the reader's pause."""
        machine.items.pop("a", None)
        machine.readable = at_rest
        machine.settled = machine.revision

    copied = mock.Mock(side_effect=AssertionError("it was copied"))
    monkeypatch.setattr(key_map, "COPY_AT_ONCE", 1)
    monkeypatch.setattr(key_map, "pause", finish)
    monkeypatch.setattr(overlays.Overlay, "copy", copied)
    monkeypatch.setattr(KeyMap, "copy", copied)
    assert read(machine) == 2


@pytest.mark.parametrize(("method", "read"), [("copy", lambda machine: len(machine.copy())), ("__len__", KeyMap.count)])
def test_nobody_sees_half_a_change(monkeypatch: pytest.MonkeyPatch, method: str, read: Any) -> None:
    """Without the GIL, a reader may copy or count the keys while a command moves them one by one. It then tries
    again."""
    machine = new_state_machine()
    machine.key_index = KeyIndex()  # with an index, keys are moved one by one
    put_in = key_map.put_item
    halves = []

    def moved(items: dict[Any, Item], key: Any, item: Item | None) -> None:
        """Move one key, and record the map as it is then."""
        put_in(items, key, item)
        halves.append({**items})

    def disturbed(items: dict[Any, Item]) -> Any:
        """At the first read, add two keys, and answer from the map as it was after only one of them."""
        if not halves:
            pairs = [(encode_key(key), encode(1)) for key in "ab"]
            machine.show(machine.make_items("ab", pairs, [machine.revision] * 2), in_place=True)
            return getattr(halves[0], method)()
        return getattr(dict, method)(items)

    machine.items = type("Shared", (dict,), {method: disturbed})()  # `disturbed` replaces `copy` or `__len__`
    machine.readable = machine.items
    machine.revision += 1  # the command begins before the reader does
    monkeypatch.setattr(key_map, "COPY_AT_ONCE", 100_000)
    monkeypatch.setattr(key_map, "put_item", moved)
    assert (read(machine), len(halves[0])) == (2, 1)


def test_few_keys_of_many_are_removed_by_the_index() -> None:
    """With an index, removing a prefix does not look at all keys. The changes are in order of insertion with and
    without it."""

    class Large(dict[Any, Any]):
        def __iter__(self) -> Any:
            raise AssertionError("all keys were looked at")

    event_keys = []
    for indexed_first in (False, True):
        machine = machine_after(cmd.Update([(encode_key(f"k{number}"), encode(1)) for number in range(399, -1, -1)]))
        if indexed_first:
            pairs_in_order(machine, "", None, 1)
            machine.items = Large(machine.items)
            machine.readable = machine.items
        machine.take_events()
        assert apply_operation(machine, cmd.DeletePrefix("k39")) == 11 and machine.count() == 389
        event_keys.append([change.key for change in chain(*machine.take_events())])
    assert (
        event_keys[0] == event_keys[1] == [encode_key(key) for key in (*(f"k{n}" for n in range(399, 389, -1)), "k39")]
    )


def test_a_prefix_is_gone_before_its_first_key_is_popped() -> None:
    """While the keys of a prefix leave the map one by one, readers see none of them, and all others."""
    seen = []

    class Watched(dict[Any, Any]):
        def pop(self, key: Any) -> Any:  # type: ignore[override]
            seen.append(([key for key in ("a1", "a2", "b", None) if machine.find(key)], [*machine.readable.copy()]))
            return super().pop(key)

    machine = machine_after(cmd.Update([(encode_key(key), encode(1)) for key in ("a1", "b", None, "a2")]))
    machine.items = Watched(machine.items)
    machine.readable = machine.items
    assert apply_operation(machine, cmd.DeletePrefix("a")) == 2
    assert seen == [(["b", None], ["b", None])] * 2


def test_a_snapshot_ends_the_index() -> None:
    """Installing a snapshot replaces all keys, so it drops the index."""
    machine = new_state_machine()
    machine.key_index = KeyIndex()
    machine.restore(LoadedState([(1, encode_key("x"), encode(1), 1)], (), index=9, revision=5, next_position=2))
    assert machine.key_index is None and machine.settled == machine.revision == 5


def test_the_index_is_built_by_the_first_scan(d: Dict) -> None:
    """Writes and plain reads create no index. The first scan does, and later ones use it."""
    d.update({"a": 1, "b": 2})
    assert list(d) == ["a", "b"] and copy_of(d).machine.key_index is None
    d.scan()
    index = copy_of(d).machine.key_index
    d["c"] = 3
    assert d.scan("c") == [("c", 3)] and copy_of(d).machine.key_index is index


def test_keys_of_other_types_come_last(d: Dict) -> None:
    """Without a prefix, keys of other types follow the strings, in the order of their bytes. A page can begin among
    them."""
    d.update({"b": 1, 2: 1, "a": 1, (1,): 1})
    machine = copy_of(d).machine
    others = sorted(encode_key(key) for key in (2, (1,)))
    assert keys_in_order(machine, "", None, None) == (["a", "b"], others)
    assert keys_in_order(machine, "", None, 3) == (["a", "b"], others[:1])
    assert keys_in_order(machine, "", None, 2) == (["a", "b"], [])
    assert keys_in_order(machine, "", others[0], 5) == ([], others[1:])
    assert keys_in_order(machine, "a", None, None) == (["a"], [])


def test_a_step_between_two_reads_is_noticed(d: Dict) -> None:
    """`within_a_step` repeats a read if an entry begins to be applied during it. The revision that it returns with the
    result does not count an entry that is still being applied.
    """
    machine = copy_of(d).machine
    d.increment("y")
    before = machine.revision
    steps = iter([1, 0, 0, 0])

    def read() -> int:
        machine.revision += next(steps)  # as if an entry began to be applied
        return machine.revision

    assert within_a_step(machine, read) == (before, before + 1)
    machine.settled = machine.revision
    assert within_a_step(machine, read) == (before + 1, before + 1)
    assert d.scan("y") == [("y", 1)]
    machine.settled -= 1  # as if an entry were being applied: the page is read from a copy, without waiting
    with node_thread():
        assert pairs_in_order(machine, "y", None, None)[0] == before


def test_a_scan_that_is_always_disturbed_ends(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """If other readers keep the index busy, a scan reads the pairs from a copy."""
    d.update({f"k{number}": number for number in range(50)} | {1: 1})
    texts = KeyIndex.texts

    def disturbed(self: KeyIndex, *arguments: Any) -> list[str] | None:
        return None if self is copy_of(d).machine.key_index else texts(self, *arguments)

    monkeypatch.setattr(KeyIndex, "texts", disturbed)
    revision, pairs = pairs_in_order(copy_of(d).machine, "k1", "k10", 3)
    assert [key for key, _ in pairs] == ["k11", "k12", "k13"] and revision == d.revision


_many_keys = st.sampled_from(["a1", "a2", "a3", "a4", "a5", "b", 1])
_moves = st.one_of(
    st.builds(put, _many_keys, st.integers(0, 3)),
    st.builds(put, _many_keys, st.integers(0, 3)),
    st.builds(cmd.Delete, _many_keys.map(encode_key)),
    st.builds(lambda key: cmd.Transact([], [cmd.Delete(encode_key(key)), put(key, 1)]), _many_keys),
    _operations,
)


@given(st.lists(st.lists(_moves, max_size=4), max_size=12))
def test_a_large_sub_dict_is_read_in_insertion_order_as_it_was(rounds: list[list[cmd.Operation]]) -> None:
    """A view of a large sub-dict shows its items in insertion order, as they were when the view was taken, even if it
    is read after keys were added, removed and moved.
    """
    machine = machine_after(put("a3", 0), put("a1", 0), put("a5", 0))
    snapshots = []
    with mock.patch.object(key_index, "MANY_KEYS", 1):
        for operations in [[], *rounds]:
            for operation in operations:
                apply_operation(machine, operation)
            under = KeyRange("a").among(machine.items)
            snapshots.append((items_under(machine, "a"), [(key[1:], machine.items[key]) for key in under]))
    assert isinstance(snapshots[0][0], key_ranges.FrozenPart)
    for snapshot, expected in snapshots:
        assert list(snapshot.items()) == expected
        assert list(reversed(snapshot.items())) == expected[::-1]
        assert len(snapshot) == len(expected)


@given(st.lists(st.tuples(st.booleans(), st.sampled_from([0, 1, 2, 3, 4, 10**15]), st.sampled_from(["", "", "x"]))))
def test_the_entries_of_a_stream_are_counted_as_they_come_and_go(changes: list[tuple[bool, int, str]]) -> None:
    """`count_entries` stays correct while stream entries are added and deleted, and ignores keys that only resemble
    them.
    """
    machine = machine_after(put("s", 0))
    with mock.patch.object(key_index, "MANY_KEYS", 1):
        for is_stored, number, suffix in changes:
            key = key_of("s", number) + suffix
            apply_operation(machine, put(key, 0) if is_stored else cmd.Delete(encode_key(key)))
            assert count_entries(machine, "s") == sum(number_in("s", key) is not None for key in machine.items)


@given(st.lists(_moves, max_size=20))
def test_the_few_keys_under_a_prefix_are_those_that_a_scan_finds(operations: list[cmd.Operation]) -> None:
    """`keys_under` returns the same keys as a full scan, in the same order. That order is also the order of the events
    when the prefix is cleared.
    """
    machine = machine_after(*(put(f"other {number}", 0) for number in range(10)))
    with mock.patch.object(key_runs, "RUN", 2), mock.patch.object(key_map, "INDEX_COST", 1):
        for operation in operations:
            apply_operation(machine, operation)
            assert machine.keys_under("a") == KeyRange("a").among(machine.items)


def _with_entries(count: int) -> StateMachine:
    return machine_after(*(put(key_of("s", number), 0) for number in range(1, count + 1)))


def test_an_interrupted_read_leaves_no_wrong_count_or_order_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    """If Ctrl-C interrupts a read at any line while it updates the index, the next read still gets the right count and
    order.
    """
    monkeypatch.setattr(key_index, "MANY_KEYS", 1)

    def read(machine: StateMachine) -> tuple[int, list[Any]]:
        return count_entries(machine, "s"), [f"s{key}" for key in items_under(machine, "s")]

    for point in itertools.count():
        machine = _with_entries(3)
        read(machine)
        apply_operation(machine, put(key_of("s", 4), 0))
        if not interrupt_at_line(point, partial(read, machine)):
            break
        assert read(machine) == (4, list(machine.items))


def test_a_loop_over_a_large_sub_dict_does_not_collect_later_changes() -> None:
    """An iterator over a large sub-dict holds no view of the whole map once it is under way, and still yields the keys
    that were deleted meanwhile. A view would keep the old value of every key that changes.
    """
    machine = _with_entries(key_index.MANY_KEYS + 1)
    keys = iter(items_under(machine, "s"))
    next(keys)
    next(keys)
    apply_operation(machine, cmd.DeletePrefix("s"))
    assert not machine._views
    assert len(list(keys)) == key_index.MANY_KEYS - 1


def test_listing_a_large_sub_dict_does_not_wait_for_another_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread can list a large sub-dict while another thread is in the middle of doing so. It must not wait for that
    thread, which in a forked child would never finish.
    """
    machine = _with_entries(key_index.MANY_KEYS + 1)
    look_up = key_ranges._existing_items
    lengths = []

    def list_meanwhile(*arguments: Any) -> Any:
        """In the middle of the first listing, let another thread complete a second one."""
        monkeypatch.undo()
        other = threading.Thread(target=lambda: lengths.append(len(items_under(machine, "s"))))
        other.start()
        other.join(10)
        assert lengths
        return look_up(*arguments)

    monkeypatch.setattr(key_ranges, "_existing_items", list_meanwhile)
    assert [len(items_under(machine, "s"))] == lengths


def test_an_index_that_is_built_while_a_hidden_key_returns_has_that_key() -> None:
    """The key was hidden for a `Tick` that was lost with its leader."""
    for line in itertools.count():
        machine = machine_after(cmd.Expiring(put("a", 1), 10, None))
        assert machine.hide_expired(10)
        keep_the_key = partial(perform, machine, cmd.Expire(encode_key("a"), None))
        if not interrupt_at_line(line, keep_the_key, partial(key_ranges.count_keys, machine, "a")):
            break
        assert indexed(machine) == (["a"], [])


def _index_of(machine: StateMachine) -> KeyIndex:
    machine.key_index = KeyIndex()
    machine.key_index.fill(machine.copy())
    return machine.key_index


def test_an_index_that_is_not_filled_gives_no_answer() -> None:
    """So a reader that has waited behind an interrupted one tries again, instead of missing keys."""
    assert KeyIndex().count("") is None


def test_the_keys_that_contain_a_text_follow_later_changes() -> None:
    """An earlier answer stays as it was."""
    machine = machine_after(put("a.x", 0), put("b", 0))
    index = _index_of(machine)
    before = index.containing(".x")
    perform(machine, cmd.Delete(encode_key("a.x")), put("c.x", 0), put("d", 0))
    assert (before, index.containing(".x")) == (["a.x"], ["c.x"])


def test_each_stream_has_its_own_count() -> None:
    """An entry of a stream that was never counted leaves the count of a large one unchanged."""
    machine = _with_entries(key_index.MANY_KEYS + 1)
    before = count_entries(machine, "s")
    perform(machine, put(key_of("t", 1), 0))
    assert (count_entries(machine, "s"), count_entries(machine, "t")) == (before, 1)


def test_a_hidden_key_returns_to_its_place_in_a_large_sub_dict(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is the oldest key again, although the index has learnt of it last."""
    monkeypatch.setattr(key_index, "MANY_KEYS", 1)
    machine = machine_after(cmd.Expiring(put("a3", 0), 10, None), put("a1", 0), put("a2", 0))
    assert machine.hide_expired(10)
    assert [*items_under(machine, "a")] == ["1", "2"]
    perform(machine, cmd.Expire(encode_key("a3"), None))
    assert [*items_under(machine, "a")] == ["3", "1", "2"]


def test_a_sub_dict_that_is_cleared_during_a_read_has_no_ends() -> None:
    """The map can be ahead of the index."""
    assert _index_of(_with_entries(key_index.MANY_KEYS + 1)).ends("s", {}) is None


def test_the_insertion_orders_do_not_fill_the_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only those of the last prefixes are kept, and only until most of their keys have been replaced."""
    monkeypatch.setattr(key_index, "MANY_KEYS", 1)
    monkeypatch.setattr(key_index, "ORDERS_MAX", 2)
    machine = machine_after(*(put(prefix + digit, 0) for prefix in "abc" for digit in "12"))
    index = _index_of(machine)
    for prefix in "abc":
        items_under(machine, prefix)
    perform(machine, put("c3", 0), *[cmd.Delete(encode_key("b1")), put("b1", 0)] * 3)
    assert index.count("") == 7 and [*index._orders] == ["c"]
