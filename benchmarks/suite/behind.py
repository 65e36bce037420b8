"""Measures how long a follower that was killed takes to catch up while the others go on writing."""

from __future__ import annotations

from collections.abc import Callable
from time import perf_counter
from typing import Any

from benchmarks.processes import Child
from benchmarks.systems import Cluster


def come_back(
    cluster: Cluster, meanwhile: Callable[[list[Child]], Any], *, threads: int, seconds: float
) -> tuple[dict[str, float], dict[str, Any]]:
    """Kill a follower, call `meanwhile` with the clients of the others, restart the follower, and wait until it has
    caught up.

    Returns the figures, and those of the leader's writes in the `seconds` after the restart.
    """
    leader = cluster.leader().client
    follower = cluster.followers()[0]
    follower.kill()
    meanwhile([leader, *(member.client for member in cluster.followers())])
    load = leader.submit("writes", threads=threads, seconds=seconds)
    start = perf_counter()
    follower.start()
    opened = follower.client.greeting.result(120)["opened"]
    there = perf_counter()
    # A barrier returns when this node has applied everything that was acknowledged on any node before.
    follower.client.call("barrier")
    level = perf_counter()
    installed = float(follower.client.call("status")["snapshots_installed"])
    figures = {
        "constructor to level s": level - there + opened,
        "process start to level s": level - start,
        "snapshots": installed,
    }
    return figures, load.result(seconds + 60)
