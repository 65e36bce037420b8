"""Offers three nodes more writes than they can take, and prints what becomes of the writes, beside etcd's figures.

    python -m benchmarks.overload [--factors 1 2 10] [--ways submit coroutines programs etcd]

One machine can't offer ten times what its own nodes can take. So the nodes get a processor of their own, and run for
only a quarter of the time, as under a container's CPU limit. The capacity is what they confirm with 256 writes in
flight, on average before and after the flood. Meanwhile a quiet program writes and holds a lock. It needs Linux with
two processors, and takes about seven minutes.
"""

import argparse
import asyncio
import logging
import os
import signal
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean
from time import monotonic, sleep
from typing import Any

from benchmarks.harness.clusters import Cluster, EtcdMember, Member, address_of, cluster
from benchmarks.harness.settings import check_directory
from benchmarks.reports.progress import Progress
from benchmarks.support.processes import ROOT, exit_on_signals
from benchmarks.systems import etcd
from replidict import LockLost, NotCommitted, ReplicatedDict

WAYS = {"submit": "`submit`", "coroutines": "coroutines", "programs": "20 connections", "etcd": "etcd, Python client"}
VALUE = os.urandom(15_000)
IN_FLIGHT = 256
CONNECTIONS = 20
TIMEOUT = 2.5
"""The timeout of a write, in seconds. A flood runs for that long before it is measured."""

MEASURED = 10.0
"""For how many seconds a flood is measured."""

RUNS = 0.005
"""For how many seconds at a time the nodes run."""

RESTS = 0.015
"""For how many seconds at a time the nodes are stopped."""


@contextmanager
def pinned(processors: list[int]) -> Iterator[None]:
    """Keep the threads and processes that are started in this block on these processors."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, processors)
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


@contextmanager
def throttled(nodes: Cluster, processor: int) -> Iterator[None]:
    done = threading.Event()

    def throttle() -> None:
        os.sched_setaffinity(0, [processor])  # beside the flood, it would be late, and the nodes would run for longer
        while not done.is_set():
            for number, seconds in (signal.SIGSTOP, RESTS), (signal.SIGCONT, RUNS):
                for member in nodes.members:
                    member.signal(number)
                sleep(seconds)

    (thread := threading.Thread(target=throttle)).start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def endpoint_of(member: Member) -> str:
    """Return the address that clients connect to."""
    return member.endpoint if isinstance(member, EtcdMember) else address_of(member.client)


def connect(way: str, address: str, stack: ExitStack) -> Any:
    if way == "etcd":
        etcd.TIMEOUT = TIMEOUT
        return etcd.Etcd({"endpoint": address})
    return stack.enter_context(ReplicatedDict.connect(address, copy=False, timeout=TIMEOUT))


def outcome_of(future: Any) -> str:
    if (error := future.exception()) is None:
        return "confirmed"
    is_refused = isinstance(error, NotCommitted) or (hasattr(error, "code") and "too many requests" in error.details())
    return "refused" if is_refused else "unknown"


class Flood:
    """Makes `rate` writes per second, or keeps `IN_FLIGHT` writes in flight if that is None."""

    def __init__(self, start: Callable[[int], Any], rate: float | None) -> None:
        self._start = start
        self._rate = rate
        self._from = monotonic() + (TIMEOUT if rate else 0.5)
        self._until = self._from + MEASURED
        self._ended: list[tuple[float, str]] = []
        self._offered = 0

    def pauses(self) -> Iterator[float]:
        """Make the writes, and yield how long to sleep in between."""
        began = monotonic()
        made = 0
        while (now := monotonic()) < self._until:
            due = int((now - began) * self._rate) if self._rate else len(self._ended) + IN_FLIGHT
            for _ in range(min(due - made, 50)):
                self._start(made).add_done_callback(lambda each: self._ended.append((monotonic(), outcome_of(each))))
                self._offered += now >= self._from
                made += 1
            yield 0.002 if made >= due else 0
        while len(self._ended) < made:
            yield 0.01

    def figures(self) -> dict[str, float]:
        """Return the rates in the measured time, and the share of unknown outcomes among all writes."""
        counts = Counter(outcome for at, outcome in self._ended if self._from <= at < self._until)
        unknown = sum(outcome == "unknown" for _, outcome in self._ended) / len(self._ended)
        return {"offered": self._offered / MEASURED, "confirmed": counts["confirmed"] / MEASURED, "unknown": unknown}


def flood(way: str, address: str, rate: float | None) -> dict[str, float]:
    """Run one flood, in a process of its own."""
    logging.disable()
    with ExitStack() as stack:
        clients = [connect(way, address, stack) for _ in range(CONNECTIONS if way == "programs" else 1)]
        for future in [client.submit("first", b"") for client in clients]:
            future.exception()

        def start(number: int) -> Any:
            client = clients[number % len(clients)]
            key = f"key-{number % 1000}"
            return asyncio.create_task(client.aio.set(key, VALUE)) if way == "coroutines" else client.submit(key, VALUE)

        async def in_a_loop() -> None:
            for seconds in writes.pauses():
                await asyncio.sleep(seconds)

        writes = Flood(start, rate)
        if way == "coroutines":
            asyncio.run(in_a_loop())
        else:
            for seconds in writes.pauses():
                sleep(seconds)
        return writes.figures()


def measure(way: str, factors: list[float], directory: Path) -> Iterator[list[str]]:
    """Yield a row of the table for each factor."""
    with ExitStack() as stack:
        processor, *others = sorted(os.sched_getaffinity(0))
        with pinned([processor]):
            nodes = stack.enter_context(cluster(directory, "etcd" if way == "etcd" else "replidict"))
        stack.enter_context(pinned(others))
        leader = nodes.leader()
        status = leader.client.call("status")
        address = endpoint_of(leader)
        quiet = connect(way, address, stack)
        pool = stack.enter_context(ProcessPoolExecutor(1, get_context("spawn")))
        pool.submit(flood, way, address, None).result()  # a new node is faster, until it has to clean up its log

        def measure_capacity() -> float:
            with throttled(nodes, processor):
                return pool.submit(flood, way, address, None).result()["confirmed"]

        capacities = [measure_capacity()]
        for number, factor in enumerate(factors):
            stack.enter_context(suppress(LockLost))  # the table reports it
            held = None if way == "etcd" else stack.enter_context(quiet.lock(f"quiet {number}", ttl=3))
            with throttled(nodes, processor):
                running = pool.submit(flood, way, address, factor * capacities[-1])
                outcomes = []
                while not running.done():
                    outcomes.append(outcome_of(quiet.submit("quiet", b"")))
                    sleep(0.1)
                began = monotonic()
                quiet.submit("quiet", b"").exception()
                afterwards = monotonic() - began
            found = running.result()
            before = status
            status = nodes.leader().client.call("status")
            capacities.append(measure_capacity())
            capacity = fmean(capacities[-2:])
            yield [
                WAYS[way],
                f"{factor:g} x {capacity:,.0f}",
                f"{found['offered']:,.0f}",
                f"{found['confirmed']:,.0f} ({found['confirmed'] / capacity:.2f})",
                f"{found['unknown']:.1%}",
                f"{outcomes.count('confirmed')} of {len(outcomes)}",
                "" if held is None else "lost" if held.lost.is_set() else "kept",
                str(status["term"] - before["term"]),
                f"{afterwards * 1000:,.0f} ms",
            ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--factors", type=float, nargs="+", default=[1, 2, 10], help="of the capacity")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=[*WAYS])
    parser.add_argument("--directory", type=Path, default=ROOT, help="where the nodes keep their files meanwhile")
    arguments = parser.parse_args()
    check_directory(parser, arguments.directory)
    if min(arguments.factors) <= 0:
        parser.error("--factors must be above 0")
    if sys.platform != "linux" or len(os.sched_getaffinity(0)) < 2:
        parser.error("this benchmark needs Linux with two processors")
    exit_on_signals()
    print("| Writer | Load | Offered/s | Confirmed/s | Unknown | Quiet writes | Lock | Elections | Next write |")
    print("|---" * 9 + "|")
    progress = Progress()
    for way in arguments.ways:
        if way == "etcd" and (why := etcd.missing()):
            print(why)
            continue
        progress.show(f"measuring {WAYS[way]}")
        for row in measure(way, arguments.factors, arguments.directory):
            progress.clear()
            print("|", " | ".join(row), "|", flush=True)
            progress.show(f"measuring {WAYS[way]}")
        progress.clear()


if __name__ == "__main__":
    main()
