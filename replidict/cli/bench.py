"""`replidict bench`: measures the throughput and latency of a running cluster."""

import secrets
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import chain, product, repeat
from typing import NamedTuple

import click

from replidict.cli.options import Seconds, as_json_option, with_connector
from replidict.cli.output import UNKNOWN, Failure, print_json, print_table, progress
from replidict.client.rpc import Client
from replidict.errors import AccessDenied, ReplidictError
from replidict.fsm.values.codec import encode, encode_key
from replidict.messages import client_messages as msg
from replidict.options import MiB
from replidict.text import counted

KEYS = 100
"""The number of keys that each connection cycles through."""


class Measured(NamedTuple):
    """The measurements of one kind of operation."""

    operation: str
    connections: int
    per_second: float
    p50_ms: float
    p99_ms: float
    longest_ms: float


class _Workload:
    """The operations of one benchmark, on keys under a random prefix."""

    def __init__(self, value_bytes: int) -> None:
        value = encode(bytes(value_bytes))
        self.operations: dict[str, Callable[[Client, bytes], object]] = {
            "set": lambda client, key: client.request(msg.SetRequest, key, value),
            "get": lambda client, key: client.request(msg.GetRequest, key, linearizable=True),
            "get --local": lambda client, key: client.request(msg.GetRequest, key, linearizable=False),
        }
        self.prefix = f"replidict-bench/{secrets.token_hex(4)}/"
        self.finished = threading.Event()
        self.has_written = False

    def measure(self, operation: str, clients: list[Client], pool: ThreadPoolExecutor, seconds: float) -> Measured:
        """Repeat an operation on all these clients at once, for `seconds`."""
        began = time.perf_counter()
        runs = pool.map(self._repeat, clients, range(len(clients)), repeat(operation), repeat(began + seconds))
        milliseconds = sorted(1000 * duration for duration in chain.from_iterable(runs))
        if not milliseconds:
            milliseconds = [1000 * seconds]
        count = len(milliseconds)
        per_second = count / (time.perf_counter() - began)
        p50 = milliseconds[count // 2]
        p99 = milliseconds[count * 99 // 100]
        return Measured(operation, len(clients), per_second, p50, p99, milliseconds[-1])

    def _repeat(self, client: Client, client_number: int, operation: str, until: float) -> list[float]:
        """Repeat an operation until the deadline, and return the duration of each call, in seconds."""
        keys = [encode_key(f"{self.prefix}{client_number}/{key}") for key in range(KEYS)]
        durations: list[float] = []
        while (call_began := time.perf_counter()) < until and not self.finished.is_set():
            self.operations[operation](client, keys[len(durations) % KEYS])
            self.has_written = True  # the first operation is `set`
            durations.append(time.perf_counter() - call_began)
        return durations


@click.command()
@click.option("--seconds", type=Seconds(0.1, 600), default=3.0, show_default=True, metavar="S", help="For each test.")
@click.option("--connections", type=click.IntRange(1, 32), default=8, show_default=True, metavar="N", help="At once.")
@click.option("--size", type=click.IntRange(0, MiB), default=100, show_default=True, metavar="BYTES", help="Per value.")
@as_json_option
@with_connector
def bench(connect: Callable[[], Client], seconds: float, connections: int, size: int, as_json: bool) -> None:
    """Measure the throughput and latency of a cluster.

    This puts load on the cluster. It writes keys under "replidict-bench/", and deletes them at the end. The results
    include the network and this process.
    """
    workload = _Workload(size)
    plan = list(product(workload.operations, sorted({1, connections})))
    measurements = []
    with ExitStack() as stack:
        clients = [stack.enter_context(connect()) for _ in range(connections)]
        pool = stack.enter_context(ThreadPoolExecutor(connections))
        try:
            with progress("Bench") as show:
                for operation, count in plan:
                    measurements.append(workload.measure(operation, clients[:count], pool, seconds))
                    show(len(measurements) / len(plan))
        finally:
            workload.finished.set()
            pool.shutdown()  # wait for the threads, because each may still be writing a key
            _delete_keys(clients[0], workload.prefix, workload.has_written)
    if as_json:
        results = [each._asdict() for each in measurements]
        print_json({"node": clients[0].address, "seconds": seconds, "size": size, "results": results})
        return
    rows = [
        (name, count, round(per_second), *(f"{ms:.2f}" for ms in latencies))
        for name, count, per_second, *latencies in measurements
    ]
    value_size = counted(size, "byte")
    click.echo(f"{clients[0].address}, values of {value_size}, {seconds:g} s each, milliseconds as seen from here")
    print_table(["operation", "connections", "per second", "p50", "p99", "longest"], rows)


def _delete_keys(client: Client, prefix: str, has_written: bool) -> None:
    """Delete the benchmark's keys. If that fails and some may be left, raise a `Failure` that says what to do."""
    try:
        listed = client.stream(msg.ListKeysRequest, prefix, after=None, limit=msg.PAGE_MAX, linearizable=True)
        for key in [key for part in listed for key in part.keys]:
            client.request(msg.DeleteRequest, key=key)
    except (ReplidictError, KeyboardInterrupt) as error:
        if isinstance(error, AccessDenied) and not has_written:
            raise
        advice = f"Keys of the benchmark may be left: run `replidict delete --prefix {prefix}`"
        raise Failure(f"{str(error) or 'interrupted'}. {advice}", UNKNOWN) from error
