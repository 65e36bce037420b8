"""`KeyRuns` finds the few keys under a prefix in a large map, without a scan.

It keeps the keys in *runs*: sorted tuples of a few thousand keys each. That is cheap enough for every node, which needs
it to clear a prefix or to send one to a partial copy. A `KeyIndex` could do the same, but it costs twenty times as much
for each new key, so it is built only on demand.

Rules:

1. Only the thread that changes the map may use this class, and only between changes.
2. Writes are not slowed down. New keys are at the end of the map, and are taken from there a run at a time.
3. A run never changes, so it may have keys that were removed since, or that a later run has, too. When those are the
   majority, the runs are made anew.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Hashable, Iterator
from itertools import islice

from replidict.fsm.key_range import KeyRange
from replidict.fsm.outcomes import Item

RUN = 4000
"""How many keys are sorted in one step."""

UNSORTED_MAX = 25 * RUN
"""How many keys that are not in a run yet may be searched in one go."""


class KeyRuns:
    """The str keys of one map. Each method takes the position that the map's next new key will get."""

    def __init__(self, items: dict[Hashable, Item]) -> None:
        self._items = items
        self._runs: list[tuple[str, ...]] = []
        self._unsorted: list[Hashable] = []
        self._copied_count = 0  # how many keys were copied from the map into `_unsorted`
        self._copied_before = 0  # keys from this position on have not been copied yet

    def advance(self, next_position: int) -> bool:
        """Sort up to `RUN` more keys into a *run*, a sorted tuple that never changes. Nothing is sorted until that many
        keys are new. `next_position` is the position of the map's next new key. Returns whether there may be more to
        do."""
        if self._copied_count > 2 * len(self._items):  # most keys in the runs are stale, so start over
            self._runs = []
            self._unsorted = []
            self._copied_count = 0
            self._copied_before = 0
        if not self._unsorted:  # copy the keys that were added to the map since the last time
            if self._count_new(next_position) < RUN:
                return False
            self._unsorted = [*self._new_keys(next_position)]
            self._copied_count += len(self._unsorted)
            self._copied_before = next_position
        self._runs.append(tuple(sorted([key for key in self._unsorted[-RUN:] if type(key) is str])))
        del self._unsorted[-RUN:]
        return True

    def within(self, key_range: KeyRange, max_keys: int, next_position: int) -> list[Item] | None:
        """Return the items of a range, in no particular order. Returns None if there may be more than `max_keys`, or if
        too many keys are not sorted yet."""
        if len(self._unsorted) + self._count_new(next_position) > UNSORTED_MAX:
            return None
        first, end = key_range.bounds()
        # Scan the keys that are not sorted yet, and bisect each sorted run.
        candidates = key_range.among(self._unsorted) + key_range.among(self._new_keys(next_position))
        for run in self._runs:
            if len(candidates) > max_keys:
                break
            start = bisect_left(run, first)
            stop = None if end is None else bisect_left(run, end)
            candidates += run[start:stop]
        if len(candidates) > max_keys:
            return None
        # Runs never change, so they may have keys that were removed since, or that another run has, too.
        return [item for item in map(self._items.get, dict.fromkeys(candidates)) if item is not None]

    def _count_new(self, next_position: int) -> int:
        return min(next_position - self._copied_before, len(self._items))

    def _new_keys(self, next_position: int) -> Iterator[Hashable]:
        """Return the keys that have not been copied yet. If some of them were removed, older keys take their place."""
        return islice(reversed(self._items), self._count_new(next_position))
