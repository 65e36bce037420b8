"""Adapters that connect to a cluster instead of opening a directory."""

import asyncio
from contextlib import ExitStack, suppress

import pytest
import tooz
from apscheduler.schedulers.background import BackgroundScheduler
from celery import Celery
from django.core.exceptions import ImproperlyConfigured
from limits.errors import ConfigurationError
from limits.storage import storage_from_string
from tooz import coordination

from replidict import ReplicatedDict, ReplidictError
from replidict.contrib import django
from replidict.contrib.apscheduler import ReplidictJobStore
from replidict.contrib.cachelib import ReplidictCache
from replidict.contrib.celery import Scheduler
from replidict.contrib.key_value import ReplidictStore
from replidict.contrib.limits import ReplidictStorage
from replidict.contrib.opened import close_all
from tests.support.adapters import close_dicts as close_dicts
from tests.support.clusters import QUICK, free_addresses, wait_until
from tests.support.wire import SECRET

pytestmark = pytest.mark.slow


@pytest.fixture
def d(tmp_path, monkeypatch):
    """A node with a secret. The adapters must create no file."""
    (here := tmp_path / "here").mkdir()
    monkeypatch.chdir(here)
    with ReplicatedDict(tmp_path / "d", address=free_addresses(1)[0], secret=SECRET, options=QUICK) as opened:
        assert opened.wait_ready(60)
        yield opened
        close_all()
    assert not list(here.iterdir())


def prefixes(d):
    d.barrier()
    return {key.partition("/")[0] for key in d}


def test_caches_and_limits_share_one_connection(d):
    """Adapters with the same `connect` addresses share one dict, whether those come as a string, a list or a URL. The
    first address may be unreachable."""
    addresses = [free_addresses(1)[0], d.status().address]
    joined = ",".join(addresses)
    for_django = django.ReplidictCache("", {"OPTIONS": {"connect": addresses, "secret": SECRET}})
    cache = ReplidictCache(connect=joined, secret=SECRET)
    store = ReplidictStore(connect=tuple(addresses), secret=SECRET)
    storage = storage_from_string(f"replidict://?connect={joined}", secret=SECRET)
    in_a_loop = storage_from_string(f"async+replidict://?connect={joined}", secret=SECRET)

    async def main():
        await store.put("key", {"a": 1})
        return await store.get("key"), await in_a_loop.incr("key", 60)

    for_django.set("key", 1)
    cache.set("key", 2)
    assert (for_django.get("key"), cache.get("key"), storage.incr("key", 60)) == (1, 2, 1)
    assert asyncio.run(main()) == ({"a": 1}, 2)
    assert prefixes(d) >= {"django.cache", "cachelib", "key_value", "limits"}
    assert for_django._dict is cache._opener() is store._opener() is storage._opener()
    assert len(d.members()) == 1


def test_tooz(d):
    """A tooz coordinator with `connect=` in its URL keeps its groups and locks in that cluster."""
    coordinator = coordination.get_coordinator(f"replidict://?connect={d.status().address}", b"me", secret=SECRET)
    coordinator.start()
    try:
        coordinator.join_group_create(b"group")
        with coordinator.get_lock(b"lock"):
            assert prefixes(d) == {"tooz"} and len(d.locks()) == 1
    finally:
        coordinator.stop()


def test_apscheduler(d):
    """A job store connects, and connects again when its scheduler is restarted."""
    store = ReplidictJobStore(connect=d.status().address, secret=SECRET)
    for number in range(2):
        scheduler = BackgroundScheduler(timezone="UTC", jobstores={"default": store})
        scheduler.start(paused=True)
        scheduler.add_job("os:getpid", "interval", hours=1, id=str(number))
        scheduler.shutdown()
    assert sorted(d.sub("apscheduler/")) == ["0", "1"]


def test_an_adapter_connects_on_first_use(tmp_path):
    """An application starts while the cluster is down, and its cache works once the cluster is up."""
    (address,) = free_addresses(1)
    cache = ReplidictCache(connect=address, timeout=3.0)
    with pytest.raises(ReplidictError):
        cache.get("key")
    with ReplicatedDict(tmp_path, address=address, options=QUICK) as d:
        assert d.wait_ready(60) and cache.set("key", 1)
        close_all()


def test_every_adapter_follows_a_cluster_that_was_created_again(tmp_path, monkeypatch):
    """If the cluster is replaced by a new one at the same address, as after a restore, every adapter object reconnects
    and works again. None blocks an event loop while it connects."""
    (address,) = free_addresses(1)
    real_connect = ReplicatedDict.connect

    def connect(*args, **options):
        assert asyncio._get_running_loop() is None
        return real_connect(*args, **options)

    monkeypatch.setattr(ReplicatedDict, "connect", connect)
    # Each has a dict of its own, because their lists of addresses differ.
    in_a_loop = storage_from_string(f"async+replidict://?connect={address}")
    store = ReplidictStore(connect=[address] * 2)
    cache = ReplidictCache(connect=[address] * 3)
    app = Celery("shop", broker="memory://", set_as_current=False)
    app.conf.beat_replidict = {"connect": [address] * 4, "ttl": 2}
    beat = Scheduler(app)
    coordinator = coordination.get_coordinator(f"replidict://?connect={address}", b"me")
    scheduler = BackgroundScheduler(timezone="UTC")

    def all_work(d):
        """Use every adapter once, and return whether all of them have left their keys or locks in `d`."""
        beat.tick()
        with suppress(ReplidictError, tooz.ToozError):
            asyncio.run(in_a_loop.incr("key", 60))
            asyncio.run(store.put("key", {}))
            cache.set("key", 1)
            coordinator.heartbeat()
            with lock:
                return (
                    prefixes(d) >= {"limits", "key_value", "cachelib", "celery"}
                    and "tooz/members/group/me" in d
                    and d.leader("jobs") is not None
                )
        return False

    with ExitStack() as stack:
        with ReplicatedDict(tmp_path / "first", address=address, options=QUICK) as d:
            scheduler.add_jobstore(ReplidictJobStore(connect=address, leader="jobs"))
            scheduler.start()
            stack.callback(scheduler.shutdown)
            coordinator.start()
            stack.callback(coordinator.stop)
            coordinator.join_group_create(b"group")
            lock = coordinator.get_lock(b"lock")
            wait_until(lambda: all_work(d), "all adapters work")

        # A new, empty cluster takes over the address.
        d = ReplicatedDict(tmp_path / "second", address=address, options=QUICK)
        stack.enter_context(d)
        stack.callback(close_all)
        wait_until(lambda: all_work(d), "all adapters work again")
        scheduler.add_job("os:getpid")
        wait_until(lambda: not scheduler.get_jobs(), "the job has run")


def test_connect_excludes_a_directory(tmp_path):
    """A directory, or an argument that only a member has, is refused together with `connect`."""
    (address,) = free_addresses(1)
    for make in (ReplidictCache, ReplidictStore, ReplidictJobStore):
        with pytest.raises(TypeError, match="not both"):
            make(path=tmp_path, connect=address)
        with pytest.raises(TypeError, match="peers"):
            make(connect=address, peers=[address])
    with pytest.raises(ImproperlyConfigured, match="not both"):
        django.ReplidictCache(tmp_path, {"OPTIONS": {"connect": address}})
    with pytest.raises(ConfigurationError, match="one of these"):
        ReplidictStorage(f"replidict://{tmp_path}?connect={address}")
