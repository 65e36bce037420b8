"""Sustained writes to random keys, by the number of keys in the dict."""

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, complaints, latency
from benchmarks.harness.workload import WRITES_PER_MERGE
from benchmarks.reports.results import Caveat, Note, Row
from benchmarks.systems import etcd
from replidict.storage.state.journal import LARGE_KEYS

WRITERS = 64

SECONDS = {1_000: 5.0, 5_000: 5.0, 30_000: 25.0, 200_000: 25.0}
"""How long each size is measured. A dict that has a journal takes longer, so that a round includes about two merges."""


def measure(settings: Settings) -> Measured:
    for keys, seconds in settings.pick(SECONDS, {1_000: 0.3}).items():
        for system in settings.with_peers("etcd"):
            pipelined = system == "etcd"
            name = etcd.PIPELINED if pipelined else system
            with settings.cluster(system) as cluster:
                cluster.fill(keys)
                leader = cluster.at("leader")
                leader.call("writes", threads=WRITERS, seconds=seconds / 10, keys=keys, pipelined=pipelined)  # warm up
                found = leader.call("writes", threads=WRITERS, seconds=seconds, keys=keys, pipelined=pipelined)
            yield Row(name, {"keys": keys}, latency(found))
            yield from complaints(name, found)
            if system == "replidict" and keys >= LARGE_KEYS and found["count"] < WRITES_PER_MERGE:
                yield Caveat(f"with {keys:,} keys, a round made too few writes to include a whole merge of the journal")
    yield Note(f"three nodes, values of 100 bytes, {WRITERS} writes in flight on the leader")


BENCHMARK = Benchmark(
    "sizes",
    "Sustained writes, by the number of keys",
    measure,
    compare=("per s", "p99 ms"),
    against=(etcd.PIPELINED,),
)
