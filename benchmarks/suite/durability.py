"""What syncing to disk costs: `Options(durability="process")` compared with the default `"fsync"`."""

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, complaints, latency
from benchmarks.reports.results import Row


def measure(settings: Settings) -> Measured:
    systems = [
        ("replidict, durability=fsync", "replidict", "fsync"),
        ("replidict, durability=process", "replidict", "process"),
    ]
    if "PySyncObj" in settings.with_peers("PySyncObj"):
        systems.append(("PySyncObj", "PySyncObj", ""))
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
    against=("replidict, durability=fsync", "PySyncObj"),
)
