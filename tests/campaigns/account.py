"""Records the answers that a campaign's clients got, and checks the dict against them."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence
from typing import Any

from benchmarks.measure import percentile


class Account:
    """The keys that clients have added, each only once, and the violations found so far."""

    def __init__(self) -> None:
        self.mutex = threading.Lock()
        self.added: dict[str, int] = {}
        self.maybe_added: dict[str, int] = {}
        self.violations: list[str] = []

    def violated(self, what: str) -> None:
        with self.mutex:
            self.violations.append(what)

    def lost(self, content: dict[str, Any]) -> list[str]:
        """Return the acknowledged keys that are missing from the dict. These count as violations, and so do keys whose
        `add` was refused but which are there."""
        lost = sorted(key for key, value in self.added.items() if content.get(key) != value)
        strange = sorted(
            key for key in content if key[0] == "a" and key not in self.added and key not in self.maybe_added
        )
        if lost:
            self.violated(f"{len(lost)} acknowledged writes are lost: {lost[:10]}")
        if strange:
            self.violated(f"{len(strange)} writes that were refused are there: {strange[:10]}")
        return lost

    def adds_up(self, key: str, value: int, acknowledged: int, unknown: int) -> dict[str, int]:
        """Check a counter: it must include every acknowledged increment, and may include those with an unknown
        outcome."""
        found = {"value": value, "acknowledged": acknowledged, "unknown": unknown}
        if not acknowledged <= value <= acknowledged + unknown:
            self.violated(f"{key} does not add up: {found}")
        return found


def distribution(seconds: Iterable[float]) -> dict[str, float]:
    """Return the number of durations, and their median, 99th percentile and maximum in milliseconds."""
    ordered: Sequence[float] = sorted(seconds)
    if not ordered:
        return {"count": 0}
    shares = {"p50 ms": 0.5, "p99 ms": 0.99, "max ms": 1.0}
    return {"count": len(ordered)} | {
        name: round(percentile(ordered, share) * 1e3, 1) for name, share in shares.items()
    }
