"""What streams, queues and clearing a sub-dict cost, compared with a plain write.

With `get`, taking a job and finishing it are two writes. A worker finishes one job and takes the next in one write.
"""

import time

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, complaints, latency
from benchmarks.reports.results import Note, Row
from benchmarks.support.processes import Child


def beside_set(settings: Settings, leader: Child, what: str, job: str, threads: int, **arguments: int) -> Measured:
    """Time a job and `set` in turn, so that both meet the same noise."""
    seconds = settings.pick(1.0, 0.1)
    plain = leader.call("writes", threads=threads, seconds=seconds)
    found = leader.call(job, threads=threads, seconds=seconds, **arguments)
    ratios = {"p50 / set": found["p50 ms"] / plain["p50 ms"], "rate / set": found["per s"] / plain["per s"]}
    yield Row("replidict", {"what": what, "threads": threads}, latency(found) | ratios)
    yield from complaints(what, found)


def measure(settings: Settings) -> Measured:
    ready = settings.pick(20_000, 3_000)
    with settings.cluster() as cluster:
        yield from beside_set(settings, cluster.at("leader"), "a worker runs a job", "worker", 64, ready=ready)
    if settings.all_cases:
        yield from other_cases(settings, ready)
    yield Note("/ set: beside `set` from as many threads, measured in turn")


def other_cases(settings: Settings, ready: int) -> Measured:
    with settings.cluster() as cluster:
        leader = cluster.at("leader")
        for threads in (1, 64):
            yield from beside_set(settings, leader, "take and finish a job", "jobs", threads, ready=ready)
        yield from beside_set(settings, leader, "a worker runs a job", "worker", 1, ready=ready)
    with settings.cluster() as cluster:
        yield from beside_set(settings, cluster.at("leader"), "append to a stream", "appends", 64)
    yield from waiting(settings)
    yield from clearing(settings)


def waiting(settings: Settings) -> Measured:
    count = settings.pick(10_000, 100)
    seconds = settings.pick(0.3, 0.1)
    with settings.cluster() as quiet, settings.cluster() as crowded:
        leaders = quiet.at("leader"), crowded.at("leader")
        leaders[1].call("waiting_workers", count=count)
        for _ in range(settings.pick(3, 1)):
            plain, found = (leader.call("writes", threads=1, seconds=seconds) for leader in leaders)
            figures = latency(found) | {"p50 / set": found["p50 ms"] / plain["p50 ms"]}
            yield Row("replidict", {"what": f"set while {count:,} workers wait", "threads": 1}, figures)


def clearing(settings: Settings) -> Measured:
    keys = settings.pick(100_000, 1_000)
    with settings.cluster() as cluster:
        leader = cluster.at("leader")
        leader.call("load", keys=keys, piece=1_000)
        leader.call("load", keys=keys, piece=1_000, first=10_000_000)
        leader.call("writes", threads=1, seconds=settings.pick(0.5, 0.1))
        writes = leader.submit("writes", threads=1, seconds=settings.pick(1.0, 0.2))
        time.sleep(0.1)
        start = time.perf_counter()
        leader.call("clear", prefix="key-1")
        figures = {"clear ms": (time.perf_counter() - start) * 1e3, "longest write ms": writes.result(60)["max ms"]}
        yield Row("replidict", {"keys cleared": keys, "keys left": keys}, figures)


BENCHMARK = Benchmark("prefixes", "Queues, streams and clear() of a sub-dict, on the leader of three nodes", measure)
