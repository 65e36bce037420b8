"""Writes from coroutines in one event loop.

The lag is how late the event loop runs a timer meanwhile.
"""

from __future__ import annotations

from benchmarks.results import Row
from benchmarks.settings import Measured, Settings, complaints, latency
from benchmarks.suite.benchmark import Benchmark


def measure(settings: Settings) -> Measured:
    with settings.cluster() as cluster:
        client = cluster.at("leader")
        for count in settings.pick((1, 64, 1000), (16,)):
            found = client.call("coroutines", count=count, seconds=settings.pick(1.0, 0.2))
            figures = {**latency(found), "lag p99 ms": found["lag p99 ms"]}
            yield Row("replidict", {"at": "leader", "by": f"{count} coroutines"}, figures)
            yield from complaints(f"{count} coroutines", found)


BENCHMARK = Benchmark("aio", "Writes of 100 bytes from coroutines of one event loop", measure)
