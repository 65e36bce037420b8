"""Compares a process that is attached to a node with the process that runs it, and measures how long processes wait
when their node's process is killed."""

from __future__ import annotations

import os
import random
import signal
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import perf_counter
from typing import Any

from benchmarks.processes import Child
from benchmarks.results import ANY, Note, Row
from benchmarks.settings import Measured, Settings, complaints, latency
from benchmarks.suite.benchmark import Benchmark
from benchmarks.systems import Cluster, Embedded, Member

OWN = "node of its own"
ATTACHED = "replidict, attached"
TIMEOUT = 30.0


@contextmanager
def beside(member: Member) -> Iterator[Child]:
    """Start a process that is attached to the member's node."""
    assert isinstance(member, Embedded)
    child = member.beside(share=True)
    try:
        child.greeting.result(60)
        yield child
    finally:
        child.kill()


def in_turn(rounds: int, clients: dict[str, Child], measured: Callable[[Child], dict[str, float]]) -> Iterator[Row]:
    """Measure the clients by turns, several times, so that other load on the machine affects all of them."""
    for _ in range(rounds):
        for name, client in clients.items():
            yield Row(name, {}, measured(client))


def reads(client: Child) -> dict[str, float]:
    """Measure local reads in a plain loop."""
    return {"read us": float(client.call("mean_get"))}


def used(settings: Settings, cluster: Cluster) -> Measured:
    """Measure reads and writes in the process that runs the node, and in one that is attached to it."""
    rounds = settings.pick(2, 1)
    seconds = settings.pick(0.5, 0.1)
    cluster.at("leader").call("fill")
    for place in ("leader", "follower"):
        member = cluster.leader() if place == "leader" else cluster.followers()[0]
        with beside(member) as attached:
            clients = {OWN: member.client, ATTACHED: attached}
            for client in clients.values():
                client.call("barrier")
                client.call("writes", threads=1, seconds=seconds)
            for row in in_turn(rounds, clients, reads):
                yield Row(row.system, {"at": place, "threads": ANY}, row.figures)
            for threads in (1, 16):
                found: list[dict[str, Any]] = []

                def written(client: Child, threads: int = threads, found: list[Any] = found) -> dict[str, float]:
                    found.append(client.call("writes", threads=threads, seconds=seconds))
                    return latency(found[-1])

                for row in in_turn(rounds, clients, written):
                    yield Row(row.system, {"at": place, "threads": threads}, row.figures)
                    yield from complaints(f"{row.system}, {threads} threads", found[-1])


def kills(settings: Settings, count: int) -> Measured:
    """Two processes share a dict. Kill the process of their node `count` times, and measure how long it takes until
    both can write again."""
    times: list[float] = []
    with settings.cluster(count=1, share=True) as cluster:
        (member,) = cluster.members
        assert isinstance(member, Embedded)
        with beside(member) as other:
            processes = [member.client, other]
            for _ in range(count):
                for each in processes:
                    each.call("writes", threads=1, seconds=0.05)
                time.sleep(random.uniform(0.1, 0.3))
                node = member.node_pid
                since = perf_counter()
                os.kill(node, signal.SIGKILL)
                waiting = [each.submit("first_write", since=since, timeout=TIMEOUT) for each in processes]
                times.append(max(float(each.result(2 * TIMEOUT)) for each in waiting))
    figures = {"median s": statistics.median(times), "worst s": max(times), "best s": min(times)}
    yield Row("replidict", {"the node process is": "killed"}, figures | {"kills": float(count)})


def measure(settings: Settings) -> Measured:
    with settings.cluster(lets_attach=True) as cluster:
        yield from used(settings, cluster)
    yield from kills(settings, settings.pick(5, 1))
    yield Note(f"{OWN}: not shared; the attached process is attached to it, as to `replidict serve`")
    yield Note("killed: from SIGKILL until each of two processes has written, to a single node")


BENCHMARK = Benchmark(
    "share",
    "Processes that share a node, three nodes: writes of 100 bytes, and local reads",
    measure,
    compare=("read us", "p50 ms", "per s"),
    against=(OWN,),
)
