"""The cache for Django: Django's own tests, and what the cache promises beyond them."""

import asyncio
import subprocess
import sys
from hashlib import sha256
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from asgiref.sync import ThreadSensitiveContext
from django.core.exceptions import ImproperlyConfigured

from replidict import Options, ReplicatedDict, ReplidictError
from replidict.contrib.django import ReplidictCache
from tests.contrib.foreign_suites import folder_with_tests_of, outcome, run
from tests.support.adapters import close_dicts as close_dicts
from tests.support.clusters import free_addresses
from tests.support.concurrency import in_threads

pytestmark = pytest.mark.slow

NEED_PICKLE = {
    "test_data_types", "test_cache_read_for_model_instance", "test_cache_read_for_model_instance_with_deferred",
    "test_cache_write_for_model_instance_with_deferred", "test_cache_write_unpicklable_object",
    "test_add_fail_on_pickleerror", "test_set_fail_on_pickleerror",
}  # fmt: skip
"""Django's tests that store functions, classes, models or responses, or that expect an error from pickle."""

QUICK = {"options": Options(durability="process")}


@pytest.fixture
def cache(tmp_path: Path) -> ReplidictCache:
    return ReplidictCache(tmp_path / "cache", {"OPTIONS": QUICK})


@pytest.mark.exhaustive
def test_the_tests_of_django(tmp_path: Path) -> None:
    """Django's tests of cache backends pass: with pickle all of them, and without it all that don't need it."""
    folder = folder_with_tests_of("django") / "tests"
    both = [run("tests.contrib.django_suite", folder, how, tmp_path / how) for how in ("pickle", "plain")]
    pickle, plain = map(outcome, both)
    assert (pickle["failed"], pickle["skipped"]) == ([], []), pickle["text"]
    assert (set(plain["failed"]), plain["skipped"]) == (NEED_PICKLE, []), plain["text"]
    assert pickle["run"] == plain["run"] >= 54


def test_increments_are_exact(cache: ReplidictCache) -> None:
    """Threads and coroutines can increment a counter at the same time, and every increment counts."""
    cache.set("visits", 0)

    def count() -> None:
        for _ in range(50):
            cache.incr("visits")

    async def count_here() -> None:
        async with ThreadSensitiveContext():
            for _ in range(50):
                await cache.aincr("visits", 2)

    in_threads(count, count, lambda: asyncio.run(count_here()))
    assert cache.incr("visits", 0) == 2 * 50 + 2 * 50


@pytest.mark.parametrize(
    "delta", [1, -1, 0, 10**500, 10**800, 0.5], ids=["1", "-1", "0", "round", "many digits", "0.5"]
)
def test_a_missing_key_is_not_incremented(cache: ReplidictCache, delta: Any) -> None:
    """Incrementing a missing key raises a `ValueError`, and doesn't create the key."""
    with pytest.raises(ValueError, match="Key 'gone' not found"):
        cache.incr("gone", delta)
    assert not cache.has_key("gone") and not len(cache._dict)


def test_increments_leave_the_timeout(cache: ReplidictCache) -> None:
    """Incrementing a counter doesn't change its timeout."""
    cache.set("attempts", 1, timeout=50)
    assert cache.incr("attempts") == 2
    left = cache._dict.ttl(cache.make_and_validate_key("attempts"))
    assert left is not None and left <= 51


def test_all_caches_of_a_directory_are_one_dict(cache: ReplidictCache, tmp_path: Path) -> None:
    """All caches of a process with the same directory use one dict. Different options for it are refused."""
    other = ReplidictCache(str(tmp_path / "cache"), {"OPTIONS": {**QUICK, "MAX_ENTRIES": 5}, "KEY_PREFIX": "other"})
    assert other._dict is cache._dict
    with pytest.raises(ImproperlyConfigured, match="different arguments"):
        ReplidictCache(tmp_path / "cache", {"OPTIONS": {}}).get("key")
    with pytest.raises(ImproperlyConfigured, match="no_such_option"):
        ReplidictCache(tmp_path / "another", {"OPTIONS": {"no_such_option": 1}})


def test_there_is_no_limit_by_default(cache: ReplidictCache) -> None:
    """Without `MAX_ENTRIES` there is no limit, not even Django's default of 300 entries."""
    cache.set_many(dict.fromkeys(map(str, range(400)), 1))
    cache.set("another", 1)
    assert len(cache._dict.sub("django.cache/")) == 401


def test_what_expires_first_makes_room(tmp_path: Path) -> None:
    """If there are `MAX_ENTRIES`, adding another one first removes a third of them: those that expire first, and those
    without a timeout last. Changing an existing entry removes nothing."""
    cache = ReplidictCache(tmp_path / "cache", {"OPTIONS": {**QUICK, "MAX_ENTRIES": 6}})
    cache.set("a", 1, timeout=None)
    for key in "bcdef":
        cache.set(key, 1, timeout=100)
    cache.touch("b", timeout=200)
    cache.set("c", 2, timeout=200)
    assert [key for key in "abcdef" if cache.has_key(key)] == list("abcdef")
    assert cache.add("g", 1)
    assert [key for key in "abcdefg" if cache.has_key(key)] == list("abcfg")


@pytest.fixture
def aliases(tmp_path, monkeypatch):
    """Returns a cache with `MAX_ENTRIES` and one without, as if both were in the settings."""

    def make(limited, unlimited, query=""):
        url = f"replidict://{tmp_path}?share=false"
        both = [ReplidictCache(f"{url}&MAX_ENTRIES=3{query}", limited), ReplidictCache(url, unlimited)]
        settings = SimpleNamespace(configured=True, SESSION_ENGINE="replidict.contrib.django")
        monkeypatch.setattr("replidict.contrib.django.settings", settings)
        monkeypatch.setattr("replidict.contrib.django.caches", SimpleNamespace(all=lambda: both))
        return both

    return make


SHOP_ENGINE = """
from django.contrib.sessions.backends import cached_db
class SessionStore(cached_db.SessionStore):
    cache_key_prefix = "shop:"
"""


@pytest.fixture
def run_script(tmp_path):
    """A function that runs code in a new process, whose `SESSION_ENGINE` is the module `site_code`."""

    def run_script(site_code, code, backend="replidict.contrib.django.ReplidictCache", **options):
        (tmp_path / "site_code.py").write_text(site_code)
        alias = {"BACKEND": backend, "LOCATION": str(tmp_path / "cache"), "OPTIONS": {"share": False, **options}}
        lines = [
            f"import sys; sys.path.append({str(tmp_path)!r})",
            "from django.conf import settings",
            f"settings.configure(SESSION_ENGINE='site_code', CACHES={{'default': {alias!r}}})",
            "from django.core.cache import cache",
            code,
        ]
        return subprocess.check_output([sys.executable, "-c", "\n".join(lines)], text=True, timeout=60).strip()

    return run_script


def test_max_entries_limits_keys_that_only_begin_like_sessions(run_script):
    """The sessions and tombstones under the same `cache_key_prefix` are neither counted nor evicted."""
    code = """
import django; django.setup()
session, logged_out = "shop:" + "a" * 32, "shop:" + "b" * 32
products = [f"shop:product:{number}" for number in range(9)]
cache.set(session, {}, 600)
cache.delete(logged_out)
for key in products:
    cache.set(key, 1, None)
print(len(cache.get_many(products)), cache.has_key(session))
cache.set(logged_out, {})
print(cache.has_key(logged_out))
"""
    assert run_script(SHOP_ENGINE, code, MAX_ENTRIES=3).split() == ["3", "True", "False"]


@pytest.mark.parametrize("limit", [{"MAX_ENTRIES": 1}, {"prefix": "pages/", "max_bytes": "1MiB"}])
def test_a_limited_cache_works_without_djangos_setup(run_script, limit):
    """The session engine may need models, which can't be imported then."""
    engine = "import django.contrib.sessions.base_session"
    assert run_script(engine, "cache.set('a', 1); cache.set('b', 2); print(cache.get('b'))", **limit) == "2"


def test_a_limited_cache_works_if_the_session_engine_is_not_installed(run_script):
    """A worker may share the site's settings, but lack the packages that only its web server needs."""
    code = "import django; django.setup(); cache.set('a', 1); print(cache.get('a'))"
    assert run_script("import a_package_of_the_web_server", code, MAX_ENTRIES=10) == "1"


def test_a_subclass_may_read_while_it_is_created(run_script):
    """This also holds if the session engine has its own `cache_key_prefix`."""
    backend = """
from replidict.contrib.django import ReplidictCache
class Cache(ReplidictCache):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.generation = self.get("shop:generation", 1)
"""
    assert run_script(SHOP_ENGINE + backend, "print(cache.generation)", "site_code.Cache") == "1"


HASHED = {"KEY_FUNCTION": lambda *parts: sha256(repr(parts).encode()).hexdigest()}
SESSION = "django.contrib.sessions.cache"


@pytest.mark.parametrize(
    ("settings", "own", "other"),
    [
        (({"KEY_PREFIX": "pages"}, {"KEY_PREFIX": "users"}), "page", "user"),
        (({"KEY_PREFIX": "site"}, {"KEY_PREFIX": "site:users"}), "page", "user"),
        (({}, {"VERSION": 2}), "page", SESSION),
        (({"KEY_PREFIX": "sessions"}, {}), SESSION, "user"),
        ((HASHED, HASHED, "&prefix=pages/"), "page", SESSION),
    ],
)
def test_max_entries_limits_only_its_own_alias(aliases, settings, own, other):
    """The entries of another alias are neither counted nor evicted, although they expire first."""
    # The limited alias has `MAX_ENTRIES=3`. `own` and `other` begin the keys of the two aliases.
    limited, unlimited = aliases(*settings)
    unlimited.set_many(kept := {f"{other}{number}": number for number in range(5)}, 100)
    for key in (keys := [f"{own}{number}" for number in range(6)]):
        limited.set(key, 1, 600)
    assert unlimited.get_many(kept) == kept and list(limited.get_many(keys)) == keys[-3:]


def test_max_entries_spares_what_it_cannot_tell_apart(aliases):
    """If a key function hides which alias an entry belongs to, `MAX_ENTRIES` doesn't evict the other alias's entries,
    and a warning says to set a prefix."""
    limited, unlimited = aliases(HASHED, HASHED)
    unlimited.set_many(kept := dict.fromkeys("abcde", 1))
    with pytest.warns(UserWarning, match='"prefix"'):
        limited.set("page", 1)
    assert unlimited.get_many(kept) == kept


def test_a_prefix_bounds_clear(aliases):
    """`clear` removes only the entries under the cache's own prefix. A prefix that overlaps the default one is
    refused."""
    for cleared, other in (both := aliases({}, {}, "&prefix=pages/")), both[::-1]:
        cleared.set("key", 1)
        other.set("key", 2)
        cleared.clear()
        assert (cleared.get("key"), other.get("key")) == (None, 2)
    for prefix in ("django", "django.cache/pages/"):
        with pytest.raises(ImproperlyConfigured, match="overlaps"):
            aliases({}, {}, f"&prefix={prefix}")


def test_open_needs_no_majority(tmp_path):
    """`open` starts this machine's node although the other machines are not there yet."""
    addresses = free_addresses(3)
    ReplidictCache(tmp_path, {"OPTIONS": {**QUICK, "address": addresses[0], "peers": addresses, "share": False}}).open()

    # The node is running, so the directory is locked.
    with pytest.raises(ReplidictError, match="open"):
        ReplicatedDict(tmp_path, address=addresses[0], peers=addresses)


SESSIONS = """
import asyncio, sys
from importlib import import_module
from unittest import mock
import pytest
from django.conf import settings
from replidict import ReadTimeout
from replidict.api.for_adapters.lookup import Lookup

cache = {"BACKEND": "replidict.contrib.django.ReplidictCache", "LOCATION": sys.argv[1], "OPTIONS": {"share": False}}
settings.configure(CACHES={"default": cache}, SECRET_KEY="x")
Ours = import_module("replidict.contrib.django").SessionStore
Djangos = import_module("django.contrib.sessions.backends.cache").SessionStore
session = Djangos()
session["user"] = "ann"
session.save()
key = session.session_key
with mock.patch.object(Lookup, "keys", side_effect=ReadTimeout("no majority")):
    for load in (Ours(key).load, lambda: asyncio.run(Ours(key).aload())):
        with pytest.raises(ReadTimeout):
            load()
assert Ours(key)["user"] == "ann"
unknown = Ours("x" * 32)
assert unknown.load() == {} and unknown.session_key is None
"""


def test_an_outage_logs_nobody_out(tmp_path: Path) -> None:
    """The session engine raises the cache's error instead of dropping the session. It reads the sessions of Django's
    engine, and still drops an unknown session key."""
    subprocess.run([sys.executable, "-c", SESSIONS, str(tmp_path)], check=True, timeout=120)
