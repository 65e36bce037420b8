"""Adapters that connect with an access token."""

import asyncio
import re
import traceback
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest
import tooz
from apscheduler.schedulers.background import BackgroundScheduler
from celery import Celery
from limits import parse
from limits.strategies import STRATEGIES
from patroni.postgresql.mpp import get_mpp
from tooz import coordination

from replidict import AccessDenied, ReplicatedDict, ReplidictError
from replidict.contrib import django, flask_caching
from replidict.contrib.apscheduler import ReplidictJobStore
from replidict.contrib.cachelib import ReplidictCache
from replidict.contrib.celery import Scheduler
from replidict.contrib.key_value import ReplidictStore
from replidict.contrib.limits import AsyncReplidictStorage, ReplidictStorage
from replidict.contrib.opened import close_all
from replidict.contrib.patroni import ReplidictDCS
from replidict.contrib.patroni_config import Section
from replidict.testing.cluster import free_addresses
from tests.support.clusters import QUICK, cluster, wait_until
from tests.support.internals import copy_of
from tests.support.wire import SECRET

PAGE = Path(__file__).parents[2] / "docs/guides/integrations.md"

KEYS = ["key", *("k" * (QUICK.max_key_bytes - less) for less in (0, 30))]
"""The second one is too long for the dict. The third one fits, but the key of its deadline doesn't."""


@pytest.fixture
def node(tmp_path):
    with cluster(tmp_path, 1, secret=SECRET, options=QUICK, timeout=60) as (node,):
        yield node
        close_all()


def url_with(node, folder, token):
    """Write a token to its file, and return the URL that names the file."""
    (folder / "token").write_text(token + "\n")
    return f"replidict://?connect={node.status().address}&token_file={folder}/token"


def use_django(url):
    for options in ({}, {"pickle": True, "linearizable": False, "MAX_ENTRIES": 2}):
        cache = django.ReplidictCache(url, {"OPTIONS": options})
        cache.validate_key = lambda key: None
        for key in KEYS:
            assert cache.add(key, 1, 600) and cache.touch(key, 700) and cache.incr(key) == cache.get(key) == 2
        cache.clear()


def use_flask_caching(url):
    cache = flask_caching.ReplidictCache(url, key_prefix="shop")
    assert all(cache.set(key, 1, 600) and cache.get(key) for key in KEYS) and cache.clear()


def use_cachelib(url):
    for linearizable in (True, False):
        cache = ReplidictCache(url, linearizable=linearizable)
        for key in KEYS:
            assert cache.set(key, 1, 600) and cache.inc(key) == cache.get(key) == 2
        assert cache.clear()


def use_limits(url):
    storage = ReplidictStorage(url)
    limit = parse("1/day")
    wait_until(storage.check, "the storage reaches the node")
    assert "rdt_" not in f"{storage!r} {storage._opener._source!r}"
    for strategy in STRATEGIES.values():
        assert all(strategy(storage).hit(limit, strategy.__name__, key) for key in KEYS)
    assert storage.reset()


def use_key_value(url):
    async def main(store):
        for key in KEYS:
            await store.put(key, {"a": 1}, ttl=600)
            assert await store.get(key) == {"a": 1}
        assert len(await store.keys()) == len(KEYS) and await store.collections() and await store.destroy()

    asyncio.run(main(ReplidictStore(url)))


def use_apscheduler(url):
    scheduler = BackgroundScheduler(timezone="UTC")
    scheduler.add_jobstore(ReplidictJobStore(url))
    scheduler.start()
    try:
        scheduler.add_job("os:getpid", misfire_grace_time=None)
        wait_until(lambda: not scheduler.get_jobs(), "the job has run")
        scheduler.remove_all_jobs()
    finally:
        scheduler.shutdown()


def use_celery(url):
    app = Celery("NAME", broker="memory://", set_as_current=False)
    app.conf.update(beat_replidict=url, beat_schedule={"often": {"task": "task", "schedule": 0.01}})
    beat = Scheduler(app)
    wait_until(lambda: beat.tick() >= 0 and beat.schedule["often"].total_run_count > 0, "the task was sent")
    assert "rdt_" not in beat.info + app.bugreport()
    beat.close()


def use_tooz(url):
    coordinator = coordination.get_coordinator(url, b"me")
    coordinator.start()
    try:
        coordinator.join_group_create(b"group")
        coordinator.watch_elected_as_leader(b"group", lambda event: None)
        coordinator.run_elect_coordinator()
        with coordinator.get_lock(b"lock"):
            assert coordinator.get_members(b"group").get() == {coordinator.get_leader(b"group").get()} == {b"me"}
    finally:
        coordinator.stop()


def use_patroni(url):
    general = {"scope": "SCOPE", "name": "a", "ttl": 600, "loop_wait": 60, "retry_timeout": 60}
    with closing(ReplidictDCS(general | {"data_dir": url}, get_mpp({}))) as dcs:
        assert dcs.initialize() and dcs.touch_member({"role": "primary"}) and dcs.attempt_to_acquire_leader()
        assert dcs.get_cluster().leader.name == "a" and dcs.watch(None, 60) and dcs.delete_cluster()


def use_celery_broker(url):
    with (
        Celery("shop", broker=url, backend=url, fixups=[], set_as_current=False) as app,
        app.connection() as connection,
    ):
        result = app.send_task("task", connection=connection)
        assert result.state == "PENDING" and app.control.purge(connection) == 1


ADAPTERS = {
    "Celery": use_celery_broker,
    "Django": use_django,
    "APScheduler": use_apscheduler,
    "Celery beat": use_celery,
    "cachelib": use_cachelib,
    "Flask-Caching": use_flask_caching,
    "limits": use_limits,
    "py-key-value": use_key_value,
    "Patroni": use_patroni,
    "tooz": use_tooz,
}


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("name", ADAPTERS)
def test_an_adapter_needs_only_the_prefixes_that_its_page_lists(node, name, caplog, tmp_path):
    """Each adapter works with a token that has only the prefixes listed in the guide, even with keys of any length. The
    token doesn't appear in the log."""
    section = PAGE.read_text().partition("## Give an adapter a token")[2].partition("\n## ")[0]
    rows = dict(re.findall(r"^\| (.+?) \| (`.*) \|$", section, re.MULTILINE))
    assert rows.keys() == ADAPTERS.keys()
    token = node.create_token("adapter", write=re.findall(r"`([\w./]+/)`", rows[name]))
    ADAPTERS[name](url_with(node, tmp_path, token))
    assert "may not" not in caplog.text and token not in caplog.text


def test_adapters_with_different_tokens_share_nothing(node):
    """Caches with different tokens use separate dicts, each with its own rights. Revoking one token doesn't affect the
    other."""
    address = node.status().address
    tokens = {name: node.create_token(name, write=[f"{name}/", f"replidict.expires/{name}/"]) for name in "ab"}

    # `a` and `b` use their own token and prefix. `wrong` uses the token "b" with the prefix "a/".
    a, b, wrong = (ReplidictCache(connect=address, token=tokens[x], prefix=f"{y}/") for x, y in ("aa", "bb", "ba"))
    assert a.set("key", 1) and b.set("key", 2) and a._opener() is not b._opener() is wrong._opener()
    assert tokens["a"] not in repr(a._opener._source)
    with pytest.raises(AccessDenied, match="'b' may not read"):
        wrong.get("key")
    node.revoke_token("a")
    with pytest.raises(AccessDenied):
        a.set("key", 3)
    assert b.get("key") == 2


def test_destroying_an_empty_collection_needs_the_right(node, tmp_path):
    """A token that may only read gets an error, although there is nothing to delete."""
    store = ReplidictStore(url_with(node, tmp_path, node.create_token("reader", read=[""])))
    with pytest.raises(AccessDenied):
        asyncio.run(store.destroy_collection("empty"))


def test_a_token_in_the_wrong_place(tmp_path):
    """An adapter refuses a token together with a directory, where it would restrict nothing, or as a URL's user name.
    The error doesn't show the token."""
    for make in (ReplidictCache, ReplidictJobStore):
        with pytest.raises(TypeError, match="token= goes with connect=: a process"):
            make(path=tmp_path, token="rdt_secret")
    ReplidictCache(path=tmp_path, token=None)  # as from `os.environ.get`
    with pytest.raises(ValueError, match="a token is for a client"):
        Section(data_dir="data", address="a:1", peers=[], token="rdt_secret").arguments()
    with pytest.raises(tooz.ToozError, match=r"^a host can't"):
        coordination.get_coordinator("replidict://rdt_secret@host:7000", b"me").start()


def test_clear_needs_the_right_to_do_it(node, tmp_path):
    """Clearing an adapter raises `AccessDenied` unless the token may write all of its entries. A token for a single
    Django alias can clear that alias."""
    own = "django.cache/mine:"
    node.update({own + "1:key": 1, "django.cache/other:1:key": 1})
    token = node.create_token("app", read=["django.cache/other:"], write=[own, "replidict.expires/" + own])
    url = url_with(node, tmp_path, token)
    own_cache = django.ReplidictCache(url, {"KEY_PREFIX": "mine"})

    # Each of these would delete keys that the token may not write.
    for clear in (
        django.ReplidictCache(url, {}).clear,
        ReplidictCache(url).clear,
        ReplidictStorage(url).reset,
        ReplidictJobStore(own_cache._dict).remove_all_jobs,
        lambda: asyncio.run(AsyncReplidictStorage(url).reset()),
        lambda: asyncio.run(ReplidictStore(url).destroy()),
    ):
        with pytest.raises(AccessDenied, match="may not write all keys that begin with"):
            clear()
    own_cache.clear()
    assert list(node) == ["django.cache/other:1:key"]


def test_no_session_id_is_shown(node, tmp_path, caplog):
    """A cache key may be a session id, so no error, cause or log line about a refused call contains it. The error names
    the prefixes that the token needs instead."""
    session = "qz" * 16
    url = url_with(node, tmp_path, node.create_token("app", write=["a/", "replidict.expires/a/"]))
    for_django = django.ReplidictCache(url, {})
    cache = ReplidictCache(url)
    store = ReplidictStore(url)
    allowed = ReplidictCache(url, prefix="a/")
    shown = []
    for call in (
        for_django.get, for_django.touch, for_django.incr, for_django.delete, cache.get, cache.has, cache.inc,
        lambda key: for_django.add(key, 1),
        lambda key: for_django.delete_many([key]),
        lambda key: cache.set(key, 1),
        lambda key: asyncio.run(store.put(key, {})),
        lambda key: asyncio.run(store.get(key)),
        lambda key: ReplidictStorage(url).acquire_entry(key, 1, 60),
        lambda key: allowed.set(key, "text") and allowed.inc(key),
    ):  # fmt: skip
        with pytest.raises((AccessDenied, TypeError), match=r"needs write access to \S+/$|not a number") as caught:
            call(session)
        shown += traceback.format_exception(caught.value)
    wait_until(lambda: "refused: the token 'app' may not" in caplog.text, "the node has logged it")
    assert session[:6] not in "".join(shown) + caplog.text


def test_a_refusal_names_the_second_keys_if_they_are_needed(tmp_path):
    """An entry that was stored at feature level 5 has its deadline in a second key. `AccessDenied` then names that
    key's prefix, too."""
    with cluster(tmp_path, 1, secret=SECRET, options=QUICK, timeout=60) as (node,):
        # Store an entry without a deadline of its own, and give its key a ttl, as an entry of level 5 has.
        assert ReplidictCache(node, prefix="a/").set("old", 1, 0) and node.expire(next(iter(node)), 600)
        cache = ReplidictCache(url_with(node, tmp_path, node.create_token("app", write=["a/"])), prefix="a/")
        with pytest.raises(AccessDenied, match=r"needs write access to a/ and replidict\.expires/a/$"):
            cache.get("old")
        close_all()


def test_adapters_read_their_token_again_when_it_is_revoked(node, tmp_path):
    """When their token is replaced and revoked, a cache and a rate limiter read the new one, and no call fails or
    counts twice. Beat also recovers if the new token file only appears later."""
    url = url_with(node, tmp_path, node.create_token("0", write=""))
    by_function = {"connect": node.status().address, "token": lambda: (tmp_path / "token").read_text()}
    cache = ReplidictCache(**by_function)
    storage = AsyncReplidictStorage(url, timeout=60)
    beat = Scheduler(Celery(broker="memory://", set_as_current=False, changes={"beat_replidict": url + "&ttl=1"}))

    # Three times, write a new token to the file and revoke the previous one.
    for number in range(1, 4):
        assert cache.inc("n") == asyncio.run(storage.incr("n", 600)) == number
        url_with(node, tmp_path, node.create_token(str(number), write=""))
        node.revoke_token(str(number - 1))
    wait_until(lambda: beat.tick() >= 0 and beat._was_connected, "beat has connected")

    # This time, the token is revoked before there is a new one.
    node.revoke_token("3")
    wait_until(lambda: beat.tick() >= 0 and not node.scan("celery/default/sender"), "beat is locked out")
    url_with(node, tmp_path, node.create_token("4", write=""))
    wait_until(lambda: beat.tick() >= 0 and node.scan("celery/default/sender"), "beat is the sender again")


def test_adapters_with_a_dict_of_their_own_read_their_token_again(node, tmp_path):
    """When their token is replaced and revoked, APScheduler, tooz and Patroni reconnect with the new one, and get back
    their leadership and memberships."""
    url = url_with(node, tmp_path, node.create_token("old", write=""))
    scheduler = BackgroundScheduler(timezone="UTC", jobstores={"default": ReplidictJobStore(url + "&leader=jobs")})
    coordinator = coordination.get_coordinator(url, b"me")
    dcs = ReplidictDCS({"scope": "s", "name": "a", "loop_wait": 60, "retry_timeout": 60, "data_dir": url}, get_mpp({}))

    def all_work():
        with suppress(tooz.ToozError):
            coordinator.heartbeat()
        return dcs.touch_member({"at": node.revision}) and node.leader("jobs") and "tooz/members/group/me" in node

    with closing(dcs), ExitStack() as stack:
        scheduler.start()
        stack.callback(scheduler.shutdown)
        coordinator.start()
        stack.callback(coordinator.stop)
        coordinator.join_group_create(b"group")
        wait_until(all_work, "all adapters work")
        url_with(node, tmp_path, node.create_token("new", write=""))
        node.revoke_token("old")
        wait_until(all_work, "all adapters work again")


@pytest.mark.slow
def test_adapters_read_their_token_again_for_a_new_cluster(tmp_path):
    """If the cluster is created anew, the adapters connect to it once their file has one of its tokens. Until then,
    they keep their dicts, because the refusal may come from a stranger at that address."""
    (address,) = free_addresses(1)
    member = {"address": address, "peers": [address], "secret": SECRET, "options": QUICK}

    def all_work(node):
        with suppress(tooz.ToozError, ReplidictError):
            coordinator.heartbeat()
            cache.set("key", 1)
            dcs.touch_member({})
        keys = {"tooz/members/group/me", "cachelib/plain/key", "/service/s/members/a"}
        return keys <= node.keys() and node.leader("apscheduler/leader")

    with ExitStack() as stack:
        stack.callback(close_all)
        with ReplicatedDict(tmp_path / "old", **member) as old:
            url = url_with(old, tmp_path, old.create_token("app", write=""))
            cache = ReplidictCache(url, timeout=3)
            scheduler = BackgroundScheduler(timezone="UTC", jobstores={"default": ReplidictJobStore(url)})
            scheduler.start()
            stack.callback(scheduler.shutdown)
            coordinator = coordination.get_coordinator(url, b"me")
            coordinator.start()
            stack.callback(coordinator.stop)
            coordinator.join_group_create(b"group")
            dcs = ReplidictDCS({"scope": "s", "name": "a", "data_dir": url}, get_mpp({}))
            stack.callback(dcs.close)
            wait_until(lambda: all_work(old), "all adapters work")

        with ReplicatedDict(tmp_path / "new", **member) as new:
            refused = copy_of(cache._opener())
            wait_until(lambda: "belongs to another cluster" in refused.link.search.reasons(), "the token is refused")
            assert refused.failure is None
            url_with(new, tmp_path, new.create_token("app", write=""))
            wait_until(lambda: all_work(new), "all adapters work again")
            stack.close()


def test_an_adapter_goes_on_when_its_token_is_narrowed(node):
    """If a token loses some rights, a cache reconnects with the same token, and no call fails or counts twice."""
    cache = ReplidictCache(connect=node.status().address, token=node.create_token("app", write=""), timeout=60)
    assert cache.inc("n") == 1
    node.update_token("app", write=["cachelib/", "replidict.expires/cachelib/"])
    assert cache.inc("n") == 2


def test_a_call_that_meets_the_revocation_runs_again(node, tmp_path):
    """If the token is revoked in the middle of a cache call, the call is repeated with the new token."""
    cache = django.ReplidictCache(url_with(node, tmp_path, node.create_token("old", write="")), {})
    cache.set("key", 1)

    # Write a new token to the file that the cache's URL names.
    url_with(node, tmp_path, node.create_token("new", write=""))
    cache.validate_key = lambda key: node.revoke_token("old")  # revokes the token during the call
    cache.delete_many(iter(["key"]))
    assert not node


def test_an_adapter_without_rights_does_not_stop_the_others(node, tmp_path):
    """If two caches share a dict and the token lacks the prefix of one, only that cache fails."""
    url = url_with(node, tmp_path, node.create_token("app", write=["a/", "replidict.expires/a/"]))
    allowed, denied = (ReplidictCache(url, prefix=prefix, linearizable=False) for prefix in ("a/", "b/"))
    assert allowed.set("key", 1)
    with pytest.raises(AccessDenied, match="needs write access to b/"):
        denied.get("key")
    assert allowed.get("key") == 1


def test_a_call_runs_again_if_another_has_reconnected_first(node, tmp_path):
    """If another call reconnects with a new token and closes the dict that a running call has chosen, the running call
    is repeated."""
    url = url_with(node, tmp_path, node.create_token("old", write=""))
    cache = ReplidictCache(url)
    other = ReplidictCache(url)
    cache.set("key", 1)
    url_with(node, tmp_path, node.create_token("new", write=""))

    # During the next `set`, revoke the token and let the other cache reconnect.
    cache._stored = lambda key, value: (node.revoke_token("old"), other.get("key"), value)[-1]
    assert cache.set("key", 2) and other.get("key") == 2


def test_tooz_locks_need_no_rights_to_groups(node, tmp_path):
    """A token for `tooz/locks/` alone is enough for tooz's locks."""
    coordinator = coordination.get_coordinator(
        url_with(node, tmp_path, node.create_token("a", write="tooz/locks/")), b"me"
    )
    coordinator.start()
    try:
        with coordinator.get_lock(b"lock"):
            assert node.locks()
    finally:
        coordinator.stop()
