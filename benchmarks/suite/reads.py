"""Reads of a short string: local and linearizable, on the leader and on a follower, and with `lease_reads=True`.

The dict has 1,000 keys. The time of a local read includes reading the clock.
"""

from __future__ import annotations

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.clusters import Cluster
from benchmarks.harness.settings import Measured, Settings, complaints, in_microseconds, latency
from benchmarks.reports.results import Note, Row

LEASE = "replidict, lease_reads=True"


def of(settings: Settings, cluster: Cluster, name: str, kinds: list[tuple[str, int]]) -> Measured:
    """Measure each kind of read, with its number of threads, on the leader and on a follower."""
    seconds = settings.pick(0.7, 0.15)
    for place in ("leader",) if name in (LEASE, "hashicorp/raft") else ("leader", "follower"):
        client = cluster.at(place)
        if name == "replidict":
            first = in_microseconds(latency(client.call("first_reads")))
            first["mean in a loop us"] = client.call("mean_get", rounds=50)  # the other half of the first reads
            yield Row(name, {"read": "first", "at": place, "threads": 1}, first)
        for kind, threads in kinds:
            found = client.call("reads", threads=threads, seconds=seconds, kind=kind)
            figures = in_microseconds(latency(found))
            if kind == "local" and name == "replidict":
                figures["mean in a loop us"] = client.call("mean_get")
            yield Row(name, {"read": kind, "at": place, "threads": threads}, figures)
            yield from complaints(f"{name}, {kind} reads", found)


def measure(settings: Settings) -> Measured:
    strong = [("linearizable", threads) for threads in (1, 16)]
    kinds = {"hashicorp/raft": strong, "PySyncObj": [("local", 1)]}
    for system in settings.with_peers("etcd", "hashicorp/raft", "PySyncObj", quick=("etcd", "hashicorp/raft")):
        with settings.cluster(system) as cluster:
            cluster.at("leader").call("fill")
            yield from of(settings, cluster, system, kinds.get(system, [("local", 1), *strong]))
    with settings.cluster(options={"lease_reads": True}) as cluster:
        cluster.at("leader").call("fill")
        yield from of(settings, cluster, LEASE, strong)
    yield Note(
        "PySyncObj has no linearizable read; etcd's local read is its serializable one, and hashicorp/raft's "
        "linearizable one is `VerifyLeader` and a look into the leader's map. `p50` of a local read "
        "includes reading the clock, `mean in a loop` does not. `first` stands for a dict's first 100,000 local reads, "
        "which are checked for lost changes."
    )


BENCHMARK = Benchmark(
    "reads",
    "Reads of a short string among 1,000 keys, three nodes",
    measure,
    compare=("p50 us",),
    against=("etcd", "hashicorp/raft", "PySyncObj"),
)
