"""What the everyday calls cost, as multiples of a plain write of the same value at the same place.

One caller makes one kind of call at a time. `transact` and `edit` read a value, and store a changed one. A lock is
acquired and released. A job is put, taken and finished. A PUT comes from `http.client` in another process, on a
connection that stays open. etcd has no increment, no edit and no queue.
"""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from importlib.util import find_spec
from itertools import product
from typing import Any

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.clusters import Cluster
from benchmarks.harness.settings import Measured, Settings
from benchmarks.reports.results import ANY, Note, Row, Step
from benchmarks.support.measure import run_threads
from benchmarks.support.processes import Child, Failed

WRITE = "write"
PUT = "PUT over HTTP"
CALLS = {
    "replidict": ("increment", "transact", "edit", "lock", "job", PUT),
    "etcd": ("transact", "lock", PUT),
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


def timed(client: Child, call: str, value_bytes: int, seconds: float) -> dict[str, float]:
    """Return the figures of one call. Raises `Failed` if it has ever failed, because they would mislead."""
    if call == PUT:
        found = puts_over_http(client, value_bytes, seconds)
    else:
        found = client.call("calls", call=call, value_bytes=value_bytes, seconds=seconds)
    if found["errors"]:
        raise Failed(f"{call} has failed {found['errors']} times, first with {found['error']}")
    return {name: found[name] for name in ("p50 ms", "per s")}


def rows(cluster: Cluster, place: str, calls: list[str], size: int, seconds: float) -> Iterator[Row]:
    """Time each call right after a write, so that a slow moment of the machine affects both."""
    client = cluster.at(place)
    for call in calls:
        if call in WITHOUT_VALUE and size != SIZES[0]:
            continue
        write = timed(client, WRITE, size, seconds)
        yield Row(cluster.system, {"call": WRITE, "bytes": size, "at": place}, write)
        figures = timed(client, call, size, seconds)
        case: dict[str, str | int] = {"call": call, "bytes": ANY if call in WITHOUT_VALUE else size, "at": place}
        yield Row(cluster.system, case, figures | {"p50 / write": figures["p50 ms"] / write["p50 ms"]})


def measure(settings: Settings) -> Measured:
    """All rounds share the same clusters, and the systems take turns. The large values come last, because they leave
    background work behind."""
    can_serve = all(find_spec(name) for name in ("starlette", "uvicorn", "prometheus_client"))
    if not can_serve:
        yield Note("HTTP is left out: it needs the extra `serve` (pip install --editable '.[serve]')")
    systems = settings.with_peers("etcd", quick=("etcd",))
    with ExitStack() as stack:
        clusters = [stack.enter_context(settings.cluster(system)) for system in systems]
        for cluster in clusters:
            cluster.fill(KEYS)
        rounds = settings.pick(9, 1)
        for size, number in product(SIZES, range(1, rounds + 1)):
            yield Step(f"values of {size:,} bytes, round {number} of {rounds}")
            for cluster, place in product(clusters, ("leader", "follower")):
                calls = [call for call in CALLS[cluster.system] if call != PUT or can_serve]
                yield from rows(cluster, place, calls, size, settings.pick(0.06, 0.02))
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
