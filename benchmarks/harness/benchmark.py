"""The definition of a benchmark."""

from collections.abc import Callable
from dataclasses import dataclass

from benchmarks.harness.settings import Measured, Settings
from benchmarks.reports.results import Result
from benchmarks.reports.terminal import plain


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
    """Whether `--runs` applies. It does not if the benchmark repeats its own measurements."""
    published: bool = True
    """Whether `--all` and `--publish` run it. The figures of those that they run are kept in `results.json`."""
    compared: bool = True
    """Whether to look for the other systems, and to say which of them are missing."""
    report: Callable[[Result], str] = plain
    """Format the result for a terminal."""
