"""GET /watch over real sockets: events, resuming, limits, and how a stream ends."""

import json
import math
import time
from pathlib import Path
from typing import Any

import pytest

from replidict import Options, ReplicatedDict
from replidict.http import status_stream, watch_stream
from replidict.testing import Cluster
from tests.support.clusters import Dict, wait_until
from tests.support.event_source import EventSource
from tests.support.http import OPTIONS, clients, request, serving
from tests.support.http import port as port
from tests.support.values import Unreadable


@pytest.fixture(autouse=True)
def rare_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable heartbeats: a stream must notice without them that its client has disconnected."""
    monkeypatch.setattr(watch_stream, "HEARTBEAT_SECONDS", 1000.0)


def test_changes_arrive_as_events(d: Dict, port: int) -> None:
    """Each command is one event, whose id is its revision. Keys that are not of type str are left out, and values that
    JSON can't represent are marked."""
    with EventSource(port, "?prefix=a&after=0") as source:
        assert source.headers["content-type"] == "text/event-stream; charset=utf-8"
        d["a"] = "x"
        d["b"] = 1
        d.update({"a": [1, (2, b"3")], "ab": {4}, 5: 6, "ac": math.nan})
        del d["a"]
        first = source.message()
        assert first == {"revision": 1, "events": [{"kind": "set", "key": "a", "value": "x", "previous": None}]}
        assert source.last_id == "1"
        assert source.message() == {"revision": 3, "events": [
            {"kind": "set", "key": "a", "value": [1, [2, "Mw=="]], "previous": "x"},
            {"kind": "set", "key": "ab", "value": [4], "previous": None},
            {"kind": "set", "key": "ac", "value": None, "previous": None, "unshown": "JSON can't represent this float"},
        ]}  # fmt: skip
        last = source.message()
        assert last == {"revision": 4, "events": [{"kind": "delete", "key": "a", "previous": [1, [2, "Mw=="]]}]}
    wait_until(lambda: d.status().watchers == 0, "the stream has ended")


def test_a_client_resumes(d: Dict, port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """`Last-Event-ID` takes precedence over `after=`. Heartbeats advance the id even if no change matches the
    prefix."""
    for number in range(5):
        d["a"] = number
    with EventSource(port, "?after=0", last_id="3") as source:
        assert source.message()["revision"] == 4

    # The write to "a" is revision 6. This stream doesn't report it, but a heartbeat has its id.
    monkeypatch.setattr(watch_stream, "HEARTBEAT_SECONDS", 0.05)
    with EventSource(port, "?prefix=z") as source:
        assert next(source._lines) == ":"  # the stream has begun
        d["a"] = "not of interest"
        assert "id: 6" in source._lines
        d["z"] = 1
        assert source.message()["revision"] == 7


def test_lost_history_is_reported(tmp_path: Path) -> None:
    """If the history does not reach back to `after=`, the response is 410. If a slow client falls behind the history,
    its stream ends with the event `history-lost`."""
    options = Options(durability="process", history_entries=3)
    with ReplicatedDict[Any, Any](tmp_path / "d", options=options) as d, serving(d) as (port, _):
        for number in range(10):
            d["a"] = number
        status, body = request(port, "GET", "/watch?after=2")
        assert status == 410 and json.loads(body)["type"] == "urn:replidict:history-lost"
        with EventSource(port) as source:
            assert next(source._lines)  # the stream has begun
            d.update(dict.fromkeys("abcd", 0))  # more than the history holds
            assert source.event() == ("history-lost", {"oldest": 11, "current": 11})
            assert source.event() is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cause", "status", "name"),
    [
        ("history", 410, "history-lost"),
        ("close", 503, "closed"),
        ("watch_stream.MAX_WATCHES", 503, "busy"),
        ("connection.MAX_CONNECTIONS", 503, "busy"),
    ],
)
def test_a_reconnection_gets_an_event_instead_of_a_refusal(tmp_path, monkeypatch, cause, status, name):
    """An `EventSource` that reconnects gets an event. Every other client gets the status."""
    monkeypatch.setattr("replidict.http.connection.CHECK_SECONDS", 1000.0)
    headers = {"Last-Event-ID": "0", "Accept": "text/event-stream"}
    others = [{"Last-Event-ID": "0"}, {"Accept": "text/event-stream"}, headers | {"Authorization": "Bearer x"}]
    options = Options(durability="process", history_entries=3)
    with ReplicatedDict(tmp_path / "d", options=options) as d, serving(d) as (port, _):
        assert request(port, "GET", "/watch?unknown=1", headers=headers)[0] == 400
        if cause == "history":
            d.update(dict.fromkeys("abcd", 0))
        elif cause == "close":
            d.close()
        else:
            monkeypatch.setattr(f"replidict.http.{cause}", 0)
        answer, body = request(port, "GET", "/watch", headers=headers)
        assert answer == 200 and body.startswith(f"event: {name}\ndata: ".encode())
        assert (b"\nid:" in body) == (status == 410)
        assert {request(port, "GET", "/watch?after=0", headers=other)[0] for other in others} == {status}
        assert request(port, "GET", "/kv/absent", headers=headers)[0] in (404, 503)


@pytest.mark.slow
@pytest.mark.parametrize("revision", [0, 1])
def test_a_client_that_ignores_the_event_gets_the_410(tmp_path, revision):
    """The id of `history-lost` is still the same revision. With it, lost history is a 410, but a 503 stays an event."""
    headers = {"Last-Event-ID": str(revision), "Accept": "text/event-stream"}
    options = Options(durability="process", history_entries=3)
    with ReplicatedDict(tmp_path / "d", options=options) as d, serving(d) as (port, _):
        for number in range(10):
            d["a"] = number
        _, body = request(port, "GET", "/watch", headers=headers)
        headers["Last-Event-ID"] = body.decode().partition("\nid:")[2].strip()
        assert int(headers["Last-Event-ID"]) == revision
        assert request(port, "GET", "/watch", headers=headers)[0] == 410
        d.close()
        assert request(port, "GET", "/watch", headers=headers)[1].startswith(b"event: closed")


@pytest.mark.slow
def test_a_watch_outlasts_an_election_but_ends_on_a_cut_off_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a node that stays without a majority ends its watches. Its `/live` keeps reporting."""
    monkeypatch.setattr(watch_stream, "HEARTBEAT_SECONDS", 0.01)
    with Cluster() as cluster:
        leader = cluster.leader()
        watched, other = {0, 1, 2} - {leader}
        with serving(cluster[watched]) as (port, _), EventSource(port, path="/live") as live:
            with EventSource(port) as watch:
                cluster.partition([leader], [watched, other])
                revision = cluster[other].set("k", 1)
                assert watch.message()["revision"] == revision
            monkeypatch.setattr(watch_stream, "CONFIRM_SECONDS", 0.0)
            with EventSource(port) as watch:
                cluster.partition([leader, other], [watched])
                assert "cut off" in list(watch._lines)[-2]
            ended = time.time()
            wait_until(lambda: live.message()["now"] > ended, "/live still reports")


def test_arguments(port: int) -> None:
    """Invalid parameters are refused, and HEAD returns the status of GET."""
    for query in ("?after=x", "?after=-1", "?after=", "?key=a", "?prefix=a&prefix=b"):
        status, body = request(port, "GET", f"/watch{query}")
        assert (status, json.loads(body)["type"]) == (400, "urn:replidict:bad-argument")
    assert request(port, "GET", "/watch?after=0", headers={"Last-Event-ID": "x"})[0] == 400
    assert request(port, "HEAD", "/watch") == (200, b"")


def test_waiting_reads_no_value(tmp_path: Path) -> None:
    """Listing keys with `max_staleness`, and opening a watch, work although the value under the empty key can't be
    decoded. Waiting for a current copy must not read any value."""
    with ReplicatedDict[Any, Any](tmp_path / "d", options=OPTIONS, codec=Unreadable()) as d, serving(d) as (port, _):
        d[""] = "x"
        assert request(port, "GET", "/kv?max_staleness=60") == (200, b'{"keys": [""], "next": null}\n')
        with EventSource(port) as source:
            assert source.status == 200


@pytest.mark.parametrize("path", ["/watch", "/live"])
def test_the_number_of_streams_is_limited(path: str, port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """If many clients open an event stream at once, only the maximum number is accepted, and the others get 503. Once
    they have disconnected, there is room again."""
    monkeypatch.setattr(watch_stream, "MAX_WATCHES", 2)
    monkeypatch.setattr(status_stream, "MAX_PAGES", 2)
    with clients(port, [f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()] * 20) as many:
        answers = [client.socket.recv(12) for client in many]
    assert sorted(answers) == [b"HTTP/1.1 200"] * 2 + [b"HTTP/1.1 503"] * 18

    def let_in() -> bool:
        with EventSource(port, path=path) as source:
            return source.status == 200

    wait_until(let_in, "there is room again")


@pytest.mark.slow
def test_only_a_client_that_reads_nothing_is_disconnected(d: Dict, port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stream that its client does not read is closed after a while. One that is read stays open."""
    monkeypatch.setattr("replidict.http.connection.TAKING_SECONDS", 1.5)
    monkeypatch.setattr("replidict.http.connection.CHECK_SECONDS", 0.1)
    with EventSource(port, "?prefix=k") as reader, EventSource(port, "?prefix=k") as idle:
        assert next(reader._lines) and next(idle._lines)
        number = 0
        while d.status().watchers == 2:  # until the idle client is disconnected
            number += 1
            d["k"] = f"{number}" + "x" * 300_000
            assert reader.message()["events"][0]["value"].startswith(f"{number}x")
            assert number < 2_000
        d["k"] = "still there"
        assert reader.message()["events"][0]["value"] == "still there"


@pytest.mark.slow
def test_streams_end_with_the_server_or_the_dict(d: Dict) -> None:
    """Streams end at once when the server is stopped, and when its dict is closed."""
    with serving(d) as (port, served), EventSource(port) as source:
        assert next(source._lines)
        served.stop()
        assert source.event() is None
        assert served.wait(5), "it does not wait for streams"
    with serving(d) as (port, _), EventSource(port) as source:
        assert next(source._lines)
        d.close()
        assert source.event() is None
