"""Latency and throughput of single writes by number of threads: on one node, and on the leader and a follower of
three."""

from __future__ import annotations

from typing import Any

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.clusters import Cluster
from benchmarks.harness.settings import Measured, Settings, complaints, latency
from benchmarks.reports.results import ANY, Note, Row
from benchmarks.systems import disk
from benchmarks.systems.bare_replication import replicated

NOTHING: dict[str, Any] = {}
BARE = "bare replication"


def by_threads(settings: Settings, cluster: Cluster, name: str, nodes: int) -> Measured:
    """Measure writes with each number of threads, on the leader and on a follower. Followers of hashicorp/raft take no
    writes."""
    seconds = settings.pick(1.0, 0.2)
    for place in ("leader", "follower") if nodes > 1 and name != "hashicorp/raft" else ("leader",):
        client = cluster.at(place)
        client.call("writes", threads=1, seconds=seconds / 4)  # warm up
        for threads in settings.pick((1, 16, 64), (1, 16)):
            before = cluster.cpu_seconds()
            found = client.call("writes", threads=threads, seconds=seconds)
            figures = latency(found)
            if found["count"]:
                figures["CPU us"] = (cluster.cpu_seconds() - before) / found["count"] * 1e6
            yield Row(name, {"nodes": nodes, "at": place if nodes > 1 else "single node", "threads": threads}, figures)
            yield from complaints(f"{name}, {threads} threads", found)


def measure(settings: Settings) -> Measured:
    commit = latency(disk.sqlite_commit(settings.directory, settings.pick(1.0, 0.2)))
    del commit["per s"]  # it commits one row at a time, so its rate can't be compared with that of batches
    yield Row("SQLite commit", {"nodes": ANY, "at": ANY, "threads": 1}, commit)
    least = replicated(settings.directory, settings.pick(1.0, 0.2))
    yield Row(BARE, {"nodes": 3, "at": "leader", "threads": 1}, least)
    with settings.cluster(count=1) as cluster:
        yield from by_threads(settings, cluster, "replidict", 1)
    if "diskcache" in settings.peers:
        for name, config in (("diskcache, not synced", NOTHING), ("diskcache, synced", {"full": True})):
            with settings.cluster("diskcache", 1, **config) as cluster:
                yield from by_threads(settings, cluster, name, 1)
    for system in settings.with_peers(
        "etcd", "hashicorp/raft", "PySyncObj", quick=("etcd", "hashicorp/raft", "PySyncObj")
    ):
        with settings.cluster(system) as cluster:
            yield from by_threads(settings, cluster, system, 3)
    yield Note(f"{BARE}: only the messages and the SQLite commits of a write on three nodes, in plain Python")
    yield Note("CPU us: user and system time of all nodes for each write, also of the callers where these are in them")


BENCHMARK = Benchmark(
    "writes",
    "Writes of 100 bytes, by threads",
    measure,
    compare=("p50 ms", "per s", "CPU us"),
    against=("etcd", "hashicorp/raft", "PySyncObj", "diskcache, synced", "SQLite commit", BARE),
)
