"""Records the answers that a chaos test's clients got, and checks the dict against them."""

import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from benchmarks.support.measure import percentile
from tests.support.processes import Died, Refused


class Account:
    """The answers that clients got, and the violations found so far. Any thread may add to them."""

    def __init__(self) -> None:
        self.began = time.monotonic()
        self.violations: list[str] = []
        self.errors: list[str] = []
        self._added: dict[str, int | None] = {}  # None if the outcome is unknown
        self._increments: list[tuple[str, int | None]] = []

    @property
    def elapsed(self) -> float:
        return time.monotonic() - self.began

    def say(self, what: str) -> None:
        """Print a line of progress."""
        print(f"{self.elapsed:6.1f} s  {what}", flush=True)

    def violated(self, what: str) -> None:
        self.violations.append(what)

    @contextmanager
    def failures_are_violations(self) -> Iterator[None]:
        """Record a failed assertion or a failed call of a node as a violation, and go on after the block."""
        try:
            yield
        except (AssertionError, Died, Refused) as error:
            self.violated(f"{type(error).__name__}: {error}")

    def note_error(self, error: str, message: str, expected: Collection[str]) -> None:
        """Count an error. It is a violation unless it is `expected`."""
        self.errors.append(error)
        if error not in expected:
            self.violated(f"{error}: {message}")

    def note_add(self, key: str, value: int, result: bool | None) -> None:
        """Record the only `add` of a key that begins with "a". `result` is None if the outcome is unknown. Leave out
        calls that were refused."""
        if result is False:
            self.violated(f"{key} was there the first time: it was added twice")
        else:
            self._added[key] = value if result else None

    def note_increment(self, key: str, total: int | None) -> None:
        """Record an increment by 1. `total` is None if the outcome is unknown. Leave out calls that were refused."""
        self._increments.append((key, total))

    def check(self, content: Mapping[str, Any], *counters: str) -> dict[str, Any]:
        """Check the dict's final content against the recorded adds and increments. Returns the figures."""
        added = {key: value for key, value in self._added.items() if value is not None}
        if lost := sorted(key for key, value in added.items() if content.get(key) != value):
            self.violated(f"{len(lost)} acknowledged writes are lost: {lost[:10]}")
        if strange := sorted(key for key in content if key[0] == "a" and key not in self._added):
            self.violated(f"{len(strange)} writes that were refused are there: {strange[:10]}")
        figures = {key: self._check_counter(key, content.get(key, 0)) for key in counters}
        return {"added and kept": len(added) - len(lost), "lost": len(lost), "counters": figures}

    def _check_counter(self, key: str, value: int) -> dict[str, int]:
        """A counter must include every acknowledged increment, and may include those with an unknown outcome."""
        outcomes = [total for counter, total in self._increments if counter == key]
        totals = [total for total in outcomes if total is not None]
        found = {"value": value, "acknowledged": len(totals), "unknown": outcomes.count(None)}
        if not len(totals) <= value <= len(outcomes):
            self.violated(f"{key} does not add up: {found}")
        if len(set(totals)) < len(totals):
            self.violated(f"{key} had a value twice: {found}")
        return found

    def summary(self, figures: dict[str, Any]) -> dict[str, Any]:
        """Return `figures`, the errors and the first violations."""
        return {**figures, "errors": dict(Counter(self.errors)), "violations": self.violations[:20]}


def distribution(seconds: Iterable[float]) -> dict[str, float]:
    """Return the number of durations, and their median, 99th percentile and maximum in milliseconds."""
    ordered = sorted(seconds)
    if not ordered:
        return {"count": 0}
    shares = {"p50 ms": 0.5, "p99 ms": 0.99, "max ms": 1.0}
    milliseconds = {name: round(percentile(ordered, share) * 1e3, 1) for name, share in shares.items()}
    return {"count": len(ordered), **milliseconds}
