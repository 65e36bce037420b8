"""The body of a transaction can't write around it, and the transaction checks what its body reads through the dict."""

import asyncio
import gc
import operator
import signal
import sys
import weakref
from collections import ChainMap
from contextlib import asynccontextmanager, contextmanager
from functools import partial

import pytest

from replidict import ReplicatedDict, TransactionConflict
from replidict.api.bodies import OpenBody
from replidict.calls.keyspace import Keyspace
from replidict.fsm.queues import key_of
from tests.support.aio import in_a_loop
from tests.support.clusters import QUICK, alone, emptied
from tests.support.concurrency import in_child, in_threads, write_concurrently
from tests.support.internals import copy_of

PREFIXES = ["a/", "b/"]
"""A partial copy has only the first."""


@pytest.fixture
def d(dict_of_module):
    return emptied(dict_of_module)


def add_one(view):
    view["k"] += 1


WRITES = {
    "assignment": lambda view: operator.setitem(view, "k", 2),
    "+=": add_one,
    "del": lambda view: operator.delitem(view, "k"),
    "set": lambda view: view.set("k", 2, ttl=60),
    "submit": lambda view: view.submit("k", 2),
    "add": lambda view: view.add("k", 2),
    "compare_and_set": lambda view: view.compare_and_set("k", 1, 2),
    "set_if": lambda view: view.set_if("k", 2, revision=None),
    "increment": lambda view: view.increment("k"),
    "pop": lambda view: view.pop("k"),
    "setdefault": lambda view: view.setdefault("k", 2),
    "update": lambda view: view.update(k=2),
    "set_many": lambda view: view.set_many({"k": 2}, ttl=60),
    "delete_many": lambda view: view.delete_many(["k"]),
    "expire": lambda view: view.expire("k", 60),
    "consistent view": lambda view: view.with_consistency(linearizable=True).update(k=2),
    "ChainMap": lambda view: ChainMap(view).update(k=2),
}


def test_a_write_through_the_dict_is_refused(d):
    """Every write of a key raises `RuntimeError`, which names the key and shows what to write. Nothing is sent."""
    revision = d.set_many({"a/k": 1, "b/k": 1})
    for prefix in PREFIXES:
        for view in (d.sub(prefix), d.sub(prefix, type=int, keep_unknown=True)):
            for write in WRITES.values():
                with pytest.raises(RuntimeError, match=rf"'{prefix}k'.*`.*t\.sub\('{prefix}'"), d.transaction():
                    write(view)
                with pytest.raises(RuntimeError, match="nothing was sent"):
                    view.transact(lambda t, write, view: write(view), write, view)
    d.barrier()
    assert d.revision == revision and d.ttl("a/k") is None and not copy_of(d).read_observers


ADVISED = {
    "view['k'] = 2": "2",
    "view['k'] += 1": "",
    "view |= {'k': 2}": "{'k': 2}",
    "del view['k']": "",
    "view.set('k', 2, keep_ttl=True)": "2, keep_ttl=True",
    "view.submit('k', 2).result()": "2",
    "view.add('k', 2)": "2",
    "view.setdefault('k', 2)": "2",
    "view.compare_and_set('k', expected, 2)": "2",
    "view.replace('k', 2, revision=revision)": "2",
    "view.set_if('k', 2, revision=revision)": "2",
    "view.set_if('new', 2, revision=None)": "2",
    "view.increment('k', 2)": "2",
    "view.expire('k', None)": "None",
    "view.pop('k', None)": "None",
    "view.delete('k')": "",
    "view.update(k=2)": "k=2",
    "view.set_many({'k': 2}, ttl=60)": "{'k': 2}, ttl=60",
    "view.delete_many(['k'])": "['k']",
    "view.popitem()": "",
    "view.clear()": "",
}
"""Statements with a dict or a sub-dict, each with the arguments for which its error shows `...`."""


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("begun_on", "prefix"), [("", "a/"), ("a/", "a/"), ("a/", "b/"), ("a/", ""), ("", "")])
def test_the_line_to_write_instead_has_the_same_effect(d, begun_on, prefix):
    """It fits the call, its view, and the dict on which the transaction has begun. The values and ttls end up equal."""
    view = d.sub(prefix, type=int) if prefix else d
    owner = d.sub(begun_on) if begun_on else d

    def reset():
        revision = d.transact(lambda t: t.clear() or t.set_many({"other": 1, prefix + "k": 1}, ttl=60) or t).revision
        return {"d": d, "view": view, "revision": revision, "expected": 1, "function": lambda n: n + 1}

    def state():
        return [(key, seen.value, seen.ttl is None) for key, seen in d.scan(versioned=True)]

    for statement, arguments in ADVISED.items():
        exec(statement, reset())
        wanted = state()
        names = reset()
        with owner.transaction() as t:
            with pytest.raises(RuntimeError, match="nothing was sent") as refusal:
                exec(statement, names.copy())
            advice = str(refusal.value).split("`")[1]
            exec(advice.replace("...", arguments), names | {"t": t})
        assert state() == wanted, advice


def test_other_calls_that_could_not_be_undone_are_refused(d):
    """That goes for queues, streams, registrations and another transaction, too."""
    jobs = d.queue("jobs/")
    number = jobs.put("waiting")
    revision = d.set("k", 1)
    for write, advice in [
        (d.clear, r"`t\.clear\(\)`"),
        (d.popitem, "transaction"),
        (lambda: jobs.put("new"), r"`put\(value, t\)`"),
        (lambda: d.stream("log/").append("new"), r"`append\(value, t\)`"),
        (lambda: jobs.cancel(number), r"`cancel\(job, t\)`"),
        (lambda: jobs.retry(number), "before or after"),
        (lambda: d.register("k", 2), "before or after"),
        (lambda: d.transact(lambda t: t.set("k", 2)), "Pass t"),
    ]:
        with pytest.raises(RuntimeError, match=advice), d.transaction():
            write()
    d.barrier()
    assert d.revision == revision


def test_a_job_ends_only_with_the_transaction(d):
    """A body may take a job, and finish it with `t`. Ending it in any other way is refused, and leaves it running."""
    jobs = d.queue("jobs/")
    jobs.put("first")
    with d.transaction() as t, jobs.get() as job:
        for end, advice in [(job.done, r"job\.done\(t\)"), (job.give_back, "after"), (lambda: job.fail("no"), "after")]:
            with pytest.raises(RuntimeError, match=advice):
                end()
        job.done(t)
    assert not jobs.scan()
    jobs.put("second")
    with pytest.raises(RuntimeError, match=r"job\.done\(t\)"), d.transaction(), jobs.get():
        pass
    with jobs.get(timeout=60) as job:
        assert (job.value, job.attempts) == ("second", 2)


@in_a_loop
async def test_a_coroutine_is_refused_and_its_tasks_are_not(d):
    """The body's own task can't write through the dict. A task that it starts can, and what that task reads doesn't
    make the transaction conflict."""
    a = d.aio

    async def beat():
        await a.set("beats", await a.get("beats", 0) + 1)

    async with a.transaction() as t:
        t["orders"] = 1
        for write in (beat, partial(a.queue("jobs/").put, 1), partial(a.stream("log/").append, 1)):
            with pytest.raises(RuntimeError, match="nothing was sent"):
                await write()
        with pytest.raises(RuntimeError, match=r"`t\.expire\('beats', "):
            await a.expire("beats", 60)
    async with a.transaction() as t:
        t["orders"] = 2
        await asyncio.create_task(beat())
    assert await a.snapshot() == {"orders": 2, "beats": 1}


def test_locks_leases_other_threads_and_other_dicts_are_allowed(d, tmp_path):
    """The rule covers only writes of keys, only that dict, and only the body's own thread. It still holds in the body
    of another dict's transaction."""
    with ReplicatedDict(tmp_path, options=QUICK, timeout=60) as other:
        with d.transaction() as t, d.lock("audit"), d.lease():
            t["mine"] = 1
            other["k"] = 1
            in_threads(lambda: d.set("theirs", d.get("theirs", 1)))
            with pytest.raises(RuntimeError), other.transaction():
                d["mine"] = 2
        assert d == {"theirs": 1, "mine": 1} and other == {"k": 1}


def test_a_forked_child_is_no_part_of_the_body(tmp_path):
    """A pool of processes forks when it is first used, which may be in a body that its workers then never leave."""
    with alone(tmp_path, "connected") as d, d.transaction():
        assert in_child(lambda: d.setdefault("child", 1)) == "1"


class Upload:
    on_delete = None

    def __del__(self):
        if self.on_delete is not None:
            self.on_delete()


def by_signal(call):
    def handler(number, frame):
        signal.signal(signal.SIGINT, earlier)  # it is recognized although it is no longer installed
        call()

    earlier = signal.signal(signal.SIGINT, handler)
    signal.raise_signal(signal.SIGINT)


def by_del(call):
    upload = Upload()
    upload.on_delete = call
    upload.cycle = upload
    del upload
    gc.collect(0)


def by_finalize(call):
    weakref.finalize(Upload(), call)


def by_weakref_callback(call):
    upload = Upload()
    reference = weakref.ref(upload, lambda reference: call())
    del upload
    assert reference() is None


def by_dropped_generator(call):
    def generator():
        try:
            yield
        finally:
            call()

    next(generator())


INTERRUPTIONS = [by_signal, by_del, by_finalize, by_weakref_callback, by_dropped_generator]


@pytest.mark.parametrize("interrupt", INTERRUPTIONS)
def test_signal_handlers_and_finalizers_are_no_part_of_the_body(d, interrupt):
    """They may write through the dict, and what they read doesn't make the transaction conflict."""

    def count():
        d["interruptions"] = d.get("interruptions", 0) + 1

    def body(t):
        t["orders"] = t.get("orders", 0) + 1
        interrupt(count)

    d.transact(body, attempts=1)
    with d.transaction() as t:
        body(t)
    gc.collect()
    assert d == {"orders": 2, "interruptions": 2}


def test_a_transaction_in_a_signal_handler_has_its_own_body(d):
    """The exemption is for what interrupts a body, not for everything that a handler does."""

    def handler():
        with pytest.raises(RuntimeError), d.transaction():
            d["k"] = 1

    by_signal(handler)
    assert not d


def test_a_block_may_be_wrapped(d):
    """The rules hold if the program has its own context manager around `transaction`."""

    @contextmanager
    def atomic():
        with d.transaction() as t:
            yield t

    with pytest.raises(RuntimeError), atomic():
        d["k"] = 1
    d["k"] = 2


def test_the_consumer_of_a_generator_is_no_part_of_its_body(d):
    """A generator may yield from a block. Only its own calls count, in whichever order such blocks end."""

    @contextmanager
    def atomic():
        with d.transaction() as t:
            yield t

    def keys(transaction):
        with transaction() as t:
            for key in list(t.sub("a/")):
                with pytest.raises(RuntimeError):
                    d["own"] = 1
                yield key

    d.update({"a/1": 1, "a/2": 2})
    for transaction in (d.transaction, atomic):
        for key in keys(transaction):
            d["last"] = key, d.get("last")
        first, second = keys(transaction), keys(transaction)
        assert next(first) == next(second)
        first.close()
        second.close()
        with d.edit("list", default=[]) as items:
            items.append(1)
        with pytest.raises(RuntimeError), d.transaction():
            for key in keys(transaction):
                d["last"] = key
    assert d["list"] == [1, 1] and "own" not in d


@pytest.mark.slow
@in_a_loop
async def test_a_task_may_abandon_a_generator_in_its_block(d):
    """Another task closes such a generator, later. Its body must not stay with the task that has consumed it."""
    a = d.aio

    @asynccontextmanager
    async def atomic():
        async with a.transaction(linearizable=False) as t:
            yield t

    async def numbers():
        async with atomic():
            yield 1

    async for number in numbers():
        await a.set("during", number)
        break
    await a.set("after", 1)
    for _ in range(sys.getrecursionlimit()):
        generator = numbers()
        await anext(generator)
        await asyncio.ensure_future(generator.aclose())
    await a.set("after", 2)
    with pytest.raises(RuntimeError):
        async with atomic():
            await a.set("after", 3)


def read_in_a_failing_transaction(view):
    with pytest.raises(ZeroDivisionError):
        view.transact(lambda t: t["k"] / 0)


READS = {
    "lookup": lambda view: view["k"],
    "get": lambda view: view.get("k"),
    "linearizable get": lambda view: view.get("k", linearizable=True, max_staleness=1),
    "in": lambda view: "k" in view,
    "get_many": lambda view: view.get_many(["k", "absent"]),
    "versioned": lambda view: view.versioned("k"),
    "ttl": lambda view: view.ttl("k"),
    "len": len,
    "iteration": lambda view: next(iter(view)),
    "reversed": lambda view: next(reversed(view)),
    "items": lambda view: next(iter(view.items())),
    "values": lambda view: 1 in view.values(),
    "==": lambda view: view == {},
    "snapshot": lambda view: view.snapshot(),
    "scan": lambda view: view.scan(limit=1),
    "versioned scan": lambda view: view.scan(versioned=True),
    "consistent view": lambda view: view.with_consistency(linearizable=True)["k"],
    "another transaction": lambda view: view.transact(lambda t: t["k"]),
    "another transaction that fails": read_in_a_failing_transaction,
    "count in another transaction": lambda view: view.transact(len),
}

UNCHECKED_READS = {
    "get": lambda view: view.get("k", max_staleness=60),
    "get_many": lambda view: view.get_many(["k"], max_staleness=60),
    "versioned": lambda view: view.versioned("k", max_staleness=60),
    "snapshot": lambda view: view.snapshot(max_staleness=60),
    "scan": lambda view: view.scan(max_staleness=60),
    "view": lambda view: view.with_consistency(max_staleness=60)["k"],
    "items of a view": lambda view: list(view.with_consistency(max_staleness=60).items()),
    "repr": lambda view: (repr(view), str(view), str(view.keys()), str(view.items())),
    "status": lambda view: view.status(),
}


def conflicts(d, read, changed_key):
    """Return whether a transaction conflicts if its body makes a read, and somebody then writes a key."""
    try:
        with d.transaction() as t:
            read()
            t["result"] = 1
            if changed_key is not None:
                write_concurrently(d.set, changed_key, 1)
    except TransactionConflict:
        return True
    return False


@pytest.mark.parametrize("name", READS)
def test_a_read_through_the_dict_is_checked(d, name):
    """The transaction conflicts with a write to what its body has read through the dict, and with no other write."""
    d.update({"a/k": 1, "b/k": 1, "k": 1})
    for prefix in PREFIXES:
        for view in (d.sub(prefix), d.sub(prefix, type=int)):
            read = partial(READS[name], view)
            assert conflicts(d, read, f"{prefix}k") and not conflicts(d, read, "unrelated")
    d.delete_many(["a/k", "b/k", "result"])
    assert conflicts(d, partial(READS[name], d), "k") and not conflicts(d, partial(READS[name], d), None)


@pytest.mark.parametrize("name", ["len of a queue", "len", "last", "read", "read a page"])
def test_a_stream_and_the_length_of_a_queue_are_checked(d, name):
    """The transaction conflicts with a new entry, and not with one of a nested stream or queue."""
    for prefix in PREFIXES:
        entries = f"{name}/"
        stream = d.sub(prefix).stream(entries)
        read = {
            "len of a queue": partial(len, d.sub(prefix).queue(entries)),
            "len": stream.__len__,
            "last": partial(getattr, stream, "last"),
            "read": stream.read,
            "read a page": partial(stream.read, after=1, limit=1),
        }[name]
        assert not conflicts(d, read, key_of(f"{prefix}{entries}nested/", 1))
        assert conflicts(d, read, key_of(prefix + entries, 2))
        assert conflicts(d, read, key_of(prefix + entries, 3)) == (name != "read a page")


def test_the_states_of_jobs_are_refused(d):
    """They change without a revision, so no commit could check them."""
    jobs = d.queue("jobs/")
    for read in (jobs.counts, jobs.scan, d.queues):
        with pytest.raises(RuntimeError, match=r"`len\(queue\)`"), d.transaction():
            read()


def test_an_absent_key_and_a_count_are_checked(d):
    """A key that is added makes a lookup and a count outdated. A key that can't exist is no reason for an error."""
    for prefix in PREFIXES:
        assert conflicts(d, partial(d.get, f"{prefix}new"), f"{prefix}new")
        assert conflicts(d, partial(len, d.sub(prefix)), f"{prefix}newer")
    assert conflicts(d, partial(d.get, (1, 2)), (1, 2))
    assert not conflicts(d, lambda: (d.get("a" * 100_000), d.get(object()), d.scan("\ud800")), None)


@pytest.mark.parametrize("name", UNCHECKED_READS)
def test_a_read_that_may_be_stale_is_not_checked(d, name):
    """A read with `max_staleness=` has said that it needs no current data. Showing the dict is no read at all."""
    for prefix in PREFIXES:
        d[f"{prefix}k"] = 1
        assert not conflicts(d, partial(UNCHECKED_READS[name], d.sub(prefix)), f"{prefix}k")


@in_a_loop
async def test_the_reads_of_a_coroutine_are_checked(d):
    """That also holds for keys that are not copied, which the transaction itself couldn't read in such a block."""
    a = d.aio
    for prefix in PREFIXES:
        view = a.sub(prefix)
        await view.set("k", 1)
        reads = [partial(view.get, "k"), partial(view.versioned, "k"), partial(view.get_many, ["k"]), view.snapshot]
        for read in [*reads, partial(view.read, len, view), partial(view.read, view.scan)]:
            async with a.transaction() as t:
                await read()
                t["result"] = 0
            with pytest.raises(TransactionConflict):
                await write_after(a, read, f"{prefix}k")
        for read in reads:
            await write_after(a, partial(read, max_staleness=60), f"{prefix}k")


async def write_after(a, read, changed_key):
    async with a.transaction() as t:
        await read()
        t["result"] = 1
        await write_concurrently(a.set, changed_key, 1)


def test_a_read_returns_the_current_value(d):
    """It shows neither the transaction's snapshot nor its own writes. A body that has then seen two states doesn't
    succeed, even if it writes nothing."""
    for key in ("a/k", "b/k"):
        d[key] = 1
        with d.transaction() as t:
            t[key] += 1
            assert d[key] == 1
        seen = []
        with pytest.raises(TransactionConflict), d.transaction() as t:
            seen.append(t[key])
            write_concurrently(d.set, key, 3)
            seen.append(d[key])
        assert seen == [2, 3]


@pytest.mark.needs_copy("a read of an uncopied key is checked at the end", part_will_do=True)
def test_a_body_that_only_reads_may_outlast_a_change(d):
    """As with its own reads, a transaction without writes doesn't conflict with a write after its last read."""
    d["a/k"] = 1
    with d.transaction():
        assert d["a/k"] == len(d.sub("a/")) == d.transact(lambda t: t["a/k"]) == 1
        write_concurrently(d.set, "a/k", 2)


@pytest.mark.needs_copy("a read of an uncopied key asks the node", part_will_do=True)
def test_a_repeated_read_does_not_search_the_stack(d, monkeypatch):
    """If the transaction has read a key, present or absent, it doesn't matter who reads it again."""
    d["a/k"] = 1
    with d.transaction() as t:
        assert (t["a/k"], d.get("a/absent")) == (1, None)
        monkeypatch.setattr(OpenBody, "is_caller", lambda self: pytest.fail("searched the stack"))
        assert (d["a/k"], d.sub("a/")["k"], "a/absent" in d) == (1, 1, False)


def test_counting_the_dict_lists_no_keys(d, monkeypatch):
    """`if d:` in a body costs no more in a large dict."""
    d.update({"a/k": 1, "b/k": 1})
    monkeypatch.setattr(Keyspace, "items_with_revision", lambda self, **_: pytest.fail("listed the keys"))
    assert conflicts(d, partial(bool, d), "new")
    with d.transaction() as t:
        assert len(d) == len(t) == 3


def test_a_function_runs_again_after_a_stale_read(d):
    """`transact` retries if a read through the dict is outdated, whether the function writes or raises an error."""
    for prefix in PREFIXES:
        seats = d.sub(prefix)

        def take(t, seats=seats):
            if len(seats) < 1:
                write_concurrently(seats.set, "rival", True)
                t.sub(seats)["ann"] = True

        def take_or_fail(t, seats=seats):
            if "rival" in seats:
                write_concurrently(seats.delete, "rival")
                raise LookupError("sold out")
            t.sub(seats)["bob"] = True

        d.transact(take)
        assert list(seats) == ["rival"]
        d.transact(take_or_fail)
        assert list(seats) == ["bob"]


@pytest.mark.slow
def test_an_adapter_is_no_part_of_the_body(d):
    """A cache that misses and then stores its entry is neither refused, nor does it cause a conflict."""
    from replidict.contrib.cachelib import ReplidictCache  # the quick tests lack cachelib

    cache = ReplidictCache(d)
    with d.transaction() as t:
        assert cache.get("price") is None and cache.set("price", 9)
        t["stock"] = 1
    assert cache.get("price") == 9
