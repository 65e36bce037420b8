"""Reports how much of a long task is done."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TypeAlias, TypeVar

T = TypeVar("T")

Progress: TypeAlias = Callable[[float], None]
"""Is called with the fraction of the work that is done."""

REPORT_EVERY = 4096


def no_progress(done: float) -> None:
    """The default `Progress`."""


def share_of(progress: Progress, start: float, end: float) -> Progress:
    """Return the `Progress` for a step that takes the whole task from `start` to `end`."""
    return progress if progress is no_progress else lambda done: progress(start + (end - start) * done)


def reported(items: Iterable[T], total: int, progress: Progress) -> Iterable[T]:
    """Return the items, and report now and then how many of the expected `total` have been taken."""

    def counted() -> Iterator[T]:
        for number, item in enumerate(items):
            if number % REPORT_EVERY == 0 and number < total:
                progress(number / total)
            yield item

    return items if progress is no_progress else counted()
