"""What the everyday calls cost, as multiples of a plain write of the same value at the same place.

One caller makes one kind of call at a time. `transact` and `edit` read a value, and store a changed one. A lock is
acquired and released. A job is put, taken and finished. A PUT comes from `http.client` in another process, on a
connection that stays open. etcd has no increment, no edit and no queue.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from importlib.util import find_spec
from itertools import product
from typing import Any

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, complaints, latency
from benchmarks.reports.results import ANY, Note, Row, Step
from benchmarks.support.measure import run_threads
from benchmarks.support.processes import Child, Failed

WRITE = "write"
PUT = "PUT over HTTP"
CALLS = {
    "replidict": (WRITE, "increment", "transact", "edit", "lock", "job", PUT),
    "etcd": (WRITE, "transact", "lock", PUT),
}
WITHOUT_VALUE = ("increment", "lock")
"""These are measured once, and compared with a write of the smallest value."""

SIZES = (100, 65_536)
KEYS = 10_000
"""How many other keys the store has."""


def puts_over_http(client: Child, value_bytes: int, seconds: float) -> dict[str, Any]:
    """Send one request again and again to the HTTP server of the client's node, from this process."""
    request = client.call("http_put", value_bytes=value_bytes)
    body = request["body"].encode()

    def put(connection: HTTPConnection, path: str) -> None:
        connection.request(request["method"], path, body)
        response = connection.getresponse()
        answer = response.read()
        if response.status >= 300:
            raise Failed(f"status {response.status}: {answer!r}")

    with closing(HTTPConnection(request["address"], timeout=60)) as connection:
        connection.connect()
        return run_threads(partial(put, connection), [[request["path"]]], seconds)


def rows(system: str, place: str, client: Child, calls: list[str], seconds: float) -> Iterator[Row | Note]:
    """Time each call with each size. The write comes first, because the others are compared with it."""
    write_ms = 0.0
    for size, call in product(SIZES, calls):
        if call in WITHOUT_VALUE and size != SIZES[0]:
            continue
        if call == PUT:
            found = puts_over_http(client, size, seconds)
        else:
            found = client.call("calls", call=call, value_bytes=size, seconds=seconds)
        if not found["count"]:
            raise Failed(f"{system}, {call}: every call failed, the first with {found['error']}")
        if call == WRITE:
            write_ms = found["p50 ms"]
        case: dict[str, str | int] = {"call": call, "bytes": ANY if call in WITHOUT_VALUE else size, "at": place}
        yield Row(system, case, latency(found) | {"p50 / write": found["p50 ms"] / write_ms})
        yield from complaints(f"{system}, {call}", found)


def measure(settings: Settings) -> Measured:
    """All rounds share the same clusters, and the systems take turns."""
    can_serve = all(find_spec(name) for name in ("starlette", "uvicorn", "prometheus_client"))
    if not can_serve:
        yield Note("HTTP is left out: it needs the extra `serve` (pip install --editable '.[serve]')")
    systems = settings.with_peers("etcd", quick=("etcd",))
    with ExitStack() as stack:
        clusters = [stack.enter_context(settings.cluster(system)) for system in systems]
        for cluster in clusters:
            cluster.fill(KEYS)
        rounds = settings.pick(5, 1)
        for number in range(1, rounds + 1):
            yield Step(f"round {number} of {rounds}")
            for cluster, place in product(clusters, ("leader", "follower")):
                calls = [call for call in CALLS[cluster.system] if call != PUT or can_serve]
                yield from rows(cluster.system, place, cluster.at(place), calls, settings.pick(0.15, 0.02))
    yield Note("three nodes and one caller; a lock is acquired and released, and a job is put, taken and finished")
    if "etcd" in systems:
        yield Note(
            "replidict's caller is in the node's process, while etcd's uses grpcio; a PUT goes to etcd's JSON gateway"
        )


BENCHMARK = Benchmark(
    "calls",
    "Everyday calls, beside a plain write",
    measure,
    compare=("p50 ms",),
    against=("etcd",),
    repeated=False,
    published=False,
)
