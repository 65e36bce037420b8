"""`KeyIndex` keeps the keys sorted, so that they can be read in pages.

Rules:

1. The index is built when the first page is requested. The thread that changes the map never waits for the index: it
   only queues added and removed keys, and the next reader updates the index with them.
2. The index can be built while the map changes. It is registered before the map is copied, and each change is queued
   after the map has changed. So the copy and the queue together have every key.
"""

from __future__ import annotations

import heapq
import threading
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, TypeVar

from sortedcontainers import SortedList

from replidict.machine.outcomes import Item
from replidict.runtime.gil import yield_gil

Ordered = TypeVar("Ordered", str, bytes)
Read = TypeVar("Read")

SORT_AT_ONCE = 512
"""How many keys are sorted in one call. Other threads can take the GIL between calls."""
MAX_QUEUED = 100_000
"""The maximum number of changes queued for the next reader. Beyond that, the index is dropped and rebuilt on
demand."""
READER_TIMEOUT = 0.05
"""How long to wait for another reader to finish, in seconds. If it takes longer, this call probably comes from a signal
handler that has interrupted the reader. In that case, the reader can't finish until this call returns."""
INDEX_COST = 20
"""Finding one key through the index takes about as long as checking this many keys in a scan of the whole map."""
LAST = "\U0010ffff"


class KeyIndex:
    """The keys in order: str keys by code point, then all others by their encoded bytes. Thread-safe."""

    def __init__(self) -> None:
        self._reading = threading.Lock()
        self._queue: deque[tuple[Hashable, bytes, bool]] = deque()
        self._texts: SortedList[str] = SortedList()
        self._others: SortedList[bytes] = SortedList()
        self.filled = False

    def note(self, changes: Iterable[tuple[Hashable, bytes, bool]]) -> bool:
        """Queue added and removed keys, as tuples of (key, encoded key, is present). Returns False if the queue is so
        long that rebuilding the index would be faster."""
        self._queue.extend(changes)
        return len(self._queue) <= MAX_QUEUED

    @property
    def queued(self) -> int:
        """How many changes are queued for the next reader."""
        return len(self._queue)

    def fill(self, held: Mapping[Hashable, Item]) -> None:
        """Sort the keys in `held`, a copy of the map that was made after this index was registered (rule 2)."""
        self._texts = _sorted_list(key for key in held if type(key) is str)
        if len(self._texts) < len(held):
            self._others = _sorted_list(item.key for key, item in held.items() if type(key) is not str)
        self.filled = True

    def texts(
        self,
        prefix: str,
        after: str | None,
        limit: int | None,
        reverse: bool = False,
        timeout: float = READER_TIMEOUT,
    ) -> list[str] | None:
        """Return up to `limit` str keys that begin with `prefix`, in ascending order, starting after the key `after`.
        With `reverse`, the order is descending, and only keys that sort before `after` are returned.

        Returns None if another reader does not finish within `timeout` seconds.
        """
        first, behind, inclusive = prefix, prefix_end(prefix), True
        if after is not None and reverse:
            behind = after if behind is None else min(after, behind)
        elif after is not None and after >= prefix:
            first, inclusive = after, False
        return self._read(
            lambda: list(islice(self._texts.irange(first, behind, (inclusive, False), reverse), limit)), timeout
        )

    def count(self, prefix: str) -> int | None:
        """Return how many str keys begin with `prefix`, or None if another reader does not finish in time."""
        behind = prefix_end(prefix)

        def read() -> int:
            texts = self._texts
            return (len(texts) if behind is None else texts.bisect_left(behind)) - texts.bisect_left(prefix)

        return self._read(read)

    def others(self, after: bytes | None, limit: int | None) -> list[bytes] | None:
        """Return up to `limit` keys that are not str, in their encoded form, starting after the key `after`. Returns
        None if another reader does not finish in time."""
        return self._read(lambda: list(islice(self._others.irange(after, inclusive=(False, False)), limit)))

    def _read(self, read: Callable[[], Read], timeout: float = READER_TIMEOUT) -> Read | None:
        if not self._reading.acquire(timeout=timeout):
            return None
        try:
            while self._queue:
                key, encoded, present = self._queue[0]
                keys: SortedList[Any] = self._texts if type(key) is str else self._others
                sorted_as = key if type(key) is str else encoded
                if not present:
                    keys.discard(sorted_as)
                elif sorted_as not in keys:
                    keys.add(sorted_as)
                self._queue.popleft()
            return read()
        finally:
            self._reading.release()


def prefix_end(prefix: str) -> str | None:
    """Return the first str that sorts after every str with this prefix, or None if there is no such str."""
    stem = prefix.rstrip(LAST)
    return stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None


def _sorted_list(keys: Iterable[Ordered]) -> SortedList[Ordered]:
    """Like `SortedList(keys)`, but in steps instead of one call."""
    found: SortedList[Ordered] = SortedList()
    for count, key in enumerate(_in_order(keys), 1):  # adding at the end is fastest
        found.add(key)
        if not count % SORT_AT_ONCE:
            yield_gil()
    return found


def _in_order(keys: Iterable[Ordered]) -> Iterator[Ordered]:
    """Sort like `sorted`, but in steps, so that other threads can take the GIL in between."""
    keys = iter(keys)
    # Use tuples, not lists: the garbage collector scans a tuple of str only once, but scans a list repeatedly.
    return heapq.merge(*iter(lambda: tuple(sorted(islice(keys, SORT_AT_ONCE))), ()))
