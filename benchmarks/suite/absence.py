"""A minute of writes to a million keys with the default options, during which a follower is away for so long that it
needs a snapshot."""

from __future__ import annotations

import time
from time import perf_counter

from benchmarks.results import Row
from benchmarks.settings import Measured, Settings, complaints, latency
from benchmarks.suite.benchmark import Benchmark


def measure(settings: Settings) -> Measured:
    keys = settings.pick(1_000_000, 5_000)
    seconds = settings.pick(60.0, 1.5)
    with settings.cluster() as cluster:
        leader = cluster.leader().client
        follower = cluster.followers()[0]
        leader.call("load", keys=keys, piece=1_000)
        load = leader.submit("writes", threads=4, seconds=seconds, keys=keys)
        time.sleep(settings.pick(5.0, 0.2))
        follower.kill()
        time.sleep(settings.pick(25.0, 0.2))
        start = perf_counter()
        follower.start()
        follower.client.greeting.result(120)
        follower.client.call("barrier")
        figures = {"process start to level s": perf_counter() - start}
        figures["snapshots"] = follower.client.call("status")["snapshots_installed"]
        found = load.result(seconds + 60)
    yield Row("replidict", {"keys": keys, "threads": 4}, latency(found) | figures)
    yield from complaints("replidict", found)


BENCHMARK = Benchmark("absence", "A follower is away for 25 seconds, three nodes", measure, by_default=False)
