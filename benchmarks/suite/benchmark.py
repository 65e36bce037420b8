"""The definition of a benchmark."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from benchmarks.settings import Measured, Settings


@dataclass(frozen=True)
class Benchmark:
    """A benchmark: its name, what it measures, and how its figures are compared."""

    name: str
    title: str
    measure: Callable[[Settings], Measured]
    """Run one round."""
    compare: tuple[str, ...] = ()
    """Show ratios of these figures..."""
    against: tuple[str, ...] = ()
    """... between replidict and these systems."""
    repeated: bool = True
    """Whether `--runs` applies. It does not if one round takes many minutes."""
    by_default: bool = True
    """Whether it runs if no benchmark is named. The figures of those that do are kept in `results.json`."""
