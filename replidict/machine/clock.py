"""The cluster's clock and its deadlines, which are part of the replicated state.

Rules:

1. Only `Tick` commands change the time, and it never goes back. Nothing here reads any other clock.
2. Deadlines with the same time take effect in the same order on every node, even on one that has loaded a snapshot,
   because the order depends only on the state.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator

from replidict.runtime.long_work import free

LATEST = 2**62
"""The clock's maximum value, in milliseconds. Deadlines are capped at this value."""

NEVER = 2**64
"""Later than any time that a command can contain."""


class Deadlines:
    """The deadlines of one kind of object. Each object is identified by a number."""

    def __init__(self, kind: str, kinds_in_use: set[str]) -> None:
        """`kind` is kept in the set `kinds_in_use` as long as there are deadlines."""
        self._kind, self._kinds_in_use = kind, kinds_in_use
        self.entries: dict[int, tuple[int, int]] = {}
        """Maps the number of each object to its deadline and its number."""
        self._heap: list[tuple[int, int]] = []  # also contains stale tuples, which are no longer in `entries`
        self.earliest = NEVER
        """The earliest deadline, or `NEVER`. Any thread may read this."""

    def get(self, number: int) -> int | None:
        """Return an object's deadline, or None if it has none. Thread-safe."""
        entry = self.entries.get(number)
        return None if entry is None else entry[0]

    def set(self, number: int, deadline: int | None) -> None:
        """Set or remove a deadline."""
        if deadline is None:
            self.entries.pop(number, None)
        else:
            entry = self.entries[number] = (min(deadline, LATEST), number)
            heapq.heappush(self._heap, entry)
        self._changed()

    def remove_all(self, numbers: Iterable[int]) -> None:
        """Remove the deadlines of those objects that have one."""
        for number in filter(self.entries.__contains__, numbers):
            del self.entries[number]
        self._changed()

    def _changed(self) -> None:
        if self.entries:
            self._kinds_in_use.add(self._kind)
        else:
            self._kinds_in_use.discard(self._kind)
        # Rebuild the heap while that is still faster than skipping its stale tuples.
        if len(self._heap) > len(self.entries) * 5 // 4 + 64:
            heap = list(self.entries.values())
            heapq.heapify(heap)
            self._heap, stale = heap, self._heap
            free(stale)
        heap = self._heap
        while heap and self.entries.get(heap[0][1]) is not heap[0]:
            heapq.heappop(heap)
        self.earliest = heap[0][0] if heap else NEVER

    def due(self, milliseconds: int) -> Iterator[tuple[int, int]]:
        """Yield the deadlines up to this time in order, each with its object's number. Nothing may change meanwhile."""
        heap = self._heap
        candidates = [(heap[0], 0)] if heap else []  # in a heap, no tuple is earlier than its parent
        while candidates and candidates[0][0][0] <= milliseconds:
            entry, index = heapq.heappop(candidates)
            if self.entries.get(entry[1]) is entry:
                yield entry
            for child in range(2 * index + 1, min(2 * index + 3, len(heap))):
                heapq.heappush(candidates, (heap[child], child))


class ClusterClock:
    """The cluster's time in milliseconds, and the deadlines of keys, leases, jobs and tokens."""

    def __init__(self) -> None:
        self.now = 0
        self.deadlines: set[str] = set()
        """The kinds of object that have deadlines. Any thread may check whether it is empty."""
        self.keys, self.leases, self.jobs = (Deadlines(kind, self.deadlines) for kind in ("keys", "leases", "jobs"))
        self.tokens = Deadlines("tokens", self.deadlines)

    @property
    def _earliest(self) -> int:
        return min(self.keys.earliest, self.leases.earliest, self.jobs.earliest, self.tokens.earliest)

    @property
    def next_deadline(self) -> int | None:
        """The earliest deadline, or None."""
        return self._earliest if self.deadlines else None

    def is_due(self, milliseconds: int) -> bool:
        """Whether there is a deadline at or before this time. Thread-safe."""
        return self._earliest <= milliseconds

    def is_open(self, lease: int) -> bool:
        """Whether this lease exists, and the clock has not reached its deadline. Thread-safe."""
        return (self.leases.get(lease) or 0) > self.now

    def time_after(self, milliseconds: int) -> int:
        """Return the time that the clock shows after a `Tick` with this time (rule 1)."""
        return max(self.now, min(milliseconds, LATEST))
