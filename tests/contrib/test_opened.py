"""What several adapters have in common: how they open a dict, what their errors show, and what caches keep."""

import asyncio
import doctest
import pickle
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from replidict import DecodingError, EncodingError, Options, ReplicatedDict
from replidict.contrib import django
from replidict.contrib.apscheduler import ReplidictJobStore
from replidict.contrib.cachelib import ReplidictCache
from replidict.contrib.key_value import ReplidictStore
from replidict.contrib.limits import AsyncReplidictStorage, ReplidictStorage
from replidict.contrib.prometheus import Collector
from replidict.testing import Cluster
from tests.support.adapters import close_dicts as close_dicts
from tests.support.adapters import django_cache
from tests.support.clusters import QUICK, free_addresses, wait_until
from tests.support.values import Unreadable

pytestmark = pytest.mark.slow

Make = Callable[..., object]


MAKERS: list[Make] = [
    ReplidictCache,
    ReplidictStore,
    lambda path, **arguments: ReplidictStorage(f"replidict:{path}", **arguments),
    lambda path, **arguments: AsyncReplidictStorage(f"async+replidict:{path}", **arguments),
]
each_adapter = pytest.mark.parametrize("make", MAKERS, ids=["cachelib", "key_value", "limits", "limits.aio"])


@pytest.mark.parametrize("adapter", [ReplidictCache, ReplidictJobStore, ReplidictStorage, ReplidictStore, Collector])
def test_the_example_of_a_docstring(replidict_dict: ReplicatedDict[str, Any], adapter: type) -> None:
    """The example in an adapter's docstring works."""
    names = {"d": replidict_dict, adapter.__name__: adapter, "asyncio": asyncio}
    (example,) = doctest.DocTestFinder(recurse=False).find(adapter, globs=names)
    assert doctest.DocTestRunner().run(example).failed == 0


def test_a_node_runs_before_it_is_used(tmp_path: Path) -> None:
    """An adapter that is given an address starts its node when it is created, so that the cluster gets a majority."""
    addresses = free_addresses(1 + len(MAKERS))
    first, *others = addresses
    how: dict[str, Any] = {"peers": addresses, "options": QUICK}
    with ReplicatedDict[str, int](tmp_path / "first", address=first, **how) as d:
        for make, address in zip(MAKERS, others, strict=True):
            make(path=tmp_path / address, address=address, share=False, **how)
        wait_until(lambda: set(d.status().connected) == set(others), "all nodes run")


@each_adapter
@pytest.mark.parametrize(
    ("named", "arguments"),
    [
        ("linearizable", {"linearizable": "perhaps"}),
        ("adress", {"adress": "127.0.0.1:7000"}),
        ("peers", {"peers": ["nonsense"]}),
        ("prefix=None", {"prefix": None}),
    ],
)
def test_wrong_arguments(make: Make, named: str, arguments: dict[str, Any], tmp_path: Path) -> None:
    """A wrong argument is refused when the adapter is created, not by the first request."""
    with pytest.raises((TypeError, ValueError), match=named):
        make(path=tmp_path / "d", **arguments)
    assert list(tmp_path.iterdir()) == []


def test_different_arguments(tmp_path: Path) -> None:
    """Opening a directory again with different arguments raises an error that names them."""
    assert ReplidictCache(path=tmp_path, options=QUICK).set("k", 1)
    assert ReplidictCache(path=tmp_path, options=QUICK, timeout=10, share=True).get("k") == 1
    with pytest.raises(ValueError, match="different arguments: give the same secret everywhere"):
        ReplidictCache(path=tmp_path, options=QUICK, timeout=5, secret="not to be shown").get("k")


def test_discover_in_a_url_equals_a_list(tmp_path: Path) -> None:
    """Adapters share a directory whether they have the addresses of `discover` in a URL, a list or a tuple."""
    address, other = free_addresses(2)
    url = f"replidict://{tmp_path}?address={address}&voter_count=1&share=false"
    assert ReplidictCache(f"{url}&discover={address}", options=QUICK).set("k", 1)
    assert ReplidictCache(url, options=QUICK, discover=[address]).get("k") == 1
    assert ReplidictCache(url, options=QUICK, discover=(address,)).get("k") == 1
    with pytest.raises(ValueError, match="give the same discover everywhere"):
        ReplidictCache(url, options=QUICK, discover=[address, other])


def test_errors_show_no_key(tmp_path: Path) -> None:
    """A key may be a session id. Errors about its value contain it neither in the message nor in a cause that is shown.
    They suggest pickle only where it helps."""
    cache = ReplidictCache(path=tmp_path, codec=Unreadable(), options=Options(max_value_bytes=100), prefix="s/")
    with pytest.raises(EncodingError, match=r"^a value .* elsewhere$") as too_large:
        cache.set("session:id", "x" * 100)
    cache.set("id", "x")
    with pytest.raises(DecodingError, match=r"machine: no such key of the vault$") as unreadable:
        cache.get("id")
    assert too_large.value.__suppress_context__ and unreadable.value.__suppress_context__


# -- caches -----------------------------------------------------------------------------------------------------------


def of_cachelib(path: Path, *, pickle: bool = False) -> Any:
    return ReplidictCache(path=path, options=QUICK, pickle=pickle)


def of_django(path: Path, *, pickle: bool = False) -> Any:
    return django.ReplidictCache(path, {"OPTIONS": {"options": QUICK, "pickle": pickle}})


each_cache = pytest.mark.parametrize("cache", [of_cachelib, of_django])


@each_cache
def test_nothing_is_unpickled_that_was_stored_without(cache: Callable[..., Any], tmp_path: Path) -> None:
    """A cache with pickle never unpickles bytes that were stored by a cache without it."""
    plain = cache(tmp_path)
    pickling = cache(tmp_path, pickle=True)
    pickled = pickle.dumps(print)
    for value in (pickled, b"!" + pickled, bytearray(pickled)):
        plain.set("form", value)
        assert pickling.get("form") is None and plain.get("form") == value
    pickling.set("form", print)
    assert pickling.get("form") is print and plain.get("form") == value


@each_cache
def test_without_pickle_the_error_says_what_to_do(cache: Callable[..., Any], tmp_path: Path) -> None:
    """A value that can't be encoded is refused. The error names the setting for pickle, but not the key, which may be a
    session id."""
    plain = cache(tmp_path)
    for store in (plain.set, plain.add, lambda key, value: plain.set_many({key: value})):
        with pytest.raises(EncodingError, match=r"^can't store this value: object.* allow pickles: .*pickle.*True\W$"):
            store("session", object())
    assert plain.get("session") is None


@each_cache
def test_clear_leaves_what_is_not_the_caches(cache: Callable[..., Any], tmp_path: Path) -> None:
    """`clear` removes only what caches have stored, because the dict may also have the application's own keys."""
    plain = cache(tmp_path)
    plain.set_many({str(number): number for number in range(400)})
    with ReplicatedDict[str, Any](tmp_path, share=True, options=QUICK) as d:
        d["settings"] = "kept"
        assert len(d) == 400 + 1
        plain.clear()
        d.barrier()
        assert d == {"settings": "kept"}


CLEARING: dict[str, tuple[str, Callable[[ReplicatedDict[str, Any]], object]]] = {
    "django": ("django.cache/", lambda d: django_cache(d).clear()),
    "cachelib": ("cachelib/plain/", lambda d: ReplidictCache(d).clear()),
    "apscheduler": ("apscheduler/", lambda d: ReplidictJobStore(d).remove_all_jobs()),
    "limits": ("limits/fixed/", lambda d: ReplidictStorage(d=d).reset()),
    "limits.aio": ("limits/fixed/", lambda d: asyncio.run(AsyncReplidictStorage(d=d).reset())),
}


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("adapter", CLEARING)
def test_clear_removes_what_others_have_just_stored(replidict_cluster: Cluster, adapter: str) -> None:
    """Clearing an adapter on a node that lags behind also removes the entries that this node doesn't have yet."""
    prefix, clear = CLEARING[adapter]
    leader = replidict_cluster.leader()
    assert leader is not None
    behind = (leader + 1) % 3
    replidict_cluster.pause(behind)
    replidict_cluster[leader][f"{prefix}new"] = {"next_run_time": None, "job": {"id": "new"}}  # also valid as a job
    clearing = threading.Thread(target=clear, args=(replidict_cluster[behind],))
    clearing.start()
    time.sleep(0.2)  # if it didn't wait, it would read the outdated copy now
    replidict_cluster.resume(behind)
    clearing.join()
    replidict_cluster[leader].barrier()
    assert list(replidict_cluster[leader]) == []
