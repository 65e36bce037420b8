"""Helpers for tests of the HTTP API: a dict, clients and servers for it, and a check of error responses."""

import http.client
import json
import socket
from collections.abc import Collection, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from starlette.applications import Starlette
from starlette.testclient import TestClient

from replidict import Options
from replidict.http.app import application, asgi
from replidict.http.problems import PROBLEMS
from replidict.http.server import HttpServer, listening
from tests.support.clusters import Dict

BASE = "http://localhost:8001"
OPTIONS = Options(durability="process")


def path_of(key: str) -> str:
    """Return the path of a key. Dots are escaped, too, because clients resolve `/.` and `/..`."""
    return "/kv/" + quote(key, safe="").replace(".", "%2E")


def app_of(d: Dict, token: str | None = None) -> Starlette:
    """Return what `asgi` returns or, without a token, what `replidict serve` runs on loopback."""
    return application(d, None) if token is None else asgi(d, token=token)


@contextmanager
def client_of(d: Dict, *, token: str | None = None) -> Iterator[TestClient]:
    with TestClient(app_of(d, token), base_url=BASE, follow_redirects=False) as client:
        yield client


@contextmanager
def serving(d: Dict, *, token: str | None = None, port: int = 0) -> Iterator[tuple[int, HttpServer]]:
    """Serve the dict, by default on a free port. Yields the port and the server."""
    with serving_app(app_of(d, token), port) as port_and_server:
        yield port_and_server


@contextmanager
def serving_app(app: Starlette, port: int = 0) -> Iterator[tuple[int, HttpServer]]:
    """Like `serving`, for any application."""
    bound = listening(f":{port}")
    served = HttpServer(app, bound, OPTIONS)
    served.start()
    try:
        yield bound.getsockname()[1], served
    finally:
        served.stop()
        served.wait()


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
    assert set(body) - ({"keys"} if name in ("transaction-conflict", "out-of-range") else set()) == {
        "type",
        "title",
        "status",
        "detail",
    }
    assert isinstance(body["detail"], str) and body["detail"]
    return str(body["detail"])


class Client:
    """A connection that sends raw bytes and reads responses one by one."""

    def __init__(self, port: int, sent: bytes = b"", *, receive_buffer: int | None = None) -> None:
        """Connect to the server, and send the first bytes."""
        self.socket = socket.socket()
        if receive_buffer is not None:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
        self.socket.settimeout(60)
        self.socket.connect(("127.0.0.1", port))
        self._file = self.socket.makefile("rb")
        if sent:
            self.send(sent)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *exception: object) -> None:
        self._file.close()
        self.socket.close()

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def answer(self) -> tuple[int, bytes]:
        return self._answer()[::2]

    def problem(self) -> str:
        """Read the next response, which must be a problem, and return its type without `urn:replidict:`."""
        status, headers, content = self._answer()
        body = json.loads(content)
        assert headers["content-type"] == "application/problem+json"
        name = str(body["type"]).removeprefix("urn:replidict:")
        assert (body["status"], body["title"]) == PROBLEMS[name]
        assert status == body["status"]
        return name

    def _answer(self) -> tuple[int, dict[str, str], bytes]:
        status = 100
        while status == 100:
            lines = [line.decode().rstrip() for line in iter(self._file.readline, b"\r\n") if line or self._over()]
            status = int(lines[0].split()[1])
        headers = dict(line.lower().split(": ", 1) for line in lines[1:])
        return status, headers, self._file.read(int(headers.get("content-length", 0)))

    def _over(self) -> bool:
        raise ConnectionError("the server has hung up")

    def ends(self) -> None:
        """Read until the server closes or resets the connection."""
        with suppress(ConnectionError):
            while self._file.read1():
                pass


@contextmanager
def clients(port: int, requests: Collection[bytes]) -> Iterator[list[Client]]:
    """Open a connection for each request, and send all requests before any response is read."""
    with ExitStack() as stack:
        found = [stack.enter_context(Client(port)) for _ in requests]
        for client, each in zip(found, requests, strict=True):
            client.send(each)
        yield found


def request(
    port: int, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None
) -> tuple[int, bytes]:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as client:
        client.request(method, path, body, headers or {})
        response = client.getresponse()
        return response.status, response.read()


def manual_block(text: str) -> str:
    """Return the example in the HTTP reference that contains this text."""
    page = (Path(__file__).parents[2] / "docs/reference/http.md").read_text(encoding="utf-8")
    [block] = [block for block in page.split("```")[1::2] if text in block]
    return block.partition("\n")[2]
