"""Measures how soon a follower reports the leader's writes, what watchers cost a write, how fast a watcher reads, and
how much memory a watcher takes that never reads."""

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, complaints, latency
from benchmarks.reports.results import ANY, Note, Row

WATCHERS = (0, 10_000)
KEYS = 10_000
MiB = 2**20


def measure(settings: Settings) -> Measured:
    for system in settings.with_peers("etcd", quick=("etcd",)):
        with settings.cluster(system) as cluster:
            leader = cluster.at("leader")
            follower = cluster.at("follower")
            told = follower.submit("told")
            follower.call("following")
            leader.call("stamp", seconds=settings.pick(1.5, 0.3))
            case: dict[str, str | int] = {"what": "set on the leader to event on a follower", "watchers": 1}
            yield Row(system, case, latency(told.result(60)))
    if settings.all_cases:
        yield from costs(settings)


def costs(settings: Settings) -> Measured:
    with settings.cluster() as cluster:
        leader = cluster.at("leader")
        leader.call("writes", threads=1, seconds=settings.pick(0.3, 0.1))
        for count in WATCHERS:
            leader.call("watchers", count=count)
            found = leader.call("writes", threads=1, seconds=settings.pick(1.0, 0.3))
            yield Row("replidict", {"what": "write while other keys are watched", "watchers": count}, latency(found))
            yield from complaints(f"replidict, {count} watchers", found)
        leader.call("watchers", count=0)
        rate = leader.call("drain", keys=settings.pick(50_000, 2_000))
        yield Row("replidict", {"what": "changes that one watcher reads", "watchers": ANY}, {"per s": rate})
    for count in (0, 1):
        yield from memory(settings, count)
    yield Note("memory: of a follower, before and after the leader wrote four times what its history may take")


def memory(settings: Settings, watchers: int) -> Measured:
    """Measure the memory of a follower that has `watchers` watchers that never read, while the leader keeps writing the
    same keys."""
    with settings.cluster() as cluster:
        leader = cluster.at("leader")
        follower = cluster.at("follower")
        leader.call("load", keys=KEYS, piece=100, value_bytes=1000)
        follower.call("barrier")
        for _ in range(watchers):
            follower.call("never_read")
        before = follower.call("status")["rss"]
        for _ in range(settings.pick(26, 1)):
            leader.call("load", keys=KEYS, piece=100, value_bytes=1000)
        follower.call("barrier")
        figures = {"MiB before": before / MiB, "MiB after": follower.call("status")["rss"] / MiB}
        yield Row("replidict", {"what": "memory, with watchers that never read", "watchers": watchers}, figures)


BENCHMARK = Benchmark(
    "watch",
    "Watching: latency, cost, throughput, memory",
    measure,
    compare=("p50 ms", "p99 ms"),
    against=("etcd",),
)
