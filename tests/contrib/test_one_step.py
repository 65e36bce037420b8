"""What is one step in a library's Redis or database backend is one step here. Each test puts another call exactly
between an adapter's read and what follows it."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from dataclasses import replace
from functools import partial, partialmethod
from types import NoneType, SimpleNamespace
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.conf import UserSettingsHolder, global_settings, settings
from django.contrib.sessions.backends import cache as djangos
from django.contrib.sessions.backends import cached_db
from django.contrib.sessions.backends.base import UpdateError

from replidict import DictFull, EncodingError, ReplicatedDict
from replidict.api.for_adapters.dicts import fits
from replidict.contrib import django
from replidict.contrib.cachelib import ReplidictCache
from replidict.contrib.django import CACHED_DB, PLAIN, TOMBSTONE_TTL, SessionStore
from replidict.contrib.entries import EntryGone, TimedEntries
from replidict.contrib.key_value import ReplidictStore
from tests.support.adapters import django_cache, key_value_cache
from tests.support.adapters import downtime as downtime
from tests.support.clusters import QUICK, alone, cluster, standing_still, wait_until
from tests.support.internals import copy_of
from tests.support.wire import SECRET

pytestmark = pytest.mark.slow


@pytest.fixture
def d(tmp_path):
    with alone(tmp_path / "d", "own", options=QUICK, timeout=60) as d:
        yield d


@pytest.fixture
def after_reads(monkeypatch):
    """A function that takes some calls, and makes one of them after each of the adapters' next reads. The calls run
    outside the caller's context, as those of another request do."""
    pending = []
    is_busy = False

    def interfere():
        nonlocal is_busy
        if pending and not is_busy:
            is_busy = True
            Context().run(pending.pop(0))
            is_busy = False

    def read(*arguments, original=TimedEntries.read, **named):
        entries = original(*arguments, **named)
        interfere()
        return entries

    async def aread(self, original, *arguments, **named):
        entries = await original(self, *arguments, **named)
        await asyncio.to_thread(interfere)
        return entries

    monkeypatch.setattr(TimedEntries, "read", read)
    monkeypatch.setattr(TimedEntries, "aread", partialmethod(aread, TimedEntries.aread))
    monkeypatch.setattr(TimedEntries, "alisting", partialmethod(aread, TimedEntries.alisting))
    yield lambda *calls: pending.extend(calls)
    assert not pending, "the adapter has made fewer reads than the test expects"


# -- sessions ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def caches(d, monkeypatch):
    """Django's caches, with the default settings. Afterwards, Django is unconfigured again, as other tests expect."""
    unconfigured = settings._wrapped
    settings._wrapped = UserSettingsHolder(global_settings)
    caches = {"default": django_cache(d)}
    monkeypatch.setattr(djangos, "caches", caches)
    yield caches
    settings._wrapped = unconfigured


def logged_in(engine=SessionStore):
    session = engine()
    session["user"] = "ann"
    session.set_expiry(600)
    session.save()
    return session


def stored(session):
    return SessionStore(session.session_key).load()


def another_save(session):
    """Return a call with which another request saves this session."""
    other = SessionStore(session.session_key)
    other["by"] = "other"
    return other.save


each_save = pytest.mark.parametrize(
    "save", [lambda session: session.save(), lambda session: async_to_sync(session.asave)()], ids=["save", "asave"]
)


def check_that_a_logout_holds(d, save, after_reads, engine=SessionStore):
    """A save succeeds while its session exists. After a logout in the middle of it, it fails, and leaves no key."""
    session = logged_in(engine)
    session["cart"] = 1
    save(session)
    assert stored(session)["cart"] == 1
    after_reads(lambda: (another_save(session)(), SessionStore(session.session_key).flush()))
    with pytest.raises(UpdateError):
        save(session)
    assert stored(session) == {}
    d.barrier()
    assert list(d) == []


@each_save
@pytest.mark.parametrize("engine", [SessionStore, djangos.SessionStore], ids=["replidict", "cache"])
def test_a_save_undoes_no_logout(d, caches, after_reads, save, engine):
    """A save fails if the session is deleted after it was read."""
    check_that_a_logout_holds(d, save, after_reads, engine)


def test_a_read_binds_only_its_own_request(caches):
    """Once Django has closed the cache after a request, `set` creates a session that this request has read."""
    cache = caches["default"]
    session = logged_in(djangos.SessionStore)
    assert cache.get(session.cache_key)
    Context().run(cache.delete, session.cache_key)
    cache.close()
    cache.set(session.cache_key, {"user": "bob"})
    assert stored(session) == {"user": "bob"}


COPY = CACHED_DB + "0123456789abcdef"
"""The key of a session that is also in the database."""


@pytest.mark.parametrize("delete", [lambda cache: cache.delete(COPY), lambda cache: cache.delete_many([COPY])])
@pytest.mark.parametrize("is_cached", [False, True], ids=["load", "save"])
def test_cached_db_caches_no_session_after_its_logout(d, delete, is_cached):
    """A request may have read or written the database just before. Other sessions are still cached, and the tombstone
    expires."""
    cache = django_cache(d)
    if is_cached:
        cache.set(COPY, {"user": "ann"})
    delete(django_cache(d))
    [tombstone] = d
    cache.set(COPY, {"user": "ann"})
    cache.set(CACHED_DB + "another", {"user": "bob"})
    assert cache.get(COPY) is None and cache.get(CACHED_DB + "another") == {"user": "bob"}
    assert 0 < d.ttl(tombstone) <= TOMBSTONE_TTL + 1


SESSION_ID = "0123456789abcdefghijklmnopqrstuv"


@pytest.fixture
def subclass_of(caches, monkeypatch):
    """A function that subclasses an engine with the `cache_key_prefix` "shop:", and makes that the `SESSION_ENGINE`."""

    def subclass_of(engine):
        store = type("SessionStore", (engine.SessionStore,), {"cache_key_prefix": "shop:"})
        monkeypatch.setitem(sys.modules, "shop_sessions", SimpleNamespace(SessionStore=store))
        monkeypatch.setattr("replidict.contrib.django.caches", type("Caches", (dict,), {"all": dict.values})(caches))
        settings.SESSION_ENGINE = "shop_sessions"
        return store

    return subclass_of


def test_a_subclass_of_cache_undoes_no_logout(subclass_of, after_reads):
    """It may have its own `cache_key_prefix`."""
    engine = subclass_of(djangos)
    session = logged_in(engine)
    after_reads(engine(session.session_key).flush)
    with pytest.raises(UpdateError):
        session.save()
    assert engine(session.session_key).load() == {}


def test_a_subclass_of_cached_db_undoes_no_logout(d, subclass_of):
    """Django's manual tells it to have its own `cache_key_prefix`. Keys that only begin like a session's, or that are
    in another alias, can be stored again at once."""
    subclass_of(cached_db)

    def is_stored_again(cache, key):
        cache.delete(key)
        cache.set(key, {"user": "ann"})
        return cache.has_key(key)

    assert not is_stored_again(django_cache(d), f"shop:{SESSION_ID}")
    assert is_stored_again(django_cache(d), "shop:offers")
    assert is_stored_again(django_cache(d, prefix="pages/"), f"shop:{SESSION_ID}")


def test_pages_evict_no_session_of_a_subclass(d, subclass_of):
    """`MAX_ENTRIES` spares the engine's own `cache_key_prefix`, although its sessions expire first."""
    session = logged_in(subclass_of(djangos))
    cache = django_cache(d, MAX_ENTRIES=3)
    for number in range(9):
        cache.set(f"page{number}", "<p>", 7200)
    assert cache.has_key(session.cache_key) and not cache.has_key("page0")


def test_a_tombstone_keeps_no_outdated_copy(d):
    """A program that ignores the tombstone may cache the session again. A refused save removes that copy."""
    cache = django_cache(d)
    cache.delete(COPY)
    d[cache.make_and_validate_key(COPY)] = {"cart": 1}
    cache.set(COPY, {"cart": 2})
    assert cache.get(COPY) is None


def test_max_entries_evicts_a_tombstone_last(d):
    """It expires first, and the late save itself may have to make room."""
    cache = django_cache(d, MAX_ENTRIES=3)
    cache.set_many({CACHED_DB + name: {} for name in ("first", "second")}, 7200)
    cache.delete(COPY)
    cache.set(COPY, {"user": "ann"})
    assert cache.get(COPY) is None


def test_a_save_of_cached_db_is_one_write(d, monkeypatch, downtime):
    """It needs no read, and the copy has a wall-clock deadline."""
    cache = django_cache(d)
    steps = []
    with monkeypatch.context() as patch:
        patch.setattr(TimedEntries, "read", lambda *_: steps.append("read"))
        patch.setattr(copy_of(d).proposals, "intercept", lambda _: steps.append("write"))
        cache.set(COPY, {"user": "ann"}, 600)
    assert steps == ["write"] and cache.get(COPY)
    downtime(3600)
    assert cache.get(COPY) is None


@each_save
def test_a_save_with_a_token_undoes_no_logout(d, caches, after_reads, save, tmp_path):
    """The token needs no right beyond the cache's own prefixes."""
    with cluster(tmp_path / "cluster", 1, secret=SECRET, options=QUICK, timeout=60) as (node,):
        token = node.create_token("web", write=PLAIN)
        with ReplicatedDict.connect(node.status().address, token=token, copy=False, timeout=60) as connected:
            caches["default"] = django_cache(connected)
            check_that_a_logout_holds(node, save, after_reads)


@pytest.fixture
def plain_cache(d, caches, monkeypatch):
    """A function that makes a `ReplidictCache` with some options the sessions' cache. It is not of a subclass."""
    monkeypatch.setattr(django.ReplidictCache, "_dict", d)

    def plain_cache(**options):
        caches["default"] = django.ReplidictCache("anywhere", {"OPTIONS": options})

    return plain_cache


@each_save
def test_a_save_is_one_write_and_one_event(d, plain_cache, save, monkeypatch):
    """It doesn't read the session again, and sets its timeout."""
    plain_cache()
    session = logged_in()
    [(key, before)] = d.items()
    session.set_expiry(60)
    steps = []
    with d.watch() as watch, monkeypatch.context() as patch:
        patch.setattr(TimedEntries, "read", lambda *_: steps.append("read"))
        patch.setattr(copy_of(d).proposals, "intercept", lambda _: steps.append("write"))
        save(session)
        [event] = watch.next(60).events
        assert watch.next(0) is None
    assert steps == ["write"] and (event.previous, event.value) == (before, d[key]) and 0 < d.ttl(key) <= 61


@each_save
def test_a_save_after_a_logout_changes_nothing(d, plain_cache, save):
    """It stores no key, and evicts no other session to stay within `MAX_ENTRIES`."""
    plain_cache(MAX_ENTRIES=1, CULL_FREQUENCY=0)
    session = logged_in()
    SessionStore(session.session_key).flush()
    logged_in()
    revision = d.revision
    with pytest.raises(UpdateError):
        save(session)
    assert d.revision == revision


def test_a_save_calls_a_mock_of_djangos(plain_cache):
    """A program's tests may have patched it."""
    plain_cache()
    session = logged_in()
    with mock.patch.object(djangos.SessionStore, "save") as save:
        session.save()
    save.assert_called_once()


def test_the_caches_own_set_creates_a_session(caches):
    """Only a save needs the session to exist."""
    session = logged_in()
    SessionStore(session.session_key).flush()
    with pytest.raises(UpdateError):
        session.save()
    caches["default"].set(session.cache_key, {"user": "bob"})
    assert stored(session) == {"user": "bob"}


def test_the_last_save_wins(caches, after_reads, downtime):
    """A save succeeds even if another one follows its read, and the session keeps a wall-clock deadline."""
    session = logged_in()
    session["by"] = "this"
    after_reads(another_save(session))
    session.save()
    assert stored(session)["by"] == "this"
    downtime(3600)
    assert stored(session) == {}


@pytest.mark.parametrize("length", [200, QUICK.max_key_bytes], ids=["short keys", "longest keys"])
def test_concurrent_writes_take_effect_in_their_order(d, length):
    """In one batch, each replacement depends only on whether its own key exists at that point. One that fails affects
    neither a similar key, nor the same key once that is stored again."""
    entries = TimedEntries(d)
    length -= next(spare for spare in range(10) if fits(d, "k" * (length - spare)))
    key, similar_key = ("k" * (length - 1) + last for last in "12")
    entries.store({key: "old", similar_key: "old"}, 600)
    replace_entry = partial(entries.store, ttl=600, must_exist=True)
    calls = [
        partial(entries.delete_many, [key]),
        *[partial(replace_entry, {key: "too late"})] * 25,
        partial(replace_entry, {similar_key: "first"}),
        partial(replace_entry, {similar_key: "last"}),
        partial(entries.store, {key: "stored again"}, 600),
        partial(replace_entry, {key: "replaced"}),
    ]
    futures = []
    with ThreadPoolExecutor(len(calls)) as threads, standing_still(d):
        for call in calls:
            futures.append(threads.submit(call))
            wait_until(lambda: copy_of(d).proposals.queued == len(futures), "the write is queued")
    assert [type(each.exception()) for each in futures] == [NoneType, *[EntryGone] * 25, *[NoneType] * 4]
    assert (d[key], d[similar_key]) == ("replaced", "last")


def test_a_save_that_loses_to_a_logout_needs_no_room(caches, after_reads, tmp_path):
    """In a full dict, and with a full quota, the save neither raises `DictFull` nor evicts a page."""
    with ReplicatedDict(tmp_path / "full", options=replace(QUICK, max_dict_bytes=2**21), timeout=60) as d:
        cache = caches["default"] = django_cache(d)
        cache.set("page", "x" * 19_000)
        d.set_quota(PLAIN, 25_000, evict=True)
        session = logged_in()
        session["cart"] = "x" * 10_000

        def log_out_and_fill_the_dict():
            SessionStore(session.session_key).flush()
            for size in (100_000, 1000, 1):
                with suppress(DictFull):
                    while True:
                        d[f"other/{len(d)}"] = "x" * size

        after_reads(log_out_and_fill_the_dict)
        with pytest.raises(UpdateError):
            session.save()
        assert (stored(session), cache.get("page")) == ({}, "x" * 19_000)


@pytest.mark.exhaustive
def test_a_save_reports_a_timeout_that_does_not_fit(tmp_path):
    """A permanent session must not silently stay so, because the dict has no room even for a ttl."""
    options = replace(QUICK, max_dict_bytes=2**21, durability="process")
    with ReplicatedDict(tmp_path / "full", options=options, timeout=60) as d:
        d["session"] = "old"
        with suppress(DictFull):
            while True:
                d.update(dict.fromkeys(range(len(d), len(d) + 100), 0))
        with pytest.raises(DictFull):
            for key in reversed(d):
                d.expire(key, 600)
        [error] = TimedEntries(d).store({"session": "new"}, 600, must_exist=True).values()
        assert "stored without its ttl" in str(error)


def test_a_logout_removes_an_overdue_session_that_is_saved_meanwhile(d, caches, after_reads, downtime):
    """The session may be overdue only by the clock of the machine that logs out."""
    session = logged_in()
    downtime(3600)
    after_reads(lambda: django_cache(d).set(session.cache_key, {"user": "ann"}, 600))
    SessionStore(session.session_key).flush()
    assert list(d) == []


def test_a_save_revives_no_overdue_session(caches, after_reads, downtime):
    """Another request has saved the session after it was read, and then its deadline has passed."""
    session = logged_in()
    after_reads(lambda: (another_save(session)(), downtime(3600)))
    with pytest.raises(UpdateError):
        session.save()


def test_a_save_leaves_other_caches_alone(d, caches, tmp_path):
    """A cache's own `set` may store the session in a second cache, which has never had it."""

    class Mirroring(type(caches["default"])):
        def set(self, key, value, timeout):
            django_cache(other).set(key, value, timeout)
            super().set(key, value, timeout)

    session = logged_in()
    with ReplicatedDict(tmp_path / "other") as other:
        caches["default"] = Mirroring("anywhere", {})
        another_save(session)()
        assert django_cache(other).get(session.cache_key) == stored(session)


def test_a_save_may_move_a_session_from_another_cache(d, caches):
    """A cache's own `get` may fall back on the cache that it replaces. Its `set` then creates the session."""

    class Migrating(type(caches["default"])):
        def get(self, key):
            return super().get(key, {"user": "ann"})

    caches["default"] = Migrating("anywhere", {})
    session = SessionStore("from-the-old-cache")
    session["cart"] = 1
    session.save()
    assert django_cache(d).get(session.cache_key) == {"user": "ann", "cart": 1}


def test_a_save_through_a_subclass_of_the_cache_is_one_read_and_one_write(d, caches, after_reads, monkeypatch):
    """That holds even if the session is saved in between. A retry could overwrite a save that has begun later."""
    session = logged_in()
    after_reads(lambda: django_cache(d).set(session.cache_key, {}, 600))
    steps = []
    read = TimedEntries.read
    monkeypatch.setattr(TimedEntries, "read", lambda *arguments: steps.append("read") or read(*arguments))
    monkeypatch.setattr(copy_of(d).proposals, "intercept", lambda _: steps.append("write"))
    session.save()
    assert steps == ["read", "write", "write"]  # the first write is the other request's


def test_a_session_may_have_the_largest_size(caches):
    """A session just below `max_value_bytes` is saved. One above it raises an error, and keeps its old value."""
    session = logged_in()
    largest = "x" * (QUICK.max_value_bytes - 200)
    session["large"] = largest
    session.save()
    session["large"] += "x" * 400
    with pytest.raises(EncodingError):
        session.save()
    assert stored(session)["large"] == largest


@each_save
def test_a_save_runs_the_code_of_other_engines(plain_cache, save):
    """If the engine is combined with another subclass of Django's, that class's `save` or `asave` still runs."""

    class Stamping(djangos.SessionStore):
        def save(self, must_create=False):
            self["stamp"] = "save"
            super().save(must_create)

        async def asave(self, must_create=False):
            self["stamp"] = "asave"
            await super().asave(must_create)

    class Combined(SessionStore, Stamping):
        pass

    plain_cache()
    session = logged_in(Combined)
    del session["stamp"]
    save(session)
    assert "stamp" in stored(session)


@pytest.mark.parametrize("delete", [lambda cache, key: cache.delete(key), lambda cache, key: cache.delete_many([key])])
def test_a_save_runs_the_set_of_a_subclass(caches, delete):
    """A cache's own `set` may write other keys and versions, write the session twice, and delete it first."""

    class Mirroring(type(caches["default"])):
        def set(self, key, value, timeout):
            super().set(key, value, timeout, version=2)
            super().set("last", key)
            super().set(key, {"draft": True}, timeout)
            super().set(key, {"draft": False}, timeout)
            assert super().get(key) == {"draft": False}
            delete(self, key)
            super().set(key, value, timeout)

    cache = caches["default"] = Mirroring("anywhere", {})
    session = logged_in()
    session["user"] = "bob"
    session.save()
    assert stored(session)["user"] == cache.get(session.cache_key, version=2)["user"] == "bob"
    assert cache.get("last") == session.cache_key


# -- deleting ---------------------------------------------------------------------------------------------------------

each_cache = pytest.mark.parametrize("cache_in", [django_cache, ReplidictCache, key_value_cache])


@each_cache
@pytest.mark.parametrize("is_overdue", [False, True], ids=["absent", "overdue"])
def test_delete_loses_no_flag(d, cache_in, after_reads, downtime, is_overdue):
    """If an entry is stored during a `delete`, either that call or the next one returns True."""
    cache = cache_in(d)
    if is_overdue:
        cache.set("dirty", 1, 600)
        downtime(3600)
    after_reads(lambda: cache_in(d).set("dirty", 2, 600))
    assert [cache.delete("dirty"), cache.delete("dirty")].count(True) == 1
    assert list(d) == []


@each_cache
def test_delete_counts_only_a_live_entry(d, cache_in, after_reads, downtime):
    """`delete` returns False if only the second key is left, or if the entry is overdue. It removes both kinds."""
    cache = cache_in(d)
    cache.set("flag", 1, 600)
    entry_key = next(iter(d))
    after_reads(lambda: d.delete(entry_key))
    assert not cache.delete("flag") and list(d) == []
    cache.set("flag", 1, 600)
    downtime(3600)
    assert not cache.delete("flag") and list(d) == []


def test_destroying_a_collection_loses_no_entry(d, after_reads):
    """If an entry is stored while an empty collection is destroyed, either that call or the next one returns True."""
    store = ReplidictStore(d)
    after_reads(lambda: asyncio.run(ReplidictStore(d).put("key", {}, collection="flags")))
    results = [asyncio.run(store.destroy_collection("flags")) for _ in range(2)]
    assert results.count(True) == 1


# -- counting ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def renew_during_increments(d, monkeypatch):
    """A function that makes the counter "hits" absent during some increments, and adds it again right after each."""
    cache = django_cache(d)

    def renew(times):
        def increment(*arguments, original=ReplicatedDict.increment, **named):
            nonlocal times
            if not times:
                return original(*arguments, **named)
            times -= 1
            cache.delete("hits")
            try:
                return original(*arguments, **named)
            finally:
                cache.add("hits", 10, 600)

        monkeypatch.setattr(ReplicatedDict, "increment", increment)

    return renew


@pytest.mark.parametrize("delta", [1, 0.5])
def test_incr_of_a_renewed_counter(d, renew_during_increments, delta):
    """If a counter ends during `incr` and is added again, the new one is incremented. If that keeps happening, the
    counter is not found."""
    cache = django_cache(d)
    cache.set("hits", 0, 600)
    renew_during_increments(1)
    assert cache.incr("hits", delta) == 10 + delta
    renew_during_increments(100)
    with pytest.raises(ValueError, match="not found"):
        cache.incr("hits", delta)


@pytest.mark.parametrize(("value", "error"), [("text", TypeError), (1.7e308, OverflowError)])
def test_incr_reports_a_bad_value(d, after_reads, value, error):
    """A value that can't be incremented is not taken for a missing key, even if it is rewritten meanwhile."""
    cache = django_cache(d)
    rewrite = partial(cache.set, "key", value)
    rewrite()
    after_reads(rewrite, rewrite)
    with pytest.raises(error):
        cache.incr("key", 1.7e308)
