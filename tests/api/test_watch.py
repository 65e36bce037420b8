"""Watches of real dicts: how they begin, what they return, and how they end."""

import asyncio
import gc
import signal
import threading
import warnings
import weakref
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from replidict import (
    Change,
    ClosedError,
    DecodingError,
    EncodingError,
    Event,
    HistoryLost,
    Options,
    ReadTimeout,
    ReplicatedDict,
    Watch,
)
from replidict.api.for_adapters.messaging import announce
from replidict.api.watch import ANY
from tests.support.clusters import QUICK, Dict, free_addresses, set_timeout, wait_until
from tests.support.concurrency import in_child, raised_by

TIMEOUT = 60.0  # seconds
FORGETFUL = Options(history_entries=10)


@pytest.fixture
def d(any_dict: Dict) -> Dict:
    return any_dict


def available_changes(watch: Watch[Any, Any]) -> list[Change[Any, Any]]:
    """Read all changes that the watch has now, without waiting."""
    return list(iter(lambda: watch.next(0), None))


def apply_changes(state: dict[Any, Any], changes: list[Change[Any, Any]]) -> dict[Any, Any]:
    """Apply changes to a dict, and check their previous values."""
    for change in changes:
        if change.kind == "snapshot":
            state.clear()
        for event in change.events:
            assert change.kind == "snapshot" or event.previous == state.get(event.key)
            if event.kind == "set":
                state[event.key] = event.value
            else:
                del state[event.key]
    return state


def test_each_change_once_in_order_with_the_value_before(d: Dict) -> None:
    """A watch reports every kind of change, with the value and the previous value, in one `Change` for each command."""
    d["old"] = 0
    with d.watch() as watch:
        assert watch.revision == d.revision == 1
        assert d.set("a", 1) == 2
        d.setdefault("b", [1])
        d.setdefault("b", [2])  # changes nothing
        assert d.add("a", 5) is False  # nor does this
        assert d.compare_and_set("a", 1, 2)
        assert d.replace("a", 3, revision=4)
        d.update({"a": 4, "c": 1})
        assert d.pop("a") == 4
        d.popitem()
        del d["b"]
        d.update({})
        d.clear()
        seen = available_changes(watch)
    assert [(change.revision, change.kind) for change in seen] == [(number, "changes") for number in range(2, 11)]
    assert [tuple(event[:4] for event in change.events) for change in seen] == [
        (("set", "a", 1, None),),
        (("set", "b", [1], None),),
        (("set", "a", 2, 1),),
        (("set", "a", 3, 2),),
        (("set", "a", 4, 3), ("set", "c", 1, None)),
        (("delete", "a", None, 4),),
        (("delete", "c", None, 1),),
        (("delete", "b", None, [1]),),
        (("delete", "old", None, 0),),
    ]
    assert all(event.revision == change.revision for change in seen for event in change.events)


def test_one_key_or_a_prefix(d: Dict) -> None:
    """A watch of a key or a prefix returns only the changes that it covers. Keys are equal if they are equal in a
    dict."""
    with d.watch(1) as key_watch, d.watch(prefix="a/") as prefix_watch, d.watch(prefix="") as string_watch:
        d[True] = "x"
        d.update({"a/1": 1, "b": 2, "a/2": 3, 1.0: "y"})
        del d[1]
        assert [change.events for change in available_changes(key_watch)] == [
            (Event("set", True, "x", None, 1),),
            (Event("set", True, "y", "x", 2),),
            (Event("delete", True, None, "y", 3),),
        ]
        assert [[event.key for event in change.events] for change in available_changes(prefix_watch)] == [
            ["a/1", "a/2"]
        ]
        assert [[event.key for event in change.events] for change in available_changes(string_watch)] == [
            ["a/1", "b", "a/2"]
        ]


def test_there_are_no_patterns(d: Dict) -> None:
    """If the argument of `watch` or `scan` looks like a pattern, such as "job/*", a warning names the prefix to use
    instead. There is no warning if a key of that name exists."""
    d["job/1"] = 1
    with pytest.warns(UserWarning, match=r"write watch\(prefix='job/'\)") as warned:
        d.watch("job/*").close()
    assert warned[0].filename == __file__
    with pytest.warns(UserWarning, match=r"write watch\(prefix='job/'\)"):
        d.watch("job/").close()
    with pytest.warns(UserWarning, match="write 'job/'"):
        d.watch(prefix="job/*").close()
    with pytest.warns(UserWarning, match="write 'job/'"):
        assert d.scan("job/*") == []
    d["job/*"] = 2  # there is such a key now
    d.watch("job/*").close()
    assert d.scan("job/*") == [("job/*", 2)]


@pytest.mark.slow
def test_what_was_acknowledged_can_be_read_at_once(d: Dict) -> None:
    """When a write returns, its change can already be read on this node. The `revision` of a watch advances even if
    there is no change for it."""
    with d.watch() as all_keys, d.watch("other") as other:
        for number in range(300):
            revision = d.set("k", number)
            change = all_keys.next(0)
            assert change is not None and change.revision == revision == all_keys.revision
            assert other.next(0) is None and other.revision == revision
        assert all_keys.next(0) is None


def test_next_waits_for_a_change_and_no_longer(d: Dict) -> None:
    """`next` returns as soon as there is a change, or None if there is none within the timeout."""
    with d.watch("k") as watch:
        assert watch.next(0.01) is None
        threading.Timer(0.05, d.set, ("k", 1)).start()
        change = watch.next(TIMEOUT)
        assert change is not None and change.events[0].value == 1
        for wrong in (-1, "1", True, float("nan")):
            with pytest.raises(ValueError, match="timeout"):
                watch.next(wrong)  # type: ignore[arg-type]


def test_arguments_are_checked(d: Dict) -> None:
    """Invalid arguments raise an error that names them, and leave no watch open."""
    for arguments in (
        {"prefix": 1}, {"key": "a", "prefix": "b"}, {"after": -1}, {"after": True}, {"after": "1"}, {"after": 2**63},
        {"after": 1, "snapshot": True},
    ):  # fmt: skip
        with pytest.raises(ValueError, match=r"prefix|after"):
            d.watch(**arguments)
    with pytest.raises(EncodingError):
        d.watch([])
    assert d.status().watchers == 0
    with d.watch(), d.watch("a"):
        assert d.status().watchers == 2
    assert d.status().watchers == 0


def test_a_snapshot_and_what_follows_have_no_gap(d: Dict) -> None:
    """A watch that begins with a snapshot while others write gets every later change, with the right previous
    values."""
    stop = threading.Event()

    def write(name: int) -> None:
        number = 0
        while not stop.is_set():
            number += 1
            d.update({(name, number % 7): number, "both": (name, number)})
            d.pop((name, number % 5), None)

    threads = [threading.Thread(target=write, args=(name,)) for name in range(2)]
    for thread in threads:
        thread.start()
    watches = [d.watch(snapshot=True) for _ in range(20)]
    wait_until(lambda: d.revision > watches[-1].revision + 50, "there are more writes")
    stop.set()
    for thread in threads:
        thread.join()
    for watch in watches:
        seen = available_changes(watch)
        assert [change.kind for change in seen] == ["snapshot"] + ["changes"] * (len(seen) - 1)
        assert apply_changes({}, seen) == d.snapshot()
        assert [change.revision for change in seen] == list(range(seen[0].revision, d.revision + 1))
        watch.close()
    with d.watch("both", snapshot=True) as watch:
        assert available_changes(watch)[0].events[0][:3] == ("set", "both", d["both"])
    with d.watch("absent", snapshot=True) as watch:
        assert available_changes(watch)[0].events == ()


def test_closing_a_watch_ends_it(d: Dict) -> None:
    """If a watch is closed, iteration ends without an error, even if it is waiting in another thread. `next` raises
    `ClosedError`."""
    watch = d.watch()
    d["a"] = 1
    found: list[Any] = []
    thread = threading.Thread(target=lambda: found.extend(watch))
    thread.start()
    wait_until(lambda: bool(found), "the iteration has begun")
    watch.close()
    thread.join(TIMEOUT)
    assert len(found) == 1
    assert list(watch) == []
    with pytest.raises(ClosedError, match="watch is closed"):
        watch.next()
    watch.close()
    assert "closed" in repr(watch)


def test_closing_the_dict_ends_watches(tmp_path: Path) -> None:
    """If the dict is closed, iteration and `next` raise `ClosedError`, even if they are waiting, and no new watch can
    be opened."""
    d: Dict = ReplicatedDict(tmp_path / "d")
    watch = d.watch()
    other = d.watch("k")
    with ThreadPoolExecutor(2) as pool:
        reading: list[Future[Any]] = [pool.submit(watch.next), pool.submit(lambda: list(other))]
        wait(reading, 0.05)  # until both are waiting
        d.close()
        assert [type(each.exception(TIMEOUT)) for each in reading] == [ClosedError] * 2
    for read in (watch.next, lambda: next(other), d.watch):
        with pytest.raises(ClosedError, match="ReplicatedDict is closed"):
            read()
    watch.close()
    other.close()


def test_a_forgotten_watch_is_named_and_ends(d: Dict) -> None:
    """A watch that is dropped without being closed causes a `ResourceWarning` that names it, unless its dict is
    closed."""
    watch: Watch[Any, Any] = d.watch("settings")
    reference = weakref.ref(watch)
    assert watch.next(0) is None
    with pytest.warns(ResourceWarning, match="'settings'.* was not closed"):
        del watch
    gc.collect()
    assert reference() is None and d.status().watchers == 0
    closed_watch = d.watch()
    closed_watch.close()
    watch_of_closed_dict = d.watch()
    d.close()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        del closed_watch, watch_of_closed_dict
        gc.collect()


def test_a_signal_handler_may_close_what_waits(d: Dict) -> None:
    """A signal handler can open other watches, and close the one for which the main thread is waiting."""
    watch = d.watch()

    def handle(*_: object) -> None:
        with d.watch(snapshot=True) as other:
            assert other.next(TIMEOUT) is not None
        watch.close()

    before = signal.signal(signal.SIGALRM, handle)
    try:
        # Repeat the signal, because Python misses one that comes just before the thread waits.
        signal.setitimer(signal.ITIMER_REAL, 0.05, 5)
        assert list(watch) == []
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


@pytest.mark.slow
def test_a_forked_child_has_no_watch(d: Dict) -> None:
    """In a forked child, a watch of the parent's dict raises `ClosedError`, as the dict does, and does not just end."""
    with d.watch() as watch:
        assert in_child(lambda: raised_by(lambda: list(watch))) == repr(ClosedError)
        d["a"] = 1
        assert watch.next(TIMEOUT) is not None


def test_a_slow_watcher_gets_history_lost(tmp_path: Path) -> None:
    """If changes were dropped before a watch has read them, each read raises `HistoryLost`, which says where to
    continue. With `resync`, the watch returns a snapshot instead."""
    with Dict(tmp_path, options=FORGETFUL) as d, d.watch() as plain, d.watch(resync=True) as resyncing:
        for number in range(25):
            d[number % 4] = number
        for _ in range(2):
            with pytest.raises(HistoryLost, match="resync=True") as lost:
                plain.next(0)
        assert (lost.value.oldest, lost.value.current) == (15, 25)
        assert isinstance(lost.value, LookupError)

        # A new watch can continue after the oldest revision that the error names, but not earlier.
        with d.watch(after=lost.value.oldest) as resumed:
            assert [change.revision for change in available_changes(resumed)] == list(range(16, 26))
        with pytest.raises(HistoryLost):
            d.watch(after=lost.value.oldest - 1)

        # With `resync`, a snapshot replaces the lost changes, and later changes follow it.
        changes = available_changes(resyncing)
        assert [(change.revision, change.kind) for change in changes] == [(25, "snapshot")]
        with d.watch(after=0, resync=True) as from_the_start:
            assert apply_changes({}, available_changes(from_the_start)) == apply_changes({}, changes) == d.snapshot()
        d["more"] = 1
        assert [change.revision for change in available_changes(resyncing)] == [26]


def test_a_revision_of_another_cluster(d: Dict) -> None:
    """If a watch continues after a revision that this cluster never had, it raises `HistoryLost`, or returns a snapshot
    with `resync`."""
    d["a"] = 1
    beyond = d.status().revision + 1000
    with d.watch(after=beyond) as watch, pytest.raises(HistoryLost, match="from another cluster"):
        next(watch)
    with d.watch(after=beyond, resync=True) as watch:
        assert next(watch).kind == "snapshot"
        d["a"] = 2
        assert next(watch).events[0].value == 2


def test_a_future_revision_is_refused_with_a_true_reason(d):
    """A watch that begins after a future revision raises `HistoryLost`. The error names the revision that the cluster
    had when the watch began, even if the cluster has caught up since."""
    reached = d.set("a", 0)
    with d.watch(after=reached + 2) as watch:
        wait_until(lambda: watch._reader._reached is not None, "the node has confirmed its revision")
        for number in range(4):
            d["a"] = number
        with pytest.raises(HistoryLost, match=f"was only at {reached} when the watch began"):
            watch.next(60)


def test_a_restart_goes_on_where_it_was(tmp_path: Path) -> None:
    """After a clean restart, a watch can continue after the last revision, and still gets the previous value."""
    with ReplicatedDict[Any, Any](tmp_path / "d") as d:
        revision = d.set("k", 4)
    with ReplicatedDict[Any, Any](tmp_path / "d") as d, d.watch(after=revision) as watch:
        d["k"] = 5
        assert [change.events[0][:4] for change in available_changes(watch)] == [("set", "k", 5, 4)]


def test_values_are_decoded_by_the_reader(tmp_path: Path) -> None:
    """Values are decoded in the thread that reads the watch, separately for each watch. A value that can't be decoded
    raises an error, and its change is not skipped."""
    decoded: list[threading.Thread] = []

    class Codec:
        broken = False

        def encode(self, value: Any) -> bytes:
            return str(value).encode()

        def decode(self, data: bytes) -> list[str]:
            if self.broken:
                raise EncodingError("not on this machine")
            decoded.append(threading.current_thread())
            return [data.decode()]

    codec = Codec()
    with (
        ReplicatedDict[Any, Any](tmp_path / "d", codec=codec) as d,
        d.watch() as first_watch,
        d.watch() as second_watch,
    ):
        d["k"] = "x"
        codec.broken = True
        with pytest.raises(EncodingError):
            first_watch.next(0)
        codec.broken = False
        values = [change.events[0].value for watch in (first_watch, second_watch) if (change := watch.next(0))]
        assert values == [["x"], ["x"]] and values[0] is not values[1]
        assert set(decoded) == {threading.current_thread()}


@pytest.mark.parametrize("key", [ANY, "k0"], ids=["all", "one key"])
def test_a_snapshot_that_nobody_takes_hides_no_loss(tmp_path: Path, key: Any) -> None:
    """If the history drops changes before a watch's initial snapshot has been read, the watch returns the snapshot and
    then raises `HistoryLost`, instead of skipping those changes."""
    with ReplicatedDict[str, int](tmp_path / "d", options=FORGETFUL) as d:
        d["k0"] = 0
        with d.watch(key, snapshot=True) as watch:
            for number in range(50):
                d[f"k{number}"] = number
            change = watch.next(0)
            assert change is not None and change.kind == "snapshot" and len(change.events) == 1
            with pytest.raises(HistoryLost):
                watch.next(0)


def test_a_snapshot_counts_once_it_is_returned(tmp_path: Path) -> None:
    """The `revision` of a watch advances to that of its initial snapshot only when the snapshot has been read."""
    with ReplicatedDict[str, int](tmp_path / "d", options=FORGETFUL) as d:
        for number in range(25):
            d["k"] = number
        for arguments, before in (({"after": 3, "resync": True}, 3), ({"snapshot": True}, 0)):
            with d.watch(**arguments) as watch:
                assert watch.revision == before
                next(watch)
                assert watch.revision == 25


@pytest.mark.slow
def test_a_new_member_does_not_hand_out_its_empty_copy(tmp_path: Path) -> None:
    """Until a new member has the cluster's data, snapshots and `usage` wait, instead of showing an empty dict."""
    old_address, new_address = free_addresses(2)
    found = []
    with (
        ReplicatedDict(tmp_path / "old", address=old_address, options=QUICK, timeout=TIMEOUT) as old,
        ReplicatedDict(tmp_path / "new", address=new_address, discover=found.copy, options=QUICK) as new,
    ):
        old["k"] = 1
        set_timeout(new, 0.05)
        with new.watch(snapshot=True) as watch:
            assert watch.next(0.05) is None
            for whole_dict in (new.usage, lambda: asyncio.run(new.aio.snapshot())):
                with pytest.raises(ReadTimeout):
                    whole_dict()
            set_timeout(new, TIMEOUT)
            found += [old_address, new_address]
            change = watch.next(TIMEOUT)
            assert change.kind == "snapshot" and apply_changes({}, [change]) == {"k": 1}


@pytest.mark.further_cases_exhaustive
def test_an_announcement_that_does_not_wait_reaches_the_watches(d: Dict) -> None:
    """Celery's events are sent like this. A watch gets the value, and the dict doesn't keep it."""
    with d.watch("news") as watch:
        announce(d, "news", "event", wait=False)
        assert watch.next(TIMEOUT).events[0].value == "event"
    assert d.get("news", linearizable=True) is None


def test_a_typed_watch_gets_past_previous_values_that_do_not_fit(d: Dict) -> None:
    """It raises one error for each such change, so that no key passes for a new one unnoticed. A new value that doesn't
    fit still stops it."""
    d.update({"n/a": "one", "n/b": "two", "n/c": "three", "n/d": 4})
    with d.sub("n/", type=int).watch() as watch:
        d.update({"n/a": 1, "n/b": 2, "n/d": 5})
        del d["n/c"]
        d["n/a"] = "one"
        for expected in ([(1, None), (2, None), (5, 4)], [(None, None)]):
            with pytest.raises(DecodingError, match="previous value, which needs no repair"):
                watch.next(TIMEOUT)
            assert [(event.value, event.previous) for event in watch.next(TIMEOUT).events] == expected
        for _ in range(2):
            with pytest.raises(DecodingError, match="Nothing was changed"):
                watch.next(TIMEOUT)


def test_a_watch_with_a_custom_codec_gets_past_a_previous_value(tmp_path: Path) -> None:
    """The value was migrated, so no repair would help."""
    codec = SimpleNamespace(encode=str.encode, decode=int)
    with ReplicatedDict[Any, Any](tmp_path / "d", codec=codec) as d:
        d["k"] = "one"
        with d.watch() as watch:
            d["k"] = "1"
            with pytest.raises(DecodingError, match="needs no repair"):
                watch.next(TIMEOUT)
            assert [(event.value, event.previous) for event in watch.next(TIMEOUT).events] == [(1, None)]
