"""Adapters that connect with an access token."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing
from pathlib import Path

import pytest
import tooz
from apscheduler.schedulers.background import BackgroundScheduler
from celery import Celery
from limits import parse
from limits.strategies import STRATEGIES
from patroni.postgresql.mpp import get_mpp
from tooz import coordination

from replidict import AccessDenied
from replidict.contrib import django
from replidict.contrib.apscheduler import ReplidictJobStore
from replidict.contrib.cachelib import ReplidictCache
from replidict.contrib.celery import Scheduler
from replidict.contrib.key_value import ReplidictStore
from replidict.contrib.limits import ReplidictStorage
from replidict.contrib.opened import close_all
from replidict.contrib.patroni import ReplidictDCS
from replidict.contrib.patroni_config import Section
from tests.support.clusters import QUICK, cluster, wait_until
from tests.support.wire import SECRET

PAGE = Path(__file__).parents[2] / "docs" / "integrations.md"

KEYS = ["key", *("k" * (QUICK.max_key_bytes - less) for less in (0, 30))]
"""The second one is too long for the dict. The third one fits, but the key of its deadline doesn't."""


@pytest.fixture
def node(tmp_path):
    with cluster(tmp_path, 1, secret=SECRET, options=QUICK, timeout=60) as (node,):
        yield node
        close_all()


def use_django(**arguments):
    for options in ({}, {"pickle": True, "linearizable": False, "MAX_ENTRIES": 2}):
        cache = django.ReplidictCache("", {"OPTIONS": arguments | options})
        cache.validate_key = lambda key: None
        for key in KEYS:
            assert cache.add(key, 1, 600) and cache.touch(key, 700) and cache.incr(key) == cache.get(key) == 2
        cache.clear()


def use_cachelib(**arguments):
    for linearizable in (True, False):
        cache = ReplidictCache(**arguments, linearizable=linearizable)
        for key in KEYS:
            assert cache.set(key, 1, 600) and cache.inc(key) == cache.get(key) == 2
        assert cache.clear()


def use_limits(connect, token):
    storage, limit = ReplidictStorage(f"replidict://?connect={connect}&token={token}"), parse("1/day")
    assert storage.check() and token not in f"{storage!r} {storage._opener._source!r}"
    for strategy in STRATEGIES.values():
        assert all(strategy(storage).hit(limit, strategy.__name__, key) for key in KEYS)
    assert storage.reset()


def use_key_value(**arguments):
    async def main(store):
        for key in KEYS:
            await store.put(key, {"a": 1}, ttl=600)
            assert await store.get(key) == {"a": 1}
        assert len(await store.keys()) == len(KEYS) and await store.collections() and await store.destroy()

    asyncio.run(main(ReplidictStore(**arguments)))


def use_apscheduler(**arguments):
    scheduler = BackgroundScheduler(timezone="UTC")
    scheduler.add_jobstore(ReplidictJobStore(**arguments, leader="apscheduler/leader"))
    scheduler.start()
    try:
        scheduler.add_job("os:getpid", misfire_grace_time=None)
        wait_until(lambda: not scheduler.get_jobs(), "the job has run")
        scheduler.remove_all_jobs()
    finally:
        scheduler.shutdown()


def use_celery(**arguments):
    app = Celery("NAME", broker="memory://", set_as_current=False)
    app.conf.update(beat_replidict=arguments, beat_schedule={"often": {"task": "task", "schedule": 0.01}})
    beat = Scheduler(app)
    wait_until(lambda: beat.tick() >= 0 and beat.schedule["often"].total_run_count > 0, "the task was sent")
    assert arguments["token"] not in beat.info + app.bugreport()
    beat.close()


def use_tooz(connect, token):
    coordinator = coordination.get_coordinator(f"replidict://?connect={connect}&token={token}", b"me")
    coordinator.start()
    try:
        coordinator.join_group_create(b"group")
        coordinator.watch_elected_as_leader(b"group", lambda event: None)
        coordinator.run_elect_coordinator()
        with coordinator.get_lock(b"lock"):
            assert coordinator.get_members(b"group").get() == {coordinator.get_leader(b"group").get()} == {b"me"}
    finally:
        coordinator.stop()


def use_patroni(**arguments):
    general = {"scope": "SCOPE", "name": "a", "ttl": 600, "loop_wait": 60, "retry_timeout": 60}
    with closing(ReplidictDCS(general | arguments, get_mpp({}))) as dcs:
        assert dcs.initialize() and dcs.touch_member({"role": "primary"}) and dcs.attempt_to_acquire_leader()
        assert dcs.get_cluster().leader.name == "a" and dcs.watch(None, 60) and dcs.delete_cluster()


ADAPTERS = {
    "Django": use_django,
    "APScheduler": use_apscheduler,
    "Celery beat": use_celery,
    "cachelib": use_cachelib,
    "limits": use_limits,
    "py-key-value": use_key_value,
    "Patroni": use_patroni,
    "tooz": use_tooz,
}


@pytest.mark.parametrize("name", ADAPTERS)
def test_an_adapter_needs_only_the_prefixes_that_its_page_lists(node, name, caplog):
    """Nothing is refused to it, even with keys of any length."""
    section = PAGE.read_text().partition("## Give an adapter a token")[2].partition("\n## ")[0]
    rows = dict(re.findall(r"^\| (.+?) \| (`.*) \|$", section, re.MULTILINE))
    assert rows.keys() == ADAPTERS.keys()
    token = node.create_token("adapter", write=re.findall(r"`([\w./]+/)`", rows[name]))
    ADAPTERS[name](connect=node.status().address, token=token)
    assert "may not" not in caplog.text and token not in caplog.text


def test_adapters_with_different_tokens_share_nothing(node):
    """Each has its own dict, and so its own rights. Revoking one token doesn't affect the other."""
    address = node.status().address
    tokens = {name: node.create_token(name, write=[f"{name}/", f"replidict.expires/{name}/"]) for name in "ab"}
    a, b, wrong = (ReplidictCache(connect=address, token=tokens[x], prefix=f"{y}/") for x, y in ("aa", "bb", "ba"))
    assert a.set("key", 1) and b.set("key", 2) and a._open() is not b._open() is wrong._open()
    with pytest.raises(AccessDenied, match="'b' may not read"):
        wrong.get("key")
    node.revoke_token("a")
    with pytest.raises(AccessDenied):
        a.set("key", 3)
    assert b.get("key") == 2


def test_a_token_in_the_wrong_place(tmp_path):
    """It is refused where it would restrict nothing, and the error doesn't show it."""
    for make in (ReplidictCache, ReplidictJobStore):
        with pytest.raises(TypeError, match="token= goes with connect=: a process"):
            make(path=tmp_path, token="rdt_secret")
    ReplidictCache(path=tmp_path, token=None)  # as from `os.environ.get`
    with pytest.raises(ValueError, match="a token is for a client"):
        Section(data_dir="data", address="a:1", peers=[], token="rdt_secret").arguments()
    with pytest.raises(tooz.ToozError, match=r"^replidict://host:7000: give"):
        coordination.get_coordinator("replidict://rdt_secret@host:7000", b"me").start()
