"""Measures how fast large calls of `update()` load many small entries.

Keys have 12 characters, and values 10 bytes. Each call is one transaction in etcd, and one command in PySyncObj.
"""

from __future__ import annotations

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings
from benchmarks.reports.results import Note, Row


def measure(settings: Settings) -> Measured:
    keys = settings.pick(200_000, 5_000)
    for system in settings.with_peers("etcd", "PySyncObj"):
        # etcd and PySyncObj get fewer entries, to save time.
        count = keys if system == "replidict" else keys // 5
        for piece, threads in settings.pick(((1_000, 1), (10_000, 4)), ((1_000, 1),)):
            with settings.cluster(system) as cluster:
                found = cluster.at("leader").call("load", keys=count, piece=piece, threads=threads)
            figures = {"entries per s": found["entries per s"]}
            yield Row(system, {"entries in one update": piece, "threads": threads}, figures)
    yield Note("entries of a 12-character key and 10 bytes; etcd's update is one transaction, PySyncObj's one command")


BENCHMARK = Benchmark(
    "bulk",
    "Bulk load by update(), on the leader of three nodes",
    measure,
    compare=("entries per s",),
    against=("etcd", "PySyncObj"),
)
