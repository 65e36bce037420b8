"""What adapters copy."""

import asyncio

import pytest
from celery import Celery
from limits.storage import storage_from_string
from prometheus_client import CollectorRegistry
from tooz import coordination

from replidict import NotCommitted, ReplicatedDict, ReplidictError
from replidict.contrib import django, opened
from replidict.contrib.apscheduler import ReplidictJobStore
from replidict.contrib.cachelib import ReplidictCache
from replidict.contrib.celery import Scheduler
from replidict.contrib.key_value import ReplidictStore
from replidict.contrib.limits import AsyncReplidictStorage, ReplidictStorage
from replidict.contrib.prometheus import Collector
from replidict.testing import fail_next, steal_lock
from tests.support.adapters import close_dicts as close_dicts
from tests.support.adapters import django_cache
from tests.support.clusters import QUICK, free_addresses, wait_until
from tests.support.internals import copy_of


@pytest.fixture
def address():
    return free_addresses(1)[0]


@pytest.fixture
def node(tmp_path, address):
    with ReplicatedDict(tmp_path / "node", address=address, options=QUICK, timeout=60) as node:
        assert node.wait_ready(60)
        yield node
        opened.close_all()


@pytest.fixture
def d(node, address):
    with ReplicatedDict.connect(address, copy=False, timeout=60) as d:
        yield d


def of_celery(**arguments):
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.beat_replidict = arguments
    return Scheduler(app)._dict()


def of_tooz(**arguments):
    coordinator = coordination.get_coordinator("replidict://", b"me", **arguments)
    coordinator._start()
    return coordinator._dict


CACHES = {
    "django.cache/": lambda **arguments: django.ReplidictCache("", {"OPTIONS": arguments})._dict,
    "cachelib/": lambda **arguments: ReplidictCache(**arguments)._opener(),
    "key_value/": lambda **arguments: ReplidictStore(**arguments)._opener(),
    "limits/": lambda **arguments: ReplidictStorage(**arguments)._opener(),
}
OTHERS = {
    ("apscheduler/",): lambda **arguments: ReplidictJobStore(**arguments)._d,
    ("celery/shop/",): of_celery,
    ("tooz/",): of_tooz,
}


def prefixes_copied_by(make, **arguments):
    """Create an adapter, and return the prefixes that its dict copies. None means all keys."""
    with make(**arguments) as d:
        opened.close_all()
        return copy_of(d).prefixes


def test_what_each_adapter_copies(node, address):
    """By default, caches copy nothing, and with `linearizable=False` only their own prefixes. The other adapters copy
    their own prefix."""
    for prefix, make in CACHES.items():
        assert prefixes_copied_by(make, connect=address) == ()
        assert set(prefixes_copied_by(make, connect=address, linearizable=False)) == {
            prefix,
            f"replidict.expires/{prefix}",
        }
    for prefixes, make in OTHERS.items():
        assert prefixes_copied_by(make, connect=address) == prefixes


@pytest.mark.parametrize(("copy", "prefixes"), [(True, None), (False, ()), (["a/", "b/"], ("a/", "b/"))])
def test_every_adapter_accepts_copy(node, address, copy, prefixes):
    for make in (CACHES | OTHERS).values():
        assert prefixes_copied_by(make, connect=address, copy=copy) == prefixes


@pytest.mark.parametrize(("text", "prefixes"), [("true", None), ("False", ()), ("a/,b/", ("a/", "b/"))])
def test_copy_in_a_uri(node, address, text, prefixes):
    assert prefixes_copied_by(storage_from_string(f"replidict://?connect={address}&copy={text}")._open) == prefixes


@pytest.mark.parametrize("make", [CACHES["cachelib/"], OTHERS["apscheduler/",]])
def test_an_embedded_node_has_everything(tmp_path, make):
    """An adapter that runs the node itself has all keys, even with `copy=False`. An invalid `copy` is still refused."""
    assert prefixes_copied_by(make, path=tmp_path, share=False, options=QUICK, copy=False) is None
    with pytest.raises(ValueError, match="copy=1"):
        make(path=tmp_path, share=False, copy=1)


def test_a_shared_dict_copies_what_any_adapter_needs(node, address, monkeypatch):
    """The dict that adapters share copies the prefixes of all of them. If an adapter is created later, the dict is
    replaced by one that also copies its prefix. Local reads then work during an outage."""
    monkeypatch.setattr(opened, "GRACE", 0)
    sessions = ReplidictCache(connect=address)
    pages = ReplidictCache(connect=address, prefix="p/", linearizable=False)
    sessions.set("session", 1)
    first = sessions._opener()
    pages.set("page", 2)
    assert pages._opener() is first
    late = ReplidictCache(connect=address, prefix="late/", linearizable=False)
    late.set("page", 3)
    assert sessions._opener() is late._opener() is not first and sessions.get("session") == 1
    wait_until(lambda: first.status().role == "stopped" and not opened._replaced, "the first dict is closed and freed")
    node.close()
    assert (pages.get("page"), late.get("page")) == (2, 3)


def test_a_cache_for_each_customer_does_not_open_a_connection_for_each(node, address):
    """With many caches that copy different prefixes, the shared dict is replaced only `REPLACEMENTS` times, not once
    for each."""
    dicts = []
    for customer in range(10):
        cache = ReplidictCache(connect=address, prefix=f"{customer}/", linearizable=False)
        cache.set("page", customer)
        dicts.append(cache._opener())
    assert len({*map(id, dicts)}) == 1 + opened.REPLACEMENTS and cache.get("page") == 9


def test_writes_that_read_first_are_not_committed_in_an_outage(node, address):
    """During an outage, cache and rate-limit writes that have to read first raise `NotCommitted` like other writes, so
    that a program knows that it may repeat them."""
    with ReplicatedDict.connect(address, copy=False, timeout=60) as d:
        cache = django_cache(d, MAX_ENTRIES=10)
        limit, awaited = (storage(d=d, timeout=0.01) for storage in (ReplidictStorage, AsyncReplidictStorage))
        node.close()
        d._core.timeout = 0.01
        copy_of(d).timeout = 0.01
        for write in (
            lambda: cache.set("k", 1),
            lambda: cache.add("k", 1),
            lambda: cache.incr("k"),
            lambda: limit.incr("k", 60),
            lambda: limit.acquire_entry("k", 5, 60),
            lambda: limit.acquire_sliding_window_entry("k", 5, 60),
            lambda: asyncio.run(awaited.acquire_entry("k", 5, 60)),
            lambda: asyncio.run(awaited.acquire_sliding_window_entry("k", 5, 60)),
        ):
            with pytest.raises(NotCommitted):
                write()


def test_an_adapter_that_is_created_in_an_outage_disturbs_no_other(node, address):
    """If a cache is created during an outage and can't connect, an existing cache still reads from its local copy."""
    pages = ReplidictCache(connect=address, linearizable=False, timeout=2)
    pages.set("page", 1)
    node.close()
    with pytest.raises(ReplidictError):
        ReplidictCache(connect=address, prefix="late/", linearizable=False, timeout=2).get("page")
    assert pages.get("page") == 1


def test_very_many_keys_and_large_values(d):
    """With `copy=False`, a cache can set and get thousands of keys and several large values in one call."""
    cache = ReplidictCache(d)
    values = {f"{number:0200}": number for number in range(3000)}
    values |= {f"large {number}": "x" * 2**21 for number in range(4)}
    cache.set_many(values)
    assert cache.get_many(*values) == list(values.values())


def test_the_collector_asks_the_node_but_never_blocks_a_loop(node, d, monkeypatch):
    """With `copy=False`, the Prometheus collector asks the node for the queues' counts. In an event loop it doesn't
    wait for the answer, but uses the last one."""
    d.queue("mail/").put("hello")

    def registry_of(d):
        (registry := CollectorRegistry()).register(Collector(d))
        return registry

    def waiting(registry):
        return registry.get_sample_value("replidict_jobs", {"queue": "mail/", "state": "waiting"})

    async def in_a_loop(registry):
        return waiting(registry)

    with monkeypatch.context() as patch:
        patch.setattr("replidict.contrib.prometheus.QUEUES_TIMEOUT", 60.0)  # for a busy machine
        registry = registry_of(d)
        of_aio = registry_of(d.aio)
        assert waiting(registry) == registry.get_sample_value("replidict_keys") == 1
        wait_until(lambda: asyncio.run(in_a_loop(of_aio)) == 1, "a scrape has the counts")
    node.close()
    assert asyncio.run(in_a_loop(of_aio)) == 1  # without asking


def test_the_helpers_for_tests_need_no_copy(d):
    """`fail_next` and `steal_lock` work with a dict that is connected with `copy=False`."""
    fail_next(d, NotCommitted)
    with pytest.raises(NotCommitted):
        d["key"] = 1
    lock = d.lock("report")
    assert lock.acquire() and steal_lock(d, "report") == 1 and lock.held.lost.wait(60)
