"""`WriteOrder` keeps items in the order in which a quota evicts them: by revision, and then by position.

It takes one pointer for each item. A `SortedKeyList` would also keep a sort key for each, which takes eight times that.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from itertools import chain
from operator import attrgetter

from replidict.machine.outcomes import Item

RUN = 1000
"""A run with more items is split."""

_rank = attrgetter("revision", "position")


class WriteOrder:
    """A sorted set of items, stored as consecutive runs."""

    def __init__(self) -> None:
        self._runs: list[list[Item]] = [[]]
        self._bounds: list[tuple[int, int]] = []  # the lowest rank that belongs to each run but the first

    def __iter__(self) -> Iterator[Item]:
        return chain.from_iterable(self._runs)

    def add(self, item: Item) -> None:
        """Add an item that is not in the set."""
        rank, at = _rank(item), len(self._bounds)
        run = self._runs[at]
        if run and _rank(run[-1]) < rank:
            run.append(item)
        else:
            at = bisect_right(self._bounds, rank)
            run = self._runs[at]
            insort(run, item, key=_rank)
        if len(run) > RUN:
            self._runs[at : at + 1] = run[: RUN // 2], run[RUN // 2 :]
            self._bounds.insert(at, _rank(run[RUN // 2]))

    def discard(self, item: Item) -> bool:
        """Remove an item. Returns whether it was in the set."""
        at = index = 0
        run = self._runs[0]
        if not run or run[0] is not item:
            rank = _rank(item)
            at = bisect_right(self._bounds, rank)
            run = self._runs[at]
            index = bisect_left(run, rank, key=_rank)
            if index == len(run) or _rank(run[index]) != rank:
                return False
        del run[index]
        if not run and self._bounds:
            del self._runs[at], self._bounds[max(at - 1, 0)]
        return True
