"""`timedelta` in place of seconds, and `keep_ttl=`."""

import ast
import asyncio
import inspect
import queue
from datetime import timedelta
from pathlib import Path

import pytest

import replidict
from replidict import LockLost, Options, ReplicatedDict, aio, testing
from replidict.testing import Cluster
from tests.support.clusters import emptied

MINUTE = timedelta(minutes=1)
MOMENT = timedelta(milliseconds=5)


@pytest.fixture
def d(dict_of_module):
    return emptied(dict_of_module)


def test_a_timedelta_is_accepted_for_seconds(tmp_path):
    """Options and methods that take a number of seconds also take a `timedelta`, with the same checks of its range."""
    options = Options(heartbeat=timedelta(milliseconds=50), durability="process")
    assert options == Options(heartbeat=0.05, durability="process")
    with ReplicatedDict(tmp_path / "d", timeout=MINUTE, options=options) as d:
        d.set("set", 1, ttl=MINUTE, timeout=MINUTE)
        d.set_many({"many": 1}, ttl=MINUTE)
        d.increment("increment", ttl=MINUTE)
        d.transact(lambda t: (t.set("t", 1, ttl=MINUTE), t.increment("u", ttl=MINUTE)), timeout=MINUTE)
        assert d.setdefault("expire", 1) and d.expire("expire", MINUTE)
        with d.lease(MINUTE) as lease, d.register("registered", 1, ttl=MINUTE), d.watch("none") as watch:
            d.set("leased", 1, lease=lease)
            assert all(0 < d.ttl(key) <= 61 for key in d) and len(d) == 8
            assert watch.next(MOMENT) is None and d.get("set", max_staleness=MINUTE) == 1
        with d.lock("l", ttl=MINUTE) as held, d.semaphore("s", 1, ttl=MINUTE):
            assert not held.lost.wait(MOMENT) and not d.semaphore("s", 1).acquire(timeout=MOMENT)
            with pytest.raises(ValueError, match="timeout=-1"):
                d.lock("other").acquire(timeout=timedelta(seconds=-1))
        jobs = d.queue("jobs/", ttl=MINUTE, time_limit=MINUTE)
        jobs.put(1, delay=MOMENT)
        jobs.get(timeout=MINUTE).give_back(MINUTE)
        with pytest.raises(queue.Empty):
            jobs.get(timeout=MOMENT)

        async def coroutine(a):
            await a.set("aio", 1, ttl=MINUTE, timeout=MINUTE)
            await a.queue("more/").put(1)
            lock = a.lock("l", ttl=MINUTE)
            assert await lock.acquire(timeout=MINUTE)
            await lock.release()
            async with a.lease(MINUTE), a.queue("more/").get(timeout=MINUTE) as job:
                assert not await job.wait_lost(MOMENT)

        asyncio.run(coroutine(d.aio))
        with pytest.raises(ValueError, match="ttl=0"):
            d.set("k", 1, ttl=timedelta(0))


def test_the_testing_helpers_accept_a_timedelta():
    async def workload(a, *_):
        await a.set("k", 1, timeout=MINUTE)

    assert testing.simulate(workload, seed=1, seconds=timedelta(seconds=1), faults=()).seconds == 1
    with testing.Cluster(1, timeout=MINUTE) as cluster:
        cluster[0].set("k", 1, ttl=MINUTE)
        cluster.clock.advance(2 * MINUTE)
        assert "k" not in cluster[0]


def test_no_public_method_is_annotated_to_take_only_a_float():
    """Every public parameter that takes seconds is annotated to accept a `timedelta`, not only a `float`."""
    classes = {each for module in (replidict, aio, testing) for each in vars(module).values() if inspect.isclass(each)}
    narrow = [
        f"{kind.__name__}.{name}({argument})"
        for kind in classes
        for name, method in inspect.getmembers(kind, inspect.isfunction)
        for argument, annotation in method.__annotations__.items()
        if not name.startswith("_") and argument != "return" and annotation in (float, float | None)
    ]
    assert narrow == ["Clock.wait(timeout)"]  # only the package calls it


def test_type_checkers_see_that_each_duration_of_the_options_may_be_a_timedelta():
    """The `__init__` that `Options` declares for type checkers has the same fields as the class, with `Seconds` in
    place of each `float`."""
    nodes = list(ast.walk(ast.parse(Path(replidict.options.__file__).read_text())))
    [kind] = [node for node in nodes if isinstance(node, ast.ClassDef)]
    fields = {node.target.id: ast.unparse(node.annotation) for node in kind.body if isinstance(node, ast.AnnAssign)}
    [init] = [node for node in nodes if isinstance(node, ast.FunctionDef) and node.name == "__init__"]
    declared = {each.arg: ast.unparse(each.annotation) for each in init.args.kwonlyargs}
    assert declared == {name: annotation.replace("float", "Seconds") for name, annotation in fields.items()}


WRITES = {
    "set": lambda d, **more: d.set("k", 2, **more),
    "set_if": lambda d, **more: d.set_if("k", 2, revision=d.versioned("k").revision, **more),
    "replace": lambda d, **more: d.replace("k", 2, revision=d.versioned("k").revision, **more),
    "compare_and_set": lambda d, **more: d.compare_and_set("k", 1.0, 2, **more),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_keep_ttl_keeps_the_deadline_or_the_lease(d, write):
    """A write with `keep_ttl=True` changes the value, but leaves the key's ttl or lease as it is."""
    d.set("k", 1, ttl=600)
    assert write(d, keep_ttl=True) and d["k"] == 2 and 0 < d.ttl("k") <= 601
    with d.lease(600) as lease:
        d.set("k", 1, lease=lease)
        assert asyncio.run(write(AsCoroutines(d), keep_ttl=True)) and d["k"] == 2
    assert "k" not in d

    # A fence is still checked, `ttl=` is refused, and a permanent key stays permanent.
    d["k"] = 1
    with d.lock("l") as held:
        pass
    with pytest.raises(LockLost):
        write(d, keep_ttl=True, fence=held)
    with pytest.raises(ValueError, match="leave out ttl="):
        write(d, keep_ttl=True, ttl=5)
    assert write(d, keep_ttl=True) and d.ttl("k") is None


class AsCoroutines:
    """The asyncio methods of a dict, except for `versioned`."""

    def __init__(self, d):
        self._aio = d.aio
        self.versioned = d.versioned

    def __getattr__(self, name):
        return getattr(self._aio, name)


def test_keep_ttl_does_not_bring_an_ended_key_back():
    """`keep_ttl=True` raises `KeyError` for a key that has expired, which it would otherwise store for ever."""
    with Cluster(1) as cluster:
        d = cluster[0]
        sessions = d.sub("sessions/")
        sessions.set("k", 1, ttl=60)
        assert sessions.set("k", 2, keep_ttl=True) == d.revision and sessions.ttl("k")
        cluster.clock.advance(61)
        for write in (
            lambda: sessions.set("k", 3, keep_ttl=True),
            lambda: d.sub("sessions/", type=int, keep_unknown=True).set("k", 3, keep_ttl=True),
            lambda: asyncio.run(sessions.aio.set("k", 3, keep_ttl=True)),
            lambda: sessions.transact(lambda t: t.set("k", 3, keep_ttl=True)),
        ):
            with pytest.raises(KeyError, match="'k'"):
                write()
        assert not d.snapshot(linearizable=True)


def test_keep_ttl_leaves_the_conditions_alone(d):
    """With `keep_ttl=True`, a conditional write whose condition is false still changes nothing."""
    revision = d.set_if("k", 1, revision=None, keep_ttl=True)
    assert not d.compare_and_set("k", 5, 2, keep_ttl=True) and not d.compare_and_set("absent", 1, 2, keep_ttl=True)
    assert not d.replace("k", 2, revision=revision + 1, keep_ttl=True)
    assert d.set_if("k", 2, revision=None, keep_ttl=True) is None and d.revision == revision


def test_keep_ttl_in_a_transaction_follows_its_own_writes(d):
    """In a transaction, `keep_ttl=True` keeps the ttl that the key has after the transaction's own earlier writes."""
    d.set_many({"kept": 1, "removed": 1, "replaced": 1}, ttl=600)
    with d.transaction() as t:
        del t["removed"]
        t["replaced"] = 2
        t.set("new", 2, ttl=600)
        for key in ("kept", "replaced", "new"):
            t.set(key, 3, keep_ttl=True)
        with pytest.raises(KeyError, match="removed"):
            t.set("removed", 3, keep_ttl=True)
    assert set(d.values()) == {3} and [key for key in d if d.ttl(key)] == ["kept", "new"]
