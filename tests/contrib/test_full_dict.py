"""What the caches do when the dict is full, or can't take a value as it is."""

import math
from collections import OrderedDict
from dataclasses import replace
from datetime import date
from enum import StrEnum
from http import HTTPStatus
from operator import methodcaller

import pytest
from django.conf import global_settings
from django.utils.safestring import mark_safe

from replidict import DictFull, EncodingError, NotCommitted, ReplicatedDict
from replidict.contrib import entries
from replidict.contrib.cachelib import ReplidictCache
from replidict.contrib.django import CACHED_DB, PLAIN
from replidict.testing import fail_next
from tests.support.adapters import django_cache
from tests.support.adapters import downtime as downtime
from tests.support.clusters import QUICK, cluster
from tests.support.wire import SECRET

LARGE = b"x" * 20_000


@pytest.fixture
def small(tmp_path, monkeypatch):
    monkeypatch.setattr(entries, "_log_at", -math.inf)
    with ReplicatedDict(tmp_path, options=replace(QUICK, max_dict_bytes=10_000), timeout=60) as d:
        yield d


def leave_room(d, count):
    """Fill the dict until only about `count` bytes are free."""
    d["filler"] = b"x" * (10_000 - d.status().dict_bytes - 320 - count)


def test_django_fails_as_with_memcached(small, caplog):
    """If the dict is full, Django's cache drops writes without an exception, as with Memcached, and no key keeps an
    outdated value. One warning is logged."""
    cache = django_cache(small)
    cache.set_many({"a": 1, "b": 1})
    cache.set("a", LARGE)
    assert cache.set_many({"b": 2, "c": LARGE}) == ["b", "c"]
    assert (cache.add("d", LARGE), cache.get_or_set("e", LARGE)) == (False, LARGE)
    assert cache.get_many("abcde") == {}
    assert caplog.text.count("the cache can't store new entries: the dict is full") == 1


def test_a_django_session_is_not_lost_silently(small):
    """If the dict is full, writing a session that is only in the cache raises `DictFull`. A session that is also in the
    database is just dropped from the cache."""
    cache = django_cache(small)
    cache_only = "django.contrib.sessions.cacheid"
    also_in_database = "django.contrib.sessions.cached_dbid"
    cache.set_many({cache_only: 1, also_in_database: 1})
    for write, key in ((cache.set, cache_only), (cache.add, cache_only + "2")):
        with pytest.raises(DictFull):
            write(key, LARGE)
    cache.set(also_in_database, LARGE)
    assert cache.get_many([cache_only, also_in_database]) == {cache_only: 1}


def fill_up(d):
    """Fill the dict to its last byte."""
    leave_room(d, 0)
    d.set("filler", d["filler"] + b"x" * (10_000 - d.status().dict_bytes))


@pytest.mark.parametrize("options", [{}, {"pickle": True}], ids=["plain", "pickle"])
@pytest.mark.parametrize("session", [{"user": "ann"}, {}], ids=["user", "empty"])
@pytest.mark.parametrize("at_once", [False, True], ids=["delete", "delete_many"])
def test_a_logout_needs_no_room_for_its_tombstone(small, options, session, at_once):
    """In a full dict, the tombstone takes the room of the session's copy, so a late save doesn't bring that back."""
    cache = django_cache(small, **options)
    keys = [CACHED_DB + name * 32 for name in "ab"]
    cache.set_many(dict.fromkeys([*keys, "page"], session))
    fill_up(small)
    if at_once:
        cache.delete_many(keys)
    else:
        assert [cache.delete(key) for key in [*keys, *keys, CACHED_DB + "c" * 32]] == [True, True, False, False, False]
    del small["filler"]
    for key in keys:
        cache.set(key, session)
    assert cache.get_many([*keys, "page"]) == {"page": session}


def test_a_logout_counts_no_overdue_session(small, downtime):
    """`delete` returns False for a session whose timeout passed during downtime. Its tombstone still takes its room."""
    cache = django_cache(small)
    key = CACHED_DB + "a" * 32
    cache.set(key, {"user": "ann"}, 600)
    fill_up(small)
    downtime(3600)
    assert cache.delete(key) is False
    del small["filler"]
    cache.set(key, {"user": "ann"})
    assert cache.get(key) is None


def test_a_tombstone_needs_no_right_to_a_second_key(tmp_path):
    """A token with only the cache's prefix can remove a session in the older format, which has a plain ttl."""
    key = CACHED_DB + "a" * 32
    with cluster(tmp_path, 1, secret=SECRET, options=replace(QUICK, max_dict_bytes=10_000), timeout=60) as (node,):
        token = node.create_token("web", write=PLAIN)
        with ReplicatedDict.connect(node.status().address, token=token, copy=False, timeout=60) as d:
            cache = django_cache(d)
            dict_key = cache.make_and_validate_key(key)
            node.set(dict_key, {"user": "ann"}, ttl=600)
            fill_up(node)
            cache.delete_many([key])
        assert dict_key not in node and len(node.sub(PLAIN)) == 1


def test_a_logout_deletes_a_session_that_is_smaller_than_its_tombstone(small):
    """A copy without a timeout takes less room."""
    cache = django_cache(small)
    cache.set(CACHED_DB + "id", {}, timeout=None)
    fill_up(small)
    assert cache.delete(CACHED_DB + "id") and list(small) == ["filler"]


def test_cachelib_returns_its_results_for_errors(small):
    """If the dict is full, cachelib's methods return their usual results for a failure, and no key keeps an outdated
    value. Writing a session raises `DictFull` instead."""
    cache = ReplidictCache(small)
    cache.set_many({"a": 1, "session:id": 1})
    leave_room(small, 0)

    # Only `inc("a")` succeeds, because it needs no more room.
    found = cache.set_many({"b": 1}), cache.add("c", 1), cache.inc("d"), cache.inc("a"), cache.set("a", LARGE)
    assert found == ([], False, None, 2, False)
    with pytest.raises(DictFull):
        cache.set("session:id", LARGE)
    assert cache.get_many("a", "session:id") == [None, 1]


def test_an_entry_without_room_for_its_deadline_is_added(small):
    """If the dict has room for an entry but not for a second key with its deadline, `add` still stores the entry and
    returns True."""
    cache = ReplidictCache(small)
    leave_room(small, 1000)
    assert (cache.add("a", 1, 600), cache.get("a"), len(small)) == (True, 1, 2)


@pytest.mark.parametrize(
    ("make", "session", "result"),
    [(django_cache, "django.contrib.sessions.cacheid", ["b"]), (ReplidictCache, "session:id", ["a", "c"])],
)
def test_a_value_that_is_too_large_is_left_out(small, caplog, make, session, result):
    """If one value of a `set_many` is too large, its key's old value is removed, and the other values are stored. Only
    a session that is too large raises the error."""
    cache = make(small)
    huge = bytes(QUICK.max_value_bytes + 1)
    cache.set_many({"b": "outdated", session: "kept"})

    # Django's `set_many` returns the keys that failed, and cachelib's those that were stored.
    assert cache.set_many({"a": 1, "b": huge, "c": 3}) == result and not cache.add("b", huge)
    with pytest.raises(EncodingError, match=r"^a value .*max_value_bytes"):
        cache.set(session, huge)
    assert [*map(cache.get, ["a", "b", "c", session])] == [1, None, 3, "kept"]
    assert caplog.text.count("the cache can't store new entries: a value of") == 1


@pytest.mark.parametrize("make", [django_cache, ReplidictCache])
@pytest.mark.parametrize("pickle", [False, True])
@pytest.mark.filterwarnings("ignore:An exception has been raised during a pickling")
def test_a_value_that_cannot_be_encoded_removes_the_outdated_ones(small, make, pickle):
    """If a value can't be encoded, `set_many` removes the old values of its keys before it raises. Callers such as
    Flask-Caching only log the error, and would otherwise read outdated values."""
    cache = make(small, pickle=pickle)
    cache.set_many({"a": 1, "b": 1})
    with pytest.raises((EncodingError, TypeError)):
        cache.set_many({"a": 2, "b": (each for each in "no pickle")})
    assert [*map(cache.get, "ab")] == [None, None]


@pytest.mark.parametrize("make", [django_cache, ReplidictCache])
def test_a_write_that_fails_in_an_outage_removes_nothing_later(small, make):
    """If a cache write fails during an outage, the key's old value is not removed afterwards. By then, the key may be
    another process's lock or counter."""
    cache = make(small)
    cache.set("a", 1)
    fail_next(small, NotCommitted)
    with pytest.raises(NotCommitted):
        cache.set("a", 2)
    assert cache.get("a") == 1


@pytest.mark.parametrize("write", [methodcaller("set", CACHED_DB, 2), methodcaller("delete", CACHED_DB)])
def test_the_copy_of_a_session_in_the_database_is_removed_after_an_outage(small, write):
    """If changing or deleting a `cached_db` session fails during an outage, its cached copy is removed afterwards. The
    database has already changed, so the copy would undo that change, or a logout."""
    cache = django_cache(small)
    cache.set(CACHED_DB, 1)
    fail_next(small, NotCommitted)
    with pytest.raises(NotCommitted):
        write(cache)
    assert cache.get(CACHED_DB) is None


@pytest.mark.parametrize(
    ("make", "key", "text"),
    [
        (django_cache, "django.contrib.sessions.cacheid", mark_safe("<b>")),
        (django_cache, "django.contrib.sessions.cached_dbid", mark_safe("<b>")),
        (ReplidictCache, "session:id", "<b>"),
    ],
)
def test_a_session_takes_what_other_stores_take(small, monkeypatch, make, key, text):
    """A session may contain enums and subclasses of str or dict, as with other stores: they are converted to plain
    types. Any other object is refused, and the error gives its path in the session."""
    monkeypatch.setattr("replidict.contrib.django.settings", global_settings)
    monkeypatch.setattr(global_settings, "configured", True, raising=False)
    step = StrEnum("Step", "ADDRESS").ADDRESS
    day = date(2026, 1, 1)
    cache = make(small)
    for write in (cache.add, cache.set):
        write(key, {step: [(HTTPStatus.OK, day)], "form": OrderedDict({1: text})})
        assert repr(cache.get(key)) == repr({"address": [(200, day)], "form": {1: "<b>"}})
    with pytest.raises(EncodingError, match=r"at \['user'\]"):
        cache.set(key, {"step": step, "user": object()})
