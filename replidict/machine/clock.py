"""The cluster's clock and its deadlines, which are part of the replicated state.

Rules:

1. Only `Tick` commands change the time, and it never goes back. Nothing here reads any other clock.
2. Deadlines with the same time take effect in the same order on every node, even on one that has loaded a snapshot,
   because the order depends only on the state.
"""

from __future__ import annotations

import heapq
from enum import IntEnum

LATEST = 2**62
"""The clock's maximum value, in milliseconds. Deadlines are capped at this value."""


class Kind(IntEnum):
    """The kinds of objects that can have a deadline."""

    KEY = 0
    LEASE = 1
    JOB = 2


class ClusterClock:
    """The cluster's time in milliseconds, and the deadlines of keys, leases and jobs."""

    def __init__(self) -> None:
        self.now = 0
        self.deadlines: dict[tuple[Kind, int], int] = {}
        self._heap: list[tuple[int, Kind, int]] = []  # may contain stale entries that are not in `deadlines`

    @property
    def next_deadline(self) -> int | None:
        """The earliest deadline, or None."""
        heap = self._heap
        while heap and self.deadlines.get(heap[0][1:]) != heap[0][0]:
            heapq.heappop(heap)
        return heap[0][0] if heap else None

    @property
    def none_before(self) -> int:
        """A lower bound for the earliest deadline. Thread-safe."""
        first = self._heap[:1]
        return first[0][0] if first else LATEST

    def set(self, kind: Kind, number: int, deadline: int | None) -> None:
        """Set or remove a deadline."""
        if deadline is None:
            self.deadlines.pop((kind, number), None)
            return
        deadline = min(deadline, LATEST)
        self.deadlines[kind, number] = deadline
        heapq.heappush(self._heap, (deadline, kind, number))
        if len(self._heap) > 2 * len(self.deadlines) + 64:
            self._heap = sorted((due, *what) for what, due in self.deadlines.items())  # a sorted list is a heap

    def due(self, milliseconds: int) -> list[tuple[Kind, int]]:
        """Return the deadlines that `advance` would remove, in order."""
        heap, found, places = self._heap, set[tuple[int, Kind, int]](), [0]
        for place in places:  # in a heap, no item is earlier than its parent
            if place < len(heap) and heap[place][0] <= milliseconds:
                found.add(heap[place])
                places += (2 * place + 1, 2 * place + 2)
        return [(kind, number) for due, kind, number in sorted(found) if self.deadlines.get((kind, number)) == due]

    def advance(self, milliseconds: int) -> list[tuple[Kind, int]]:
        """Advance the clock. Removes the deadlines that have passed, and returns them in order."""
        self.now = max(self.now, min(milliseconds, LATEST))
        due: list[tuple[Kind, int]] = []
        while (deadline := self.next_deadline) is not None and deadline <= self.now:
            _, kind, number = heapq.heappop(self._heap)
            del self.deadlines[kind, number]
            due.append((kind, number))
        return due
