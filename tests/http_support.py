"""Helpers for tests of the HTTP API: an app that is called without a network, and a check of error responses."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

from starlette.testclient import TestClient

from replidict import Options, ReplicatedDict
from replidict.http.app import asgi
from replidict.http.problems import PROBLEMS
from tests.clusters import Dict

BASE = "http://localhost:8001"


def path_of(key: str) -> str:
    """Return the path of a key. Dots are escaped, too, because clients resolve `/.` and `/..`."""
    return "/kv/" + quote(key, safe="").replace(".", "%2E")


@contextmanager
def client_of(d: Dict, *, token: str | None = None) -> Iterator[TestClient]:
    with TestClient(asgi(d, token=token), base_url=BASE, follow_redirects=False) as client:
        yield client


@contextmanager
def store(
    root: Path,
    *,
    token: str | None = None,
    options: Options = Options(durability="process"),  # noqa: B008 -- frozen
) -> Iterator[tuple[Dict, TestClient]]:
    """Open a dict, and a client of the app that serves it."""
    with (
        ReplicatedDict[Any, Any](root / "d", options=options) as d,
        client_of(d, token=token) as client,
    ):
        yield d, client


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
