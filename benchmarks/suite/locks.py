"""How long a lock takes from its release to the next holder: on another node, and with a hundred waiters.

etcd uses its own lock service, with one lease per client.
"""

from collections.abc import Iterable
from itertools import pairwise

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, latency
from benchmarks.reports.results import Note, Row
from benchmarks.support.measure import summary

HAND_OVER = "handover to another node"


def between(holders: Iterable[list[tuple[float, float]]]) -> list[float]:
    """Return the seconds from each release until another process had acquired the lock."""
    turns = sorted((had, released, number) for number, holder in enumerate(holders) for had, released in holder)
    return [then[0] - turn[1] for turn, then in pairwise(turns) if turn[2] != then[2]]


def measure(settings: Settings) -> Measured:
    for system in settings.with_peers("etcd", quick=("etcd",)):
        with settings.cluster(system) as cluster:
            leader = cluster.at("leader")
            leader.call("writes", threads=1, seconds=settings.pick(0.2, 0.1))
            if settings.all_cases:
                write = latency(leader.call("writes", threads=1, seconds=settings.pick(1.0, 0.3)))
                yield Row(system, {"what": "write on the leader, for scale", "waiters": 0}, write)
                clients = [leader, *(member.client for member in cluster.followers())][:2]
                rounds = settings.pick(100, 20)
                holding = [client.submit("hand_overs", rounds=rounds, hold=0.01) for client in clients]
                took = between(each.result(240) for each in holding)
                found = summary(took, sum(took))
                figures = {name: found[name] for name in ("p50 ms", "p99 ms", "max ms")}
                figures["p50 / write"] = found["p50 ms"] / write["p50 ms"]
                yield Row(system, {"what": HAND_OVER, "waiters": 1}, figures)
            waiters = settings.pick(100, 10)
            figures = cluster.at("follower").call("queue", waiters=waiters)
            yield Row(system, {"what": "handover among waiters on a follower", "waiters": waiters}, figures)
    yield Note("etcd: its own lock service by gRPC (v3lock), each client with a lease of its own")


BENCHMARK = Benchmark(
    "locks",
    "Locks: hand-over, waiters",
    measure,
    compare=("p50 ms", "p99 ms", "handover ms"),
    against=("etcd",),
)
