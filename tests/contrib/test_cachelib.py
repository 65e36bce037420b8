"""The cache for cachelib: cachelib's own tests, and what the cache promises beyond them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from flask import Flask, Response, session
from flask_caching import Cache
from flask_session import Session  # type: ignore[import-untyped]

from replidict import ReplicatedDict
from replidict.contrib.cachelib import ReplidictCache
from replidict.testing import Cluster
from tests.contrib.foreign_suites import results_of
from tests.support.adapters import close_dicts as close_dicts

pytestmark = pytest.mark.slow

Dict = ReplicatedDict[str, Any]


@pytest.mark.exhaustive
def test_the_tests_of_cachelib(tmp_path: Path) -> None:
    """cachelib's tests of caches pass, with pickle and without it."""
    cases = results_of("cachelib", tmp_path, below="tests")
    assert len(cases) >= 50 and [case for case in cases if case[1]] == []


def test_any_machine_goes_on_with_a_session() -> None:
    """A session that was stored on one machine is there for the next request on another, however soon that comes."""

    def client_of(d: Dict) -> Any:
        app = Flask(__name__)
        app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=ReplidictCache(d))
        Session(app)

        @app.get("/")
        def count() -> str:
            session["visits"] = session.get("visits", 0) + 1
            return str(session["visits"])

        return app.test_client(use_cookies=False)

    with Cluster(3) as cluster:
        clients = [client_of(d) for d in cluster]
        cookie = clients[0].get("/").headers["Set-Cookie"]
        answers = [clients[number % 3].get("/", headers={"Cookie": cookie}).text for number in range(1, 60)]
    assert answers == [str(number) for number in range(2, 61)]


def test_flask_caching_keeps_responses(tmp_path: Path) -> None:
    """Flask-Caching can create the cache from its settings, and can cache whole responses with pickle."""
    app = Flask(__name__)
    options = {"path": tmp_path, "pickle": True}
    cache = Cache(app, config={"CACHE_TYPE": "replidict.contrib.cachelib.ReplidictCache", "CACHE_OPTIONS": options})
    view_calls = []

    @app.get("/")
    @cache.cached()
    def page() -> Response:
        view_calls.append(1)
        return Response("made once", status=203)

    answers = [app.test_client().get("/") for _ in range(2)]
    assert [(answer.text, answer.status_code) for answer in answers] == [("made once", 203)] * 2
    assert view_calls == [1]


def test_counters_expire(replidict_dict: Dict) -> None:
    """Changing a counter keeps its timeout. A new counter gets the default timeout."""
    cache = ReplidictCache(replidict_dict, prefix="", default_timeout=500)
    cache.set("attempts", 1, timeout=50)
    assert (cache.inc("attempts"), cache.inc("visits"), cache.dec("visits", 0)) == (2, 1, 1)
    attempts, visits = map(replidict_dict.ttl, ["plain/attempts", "plain/visits"])
    assert attempts is not None and visits is not None
    assert 0 < attempts <= 51 and 400 < visits <= 501


def test_clear_refuses_a_prefix_without_a_separator(replidict_dict: Dict) -> None:
    """Such a cache reads and writes as any other. But `clear` would also remove its neighbours, so that needs
    `partial=True`."""
    replidict_dict["shopping/7"] = "tea"
    cache = ReplidictCache(replidict_dict, prefix="shop", max_bytes="1MB")
    cache.set("page", "<p>")
    with pytest.raises(ValueError, match=r"'shop/'.*partial=True"):
        cache.clear()
    assert cache.get("page") == "<p>" and "shopping/7" in replidict_dict
    assert ReplidictCache(replidict_dict, prefix="shop", partial=True).clear() and not replidict_dict


def test_a_url_may_say_partial(tmp_path: Path) -> None:
    """`partial` is a setting like the cache's others."""
    assert ReplidictCache(f"replidict://{tmp_path}?prefix=shop&partial=true&share=false").clear()


def test_a_dict_or_a_path(replidict_dict: Dict, tmp_path: Path) -> None:
    """A cache needs either a dict or the arguments to open one. Anything else raises a `TypeError`."""
    for arguments in (
        {},
        {"d": "data"},
        {"d": replidict_dict, "path": tmp_path},
        {"d": replidict_dict, "share": True},
    ):
        with pytest.raises(TypeError, match="path="):
            ReplidictCache(**arguments)
