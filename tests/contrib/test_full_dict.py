"""What the caches do when the dict is full, or a value is too large."""

import math
from dataclasses import replace

import pytest

from replidict import DictFull, EncodingError, ReplicatedDict
from replidict.contrib import entries
from replidict.contrib.cachelib import ReplidictCache
from tests.support.adapters import django_cache
from tests.support.clusters import QUICK

LARGE = b"x" * 20_000


@pytest.fixture
def small(tmp_path, monkeypatch):
    monkeypatch.setattr(entries, "_log_at", -math.inf)
    with ReplicatedDict(tmp_path, options=replace(QUICK, max_dict_bytes=10_000), timeout=60) as d:
        yield d


def leave_room(d, count):
    d["filler"] = b"x" * (10_000 - d.status().dict_bytes - 320 - count)


def test_django_fails_as_with_memcached(small, caplog):
    """No page fails because it can't be cached, and no key keeps an outdated value. One warning is logged."""
    cache = django_cache(small)
    cache.set_many({"a": 1, "b": 1})
    cache.set("a", LARGE)
    assert cache.set_many({"b": 2, "c": LARGE}) == ["b", "c"]
    assert (cache.add("d", LARGE), cache.get_or_set("e", LARGE)) == (False, LARGE)
    assert cache.get_many("abcde") == {}
    assert caplog.text.count("the cache can't store new entries: the dict is full") == 1


def test_a_django_session_is_not_lost_silently(small):
    """Unless the database has it, too."""
    cache = django_cache(small)
    only = "django.contrib.sessions.cacheid"
    also = "django.contrib.sessions.cached_dbid"
    cache.set_many({only: 1, also: 1})
    for write, key in ((cache.set, only), (cache.add, only + "2")):
        with pytest.raises(DictFull):
            write(key, LARGE)
    cache.set(also, LARGE)
    assert cache.get_many([only, also]) == {only: 1}


def test_cachelib_returns_its_results_for_errors(small):
    """The key keeps its value, because it may be a session."""
    cache = ReplidictCache(small)
    cache.set("a", 1)
    leave_room(small, 0)
    found = cache.set("a", LARGE), cache.set_many({"b": 1}), cache.add("c", 1), cache.inc("d"), cache.inc("a")
    assert found == (False, [], False, None, 2)


def test_an_entry_without_room_for_its_deadline_is_added(small):
    """`add` takes two writes. If only the first one fits, the caller must learn that the entry is there."""
    cache = ReplidictCache(small)
    leave_room(small, 1000)
    assert (cache.add("a", 1, 600), cache.get("a"), len(small)) == (True, 1, 2)


@pytest.mark.parametrize(
    ("make", "session", "result"),
    [(django_cache, "django.contrib.sessions.cacheid", ["b"]), (ReplidictCache, "session:id", ["a", "c"])],
)
def test_a_value_that_is_too_large_is_left_out(small, caplog, make, session, result):
    """The outdated value is removed, and the call's other values are stored. Only a session raises the error."""
    cache = make(small)
    huge = bytes(QUICK.max_value_bytes + 1)
    cache.set_many({"b": "outdated", session: "kept"})
    assert cache.set_many({"a": 1, "b": huge, "c": 3}) == result and not cache.add("b", huge)
    with pytest.raises(EncodingError, match=r"^a value .*max_value_bytes"):
        cache.set(session, huge)
    assert [*map(cache.get, ["a", "b", "c", session])] == [1, None, 3, "kept"]
    assert caplog.text.count("the cache can't store new entries: a value of") == 1
