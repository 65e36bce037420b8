"""The dict's timeout starts again while the dict is on its way to or from a node that was just opened."""

import asyncio
import os
import shutil
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import AsyncExitStack, ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from itertools import count
from queue import Empty
from types import SimpleNamespace

import pytest

from replidict import NotCommitted, ReadTimeout, ReplicatedDict, ReplidictError
from replidict.aio.async_dict import AsyncDict, Opening
from replidict.api.for_adapters.dicts import with_timeout
from replidict.client import connected_runner
from replidict.client.remote_copy import RemoteCopy
from replidict.node import cluster_clock
from replidict.node.recovery import Recovery
from replidict.raft import install_snapshot
from replidict.raft.catching_up import ProgressMarks
from replidict.transport.framing import WireError
from tests.support.clusters import (
    QUICK,
    cluster,
    free_addresses,
    open_member,
    opener_for,
    set_timeout,
    wait_until,
)
from tests.support.every_call import do, run_without_loop
from tests.support.internals import copy_of

OPTIONS = replace(QUICK, log_retain=10, durability="process")
TIMEOUT = 2.0
PROGRESS = r"has received [\d,]+ of the dict's [\d,]+ bytes"


@pytest.fixture
def is_slow(monkeypatch):
    """While this event is set, a snapshot arrives at 50 kB per second."""
    event = threading.Event()
    event.set()
    take = install_snapshot._Incoming.take

    def take_slowly(incoming, data):
        take(incoming, data)
        if event.is_set():
            time.sleep(0.05)

    monkeypatch.setattr(install_snapshot, "CHUNK_BYTES", 2500)
    monkeypatch.setattr(install_snapshot._Incoming, "take", take_slowly)
    return event


def fill(d):
    """Store more than can arrive slowly during a test."""
    d.update({f"old/{number}": os.urandom(15_000) for number in range(100)})
    d["counter"] = 1
    d.stream("old log/").append(1)
    for number in range(2):
        d.queue("old jobs/").put(number)


def write_until_compacted(nodes):
    """Write until the logs no longer have their present entries."""
    index = nodes[0].status().commit_index
    while any(status.commit_index - status.log_entries < index for status in map(ReplicatedDict.status, nodes)):
        nodes[0].increment("filler")


async def inside(d, block, body=lambda entered: None):
    """Run a `with` block, or an `async with` block for an `AsyncDict`."""
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context if isinstance(d, AsyncDict) else stack.enter_context
        body(await do(enter(block)))


async def is_true(result):
    if not await do(result):
        raise TimeoutError


async def close(opened):
    await do((await do(opened)).close())


async def avoid_blocking(d):
    """Watches are opened by plain functions. If one blocked the loop, the copy would fall back for all calls."""
    if isinstance(d, AsyncDict) and copy_of(d.sync).is_loading:
        await d.get("counter")


async def follow(d, key):
    await avoid_blocking(d)
    following = d.stream("old log/").follow(0)
    await is_true(following.next())
    await close(following)


async def watch(d, key):
    await avoid_blocking(d)
    watching = d.watch("counter", snapshot=True)
    await is_true(watching.next())
    await close(watching)


# Each call gets a dict or an `AsyncDict`, and a key that no other call has. It may also get a timeout.
WRITES = {
    "set": lambda d, key, **how: d.set(key, 1, **how),
    "set with a ttl": lambda d, key, **how: d.set(key, 1, ttl=60, **how),
    "set_many": lambda d, key, **how: d.set_many({key: 1}, **how),
    "add": lambda d, key, **how: d.add(key, 1, **how),
    "expire": lambda d, key, **how: d.expire(key, 60, **how),
    "delete": lambda d, key, **how: d.delete(key, **how),
    "delete_many": lambda d, key, **how: d.delete_many([key], **how),
    "clear": lambda d, key, **how: d.sub(key).clear(**how),
    "pop": lambda d, key, **how: d.pop(key, None, **how),
    "typed pop": lambda d, key, **how: d.sub(key, type=int).pop("", None, **how),
    "setdefault": lambda d, key, **how: d.setdefault(key, 1, **how),
    "compare_and_set": lambda d, key, **how: d.compare_and_set(key, 1, 2, **how),
    "increment": lambda d, key, **how: d.increment(key, **how),
    "bounded increment": lambda d, key, **how: d.sub(key, type=int).increment("", maximum=5, **how),
    "acquire": lambda d, key, **how: is_true(d.lock(key).acquire(**how)),
    "semaphore": lambda d, key, **how: is_true(d.semaphore(key, 2).acquire(**how)),
    "put": lambda d, key, **how: d.queue(key).put(1, **how),
    "get of a job": lambda d, key, **how: d.queue("old jobs/").get(**how),
    "cancel": lambda d, key, **how: d.queue(key).cancel(1, **how),
    "destroy": lambda d, key, **how: d.queue(key).destroy(**how),
    "append": lambda d, key, **how: d.stream(key).append(1, **how),
    "set_quota": lambda d, key, **how: d.set_quota(key, 10**6, **how),
    "create_token": lambda d, key, **how: d.create_token(key.strip("/"), read=[key], **how),
}
LINEARIZABLE_READS = {
    "linearizable get": lambda d, key, **how: d.get("counter", linearizable=True, **how),
    "linearizable get_many": lambda d, key, **how: d.get_many(["counter"], linearizable=True, **how),
    "max_staleness": lambda d, key, **how: d.get("counter", max_staleness=1, **how),
    "barrier": lambda d, key, **how: d.barrier(**how),
    "wait_ready": lambda d, key, **how: is_true(d.wait_ready(**how)),
}
READS = {
    "get": lambda d, key, **how: d.get("counter", **how),
    "get_many": lambda d, key, **how: d.get_many(["counter"], **how),
    "versioned": lambda d, key, **how: d.versioned("counter", **how),
    "snapshot": lambda d, key, **how: d.sub(key).snapshot(**how),
    "usage": lambda d, key, **how: d.usage(key, **how),
    "transform": lambda d, key, **how: d.transform(key, abs, default=-1, **how),
    "transact": lambda d, key, **how: d.transact(lambda t: t.set(key, t["counter"]), **how),
    "transaction": lambda d, key, **how: inside(d, d.transaction(**how), lambda t: t.set(key, 1)),
    "edit": lambda d, key, **how: inside(d, d.edit(key, [], **how), lambda values: values.append(1)),
}
"""Calls that read the copy. If one of them times out, an old copy falls back, which ends the wait of the others."""
WITHOUT_A_TIMEOUT = {
    "update": lambda d, key: d.update({key: 1}),
    "lock": lambda d, key: inside(d, d.lock(key)),
    "try to lock": lambda d, key: is_true(d.lock(key).acquire(blocking=False)),
    "lease": lambda d, key: inside(d, d.lease(60)),
    "register": lambda d, key: inside(d, d.register(key, 1)),
    "on_change": lambda d, key: inside(d, d.on_change(lambda event: None, prefix=key)),
    "watch": watch,
    "follow": follow,
    "alias": lambda d, key: alias_of(d).set(key, 1),
}


def alias_of(d):
    """Return a view with a timeout of its own, as an adapter has."""
    return with_timeout(d.sync, TIMEOUT).aio if isinstance(d, AsyncDict) else with_timeout(d, TIMEOUT)


class Callers:
    """Makes each call twice: in a thread of its own, and as a task. All tasks share one event loop."""

    def __init__(self, d, stack):
        self._d = d
        self._pool = stack.enter_context(ThreadPoolExecutor(200))
        self.loop = asyncio.new_event_loop()
        stack.callback(self.loop.close)
        running = self._pool.submit(self.loop.run_forever)
        stack.callback(running.result)
        stack.callback(self.loop.call_soon_threadsafe, self.loop.stop)
        self._keys = (f"key-{number}/" for number in count())

    def start(self, calls, **how):
        """Return the futures of the calls, by name."""

        async def make(call, d):
            await do(call(d, next(self._keys), **how))

        futures = {}
        for name, call in calls.items():
            futures[name] = self._pool.submit(run_without_loop, make(call, self._d))
            futures[f"await {name}"] = asyncio.run_coroutine_threadsafe(make(call, self._d.aio), self.loop)
        return futures


async def write_in_order(d, has_submitted):
    """Begin writes of all kinds that don't wait for each other. Returns their revisions, in that order."""
    submitted = [asyncio.wrap_future(d.submit("ordered", number)) for number in range(3)]
    has_submitted.set()
    awaited = [d.aio.set("ordered", 3), d.aio.set("ordered", 4, timeout=120), d.aio.set("ordered", 5)]
    return await asyncio.gather(*submitted, *awaited)


def check_calls_outlast_the_timeout(d, is_slow):
    """Calls without a timeout of their own wait through a transfer of several timeouts, and then succeed."""
    with ExitStack() as stack:
        callers = Callers(d, stack)
        stack.callback(is_slow.clear)
        has_submitted = threading.Event()
        ordered = asyncio.run_coroutine_threadsafe(write_in_order(d, has_submitted), callers.loop)
        running = callers.start(WRITES | LINEARIZABLE_READS | READS | WITHOUT_A_TIMEOUT)
        with pytest.raises(NotCommitted, match=PROGRESS):
            d.set("own timeout", 1, timeout=3 * TIMEOUT)
        assert has_submitted.is_set() and not running["set"].done()
        is_slow.clear()
        assert {name: error for name, each in running.items() if (error := each.exception(60))} == {}
        revisions = ordered.result()
    assert copy_of(d).stale_reads is None
    assert revisions == sorted(revisions) and d["ordered"] == 5


def check_own_timeouts_end_calls(d, is_slow):
    """A call ends after its own timeout, even if that equals the dict's."""
    with ExitStack() as stack:
        callers = Callers(d, stack)
        stack.callback(is_slow.clear)
        for calls in WRITES | LINEARIZABLE_READS, READS:
            running = callers.start(calls, timeout=TIMEOUT)
            wait(running.values(), timeout=10 * TIMEOUT)
            assert [name for name, each in running.items() if not each.done()] == []
            for each in running.values():
                assert isinstance(each.exception(), ReplidictError | TimeoutError | Empty | None)
        with pytest.raises(ReadTimeout, match=PROGRESS):
            d.get("counter", linearizable=True, timeout=0.1)


@contextmanager
def behind(root, copy):
    """Yield a function that opens a member which needs the whole dict. Its copy is "empty", "old", or old and
    "killed": readers may have seen more than its disk has, so it must not be shown."""
    with cluster(root, options=OPTIONS, timeout=60) as nodes, pytest.MonkeyPatch.context() as patch:
        addresses = [node.status().address for node in nodes]
        nodes[2].set("counter", 0)
        nodes[2].close()
        fill(nodes[0])
        write_until_compacted(nodes[:2])
        if copy == "empty":
            shutil.rmtree(root / "n2")
        elif copy == "killed":
            patch.setattr(Recovery, "has_applied_what_was_shown", lambda recovery: False)
        yield partial(open_member, root, addresses, 2, options=OPTIONS, timeout=60)


@contextmanager
def catching_up(root, copy, kind="own"):
    """Yield a dict of this kind, whose node has begun to receive the dict. Its timeout is `TIMEOUT`."""
    with behind(root, copy) as open_node, open_node() as node, ExitStack() as stack:
        d = node if kind == "own" else stack.enter_context(opener_for(node, root / "n2", kind, timeout=60)())
        await_transfer(d)
        yield d


def await_transfer(d):
    wait_until(lambda: "has received" in (d.status().waiting_for or ""), "the transfer has begun")
    set_timeout(d, TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize("check", [check_calls_outlast_the_timeout, check_own_timeouts_end_calls])
@pytest.mark.parametrize("copy", ["empty", "old", "killed"])
@pytest.mark.parametrize("kind", ["own", "attached", pytest.param("attached-none", marks=pytest.mark.exhaustive)])
def test_every_call_during_a_long_catch_up(tmp_path, is_slow, kind, copy, check):
    """Each call succeeds, or ends when its own timeout is over, and writes keep their order."""
    with catching_up(tmp_path, copy, kind) as d:
        check(d, is_slow)


@pytest.mark.slow
def test_calls_wait_while_a_restored_node_sends_the_dict(tmp_path, is_slow):
    """Its writes need a second voter. If its program ended, the transfer would begin again."""
    addresses = free_addresses(3)
    with ReplicatedDict(tmp_path / "earlier") as earlier:
        fill(earlier)
        earlier.backup(tmp_path / "backup")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "n0", address=addresses[0])
    with (
        open_member(tmp_path, addresses, 1, options=OPTIONS),
        open_member(tmp_path, addresses, 0, options=OPTIONS, timeout=60) as d,
    ):
        await_transfer(d)
        check_calls_outlast_the_timeout(d, is_slow)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "attached"])
def test_a_read_that_blocks_an_event_loop_settles_for_an_old_copy(tmp_path, is_slow, kind):
    """Otherwise a server would not even answer its health checks until its node has caught up."""

    async def read():
        return d["counter"]

    with catching_up(tmp_path, "old", kind) as d:
        assert asyncio.run(read()) == 0
        assert "has received" in d.status().waiting_for


@pytest.mark.slow
def test_an_event_loop_waits_for_an_empty_copy(tmp_path, is_slow):
    """There is no old data to settle for. If `aio.open` or a blocking call at the start of a program gave up, the
    program would end, and each start would begin the transfer again."""
    calls = [lambda: d["counter"], lambda: d.setdefault("colour", "red"), lambda: d.transact(lambda t: t["counter"])]
    opened = Future()

    def open_with_short_timeout():
        d = open_node()
        await_transfer(d)
        copy_of(d)._opened_at = copy_of(d).clock()  # a slow machine has taken none of the timeout
        opened.set_result(d)
        return d

    async def open_and_read():
        return (await Opening(open_with_short_timeout))["counter"]

    async def block(call):
        return call()

    with behind(tmp_path, "empty") as open_node, ThreadPoolExecutor() as pool:
        opening = pool.submit(asyncio.run, open_and_read())
        with opened.result() as d:
            running = [opening, *(pool.submit(asyncio.run, block(call)) for call in calls)]
            done, _ = wait(running, timeout=2 * TIMEOUT)
            is_slow.clear()
            assert not done and [each.result() for each in running] == [1, 1, "red", 1]


@pytest.mark.slow
def test_the_ticks_of_a_waiting_cluster_are_no_progress(tmp_path, monkeypatch):
    """A restored node sends them to its peers for as long as it lacks a majority, so no write would ever time out."""
    monkeypatch.setattr(cluster_clock, "EVERY_MS", 20)
    addresses = free_addresses(5)
    with ReplicatedDict(tmp_path / "earlier") as earlier:
        earlier.set("session", 1, ttl=3600)
        earlier.backup(tmp_path / "backup")
    ReplicatedDict.restore(tmp_path / "backup", tmp_path / "n0", address=addresses[0])
    with (
        ThreadPoolExecutor() as pool,
        open_member(tmp_path, addresses, 1, options=OPTIONS, timeout=60) as peer,
        open_member(tmp_path, addresses, 0, options=OPTIONS, timeout=60) as restored,
    ):
        for d in (restored, peer):
            assert peer["session"] == 1
            set_timeout(d, 0.5)
            assert isinstance(pool.submit(d.set, "colour", "red").exception(30), NotCommitted)


@pytest.mark.slow
@pytest.mark.parametrize("copy", [True, "old/"])
def test_a_first_copy_that_breaks_off_again_and_again_is_no_progress(tmp_path, monkeypatch, copy):
    """A program whose connection never lasts for the whole transfer must get an error, and not wait for ever."""
    [address] = free_addresses(1)
    keep_alive = RemoteCopy.keep_alive
    attempts = []

    def break_off(remote_copy):
        keep_alive(remote_copy)
        if remote_copy.is_receiving_state:
            attempts.append(remote_copy)
            raise WireError("closed", "the proxy has closed it")

    monkeypatch.setattr(RemoteCopy, "keep_alive", break_off)
    monkeypatch.setattr(connected_runner, "workers_will_be_forked", lambda: True)  # so `connect` returns at once
    with ReplicatedDict(tmp_path, address=address, options=OPTIONS) as node, ThreadPoolExecutor() as pool:
        for number in range(10):
            node[f"old/{number}"] = os.urandom(500_000)
        with ReplicatedDict.connect(address, copy=copy, timeout=60) as d:
            d.status()  # the first use connects
            wait_until(lambda: len(attempts) > 1, "the transfer has begun again")
            set_timeout(d, TIMEOUT)
            assert isinstance(pool.submit(d.get, "old/0").exception(20), ReplidictError)


def test_only_a_transfer_that_gets_further_is_progress():
    """Log entries count like a snapshot. A snapshot that fails again and again must not make a call wait for ever."""
    state = SimpleNamespace(term=1, is_leader=False, address="a:1", last_applied=0)
    snapshots = SimpleNamespace(received=None, is_in_background=False)
    marks = ProgressMarks(SimpleNamespace(state=state, snapshots=snapshots, log=SimpleNamespace(last_index=0)))

    def is_progress(received=None, is_checking=False):
        snapshots.received = None if received is None else (received, 100)
        snapshots.is_in_background = is_checking
        return marks.have_advanced()

    def attempt():
        return [is_progress(), is_progress(50), is_progress(100, True), is_progress(100, True)]

    assert attempt() == [False, True, True, True]
    assert attempt() == [False] * 4
    state.term = 2
    assert attempt() == [False, True, True, True]
    state.last_applied = 1
    assert is_progress() and not is_progress()
