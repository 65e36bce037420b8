"""Sustained writes to random keys, by the number of keys in the dict."""

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, complaints, latency
from benchmarks.reports.results import Caveat, Note, Row
from benchmarks.systems import etcd

WRITERS = 64

SECONDS = {1_000: 5.0, 5_000: 5.0, 30_000: 5.0, 200_000: 25.0}
"""How long each size is measured. The journal is merged after writes to half of the keys, which takes longer in
a larger dict."""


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
            if system == "replidict" and found["count"] < keys * 2 / 3:
                yield Caveat(f"with {keys:,} keys, a round made too few writes to include a whole merge of the journal")
    yield Note(f"three nodes, values of 100 bytes, {WRITERS} writes in flight on the leader")


BENCHMARK = Benchmark(
    "sizes",
    "Sustained writes, by the number of keys",
    measure,
    compare=("per s", "p99 ms"),
    against=(etcd.PIPELINED,),
)
