"""Lets a node show that it is alive while its thread works through very many keys, leases or rows.

Some log entries take seconds to apply or to store, such as a `clear` of millions of keys. They can't be split, because
readers must see them as one change. So every loop whose length depends on the size of the dict or of a command uses
`with_keep_alive`: between two batches, it calls the function that its thread has set with `on_long_work`.

That function has no effect on the work, so the state machine stays deterministic. A thread that hangs calls nothing, so
a leader with a dead disk is still replaced.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextvars import ContextVar
from itertools import chain, islice
from typing import Any

BATCH_SIZE = 2000
"""How many elements are handled between two calls. The slowest loops take about 20 ms for that."""

on_long_work: ContextVar[Callable[[], None]] = ContextVar("replidict.on_long_work", default=lambda: None)
"""The function that long work calls in this thread. It must use neither the state machine nor the disk."""


def keep_alive() -> None:
    """Report that this thread is making progress with long work."""
    on_long_work.get()()


def with_keep_alive[Element](elements: Collection[Element]) -> Iterable[Element]:
    """Iterate over a collection, and call `keep_alive` before each batch. A small one is returned as it is."""
    return elements if len(elements) <= BATCH_SIZE else chain.from_iterable(_batches(iter(elements)))


def _batches[Element](elements: Iterator[Element]) -> Iterator[list[Element]]:
    while batch := [*islice(elements, BATCH_SIZE)]:
        keep_alive()
        yield batch


def with_keep_alive_by_size(encoded: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the elements, and call `keep_alive` every few kilobytes, for work whose time depends on their size."""
    size = 0
    for each in encoded:
        size += len(each)
        if size > BATCH_SIZE * 4:
            size = 0
            keep_alive()
        yield each


def free(elements: list[Any]) -> None:
    """Empty a list in batches. Freeing a million objects takes as long as a loop over them."""
    while len(elements) > BATCH_SIZE:
        keep_alive()
        del elements[-BATCH_SIZE:]
    elements.clear()


def in_parts[Element](entries: Iterable[Element], size: Callable[[Element], int], most: int) -> Iterator[list[Element]]:
    """Split entries into parts. `size` returns the size of an entry in bytes. A part is
    complete as soon as its total size is at least `most` bytes."""
    part: list[Element] = []
    total = 0
    for entry in entries:
        part.append(entry)
        total += size(entry)
        if total >= most:
            yield part
            part = []
            total = 0
    if part:
        yield part
