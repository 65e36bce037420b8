"""How long a write takes on this machine. This is what `make bench` runs: it is short, and needs only replidict.

It uses the same processes and timing loops as `writes` and `reads`, so its figures can be compared with theirs.
"""

from contextlib import ExitStack
from typing import Any

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.clusters import Cluster, address_of, connected
from benchmarks.harness.settings import Measured, Settings, latency
from benchmarks.harness.workload import KEY_BYTES
from benchmarks.reports.latency import latency_table
from benchmarks.reports.results import Note, Row, Step
from benchmarks.support.processes import Child, Failed
from benchmarks.systems import disk
from replidict.text import counted

WRITE = "Write of {}, synced to disk"
RECORD = "Write of a 2 kB record, to a few keys"
SCALE = "For scale"
CLUSTERS = ("Single node", "Two nodes", "Three nodes", "Four nodes", "Five nodes", "Six nodes", "Seven nodes")

RECORD_KEYS = 20
"""Records are written to this many keys, which then get their usual values back."""


def timed(client: Child, job: str, **arguments: Any) -> dict[str, float]:
    """Do a job, and return its figures. Raises `Failed` if a call has failed, because the figures would mislead."""
    found = client.call(job, **arguments)
    if found["errors"]:
        raise Failed(f"{found['errors']} {job} failed, the first with {found['error']}")
    return latency(found)


def writes(settings: Settings, what: str, client: Child, seconds: float, threads: int = 1) -> Row:
    workload = settings.workload
    arguments = {"keys": workload.keys, "value_bytes": workload.size}
    timed(client, "writes", threads=1, seconds=settings.pick(0.1, 0.02), **arguments)  # warm up
    figures = timed(client, "writes", threads=threads, seconds=seconds, **arguments)
    heading = WRITE.format(counted(workload.size, "byte"))
    return Row("replidict", {heading: what}, figures)


def one_round(settings: Settings, single: Cluster, cluster: Cluster) -> Measured:
    """With `--nodes 1`, `cluster` is the single node."""
    workload = settings.workload
    seconds = settings.pick(0.5, 0.1)
    name = CLUSTERS[workload.nodes - 1]
    yield writes(settings, "Single node", single.at("leader"), seconds)
    if workload.nodes > 1:
        yield writes(settings, f"{name}, on the leader", cluster.at("leader"), seconds)
        yield writes(settings, f"{name}, on a follower", cluster.at("follower"), seconds)
        # The program stays only for its own row, because applying the others' writes would take CPU time from them.
        with connected(address_of(cluster.at("leader"))) as program:
            yield writes(settings, f"{name}, from a connected program", program, seconds)
    leader = cluster.at("leader")
    if workload.threads > 1:
        longer = settings.pick(1.5, 0.1)  # includes steps of the state table, but rarely a merge of its journal
        yield writes(settings, f"{name}, {workload.threads} threads on the leader", leader, longer, workload.threads)

    record_keys = min(workload.keys, RECORD_KEYS)
    records = timed(leader, "writes", threads=1, seconds=seconds, kind="record", keys=record_keys)
    yield Row("replidict", {RECORD: f"{name}, on the leader"}, records)
    cluster.fill(record_keys, workload.size)

    reads = timed(leader, "reads", threads=1, seconds=seconds / 2, kind="linearizable", keys=workload.keys)
    yield Row("replidict", {SCALE: "Linearizable read on the leader"}, reads)
    syncs = disk.sync(settings.directory, seconds / 2)
    yield Row("disk", {SCALE: "One sync of this disk"}, latency(syncs))


def fill(settings: Settings, cluster: Cluster) -> Measured:
    """Store the keys in parts that take a few seconds each, and wait until all nodes have them."""
    workload = settings.workload
    part = 50_000_000 // (workload.size + KEY_BYTES)
    for first in range(0, workload.keys, part):
        yield Step(f"filling {counted(len(cluster.members), 'node')}: {first:,} of {counted(workload.keys, 'key')}")
        cluster.fill(min(part, workload.keys - first), workload.size, first)
    for member in cluster.members:
        member.client.call("barrier")


def measure(settings: Settings) -> Measured:
    """All rounds share the same clusters, because starting new ones would take too long on a slow machine."""
    nodes = settings.workload.nodes
    yield Note(settings.workload.describe())
    with ExitStack() as stack:
        clusters = {count: stack.enter_context(settings.cluster(count=count)) for count in sorted({1, nodes})}
        for cluster in clusters.values():
            yield from fill(settings, cluster)
        rounds = settings.pick(3, 1)
        for number in range(1, rounds + 1):
            yield Step(f"round {number} of {rounds}")
            yield from one_round(settings, clusters[1], clusters[nodes])


BENCHMARK = Benchmark(
    "latency",
    "How long a write takes on this machine",
    measure,
    repeated=False,
    published=False,
    compared=False,
    report=latency_table,
)
