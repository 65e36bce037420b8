"""`max_bytes` of the caches for Django and cachelib."""

import shlex
from types import SimpleNamespace

import pytest
from django.core.exceptions import ImproperlyConfigured
from flask import Flask
from flask_caching import Cache
from flask_session import Session

from replidict import ReplicatedDict
from replidict.contrib import cachelib, django
from tests.support.adapters import close_dicts as close_dicts
from tests.support.adapters import django_cache
from tests.support.command import stdout_of
from tests.support.two_programs import node_and_token
from tests.support.wire import SECRET

PAGE = "x" * 1000
each_cache = pytest.mark.parametrize("cache_in", [django_cache, cachelib.ReplidictCache])


@pytest.mark.parametrize("cache_at", [lambda url: django.ReplidictCache(url, {}), cachelib.ReplidictCache])
def test_old_entries_make_room(tmp_path, cache_at):
    """A cache with `max_bytes` evicts its oldest entries, and leaves other caches alone. An entry that is larger than
    the quota is dropped, along with its key's old value."""
    url = f"replidict://{tmp_path}?share=false&timeout=60"
    pages = cache_at(f"{url}&prefix=pages/&max_bytes=4KiB")
    other = cache_at(url)
    other.set("a", PAGE)
    assert pages.add("a", PAGE)

    # The quota has room for two pages, so "a" and "b" are evicted. Then "d" gets a value that can never fit.
    for key in "bcd":
        pages.set(key, PAGE)
    pages.set("d", PAGE * 5)
    assert [key for key in "abcd" if pages.get(key)] == ["c"] and other.get("a") == PAGE


@each_cache
def test_other_keys_under_the_prefix_are_kept(d, cache_in):
    """A cache's quota evicts only the cache's entries, not the application's other keys under the same prefix."""
    d["shop/orders/1"] = "paid"
    for key in "abc":
        cache_in(d, prefix="shop/", max_bytes=4000).set(key, PAGE)
    assert "shop/orders/1" in d and d.quotas()[0].evicted == 1


@each_cache
def test_harmful_quotas_that_exist_already_get_one_warning(d, caplog, cache_in):
    """A cache warns once of an existing quota that is larger than the dict."""
    d.set_quota("shop/plain/", "1TiB", evict=True)
    caplog.clear()
    for key in "ab":
        assert cache_in(d, prefix="shop/", max_bytes="1TiB").add(key, PAGE)
    assert caplog.text.count("crowd out") == 1


@each_cache
def test_the_setting_replaces_an_earlier_quota(d, cache_in):
    """`max_bytes` replaces an existing quota, but only once in each process, so that an operator can change it
    afterwards."""
    # An operator sets 9000 twice. The cache replaces that with its 5000 only the first time.
    for expected in (5000, 9000):
        d.set_quota("pages/plain/", 9000, evict=False)
        cache_in(d, prefix="pages/", max_bytes=5000).set("a", 1)
        assert d.quotas()[0].max_bytes == expected


@each_cache
@pytest.mark.parametrize(("prefix", "size"), [(None, 1000), ("p/", "lots"), ("p/", 0), ("p/", True)])
def test_bad_settings_are_refused(d, cache_in, prefix, size):
    """`max_bytes` is refused if it is not a positive size, or if the cache has no prefix of its own, since the quota
    would then cover other caches."""
    with pytest.raises((ValueError, ImproperlyConfigured), match=r"max_bytes.*such as"):
        cache_in(d, prefix=prefix, max_bytes=size)


@each_cache
def test_with_a_token_one_warning_names_the_command(tmp_path, caplog, cache_in):
    """A cache with a token can't set its quota, so it works without one, and logs the command that sets it. Once that
    command has run, the cache evicts, and no longer warns."""
    with node_and_token(tmp_path) as (node, token):
        # All three entries are kept at first. After the command from the warning has run, only two fit.
        for kept in (3, 2):
            with ReplicatedDict.connect(node.status().address, token=token, timeout=60) as d:
                for key in "abc":
                    cache_in(d, prefix="app/my pages/", max_bytes=4000).set(key, PAGE)
                assert len(d.sub("app/my pages/")) == kept
            [warning] = [each for each in caplog.messages if "no evicting quota" in each]
            stdout_of(node, *shlex.split(warning.partition(": replidict ")[2]), REPLIDICT_SECRET=SECRET)


def test_cachelib_refuses_a_quota_on_the_default_prefix(d):
    """Other caches may keep their sessions there. The error says how to remove a quota that is already set."""
    with pytest.raises(ValueError, match=r"max_bytes.*sessions.*replidict quota remove cachelib/plain/"):
        cachelib.ReplidictCache(d, max_bytes=5000)


@pytest.mark.parametrize(
    ("cache_in", "key"), [(cachelib.ReplidictCache, "session:id"), (django_cache, "django.contrib.sessions.cacheid")]
)
def test_a_session_is_not_stored_under_a_quota(d, cache_in, key):
    """Evicting it would log its user out. The write is refused before the quota is set."""
    cache = cache_in(d, prefix="site/", max_bytes=5000)
    for write in (cache.set, cache.add):
        with pytest.raises((ValueError, ImproperlyConfigured), match="max_bytes would also evict sessions"):
            write(key, {})
    assert not d and not d.quotas()


def test_flasks_pages_get_no_quota_that_covers_its_sessions(d):
    """That holds for any `SESSION_KEY_PREFIX`, and for another cache object with the same prefix."""
    app = Flask(__name__)
    sessions = cachelib.ReplidictCache(d, prefix="site/")
    app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=sessions, SESSION_KEY_PREFIX="login-")
    Session(app)
    with app.app_context():
        with pytest.raises(ValueError, match="max_bytes would also evict sessions"):
            cachelib.ReplidictCache(d, prefix="site/", max_bytes=5000).set("page", 1)
        assert cachelib.ReplidictCache(d, prefix="pages/", max_bytes=5000).set("page", 1)
    assert [quota.prefix for quota in d.quotas()] == ["pages/plain/"]


def test_flask_cachings_pages_get_no_quota_that_covers_its_sessions(d):
    """`SESSION_CACHELIB` may be the `Cache` object, which only passes the calls on."""
    app = Flask(__name__)
    backend = "replidict.contrib.flask_caching.ReplidictCache"
    cache = Cache(app, config={"CACHE_TYPE": backend, "CACHE_ARGS": [d], "CACHE_OPTIONS": {"max_bytes": 5000}})
    app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=cache, SESSION_KEY_PREFIX="login-")
    Session(app)
    with app.app_context(), pytest.raises(ValueError, match="max_bytes would also evict sessions"):
        cache.set("page", 1)
    assert not d.quotas()


def test_the_refusal_says_which_keys_count_as_sessions(d):
    """The key may be the application's own."""
    with pytest.raises(ValueError, match="rename any other key that begins with 'session:'"):
        cachelib.ReplidictCache(d, prefix="talks/", max_bytes=5000).set("session:7", "keynote")


@pytest.fixture
def configure(monkeypatch):
    """A function that fakes Django's settings, with a session engine and the alias "default"."""

    class Caches(dict):
        all = dict.values

    def configure(engine, default):
        settings = SimpleNamespace(configured=True, SESSION_ENGINE=engine, SESSION_CACHE_ALIAS="default")
        monkeypatch.setattr(django, "settings", settings)
        monkeypatch.setattr(django, "caches", Caches(default=default))

    return configure


@pytest.mark.parametrize(
    ("engine", "victims"),
    [
        (django.__name__, "sessions"),
        ("django.contrib.sessions.backends.cache", "sessions"),
        ("django.contrib.sessions.backends.db", "the entries of another alias"),
    ],
)
def test_djangos_pages_get_no_quota_that_covers_another_alias(d, configure, engine, victims):
    """The first page is refused, before the quota is set. The error says how to remove one that is already set."""
    configure(engine, django_cache(d, prefix="site/"))
    with pytest.raises(ImproperlyConfigured, match=f"evict {victims}: .*replidict quota remove site/plain/"):
        django_cache(d, prefix="site/", max_bytes=5000).set("page", 1)
    assert not d and not d.quotas()


def test_copies_of_sessions_in_the_database_may_be_evicted(d, configure):
    """With `cached_db`, an eviction logs nobody out."""
    cache = django_cache(d, prefix="site/", max_bytes=5000, pickle=True)
    configure("django.contrib.sessions.backends.cached_db", cache)
    cache.set(django.CACHED_DB + "id", {"user": "ann"})
    assert cache.get(django.CACHED_DB + "id") and d.quotas()[0].evict
