"""The storages for `limits`: the library's own tests, and what the storages promise beyond them."""

import asyncio
import re
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import limits.aio.strategies
import limits.strategies
import pytest
import slowapi
from flask import Flask
from flask.testing import FlaskClient
from flask_limiter import Limiter
from limits.errors import ConfigurationError, StorageError
from limits.limits import RateLimitItemPerMinute, RateLimitItemPerYear
from limits.storage import storage_from_string

from replidict import Options, ReplicatedDict
from replidict.contrib.limits import AsyncReplidictStorage, ReplidictStorage
from replidict.testing import Cluster
from tests.contrib.foreign_suites import results_of
from tests.support.adapters import close_dicts as close_dicts
from tests.support.clusters import wait_until
from tests.support.values import Unreadable

pytestmark = pytest.mark.slow

Dict = ReplicatedDict[str, Any]

LONG_TIMEOUT = 60.0
"""A timeout for calls that must succeed. Callers of one key take turns, which is slow on a busy machine."""

STRATEGIES = ["FixedWindowRateLimiter", "MovingWindowRateLimiter", "SlidingWindowCounterRateLimiter"]


@pytest.mark.exhaustive
def test_the_tests_of_limits(tmp_path: Path) -> None:
    """The library's tests pass, with the ordinary storage and with the one for coroutines."""
    cases = results_of("limits", tmp_path, "--numprocesses=2")
    assert len(cases) >= 61 and [case for case in cases if case[1]] == []


@pytest.mark.parametrize(("first", "second"), [(86_400, 0), (0, -86_400), (0, -1.7e9)])
def test_a_moving_window_outlasts_no_wrong_clock(replidict_dict: Dict, monkeypatch, first, second) -> None:
    """If hits are counted by two clocks, of which the second is far behind, a moving window still enforces its limit,
    and ends after one window."""
    storage = ReplidictStorage(d=replidict_dict, timeout=LONG_TIMEOUT)
    allowed = []
    for off in (first, second, second):
        monkeypatch.setattr("replidict.contrib.limits.time", SimpleNamespace(time=lambda off=off: time.time() + off))
        allowed.append(storage.acquire_entry("alice", 2, 600))
    began, hits = storage.get_moving_window("alice", 2, 600)
    assert (allowed, hits) == ([True, True, False], 2) and began == pytest.approx(time.time() + second, abs=60)
    assert replidict_dict.ttl("limits/moving/alice") <= 601


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_three_nodes_let_in_as_many_as_the_limit(replidict_cluster: Cluster, strategy: str) -> None:
    """Threads and coroutines on three nodes make requests at once, and exactly the allowed number is let in."""
    limit = RateLimitItemPerYear(25)

    def ask(d: Dict) -> int:
        limiter = getattr(limits.strategies, strategy)(ReplidictStorage(d=d, timeout=LONG_TIMEOUT))
        return sum(limiter.hit(limit, "alice") for _ in range(15))

    async def ask_at_once(d: Dict) -> int:
        limiter = getattr(limits.aio.strategies, strategy)(AsyncReplidictStorage(d=d, timeout=LONG_TIMEOUT))
        return sum(await asyncio.gather(*(limiter.hit(limit, "alice") for _ in range(15))))

    with ThreadPoolExecutor(6) as pool:
        let_in = [pool.submit(ask, d) for d in replidict_cluster]
        let_in += [pool.submit(lambda d: asyncio.run(ask_at_once(d)), d) for d in replidict_cluster]
        assert sum(each.result() for each in let_in) == 25


def test_a_sliding_window_admits_once_across_its_boundary(replidict_dict: Dict, monkeypatch) -> None:
    """A request is decided just before a window ends, and another is counted in the next window before the first is
    written. Only one of them gets the last free hits."""
    storage = ReplidictStorage(d=replidict_dict, timeout=LONG_TIMEOUT)
    clock = SimpleNamespace(time=lambda: 5999.9)
    monkeypatch.setattr("replidict.contrib.limits.time", clock)
    acquire = partial(storage.acquire_sliding_window_entry, "alice", 10, 600, 10)
    decide = storage._acquire_sliding

    def decide_and_be_overtaken(*arguments):
        is_allowed = decide(*arguments)
        if clock.time() < 6000:
            clock.time = lambda: 6000.0
            storage._acquire_sliding = decide
            with ThreadPoolExecutor() as pool:
                assert pool.submit(acquire).result()
        return is_allowed

    storage._acquire_sliding = decide_and_be_overtaken
    assert not acquire()

    # For a machine whose clock is behind, the figures agree with that refusal, and clearing ends it.
    clock.time = lambda: 5999.9
    assert storage.get_sliding_window("alice", 600)[2] == 10
    storage.clear_sliding_window("alice", 600)
    assert acquire()


@pytest.mark.parametrize(("own", "neighbour"), [("shop", "shop2"), ("limits/", "limits/shop/"), ("", "shop/")])
@pytest.mark.parametrize("is_async", [False, True])
def test_reset_leaves_a_longer_prefix_alone(replidict_dict: Dict, own: str, neighbour: str, is_async: bool) -> None:
    """`reset` removes the windows of every kind, but not those of a storage whose prefix begins with its own."""

    def count_hits(prefix: str) -> ReplidictStorage:
        storage = ReplidictStorage(d=replidict_dict, prefix=prefix, timeout=LONG_TIMEOUT)
        assert storage.incr("a", 600) and storage.acquire_entry("a", 1, 600)
        assert storage.acquire_sliding_window_entry("a", 1, 600)
        return storage

    count_hits(neighbour)
    others = set(replidict_dict)
    storage = count_hits(own)
    removed = asyncio.run(AsyncReplidictStorage(d=replidict_dict, prefix=own).reset()) if is_async else storage.reset()
    assert removed == 3 and set(replidict_dict) == others


def test_a_refusal_writes_nothing(replidict_dict: Dict) -> None:
    """In moving and sliding windows, a refused request writes nothing to the dict."""
    storage = ReplidictStorage(d=replidict_dict, timeout=LONG_TIMEOUT)
    for acquire in (storage.acquire_entry, storage.acquire_sliding_window_entry):
        assert acquire("alice", 2, 10**8, 2)
        revision = replidict_dict.revision
        assert not acquire("alice", 2, 10**8)
        assert replidict_dict.revision == revision


def test_a_moving_window_stays_small(replidict_dict: Dict) -> None:
    """However many requests a moving window lets in, its value has a few hundred entries at most."""
    storage = ReplidictStorage(d=replidict_dict, timeout=LONG_TIMEOUT)
    assert all(storage.acquire_entry("alice", 1000, 30) for _ in range(500))
    assert len(replidict_dict["limits/moving/alice"]) <= 201


def test_a_window_ends_in_time(replidict_dict: Dict) -> None:
    """A fixed window's count is 0 as soon as its time is over, even if the dict still has the key, and the next hit
    begins a new window."""
    storage: Any = ReplidictStorage(d=replidict_dict, timeout=LONG_TIMEOUT)
    assert [storage.incr("bob", 60, amount) for amount in (0, 2, 0, 1)] == [0, 2, 2, 3]
    assert storage.incr("alice", 0.1, 3) == 3
    time.sleep(0.11)
    assert (storage.get("alice"), storage.incr("alice", 60), storage.get("alice")) == (0, 1, 1)


def test_keys_do_not_collide(replidict_dict: Dict) -> None:
    """Storages with different prefixes, different kinds of windows and other keys in the dict don't interfere."""
    replidict_dict["mine"] = 1
    first = ReplidictStorage(d=replidict_dict, timeout=LONG_TIMEOUT)
    second = ReplidictStorage(d=replidict_dict, prefix="second/", timeout=LONG_TIMEOUT)
    assert (first.incr("a", 60), second.incr("a", 60), first.incr("a", 60)) == (1, 1, 2)
    assert first.acquire_entry("a", 1, 60)

    # `reset` returns how many keys it removed: the counter and the moving window of the first storage.
    assert (first.get("a"), first.reset(), first.get("a"), second.get("a")) == (2, 2, 0, 1)
    assert replidict_dict["mine"] == 1


def test_values_of_others_are_not_decoded(tmp_path: Path) -> None:
    """The storage for coroutines works although this machine can't decode a value of the program."""
    with ReplicatedDict[str, Any](tmp_path, codec=Unreadable()) as d:
        d[""] = "the program's own"
        assert asyncio.run(AsyncReplidictStorage(d=d).get("alice")) == 0


def limited_app(**settings: Any) -> tuple[FlaskClient, Limiter]:
    """Return a client of a Flask application that has one page, and the limiter with these settings."""
    app = Flask(__name__)
    limiter = Limiter(lambda: "alice", app=app, **settings)
    app.add_url_rule("/", "page", lambda: "hello")
    return app.test_client(), limiter


def test_without_a_majority(replidict_cluster: Cluster) -> None:
    """Without a majority, Flask-Limiter counts in memory. Once there is one again, it counts in the dict."""
    d = replidict_cluster[0]
    options: dict[str, Any] = {"d": d, "timeout": LONG_TIMEOUT}
    client, limiter = limited_app(
        storage_uri="replidict:", storage_options=options, default_limits=["1000/day"], in_memory_fallback=["1/day"]
    )
    assert client.get("/").status_code == 200
    limiter.storage._timeout = 0.5  # only now, because the first request must not use up the fallback limit
    storage = ReplidictStorage(d=d, timeout=0.5, wrap_exceptions=True)

    # Without a majority, the storage fails, and the fallback limit of one request a day applies.
    replidict_cluster.partition({0}, {1, 2})
    started = time.monotonic()
    assert not storage.check()
    assert not asyncio.run(AsyncReplidictStorage(d=d).check())
    assert time.monotonic() - started < d._core.timeout, "a check must not wait as long as a write does"
    with pytest.raises(StorageError):
        storage.incr("alice", 60)
    assert [client.get("/").status_code for _ in range(2)] == [200, 429]

    # With the majority back, the limit in the dict applies again.
    replidict_cluster.heal()
    wait_until(storage.check, "the storage reaches a majority again")
    wait_until(lambda: client.get("/").status_code == 200, "it counts in the dict again", 30)
    wait_until(limiter.storage.check, "the limiter's own storage reaches a majority, too")


def test_the_log_says_why_there_is_no_storage(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """If the directory can't be opened, the storage logs why, because Flask-Limiter silently counts in memory."""
    (tmp_path / "file").touch()
    uri = f"replidict:{tmp_path}/file"
    client, _ = limited_app(storage_uri=uri, default_limits=["1/day"], in_memory_fallback_enabled=True)
    assert [client.get("/").status_code for _ in range(2)] == [200, 429]
    assert f"can't be opened: {tmp_path}/file" in caplog.text


def test_each_example_knows_the_storage() -> None:
    """Each example in the guide to rate limits imports the module that registers the storage, so it can be copied by
    itself."""
    page = (Path(__file__).parents[2] / "docs/guides/rate-limits.md").read_text()
    examples = [each for each in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if "replidict:" in each]
    assert len(examples) == 3 and all("import replidict.contrib.limits" in each for each in examples)


def test_storages_of_a_directory_share_a_dict(tmp_path: Path) -> None:
    """All storages of a process with the same URI count together, whether they are for threads or for coroutines."""
    arguments: Any = {"options": Options(durability="process")}
    uri = f"replidict://{tmp_path}?timeout=5&insecure=false"
    plain = [storage_from_string(uri, **arguments) for _ in range(2)]
    limit = RateLimitItemPerMinute(3)
    assert all(limits.strategies.FixedWindowRateLimiter(each).hit(limit) for each in plain)

    async def hit() -> list[bool]:
        limiter = limits.aio.strategies.FixedWindowRateLimiter(storage_from_string(f"async+{uri}", **arguments))
        return [await limiter.hit(limit) for _ in range(2)]

    assert asyncio.run(hit()) == [True, False]


@pytest.mark.parametrize("uri", [None, "replidict:", "replidict://data", "replidict://10.0.0.1:7000/data"])
def test_a_uri_without_a_directory(uri: str | None) -> None:
    """A storage that isn't given a directory on this machine raises an error that says what to give."""
    with pytest.raises(ConfigurationError, match="replidict:///DIRECTORY"):
        ReplidictStorage(uri)


def test_the_limiters_take_the_url(tmp_path: Path) -> None:
    """Flask-Limiter and SlowAPI count in the same dict if they have the same URL."""
    url = f"replidict://{tmp_path}?share=false&timeout=60"
    both = Limiter(str, app=Flask(__name__), storage_uri=url), slowapi.Limiter(str, storage_uri=url)
    assert [each.limiter.hit(RateLimitItemPerYear(1), "ann") for each in both] == [True, False]
