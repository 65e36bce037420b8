"""Nothing keeps growing in a program that repeats its calls with ever new names, values and numbers.

The tests count what can be reached from a dict and its node, so a few dozen repetitions show a leak of one entry each.
For a long run, pass `--effort=125 -o faulthandler_timeout=0`.
"""

import asyncio
import gc
import inspect
import logging
import queue
import re
import sqlite3
import sys
import time
from collections import Counter, OrderedDict, defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from types import ModuleType

import pytest

from replidict import ReplicatedDict, ReplidictError
from replidict.fsm.access.rights import lock_of
from replidict.fsm.clock import Deadlines
from replidict.fsm.digest import StateDigest
from replidict.fsm.key_index import KeyIndex
from replidict.local_copy.statistics import Statistics
from replidict.local_copy.watch_history import History
from replidict.node.deadline_history import DeadlineHistory
from replidict.raft.digest_comparison import DigestComparison
from replidict.storage.log import CachedLog
from replidict.storage.state.state_table import StateTable
from replidict.storage.store import Store
from tests.support import every_call
from tests.support.clusters import (
    KINDS,
    QUICK,
    alone,
    cluster,
    free_addresses,
    opener_for,
    set_timeout,
    wait_until,
)
from tests.support.every_call import PREFIXES, USES, administration, blocks, do, name, run_without_loop, ttl
from tests.support.internals import copy_of
from tests.support.tiers import EFFORT

REPEATS = 16 * EFFORT
SMALL = replace(QUICK, durability="process", log_retain=5, history_entries=20, snapshot_retain=0)
SHORT = 0.002
OWN = re.compile(r"replidict\.(?!contrib|testing|cli|http)")

BOUNDED = (
    Statistics
    | Store
    | CachedLog
    | StateTable
    | DigestComparison
    | History
    | KeyIndex
    | StateDigest
    | Deadlines
    | DeadlineHistory
)
"""These take more than a few dozen calls to reach their limits. The chaos test `soak` covers them."""


def census(roots):
    """Count the items of all containers that the roots and the package's modules lead to, by the owner's class."""
    modules = {title: vars(module) for title, module in sys.modules.copy().items() if type(module) is ModuleType}
    found = Counter()
    seen = {*map(id, modules.values())}
    del modules["replidict.storage.schema"]  # it caches a statement for each number of rows, up to a limit
    todo = [("", root) for root in roots]
    todo += [(title, each) for title in modules if OWN.match(title) for each in [*modules[title].values()]]
    for owner, each in todo:
        if id(each) in seen or issubclass(
            type(each), type | ModuleType | logging.Logger | sqlite3.Connection | BOUNDED
        ):
            continue
        seen.add(id(each))
        if type(each) in (dict, defaultdict, OrderedDict, list, set, deque) and not getattr(each, "maxlen", None):
            found[owner] += len(each)
        title = type(each).__name__ if str(type(each).__module__).startswith("replidict") else owner
        todo += [(title, other) for other in gc.get_referents(each) if gc.is_tracked(other) or type(other) is dict]
    return found


def growth(roots, before):
    """Return the owners that have gained an item for every other repetition, and don't lose them within seconds."""
    deadline = time.monotonic() + 10
    while True:
        grown = {owner: more for owner, more in (census(roots) - before).items() if more >= REPEATS / 2}
        if not grown or time.monotonic() > deadline:
            return grown
        time.sleep(0.1)


def assert_steady(dicts, repeat):
    """Call `repeat` with new numbers. Fails if that leaves something behind in each of three rounds.

    One round proves nothing, because some containers fill up slowly to a limit. PySyncObj's poller, for example, keeps
    an entry for each descriptor number that it has seen.
    """
    roots = [*dicts, *(copy_of(d).history.waiters for d in dicts)]
    repeat(range(1000, 1004))
    rounds = []
    for start in range(2000, 2000 + 3 * REPEATS, REPEATS):
        before = census(roots)
        repeat(range(start, start + REPEATS))
        rounds.append(growth(roots, before))
        if not set.intersection(*map(set, rounds)):
            return
    pytest.fail(f"after every {REPEATS} repetitions, these have more items: {rounds}")


@pytest.fixture(autouse=True)
def no_log():
    """pytest keeps every log record, and with it the record's arguments."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


def test_every_call_is_repeated():
    """The module `every_call` uses every public method of the dict, so that the leak tests cover it. Methods that a
    program calls only a few times are exempt."""
    rare = {"add_peer", "remove_peer", "transfer_leadership", "attach", "connect", "on_stop"}
    with_files = {"backup", "restore", "revert"}
    methods = {title for title, _ in inspect.getmembers(ReplicatedDict, callable) if not title.startswith("_")}
    assert methods - set(re.findall(r"\.(\w+)\(", inspect.getsource(every_call))) == rare | with_files


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", [*KINDS, "token"])
def test_calls_that_succeed(tmp_path, kind, monkeypatch):
    """Repeating successful calls, from threads and coroutines, makes no container grow in the program or in its
    node."""
    monkeypatch.setattr("replidict.client.remote_reads.RECENT_ROWS", 10)
    monkeypatch.setattr("replidict.fsm.numbering.DESTROYED_KEPT", 4)
    with ExitStack() as stack:
        how = {"options": SMALL, "timeout": 60}
        security = {"secret": "s" * 32} if kind == "token" else {}
        d = stack.enter_context(ReplicatedDict(tmp_path, address=free_addresses(1)[0], **how, **security))
        node = d
        if kind == "token":
            token = node.create_token("program", write=PREFIXES)
            d = stack.enter_context(ReplicatedDict.connect(node.status().address, token=token, **how))
        elif kind != "own":
            d = stack.enter_context(opener_for(node, tmp_path, kind, **how)())
        loop = stack.enter_context(asyncio.Runner())

        def repeat(numbers):
            for use in USES if kind == "token" else [*USES, administration]:
                for n in numbers:
                    # Alternate between two calls as coroutines and two blocking calls.
                    loop.run(use(d.aio, n)) if n % 4 < 2 else run_without_loop(use(d, n))

        assert_steady([d, node], repeat)


async def contended_transaction(d, n):
    """Run a transaction that has to take its key's lock."""
    lock = getattr(d, "sync", d).lock(lock_of(name(n)), ttl=60)

    def release():
        wait_until(lambda: copy_of(getattr(d, "sync", d)).locks.lines, "the transaction waits")
        lock.release()

    lock.acquire()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(release)
        await do(d.transact(lambda t: t.set(name(n), t.get(name(n)))))
    await do(d.delete(name(n)))


def cyclic_garbage(work):
    """Run `work`, and count the objects that only the garbage collector could free, by function or class."""
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        work()
        gc.collect()
        # From Python 3.14 on, a `partial` counts as a routine, but it has no name.
        kinds = (each if inspect.isroutine(each) else type(each) for each in gc.garbage)
        return Counter(getattr(kind, "__qualname__", "partial") for kind in kinds)
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


@pytest.mark.slow
def test_calls_that_succeed_leave_no_reference_cycles(any_dict):
    """A program that has turned off the garbage collector doesn't grow, whether it uses threads or coroutines."""

    def use_everything():
        for use in [*USES, administration, blocks, contended_transaction]:
            for n in range(len(PREFIXES)):
                run_without_loop(use(any_dict, n))
                loop.run(use(any_dict.aio, n))
        if (watches := getattr(copy_of(any_dict), "_watches", None)) is not None:
            copy_of(any_dict).call_and_wait(watches.take_closed)  # a partial copy does that only now and then

    with asyncio.Runner() as loop:
        for _ in range(5):  # imports, first uses and earlier tests leave cycles, but not in every round
            if not (garbage := cyclic_garbage(use_everything)):
                return
    pytest.fail(f"these objects were left in cycles: {garbage}")


async def _snapshot(d, n):
    watch = d.watch(prefix=name(n), snapshot=True)
    try:
        await do(watch.next(SHORT))
    finally:
        await do(watch.close())


WAITS = [
    lambda d, n: d.set(name(n), n),
    lambda d, n: getattr(d, "sync", d).submit(name(n), n),
    lambda d, n: d.get(name(n)),
    lambda d, n: d.get(name(n), linearizable=True),
    lambda d, n: d.wait_ready(SHORT),
    lambda d, n: d.transact(lambda t: t.set(name(n), n)),
    lambda d, n: d.lease(ttl(n)),
    lambda d, n: d.register(name(n), n, ttl=ttl(n)),
    lambda d, n: d.lock(name(n), ttl=ttl(n)).acquire(timeout=SHORT),
    lambda d, n: d.semaphore(name(n), 2).acquire(timeout=SHORT),
    lambda d, n: d.queue(name(n)).put(n),
    lambda d, n: d.queue("a/jobs/", ttl=ttl(n)).get(timeout=SHORT),
    lambda d, n: d.stream(name(n)).append(n),
    lambda d, n: d.tokens(),
    _snapshot,
]
"""One call for each way of waiting for the cluster."""


def fail_repeatedly(d, waits, numbers):
    """Let each call time out in a coroutine, cancel it in another, and let it time out in this thread."""

    async def attempt(wait, d, n):
        with suppress(ReplidictError, queue.Empty, asyncio.QueueEmpty, TimeoutError):
            await do(wait(d, n))

    async def in_tasks():
        tasks = [asyncio.create_task(attempt(wait, d.aio, n)) for wait in waits for n in numbers for _ in range(2)]
        await asyncio.sleep(0)
        for task in tasks[::2]:
            task.cancel()
        await asyncio.gather(*tasks[1::2])

    asyncio.run(in_tasks())
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(run_without_loop, [attempt(wait, d, n) for wait in waits for n in numbers]))


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", KINDS)
def test_calls_that_time_out_or_are_cancelled(tmp_path, kind):
    """Repeating calls that time out or are cancelled during an outage makes no container grow in the program or in its
    node."""
    with cluster(tmp_path, 2, options=SMALL, timeout=60) as (node, other), ExitStack() as stack:
        d = node if kind == "own" else stack.enter_context(opener_for(node, tmp_path / "n0", kind, timeout=60)())
        # Set up a queue, a registration and a lock while there is still a majority.
        d.queue("a/jobs/").put(1)
        registration = d.register("a/registered", 0, ttl=600)
        lost = d.lock("a/lost", ttl=600)
        lost.acquire()
        held = lost.held

        # Lose the majority and the lock, and make all calls time out quickly.
        other.close()
        wait_until(lambda: node.status().leader is None is d.status().leader, "no leader is known")
        copy_of(d).leases.expire(held._request.lease, "the test says so")
        set_timeout(d, SHORT)
        registration._timeout = SHORT
        more = [lambda d, n: registration.update(n), lambda d, n: d.set(name(n), n, fence=held)]
        assert_steady([d, node], partial(fail_repeatedly, d, [*WAITS, *more]))
        with pytest.raises(ReplidictError, match="nobody has examined its future"):
            d.close()


@pytest.mark.exhaustive
def test_calls_that_wait_for_the_copy(d):
    """Reads that time out or are cancelled while the local copy is not readable leave nothing behind in memory."""
    copy_of(d)._has_what_readers_saw = lambda: False
    copy_of(d).call_and_wait(copy_of(d).withhold_copy)
    set_timeout(d, SHORT)
    assert_steady([d], partial(fail_repeatedly, d, [lambda d, n: d.get(name(n)), _snapshot]))


@pytest.mark.exhaustive
def test_a_removed_quota_is_forgotten_without_another_write(tmp_path):
    """Removing a quota frees its entry in the `QuotaTable` at once, not only at the next write."""
    with ReplicatedDict(tmp_path) as d:
        d.set_quota("a/", 10**6, evict=True)
        assert census([d])["QuotaTable"]
        d.set_quota("a/", None)
        assert not census([d])["QuotaTable"]


@pytest.mark.exhaustive
def test_a_registration_keeps_no_old_values(tmp_path):
    """A client without a local copy keeps no values of its registration in its watch history, only the fact that the
    key was stored."""
    with alone(tmp_path, "connected-none", timeout=60) as d, d.register("key", "old") as registration:
        registration.update("new")
        history = copy_of(d).history
        assert {change.value for number in range(history.end) for change in history.batch(number)} == {b""}
