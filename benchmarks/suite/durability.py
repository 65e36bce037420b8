"""What syncing to disk costs: `Options(durability="process")` compared with the default `"fsync"`."""

from __future__ import annotations

from benchmarks.results import Row
from benchmarks.settings import Measured, Settings, complaints, latency
from benchmarks.suite.benchmark import Benchmark


def measure(settings: Settings) -> Measured:
    systems = [("replidict, fsync", "replidict", "fsync"), ("replidict, process", "replidict", "process")]
    if "stock" in settings.with_peers("stock"):
        systems.append(("stock", "stock", ""))
    for name, system, durability in systems:
        config = {"options": {"durability": durability}} if durability else {}
        with settings.cluster(system, 3, **config) as cluster:
            client = cluster.at("leader")
            for threads in (1, 64):
                found = client.call("writes", threads=threads, seconds=settings.pick(1.0, 0.2))
                yield Row(name, {"nodes": 3, "threads": threads}, latency(found))
                yield from complaints(name, found)


BENCHMARK = Benchmark(
    "durability",
    'durability="process" beside "fsync", on the leader',
    measure,
    compare=("p50 ms", "per s"),
    against=("replidict, fsync", "stock"),
)
