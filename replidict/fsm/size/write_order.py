"""`WriteOrder` keeps items in the order in which a quota evicts them: by revision, and then by position.

It takes one pointer for each item. A `SortedKeyList` would also keep a sort key for each, which takes eight times that.
"""

from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Collection, Iterator
from itertools import chain
from operator import attrgetter

from replidict.fsm.outcomes import Item
from replidict.runtime.long_work import keep_alive, with_keep_alive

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

    def add_all(self, items: list[Item]) -> None:
        """Add items that are not in the set, in any order."""
        if len(items) == 1:
            self._add(items[0])
            return
        for part in _in_order(items):
            last_run = self._runs[-1]
            if last_run and _rank(part[0]) < _rank(last_run[-1]):  # these items don't all belong at the end
                for item in part:
                    self._add(item)
            elif len(last_run) + len(part) <= RUN:
                last_run += part
            else:
                self._runs.append(part)
                self._bounds.append(_rank(part[0]))

    def _add(self, item: Item) -> None:
        """Insert one item into its run, which is usually the last one, and split that run if it has grown too long."""
        rank = _rank(item)
        run_index = len(self._bounds)
        run = self._runs[run_index]
        if run and _rank(run[-1]) < rank:
            run.append(item)
        else:
            run_index = bisect_right(self._bounds, rank)
            run = self._runs[run_index]
            insort(run, item, key=_rank)
        if len(run) > RUN:
            self._runs[run_index : run_index + 1] = run[: RUN // 2], run[RUN // 2 :]
            self._bounds.insert(run_index, _rank(run[RUN // 2]))

    def discard(self, item: Item) -> bool:
        """Remove an item. Returns whether it was in the set."""
        # The items are stored in consecutive sorted lists, called runs. Find the item's run, and its index there.
        run_index = 0
        index = 0
        run = self._runs[0]
        if not run or run[0] is not item:  # the oldest item needs no search
            rank = _rank(item)  # its sort key
            run_index = bisect_right(self._bounds, rank)
            run = self._runs[run_index]
            index = bisect_left(run, rank, key=_rank)
            if index == len(run) or _rank(run[index]) != rank:
                return False
        self._delete(run_index, index, 1)
        return True

    def remove_all(self, items: list[Item]) -> None:
        """Remove items that are in the set, given in its order. This is fastest if they are the oldest."""
        removed_count = 0
        while removed_count < len(items):
            count = min(len(items) - removed_count, len(self._runs[0]))
            if self._runs[0][count - 1] is not items[removed_count + count - 1]:  # they are not simply the oldest
                for item in with_keep_alive(items[removed_count:]):
                    self.discard(item)
                return
            self._delete(0, 0, count)  # from the beginning of the first run
            removed_count += count

    def _delete(self, run_index: int, index: int, count: int) -> None:
        """Remove `count` items from a run, from `index` on. An emptied run is dropped, unless it is the only one."""
        del self._runs[run_index][index : index + count]
        if not self._runs[run_index] and self._bounds:
            del self._runs[run_index], self._bounds[max(run_index - 1, 0)]


def _in_order(items: Collection[Item]) -> Iterator[list[Item]]:
    """Sort items by revision and then by position, and yield them in lists of at most `RUN`.

    Sorting a million in one call would hold the GIL for too long. So they are first grouped by ranges of revisions, and
    each group is sorted by itself.
    """
    groups: dict[int, list[Item]] = defaultdict(list)
    for item in with_keep_alive(items):
        groups[item.revision // RUN].append(item)
    for group in map(groups.pop, sorted(groups)):
        group.sort(key=attrgetter("position"))
        group.sort(key=attrgetter("revision"))  # two stable sorts are faster than one by tuples
        for start in range(0, len(group), RUN):
            if len(items) > RUN:
                keep_alive()
            yield group[start : start + RUN]
