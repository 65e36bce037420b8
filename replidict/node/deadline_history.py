"""Remembers which keys have recently been given a new deadline, for partial copies that reconnect.

`expire` makes no revision, so these changes are not in the history of the watches.
"""

from collections import OrderedDict
from collections.abc import Hashable, Iterable
from itertools import takewhile

MAX_BYTES = 4 * 1024 * 1024
"""How much memory the history may take before its oldest entries are dropped."""

ENTRY_BYTES = 160
"""The memory that an entry takes, besides the characters of its key."""


class DeadlineHistory:
    """The keys whose deadlines have changed most recently ("retimed" keys). Only the node's thread may use it."""

    def __init__(self, index: int) -> None:
        """The history begins after this log index."""
        self._oldest = index
        self._indexes: OrderedDict[Hashable, int] = OrderedDict()
        self._bytes = 0

    def add(self, keys: Iterable[Hashable], index: int) -> None:
        """Record the keys that the log entries up to `index` have retimed since the last call. Beyond `MAX_BYTES`, the
        oldest keys are forgotten."""
        for key in keys:
            if self._indexes.pop(key, None) is None:
                self._bytes += _size_of(key)
            self._indexes[key] = index
        while self._bytes > MAX_BYTES:
            key, self._oldest = self._indexes.popitem(last=False)
            self._bytes -= _size_of(key)

    def since(self, index: int) -> list[Hashable] | None:
        """Return the keys that may have been retimed after this log index, or None if some were forgotten."""
        if index < self._oldest:
            return None
        return [*takewhile(lambda key: self._indexes[key] > index, reversed(self._indexes))]


def _size_of(key: Hashable) -> int:
    if isinstance(key, tuple | frozenset):
        return ENTRY_BYTES + sum(map(_size_of, key))
    return ENTRY_BYTES + (len(key) if isinstance(key, str | bytes) else 0)
