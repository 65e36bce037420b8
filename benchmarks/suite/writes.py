"""Latency and throughput of single writes by number of threads: on one node, and on the leader and a follower of
three."""

import secrets
from typing import Any

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.clusters import Cluster
from benchmarks.harness.settings import Measured, Settings, clients_of, complaints, latency, with_batching
from benchmarks.harness.workload import HEADLINE_KEYS, WRITES_PER_MERGE
from benchmarks.reports.results import ANY, Note, Row
from benchmarks.systems import disk, etcd, pysyncobj
from benchmarks.systems.bare_replication import replicated

BARE = "bare replication"


def key_count(settings: Settings) -> int:
    return settings.pick(HEADLINE_KEYS, 1_000)


def warm_up(settings: Settings, cluster: Cluster, place: str) -> None:
    cluster.at(place).call("writes", threads=1, seconds=settings.pick(0.3, 0.1), keys=key_count(settings))


def length_of_round(settings: Settings, system: str, threads: int) -> dict[str, float]:
    """Return the `count` of writes or the `seconds` for one case. A round of replidict includes its share of merges,
    except with one thread: that would take minutes, of which the merge is under one percent."""
    if system == "replidict" and threads > 1 and not settings.quick:
        return {"count": WRITES_PER_MERGE}
    return {"seconds": settings.pick(2.0 if threads == 64 else 1.0, 0.2)}


def one_case(
    settings: Settings, cluster: Cluster, name: str, place: str, threads: int, write: str = "plain", **arguments: Any
) -> Measured:
    """Measure one row. `write` says what is special about it, and `arguments` go to the job."""
    client = cluster.at(place)
    before = cluster.cpu_seconds()
    length = length_of_round(settings, cluster.system, threads)
    found = client.call("writes", threads=threads, keys=key_count(settings), **length, **arguments)
    figures = latency(found)
    if found["count"]:
        figures["CPU us"] = (cluster.cpu_seconds() - before) / found["count"] * 1e6
    nodes = len(cluster.members)
    at = place if nodes > 1 else "single node"
    yield Row(name, {"write": write, "nodes": nodes, "at": at, "threads": threads}, figures)
    yield from complaints(f"{name}, {threads} threads", found)


def single_node(settings: Settings, system: str, name: str, **config: Any) -> Measured:
    with settings.cluster(system, 1, **config) as cluster:
        cluster.fill(key_count(settings))
        warm_up(settings, cluster, "leader")
        for threads in settings.pick((1, 64), (1, 16)):
            yield from one_case(settings, cluster, name, "leader", threads)


def three_nodes(settings: Settings, system: str) -> Measured:
    """Measure a system with each of its clients. hashicorp/raft takes only bytes, and only on its leader."""
    places = ("leader",) if system == "hashicorp/raft" else ("leader", "follower")
    with settings.cluster(system) as cluster:
        cluster.fill(key_count(settings))
        for place in places:
            warm_up(settings, cluster, place)
            for threads in settings.pick((1, 16, 64), (1, 16)):
                for name, pipelined in clients_of(system):
                    yield from one_case(settings, cluster, name, place, threads, pipelined=pipelined)
        if system == "replidict":
            yield from one_case(settings, cluster, system, "leader", 64, "submit", pipelined=True)
        if system != "hashicorp/raft":
            for name, pipelined in clients_of(system):
                yield from one_case(settings, cluster, name, "leader", 1, "record", kind="record", pipelined=pipelined)


def lower_bounds(settings: Settings) -> Measured:
    commit = latency(disk.sqlite_commit(settings.directory, settings.pick(1.0, 0.2)))
    del commit["per s"]  # it commits one row at a time, so its rate can't be compared with that of batches
    yield Row("SQLite commit", {"write": "plain", "nodes": ANY, "at": ANY, "threads": 1}, commit)
    least = replicated(settings.directory, settings.pick(1.0, 0.2))
    yield Row(BARE, {"write": "plain", "nodes": 3, "at": "leader", "threads": 1}, least)
    yield Note(f"{BARE}: only the messages and the SQLite commits of a write on three nodes, in plain Python")


def measure(settings: Settings) -> Measured:
    if settings.all_cases:
        yield from lower_bounds(settings)
    yield from single_node(settings, "replidict", "replidict")
    if "diskcache" in settings.peers:
        yield from single_node(settings, "diskcache", "diskcache, not synced")
        yield from single_node(settings, "diskcache", "diskcache, synced", full=True)
    with settings.cluster(secret=secrets.token_hex(32)) as cluster:
        cluster.fill(key_count(settings))
        warm_up(settings, cluster, "leader")
        for threads in settings.pick((1, 64), (1,)):
            yield from one_case(settings, cluster, "replidict", "leader", threads, "secret")
    peers = ("etcd", "hashicorp/raft", "PySyncObj")
    for system in with_batching(settings.with_peers(*peers, quick=peers)):
        yield from three_nodes(settings, system)
    yield Note(f"each system holds {key_count(settings):,} keys, and the writes go to random ones")
    yield Note("pipelined, submit: one thread keeps as many writes in flight as `threads` says")
    yield Note("CPU us: user and system time of all nodes for each write, also of the callers where these are in them")


BENCHMARK = Benchmark(
    "writes",
    "Writes of 100 bytes and of a record, by threads",
    measure,
    compare=("p50 ms", "per s", "CPU us"),
    against=("etcd", etcd.PIPELINED, "hashicorp/raft", *pysyncobj.SETTINGS, "diskcache, synced", "SQLite commit", BARE),
)
