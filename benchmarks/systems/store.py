"""The interface that the benchmarks use. Each system has an adapter, which adds as little as possible."""

from __future__ import annotations

from typing import Any, Protocol

Value = bytes | str


class Store(Protocol):
    """A client of a system under test."""

    def set(self, key: str, value: Value) -> object:
        """Store a value. Returns when the write is acknowledged."""
        ...

    def get(self, key: str) -> object:
        """Read a value in the cheapest way that the system has."""
        ...

    def strong_get(self, key: str) -> object:
        """Read a value linearizably."""
        ...

    def update(self, pairs: dict[str, Value], /) -> object:
        """Store many values in one operation."""
        ...

    def try_set(self, key: str, value: Value) -> object:
        """Like `set`, but with a timeout that suits benchmarks that kill the leader."""
        ...

    def barrier(self) -> object:
        """Wait until this node has applied everything that was acknowledged before."""
        ...

    def status(self) -> dict[str, Any]:
        """Return at least `is_leader` and `leader`."""
        ...


def open_store(kind: str, config: dict[str, Any]) -> Store:
    """Create the client. Only the package of this system is imported, so that no system affects the figures of
    another."""
    match kind:
        case "replidict":
            from benchmarks.systems.replidict import Replidict

            return Replidict(config)
        case "PySyncObj":
            from benchmarks.systems.pysyncobj import PySyncObj

            return PySyncObj(config)
        case "etcd":
            from benchmarks.systems.etcd import Etcd

            return Etcd(config)
        case "diskcache":
            from benchmarks.systems.diskcache import DiskCache

            return DiskCache(config)
    raise ValueError(f"no such system: {kind}")
