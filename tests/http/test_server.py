"""The HTTP server over real sockets: slow, greedy and malformed clients, too many connections, and shutdown."""

import asyncio
import errno
import json
import logging
import select
import signal
import socket
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from replidict import ReplidictError
from replidict.http import limits, server
from replidict.http.connection import LimitedConnection
from replidict.http.problems import Problem
from replidict.http.server import HttpServer, _Signals, check_protected, listening
from replidict.runtime.logging_thread import LogThrottle
from replidict.security.tokens import new_token
from tests.support.clusters import Dict, free_addresses, in_an_outage, open_member, wait_until
from tests.support.http import OPTIONS, Client, app_of, client_of, clients, path_of, request, serving
from tests.support.http import port as port
from tests.support.platforms import has_ipv6

pytestmark = pytest.mark.slow


def put(path: str, body: bytes = b"", *headers: str, length: int | None = None) -> bytes:
    lines = [f"PUT {path} HTTP/1.1", "Host: localhost", f"Content-Length: {len(body) if length is None else length}"]
    return "\r\n".join([*lines, *headers]).encode() + b"\r\n\r\n" + body


GET = b"GET /kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n"


# -- keys -----------------------------------------------------------------------------------------------------------


def test_dots_are_text(d: Dict, port: int) -> None:
    """The server does not resolve dots in paths, so keys may contain them."""
    for path in (".", "..", "a/../b", "./a", "%2e/b"):
        assert request(port, "PUT", f"/kv/{path}", b"v")[0] == 204
    assert list(d) == [".", "..", "a/../b", "./a", "./b"]


def test_a_percent_sign_that_begins_no_escape(d: Dict, port: int) -> None:
    """A % that begins no escape is refused. It does not stand for the character %, whose URL is %25."""
    d["%"] = "v"
    d["100%"] = "v"
    paths = ["/kv/%", "/kv/100%", "/kv/a%4", "/kv/a%zz/b"]
    reads = [GET.replace(b"/kv/k", target.encode()) for target in (*paths, "/kv?prefix=%", "/kv?after=%0g")]
    with Client(port) as client:
        for sent in (*reads, *(put(path, b"x") for path in paths)):
            client.send(sent)
            assert client.problem() == "bad-argument"
        client.send(GET.replace(b"/kv/k", b"/kv/100%25"))
        assert client.answer() == (200, b"v")
    assert d == {"%": "v", "100%": "v"}


def test_a_body_that_is_announced_and_empty(d: Dict, port: int) -> None:
    """A client that sends `Expect: 100-continue` but no body is answered at once, and can reuse the connection."""
    for length in ("Content-Length: 0\r\n", ""):
        for method, status in (("GET", 200), ("PUT", 204), ("DELETE", 204), ("PATCH", 405)):
            d["k"] = "v"
            head = f"{method} /kv/k HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\n{length}\r\n"
            with Client(port, head.encode()) as client:
                assert client.answer()[0] == status
                client.send(GET)
                assert client.answer()[0] == (404 if method == "DELETE" else 200)


# -- slow clients ---------------------------------------------------------------------------------------------------


@pytest.fixture
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the server's time limits."""
    monkeypatch.setattr("replidict.http.connection.HEAD_SECONDS", 0.3)
    monkeypatch.setattr("replidict.http.connection.TAKING_SECONDS", 0.3)
    monkeypatch.setattr("replidict.http.connection.CHECK_SECONDS", 0.05)
    monkeypatch.setattr(limits, "SECONDS", 0.3)


def test_slow_requests(hurried: None, d: Dict, port: int) -> None:
    """A client that does not finish the head or body of its request in time gets an error and is disconnected. Nothing
    is written."""
    heads = [b"G", b"GET /kv/k HTTP/1.1\r\nHost: local"]
    bodies = [put("/kv/k", b"abc", length=10), put("/kv/k", b"", "Expect: 100-continue", length=1)]
    # The first client sends one complete request before its incomplete one.
    with clients(port, [GET + b"GET", *heads, *bodies]) as slow:
        assert slow[0].problem() == "key-absent"
        for client in slow:
            assert client.problem() == "request-too-slow"
            client.ends()
    assert d == {}


def test_a_body_that_trickles_in(hurried: None, port: int) -> None:
    """The time limit is for the whole body: a byte now and then does not extend it."""
    with Client(port, put("/kv/k", length=1_000_000)) as client:
        while not select.select([client.socket], [], [], 0.02)[0]:
            client.send(b"x")
        assert client.problem() == "request-too-slow"


def test_idle_connections_stay(monkeypatch: pytest.MonkeyPatch, port: int) -> None:
    """An idle connection is not treated as a slow one, even before its first request or after an early answer."""
    monkeypatch.setattr("replidict.http.connection.CHECK_SECONDS", 0.05)
    # The first client sends nothing, the second a whole request, and the third is answered before it has sent its body.
    with clients(port, [b"", GET, put("/unknown", length=1)]) as (unused, used, early):
        assert used.answer()[1] and early.answer()[1]
        early.send(b"x")
        assert _served(port)  # so the body has arrived, too
        monkeypatch.setattr("replidict.http.connection.HEAD_SECONDS", 0.3)
        # Let the time limit for requests pass twice, by waiting until another client is refused as too slow.
        for _ in range(2):
            with Client(port, b"G") as slow:
                assert slow.problem() == "request-too-slow"  # the time limit has passed
        for idle in (unused, used, early):
            idle.send(GET)
            assert idle.answer()[0] == 404


def test_idle_connections_are_closed_in_the_end(hurried: None, monkeypatch: pytest.MonkeyPatch, d: Dict) -> None:
    """The server closes idle connections after the keep-alive timeout. It sends no response then, which a load balancer
    could mistake for the answer to its next request."""
    monkeypatch.setattr(server, "KEEP_ALIVE_SECONDS", 0.6)
    with serving(d) as (port, _), Client(port) as unused, Client(port, GET) as used:
        assert used.answer()[0] == 404
        unused.ends()
        used.ends()


def test_clients_that_read_nothing(hurried: None, d: Dict, port: int) -> None:
    """A client that requests much and reads nothing is disconnected."""
    d["k"] = "x" * 4_000_000
    with Client(port, GET * 3, receive_buffer=4096) as client:
        error = (socket.SOL_SOCKET, socket.SO_ERROR)
        wait_until(lambda: client.socket.getsockopt(*error) == errno.ECONNRESET, "the server has cut it off")


def test_clients_that_read_slowly(hurried: None, monkeypatch: pytest.MonkeyPatch, d: Dict) -> None:
    """A client that keeps reading gets the whole response, however long that takes."""
    monkeypatch.setattr("replidict.http.connection.TAKING_SECONDS", 2.0)
    d["k"] = "x" * 4_000_000
    with serving(d) as (port, served):
        # With a small send buffer, the server notices each time that the client reads.
        served._bound.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
        with Client(port, GET, receive_buffer=65536) as client:
            left = 4_000_000
            while left > 0:
                time.sleep(0.03)
                part = client.socket.recv(40_000)
                assert part, "the server has cut it off"
                left -= len(part)


# -- greedy clients -------------------------------------------------------------------------------------------------


def test_too_large_a_body_is_refused_early(d: Dict, port: int) -> None:
    """413 is sent before the body is complete. A client that finishes its body gets it, too, and can reuse the
    connection."""
    size = OPTIONS.max_value_bytes
    chunked = b"PUT /kv/k HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n" % size
    for begin, rest in (
        (put("/kv/k", b"x" * 1000, length=size), b"x" * (size - 1000)),
        (chunked + b"x" * size + b"\r\n", b"0\r\n\r\n"),
    ):
        with Client(port, begin) as client:
            assert client.problem() == "body-too-large"
            client.send(rest)
            client.send(GET)
            assert client.problem() == "key-absent"
    assert d == {}


def test_an_early_refusal_arrives_although_the_connection_ends(d: Dict) -> None:
    """A client that wants no keep-alive, and sends its whole body before it reads, gets the refusal and no reset."""
    body = bytes(10_000_000)
    token = "Authorization: Bearer the-token"
    with serving(d, token="the-token") as (port, _):
        for head, problem in {
            put("/kv/k", b"", "Connection: close", length=len(body)): "bad-token",
            put("/kv/k", b"", "Connection: close", token, length=len(body)): "body-too-large",
            put("/kv/k?ttl=x", b"", token, length=len(body)).replace(b"/1.1", b"/1.0"): "bad-argument",
        }.items():
            with Client(port, head + body) as client:
                assert client.problem() == problem
                assert client.socket.recv(1) == b""


def test_bodies_without_end(port: int) -> None:
    """A client that keeps sending after it was refused is disconnected."""
    with Client(port, put("/kv/k", length=2**40)) as client:
        assert client.problem() == "body-too-large"
        with pytest.raises(ConnectionError):
            while True:
                client.send(b"x" * 1_000_000)


def test_bodies_together(monkeypatch: pytest.MonkeyPatch, d: Dict) -> None:
    """If the bodies of several requests would take too much memory together, the latest are refused."""
    # There is now room for four of the largest bodies. Six clients each send all but the last byte of one.
    monkeypatch.setattr(limits, "MIN_ROOM", 0)
    size = OPTIONS.max_value_bytes - 1000
    unfinished = [put(f"/kv/{number}", b"x" * (size - 1), length=size) for number in range(6)]
    with serving(d) as (port, _), clients(port, unfinished) as senders:
        refused: set[Client] = set()
        while len(refused) < 2:
            readable, _, _ = select.select([client.socket for client in senders], [], [], 60)
            for client in senders:
                if client.socket in readable and client not in refused:
                    assert client.problem() == "busy"
                    refused.add(client)

        # All clients send their last byte. The two that were refused then store a small value under "again".
        for client in senders:
            client.send(b"x" + (put("/kv/again", b"v") if client in refused else b""))
            assert client.answer()[0] == 204
    assert len(d) == 5


def test_the_size_limit_of_heads(port: int) -> None:
    """Headers and query may have 64 KiB in total, in addition to the longest possible key. One byte more is refused
    with 431, even before the head is complete."""
    longest = path_of("ä" * ((OPTIONS.max_key_bytes - 4) // 2) + "a").encode()
    # The longest value of the header X that fits into the limit.
    bound = 64 * 1024 - len(b"Host: localhost\r\nX: \r\n")
    # `one` is a request with a given target and one such header. `many` has 1,500 short headers.
    one = b"GET %s HTTP/1.1\r\nHost: localhost\r\nX: %s\r\n\r\n"
    many = b"GET /kv/k HTTP/1.1\r\nHost: localhost\r\n" + b"X: %s\r\n" % (b"x" * 105) * 1500 + b"\r\n"
    # Any problem other than "head-too-large" shows that the head was accepted.
    for head, problem in {
        one % (longest, b"x" * bound): "key-absent",
        one % (longest, b"x" * (bound + 1)): "head-too-large",
        one % (b"/kv/k?" + b"x" * (bound - 99), b"x" * 99): "bad-argument",
        one % (b"/kv/k?" + b"x" * (bound - 99), b"x" * 100): "head-too-large",
        one % (b"/kv/k", b"x" * 70_000): "head-too-large",
        one % (b"/kv/k", b"x" * 300_000): "head-too-large",
        many: "head-too-large",
        b"GET /kv/" + b"x" * 400_000: "head-too-large",
    }.items():
        with Client(port, head) as client:
            assert client.problem() == problem


def test_malformed_requests(d: Dict, port: int) -> None:
    """A request that is not valid HTTP/1.1 gets an error in the usual format, and writes nothing."""
    chunked = b"PUT /kv/k HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
    for sent in (
        b"garbage\r\n\r\n",
        # The beginning of a TLS handshake.
        b"\x16\x03\x01\x00\xa5\x01\x00\x00\xa1\x03\x03" + bytes(200),
        # A path that is not ASCII, and a request without a Host header.
        b"GET /kv/\xff HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /kv/k HTTP/1.1\r\n\r\n",
        # Two different lengths, an unsupported encoding, and an invalid chunk size.
        put("/kv/k", b"", "Content-Length: 5"),
        put("/kv/k", b"", "Transfer-Encoding: gzip"),
        chunked + b"zz\r\n",
        # Chunks in HTTP/1.0, and chunks together with a Content-Length.
        chunked.replace(b"1.1", b"1.0") + b"0\r\n\r\n",
        put("/kv/k", b"0\r\n\r\n" + GET, "Transfer-Encoding: chunked"),
    ):
        with Client(port, sent) as client:
            assert client.problem() == "malformed-request", sent
            client.socket.shutdown(socket.SHUT_WR)
            client.ends()
    assert d == {}


def test_a_request_that_was_answered_gets_no_second_response(port: int) -> None:
    """If the rest of its body is malformed, a proxy would take that response for the answer to its next request."""
    with Client(port, b"PUT /kv/k?ttl=x HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n") as client:
        assert client.problem() == "bad-argument"
        client.send(b"zz\r\n")
        with pytest.raises(ConnectionError):
            client.answer()


def test_no_error_repeats_a_credential(port: int) -> None:
    """A token in a malformed line, in the wrong header or in the query doesn't appear in the response."""
    queries = ["s3cret", "s3cret=", "token=s3cret", "token=s3cret x", "ttl=5?token=s3cret", "type=json;token=s3cret"]
    reads = [b"/kv?limit=1", b"/kv?consistency=local", b"/watch?after=1"]
    for sent in (
        put("/kv/k", b"", "Authorization : Bearer s3cret"),
        put("/kv/k", b"", "Authorization: Bearer 's3cret\0"),
        put("/kv/k", b"", 'If-Match: "1"', " Authorization: Bearer s3cret"),
        put("http://ann:s3cret@localhost/kv/k"),
        b"PUT /kv/k HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\nBearer s3cret\r\n",
        *(put(f"/kv/k?{query}") for query in queries),
        *(GET.replace(b"/kv/k", target + b"?token=s3cret") for target in reads),
    ):
        with Client(port, sent) as client:
            status, body = client.answer()
        assert status in (400, 421) and b"s3cret" not in body, sent


@pytest.mark.parametrize("token", ["sesameOK", "open sesame, and be quick", "0123456789abcdef" * 6])
def test_no_error_repeats_a_token_in_a_key_or_name(d: Dict, token: str) -> None:
    """Errors hide the request's own token and any access token, even if they would show only a part of it."""
    with client_of(d, token=token) as client:
        assert token[:8] not in client.get(f"/?{token}=").text
        client.headers["Authorization"] = f"Bearer {token}"
        for secret in (token, new_token()):
            compare = [{"key": key, "revision": 99} for key in ("plain", secret)]
            conflict = client.post("/transaction", json={"operations": [], "compare": compare})
            assert conflict.json()["keys"] == ["plain"]
            for response in (
                conflict,
                client.get(f"/kv/k&token={secret}"),
                client.get(f"/watch?{secret}="),
                client.post("/transaction", json={secret: 1}),
                client.post("/transaction", json={"operations": [{"op": secret}]}),
            ):
                assert response.is_client_error and secret[:8] not in response.text
        assert "'plain'" in client.get("/kv/plain").text
        assert "'prefx'" in client.get("/kv?prefx=").text


@pytest.mark.parametrize(
    ("token", "key"),
    [
        ("password", "users/1/password"),
        ("billing-service-8f3a9c0d1e2f4a5b", "billing-service-config"),
        ("sesameOK", "rdt_0123456789abcdef_owner"),
    ],
)
def test_a_key_that_resembles_a_token_keeps_its_conflict(d: Dict, token: str, key: str) -> None:
    """Programs still learn which key to read again, and people what has happened."""
    with client_of(d, token=token) as client:
        client.headers["Authorization"] = f"Bearer {token}"
        conflict = client.post("/transaction", json={"operations": [], "compare": [{"key": key, "revision": 99}]})
    assert conflict.json()["keys"] == [key]
    assert "nothing was written" in conflict.json()["detail"]


def test_a_silent_client_above_the_limit_is_refused(hurried: None, monkeypatch: pytest.MonkeyPatch, port: int) -> None:
    """Above the connection limit, the server waits only briefly for a request."""
    monkeypatch.setattr("replidict.http.connection.MAX_CONNECTIONS", 0)
    with Client(port) as client:
        assert client.problem() == "busy"


def test_too_many_connections(monkeypatch: pytest.MonkeyPatch, port: int, caplog: pytest.LogCaptureFixture) -> None:
    """Above the connection limit, a new client gets a "busy" error. Far above it, the client is disconnected without a
    response. Existing clients are not affected, and the log says why."""
    monkeypatch.setattr("replidict.http.connection._log_throttle", LogThrottle("HTTP"))
    monkeypatch.setattr("replidict.http.connection.MAX_CONNECTIONS", 5)
    monkeypatch.setattr("replidict.http.connection.MAX_REJECTED", 2)
    with clients(port, [GET] * 5) as within:
        assert {client.problem() for client in within} == {"key-absent"}
        with clients(port, [GET] * 2) as above:
            assert {client.problem() for client in above} == {"busy"}
            with Client(port) as eighth:
                eighth.ends()
        for client in within:
            client.send(GET)
            assert client.problem() == "key-absent"
    wait_until(lambda: _served(port), "there is room again")
    wait_until(lambda: "refused, because 5 are connected" in caplog.text, "it is logged")


@pytest.mark.parametrize("sent", [b"", GET])
def test_an_idle_connection_makes_room(hurried: None, monkeypatch: pytest.MonkeyPatch, port: int, sent: bytes) -> None:
    """At the connection limit, the server closes an idle connection to make room for a new client, well before the
    keep-alive timeout."""
    monkeypatch.setattr("replidict.http.connection.MAX_CONNECTIONS", 1)
    with Client(port, sent) as idle:
        assert not sent or idle.problem() == "key-absent"
        wait_until(lambda: _served(port), "a new client is served", timeout=server.KEEP_ALIVE_SECONDS / 2)
        idle.ends()


def _served(port: int) -> bool:
    try:
        return request(port, "GET", "/kv/k")[0] == 404
    except OSError:
        return False


def test_clients_that_close_their_half(port: int) -> None:
    """A client that shuts down its sending side still gets the responses to all its pipelined requests, in order. Then
    the server closes the connection."""
    pipelined = b"".join(put("/kv/k", b"%d" % number) + GET for number in range(20))
    with Client(port, pipelined + GET.replace(b"/k ", b"/k?consistency=linearizable ")) as client:
        client.socket.shutdown(socket.SHUT_WR)
        for number in range(20):
            assert (client.answer(), client.answer()) == ((204, b""), (200, b"%d" % number))
        assert client.answer() == (200, b"19")
        client.ends()

    # A connection that is shut down in the middle of a request is closed, too.
    for cut in (put("/kv/cut", b"v", length=2), GET[:-2], b"", put("/kv/k", b"w") + put("/kv/cut", b"v", length=2)):
        with Client(port, cut) as client:
            client.socket.shutdown(socket.SHUT_WR)
            client.ends()


def test_targets_with_a_host(d: Dict, port: int) -> None:
    """If the request target is an absolute URL, its host is checked for being loopback, not the Host header."""
    d["k"] = "v"
    for target, problem in {
        "http://localhost/kv/k": None,
        "HTTP://127.0.0.1:8001/kv/k?consistency=linearizable": None,
        "http://evil.example/kv/k": "not-loopback",
        "http://evil@localhost/kv/k": "not-loopback",
        "http:///kv/k": "not-loopback",
        "http://localhost//kv/k": "about:blank",
    }.items():
        # The Host header always suggests the opposite outcome, to show that it is ignored.
        host = "localhost" if problem else "evil.example"
        with Client(port, f"GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()) as client:
            status, body = client.answer()
            assert (status, body) == (200, b"v") if problem is None else json.loads(body)["type"].endswith(problem)
    with Client(port, b"GET http://localhost?kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n") as client:
        assert b"<html" in client.answer()[1]  # the status page, because a query is no path


def test_answers_do_not_wait_for_acknowledgements(d: Dict) -> None:
    """The server sets TCP_NODELAY, so the rest of a response never waits until the client has acknowledged its
    beginning."""
    with serving(d) as (port, served), Client(port, GET) as client:
        assert client.problem() == "key-absent"
        [accepted] = served._server.server_state.connections
        assert isinstance(accepted, LimitedConnection)
        taken = accepted.transport.get_extra_info("socket")
        assert taken.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


# -- shutdown -------------------------------------------------------------------------------------------------------


def test_requests_in_progress_are_finished(tmp_path: Path) -> None:
    """A server that is stopped accepts no more connections, and finishes the requests in progress."""
    addresses = free_addresses(2)
    with open_member(tmp_path, addresses, 0) as d, serving(d) as (port, served), Client(port) as client:
        client.send(put("/kv/k?timeout=60", b"v"))
        with Client(port, GET) as idle:
            assert idle.answer()[1]  # so the first request has arrived, too
            served.stop()
            idle.ends()
        wait_until(lambda: not _listens(port), "nobody listens any more")
        with open_member(tmp_path, addresses, 1):
            assert client.answer()[0] == 204
            client.ends()
        served.wait()
        assert d["k"] == "v"


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_requests_that_wait_for_a_majority(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """While many requests wait for a majority, probes and reads are answered. A request that outlasts the shutdown
    timeout gets `outcome-unknown` if it has begun to write, and `closed` otherwise."""
    monkeypatch.setattr(server, "GRACE_SECONDS", 1)
    writes = [
        *[put("/kv/k?timeout=60", b"v")] * 70,
        put("/kv/k?timeout=60", b"v", "If-None-Match: *"),
        put("/kv/k?timeout=60", b"v", 'If-Match: "1"'),
        b"DELETE /kv/k?timeout=60 HTTP/1.1\r\nHost: localhost\r\n\r\n",
    ]
    # These requests write nothing: a PUT whose body is incomplete, and a linearizable read.
    others = [put("/kv/k?timeout=60", b"v", length=2), GET.replace(b"/k ", b"/k?consistency=linearizable&timeout=60 ")]
    sent = writes + others
    # Only one of the two members runs, so there is no majority.
    with in_an_outage(tmp_path, "own", 10) as d, serving(d) as (port, served), clients(port, sent) as asking:
        figure = f"requests_under_way {len(sent) + 1}.0".encode()  # the request for the metrics counts, too
        wait_until(lambda: figure in request(port, "GET", "/metrics")[1], "all are in progress")
        assert [request(port, "GET", path)[0] for path in ("/healthz", "/readyz", "/kv/k")] == [200, 503, 404]
        served.stop()
        assert [client.problem() for client in asking] == ["outcome-unknown"] * len(writes) + ["closed"] * len(others)


def test_a_copy_of_a_signal_does_not_cancel_the_requests(d, monkeypatch):
    """Two SIGTERMs in quick succession count as one request to stop. Only a later signal stops the server a second
    time, which would cancel the requests in progress."""
    handlers = {}
    stops = []
    # Capture the signal handlers of `serve` instead of installing them, and give it a fake server.
    with monkeypatch.context() as patch:
        patch.setattr(signal, "signal", handlers.__setitem__)
        _Signals("n").opened(d, SimpleNamespace(stop=lambda: stops.append(1)))
    # Each round delivers one SIGTERM. Signals within `window` seconds count as one request.
    for window, expected in [(600, 1), (600, 1), (0, 2)]:
        monkeypatch.setattr("replidict.runtime.stop_signals.SAME_REQUEST", window)
        handlers[signal.SIGTERM]()
        assert len(stops) == expected


def test_two_signals_are_no_error(d: Dict, caplog: pytest.LogCaptureFixture) -> None:
    """Pressing Ctrl-C twice logs no error."""
    with serving(d) as (_, served):
        served.stop()
        served.stop()
        assert served.wait(60)
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []


# -- addresses ------------------------------------------------------------------------------------------------------


def test_where_it_listens() -> None:
    """Without a host, the server listens on loopback. Invalid addresses are refused."""
    hosts = {":0": "127.0.0.1", "localhost:0": "127.0.0.1"}
    if has_ipv6():
        hosts["[::1]:0"] = "::1"
    for address, host in hosts.items():
        with listening(address) as bound:
            assert bound.getsockname()[0] == host
            check_protected(bound, None)
    invalid = ["8001", "localhost", ":x", ":65536", "::1:8001", "[::1]8001", "", ":-1", "[fe80::1%nowhere]:1", "a..b:1"]
    for address in invalid:
        with pytest.raises(ReplidictError, match=r"address|can't listen"):
            listening(address)


def test_all_interfaces_of_a_machine_without_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a machine without IPv6, `[::]` listens on 0.0.0.0, so that one configuration fits all machines."""
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    with listening("[::]:0") as bound:
        assert bound.getsockname()[0] == "0.0.0.0"


def test_an_address_in_use(d: Dict) -> None:
    """A port that is in use is refused, and the error names it. That includes a port on which another socket, such as
    the node's, starts to listen after the server has bound it."""
    with listening(":0") as bound, socket.socket() as node:
        node.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        node.bind(bound.getsockname())
        node.listen()
        port = bound.getsockname()[1]
        with pytest.raises(ReplidictError, match=rf"can't listen on :{port}.*in use"):
            listening(f":{port}")
        with pytest.raises(ReplidictError, match=rf"{port}.*in use.*choose another port"):
            HttpServer(app_of(d), bound, OPTIONS).start()


# -- bulkheads ------------------------------------------------------------------------------------------------------


def test_a_bulkhead_is_bounded() -> None:
    """A `Bulkhead`, the server's bounded thread pool, limits how many calls run and how many wait, and refuses the
    rest. A call that waits for too long never runs."""
    may_finish = threading.Event()
    ran: list[str] = []

    async def check() -> None:
        # One call can run, and two can wait. The second argument of `run` is how long a call may wait, in seconds.
        bulkhead = limits.Bulkhead("test", 1, 2)

        def work(name: str) -> str:
            may_finish.wait(30)
            ran.append(name)
            return name

        first = asyncio.ensure_future(bulkhead.run(lambda: work("first"), 30.0))
        second = asyncio.ensure_future(bulkhead.run(lambda: work("second"), 30.0))
        late = asyncio.ensure_future(bulkhead.run(lambda: work("late"), 0.01))
        await asyncio.sleep(0)  # lets the three calls begin, so that the timeout of `late` starts
        await asyncio.sleep(0.05)
        with pytest.raises(Problem, match="too many"):
            await bulkhead.run(lambda: work("above"), 30.0)
        may_finish.set()
        assert (await first, await second) == ("first", "second")
        with pytest.raises(Problem, match="did not begin"):
            await late
        assert await bulkhead.run(lambda: work("again"), 30.0) == "again"
        bulkhead.close()

    asyncio.run(check())
    assert ran == ["first", "second", "again"]
