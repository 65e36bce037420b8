"""How calls of `transact`, and typed increments, take turns."""

import asyncio
from unittest import mock

import pytest

from replidict import TransactionConflict
from replidict.calls.turns import LOCK_TTL, LOSSES, Line, Turns, end_turns_of_tasks
from replidict.fsm.access.rights import lock_of
from replidict.local_copy.waiting import ThreadWaiter
from replidict.testing import simulate
from tests.support.aio import until
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of


async def take_a_turn(d, read, seconds, timeout):
    """Run a transaction that loses conflicts until it takes the lock on its keys, and then sleeps for `seconds`."""
    runs = []

    async def body(t):
        runs.append(read(t))
        t["result"] = 1
        await (write_concurrently(d.increment, "p/a") if len(runs) <= LOSSES else asyncio.sleep(seconds))

    await d.transact(body, timeout=timeout)


async def until_locked(d):
    while not d.locks():
        await asyncio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.parametrize("read", [lambda t: t.get("p/a"), lambda t: t.scan("p/")], ids=["key", "prefix"])
def test_the_locks_of_a_body_that_hangs_end_at_its_deadline(read):
    """If a transaction holds the lock on its keys and its body hangs, the lock is released at the transaction's
    deadline. Waiting transactions on all three nodes then commit."""
    waited = []

    async def workload(d, node, random):
        async def wait():
            await until_locked(d)
            await d.transact(lambda t: t.increment("p/a"), timeout=100)
            waited.append(asyncio.get_running_loop().time() - began)

        began = asyncio.get_running_loop().time()
        waiting = asyncio.create_task(wait())
        if node == 0:
            with pytest.raises(TransactionConflict):
                await take_a_turn(d, read, seconds=20, timeout=8)
        await waiting

    simulate(workload, seconds=25, faults=(), check=lambda dicts: not dicts[0].locks())
    assert len(waited) == 3 and all(8 <= seconds < 10 for seconds in waited), waited


def test_a_waiter_keeps_its_place_however_slow_those_before_it_are():
    """Transactions that wait for a key's lock keep their order, even if each holder takes longer than the lock's ttl.
    Each runs once without the lock and once with it."""
    runs = []

    async def workload(d, node, random):
        async def body(t, number):
            runs.append(number)
            t.increment("p/a")
            await asyncio.sleep(2 * LOCK_TTL if runs.count(number) > 1 else 0)

        async with asyncio.TaskGroup() as group:
            # One transaction takes the lock and holds it for three ttls. Five others line up behind it.
            group.create_task(take_a_turn(d, lambda t: t.get("p/a"), seconds=3 * LOCK_TTL, timeout=100))
            await until_locked(d)
            for number in range(5):
                group.create_task(d.transact(body, number, timeout=100))

    simulate(workload, nodes=1, seconds=40, faults=())
    assert runs == [*range(5)] * 2


@pytest.mark.parametrize("step", ["join", "_ask"])
def test_a_thread_that_stalls_past_its_deadline_leaves_nothing_behind(replidict_dict, step):
    """If a transaction's thread stalls past its deadline just before it queues for a lock or requests it, no request or
    waiter is left behind."""
    copy = copy_of(replidict_dict)
    # `Turns` takes the locks of one transaction. A `Line` is the queue of this process's waiters for one lock.
    turns = Turns(ThreadWaiter(copy), copy.clock() + 3600, 3600)
    turns.wanted.add("replidict.transact a")
    original = getattr(Line, step)

    def stall(*arguments):
        # Let the deadline pass, and the node's thread notice it, just before this step.
        turns._time_left = lambda: 0.0
        copy.call_and_wait(turns._leave_if_late)
        original(*arguments)

    with mock.patch.object(Line, step, stall):
        next(turns.take(), None)
    [line] = copy.locks.lines.values() or [None]
    turns.leave()
    assert not (copy.locks.asked or copy.locks.lines or copy.locks.checks or (line and line._waiters))


def test_a_late_release_does_not_cost_the_next_call_its_wake_up(replidict_dict):
    """A call is woken when it gets the lock, even if the previous call's thread releases just before the request."""
    locks = copy_of(replidict_dict).locks
    line = Line("replidict.transact a", locks)
    waiter = mock.Mock()
    ask = locks.ask

    def release_and_ask(request, spec, wait):
        line._release()
        ask(request, spec, wait)

    line.join(waiter)
    with mock.patch.object(locks, "ask", release_and_ask):
        line.begin_turn(waiter)
    replidict_dict["after"] = 1  # applied after the request
    waiter.wake.assert_called()


def test_a_call_that_loses_in_its_turn_does_not_deadlock():
    """A transaction that holds the locks on "a" and "b" and still loses a conflict must not deadlock. It has released
    "a" for its commit, and another call of its process waits for "b". A call on another node gets "a", and needs "b"
    too."""
    finished = []

    async def workload(d, node, random):
        runs = []

        async def first(t):
            runs.append((t.increment("a"), t.increment("b")))
            # Lose enough conflicts to take the locks, and then lose one more while holding them.
            if len(runs) <= LOSSES:
                await write_concurrently(d.update, {"a": 0, "b": 0})
            elif len(runs) == LOSSES + 1:
                await asyncio.sleep(3)  # the others line up
                runs.append(write_concurrently(d.set, "a", 0))
                await asyncio.sleep(0)  # that write is sent before the commit, but is not applied yet

        # Node 0 starts that transaction. Once it holds both locks, each node starts its competing call.
        if node == 0:
            calls = [asyncio.create_task(d.transact(first, timeout=100))]
        while len(d.locks()) < 2:
            await asyncio.sleep(0.1)
        if node == 0:
            calls.append(d.transact(lambda t: t.increment("b"), timeout=100))
        else:
            calls = [d.transact(lambda t: (t.increment("a"), t.increment("b")), timeout=100)]
        await asyncio.gather(*calls)
        finished.append(node)

    simulate(workload, nodes=2, seconds=15, faults=())
    assert sorted(finished) == [0, 1]


SCANS = {
    "one prefix": lambda t: t.scan("p/"),
    "many prefixes": lambda t: [t.scan(f"p/{each}") for each in "abcdefghijklmnopqrstuvwxyz"],
    "a long prefix": lambda t: [t.scan("p/a"), t.scan("p/" + "x" * 100)],
}


@pytest.mark.parametrize("read", SCANS.values(), ids=SCANS)
def test_the_turn_of_a_scan_holds_up_only_transactions_that_write_there(read):
    """While a transaction holds the lock on a prefix that it has scanned, transactions that write a key or append to a
    stream under that prefix wait. Other transactions don't."""
    waited = {}

    async def workload(d, node, random):
        async def time(name, body):
            began = asyncio.get_running_loop().time()
            await d.transact(body, timeout=100)
            waited[name] = asyncio.get_running_loop().time() - began > 3

        async with asyncio.TaskGroup() as group:
            group.create_task(take_a_turn(d, read, seconds=5, timeout=100))
            await until_locked(d)
            group.create_task(time("key", lambda t: t.set("p/a", 0)))
            group.create_task(time("entry", lambda t: d.stream("p/a/").append(0, t)))
            await asyncio.sleep(0.5)
            group.create_task(time("elsewhere", lambda t: t.set("visits", len(t.scan("q/")))))

    simulate(workload, nodes=1, seconds=10, faults=())
    assert waited == {"key": True, "entry": True, "elsewhere": False}


def test_a_scan_waits_for_the_turn_of_a_transaction_over_the_whole_dict():
    """While a transaction holds the lock on the whole dict, another one that scans a prefix and writes waits for it. It
    runs exactly twice, instead of retrying again and again."""
    runs = []

    async def workload(d, node, random):
        turn = asyncio.create_task(take_a_turn(d, len, seconds=5, timeout=100))
        await until_locked(d)
        await d.transact(lambda t: t.set("q/a", runs.append(t.scan("q/"))), attempts=5, timeout=100)
        await turn

    simulate(workload, nodes=1, seconds=10, faults=())
    assert len(runs) == 2


@pytest.mark.slow
def test_slow_transactions_on_a_hot_key_end_within_their_timeout():
    """Eleven tasks on each of three nodes keep updating one key, for 50 ms each. None loses its place in the line."""
    counts = []

    async def count(t):
        visits = t.increment("visits")
        await asyncio.sleep(0.05)
        return visits

    async def workload(d, node, random):
        async def keep_counting():
            counts.extend([await d.transact(count) for _ in range(8)])

        await d.wait_ready()
        await asyncio.gather(*(keep_counting() for _ in range(11)))

    simulate(workload, seed=1, seconds=50, faults=())
    assert sorted(counts) == [*range(1, 3 * 11 * 8 + 1)]


def test_a_busy_writer_does_not_starve_a_typed_increment():
    """Without turns, the writer on the leader would win every time, and the others would time out."""
    totals = []
    finished = []

    async def workload(d, node, random):
        numbers = d.sub("numbers/", type=int)
        await d.wait_ready()
        if d.status().role == "leader":
            while len(finished) < 2:
                totals.append(await numbers.increment("k"))
        else:
            totals.extend([await numbers.increment("k", timeout=2) for _ in range(3)])
            finished.append(node)

    simulate(workload, seconds=10, faults=(), check=lambda dicts: not dicts[0].locks())
    assert len(finished) == 2 and sorted(totals) == [*range(1, len(totals) + 1)]


def test_a_task_that_has_lost_its_turn_to_a_blocking_call_acts_as_one_without_a_turn(d):
    """It gives way to the next holder of the lock, and leaves the request of the calls in the line alone."""

    async def dismiss_a_task():
        task_waiter = d.aio._driver.waiter()
        task, thread = (Turns(waiter, copy.clock() + 3600, 3600) for waiter in (task_waiter, other))
        task.wanted = thread.wanted = {lock_of("a")}
        assert await task_waiter.run(task.take())
        taking = asyncio.create_task(asyncio.to_thread(other.run, thread.take()))
        await until(lambda: other in copy.locks.lines[lock_of("a")], "the thread is in the line")
        end_turns_of_tasks(copy.locks, lock_of("a"), asyncio.get_running_loop())
        assert await taking
        task.before_writes()
        outcome = task.locked_keys(["a"]), copy.locks.asked
        task.leave()
        thread.leave()
        return outcome

    copy = copy_of(d)
    other = ThreadWaiter(copy)
    assert asyncio.run(dismiss_a_task()) == (["a"], True)
