"""The interface that the benchmarks use. Each system has an adapter, which adds as little as possible."""

from typing import Any, Protocol

type Value = bytes | str | dict[str, Any]

ORDER = bytes(100)
"""The value of an order in the benchmark `counters`."""

PRICE = 7

PLENTY = 10**15
"""A balance or a limit that no run uses up."""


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
