"""A threaded Flask application under HTTP load. Each request renders JSON and makes one write.

The application runs on the member that leads when the load begins, or beside an etcd member. The clients are threads of
the benchmark's own process, each with one connection.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from importlib.util import find_spec
from typing import Any

from benchmarks.measure import run_threads
from benchmarks.results import Caveat, Row
from benchmarks.settings import Measured, Settings, complaints, latency
from benchmarks.suite.benchmark import Benchmark


def load(port: int, clients: int, seconds: float) -> dict[str, Any]:
    """Send requests back to back from several clients, and return their figures."""
    connections = {str(number): HTTPConnection("127.0.0.1", port, timeout=30) for number in range(clients)}

    def request(client: str) -> None:
        connections[client].request("POST", f"/orders/{client}")
        with closing(connections[client].getresponse()) as response:
            if not response.read() or response.status != 200:
                raise OSError(f"status {response.status}")

    try:
        return run_threads(request, [[client] for client in connections], seconds)
    finally:
        for connection in connections.values():
            connection.close()


def variants(settings: Settings) -> Iterator[tuple[str, str, dict[str, Any]]]:
    for system in settings.with_peers("etcd"):
        yield system, system, {}
    if not settings.quick:
        yield "replidict, share=True", "replidict", {"share": True}
        yield "replidict, switch_interval=0.0002", "replidict", {"options": {"switch_interval": 0.0002}}
        yield "replidict, switch_interval=None", "replidict", {"options": {"switch_interval": None}}


def measure(settings: Settings) -> Measured:
    if not (find_spec("flask") and find_spec("waitress")):
        yield Caveat("left out: Flask and Waitress are not installed (pip install --group bench)")
        return
    for name, system, config in variants(settings):
        with settings.cluster(system, **config) as cluster:
            application = cluster.at("leader")
            port = application.call("serve_flask")
            warm_up = settings.pick(1.0 if system == "etcd" else 5.0, 0.1)  # a busy leader needs time to hand over
            for clients in settings.pick((8,) if "options" in config else (2, 8), (2,)):
                load(port, clients, warm_up)
                warm_up = settings.pick(0.5, 0.1)
                application.call("flask_writes")
                found = load(port, clients, settings.pick(3.0, 0.3))
                writes = application.call("flask_writes")
                figures = {
                    f"request {figure}": value for figure, value in latency(found).items() if "max" not in figure
                }
                figures |= {f"write {figure}": writes[figure] for figure in ("p50 ms", "p99 ms")}
                yield Row(name, {"clients": clients}, figures)
                yield from complaints(name, found)


BENCHMARK = Benchmark(
    "flask",
    "A Flask application that renders JSON and writes in each request",
    measure,
    compare=("request per s", "write p50 ms"),
    against=("etcd",),
)
