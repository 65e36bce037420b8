"""Replaces all nodes of a cluster that uses `--discover`, as fast as `/readyz` allows, under continuous writes.

The nodes are `replidict serve` with default options, and each new one has an empty directory. Each kind of deploy has a
cluster of its own. The writes come from a connected program, which has to follow the cluster to its new addresses.
"""

import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count, pairwise
from pathlib import Path
from typing import Any, NamedTuple

from replidict import NotCommitted, OutcomeUnknown, ReplicatedDict
from tests.support.clusters import free_addresses
from tests.support.serving import Serve, killed_at_exit, wait_until_ready

NODES = 3
KINDS = ("start then stop", "stop then start", "same address")


class Node(NamedTuple):
    process: Serve
    address: str
    url: str


def write(d: ReplicatedDict[int, int], done: threading.Event) -> dict[int, float]:
    """Write new keys until `done` is set. Returns when each of them was acknowledged."""
    acknowledged = {}
    for key in count():
        with suppress(NotCommitted, OutcomeUnknown):
            d[key] = key
            acknowledged[key] = time.monotonic()
        if done.wait(0.01):
            break
    return acknowledged


class Fleet:
    """The nodes that are running, oldest first."""

    def __init__(self, root: Path, started: list[Serve]) -> None:
        self._root = root
        self._started = started
        self.nodes: list[Node] = []

    @property
    def addresses(self) -> list[str]:
        return [node.address for node in self.nodes]

    def start(self, *addresses: str) -> None:
        """Start nodes, and wait until they are ready."""
        listed = ",".join([*self.addresses, *addresses])
        for address, http in zip(addresses, free_addresses(len(addresses)), strict=True):
            name = f"node{len(self._started)}"
            self._started.append(
                process := Serve(self._root, name, "--addr", address, "--http", http, "--discover", listed)
            )
            process.start()
            self.nodes.append(Node(process, address, f"http://{http}"))
        for node in self.nodes[-len(addresses) :]:
            wait_until_ready(node.url)

    def stop_oldest(self) -> str:
        """Stop a node as a platform does, and return its address."""
        node = self.nodes.pop(0)
        assert node.process.end(signal.SIGTERM) == 0, node.process.log
        return node.address

    def replace_oldest(self, kind: str) -> None:
        if kind == "start then stop":
            self.start(*free_addresses(1))
            self.stop_oldest()
        else:
            address = self.stop_oldest()
            self.start(address if kind == "same address" else free_addresses(1)[0])


def deploy(fleet: Fleet, kind: str, rounds: int) -> dict[str, Any]:
    fleet.start(*free_addresses(NODES))
    done = threading.Event()
    with ReplicatedDict.connect(fleet.addresses) as d, ThreadPoolExecutor(1) as thread:
        began = time.monotonic()
        writing = thread.submit(write, d, done)
        try:
            for _ in range(rounds * NODES):
                fleet.replace_oldest(kind)
        finally:
            done.set()
        acknowledged = writing.result()
        ended = time.monotonic()
    lost = set()
    for address in fleet.addresses:
        with ReplicatedDict.connect(address) as d:
            d.barrier()
            lost |= acknowledged.keys() - d.keys()
    pause = max(later - earlier for earlier, later in pairwise([began, *acknowledged.values(), ended]))
    return {
        "seconds": round(ended - began, 1),
        "writes": len(acknowledged),
        "lost": len(lost),
        "pause": round(pause, 2),
    }


def violations(kind: str, found: dict[str, Any], stall: float) -> Iterator[str]:
    if found["lost"]:
        yield f"{kind}: {found['lost']} acknowledged writes were lost"
    if found["pause"] > stall:
        yield f"{kind}: no write was acknowledged for {found['pause']} s"


def run(root: Path, rounds: int, stall: float) -> dict[str, Any]:
    found = {}
    for kind in KINDS:
        (root / kind).mkdir()
        with killed_at_exit(started := []):
            found[kind] = deploy(Fleet(root / kind, started), kind, rounds)
    return {**found, "violations": [each for kind in KINDS for each in violations(kind, found[kind], stall)]}
