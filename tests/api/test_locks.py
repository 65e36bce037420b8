"""Locks, semaphores and leader election on real nodes: there is one holder at a time, and it learns if it loses the
lock (guarantee: Safe expiry and locks)."""

import asyncio
import gc
import pickle
import signal
import sys
import threading
import time
import weakref
from _thread import interrupt_main
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from replidict import (
    ClosedError,
    Held,
    Leadership,
    LockLost,
    LockTimeout,
    NotCommitted,
    Options,
    ReplicatedDict,
    Transaction,
)
from replidict.api import locks
from replidict.api.leadership import next_pause
from replidict.local_copy import waiting
from replidict.testing import Cluster
from tests.support.aio import in_a_loop, until
from tests.support.clusters import Dict, cluster, set_timeout, standing_still, wait_until
from tests.support.concurrency import in_threads
from tests.support.internals import copy_of
from tests.support.line_interrupts import interrupt_at_line


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Dict]]:
    with cluster(tmp_path_factory.mktemp("cluster")) as nodes:
        for node in nodes:
            node.submit("thread", 0).result()  # so that the thread for futures exists from the start
        yield nodes


@pytest.fixture(scope="module")
def d(dict_of_module: Dict) -> Dict:
    return dict_of_module


def waiters(d: Dict, name: str) -> int:
    """Return how many requests are waiting for the lock with this name."""
    return max((each.waiters for each in d.locks() if each.name == name), default=0)


@pytest.mark.slow
def test_ctrl_c_at_any_line_leaves_no_lock_behind(tmp_path: Path) -> None:
    """If Ctrl-C interrupts a program at any line of acquiring or releasing a lock, nobody holds the lock afterwards. A
    second lock keeps the process's lease alive, so the release can't come from the lease's end."""
    with ReplicatedDict[str, int](tmp_path, options=Options(durability="process")) as d, d.lock("another"):

        def work() -> None:
            with d.lock("report"):
                pass

        points = 0
        while interrupt_at_line(points, work):
            wait_until(lambda: [each.name for each in d.locks()] == ["another"], f"it is free, after line {points}")
            points += 1
        assert points > 50


def test_the_event_of_a_loss_can_not_be_sent_elsewhere(d: Dict) -> None:
    """Pickling `held.lost` raises a `TypeError`, because a copy of the event in another process would never be set."""
    with d.lock("report") as held, pytest.raises(TypeError, match="another process"):
        pickle.dumps(held.lost)


@pytest.mark.slow
def test_two_releases_of_one_grant(d: Dict) -> None:
    """Releasing the same grant of a lock twice is harmless, whether the second release comes afterwards or interrupts
    the first at any line, as a signal handler can."""
    point = 0
    reached = True
    while reached:
        lock = d.lock("report")
        lock.acquire()
        held = lock.held
        assert held is not None
        release = partial(waiting.run, copy_of(d), locks.release, held, 10)
        # Run one release, and call the other at its line number `point`. The result is false once `point` is past its
        # end.
        reached = interrupt_at_line(point, release, release)
        assert d.locks() == ()
        release()
        point += 1
    assert point > 10


@pytest.mark.slow
def test_first_come_first_served(nodes: list[Dict]) -> None:
    """Waiters get the lock in the order in which they asked, whichever node they use. Each time, one command hands it
    over."""
    order: list[int] = []
    first = nodes[0].lock("line")
    assert first.acquire()

    def wait(number: int) -> None:
        with nodes[number % 3].lock("line"):
            order.append(number)

    threads = [threading.Thread(target=wait, args=(number,)) for number in range(9)]
    for number, thread in enumerate(threads):
        thread.start()
        wait_until(lambda n=number: waiters(nodes[0], "line") == n + 1, "it is in line")  # type: ignore[misc]
    before = nodes[0].status().applied_index
    first.release()
    for thread in threads:
        thread.join()
    assert order == list(range(9))
    nodes[0].barrier()
    assert nodes[0].status().applied_index - before <= 10 + 2  # ten releases: no waiter had to ask again


def test_locks_lists_the_holder(d: Dict) -> None:
    """`locks` lists each lock with its name, holder, info, token, time and waiters. `locked`, `held` and `repr` agree
    with it."""
    lock = d.lock("face", info="nightly")
    assert not lock.locked()
    assert lock.held is None
    begun = time.time()
    with lock as held:
        assert lock.locked()
        assert d.lock("face").locked()
        assert lock.held is held
        (info,) = d.locks()
        assert (info.name, info.info, info.token, info.waiters) == ("face", "nightly", held.token, 0)
        assert "process" in info.holder
        assert abs(info.since - begun) < 60
        assert str(held.token) in repr(held)
        assert d.status().locks == 1
    assert d.locks() == ()
    with pytest.raises(LockLost, match="released"):
        held.check()


def test_with_never_enters_without_the_lock(tmp_path: Path) -> None:
    """If `with` can't acquire the lock within the dict's timeout, it raises `LockTimeout`, which names the holder. The
    request is withdrawn."""
    with ReplicatedDict[str, int](tmp_path / "n") as d, d.lock("x", info="backup of the night"):
        set_timeout(d, 0.3)
        with pytest.raises(LockTimeout, match=r"\(this process\) backup of the night\. Try again, or wait longer"):
            d.lock("x").__enter__()
        wait_until(lambda: waiters(d, "x") == 0, "it left the line")
    assert issubclass(LockTimeout, TimeoutError)


@pytest.mark.slow
def test_without_a_majority_nobody_gets_or_gives_back_a_lock(caplog: pytest.LogCaptureFixture) -> None:
    """A node without a leader doesn't know who holds a lock now, so `LockTimeout` names nobody. If a release has not
    been applied when `release` returns, that is logged, and it is applied once there is a majority."""
    with Cluster(3, timeout=60) as nodes, nodes[0].lock("x"):
        isolated_lock = nodes[2].lock("mine", ttl=600)
        assert isolated_lock.acquire(timeout=60)
        set_timeout(nodes[2], 0.5)
        nodes.partition({0, 1}, {2})
        assert not nodes[2].lock("x").acquire(blocking=False)
        with pytest.raises(LockTimeout, match="no majority"):
            nodes[2].lock("x").__enter__()
        isolated_lock.release()
        assert "the lock 'mine' is not released yet" in caplog.text
        nodes.heal()
        assert nodes[0].lock("mine").acquire(timeout=60)


def test_a_fence_of_another_dict_is_refused(d: Dict, tmp_path: Path) -> None:
    """A lock of another dict is refused as `fence=`, because it could have the same name and token as one of this
    dict."""
    with ReplicatedDict[str, int](tmp_path / "n") as other, other.lock("x") as held:
        with pytest.raises(ValueError, match="this lock belongs to another dict"):
            d.set("a", 1, fence=held)
        with pytest.raises(ValueError, match="another dict"), d.transaction(fence=held):
            pass
    assert "a" not in d


def test_only_the_object_that_acquired_a_lock_releases_it(d: Dict) -> None:
    """Calling `release` on another object for the same lock raises an error that says why, as does releasing more
    permits than the object holds. The real holders keep their locks."""
    with d.lock("x") as held, d.semaphore("s", 3) as permit:
        with pytest.raises(RuntimeError, match=r"'x' is not held by this object: .* d.locks\(\)"):
            d.lock("x").release()
        semaphore = d.semaphore("s", 3)
        assert semaphore.acquire()
        with pytest.raises(ValueError, match="'s' is held 1 time by this object, and not 2"):
            semaphore.release(2)
        semaphore.release()
        held.check()
        permit.check()


@pytest.mark.slow
@pytest.mark.parametrize("make", [lambda d: d.lock("x"), lambda d: d.semaphore("x", 1)], ids=["lock", "semaphore"])
def test_a_lock_whose_object_is_gone_is_held_until_its_thread_ends(d: Dict, caplog, make) -> None:
    """`d.lock(...).acquire()` holds the lock, although nothing refers to the object. When the thread ends, nobody could
    release the lock any more, so it is released with a warning."""
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(lambda: make(d).acquire()).result()
        gc.collect(1)
        d["step"] = 1  # the node looks for dropped locks in each step
        assert not make(d).acquire(blocking=False)
    wait_until(lambda: "'x' was released, because nothing refers to it" in caplog.text, "it is in the log")
    wait_until(lambda: d.locks() == (), "it is free")


def test_a_lock_that_is_kept_outlives_its_thread(d: Dict) -> None:
    """A lock belongs to its object, so another thread can release it after the first one has ended."""
    lock = d.lock("x")
    in_threads(lock.acquire)
    d["step"] = 1
    lock.held.check()
    lock.release()


@pytest.mark.parametrize("wrap", [lambda call: call, partial(asyncio.wait_for, timeout=60), asyncio.gather])
@in_a_loop
async def test_a_lock_whose_object_is_gone_is_held_until_its_task_ends(d: Dict, wrap) -> None:
    """A task keeps its lock, also if `acquire` has run in a task of its own. Cancelling it leaves no lock behind."""
    has_acquired = asyncio.Event()

    async def work() -> None:
        assert await wrap(d.aio.lock("x").acquire())
        has_acquired.set()
        await asyncio.Event().wait()

    task = asyncio.create_task(work())
    await has_acquired.wait()
    await d.aio.set("step", 1)
    gc.collect(1)
    await d.aio.set("step", 2)
    assert not await d.aio.lock("x").acquire(blocking=False)
    task.cancel()
    await until(lambda: d.locks() == (), "it is free")


def test_a_released_or_lost_lock_is_not_kept(d: Dict) -> None:
    """A thread that takes many locks keeps none of the objects whose locks have ended."""
    locks = [d.lock("released"), d.lock("lost")]
    assert all(lock.acquire() for lock in locks)
    locks[0].release()
    assert d.break_lock("lost", token=locks[1].held.token) and locks[1].held.lost.wait(60)
    references = [weakref.ref(lock) for lock in locks]
    del locks
    wait_until(lambda: not any(reference() for reference in references), "they are freed")


def test_ctrl_c_leaves_the_line(d: Dict) -> None:
    """If Ctrl-C interrupts `acquire`, it raises `KeyboardInterrupt`, and the request is withdrawn."""
    main = threading.main_thread().ident
    assert main is not None
    acquire_ended = threading.Event()

    def interrupt() -> None:
        wait_until(lambda: waiters(d, "interrupted") == 1, "it waits")
        # Repeat the signal, because Python misses one that comes just before the thread waits.
        while not acquire_ended.is_set():
            if sys.platform == "win32":
                interrupt_main()
            else:
                signal.pthread_kill(main, signal.SIGINT)
            acquire_ended.wait(5)

    with d.lock("interrupted"), ThreadPoolExecutor(1) as pool:
        interrupting = pool.submit(interrupt)
        with pytest.raises(KeyboardInterrupt):
            try:
                d.lock("interrupted").acquire()
            finally:
                acquire_ended.set()
        interrupting.result()
        wait_until(lambda: waiters(d, "interrupted") == 0, "it left the line")


def test_a_fence_is_decided_in_the_log(nodes: list[Dict]) -> None:
    """Every write with `fence=held`, including a transaction as a whole, is applied while the lock is held. Afterwards
    it is refused with `LockLost`, which is a `NotCommitted`, even if the holder still believes in its lock."""
    holder = nodes[0]
    other_node = nodes[1]
    runs: list[object] = []

    def body(t: Transaction[Any, Any]) -> None:
        runs.append(t.increment("f"))
        t.set("g", 9, ttl=900)

    def write_in_with_block() -> None:
        with holder.transaction(fence=held) as t:
            body(t)

    with holder.lock("fence") as held:
        revision = holder.set("f", 1, fence=held)
        assert holder.compare_and_set("f", 1, 2, fence=held)
        revision = holder.set("f", 3, fence=held, ttl=900)
        assert holder.ttl("f") is not None
        assert holder.replace("f", 4, revision=revision, fence=held)
        assert holder.add("g", 1, fence=held)
        assert isinstance(holder.submit("f", 5, fence=held).result(), int)
        holder.transact(body, fence=held)
        write_in_with_block()

    # The lock has been released, and another node acquires it. Every write with the old fence must fail.
    holder.barrier()
    revision = holder.revision
    with other_node.lock("fence"):
        calls: list[Callable[[], object]] = [
            lambda: holder.set("f", 9, fence=held),
            lambda: holder.add("h", 9, fence=held),
            lambda: holder.compare_and_set("f", 7, 9, fence=held),
            lambda: holder.replace("f", 9, revision=revision, fence=held),
            lambda: holder.submit("f", 9, fence=held).result(),
            lambda: holder.transact(body, fence=held),
            write_in_with_block,
        ]
        for call in calls:
            with pytest.raises(LockLost, match="token") as caught:
                call()
            assert isinstance(caught.value, NotCommitted)
    assert holder.revision == revision
    assert holder["f"] == 7 and runs == [6, 7, 8, 8], "nothing is tried again"


def test_a_broken_lock_is_seen_as_lost(nodes: list[Dict]) -> None:
    """`break_lock` takes the lock from the holder with this token, and only from that one. The holder's callbacks run
    once, in a thread that may use the dict, and its `with` block ends with `LockLost`."""
    holder = nodes[0]
    other_node = nodes[1]
    called: list[int] = []
    ran = threading.Event()
    with pytest.raises(LockLost, match="break_lock"), holder.lock("broken") as held:
        held.on_lost(lambda: called.append(holder.set("called", 1)))
        held.on_lost(ran.set)
        held.on_lost(lambda: 1 / 0)
        assert not other_node.break_lock("broken", token=held.token + 1)
        held.check()
        assert other_node.break_lock("broken", token=held.token)
        assert held.lost.wait(60)
        with other_node.lock("broken") as later:
            assert later.token > held.token
            with pytest.raises(LockLost):
                held.check()
    assert ran.wait(60)
    assert len(called) == 1
    late = threading.Event()
    held.on_lost(late.set)  # called at once, because the lock is lost already
    assert late.wait(60)
    with pytest.raises(ZeroDivisionError), holder.lock("broken") as held:
        other_node.break_lock("broken", token=held.token)
        held.lost.wait(60)
        raise ZeroDivisionError  # an exception from the block itself is not replaced


def test_a_lost_lock_can_be_acquired_again(d: Dict) -> None:
    """After `release` has raised `LockLost` for a lost lock, the lock can be used again."""
    lock = d.lock("again")
    with pytest.raises(LockLost), lock as held:
        assert d.break_lock("again", token=held.token)
        assert held.lost.wait(60)
        with ThreadPoolExecutor(1) as pool:  # other threads can acquire it even before that
            assert pool.submit(lock.acquire, timeout=60).result()
            pool.submit(lock.release).result()
    with lock:
        pass


@pytest.mark.slow
def test_a_lost_lock_is_reported_without_the_cluster() -> None:
    """If a lock's holder is cut off from all other nodes, it learns that the lock is lost: `lost` is set, callbacks
    run, and `check` and `release` raise."""
    called = threading.Event()
    with Cluster(3) as test_cluster, pytest.raises(LockLost), test_cluster[0].lock("cut", ttl=10) as held:
        held.on_lost(called.set)
        test_cluster.partition({0}, {1, 2})
        # The holder gives its lock up shortly before the ttl of 10 seconds ends.
        test_cluster.clock.advance(9)
        assert held.lost.is_set()
        assert called.wait(60)
        with pytest.raises(LockLost):
            held.check()


@pytest.mark.slow
def test_a_lost_lock_is_reported_while_the_node_stands_still(d: Dict) -> None:
    """The holder learns that its lock is lost even while the node's thread is blocked by a slow disk."""
    called = threading.Event()
    with pytest.raises(LockLost), d.lock("still", ttl=1) as held:
        held.on_lost(called.set)
        with standing_still(d):
            assert held.lost.wait(60)
            assert called.wait(60)


@pytest.mark.needs_copy("only the node knows the holders")
def test_holders_are_read_while_the_node_stands_still(d: Dict) -> None:
    """Reading who holds a lock doesn't wait for the node's thread. With `d.aio`, it would block the event loop."""
    with d.lock("still", info="me", ttl=60), ThreadPoolExecutor(1) as pool, standing_still(d):
        for read in (
            d.aio.lock("still").locked,
            lambda: [each.info for each in d.aio.locks()] == ["me"],
            lambda: (leader := d.aio.leader("still")) is not None and leader.info == "me",
            lambda: d.aio.leader("other") is None,
        ):
            assert pool.submit(read).result(10)


def test_work_runs_in_one_process_at_a_time(nodes: list[Dict]) -> None:
    """All nodes are candidates, and one of them leads. When it stops, another one takes over. `leader` returns the
    current one."""
    running: list[int] = []
    tokens = []

    def start_candidate(number: int) -> Leadership:
        def run(held: Held) -> None:
            running.append(number)
            assert len(running) == 1
            tokens.append(held.token)
            held.lost.wait()
            running.remove(number)

        return nodes[number].run_as_leader("boss", run, info=f"candidate {number}")

    candidates = [start_candidate(number) for number in range(3)]
    for _ in range(3):
        wait_until(lambda: len(running) == 1 and candidates[running[0]].is_leader, "one leads, and works")
        (number,) = running
        assert sum(each.is_leader for each in candidates) == 1
        nodes[0].barrier()
        info = nodes[0].leader("boss")
        assert info is not None and info.info == f"candidate {number}"
        candidates[number].stop()
        assert not candidates[number].is_leader
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 3
    wait_until(lambda: nodes[0].leader("boss") is None, "nobody leads")


def test_work_that_outlasts_stop_loses_its_lock(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the function or coroutine of `run_as_leader` doesn't end within the dict's timeout, `stop` calls the `on_lost`
    callbacks and releases the lock."""
    for core in (d._core, d.aio._core):
        monkeypatch.setattr(core, "timeout", 0.1)
    called = threading.Event()
    leads = threading.Event()
    led: list[Held] = []

    def work(held: Held) -> None:
        led.append(held)
        held.on_lost(called.set)
        leads.set()
        assert called.wait(60)

    async def coroutine(held: Held) -> None:
        try:
            leads.set()
            held.on_lost(called.set)
            await asyncio.Event().wait()
        finally:
            assert await asyncio.to_thread(called.wait, 60)

    async def main() -> None:
        async with d.aio.run_as_leader("boss", coroutine) as candidate:
            assert await asyncio.to_thread(leads.wait, 60)
        assert candidate.error is None

    candidate = d.run_as_leader("boss", work)
    assert leads.wait(60)
    candidate.stop()
    wait_until(lambda: d.leader("boss") is None, "the lock is released")
    assert candidate.error is None
    with pytest.raises(LockLost, match="this candidate was stopped"):
        led[0].check()

    # The same with a coroutine.
    called.clear()
    leads.clear()
    asyncio.run(main())


@pytest.mark.slow
def test_work_that_fails_is_reported_and_tried_again(d: Dict, caplog: pytest.LogCaptureFixture) -> None:
    """If the function of `run_as_leader` raises an error, the error is logged and kept in `candidate.error`, and the
    lock is released. The function is tried again after a pause, until it returns normally."""
    attempts: list[int] = []

    def work(held: Held) -> None:
        attempts.append(held.token)
        if len(attempts) < 3:
            raise RuntimeError(f"attempt {len(attempts)}")

    candidate = d.run_as_leader("failing", work)
    wait_until(lambda: len(attempts) == 3, "it was tried three times")
    candidate.stop()
    assert str(candidate.error) == "attempt 2"
    assert "attempt 1" in caplog.text
    assert attempts == sorted(set(attempts))
    assert d.leader("failing") is None


def test_work_that_ends_because_the_lock_was_lost_has_not_failed(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the function of `run_as_leader` raises `LockLost` because its lock was broken, it runs again at once, without
    the pause that follows a failure."""
    for pause in ("SHORTEST_PAUSE", "LONGEST_PAUSE"):
        monkeypatch.setattr(f"replidict.api.leadership.{pause}", 3600)
    tokens: list[int] = []

    def work(held: Held) -> None:
        tokens.append(held.token)
        held.lost.wait()
        d.set("k", 1, fence=held)

    candidate = d.run_as_leader("taken", work)
    wait_until(lambda: len(tokens) == 1, "it leads")
    assert d.break_lock("taken", token=tokens[0])
    wait_until(lambda: len(tokens) == 2, "it leads again")
    assert isinstance(candidate.error, LockLost)
    candidate.stop()


def test_pauses_of_work_that_fails() -> None:
    """The pause before `run_as_leader` retries a failing function doubles each time, up to 30 seconds. It is short
    again after the function has run for a long time."""
    pauses = [0.0]
    for _ in range(10):
        pauses.append(next_pause(pauses[-1], ran_for=1.0))
    assert pauses == pytest.approx([0, 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 30])
    assert next_pause(30.0, ran_for=3600.0) == 0.1


def test_what_is_no_lock(d: Dict) -> None:
    """An invalid argument of `lock`, `semaphore`, `break_lock` or `run_as_leader` raises a `ValueError` that names
    it."""
    wrong: list[dict[str, Any]] = [
        {"name": ""}, {"name": 5}, {"name": "x" * 2000}, {"name": "\ud800"}, {"info": 5}, {"shared": 1}, {"ttl": -1},
    ]  # fmt: skip
    for arguments in wrong:
        with pytest.raises(ValueError, match=f"{next(iter(arguments))}="):
            d.lock(**{"name": "x", **arguments})
    with pytest.raises(ValueError, match="permits="):
        d.semaphore("x", 0)
    with pytest.raises(ValueError, match="token="):
        d.break_lock("x", token=-1)
    with pytest.raises(ValueError, match="needs a function, not 5"):
        d.run_as_leader("x", 5)  # type: ignore[arg-type]


def test_a_closed_dict_has_no_locks(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """When a dict is closed, calls that wait for a lock raise `ClosedError`, and so do new ones. A candidate ends
    without an error."""
    with ReplicatedDict[str, int](tmp_path / "n") as d, ThreadPoolExecutor(1) as pool:
        candidate = d.run_as_leader("y", lambda held: held.lost.wait())
        wait_until(lambda: candidate.is_leader, "it leads")
        with pytest.raises(LockLost), d.lock("x"):
            waiting = pool.submit(d.lock("x").acquire, timeout=60)
            wait_until(lambda: waiters(d, "x") == 1, "it waits")
            d.close()
        with pytest.raises(ClosedError):
            waiting.result(60)
    wait_until(lambda: "stopped" in repr(candidate), "it has stopped")
    assert candidate.error is None and "ERROR" not in caplog.text
    for call in (d.locks, lambda: d.lock("x").acquire(), lambda: d.run_as_leader("x", print), lambda: d.leader("y")):
        with pytest.raises(ClosedError):
            call()


@pytest.mark.slow
def test_tokens_grow_across_restore(tmp_path: Path) -> None:
    """A restored cluster grants larger tokens than the original one did, even after the backup. Locks in the backup are
    held until their leases end, and keys keep their remaining ttl."""
    with ReplicatedDict[str, int](tmp_path / "n") as d, d.lock("held", ttl=900, info="before"):
        d.set("mortal", 1, ttl=900)
        d.backup(tmp_path / "backup")
        for _ in range(5):
            with d.lock("later") as last:
                pass
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "restored")
    with ReplicatedDict[str, int](tmp_path / "restored") as d:
        assert 800 < (d.ttl("mortal") or 0) <= 900.1
        assert [each.info for each in d.locks()] == ["before"]
        with d.lock("later") as held:
            assert held.token > last.token


@pytest.mark.needs_copy("it changes the copy's table of locks")
def test_a_lock_that_changes_hands_is_not_free(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """While the node's thread passes a lock from one holder to the next, `leader`, `locks` and `locked` never report
    the lock as free."""
    with d.lock("x"):
        holders = copy_of(d).machine.coordination.locks.by_name["x"].holders
        ((request, ticket),) = holders.items()
        # A reader that finds no holder pauses and looks again. The handover completes during that pause.
        monkeypatch.setattr("replidict.local_copy.locks.pause", lambda: holders.update({request: ticket}))
        for look in (lambda: d.leader("x"), lambda: d.locks(), lambda: d.lock("x").locked()):
            holders.clear()
            assert look()


@pytest.mark.parametrize("timeout", [-2, float("nan"), 1e100])
def test_an_impossible_timeout_raises_what_a_threading_lock_raises(d, timeout):
    """A timeout that is negative, not a number or too large is refused, and the lock is not requested."""
    with pytest.raises((ValueError, OverflowError)) as expected:
        threading.Lock().acquire(timeout=timeout)
    with pytest.raises(expected.type):
        d.lock("name").acquire(timeout=timeout)
    assert not d.locks()
