"""Helpers for tests of the HTTP API: a dict, clients and servers for it, and a check of error responses."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from starlette.testclient import TestClient

from replidict import Options, ReplicatedDict
from replidict.http.app import asgi
from replidict.http.problems import PROBLEMS
from replidict.http.server import HttpServer, listening
from tests.support.clusters import Dict

BASE = "http://localhost:8001"
OPTIONS = Options(durability="process")


def path_of(key: str) -> str:
    """Return the path of a key. Dots are escaped, too, because clients resolve `/.` and `/..`."""
    return "/kv/" + quote(key, safe="").replace(".", "%2E")


@contextmanager
def client_of(d: Dict, *, token: str | None = None) -> Iterator[TestClient]:
    with TestClient(asgi(d, token=token), base_url=BASE, follow_redirects=False) as client:
        yield client


@contextmanager
def serving(d: Dict, *, token: str | None = None, port: int = 0) -> Iterator[tuple[int, HttpServer]]:
    """Serve the dict, by default on a free port. Yields the port and the server."""
    bound = listening(f":{port}")
    served = HttpServer(asgi(d, token=token), bound, OPTIONS)
    served.start()
    try:
        yield bound.getsockname()[1], served
    finally:
        served.stop()
        served.wait()


@pytest.fixture
def d(tmp_path: Path) -> Iterator[Dict]:
    with ReplicatedDict[Any, Any](tmp_path / "d", options=OPTIONS) as d:
        yield d


@pytest.fixture
def client(d: Dict) -> Iterator[TestClient]:
    """A client that calls the app for `d` without a network."""
    with client_of(d) as client:
        yield client


@pytest.fixture
def port(d: Dict) -> Iterator[int]:
    """The port of a server for `d`."""
    with serving(d) as (port, _):
        yield port


def assert_problem(response: Any, name: str | None, status: int | None = None) -> str:
    """Check that a response is a problem of this type, in the format of RFC 9457. Returns its detail."""
    body = response.json()
    assert response.headers["Content-Type"] == "application/problem+json", response.text
    if name is None:
        assert body["type"] == "about:blank"
    else:
        assert body["type"] == f"urn:replidict:{name}", body
        assert (body["status"], body["title"]) == PROBLEMS[name]
    assert response.status_code == body["status"] == (status or body["status"]), body
    assert set(body) - ({"keys"} if name == "transaction-conflict" else set()) == {"type", "title", "status", "detail"}
    assert isinstance(body["detail"], str) and body["detail"]
    return str(body["detail"])
