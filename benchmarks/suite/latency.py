"""How long a write takes on this machine. This is what `make bench` runs: it is short, and needs only replidict.

It uses the same processes and timing loops as `writes` and `reads`, so its figures can be compared with theirs.
"""

from __future__ import annotations

from typing import Any

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.clusters import Cluster, address_of, connected
from benchmarks.harness.settings import Measured, Settings, latency
from benchmarks.reports.latency import latency_table
from benchmarks.reports.results import Row, Step
from benchmarks.support.processes import Child, Failed
from benchmarks.systems import disk

WRITE = "Write of 100 bytes, synced to disk"
RECORD = "Write of a nested record of 2 kB"
SCALE = "For scale"


def timed(client: Child, job: str, **arguments: Any) -> dict[str, float]:
    """Do a job, and return its figures. Raises `Failed` if a call has failed, because the figures would mislead."""
    found = client.call(job, **arguments)
    if found["errors"]:
        raise Failed(f"{found['errors']} {job} failed, the first with {found['error']}")
    return latency(found)


def writes(what: str, client: Child, seconds: float, threads: int = 1) -> Row:
    timed(client, "writes", threads=1, seconds=seconds / 4)  # warm up
    return Row("replidict", {WRITE: what}, timed(client, "writes", threads=threads, seconds=seconds))


def one_round(settings: Settings, single: Cluster, three: Cluster) -> Measured:
    seconds = settings.pick(0.5, 0.1)
    yield writes("Single node", single.at("leader"), seconds)
    yield writes("Three nodes, on the leader", three.at("leader"), seconds)
    yield writes("Three nodes, on a follower", three.at("follower"), seconds)
    # The program stays only for its own row, because applying the others' writes would take CPU time from them.
    with connected(address_of(three.at("leader"))) as program:
        yield writes("Three nodes, from a connected program", program, seconds)
    yield writes("Three nodes, 64 threads on the leader", three.at("leader"), seconds, threads=64)
    records = timed(three.at("leader"), "writes", threads=1, seconds=seconds, kind="record")
    yield Row("replidict", {RECORD: "Three nodes, on the leader"}, records)
    three.at("leader").call("fill")  # replaces the records, which take longer to read
    reads = timed(three.at("leader"), "reads", threads=1, seconds=seconds / 2, kind="linearizable")
    yield Row("replidict", {SCALE: "Linearizable read on the leader"}, reads)
    syncs = disk.sync(settings.directory, seconds / 2)
    yield Row("disk", {SCALE: "One sync of this disk"}, latency(syncs))


def measure(settings: Settings) -> Measured:
    """All rounds share the same clusters, because starting new ones would take too long on a slow machine."""
    with settings.cluster(count=1) as single, settings.cluster() as three:
        rounds = settings.pick(3, 1)
        for number in range(1, rounds + 1):
            yield Step(f"round {number} of {rounds}")
            yield from one_round(settings, single, three)


BENCHMARK = Benchmark(
    "latency",
    "How long a write takes on this machine",
    measure,
    repeated=False,
    published=False,
    compared=False,
    report=latency_table,
)
