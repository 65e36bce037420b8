"""The dict for coroutines: its methods, its use of event loops instead of threads, and calls whose event loop has
ended."""

import asyncio
import gc
import inspect
import re
import threading
import warnings
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from replidict import (
    ClosedError,
    Held,
    HistoryLost,
    LockLost,
    LockTimeout,
    Member,
    NotCommitted,
    ReadTimeout,
    ReplicatedDict,
    TransactionConflict,
    aio,
)
from replidict.aio import AsyncDict
from replidict.aio.async_dict import Opening
from tests.support.aio import Async, in_a_loop, never_blocks_a_loop, until
from tests.support.clusters import (
    KINDS,
    QUICK,
    Dict,
    alone,
    cluster,
    free_addresses,
    node_of,
    open_member,
    standing_still,
    wait_until,
)
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of


@pytest.fixture(autouse=True)
def nothing_logged(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Check that asyncio logs nothing. All tests here run in its debug mode."""
    yield
    messages = [record.getMessage() for record in caplog.records if record.name == "asyncio"]
    assert not [text for text in messages if "took" not in text]  # ignore slow callbacks: the machine may be busy


@pytest.fixture
def d(any_dict: Dict) -> Dict:
    any_dict.barrier()  # an attached dict loads its copy on first use
    return any_dict


@pytest.fixture
def a(d: Dict) -> Async:
    return d.aio


OPERATIONS: list[tuple[str, tuple[Any, ...], dict[str, Any]]] = [
    ("set", ("a", 1), {}),
    ("set", ("b", [2]), {"ttl": 1000}),
    ("set", ("b", {1, 2}), {"ttl": 0}),
    ("set", ([], 1), {}),
    ("set", ("a", object()), {}),
    ("set", ("a", 1), {"lease": 5}),
    ("set", ("a", 1), {"fence": 5}),
    ("set", ("a", 1), {"timeout": -1}),
    ("add", ("a", 2), {}),
    ("add", ("c", 3), {}),
    ("set_quota", ("cache/", 1000), {"evict": True}),
    ("quotas", (), {}),
    ("compare_and_set", ("c", 3, 4), {}),
    ("compare_and_set", ("c", 3, 5), {}),
    ("replace", ("c", 6), {"revision": 4}),
    ("replace", ("c", 6), {"revision": "4"}),
    ("set_if", ("c", 7), {"revision": None}),
    ("set_if", ("if", 7), {"revision": None, "ttl": 1000}),
    ("set_if", ("if", 8), {"revision": "4"}),
    ("delete", ("if",), {"revision": 1}),
    ("expire", ("c", 1000), {}),
    ("expire", ("x", 1000), {}),
    ("increment", ("n",), {}),
    ("increment", ("n", Decimal("1.5")), {}),
    ("increment", ("b",), {}),
    ("transform", ("n", abs), {}),
    ("transform", ("missing", abs), {}),
    ("increment", ("m", 1), {"default": 0.5}),
    ("get", ("n",), {"linearizable": True}),
    ("get", ("x", 7), {"max_staleness": 5}),
    ("get", ("x",), {"max_staleness": -1}),
    ("get_many", (["n", "x", "c"],), {"linearizable": True}),
    ("get_many", ("n",), {}),
    ("versioned", ("c",), {"linearizable": True}),
    ("setdefault", ("a", 9), {}),
    ("setdefault", ("s",), {}),
    ("update", ({"u": 1},), {"v": 2}),
    ("update", ([("w", 1), ("z", 2)],), {}),
    ("update", (), {"timeout": 1}),
    ("set_many", ({"m1": 1, "m2": 2},), {"ttl": 1000}),
    ("set_many", ([("m1", print)],), {}),
    ("set_many", ({"m1": 1},), {"fence": 5}),
    ("delete_many", (["m1", "m2", "m3"],), {}),
    ("delete_many", ("m1",), {}),
    ("delete", ("u",), {}),
    ("delete", ("u",), {}),
    ("pop", ("v",), {}),
    ("pop", ("v",), {}),
    ("pop", ("v", 5), {}),
    ("popitem", (), {}),
    ("snapshot", (), {}),
    ("break_lock", ("x",), {"token": 1}),
    ("break_lock", ("x",), {"token": "1"}),
    ("members", (), {}),
    ("usage", (), {}),
    ("remove_peer", ("127.0.0.1:1",), {}),
    ("add_peer", ("127.0.0.1:1",), {}),
    ("transfer_leadership", ("127.0.0.1:1",), {}),
    ("backup", ("/nowhere/at/all",), {}),
    ("barrier", (), {}),
    ("wait_ready", (), {}),
    ("clear", (), {}),
    ("popitem", (), {}),
]
"""Calls, in order: method, positional arguments, keyword arguments."""


@pytest.mark.parametrize("kind", ["own", *(pytest.param(kind, marks=pytest.mark.slow) for kind in KINDS[1:])])
def test_it_does_what_the_methods_for_threads_do(tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each method of `AsyncDict` gives the same result as that of `ReplicatedDict`, or raises the same error with the
    same text. No method blocks the event loop."""

    def outcome(call: Callable[[], Any]) -> object:
        try:
            found = call()
        except Exception as error:  # noqa: BLE001 -- errors of any type are compared
            return type(error), re.sub(r":\d{5}|\w+\.part", "", str(error))  # without ports and temporary files
        if isinstance(found, tuple) and found and isinstance(found[0], Member):
            return [(member.voter, member.is_leader) for member in found]
        return found

    async def call(a: Async, name: str, args: Any, kwargs: Any) -> Any:
        result = getattr(a, name)(*args, **kwargs)
        assert inspect.isawaitable(result)
        return await result

    with (
        alone(tmp_path / "one", kind, options=QUICK, timeout=60) as blocking_dict,
        alone(tmp_path / "two", kind, options=QUICK, timeout=60) as async_dict,
        asyncio.Runner(debug=True) as runner,
    ):
        never_blocks_a_loop(async_dict, monkeypatch)
        for name, args, kwargs in OPERATIONS:
            expected = outcome(lambda: getattr(blocking_dict, name)(*args, **kwargs))  # noqa: B023
            found = outcome(lambda: runner.run(call(async_dict.aio, name, args, kwargs)))  # noqa: B023
            assert found == expected, (name, args)
            assert async_dict.snapshot() == blocking_dict.snapshot()


def test_no_method_is_missing() -> None:
    """`AsyncDict` has the methods of `ReplicatedDict`, with the same parameters. Those that may wait are coroutines."""
    only_blocking = {"aio", "attach", "connect", "copy", "restore", "submit", "with_consistency"}
    not_coroutines = {
        "items", "keys", "leader", "lease", "lock", "locks", "on_stop", "queue", "queues", "register", "revision",
        "run_as_leader", "scan", "semaphore", "status", "stream", "sub", "transaction", "ttl", "values", "watch",
        "edit", "index", "on_change",
    }  # fmt: skip
    names = {name for name in dir(ReplicatedDict) if not name.startswith("_")} - only_blocking
    assert {name for name in dir(AsyncDict) if not name.startswith("_")} == names | {"read"}
    assert {name for name in names if not inspect.iscoroutinefunction(getattr(AsyncDict, name))} == not_coroutines
    for name in names - {"revision"}:
        of_blocking, of_async = (
            inspect.signature(getattr(kind, name)).parameters for kind in (ReplicatedDict, AsyncDict)
        )
        never_waits = {"linearizable", "max_staleness", "timeout"} if name in ("scan", "ttl") else set()
        assert [(p.name, p.kind, p.default) for p in of_async.values() if p.name != "default"] == [
            (p.name, p.kind, p.default) for p in of_blocking.values() if p.name not in {"default", *never_waits}
        ], name
    assert inspect.signature(aio.open).parameters == inspect.signature(ReplicatedDict).parameters
    assert inspect.signature(aio.attach).parameters == inspect.signature(ReplicatedDict.attach).parameters
    assert inspect.signature(aio.connect).parameters == inspect.signature(ReplicatedDict.connect).parameters
    assert {inspect.signature(each).return_annotation for each in (aio.open, aio.attach, aio.connect)} == {Opening}


@pytest.mark.needs_copy("a read that needs the node must be awaited")
def test_reads_of_memory_need_no_await(d: Dict) -> None:
    """On an `AsyncDict`, reads from the local copy need no `await`, and give the dict's content. `d.aio` is always the
    same object, and its `sync` is `d`."""
    d.update({"a": 1, "b": 2})
    a = d.aio
    assert a is d.aio and a.sync is d
    assert a["a"] == 1 and "b" in a and "c" not in a and len(a) == 2
    assert list(a) == ["a", "b"] and list(reversed(a)) == ["b", "a"] and dict(a) == {"a": 1, "b": 2}
    assert list(a.keys()) == ["a", "b"] and list(a.values()) == [1, 2] and list(a.items()) == [("a", 1), ("b", 2)]
    assert a.scan(limit=1) == [("a", 1)] and a.ttl("a") is None and a.locks() == () and a.leader("x") is None
    assert a.revision == d.revision and a.status().keys == 2 and "2 keys" in repr(a)
    with pytest.raises(KeyError):
        a["c"]


@in_a_loop
async def test_opened_and_closed_without_holding_up_the_loop(tmp_path: Path) -> None:
    """`aio.open` opens and closes the dict in the background, and raises the same errors as `ReplicatedDict`."""
    async with aio.open(tmp_path / "d", timeout=60.0) as a:
        assert await a.set("x", 1) == 1
        assert a.sync["x"] == 1
    with pytest.raises(ClosedError):
        await a.set("x", 2)
    with pytest.raises(ValueError, match="peers= needs address="):
        async with aio.open(tmp_path / "e", peers=["127.0.0.1:1"]):
            pass


@pytest.mark.slow
@in_a_loop
async def test_answers_of_a_step_come_together(replidict_dict: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """When an embedded node answers 200 writes in one step, it wakes the event loop only once, and no thread is started
    for them."""
    d = replidict_dict
    a = d.aio
    woken: list[int] = []

    await a.set("x", 0)  # opens the session
    await asyncio.to_thread(d.barrier)
    loop = asyncio.get_running_loop()
    [inbox] = a._driver._inboxes.values()
    # A write may see its answer before the node wakes the event loop.
    await until(lambda: not inbox._scheduled, "the event loop has been woken for the first write")
    wake = loop.call_soon_threadsafe

    def counted(*args: Any, **kwargs: Any) -> asyncio.Handle:
        # Record how many answers are ready each time that the node wakes the event loop.
        woken.append(len(inbox._woken))
        return wake(*args, **kwargs)

    monkeypatch.setattr(loop, "call_soon_threadsafe", counted)
    # The node is paused until all writes are queued, so that it handles them in one step.
    with standing_still(d):
        threads = threading.active_count()
        writes = [asyncio.ensure_future(a.set(f"k{number}", number)) for number in range(200)]
        await asyncio.sleep(0)
        assert threading.active_count() == threads
    assert len(set(await asyncio.gather(*writes))) == 200
    assert woken == [200]


@pytest.mark.slow
@in_a_loop
async def test_a_large_value_for_many_callers(d: Dict) -> None:
    """Nodes keep the results of each batch for a while. So 40 concurrent `setdefault` calls that all return a large
    value are spread over several batches."""
    d["large"] = bytes(600_000)
    proposals = copy_of(d).proposals

    # `_sequence` counts the batches that this process has sent.
    before = proposals._sequence
    with standing_still(d):
        calls = [asyncio.ensure_future(d.aio.setdefault("large", b"")) for _ in range(40)]
        await asyncio.sleep(0)
    assert {len(value) for value in await asyncio.gather(*calls)} == {600_000}
    # Only a process with a local copy knows the value's size, and gives each call its own batch.
    assert proposals._sequence - before >= (40 if copy_of(d).copies("large") else 2)


@pytest.mark.slow
def test_any_number_of_loops(a: Async) -> None:
    """Event loops in several threads can use one dict at the same time, and the dict forgets loops that have ended."""

    @in_a_loop
    async def write(name: str) -> None:
        await asyncio.gather(*(a.set(f"{name}/{number}", number) for number in range(50)))
        async with a.lock("one for all"):
            assert await a.get(f"{name}/7", linearizable=True) == 7

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write, "abcd"))
    assert len(a.sync) == 200

    def forgotten() -> bool:
        gc.collect()
        return len(a._driver._inboxes) == 0

    wait_until(forgotten, "the node's thread has finished its last step")


def test_a_loop_that_is_closed_with_calls_under_way(d: Dict, a: Async) -> None:
    """If an event loop is closed while calls are in flight, they leave no lock, waiter or watch behind, and other
    callers are not affected."""

    async def hold() -> None:
        async with a.lock("x"):
            await a.set("y", 1)

    async def look() -> None:
        await a.watch(snapshot=True).next()

    async def begin() -> list[asyncio.Task[Any]]:
        calls = [hold(), look(), a.set("z", 1), a.barrier(), a.transact(lambda t: t.setdefault("v", 1))]
        tasks = [asyncio.ensure_future(call) for call in calls]
        await asyncio.sleep(0)
        return tasks

    loop = asyncio.new_event_loop()
    # Start the calls while the node is paused, and close the loop before any is answered.
    with standing_still(d):
        tasks = loop.run_until_complete(begin())
        loop.close()
    d["w"] = 1
    copy_of(d).call_and_wait(lambda: None)  # a later step: the node drops the tasks at the end of the one before

    # Let the garbage collector destroy the pending tasks.
    for task in tasks:
        task._log_destroy_pending = False  # type: ignore[attr-defined]  # the test leaves them pending
    del tasks, task
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        gc.collect()
    wait_until(lambda: d.locks() == () and not copy_of(d).locks._requests, "the lock is given back")
    assert d["z"] == 1 and "y" not in d
    assert d.status().watchers == 0


@pytest.mark.slow
def test_there_is_no_leader(tmp_path: Path) -> None:
    """Without a leader, coroutines raise the same errors as blocking calls when their timeout expires. A cancelled
    write is still applied if a leader appears before its timeout, and otherwise never."""
    addresses = free_addresses(2)

    async def main(a: Async) -> None:
        with pytest.raises(NotCommitted, match=r"no leader could be reached within 0\.05 s"):
            await a.set("x", 1, timeout=0.05)
        with pytest.raises(NotCommitted, match=r"within 0\.07 s"):
            await a.break_lock("l", token=1, timeout=0.07)
        with pytest.raises(ReadTimeout, match=r"within 0\.05 s"):
            await a.get("x", linearizable=True, timeout=0.05)
        with pytest.raises(ReadTimeout, match="no time was left to ask a majority"):
            await a.get("x", linearizable=True, timeout=0)
        assert not await a.wait_ready(0.05)
        assert not await a.lock("l").acquire(timeout=0.05)
        with pytest.raises(LockTimeout, match="no majority"):
            async with a.lock("l"):
                pass
        with pytest.raises(NotCommitted, match=r"no lease was granted.*no majority"):
            await a.lease()

        # Cancel two writes. Only the second one's timeout lasts until there is a leader.
        for name, timeout in (("given up", 0.05), ("written", 600.0)):
            task = asyncio.ensure_future(a.set(name, 1, timeout=timeout))
            await asyncio.sleep(0)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
        await until(lambda: len(copy_of(a.sync).proposals._detached) == 1, "one write is given up")

    with open_member(tmp_path, addresses, 0) as first, open_member(tmp_path, addresses, 1) as second:
        assert first.wait_ready(60) and second.wait_ready(60)
        first["old"] = 1  # the reads of an empty copy have another error
    with open_member(tmp_path, addresses, 0, timeout=0.3) as member:
        asyncio.run(main(member.aio), debug=True)
        # The second member starts, so a leader can be elected.
        with open_member(tmp_path, addresses, 1):
            assert member.wait_ready(60)
            wait_until(lambda: "written" in member, "the cancelled write is applied")
            member.barrier(timeout=60)
            assert list(member) == ["old", "written"]


@in_a_loop
async def test_closed_while_something_is_awaited(a: Async) -> None:
    """When the dict is closed, all calls and iterations that wait raise `ClosedError`."""

    async def iterate() -> None:
        async for _ in a.watch():
            pass

    with pytest.raises(KeyError, match="the block"):
        async with a.lock("x"):
            waiting: list[Awaitable[Any]] = [a.lock("x").acquire(), a.watch().next(), iterate()]
            tasks = [asyncio.ensure_future(each) for each in waiting]
            candidates = [a.run_as_leader(name, lambda held: asyncio.Event().wait()) for name in "xy"]
            await until(lambda: candidates[1].is_leader, "it leads")
            await until(lambda: a.sync.locks()[0].waiters == 2 == a.status().watchers, "all of them wait")
            await a.close()
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
            assert [type(outcome) for outcome in outcomes] == [ClosedError] * 3
            for candidate in candidates:
                await candidate.wait()
                assert candidate.error is None
            with pytest.raises(ClosedError):
                await a.lock("y").acquire()
            with pytest.raises(ClosedError):
                await a.barrier()
            with pytest.raises(ClosedError):
                a.watch()
            raise KeyError("the block ends with this, and not with LockLost")


@in_a_loop
async def test_locks(a: Async) -> None:
    """One task at a time holds a lock, in the order of the requests, even if all use the same lock object. A task that
    has lost its lock gets `LockLost`. A semaphore never grants more permits than it has."""
    inside: list[int] = []

    def locked() -> bool:
        # Without a full local copy, only the blocking interface can ask the node.
        return (a.sync.lock("x") if copy_of(a).prefixes is not None else lock).locked()

    async def enter(lock: aio.Lock, number: int) -> None:
        async with lock as held:
            assert lock.held is held and locked()
            inside.append(number)
            await asyncio.sleep(0)
            assert inside[-1] == number
            held.check()

    lock = a.lock("x", info="me")
    await asyncio.gather(*(enter(lock, number) for number in range(8)))
    assert inside == list(range(8)) and not locked() and lock.held is None and "unlocked" in repr(lock)
    with pytest.raises(RuntimeError, match="is not held by this object"):
        await lock.release()

    # The lock is broken while it is held.
    with pytest.raises(LockLost):
        async with lock as held:
            assert not await a.lock("x").acquire(blocking=False)
            assert await a.break_lock("x", token=held.token)

    # A semaphore with two permits refuses a third.
    permits = a.semaphore("s", 2)
    assert await permits.acquire() and await permits.acquire() and not await permits.acquire(timeout=0.01)
    await permits.release()
    await permits.release()


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("kind", KINDS)
@in_a_loop
async def test_watching(tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A watch reports each change once, in order. It can begin with a snapshot, and raises `HistoryLost` if it has
    missed changes."""
    monkeypatch.setattr("replidict.api.watch.ANSWER_TIME", 60)  # how long `next(0)` waits for a fetched snapshot
    with alone(tmp_path / "d", kind, options=replace(QUICK, history_entries=10), timeout=60) as d:
        a = d.aio
        await a.set("x", 0)
        async with a.watch(snapshot=True) as watch:
            state = await watch.next(0)
            assert state is not None and (state.kind, len(state.events)) == ("snapshot", 1)
            assert await watch.next(0) is None and await watch.next(0.01) is None

            # Five concurrent writes arrive in order.
            waiting = asyncio.ensure_future(watch.next())
            await asyncio.sleep(0)
            writes = asyncio.gather(*(a.set(f"k{number}", number) for number in range(5)))
            found = [await waiting, *[await watch.next() for _ in range(4)]]
            assert [change.events[0].key for change in found if change] == [f"k{number}" for number in range(5)]
            await writes

            # The watch falls behind the history of ten entries.
            for number in range(50):
                await a.set(f"k{number}", 0)
            with pytest.raises(HistoryLost):
                await watch.next()

        # The watch is closed now.
        with pytest.raises(ClosedError):
            await watch.next()
        assert [change async for change in watch] == []

        # With `resync`, lost history is replaced with a snapshot. The abandoned watch is closed when it is collected.
        async for change in a.watch(after=1, resync=True):
            assert (change.kind, change.revision, len(change.events)) == ("snapshot", a.revision, 51)
            break
        gc.collect()
        assert a.status().watchers == 0


@pytest.mark.slow
@in_a_loop
async def test_a_busy_watcher_lets_other_tasks_run(a: Async) -> None:
    """A task that reads many changes, all available already, lets other tasks of its event loop run in between."""
    async with a.watch() as watch:
        for number in range(100):
            await a.set("x", number)
        turns = 0

        async def others() -> None:
            nonlocal turns
            while True:
                turns += 1
                await asyncio.sleep(0)

        other = asyncio.ensure_future(others())
        assert len([await watch.next(0) for _ in range(100)]) == 100
        other.cancel()
        assert turns > 1


@in_a_loop
async def test_transactions(a: Async) -> None:
    """A transaction that conflicts with another write runs again, or raises `TransactionConflict`. Its writes are
    applied once, and all at the same time."""
    await a.update({"a": 100, "b": 0})

    async def move(t: Any, by: int) -> int:
        t["a"] -= by
        await asyncio.sleep(0)
        t["b"] += by
        return int(t["b"])

    assert sorted(await asyncio.gather(*(a.transact(move, 1) for _ in range(20)))) == list(range(1, 21))
    assert await a.snapshot() == {"a": 80, "b": 20}

    async def overtaken(t: Any) -> None:
        t["b"] = t["a"]
        await write_concurrently(a.set, "a", 10)

    with pytest.raises(TransactionConflict, match="'a' changed"):
        if copy_of(a).copies("a"):
            async with a.transaction(linearizable=True) as t:
                await overtaken(t)
        else:
            await a.transact(overtaken, attempts=1)
    with pytest.raises(ZeroDivisionError):
        async with a.transaction() as t:
            t["b"] = 1 / 0
    assert await a.snapshot() == {"a": 10, "b": 20}

    # A conflict that is raised inside a task group also makes `transact` run the function again.
    async def in_a_group(t: Any) -> None:
        async with asyncio.TaskGroup() as group:
            # The first run reads 10, has "a" changed by another writer, and conflicts when it reads "c". The second run
            # reads 11.
            t["b"] = t["a"] if t["a"] > 10 else await write_concurrently(a.update, {"a": 11, "c": 0}) or t["c"]
            group.create_task(asyncio.sleep(0))

    assert await a.transact(in_a_group) is None and await a.get("b") == 11


@pytest.mark.slow
@in_a_loop
async def test_one_leads(tmp_path: Path) -> None:
    """Only one candidate of `run_as_leader` runs its coroutine. The coroutine runs again after an error, and is
    cancelled when its lock is lost. Another candidate takes over when the leader loses the lock or stops."""
    with cluster(tmp_path, 2) as nodes:
        first_node, second_node = (node.aio for node in nodes)
        # The name of each candidate whose coroutine begins or ends, in order. The very first run fails.
        leading: list[str] = []

        def work(name: str) -> Callable[[Held], Awaitable[None]]:
            async def lead(held: Held) -> None:
                leading.append(name)
                try:
                    if len(leading) == 1:
                        raise OSError("the first time it fails")
                    await asyncio.Event().wait()
                finally:
                    leading.append(f"{name} ends")

            return lead

        async with first_node.run_as_leader("work", work("one")) as first:
            await until(lambda: leading == ["one", "one ends", "one"], "it is tried again")
            assert first.is_leader and ", leader>" in repr(first) and isinstance(first.error, OSError)
            leader = first_node.leader("work")
            assert leader is not None

            # A second candidate waits, and takes over when the first one's lock is broken.
            async with second_node.run_as_leader("work", work("two")) as second:
                await until(lambda: first_node.locks()[0].waiters == 1, "the other one stands, too")
                assert not second.is_leader
                assert await second_node.break_lock("work", token=leader.token)
                await until(lambda: sorted(leading[3:]) == ["one ends", "two"], "it was lost, and is led elsewhere")
                await until(lambda: second.is_leader and not first.is_leader, "and both know")
            # The second candidate has stopped, so the first leads again.
            await until(lambda: leading[5:] == ["two ends", "one"], "it comes back")
        assert leading[7:] == ["one ends"] and "stopped" in repr(first)

        # A candidate whose coroutine returns ends without an error, and releases its lock.
        done = first_node.run_as_leader("work", lambda held: asyncio.sleep(0))
        await done.wait()
        assert done.error is None and first_node.locks() == ()


@in_a_loop
async def test_work_that_ends_because_the_lock_was_lost_has_not_failed(
    a: Async, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the coroutine of `run_as_leader` raises `LockLost` because its lock was broken, it starts again at once,
    without the pause that follows other errors."""
    for pause in ("SHORTEST_PAUSE", "LONGEST_PAUSE"):
        monkeypatch.setattr(f"replidict.api.leadership.{pause}", 3600)
    tokens: list[int] = []

    async def work(held: Held) -> None:
        tokens.append(held.token)
        try:
            await asyncio.Event().wait()
        finally:
            held.check()

    async with a.run_as_leader("taken", work) as candidate:
        await until(lambda: len(tokens) == 1, "it leads")
        assert await a.break_lock("taken", token=tokens[0])
        await until(lambda: len(tokens) == 2, "it leads again")
        assert isinstance(candidate.error, LockLost)


@in_a_loop
async def test_work_that_is_no_coroutine_function(a: Async) -> None:
    """If `aio.run_as_leader` gets a plain function, the candidate's error says that the result can't be awaited."""
    async with a.run_as_leader("work", lambda held: held.name) as candidate:  # type: ignore[arg-type,return-value]
        await until(lambda: candidate.error is not None, "its work was called")
        assert "it returned 'work', which can't be awaited" in str(candidate.error)


@in_a_loop
async def test_a_watch_does_not_wait_for_ever_for_its_snapshot(
    replidict_dict: Dict, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While the local copy is not readable, a watch can't take its snapshot. `next` still returns None after its
    timeout, and closing the watch ends a `next` without a timeout."""
    d = replidict_dict
    node = node_of(d)
    monkeypatch.setattr(node, "_has_what_readers_saw", lambda: False)
    node.call_and_wait(node.withhold_copy)

    watch = d.aio.watch(snapshot=True)
    async with asyncio.timeout(60):
        assert await watch.next(0.01) is None
        waiting = asyncio.ensure_future(watch.next())
        await asyncio.sleep(0)
        watch.close()
        with pytest.raises(ClosedError):
            await waiting


@pytest.mark.parametrize("kind", ["attached", "attached-none"])
@in_a_loop
async def test_a_candidate_waits_until_the_copy_can_be_read(tmp_path: Path, kind: str) -> None:
    """If the local copy of an attached process is unreadable for longer than the dict's timeout, `run_as_leader` keeps
    waiting without an error, and leads once the copy is readable."""
    with alone(tmp_path / "d", kind) as d:
        node = copy_of(d)
        node.timeout = 0.01
        node.call_and_wait(node.withhold_copy)
        async with d.aio.run_as_leader("work", lambda held: asyncio.Event().wait()) as candidate:
            await asyncio.wait([candidate._task], timeout=0.1)
            assert candidate.error is None
            node.call(node.show_copy)
            await until(lambda: candidate.is_leader, "it leads")
