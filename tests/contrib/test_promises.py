"""What users get from their libraries' own backends: current reads, keys of any length, and timeouts that hold."""

import asyncio
import datetime as dt
import inspect
import math
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from decimal import Decimal
from functools import partial

import limits.aio.strategies
import limits.strategies
import pytest
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.schedulers.base import STATE_PAUSED
from asgiref.sync import async_to_sync
from limits.limits import RateLimitItemPerYear

from replidict import AccessDenied, Archive, NotCommitted, Options, ReadTimeout, ReplicatedDict
from replidict.contrib.apscheduler import ReplidictJobStore
from replidict.contrib.cachelib import ReplidictCache
from replidict.contrib.key_value import ReplidictStore
from replidict.contrib.limits import AsyncReplidictStorage, ReplidictStorage
from replidict.contrib.old_deadlines import DEADLINES
from replidict.testing import Cluster
from replidict.testing.cluster import free_addresses
from tests.support.adapters import django_cache, key_value_cache
from tests.support.adapters import downtime as downtime
from tests.support.clusters import QUICK, alone, set_timeout
from tests.support.command import stdout_of
from tests.support.error_reports import MARKER, OTHERS, leaks_of
from tests.support.internals import copy_of
from tests.support.wire import SECRET

pytestmark = pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")

STRATEGIES = ["FixedWindowRateLimiter", "MovingWindowRateLimiter", "SlidingWindowCounterRateLimiter"]
ONCE = RateLimitItemPerYear(1)


@pytest.fixture(params=["own", pytest.param("connected-none", marks=pytest.mark.exhaustive)])
def replidict_dict(tmp_path, request):
    """The promises hold with a copy and without one."""
    with alone(tmp_path / "d", request.param, options=QUICK, timeout=60) as d:
        yield d


def run_if_coroutine(found):
    return asyncio.run(found) if inspect.iscoroutine(found) else found


def limiters(d, **arguments):
    """A rate limiter for each strategy, for threads and for coroutines. Each has its own keys."""
    kinds = (limits.strategies, ReplidictStorage), (limits.aio.strategies, AsyncReplidictStorage)
    return {
        f"{storage.__name__} {name}": getattr(module, name)(storage(d=d, prefix=f"{storage.__name__}/", **arguments))
        for module, storage in kinds
        for name in STRATEGIES
    }


def scheduler_on(d):
    """A scheduler that runs no jobs and has no thread."""
    scheduler = BackgroundScheduler(timezone="UTC")
    scheduler.state = STATE_PAUSED
    store = ReplidictJobStore(d)
    scheduler.wakeup = lambda *_: None
    store.start = scheduler.wakeup
    scheduler.add_jobstore(store)
    return scheduler


each_cache = pytest.mark.parametrize("cache_in", [django_cache, ReplidictCache, key_value_cache])
django_and_cachelib = pytest.mark.parametrize("cache_in", [django_cache, ReplidictCache])


# -- reads ------------------------------------------------------------------------------------------------------------


def write_everywhere(d):
    for cache in (django_cache(d), ReplidictCache(d), key_value_cache(d)):
        cache.set("new", 1, 600)
    for limiter in limiters(d, timeout=30).values():
        assert run_if_coroutine(limiter.hit(ONCE))
    scheduler_on(d).add_job("os:getpid", "interval", hours=1, id="new")


def reads_of(d, **arguments):
    """All reads that can be made local. Each returns whether it sees the effects of `write_everywhere`."""
    django = django_cache(d, **arguments)
    cachelib = ReplidictCache(d, **arguments)
    store = partial(ReplidictStore, d, **arguments)  # a store belongs to one event loop at a time
    reads = {
        "django get": lambda: django.get("new"),
        "django get_many": lambda: django.get_many(["new"]),
        "django aget_many": lambda: async_to_sync(django.aget_many)(["new"]),
        "django has_key": lambda: django.has_key("new"),
        "cachelib get": lambda: cachelib.get("new"),
        "cachelib has": lambda: cachelib.has("new"),
        "key_value get": lambda: asyncio.run(store().get("new")),
        "key_value keys": lambda: asyncio.run(store().keys()),
        "key_value collections": lambda: asyncio.run(store().collections()),
    }
    for name, limiter in limiters(d, timeout=30, **arguments).items():
        reads[f"{name} test"] = lambda limiter=limiter: not run_if_coroutine(limiter.test(ONCE))
        if "Fixed" in name:
            reads[f"{name} expiry"] = lambda of=limiter.storage: (
                run_if_coroutine(of.get_expiry(ONCE.key_for())) > time.time() + 9
            )
    return reads


@pytest.mark.parametrize("connects", [False, True], ids=["member", "without a copy"])
def test_reads_see_what_has_returned_anywhere(connects):
    """On a node that lags behind, every read waits for the writes that have returned elsewhere."""
    with Cluster(3, timeout=30) as cluster, ExitStack() as stack:
        d = cluster[0]
        if connects:
            d = stack.enter_context(ReplicatedDict.connect(d.status().address, copy=False, timeout=30))
        cluster.partition({0}, {1, 2})
        write_everywhere(cluster[1])
        reads = reads_of(d) | {
            "django add": lambda: not django_cache(d).add("new", 2, 0),
            "django incr": lambda: django_cache(d).incr("new", 0),
            "django touch": lambda: django_cache(d).touch("new", 600),
            "apscheduler get_job": lambda: scheduler_on(d).get_job("new"),
            "apscheduler get_jobs": lambda: scheduler_on(d).get_jobs(),
            "apscheduler next run": lambda: ReplidictJobStore(d).get_next_run_time(),
        }
        with ThreadPoolExecutor(len(reads)) as pool:
            running = {name: pool.submit(read) for name, read in reads.items()}
            wait(running.values(), timeout=0.3)  # a read that doesn't wait uses the stale copy now
            cluster.heal()
        assert [name for name, read in running.items() if read.exception() or not read.result()] == []


def test_local_reads_are_an_option(replidict_cluster):
    """With `linearizable=False`, reads need no majority."""
    write_everywhere(replidict_cluster[0])
    replidict_cluster.partition({0}, {1, 2})
    assert [name for name, read in reads_of(replidict_cluster[0], linearizable=False).items() if not read()] == []


@pytest.fixture
def uncopied():
    """A node, and a process that is connected to it and copies nothing."""
    with Cluster(1) as cluster, ReplicatedDict.connect(cluster[0].status().address, copy=False, timeout=60) as d:
        yield cluster[0], d


def test_each_read_is_one_request(uncopied, monkeypatch):
    """With `copy=False`, each read of an adapter sends exactly one linearizable request, however many keys and
    deadlines it needs."""
    _, d = uncopied
    write_everywhere(d)
    asked = []
    submit = copy_of(d).reads.submit
    monkeypatch.setattr(copy_of(d).reads, "submit", lambda read: asked.append(read) or submit(read))
    names = ["new", *map(str, range(100)), "x" * 200]
    reads = reads_of(d) | {
        "django many": lambda: django_cache(d).get_many(names) == {"new": 1},
        "cachelib many": lambda: ReplidictCache(d).get_many(*names)[0],
        "key_value many": lambda: asyncio.run(ReplidictStore(d).get_many(names))[0],
    }
    for name, read in reads.items():
        asked.clear()
        assert read(), name
        assert len(asked) == 1 and asked[0].linearizable, name


def test_an_outage_delays_a_request_only_for_the_timeout_of_the_limits(uncopied):
    """During an outage, a rate limiter fails after its own short timeout, not after the dict's timeout of a minute."""
    node, d = uncopied
    node.close()
    started = time.monotonic()
    for name, limiter in limiters(d, timeout=0.05).items():
        with pytest.raises(NotCommitted if "Fixed" in name else (NotCommitted, ReadTimeout)):
            run_if_coroutine(limiter.hit(ONCE))
        with pytest.raises(ReadTimeout):
            run_if_coroutine(limiter.test(ONCE))
    assert time.monotonic() - started < 30


def test_error_reports_have_no_other_entries(tmp_path):
    """Sentry's report of a call that fails in an outage has only what that call has asked for."""
    with Cluster(2) as cluster:
        d = cluster[0]
        d.update(OTHERS)
        for cache_in in django_cache, ReplidictCache, key_value_cache:
            cache_in(d).set(MARKER, MARKER, 600)
        cluster.kill(1)
        set_timeout(d, 0.02)
        calls = []
        for cache in django_cache(d), ReplidictCache(d), key_value_cache(d):
            calls += [partial(cache.get, "key"), partial(cache.set, "key", 1, 600), partial(cache.delete, "key")]
        for limiter in limiters(d, timeout=0.02).values():
            calls.append(lambda limiter=limiter: run_if_coroutine(limiter.hit(ONCE)))
        calls.append(partial(scheduler_on(d).add_job, "os:getpid", "interval", hours=1))
        for call in calls:
            assert not leaks_of(call), call


# -- keys -------------------------------------------------------------------------------------------------------------


@pytest.fixture
def narrow(tmp_path):
    """A dict that has keys of up to 300 bytes."""
    with ReplicatedDict(tmp_path / "narrow", options=Options(durability="process", max_key_bytes=300)) as d:
        yield d


LONG = ["x" * length for length in range(230, 302, 7)] + ["ü" * 150, "\ud800" * 150, "x" * 70_000, "x" * 70_000 + "y"]


@each_cache
def test_caches_take_keys_of_any_length(cache_in, narrow):
    """Keys just below, at and far above the dict's limit all work, and stay distinct."""
    cache = cache_in(narrow)
    for number, key in enumerate(LONG):
        cache.set(key, number, 600)
    assert [cache.get(key) for key in LONG] == list(range(len(LONG)))
    assert all(cache.delete(key) for key in LONG)
    assert list(narrow) == []


def test_a_key_that_fits_is_stored_as_it_is(narrow):
    """A cache key that just fits the dict's limit is stored unchanged, so that entries of earlier releases are still
    found."""
    key = "x" * (300 - 3 - len("cachelib/plain/"))
    narrow[f"cachelib/plain/{key}"] = 1
    assert ReplidictCache(narrow).get(key) == 1


def test_limits_take_names_of_any_length(narrow):
    """A very long name is limited like any other, in each kind of window."""
    for limiter in limiters(narrow, timeout=30).values():
        for name in LONG[::2]:
            assert [run_if_coroutine(limiter.hit(ONCE, name)) for _ in range(2)] == [True, False]
            assert not run_if_coroutine(limiter.test(ONCE, name))
            run_if_coroutine(limiter.clear(ONCE, name))
    assert list(narrow) == []


def test_collections_and_jobs_take_names_of_any_length(narrow):
    """A collection of py-key-value and a job of APScheduler may have very long names, too."""
    store = ReplidictStore(narrow)
    scheduler = scheduler_on(narrow)
    for name in LONG:
        asyncio.run(store.put(name, {}, collection=name))
        assert asyncio.run(store.get(name, collection=name)) == {}
        scheduler.add_job("os:getpid", "interval", hours=1, id=name)
        scheduler.modify_job(name, name="changed")
        assert [(job.id, job.name) for job in scheduler.get_jobs()] == [(name, "changed")]
        scheduler.remove_job(name)


# -- timeouts ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cache_in", "over", "lasting"),
    [
        (ReplidictCache, [-1, -(10**400), dt.timedelta(seconds=-5)], [0, 10**400, dt.timedelta.max]),
        (django_cache, [0, -1, -math.inf, "0"], [None, math.inf, 10**400, Decimal("600.5"), "600"]),
    ],
)
def test_caches_take_every_timeout(cache_in, over, lasting, replidict_dict):
    """A cache accepts every timeout that its library allows. One that has already expired removes the old value and
    stores nothing, and none is too long."""
    cache = cache_in(replidict_dict)
    for timeout in over:
        cache.set("key", "old")
        assert not cache.add("key", "new", timeout)
        cache.set("key", "new", timeout)
        assert cache.add("key", "new", timeout) and cache.get("key") is None
    for timeout in lasting:
        cache.set("key", repr(timeout), timeout)
        assert cache.get("key") == repr(timeout)


def test_timeouts_that_are_over_at_once(replidict_dict):
    """Counters and stores accept a timeout that is over before the write is made."""
    assert ReplidictCache(replidict_dict, default_timeout=-1).inc("visits") == 1
    assert ReplidictStorage(d=replidict_dict).incr("alice", 0) == 1
    cache = key_value_cache(replidict_dict)
    cache.set("key", 1, 1e-9)
    assert cache.get("key") is None


@each_cache
def test_no_entry_outlives_its_timeout(cache_in, replidict_dict, downtime):
    """After downtime, only the entries whose timeout is over are gone, however large they are."""
    cache = cache_in(replidict_dict)
    cache.set("lasting", 1, 600)
    for key, value, timeout in (("over", 1, 600), ("large", "x" * 2**21, 600), ("lasting", 2, 7200)):
        cache.set(key, value, timeout)
    downtime(3600)
    assert [cache.get(key) is not None for key in ("over", "large", "lasting")] == [False, False, True]
    assert (cache.delete("over"), cache.delete("lasting")) == (False, True)
    cache.clear()
    assert list(replidict_dict) == []


@django_and_cachelib
def test_an_overdue_entry_can_be_added_again(cache_in, replidict_dict, downtime):
    """`add` treats an entry whose timeout passed during downtime as absent, and its own entry expires likewise."""
    cache = cache_in(replidict_dict)
    for value in (1, 2):
        assert cache.add("lock", value, 600) and not cache.add("lock", 3, 600) and cache.get("lock") == value
        downtime(3600)
    assert cache.get("lock") is None


def test_django_revives_no_overdue_entry(replidict_dict, downtime):
    """`touch` and `incr` don't find an overdue entry. Before that, `touch` moves its deadline, and `incr` keeps it."""
    cache = django_cache(replidict_dict)
    cache.set_many({"counted": 1, "extended": 1, "permanent": 1}, 600)
    cache.set("shortened", 1, 7200)
    assert cache.touch("extended", 7200) and cache.touch("permanent", None) and cache.touch("shortened", 600)
    assert cache.incr("counted") == 2
    downtime(3600)
    assert list(cache.get_many(["counted", "extended", "permanent", "shortened"])) == ["extended", "permanent"]
    assert not cache.has_key("counted") and not cache.touch("counted")
    with pytest.raises(ValueError, match="not found"):
        cache.incr("counted")


def test_counters_start_again_after_downtime(replidict_dict, downtime):
    """A counter or a fixed window whose time passed during downtime starts again from 0."""
    cache = ReplidictCache(replidict_dict, default_timeout=600)
    storages = ReplidictStorage(d=replidict_dict), AsyncReplidictStorage(d=replidict_dict, prefix="aio/")
    for _ in range(2):
        assert [cache.inc("visits") for _ in range(2)] == [1, 2]
        for storage in storages:
            assert run_if_coroutine(storage.get("alice")) == 0
            assert [run_if_coroutine(storage.incr("alice", 600)) for _ in range(2)] == [1, 2]
        downtime(3600)


def test_key_value_lists_no_overdue_entry(replidict_dict, downtime):
    """py-key-value's listings and `ttl` use the wall clock, so an entry that expired during downtime is not listed. The
    keys that hold deadlines never appear."""
    store = ReplidictStore(replidict_dict, prefix="")
    asyncio.run(store.put("over", {}, collection="a", ttl=600))
    asyncio.run(store.put("lasting", {}, collection="b", ttl=7200))
    downtime(3600)
    assert asyncio.run(store.collections()) == ["b"] and asyncio.run(store.keys("a")) == []
    assert asyncio.run(store.ttl("lasting", collection="b"))[1] <= 3601


# -- one key for each entry -------------------------------------------------------------------------------------------


def test_an_entry_is_one_key_and_one_write(d, downtime, monkeypatch):
    """Each `set`, `touch` and `add` of a cache entry is a single write to a single key, even if `add` replaces an
    overdue entry."""
    cache = django_cache(d)
    writes = []
    monkeypatch.setattr(copy_of(d).proposals, "intercept", writes.append)
    cache.set("k", 1, 600)
    assert cache.touch("k", 900)
    downtime(3600)
    assert cache.add("k", 2, 600) and cache.get("k") == 2
    assert (len(writes), len(d)) == (3, 1)


@pytest.mark.parametrize("copy", [False, True])
def test_a_token_needs_only_the_adapter_s_prefix(tmp_path, copy, downtime):
    """A token needs only each adapter's own prefix, with or without a copy. Only an entry in the older format, whose
    deadline may be in a second key, needs more."""
    own = ["django.cache/", "cachelib/", "key_value/", "apscheduler/", "ReplidictStorage/", "AsyncReplidictStorage/"]
    with ReplicatedDict(tmp_path, address=free_addresses(1)[0], secret=SECRET, timeout=60) as node:
        token = node.create_token("app", write=own)
        with ReplicatedDict.connect(node.status().address, token=token, copy=copy, timeout=60) as d:
            write_everywhere(d)
            assert [name for name, read in reads_of(d).items() if not read()] == []
            caches = [django_cache(d), ReplidictCache(d), key_value_cache(d)]
            assert caches[0].touch("new", 7200) and not caches[0].add("new", 2)

            # Only Django's entry was extended, so it alone is left after an hour.
            downtime(3600)
            assert [cache.get("new") for cache in caches] == [1, None, None]
            for cache in caches:
                cache.delete("new")
                cache.clear()

            # A key with a plain ttl is an entry in the older format.
            node.set("django.cache/:1:old", 1, ttl=600)
            with pytest.raises(AccessDenied, match=DEADLINES):
                caches[0].get("old")


def test_a_deadline_survives_export_and_import(uncopied, downtime):
    """A cache entry keeps its deadline through `export` and `import`, so importing it later doesn't prolong it."""
    node, d = uncopied
    cache = django_cache(d)
    cache.set("k", 1, 600)
    exported = stdout_of(node, "export")
    cache.clear()
    downtime(300)
    stdout_of(node, "import", "-", given=exported.encode())
    assert cache.get("k") == 1 and node.ttl("django.cache/:1:k") <= 301
    downtime(301)
    assert cache.get("k") is None


def test_a_deadline_survives_revert(d, tmp_path, downtime):
    """`revert` restores a cache entry's deadline, even if nothing else about the entry has changed."""
    cache = django_cache(d)
    cache.set_many({"deleted": 1, "undated": 1}, 600)
    past = Archive(tmp_path / "d").at()
    cache.delete("deleted")

    # `expire` gives the key a plain ttl, which drops its wall-clock deadline.
    d.expire("django.cache/:1:undated", 600)

    # The result counts the keys that were added, changed and deleted.
    assert d.revert(past) == (1, 1, 0) and len(cache.get_many(["deleted", "undated"])) == 2
    downtime(3600)
    assert cache.get_many(["deleted", "undated"]) == {}
