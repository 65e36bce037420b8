"""Reads of 100 bytes: local and linearizable, on the leader and on a follower, and with `lease_reads=True`.

Then local reads of a nested record. The keys and values are those of `writes`. The time of a local read includes
reading the clock.
"""

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.clusters import Cluster
from benchmarks.harness.settings import Measured, Settings, clients_of, complaints, in_microseconds, latency
from benchmarks.reports.results import Note, Row
from benchmarks.suite.writes import key_count
from benchmarks.support.processes import Child
from benchmarks.systems import etcd

LEASE = "replidict, lease_reads=True"


def one_case(settings: Settings, client: Child, system: str, kind: str, place: str, threads: int) -> Measured:
    """Measure one kind of read with each client of the system."""
    keys = key_count(settings)
    seconds = settings.pick(0.7, 0.15)
    for name, pipelined in clients_of(system):
        found = client.call("reads", threads=threads, seconds=seconds, kind=kind, keys=keys, pipelined=pipelined)
        figures = in_microseconds(latency(found))
        if kind == "local" and name == "replidict":
            figures["mean in a loop us"] = client.call("mean_get", keys=keys)
        yield Row(name, {"read": kind, "at": place, "threads": threads}, figures)
        yield from complaints(f"{name}, {kind} reads", found)


def of(settings: Settings, cluster: Cluster, name: str, kinds: list[tuple[str, int]]) -> Measured:
    """Measure each kind of read, with its number of threads, on the leader and on a follower."""
    with_follower = settings.all_cases and name not in (LEASE, "hashicorp/raft")
    for place in ("leader", "follower") if with_follower else ("leader",):
        client = cluster.at(place)
        if name == "replidict":
            client.call("barrier")  # reads of absent keys would be too fast
        for kind, threads in kinds:
            yield from one_case(settings, client, name, kind, place, threads)


def measure(settings: Settings) -> Measured:
    strong = [("linearizable", threads) for threads in (1, 16)]
    kinds = {"hashicorp/raft": strong, "PySyncObj": [("local", 1)]}
    for system in settings.with_peers("etcd", "hashicorp/raft", "PySyncObj", quick=("etcd", "hashicorp/raft")):
        with settings.cluster(system) as cluster:
            cluster.fill(key_count(settings))
            yield from of(settings, cluster, system, kinds.get(system, [("local", 1), *strong]))
            if system != "hashicorp/raft":
                cluster.at("leader").call("fill_with_records", keys=key_count(settings))
                yield from one_case(settings, cluster.at("leader"), system, "record", "leader", 1)
    if settings.all_cases:
        with settings.cluster(options={"lease_reads": True}) as cluster:
            cluster.fill(key_count(settings))
            yield from of(settings, cluster, LEASE, strong)
    yield Note(f"each system holds {key_count(settings):,} keys, and the reads go to random ones")
    yield Note(
        "PySyncObj has no linearizable read; etcd's local read is its serializable one, and hashicorp/raft's "
        "linearizable one is `VerifyLeader` and a look into the leader's map. `p50` of a local read "
        "includes reading the clock, `mean in a loop` does not."
    )


BENCHMARK = Benchmark(
    "reads",
    "Reads of 100 bytes and of a record, three nodes",
    measure,
    compare=("p50 us",),
    against=("etcd", etcd.PIPELINED, "hashicorp/raft", "PySyncObj"),
)
