"""A million keys: the time and memory they take, compared with a thousand keys."""

from tempfile import TemporaryDirectory
from time import perf_counter

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.clusters import address_of
from benchmarks.harness.settings import Measured, Settings, complaints, latency
from benchmarks.reports.results import Note, Row
from benchmarks.support.processes import Child
from replidict.testing.cluster import free_addresses

FEW = 1_000


def writes(settings: Settings, leader: Child, keys: int) -> Measured:
    span = settings.pick(2.0, 0.3)
    for threads in (1, 16):
        found = leader.call("writes", threads=threads, seconds=span, keys=keys)
        system = f"replidict, {keys:,} keys"
        yield Row(system, {"threads": threads}, latency(found))
        yield from complaints(system, found)


def join(settings: Settings, leader: Child, keys: int) -> Row:
    """Time a new member, from the start of its process until it has the whole dict."""
    with TemporaryDirectory(dir=settings.directory) as path:
        start = perf_counter()
        member = Child("replidict", {"path": path, "address": free_addresses(1)[0], "join": address_of(leader)})
        try:
            member.wait_started()
            member.call("barrier")
            return Row(f"replidict, {keys:,} keys", {"what": "a fourth node joins"}, {"join s": perf_counter() - start})
        finally:
            member.kill()


def measure(settings: Settings) -> Measured:
    keys = settings.pick(1_000_000, 5_000)
    with settings.cluster() as cluster:
        leader = cluster.leader().client
        follower = cluster.followers()[0]
        leader.call("load", keys=FEW, piece=FEW)
        yield from writes(settings, leader, FEW)
        follower.client.call("barrier")
        before = [client.call("status")["rss"] for client in (leader, follower.client)]
        loaded = leader.call("load", keys=keys - FEW, piece=1_000, first=FEW)
        follower.client.call("barrier")
        after = [client.call("status")["rss"] for client in (leader, follower.client)]
        figures = {"load entries per s": loaded["entries per s"]}
        if None not in before + after:
            figures["leader bytes/key"] = (after[0] - before[0]) / (keys - FEW)
            figures["follower bytes/key"] = (after[1] - before[1]) / (keys - FEW)
        yield Row("replidict", {"loaded by update() of": "1,000"}, figures)
        yield from writes(settings, leader, keys)
        yield join(settings, leader, keys)
    yield Note(f"{keys:,} keys, 10-byte values loaded, 100-byte values written to random keys; default options")


BENCHMARK = Benchmark(
    "large",
    "A million keys, three nodes",
    measure,
    compare=("p50 ms", "p99 ms"),
    against=("replidict, 1,000 keys",),
)
