"""Measures how fast large calls of `update()` load many small entries.

Keys have 12 characters, and values 10 bytes. Each call is one transaction in etcd, and one command in PySyncObj.
"""

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, clients_of, with_batching
from benchmarks.reports.results import Note, Row
from benchmarks.systems import etcd, pysyncobj


def measure(settings: Settings) -> Measured:
    keys = settings.pick(100_000, 5_000)
    for system in with_batching(settings.with_peers("etcd", "PySyncObj")):
        for name, pipelined in clients_of(system):
            cases = [(1_000, 1)]
            if settings.all_cases and not settings.quick and not pipelined:
                cases.append((10_000, 4))
            for piece, threads in cases:
                with settings.cluster(system) as cluster:
                    leader = cluster.at("leader")
                    found = leader.call("load", keys=keys, piece=piece, threads=threads, pipelined=pipelined)
                figures = {"entries per s": found["entries per s"]}
                yield Row(name, {"entries in one update": piece, "threads": threads}, figures)
    yield Note("entries of a 12-character key and 10 bytes; etcd's update is one transaction, PySyncObj's one command")


BENCHMARK = Benchmark(
    "bulk",
    "Bulk load by update(), on the leader of three nodes",
    measure,
    compare=("entries per s",),
    against=("etcd", etcd.PIPELINED, *pysyncobj.SETTINGS),
)
