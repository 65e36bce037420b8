"""Connected programs that copy only some keys, or none: what they save, and what a read through the node costs.

For the scan, the nodes don't sync to disk, because a single sync can take hundreds of milliseconds, with or without a
scan.
"""

import signal
from contextlib import ExitStack
from typing import Any

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.clusters import Cluster, Member, address_of, connected
from benchmarks.harness.settings import Measured, Settings, complaints, in_microseconds, latency
from benchmarks.reports.results import Note, Row
from benchmarks.support.processes import Child

FULL = "replidict, full copy"
PART = "replidict, one prefix"
NONE = "replidict, no copy"
COPIES: dict[str, Any] = {FULL: True, PART: "key-00000", NONE: False}
"""The prefix covers the thousand keys that are read."""

OTHERS = 10_000_000
"""The number of the first key that no partial copy has."""


def reads(settings: Settings, name: str, client: Child, place: str) -> Measured:
    seconds = settings.pick(0.5, 0.1)
    client.call("reads", threads=1, seconds=seconds / 4, kind="local")  # warm up
    for kind in ("local", "linearizable"):
        found = client.call("reads", threads=1, seconds=seconds, kind=kind)
        yield Row(name, {"case": f"{kind} read at the {place}"}, in_microseconds(latency(found)))
        yield from complaints(name, found)


def used(settings: Settings, cluster: Cluster) -> Measured:
    """Measure reads from memory and through the node."""
    for place in ("leader", "follower"):
        with connected(address_of(cluster.at(place)), copy=False) as client:
            yield from reads(settings, NONE, client, place)
    with ExitStack() as stack:
        address = address_of(cluster.at("leader"))
        clients = {name: stack.enter_context(connected(address, copy=COPIES[name])) for name in (FULL, PART)}
        for _ in range(settings.pick(3, 1)):
            for name, client in clients.items():
                yield Row(name, {"case": "read from memory"}, {"read us": client.call("mean_get")})


def idle(settings: Settings, cluster: Cluster) -> Measured:
    """Measure the CPU time that idle clients use while other keys are written."""
    leader = cluster.at("leader")
    address = address_of(cluster.at("follower"))
    with ExitStack() as stack:
        copies = COPIES | {PART: "flags/"}
        clients = {name: stack.enter_context(connected(address, copy=copy)) for name, copy in copies.items()}
        before = {name: client.call("cpu_seconds") for name, client in clients.items()}
        writes = leader.call("writes", threads=1, seconds=settings.pick(3.0, 0.3))["count"]
        for name, client in clients.items():
            yield Row(
                name,
                {"case": "idle while other keys are written"},
                {"CPU us": (client.call("cpu_seconds") - before[name]) / writes * 1e6},
            )


def connecting(node: Member, case: str) -> Measured:
    """Measure how long `connect` takes, and the memory of the process afterwards."""
    address = address_of(node.client)
    for name, times in ((PART, 3), (NONE, 3), (FULL, 1)):
        for time in range(times):
            with connected(address, copy=COPIES[name]) as client:
                status = client.call("status")
            figures = {"connect ms": status["opened_in"] * 1e3, "memory MiB": status["rss"] / 2**20}
            yield Row(name, {"case": case}, figures)
            if name == PART and not time:
                yield Row(name, {"case": f"{case}, for the first time"}, figures)


def scanning(cluster: Cluster) -> Measured:
    """Measure the leader's writes while a client scans all keys through it, and while that client is suspended."""
    leader = cluster.at("leader")
    with connected(address_of(leader), copy=False) as client:
        scan = client.submit("scan_seconds")
        longest = 0.0
        while not scan.done():
            longest = max(longest, leader.call("writes", threads=1, seconds=0.2)["max ms"])
        yield Row(NONE, {"case": "write during a scan"}, {"scan s": scan.result(), "max ms": longest})
        before = leader.call("status")["rss"]
        client.submit("scan_seconds")
        longest = leader.call("writes", threads=1, seconds=scan.result() / 4)["max ms"]
        client.signal(signal.SIGSTOP)
        longest = max(longest, leader.call("writes", threads=1, seconds=3.0)["max ms"])
        grown = (leader.call("status")["rss"] - before) / 2**20
        yield Row(NONE, {"case": "write during a suspended scan"}, {"max ms": longest, "memory MiB": grown})
    yield Row(
        NONE,
        {"case": "write without a scan"},
        {"max ms": leader.call("writes", threads=1, seconds=scan.result())["max ms"]},
    )


def load(cluster: Cluster, first: int, keys: int) -> None:
    cluster.at("leader").call("load", keys=keys, piece=1000, value_bytes=100, first=first)
    for member in cluster.members:
        member.client.call("barrier")


def measure(settings: Settings) -> Measured:
    if "etcd" in settings.peers:
        with settings.cluster("etcd") as cluster:
            cluster.at("leader").call("fill")
            for place in ("leader", "follower"):
                yield from reads(settings, "etcd", cluster.at(place), place)
    with settings.cluster(pinned=True) as cluster:
        cluster.at("leader").call("fill")
        for part in (used, idle):
            yield from part(settings, cluster)
    with settings.cluster(pinned=True, options={"durability": "process"}) as cluster:  # a slow sync would hide a stall
        half = settings.pick(500_000, 5000)
        yield from connecting(cluster.followers()[0], "connect to a small dict")
        load(cluster, OTHERS, half)
        yield from connecting(cluster.followers()[1], "connect to a large dict")  # its first client
        load(cluster, OTHERS + half, half)
        yield from scanning(cluster)
    yield Note("idle: CPU us is the time that the client's process uses, for each write of another key")
    yield Note("suspended scan: memory MiB is by how much the leader's memory has grown")


BENCHMARK = Benchmark(
    "copies",
    "Connected programs with a full copy, a partial one and none, three nodes",
    measure,
    compare=("read us", "p50 us", "CPU us", "connect ms", "memory MiB"),
    against=(FULL, "etcd"),
)
