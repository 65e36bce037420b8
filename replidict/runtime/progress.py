"""Reports how much of a long task is done."""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice

from replidict.runtime.threads import clock

type Progress = Callable[[float], None]
"""Is called with the fraction of the work that is done."""

REPORT_EVERY = 4096

LONG = 5.0
"""A task shows its progress once it has taken this many seconds."""

LOG_EVERY = 10.0
"""The seconds between two lines about the same task."""


def no_progress(done: float) -> None:
    """The default `Progress`."""


def logged(task: str, log: Callable[[str], None]) -> Progress:
    """Return a `Progress` that logs a line now and then, if the task that begins now turns out to be long. A task that
    doesn't know how much is done reports 0."""
    began = clock()
    log_at = began + LONG

    def progress(done: float) -> None:
        nonlocal log_at
        now = clock()
        if now >= log_at:
            log_at = now + LOG_EVERY
            state = f"{done:.0%} done" if done else "still in progress"
            log(f"{task}: {state} after {now - began:.0f} s")

    return progress


def share_of(progress: Progress, start: float, end: float) -> Progress:
    """Return the `Progress` for a step that takes the whole task from `start` to `end`."""
    return progress if progress is no_progress else lambda done: progress(start + (end - start) * done)


def reported[T](items: Iterable[T], total: int, progress: Progress) -> Iterable[T]:
    """Return the items, and report now and then how many of the expected `total` have been taken."""
    if progress is no_progress:
        return items
    return chain.from_iterable(_batches(iter(items), total, progress))  # this runs no Python code for each item


def _batches[T](items: Iterator[T], total: int, progress: Progress) -> Iterator[Iterable[T]]:
    for number, first in enumerate(items):
        taken = number * REPORT_EVERY
        if taken < total:
            progress(taken / total)
        yield chain([first], islice(items, REPORT_EVERY - 1))
