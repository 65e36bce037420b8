"""Clients that are not members: their reads and writes, what they cost the writes of others, and how long connecting
takes.

The idle clients run in two processes, which compete with the nodes for the CPU.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from benchmarks.processes import Child
from benchmarks.results import ANY, Note, Row
from benchmarks.settings import Measured, Settings, complaints, latency
from benchmarks.suite.benchmark import Benchmark
from benchmarks.suite.share import in_turn, reads
from benchmarks.systems import Cluster

MEMBER = "member"
CONNECTED = "replidict, connected"
PROCESSES = 2
"""The idle clients are spread over this many processes."""


def address_of(client: Child) -> str:
    return str(client.call("status")["address"])


@contextmanager
def connected(address: str, **more: Any) -> Iterator[Child]:
    """Start a process that is connected to the node at this address."""
    child = Child("replidict", {"connect": address, **more})
    try:
        child.greeting.result(120)
        yield child
    finally:
        child.kill()


def writes(settings: Settings, name: str, client: Child, place: str) -> Measured:
    seconds = settings.pick(0.7, 0.1)
    client.call("writes", threads=1, seconds=seconds / 4)  # warm up
    for threads in (1, 16):
        found = client.call("writes", threads=threads, seconds=seconds)
        yield Row(name, {"case": "write", "at": place, "threads": threads}, latency(found))
        yield from complaints(f"{name}, {threads} threads", found)


def used(settings: Settings, cluster: Cluster) -> Measured:
    """Measure reads and writes in a member, and in a client that is connected to it."""
    for place in ("leader", "follower"):
        member = cluster.at(place)
        member.call("fill")
        with connected(address_of(member)) as client:
            client.call("barrier")
            clients = {MEMBER: member, CONNECTED: client}
            for row in in_turn(settings.pick(3, 1), clients, reads):
                yield Row(row.system, {"case": "plain read", "at": place, "threads": ANY}, row.figures)
            for name, each in clients.items():
                yield from writes(settings, name, each, place)


def crowded(settings: Settings, cluster: Cluster) -> Measured:
    """Measure the leader's writes while more and more idle clients, spread over the members, follow them."""
    addresses = [address_of(member.client) for member in cluster.members]
    leader = cluster.at("leader")
    with ExitStack() as stack:
        processes: list[Child] = []
        for count in settings.pick((0, 10, 100), (0, 10)):
            if count and not processes:
                processes = [stack.enter_context(connected(addresses[number])) for number in range(PROCESSES)]
            for each in processes:
                each.call("connect_more", addresses=addresses, total=count // PROCESSES)
            before = cluster.cpu_seconds()
            found = leader.call("writes", threads=1, seconds=settings.pick(1.0, 0.2))
            figures = latency(found)
            if found["count"]:
                figures["CPU us"] = (cluster.cpu_seconds() - before) / found["count"] * 1e6
            yield Row(MEMBER, {"case": f"write beside {count} clients", "at": "leader", "threads": 1}, figures)
            yield from complaints(f"{count} clients", found)


def connecting(settings: Settings, cluster: Cluster) -> Measured:
    """Measure how long `connect` takes, which includes loading the copy."""
    for keys in settings.pick((1000, 1_000_000), (1000, 10_000)):
        cluster.at("leader").call("load", keys=keys, piece=min(keys, 10_000))
        for member in cluster.members:
            member.client.call("barrier")
        with connected(address_of(cluster.at("follower")), first_key="key-00000000") as client:
            assert client.greeting.result()["found"]
            seconds = client.call("status")["opened_in"]
        case = f"connect, {keys:,} keys"
        yield Row(CONNECTED, {"case": case, "at": "follower", "threads": ANY}, {"connect s": seconds})


def measure(settings: Settings) -> Measured:
    if "etcd" in settings.peers:
        with settings.cluster("etcd") as cluster:
            for place in ("leader", "follower"):
                yield from writes(settings, "etcd", cluster.at(place), place)
    with settings.cluster(pinned=True) as cluster:
        for part in (used, crowded, connecting):
            yield from part(settings, cluster)
    yield Note(f"beside clients: they are idle, but apply every write, in {PROCESSES} processes on the same machine")
    yield Note("CPU us: user and system time of the three nodes for each write, without the clients")
    yield Note("connect s: until `connect` has returned with a copy of the dict, without a secret or TLS")


BENCHMARK = Benchmark(
    "connect",
    "Clients that are not members, three nodes: writes of 100 bytes, local reads, and connecting",
    measure,
    compare=("read us", "p50 ms", "per s"),
    against=(MEMBER, "etcd"),
)
