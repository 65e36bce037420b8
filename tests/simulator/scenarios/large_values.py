"""Scenarios with large values: each is stored once, as long as a row of the log or of the state table refers to it."""

from collections.abc import Iterator
from contextlib import contextmanager

from replidict.storage import log
from replidict.storage.state import large_values, state_table
from replidict.testing.simulator.loop import Violation
from tests.simulator import limits
from tests.simulator.checked_cluster import Cluster
from tests.simulator.disk import Fault, disk_of
from tests.simulator.machines import Machine
from tests.simulator.scenarios.basics import _around, put, until, wait_for_leader


@contextmanager
def _running(cluster: Cluster, retain_bytes: int) -> Iterator[Machine]:
    """Start nodes that store values of 300 bytes separately, and keep `retain_bytes` of their logs. Yields the
    leader."""
    short = [
        (large_values, "LARGE_BYTES", 255), (log, "LOG_RETAIN_BYTES", retain_bytes),
        (state_table, "GATHER_ENTRIES", 2),
    ]  # fmt: skip
    with limits.patched_limits(short):
        cluster.start()
        first = wait_for_leader(cluster)
        until(cluster, lambda: all(disk_of(m).format >= 2 for m in cluster.machines.values()), "the level is raised")
        yield first


def _write(cluster: Cluster, machine: Machine, *keys: str, large: bool) -> None:
    for number, key in enumerate(keys):
        write = put(machine, number, f" of {key} at {cluster.loop.now} {'x' * 300 if large else ''}", key)
        until(cluster, lambda write=write: write.answered, "it is written")  # type: ignore[misc]


def _restarted(cluster: Cluster) -> None:
    """Crash and restart each node, so that it reads its disk."""
    for machine in cluster.machines.values():
        machine.crash()
        machine.start()
        wait_for_leader(cluster)


def a_large_value_outlives_its_entry(cluster: Cluster) -> None:
    """A key keeps its large value when the log entry that stored it is deleted."""
    with _running(cluster, 1_000) as first:
        _write(cluster, first, "a", "b", large=True)
        _write(cluster, first, *"cdef" * 10, large=False)
        if any(disk_of(machine).shadow.start.index < 20 for machine in cluster.machines.values()):
            raise Violation("scenario", "the log is as long as it was")
        _restarted(cluster)


def a_large_value_outlives_its_key(cluster: Cluster) -> None:
    """The log keeps a large value when its key is overwritten."""
    with _running(cluster, 1 << 20) as first:
        _write(cluster, first, *"abab" * 3, large=True)
        _write(cluster, first, *"cdef" * 3, large=False)
        _restarted(cluster)


def a_large_value_is_cut_off(cluster: Cluster) -> None:
    """A leader that was cut off replaces its entries, and their large values, by those of the next leader."""
    with _running(cluster, 1 << 20) as first:
        _write(cluster, first, "a", large=True)
        cluster.network.block(_around(cluster, first.address))
        for number in range(5):
            put(first, number, "x" * 300, f"mine {number}")
        cluster.loop.run_until(cluster.loop.now + 3)
        second = next(
            m
            for m in cluster.machines.values()
            if m.node is not None and m.node.engine.state.is_leader and m is not first
        )
        _write(cluster, second, *"bcdefg", large=True)
        cluster.network.heal()
        wait_for_leader(cluster)
        _restarted(cluster)


def a_node_dies_beside_a_large_value(cluster: Cluster) -> None:
    """A follower keeps its large values if it crashes at the beginning of a transaction."""
    with _running(cluster, 1_000) as first:
        for skip in range(4):
            victim = next(m for m in cluster.machines.values() if m is not first)
            disk_of(victim).fault = Fault("begin", skip, crash=True)
            _write(cluster, first, *"abab", large=True)
            until(cluster, lambda victim=victim: victim.node is None, "it dies")  # type: ignore[misc]
            victim.start()
            first = wait_for_leader(cluster)
