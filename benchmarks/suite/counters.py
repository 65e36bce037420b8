"""64 threads on one counter: increments with a type or a bound, and orders with and without a debit.

Each system does these in its best way. etcd can't add, but counts the writes to a key, and can compare that count with
a bound. For a debit of any amount, its callers take turns to compare and swap. Redis is a single server that syncs each
write, and runs a script for a bound. Its client is in the benchmark's own process.
"""

import shutil
from collections.abc import Callable
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, complaints
from benchmarks.reports.results import Caveat, Row
from benchmarks.suite.sessions import SYNCED, running
from benchmarks.support.measure import Operation, run_threads
from benchmarks.systems import etcd
from benchmarks.systems.store import ORDER, PLENTY, PRICE
from replidict.testing.cluster import free_addresses

THREADS = 64
TURNS = 3

BASELINES = {
    "plain": "plain",
    "typed": "plain",
    "bounded": "plain",
    "order": "order",
    "order with a debit": "order",
    "order with a debit that reads": "order",
}
"""Each call, and the one with which it is compared."""

COMMON = ("plain", "bounded", "order", "order with a debit")
"""The calls that all systems have."""

BOUNDED_SCRIPT = """
if tonumber(redis.call('GET', KEYS[1]) or 0) >= tonumber(ARGV[1]) then return redis.error_reply('out of range') end
return redis.call('INCR', KEYS[1])
"""
DEBIT_SCRIPT = """
if tonumber(redis.call('GET', KEYS[1])) < tonumber(ARGV[1]) then return redis.error_reply('out of range') end
redis.call('DECRBY', KEYS[1], ARGV[1])
return redis.call('SET', KEYS[2], ARGV[2])
"""


def rows(system: str, calls: tuple[str, ...], run: Callable[[str], dict[str, Any]]) -> Measured:
    """Measure the calls in turns, so that a slow moment of the machine affects them alike."""
    run(calls[0])  # warms up
    rates = dict.fromkeys(calls, 0.0)
    for call in calls * TURNS:
        found = run(call)
        rates[call] += found["per s"] / TURNS
        yield from complaints(f"{system}, {call}", found)
    for call, rate in rates.items():
        yield Row(system, {"call": call}, {"per s": rate, "rate / baseline": rate / rates[BASELINES[call]]})


def with_cluster(settings: Settings, system: str, seconds: float) -> Measured:
    with settings.cluster(system) as cluster:
        job = partial(cluster.at("leader").call, "counter", threads=THREADS, seconds=seconds)
        yield from rows(system, tuple(BASELINES) if system == "replidict" else COMMON, lambda call: job(call=call))
        if system == "etcd":
            yield from rows(etcd.PIPELINED, COMMON[:3], lambda call: job(call=call, pipelined=True))


def with_redis(settings: Settings, seconds: float) -> Measured:
    [address] = free_addresses(1)
    host, port = address.split(":")
    command = ["redis-server", "--bind", host, "--port", port, "--appendonly", "yes", "--appendfsync", "always"]
    with (
        TemporaryDirectory(prefix="counters-", dir=settings.directory) as root,
        running([*command, "--dir", root], address, Path(root)),
        import_module("redis").Redis(host, int(port), max_connections=THREADS) as client,
    ):
        client.set("balance", PLENTY)
        bounded = client.register_script(BOUNDED_SCRIPT)
        debit = client.register_script(DEBIT_SCRIPT)
        operations: dict[str, Operation] = {
            "plain": lambda _: client.incr("count"),
            "bounded": lambda _: bounded(["count"], [PLENTY]),
            "order": lambda key: client.set(key, ORDER),
            "order with a debit": lambda key: debit(["balance", key], [PRICE, ORDER]),
        }
        keys = [[f"orders/{number}"] for number in range(THREADS)]
        yield from rows(SYNCED, COMMON, lambda call: run_threads(operations[call], keys, seconds))


def measure(settings: Settings) -> Measured:
    seconds = settings.pick(0.5, 0.05)
    for system in settings.with_peers("etcd"):
        yield from with_cluster(settings, system, seconds)
    if shutil.which("redis-server") and find_spec("redis"):
        yield from with_redis(settings, seconds)
    else:
        yield Caveat("Redis is left out: it needs `redis-server` on the PATH, and pip install --group bench")


BENCHMARK = Benchmark(
    "counters", f"One counter and {THREADS} threads", measure, compare=("per s",), against=("etcd", SYNCED)
)
