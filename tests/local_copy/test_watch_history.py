"""The history of a node: what cursors read while changes are written and dropped, and snapshots are installed."""

import itertools
import sys
import threading
from collections.abc import Hashable, Iterator
from functools import partial
from random import Random
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replidict.errors import HistoryLost
from replidict.fsm import commands as cmd
from replidict.fsm.loaded_state import LoadedState
from replidict.fsm.outcomes import KeyChange
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC, decode, decode_key, encode, encode_key
from replidict.fsm.values.equality import canonical_key_of
from replidict.local_copy import watch_history
from replidict.local_copy.watch_history import (
    BATCH_BYTES,
    CHANGE_BYTES,
    DROP_AT_ONCE,
    Cursor,
    History,
    Interest,
    MirroredChanges,
    Tap,
    place_of,
)
from tests.support.line_interrupts import interrupt_at_line
from tests.support.state_machine import apply_next, perform
from tests.support.storage import put

KEYS: list[Hashable] = ["a", "ab", "abc", "b", "", 1, True, 1.0, b"a", ("a", 1)]
INTERESTS = [
    Interest(),
    *(Interest(prefix=prefix) for prefix in ("", "a", "ab", "b")),
    *(Interest(key=frozenset((canonical_key_of(key),))) for key in ("a", "abc", 1, b"a", ("a", 1), object())),
]

Told = tuple[str, Any, Any, Any]  # kind, key, value, previous


class Model:
    """A plain dict, and everything that ever happened to it."""

    def __init__(self) -> None:
        self.items: dict[Any, Any] = {}
        self.told: list[list[Told] | None] = [[]]  # by revision; None if the changes are unknown

    def set(self, pairs: list[tuple[Any, Any]]) -> None:
        events: list[Told] = []
        for key, value in pairs:
            stored = next((each for each in self.items if each == key), key)
            events.append(("set", stored, value, self.items.get(key)))
            self.items[key] = value
        self.told.append(events)

    def remove(self, keys: list[Any]) -> None:
        if keys:
            self.told.append([("delete", key, None, self.items.pop(key)) for key in keys])


class World:
    """A state machine and its history, a model of them, and readers, all driven by one list of commands."""

    def __init__(self, entries: int, most_bytes: int, max_clear_events: int) -> None:
        self.machine = StateMachine(DEFAULT_CODEC, max_clear_events)
        self.history = History(self.machine, entries, most_bytes)
        self.max_clear_events = max_clear_events
        self.model = Model()
        apply_next(self.machine, cmd.encode(cmd.OpenSession(b"0" * 16)))

    def batch(self, operations: list[cmd.Operation]) -> None:
        """Apply these operations, record them in the history, and wake the readers."""
        perform(self.machine, *operations)
        self.history.follow()
        self.history.wake()

    def operation(self, what: tuple[Any, ...]) -> cmd.Operation:
        """Apply an operation to the model, and return it for the state machine."""
        model = self.model
        match what:
            case "put", key, value:
                model.set([(key, value)])
                return put(key, value)
            case "update", pairs:
                model.set(pairs)
                return cmd.Update([(encode_key(key), encode(value)) for key, value in pairs])
            case "add", key, value:
                if key not in model.items:
                    model.set([(key, value)])
                return cmd.Add(encode_key(key), encode(value))
            case "delete", key:
                model.remove([each for each in model.items if each == key])
                return cmd.Delete(encode_key(key))
            case "prefix", prefix:
                model.remove([key for key in model.items if type(key) is str and key.startswith(prefix)])
                return cmd.DeletePrefix(prefix)
        count = len(model.items)
        model.remove(list(model.items))
        if count > self.max_clear_events:
            model.told = [None if told else told for told in model.told]
        return cmd.Clear()

    def jump(self) -> None:
        """Install a snapshot of a later state that was made elsewhere."""
        index = self.machine.applied_index + 1
        items = dict.fromkeys(list(self.model.items)[:3], f"elsewhere {index}")
        self.model.items = items
        self.model.told += [None, None]
        rows = [(n + 1, encode_key(key), encode(value), n + 1) for n, (key, value) in enumerate(items.items())]
        revision = len(self.model.told) - 1
        sessions = self.machine.sessions.items()
        self.machine.restore(LoadedState(rows, sessions, index=index, revision=revision, next_position=100))
        self.history.reset()

    def wanted(self, interest: Interest, after: int) -> Iterator[tuple[int, list[Told]]]:
        """Yield each later revision that has changes which this interest covers, with those changes."""
        for revision, all_told in enumerate(self.model.told[after + 1 :], after + 1):
            if covered := [told for told in all_told or () if interest.covers(canonical_key_of(told[1]))]:
                yield revision, covered

    def lost(self, interest: Interest, revision: int) -> bool:
        """Whether a change that this interest covers was dropped after this revision."""
        return any(
            told is None or any(interest.covers(canonical_key_of(key)) for _, key, _, _ in told)
            for told in self.model.told[revision + 1 : self.history.oldest + 1]
        )


class Reader:
    """A cursor, and what it must read."""

    def __init__(self, world: World, interest: Interest, after: int) -> None:
        self.world = world
        self.interest = interest
        self.last = after
        self.woken = True
        self.ahead = after > world.history.newest
        self.cursor = Cursor(world.history, interest, self._wake, after)

    def _wake(self) -> None:
        self.woken = True

    def _restart(self, error: HistoryLost, lost: bool) -> None:
        # A cursor that was opened at a later revision than this node had may raise `HistoryLost`, too.
        assert lost or self.ahead, f"{self.interest} at {self.last}: {error}"
        assert error.oldest == self.world.history.oldest and error.current == self.world.machine.revision
        assert self.woken
        self.last = error.current
        self.ahead = False
        self.cursor.restart(self.last)

    def read(self) -> bool:
        world = self.world
        lost = world.lost(self.interest, self.last)
        try:
            found = self.cursor.read()
        except HistoryLost as error:
            self._restart(error, lost)
            return True
        assert not lost, f"{self.interest} at {self.last}: the loss was not reported"
        expected = next(world.wanted(self.interest, self.last), None)
        if found is None:
            assert expected is None
            assert self.cursor.revision == max(self.last, world.history.newest)
            self.last = self.cursor.revision
            self.woken = False
            return False
        assert self.woken, "there was something to read, but the reader was not woken"
        assert (found.revision, list(map(plain, found.changes))) == expected
        # Reading again gives the same, until the cursor has passed it.
        again = self.cursor.read()
        assert again is not None and again == found, "it is not read before it was passed"
        self.cursor.passed(found)
        assert self.cursor.revision == found.revision
        self.last = found.revision
        return True

    def close(self) -> None:
        self.woken = False
        self.cursor.close()
        assert self.woken


class TapReader:
    """A tap, and what it must take."""

    def __init__(self, world: World, interest: Interest, after: int) -> None:
        self.world = world
        self.last = after
        self.woken = True
        self.is_exact = False  # whether the tap has seen every change after `last` being made, and no earlier one
        self.tap = Tap(world.history, interest, self._wake, after, is_watch=True)
        self.close = self.tap.close

    def _wake(self) -> None:
        self.woken = True

    def read(self) -> None:
        history = self.world.history
        interest = self.tap.interest
        lost = self.world.lost(interest, self.last)
        has_lost = self.tap.has_lost
        numbers = self.tap.take()
        assert has_lost == (numbers is None)
        if numbers is None:
            assert self.woken and (lost if self.is_exact else self.last < history.oldest)
        else:
            changes = [change for number in numbers for change in history.batch(number) if change.revision > self.last]
            taken = [plain(change) for change in changes if interest.covers(place_of(change))]
            assert taken == [told for _, covered in self.world.wanted(interest, self.last) for told in covered]
            assert not lost and (self.woken or not taken)
        self.is_exact = self.last <= history.newest
        self.last = max(self.last, history.newest)
        self.woken = False
        assert self.tap.revision == self.last


def plain(change: KeyChange) -> Told:
    new, old = (None if data is None else decode(data) for data in (change.value, change.previous))
    return change.kind, decode_key(change.key), new, old


def random_operation(rng: Random) -> tuple[Any, ...]:
    pairs = [(rng.choice(KEYS), rng.choice([0, 1, 2, "x" * 50, "y" * 400])) for _ in range(rng.randint(1, 6))]
    key, value = pairs[0]
    writes = [("put", key, value), ("update", pairs), ("add", key, value)]
    return rng.choice([*writes, *writes, ("delete", key), ("clear",), ("prefix", "a"), ("prefix", "ab")])


def changing_worlds(rng: Random) -> Iterator[tuple[World, Iterator[None]]]:
    """Yield worlds with all kinds of limits. Each has an iterator that writes or installs a snapshot at every step."""

    def changes(world: World) -> Iterator[None]:
        for _ in range(20):
            if rng.random() < 0.05:
                world.jump()
                world.history.wake()
            else:
                world.batch([world.operation(random_operation(rng)) for _ in range(rng.randint(1, 4))])
            assert world.machine.revision == world.history.newest == world.history.announced
            yield

    for limits in itertools.product([1, 3, 10, 1_000], [700, 2_500, 1 << 20], [2, 1_000]):
        world = World(*limits)
        yield world, changes(world)


SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("kind", [Reader, TapReader])
def test_a_watcher_gets_each_change_or_learns_of_its_loss(kind, seed: int) -> None:
    """Whatever is written, dropped or installed, a cursor or a tap is woken for each change that it wants, and reads it
    once and in order, with its whole command and the previous values. If a change was lost, and only then, it says
    so."""
    rng = Random(seed)
    for world, changes in changing_worlds(rng):
        readers = []
        for _ in changes:
            after = max(world.machine.revision + rng.randint(-3, 3), 0)
            if kind is Reader and after < world.history.oldest:
                with pytest.raises(HistoryLost):
                    Reader(world, rng.choice(INTERESTS), after)
            else:
                readers.append(kind(world, rng.choice(INTERESTS), after))
            if len(readers) > 4:
                readers.pop(rng.randrange(5)).close()
            for reader in readers:
                for _ in range(rng.choice([0, 1, 4])):
                    reader.read()
            assert world.history.watchers == len(readers)
        for reader in readers:
            while reader.read():
                pass
            reader.close()
        world.history.wake()
        waiters = world.history.waiters
        assert not (waiters._of_all or waiters._of_key or waiters._of_prefix), "closed watchers are forgotten"


def test_the_changes_after_a_revision_are_listed_in_full_or_not_at_all() -> None:
    """Transactions rely on this list to find out whether what they have read is still current."""
    rng = Random(0)
    for world, changes in changing_worlds(rng):
        history = world.history
        for _ in changes:
            after = max(history.newest - rng.randrange(5), 0)
            if after < history.oldest:
                assert history.changes_after(after) is None
                continue
            expected = [told for all_told in world.model.told[after + 1 :] for told in all_told]
            assert [*map(plain, history.changes_after(after, len(expected)))] == expected
            assert not expected or history.changes_after(after, len(expected) - 1) is None
            assert history.has_changed(encode_key("a"), after) == any(key == "a" for _, key, _, _ in expected)


@pytest.mark.parametrize("limits", [(3, 1 << 20), (1_000, 3 * (BATCH_BYTES + CHANGE_BYTES + 1))])
def test_the_history_keeps_as_much_as_its_limits_allow(limits) -> None:
    """Here that is three changes, also after a batch with more of them, and after a snapshot was installed."""
    world = World(*limits, 1_000)
    for batches in ("abcde", ["fghijk"], "lmnop"):
        for keys in batches:
            world.batch([world.operation(("put", key, 0)) for key in keys])
        world.history.reset()  # a snapshot of the same revision
        assert world.history.oldest == world.machine.revision - 3
        world.jump()
    world.batch([world.operation(("update", [(key, 0) for key in "xyz"]))])
    assert world.history.oldest == world.machine.revision - 1


def test_a_cursor_cannot_restart_before_the_history() -> None:
    """It would miss the changes that were dropped."""
    world = World(1, 1 << 20, 1_000)
    cursor = Cursor(world.history, Interest(), lambda: None, 0)
    world.batch([put("a", 1), put("a", 2)])
    with pytest.raises(HistoryLost):
        cursor.restart(0)


def test_a_cursor_restarts_in_the_middle_of_a_large_batch() -> None:
    """With so few watchers, the batch has no index."""
    world = World(1_000, 1 << 20, 1_000)
    cursor = Cursor(world.history, Interest(), lambda: None, 0)
    world.batch([put("a", number) for number in range(watch_history.FEW_CHANGES + 1)])
    cursor.restart(50)
    assert cursor.read().revision == 51


def test_a_cursor_that_is_ahead_does_not_need_the_earlier_changes() -> None:
    """Its revision is from another node. This one may drop everything up to there."""
    world = World(1, 1 << 20, 1_000)
    cursor = Cursor(world.history, Interest(), lambda: None, 2)
    world.batch([put("a", number) for number in range(3)])
    assert cursor.read().revision == 3 and world.history.index_of(0) is None


def test_a_cursor_that_was_armed_twice_misses_nothing() -> None:
    """That happens if a signal interrupts a read."""
    world = World(10, 1 << 20, 1_000)
    cursor = Cursor(world.history, Interest(), lambda: None, 0)
    world.batch([put("a", 1)])
    world.history.waiters.arm(cursor)
    world.batch([put("a", 2)])
    assert cursor.read().revision == 1


def test_no_list_of_changes_spans_a_snapshot() -> None:
    """That begins while the keys are being replaced. Changes from before the snapshot don't turn up later."""
    world = World(10, 1 << 20, 1_000)
    with mock.patch.object(world.machine, "settled", -1):
        assert world.history.changes_after(0) is None
    perform(world.machine, put("a", 1))
    world.history.reset()
    world.batch([put("a", 2)])
    assert [change.revision for change in world.history.batch(world.history.find(1))] == [2]


def test_the_tap_of_a_copy_skips_other_keys_and_is_no_watch() -> None:
    """The batches before its first change may have keys that the process was already sent."""
    world = World(10, 1 << 20, 1_000)
    tap = Tap(world.history, Interest(prefix="a"), lambda: None, 0, is_watch=False)
    tap.take()
    for key in "ba":
        world.batch([put(key, 1)])
    assert tap.take() == range(1, 2) and world.history.watchers == 0
    tap.close()
    assert world.history.watchers == 0


def test_all_watchers_are_woken_at_a_stop_although_one_closes() -> None:
    """Its reader may do that as soon as it is woken."""
    history = World(10, 1 << 20, 1_000).history
    closing = Cursor(history, Interest(), lambda: closing.close(), 0)
    other = Cursor(history, Interest(), mock.Mock(), 0)
    history.waiters.wake_all()
    assert other.wake.called


def test_a_partial_copy_lists_its_changed_keys_in_full_or_not_at_all(monkeypatch) -> None:
    """The list says which keys still exist. There is none across an update that is too large or replaces the copy."""

    def changed_after(revision: int) -> list[tuple[bytes, bool]] | None:
        changes = history.changes_after(revision)
        return changes and [(change.key, change.value is not None) for change in changes]

    monkeypatch.setattr(watch_history, "MIRRORED_ENTRIES", 3)
    history = MirroredChanges(StateMachine(DEFAULT_CODEC))
    history.note([(b"a", True), (b"b", False)], 1)
    history.note([], 2)
    assert (changed_after(0), changed_after(1)) == ([(b"a", True), (b"b", False)], [])
    history.note_gap(3)
    assert (changed_after(2), changed_after(3)) == (None, [])
    history.note([(b"a", True)] * 4, 4)
    assert (changed_after(3), changed_after(4)) == (None, [])


class Race:
    """A full history that is about to change, and a watcher that only reads when it was woken."""

    def __init__(self, change: str) -> None:
        self.world = World(2, 1 << 20, 1_000)
        self.history = self.world.history
        self.change = change
        for value in (1, 2):
            self.world.batch([put("a", value)])
        self.woken = threading.Event()
        self.cursor = None
        self.seen: list[int] = []
        self.is_lost = False

    def apply(self) -> None:
        """Make revision 3, for which the history will drop revision 1, or everything."""
        keys = "abc" if self.change == "too large" else "a"
        perform(self.world.machine, cmd.Update([(encode_key(key), encode(3)) for key in keys]))

    def announce(self) -> None:
        if self.change == "snapshot":
            self.history.reset()
        else:
            self.history.follow()
        self.history.wake()

    def write(self) -> None:
        self.apply()
        self.announce()

    def list_changes(self, after: int) -> None:
        is_visible = self.world.machine.revision == 3
        changes = self.history.changes_after(after)
        if changes is not None:
            revisions = [change.revision for change in changes]
            assert revisions == [1, 2, 3][after:] or (revisions == [1, 2][after:] and not is_visible)

    def watch(self, after: int) -> None:
        self.woken.clear()
        try:
            self.cursor = self.cursor or Cursor(self.history, Interest(), self.woken.set, after)
            while found := self.cursor.read():
                self.seen.append(found.revision)
                self.cursor.passed(found)
        except HistoryLost:
            self.is_lost = True

    def read(self, after: int) -> None:
        self.list_changes(after)
        self.watch(after)


@pytest.mark.parametrize(
    ("interrupted", "change"), [("reader", "small"), ("node", "small"), ("node", "too large"), ("node", "snapshot")]
)
def test_no_switch_between_threads_hides_a_change(monkeypatch, change: str, interrupted: str) -> None:
    """At whichever line a reader and the node's thread take turns, the reader gets each change, or learns of a loss."""
    monkeypatch.setattr(watch_history, "PAUSES", 0)
    for after, is_waiting in (0, False), (2, False), (2, True):
        for line in itertools.count():
            race = Race(change)
            if is_waiting:
                race.watch(after)
            read = partial(race.read, after)
            if interrupted == "node":
                race.apply()
            work, interruption = (read, race.write) if interrupted == "reader" else (race.announce, read)
            if not interrupt_at_line(line, work, interruption):
                break
            if race.woken.is_set():
                race.watch(after)
            expected = [1, 2, 3][after:]
            if race.is_lost:
                assert after < race.history.oldest and race.seen == expected[: len(race.seen)]
            else:
                assert race.seen == expected


def test_what_nobody_reads_costs_no_more_than_the_bounds() -> None:
    """A watcher that never reads does not keep changes in memory: the history stays within its limits."""
    world = World(1_000_000, 1 << 20, 1_000)
    idle = Reader(world, Interest(), 0)
    for number in range(2_000):
        world.batch([put("k", str(number) + "x" * 10_000)])
    kept = list(world.history._batches.values())
    held = sum(len(change.previous or b"") + CHANGE_BYTES for piece in kept for change in piece.changes)
    assert len(kept) > 50 and held <= 1 << 20
    with pytest.raises(HistoryLost):
        idle.cursor.read()


def test_a_mass_deletion_leaves_the_dropping_to_later_writes() -> None:
    """`DeletePrefix` drops at most `DROP_AT_ONCE` old changes from the history, so that it stays fast. The next few
    writes drop the rest, until the history is within its limits again.
    """
    count = 5 * DROP_AT_ONCE
    world = World(count, 1 << 30, count)
    for first in range(0, count, 100):
        world.batch([put(f"a/{number}", 1) for number in range(first, first + 100)])
    world.batch([cmd.DeletePrefix("a/")])
    assert world.history.oldest == DROP_AT_ONCE
    for _ in range(5):
        world.batch([put("b", 1)])
    assert sum(len(piece.changes) for piece in world.history._batches.values()) <= count


def test_large_values_replace_many_small_changes() -> None:
    """When large values push many small changes out of the history, it never exceeds its byte limit by more than one
    change.
    """
    count = 10 * DROP_AT_ONCE
    size = 1 << 20
    world = World(count, 4 * size, count)
    for first in range(0, count, 100):
        world.batch([put(f"a/{number}", 1) for number in range(first, first + 100)])
    for _ in range(6):
        world.batch([put("large", bytes(size))])
        assert sum(piece.bytes for piece in world.history._batches.values()) < 5.1 * size


def test_many_watches_of_single_keys_cost_what_one_costs() -> None:
    """A write looks up only the watchers of its own key, and does not even look at 10,000 others."""
    world = World(1_000, 1 << 20, 1_000)
    others = [Reader(world, Interest(key=frozenset((number,))), 0) for number in range(10_000)]
    of_key = Reader(world, Interest(key=frozenset(("k",))), 0)
    prefixed = Reader(world, Interest(prefix="k"), 0)
    for reader in (*others, of_key, prefixed):
        assert not reader.read()
    world.history.wake()
    with mock.patch.object(Interest, "covers") as covers:
        world.batch([put("k", 1)])
    covers.assert_not_called()
    assert [reader.woken for reader in (of_key, prefixed)] == [True, True]
    assert not any(reader.woken for reader in others)


def test_watchers_are_woken_in_order() -> None:
    """One change wakes watchers in the order in which they began to wait, so that a simulation can be replayed."""
    world = World(100, 1 << 20, 1_000)
    woken = list[int]()
    for number in range(50):
        Cursor(world.history, Interest(), partial(woken.append, number), 0)
    world.batch([put("k", 1)])
    world.history.waiters.wake_all()  # wakes them all a second time
    assert woken == [*range(50)] * 2


def test_watchers_of_other_keys_do_not_slow_down_a_large_removal() -> None:
    """When a prefix is deleted, its keys are examined only until all watchers that it may concern have been found. Here
    that takes 3 of the 100 keys.
    """
    world = World(1_000, 1 << 20, 1_000)
    world.batch([put(f"a/{number}", 1) for number in range(100)])
    interests = [*(Interest(prefix=each) for each in ("a", "a/2", "b")), Interest(key=frozenset(("a/1",)))]
    # The first, second and fourth reader watch keys under "a/".
    readers = [Reader(world, each, 100) for each in (*interests, Interest(key=frozenset(("b",))))]
    assert not any(reader.read() for reader in readers)
    with mock.patch("replidict.local_copy.watch_history.place_of", wraps=place_of) as looked_at:
        world.batch([cmd.DeletePrefix("a/")])
    assert [reader.woken for reader in readers] == [True, True, False, True, False] and looked_at.call_count == 3


@pytest.mark.parametrize("number", range(3))
def test_readers_in_other_threads(number: int) -> None:
    """Readers in other threads see each revision once and in order during writes, even if the interpreter switches
    threads as often as it can."""
    world = World(1_000_000, 1 << 30, 1_000)
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    found: list[list[int]] = [[] for _ in range(3)]
    wake_ups = [threading.Semaphore(0) for _ in found]
    writes = 1_500
    interests = [Interest(), Interest(prefix="k"), Interest(key=frozenset(("k1",)))]

    def read(which: int) -> None:
        cursor = Cursor(world.history, interests[which], wake_ups[which].release, 0)
        wanted = writes if which < 2 else writes // 3
        while len(found[which]) < wanted:
            told = cursor.read()
            if told is None:
                assert wake_ups[which].acquire(timeout=30), f"{which}: nobody woke it after {len(found[which])}"
            else:
                found[which].append(told.revision)
                cursor.passed(told)

    threads = [threading.Thread(target=read, args=(which,)) for which in range(3)]
    try:
        for thread in threads:
            thread.start()
        for each in range(writes):
            world.batch([put(f"k{each % 3}", each)])
        for thread in threads:
            thread.join(60)
    finally:
        sys.setswitchinterval(before)
    assert found[0] == found[1] == list(range(1, writes + 1))
    assert found[2] == list(range(2, writes + 1, 3))


def test_a_wake_up_in_the_middle_of_anything() -> None:
    """A cursor can be closed while it is being woken, as a signal handler or the garbage collector might do. The others
    are still woken, because there is no lock."""
    world = World(100, 1 << 20, 1_000)
    others = [Reader(world, Interest(), 0) for _ in range(3)]
    closing = Cursor(world.history, Interest(), lambda: closing.close(), 0)
    for reader in others:
        reader.read()
    closing.read()
    world.batch([world.operation(("put", "k", 1))])
    assert closing.closed
    assert all(reader.read() for reader in others)


@given(st.lists(st.lists(st.sampled_from([*KEYS, None]), min_size=1, max_size=6), max_size=4))
def test_readers_of_an_indexed_batch_read_what_a_search_finds(updates: list[list[Hashable]]) -> None:
    """Cursors read the same changes from a batch whether the history has indexed it (`FEW_CHANGES` is 0) or searches
    it. The batch has several revisions, several blocks and keys of all types.
    """

    def read_by_all(few_changes: int) -> list[tuple[Interest, list[KeyChange]]]:
        world = World(1000, 10**6, 1000)
        cursors = [Cursor(world.history, interest, lambda: None, 0) for interest in INTERESTS]
        read = []
        with mock.patch.multiple(watch_history, FEW_CHANGES=few_changes, BLOCK=4):
            world.batch([cmd.Update([(encode_key(key), encode(0)) for key in keys]) for keys in [["a"], *updates]])
            assert (world.history.index_of(0) is not None) == (few_changes == 0)
            for cursor in cursors:
                cursor.restart(0)  # so that it searches even if it was not woken
                while found := cursor.read():
                    read.append((cursor.interest, list(found.changes)))
                    cursor.passed(found)
        return read

    assert read_by_all(few_changes=0) == read_by_all(few_changes=1000)
