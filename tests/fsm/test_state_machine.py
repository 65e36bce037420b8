"""The state machine alone: it can handle any command, is deterministic, and applies each batch once."""

import datetime as dt
import sys
from collections.abc import Hashable
from decimal import Decimal
from itertools import chain
from types import FrameType
from typing import Any, get_args
from unittest import mock
from zoneinfo import ZoneInfo

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict.errors import EncodingError, StorageError
from replidict.fsm import commands as cmd
from replidict.fsm import outcomes, term_ids
from replidict.fsm.loaded_state import LoadedState
from replidict.fsm.outcomes import BatchApplied, Changes, Item, Refusal, Session, SessionOpened
from replidict.fsm.state_machine import _PERFORM, StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC, encode, encode_key
from replidict.messages.peer_messages import Entry
from replidict.storage import log
from replidict.storage.state import state_table
from tests.support.random_logs import histories
from tests.support.state_machine import (
    NONCE,
    apply_batch,
    apply_next,
    apply_operation,
    batch,
    machine_after,
    new_state_machine,
    perform,
    reloaded,
    replay,
)
from tests.support.storage import Rig, directory_in_memory, put


def everything(machine: StateMachine) -> tuple[Any, ...]:
    """Return the whole state. Two machines are equal if, and only if, this is equal."""
    return (
        [(type(key), key, item) for key, item in machine.items.items()],
        machine.revision,
        machine.applied_index,
        list(machine.sessions.items()),
        machine.take_changes().next_position,
    )


KEYS = st.sampled_from([encode_key(key) for key in ("a", "b", "ab", 1, 1.0, True, (1, "x"), b"a")] + [b"\xc1"])


PUTS = st.builds(cmd.Put, KEYS, st.binary(max_size=2).map(encode))
FEW_KEYS = st.sampled_from([encode_key("a"), encode_key((1, "x"))])


@given(st.lists(st.lists(PUTS, max_size=6), max_size=5))
def test_a_batch_is_the_same_together_and_one_by_one(batches: list[list[cmd.Put]]) -> None:
    """A batch of puts gives the same state, rows, key changes, digest and results as its operations one by one."""
    together = new_state_machine()
    alone = new_state_machine()
    alone._put_all = lambda operations: None  # type: ignore[method-assign]  # of this machine only
    for operations in batches:
        found = perform(together, *operations)
        assert found == perform(alone, *operations)
        assert [*chain(*together.take_events())] == [*chain(*alone.take_events())]
        assert together.take_changes().rows == alone.take_changes().rows
        assert (together.items, together.revision, together.plain) == (alone.items, alone.revision, alone.plain)
        assert together.digest() == alone.digest()


def rows_of(changes: Changes) -> list[tuple[int, bytes, bytes | None, int]]:
    """Return what is written to disk for each change."""
    return [(row.position, row.key, row.value, row.revision) for row in changes.rows]


def content(machine: StateMachine) -> tuple[Any, ...]:
    """Return only the map and its revision."""
    return list(machine.items.items()), machine.revision


# -- random commands ------------------------------------------------------------------------------------------------


# -- unknown and malformed commands ---------------------------------------------------------------------------------


@given(st.binary(max_size=60))
def test_any_bytes_are_a_command_or_stop_the_node(data: bytes) -> None:
    """Bytes that are no command change nothing, and raise `StorageError`, which stops the node."""
    machine = machine_after(put("a", 1))
    before = content(machine)
    try:
        outcome = apply_next(machine, data)
    except StorageError:
        assert (content(machine), machine.applied_index) == (before, 2)
    else:
        assert isinstance(outcome, Refusal | BatchApplied | SessionOpened | None)
        assert machine.applied_index == 3


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(b"", id="empty"),
        pytest.param(msgspec.msgpack.encode([99, 1, 2]), id="a tag of a later release"),
        pytest.param(msgspec.msgpack.encode([3, 1, 1, 0, [[99, b"k"]]]), id="an operation of a later release"),
        pytest.param(msgspec.msgpack.encode([3, 1, 1]), id="too few fields"),
        pytest.param(msgspec.msgpack.encode([3, "1", 1, 0, []]), id="a field of another type"),
        pytest.param(msgspec.msgpack.encode({"a": 1}), id="no array"),
        pytest.param(b"\x91" * 100_000, id="nested without end"),
        pytest.param(b"\xdd\xff\xff\xff\xff", id="an array said to be huge"),
    ],
)
def test_unknown_commands(command: bytes) -> None:
    """A command that this release does not know changes nothing, and raises an error that says what to do."""
    machine = new_state_machine()
    with pytest.raises(StorageError, match=r"entry 2 of the log .* so that its data won't differ"):
        apply_next(machine, command)
    assert (machine.items, machine.revision, machine.applied_index) == ({}, 0, 1)
    assert machine.sessions == {1: Session(0, 1, ())}


def test_later_fields_are_ignored() -> None:
    """If a command has fields that this release does not know, they are ignored."""
    machine = new_state_machine()
    longer = msgspec.msgpack.encode([3, 1, 1, 0, [[1, encode_key("a"), encode(1), "later"]], "later"])
    assert apply_batch(machine, longer) == [1]


_BAD_KEYS = [
    pytest.param(b"", id="empty"),
    pytest.param(b"\xc1", id="never used"),
    pytest.param(encode([1]), id="unhashable"),
    pytest.param(encode((1, {})), id="unhashable inside"),
    pytest.param(encode(float("nan")), id="nan"),
    pytest.param(b"\xc7\x00\x7f", id="unknown extension"),
    pytest.param(encode("a") + b"!", id="bytes left over"),
]


@pytest.mark.parametrize("key", _BAD_KEYS)
def test_malformed_keys(key: bytes) -> None:
    """An operation on a malformed key returns an error message, changes nothing, and does not affect the rest of its
    batch."""
    machine = machine_after(put("a", 1))
    before = content(machine)
    value = encode(1)
    operations: list[cmd.Operation] = [
        cmd.Put(key, value), cmd.Add(key, value), cmd.SetDefault(key, value), cmd.Delete(key), cmd.Pop(key),
        cmd.Update([(encode_key("b"), value), (key, value)]), cmd.CompareAndSet(key, value, value),
        cmd.Replace(key, value, 1), cmd.Remove(key, 1),
    ]  # fmt: skip
    assert all(isinstance(each, str) and each for each in perform(machine, *operations))
    assert content(machine) == before
    assert perform(machine, cmd.Put(key, value), put("c", 3), cmd.Delete(key))[1] == 2


@pytest.mark.parametrize("value", [b"", b"\xc1", b"\xc7\x00\x7f"])
def test_malformed_expected_value(value: bytes) -> None:
    """A comparison with a malformed value returns an error message, and changes nothing."""
    machine = machine_after(put("a", 1))
    before = content(machine)
    assert isinstance(apply_operation(machine, cmd.CompareAndSet(encode_key("a"), value, encode(2))), str)
    assert content(machine) == before


class _NeverEqual:
    """A program's value that has a bug."""

    def __eq__(self, other: object) -> bool:
        raise ZeroDivisionError("no")

    __hash__ = None  # type: ignore[assignment]


@pytest.mark.parametrize(
    "effect", [ValueError("mine"), RecursionError("mine"), MemoryError("mine"), lambda data: _NeverEqual()]
)
def test_a_codec_that_raises(effect: Any) -> None:
    """If a program's codec, or the `==` of its values, raises an error, this may happen on this machine only. So the
    node stops before the operation has changed anything, and its state does not differ from that of the others."""
    machine = StateMachine(mock.Mock(decode=mock.Mock(side_effect=effect)))
    apply_next(machine, cmd.encode(cmd.OpenSession(NONCE)))
    apply_batch(machine, batch(1, put("a", 1)))
    before = content(machine)
    with pytest.raises(StorageError, match=r"entry 3 of the log could not be applied here: .*(mine|ZeroDivisionError)"):
        apply_batch(machine, batch(2, cmd.CompareAndSet(encode_key("a"), encode(5), encode(2))))
    assert content(machine) == before
    assert (machine.applied_index, machine.sessions[1].sequence) == (2, 1)


@pytest.mark.parametrize("error", [ValueError, UnicodeError, LookupError, OSError])
@pytest.mark.parametrize(
    ("where", "operation"),
    [
        ("_scalar", cmd.Put(encode_key((Decimal(1),)), encode(2))),
        ("_scalar", cmd.CompareAndSet(encode_key("a"), encode([10**5000, dt.date.min]), encode(2))),
        ("add", cmd.Increment(encode_key("n"), encode(1), encode(0))),
    ],
    ids=["key", "value", "number"],
)
def test_what_only_this_machine_raises(error: type[Exception], where: str, operation: cmd.Operation) -> None:
    """An error of any type that the bytes did not cause stops the node, because the others apply the operation. Here,
    the program's trace function raises it."""
    machine = machine_after(cmd.Put(encode_key("a"), encode(dt.datetime(2024, 1, 1))), put("n", 1))

    def trace(frame: FrameType, event: str, argument: object) -> None:
        if frame.f_code.co_name == where and frame.f_globals["__name__"].startswith("replidict.fsm."):
            raise error("mine")

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        with pytest.raises(StorageError, match="could not be applied here"):
            apply_next(machine, batch(2, operation))
    finally:
        sys.settrace(before)


# -- exactly once ---------------------------------------------------------------------------------------------------


def test_a_batch_again_gives_its_first_results() -> None:
    """A batch that is applied again changes nothing and returns its first results, whatever was applied in between
    (thesis 6.3)."""
    machine = new_state_machine()
    first = batch(1, put("a", 1), cmd.Add(encode_key("a"), encode(5)), cmd.Pop(encode_key("a")), cmd.PopItem())
    second = batch(2, put("a", 2), cmd.Clear())
    found = apply_batch(machine, first)
    assert found == [1, False, encode(1), None]
    found_second = apply_batch(machine, second)
    state = content(machine)
    assert apply_batch(machine, first) == found
    assert apply_batch(machine, second) == found_second
    assert content(machine) == state


def test_an_emptied_batch_takes_the_place_of_the_first() -> None:
    """If a batch is sent again without its operations, because nobody waits for it any more, either the first copy was
    applied, or it never will be."""
    machine = new_state_machine()
    assert apply_batch(machine, batch(1)) == []
    assert apply_batch(machine, batch(1, put("a", 1))) == []
    assert machine.items == {}
    assert apply_batch(machine, batch(2, put("a", 1))) == [1]
    assert apply_batch(machine, batch(2)) == [1]


def test_a_gap_is_refused() -> None:
    """A batch is refused until the one before it has been applied."""
    machine = new_state_machine()
    assert apply_batch(machine, batch(2, put("a", 1))) is Refusal.GAP
    assert machine.items == {}
    assert apply_batch(machine, batch(1, put("a", 1))) == [1]
    assert apply_batch(machine, batch(3, put("a", 1))) is Refusal.GAP
    assert apply_batch(machine, batch(2, put("b", 1))) == [2]


def test_acknowledged_results_are_forgotten() -> None:
    """Results are kept until they are acknowledged. After that, a repeated batch is refused, and not applied again."""
    machine = new_state_machine()
    for sequence in range(1, 6):
        apply_batch(machine, batch(sequence, put("a", sequence), acknowledged=max(0, sequence - 3)))
    assert [reply[0] for reply in machine.sessions[1].replies] == [3, 4, 5]
    state = content(machine)
    assert apply_batch(machine, batch(2, put("a", 2))) is Refusal.FORGOTTEN
    assert apply_batch(machine, batch(0, put("a", 2))) is Refusal.FORGOTTEN
    assert apply_batch(machine, batch(3, put("a", 2))) == [3]
    assert content(machine) == state


def test_without_a_session_nothing_is_done() -> None:
    """A batch whose session does not exist is refused."""
    machine = new_state_machine()
    for session in (0, 2, 2**63):
        assert apply_batch(machine, batch(1, put("a", 1), session=session)) is Refusal.NO_SESSION
    assert content(machine) == ([], 0)


def test_a_session_is_named_by_its_entry() -> None:
    """The id of a session is the index of the entry that opened it, so two sessions with the same nonce differ."""
    machine = new_state_machine()
    assert apply_next(machine, cmd.encode(cmd.OpenSession(b"x"))) == SessionOpened(b"x", 2)
    assert apply_next(machine, cmd.encode(cmd.OpenSession(b"x"))) == SessionOpened(b"x", 3)
    assert list(machine.sessions) == [1, 2, 3]


def test_the_session_used_longest_ago_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """If there are too many sessions, the least recently used one is closed. This depends on the log alone, so it is
    the same on every node."""
    monkeypatch.setattr(outcomes, "MAX_SESSIONS", 3)
    machine = new_state_machine(3)
    apply_batch(machine, batch(1, put("a", 1), session=1))
    machine.take_changes()
    apply_next(machine, cmd.encode(cmd.OpenSession(NONCE)))
    # Session 2 is closed. The new session's number is its log index, 5.
    assert list(machine.sessions) == [3, 1, 5]
    changes = machine.take_changes()
    assert changes.sessions[2] is None and changes.session_count == 3
    assert apply_batch(machine, batch(1, put("b", 1), session=2)) is Refusal.NO_SESSION
    assert apply_batch(machine, batch(2, put("b", 1), session=1)) == [2]


@pytest.mark.parametrize(("level", "kept"), [(4, 1024), (5, 1500)])
def test_more_sessions_are_kept_from_level_5_on(level: int, kept: int) -> None:
    """From feature level 5 on, more than 1,024 sessions are kept. Below it the old limit applies, because members of
    release 0.4.0 may be applying the same log.
    """
    machine = new_state_machine(0)
    apply_next(machine, cmd.encode(cmd.RaiseLevel(level)))
    for _ in range(1500):
        apply_next(machine, cmd.encode(cmd.OpenSession(NONCE)))
    assert len(machine.sessions) == kept


def test_a_closed_session_leaves_nothing() -> None:
    """A session can close itself or another one. Its batches are then refused, and not applied again."""
    machine = new_state_machine(2)
    last = batch(1, put("a", 1), cmd.CloseSession(2), cmd.CloseSession(2), cmd.CloseSession(1), session=1)
    assert apply_batch(machine, last) == [1, True, False, True]  # a revision, then whether each session was open
    assert machine.sessions == {} and machine.take_changes().sessions == {1: None, 2: None}
    assert apply_batch(machine, last) is Refusal.NO_SESSION and machine.revision == 1


def test_the_ids_of_the_latest_terms_are_kept() -> None:
    """`term_ids.at` returns the id of the term that an entry belongs to, or "" for an entry before the first id. Only
    the last `KEPT` terms are remembered, and older entries give None.
    """
    machine = new_state_machine(1)
    apply_next(machine, cmd.encode(cmd.BeginTerm("a")))
    apply_next(machine, cmd.NO_OP)
    assert [machine.term_ids.at(index) for index in (1, 2, 3)] == ["", "a", "a"]
    for number in range(term_ids.KEPT):
        apply_next(machine, cmd.encode(cmd.BeginTerm(str(number))))
    loaded = term_ids.TermIds(machine.take_changes().system_rows[term_ids.ROW])
    assert [loaded.at(index) for index in (1, 3, 4, 5)] == [None, None, "0", "1"]


def test_a_retry_does_not_keep_a_session_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    """A refused or repeated batch does not count as a use of its session, so a restart does not change which session is
    closed next."""
    monkeypatch.setattr(outcomes, "MAX_SESSIONS", 2)
    machine = new_state_machine(2)
    apply_batch(machine, batch(1, put("a", 1), session=1))
    apply_batch(machine, batch(1, put("a", 1), session=2))
    apply_batch(machine, batch(1, put("a", 1), session=1))  # repeated
    apply_batch(machine, batch(5, put("a", 1), session=1))  # refused, because of the gap
    apply_next(machine, cmd.encode(cmd.OpenSession(NONCE)))
    # Session 1 is closed. The new session's number is its log index, 7.
    assert list(machine.sessions) == [2, 7]


# -- operations -----------------------------------------------------------------------------------------------------


def test_each_change_has_a_revision_and_a_row() -> None:
    """An operation that changes the map increments the revision and records the changed rows. Others do neither."""
    machine = new_state_machine()
    machine.take_changes()
    a = encode_key("a")
    b = encode_key("b")
    one = encode(1)
    two = encode(2)
    found = perform(
        machine, cmd.Put(a, one), cmd.Add(a, two), cmd.SetDefault(a, two), cmd.CompareAndSet(a, two, one),
        cmd.Replace(a, two, 9), cmd.Delete(b), cmd.Pop(b), cmd.CompareAndSet(a, one, two), cmd.Replace(a, one, 2),
        cmd.Update([(b, one), (a, two)]), cmd.Pop(a), cmd.PopItem(), cmd.PopItem(), cmd.Clear(),
    )  # fmt: skip
    assert found == [1, False, one, False, False, False, None, True, True, 4, two, [b, one], None, 0]
    changes = machine.take_changes()
    # Each row is (position, key, value, revision). The value of a removed key is None.
    assert rows_of(changes) == [
        (1, a, one, 1), (1, a, two, 2), (1, a, one, 3), (2, b, one, 4), (1, a, two, 4), (1, a, None, 5),
        (2, b, None, 6),
    ]  # fmt: skip
    assert (changes.revision, changes.keys, changes.index, changes.next_position) == (6, 0, 2, 3)


def test_take_what_every_machine_can_decode() -> None:
    """`Take` removes and returns a key, or the last one, unless its value refers to a time zone."""
    machine = new_state_machine()
    a = encode_key("a")
    z = encode_key("z")
    zoned = encode(dt.datetime(2024, 1, 1, tzinfo=ZoneInfo("Europe/Paris")))
    # `Take` returns None if there is no such key, and False if it keeps the key. A put returns its revision.
    assert apply_batch(machine, batch(1, cmd.Take(), cmd.Take(a), put("a", 1), cmd.Put(z, zoned))) == [None, None, 1, 2]
    assert apply_batch(machine, batch(2, cmd.Take(z), cmd.Take(), cmd.Take(a))) == [False, False, [a, encode(1)]]
    assert list(machine.items) == ["z"] and machine.revision == 3


def test_remove_only_what_was_seen() -> None:
    """`Remove` removes a key only if it still has the given revision, and, with `last`, only if it is still the last
    key."""
    machine = new_state_machine()
    a, b, c = map(encode_key, "abc")
    # The arguments are key, revision and `last`. With nothing to remove, the result is None. A put returns its
    # revision.
    assert perform(machine, cmd.Remove(a, 0), cmd.Remove(a, 0, True), put("a", 1), put("b", 2)) == [None, None, 1, 2]
    # A wrong revision, or a key that is not the last, gives False.
    found = perform(machine, cmd.Remove(a, 0), cmd.Remove(a, 2), cmd.Remove(a, 1, True), cmd.Remove(b, 1, True))
    assert found == [False] * 4 and machine.revision == 2
    assert perform(machine, cmd.Remove(c, 0, True), cmd.Remove(c, 0)) == [False, None]
    # The right revision removes the key.
    assert perform(machine, cmd.Remove(b, 2, True), put("c", 3), cmd.Remove(a, 1)) == [True, 4, True]
    assert list(machine.items) == ["c"] and machine.revision == 5


def test_a_key_that_cannot_be_decoded_is_named() -> None:
    """If this release can't decode a key of a stored state, the error shows its bytes and its row, and nothing is
    loaded."""
    machine = new_state_machine()
    rows = [(1, encode_key("a"), encode(1), 1), (7, b"\xc7\x00\x7f", encode(1), 2)]
    with pytest.raises(EncodingError, match=r"x7f.*in row 7"):
        machine.restore(LoadedState(rows, [], index=2, revision=2, next_position=8))
    assert machine.items == {}


def test_clear_is_one_change_and_makes_earlier_rows_void() -> None:
    """`Clear` is one change, and returns the number of keys. Rows recorded before it need not be written."""
    machine = new_state_machine()
    found = apply_batch(machine, batch(1, put("a", 1), put("b", 1), cmd.Clear(), put("b", 2), cmd.Clear(), put("c", 3)))
    assert found == [1, 2, 2, 4, 1, 6]  # a put returns its revision
    changes = machine.take_changes()
    assert changes.cleared
    assert rows_of(changes) == [(4, encode_key("c"), encode(3), 6)]  # position, key, value, revision


def test_many_keys_are_seen_at_once() -> None:
    """While a command stores several keys one by one, readers already see all of them."""
    machine = machine_after(put("a", 1), put("x", 1))
    seen: list[tuple[list[Hashable], list[int], int]] = []

    class Watched(dict[Hashable, Item]):
        """Reads the state before and after each key is stored, as another thread might."""

        def update(self, pairs: dict[Hashable, Item]) -> None:  # type: ignore[override]
            look()
            for key, item in pairs.items():
                self[key] = item
                look()

    def look() -> None:
        moment = machine.copy()
        found = [machine.find(key) for key in moment]
        assert found == list(moment.values())
        seen.append((list(moment), [item.revision for item in moment.values()], machine.count()))

    machine.items = Watched(machine.items)
    machine.readable = machine.items
    apply_batch(machine, batch(2, cmd.Update([(encode_key(key), encode(2)) for key in "abc"])))
    look()
    assert seen == [(["a", "x", "b", "c"], [3, 2, 3, 3], 4)] * 5


def test_hidden_keys_go_in_one_step() -> None:
    """While a `Tick` removes hidden keys one by one, readers see none of them, and the right number of keys."""
    machine = machine_after(put("x", 1), *(cmd.Expiring(put(key, 1), 5, None) for key in "ab"))
    seen: list[tuple[list[Hashable], int]] = []

    class Watched(dict[Hashable, Item]):
        """Reads the state after each key is removed, as another thread might."""

        def pop(self, key: Hashable, *default: Any) -> Any:
            item = super().pop(key, *default)
            seen.append((list(machine.copy()), machine.count()))
            return item

    machine.items = Watched(machine.items)
    machine.readable = machine.items
    assert machine.hide_expired(5)
    machine.apply(machine.applied_index + 1, cmd.encode(cmd.Tick(5)))
    assert seen == [(["x"], 1)] * 2
    assert machine.readable is machine.items


def test_a_copy_is_repeated_if_the_map_changes_meanwhile() -> None:
    """If the map changes while it is copied, because comparing keys runs Python code, the copy is thrown away and made
    again."""
    machine = machine_after(put("a", 1), put("b", 1))
    changes: list[list[cmd.Operation]] = [[put("a", 2)], [cmd.Delete(encode_key("b")), put("c", 3)]]

    class Slow(dict[Hashable, Item]):
        """A dict that changes when half of it has been copied."""

        def copy(self) -> dict[Hashable, Item]:
            copied = dict(list(self.items())[:1])
            if changes:
                perform(machine, *changes.pop(0))
            copied.update(list(self.items())[1:])
            return copied

    machine.items = Slow(machine.items)
    machine.readable = machine.items
    assert {key: item.revision for key, item in machine.copy().items()} == {"a": 3, "c": 5}


def test_a_copy_is_not_repeated_after_a_recursion_error() -> None:
    """If there is not enough stack to copy the map, `RecursionError` is raised, instead of trying for ever."""
    machine = machine_after(put("a", 1))
    machine.readable = mock.Mock(copy=mock.Mock(side_effect=RecursionError))
    with pytest.raises(RecursionError):
        machine.copy()


# -- the state table and the rest of the log ------------------------------------------------------------------------


class Disk(Rig):
    """A node's disk and state machine, with any commands in the log."""

    def apply(self, entries: list[Entry]) -> None:
        for entry in entries:
            self.machine.apply(entry.index, entry.command)
            self.store.record(1, self.machine.take_changes())


_ends = st.sampled_from([None, Disk.close, Disk.crash])
_steps = st.lists(st.tuples(st.integers(0, 6), st.integers(0, 3), _ends), max_size=10)


@settings(max_examples=60)
@given(histories(), _steps, st.integers(1, 4))
def test_snapshot_and_tail_equal_full_replay(history: list[bytes], steps: list[Any], gather_entries: int) -> None:
    """The state table and the rest of the log give the same state as the whole log, whenever the table is updated and
    the node crashes or restarts."""
    with pytest.MonkeyPatch.context() as patch, directory_in_memory() as directory:
        patch.setattr(state_table, "GATHER_ENTRIES", gather_entries)
        patch.setattr(log, "COMPACT_STEP", 3)
        disk = Disk(directory)
        disk.store.member.set_vote(1, None)
        # Each step appends some entries, applies all but the last `unapplied`, and may `end` the node.
        for appended, unapplied, end in [*steps, (len(history), 0, Disk.close)]:
            last = disk.log.last_index
            if commands := history[last:][:appended]:
                disk.log.append([Entry(index, 1, command) for index, command in enumerate(commands, last + 1)])
            pending = disk.log.entries_from(disk.machine.applied_index + 1, 1 << 30)
            to_apply = pending[:-unapplied] if unapplied else pending
            disk.commit(to_apply)
            disk.store.update_table()
            if end is not None:
                end(disk)
                disk = Disk(directory)
            assert everything(disk.machine) == everything(replay(history[: disk.machine.applied_index]))
        disk.close()
        assert disk.machine.applied_index == len(history)


@pytest.mark.slow
@settings(max_examples=40)
@given(histories(), st.lists(st.integers(0, 30), max_size=6))
def test_changes_absorb_what_follows(history: list[bytes], cuts: list[int]) -> None:
    """Changes that are taken in pieces and then merged equal those taken at once, and so do the digests."""
    machine = StateMachine(DEFAULT_CODEC)
    whole = replay(history)
    absorbed = machine.take_changes()
    for cut in [*sorted(cuts), len(history)]:
        replay(history[:cut], machine)
        absorbed.absorb(machine.take_changes())
    at_once = whole.take_changes()
    assert absorbed.digest() == at_once.digest()
    absorbed.digest = at_once.digest
    absorbed.retimed = at_once.retimed  # only the store merges changes, and it has no use for these
    assert absorbed == at_once


def test_every_operation_can_be_applied():
    """The dispatch table has every type of operation. A missing one would stop all nodes."""
    assert _PERFORM.keys() == set(get_args(cmd.Operation))


# -- snapshots ------------------------------------------------------------------------------------------------------


def test_one_unacknowledged_result_is_kept_too() -> None:
    """With two batches in flight, a retry of the first gets its results, also from a node that has restarted."""
    machine = machine_after(put("a", 1))
    apply_batch(machine, batch(2, put("a", 2), acknowledged=1))
    apply_batch(machine, batch(3, acknowledged=1))
    assert machine.take_changes().sessions == machine.sessions
    assert apply_batch(reloaded(machine), batch(2, put("a", 2))) == [2]


def test_a_snapshot_keeps_the_order_in_which_sessions_end() -> None:
    """The order in which its sessions were stored doesn't matter."""
    sessions = [(1, Session(1, 9, ())), (2, Session(3, 7, ())), (3, Session(2, 8, ()))]
    machine = new_state_machine(4)
    machine.restore(LoadedState([], sessions, index=9, revision=0, next_position=1))
    assert list(machine.sessions) == [2, 3, 1]


def test_a_snapshot_shares_only_identical_items_with_the_state_that_it_replaces() -> None:
    """An item differs if its value, its revision or its position does."""
    old = machine_after(put("a", 1), put("a", 1))
    for writes in ([put("a", 1), put("a", 2)], [put("a", 1)] * 3, [put("b", 1), put("a", 1)]):
        new = machine_after(*writes)
        assert reloaded(new, replaces=old).items == new.items


def test_a_snapshot_of_another_history_is_recognized() -> None:
    """It has another origin, or another term has written this node's last entry. An old cluster may replace its origin
    when it raises its level, so then the data decides."""

    def history(level: int, origin: str, term: str, *writes: cmd.Operation) -> StateMachine:
        machine = machine_after(*writes)
        apply_next(machine, cmd.encode(cmd.RaiseLevel(level, origin)))
        apply_next(machine, cmd.encode(cmd.BeginTerm(term)))
        machine.take_changes()
        return machine

    final = cmd.FINAL_ORIGIN_LEVEL
    a = put("a", 1)
    b = put("b", 1)
    for own_level, leader, diverges in [
        (final, history(final, "ours", "term", a, b), False),
        (final, history(final, "ours", "other", a, b), True),
        (final, history(final, "theirs", "term", a, b), True),
        (final - 1, history(final - 1, "theirs", "term", a, b), True),
        (final - 1, history(final, "theirs", "term", a, b), False),
        (final - 1, history(final, "theirs", "term", a, b, put("a", 2)), False),
        (final - 1, history(final, "theirs", "term", a), True),
        (final - 1, history(final, "theirs", "term", b, a), True),
        (final - 1, history(final, "theirs", "term", a, put("b", 2)), True),
        (final - 1, history(final, "theirs", "term", a, put("c", 1)), True),
    ]:
        rows = [(item.position, item.key, item.value, item.revision) for item in leader.items.values()]
        system_rows = leader.system_rows.items()
        snapshot = LoadedState(rows, [], index=9, revision=leader.revision, next_position=9, system_rows=system_rows)
        assert bool(history(own_level, "ours", "term", a, b).divergence_from(snapshot)) is diverges
