"""Measures how long writes fail after the leader was killed or has gone silent, and whether a short pause of the
leader causes an election."""

import random
import signal
import statistics
import time
from itertools import product
from time import perf_counter

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.clusters import Cluster, Member
from benchmarks.harness.settings import Measured, Settings
from benchmarks.reports.results import Caveat, Note, Row
from benchmarks.support.processes import Failed, wait_until
from replidict import Options

TIMEOUT = 30.0


def one_failure(cluster: Cluster, *, silent: bool) -> float:
    """Kill the leader, and measure the seconds until a survivor has acknowledged a write. Then restart the killed node,
    and wait until it has caught up.

    With `silent`, the leader is frozen instead, and killed only afterwards. Like a machine that has lost its power, it
    then stops answering without closing its connections.
    """
    leader = cluster.leader()
    survivor = cluster.followers()[0]
    time.sleep(random.uniform(0.3, 0.5))  # so that the kill comes at a random time between two heartbeats
    since = perf_counter()
    if silent:
        leader.signal(signal.SIGSTOP)
    else:
        leader.kill()
    found = float(survivor.client.call("first_write", since=since, timeout=TIMEOUT))
    leader.kill()
    leader.start()
    leader.client.wait_started()
    wait_until(lambda: level(cluster, leader, survivor), "the killed node is level again")
    return found


def level(cluster: Cluster, back: Member, survivor: Member) -> bool:
    """Whether the restarted node has caught up, so that the next kill happens in a complete cluster."""
    try:
        if cluster.system != "PySyncObj":
            back.client.call("barrier")
            return True
        here = back.client.call("status")
        there = survivor.client.call("status")
    except Failed:
        return False
    return here["leader"] is not None and here["applied_index"] >= there["applied_index"]


def one_pause(cluster: Cluster) -> bool:
    """Pause the leader's process for half an election timeout. Returns whether there was an election."""
    leader = cluster.leader()
    term = leader.client.call("status")["term"]
    time.sleep(random.uniform(0.3, 0.5))
    leader.signal(signal.SIGSTOP)
    time.sleep(Options().election_timeout / 2)
    leader.signal(signal.SIGCONT)
    survivor = next(member for member in cluster.members if member is not leader)
    survivor.client.call("writes", threads=1, seconds=0.05)  # wait until the current leader has committed something
    return bool(survivor.client.call("status")["term"] != term)


def brief_pauses(settings: Settings) -> Measured:
    pauses = settings.pick(5, 1)
    with settings.cluster() as cluster:
        elections = [one_pause(cluster) for _ in range(pauses)]
    yield Row(
        "replidict", {"the leader is": "paused briefly"}, {"pauses": float(pauses), "elections": float(sum(elections))}
    )
    yield Note("paused briefly: by SIGSTOP, for half of an election timeout")


def measure(settings: Settings) -> Measured:
    if settings.all_cases:
        yield from brief_pauses(settings)
    for fate, system in product(("killed", "frozen"), settings.with_peers("etcd", "PySyncObj", quick=("etcd",))):
        kills = settings.pick(2, 1)
        times: list[float] = []
        with settings.cluster(system) as cluster:
            for _ in range(kills):
                try:
                    times.append(one_failure(cluster, silent=fate == "frozen"))
                except Failed as error:
                    yield Caveat(f"{system}: the run with a {fate} leader ended after {len(times)} of {kills} failures")
                    yield Note(f"{system}: {error}")
                    break
        if times:
            figures = {"median s": statistics.median(times), "longest s": max(times), "shortest s": min(times)}
            yield Row(system, {"the leader is": fate}, figures | {"trials": float(len(times))})
    yield Note("frozen: by SIGSTOP, for good, so that its connections stay open like those of a lost machine")
    yield Note(
        "from the signal to the acknowledgement of a write that began after it, through a survivor, default timings"
    )


BENCHMARK = Benchmark(
    "failover",
    "Time without a leader, after kill -9 or a lost machine; elections, after a pause",
    measure,
    compare=("median s", "longest s"),
    against=("etcd", "PySyncObj"),
)
