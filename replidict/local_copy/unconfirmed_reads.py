"""`UnconfirmedReads`: what a program has read in a copy that no leader has confirmed yet."""

from __future__ import annotations

from collections.abc import Hashable
from copy import copy

from replidict.fsm.key_map import KeyMap
from replidict.fsm.outcomes import Item
from replidict.fsm.values.equality import canonical_key

KEYS_MAX = 100_000
PREFIXES_MAX = 1000
"""How many keys and prefixes are remembered. A program that reads more is taken to have listed everything."""


class UnconfirmedReads:
    """The keys and prefixes that were read, each with the revision that the copy had then. Thread-safe."""

    def __init__(self, shown: KeyMap) -> None:
        self._shown = shown
        self._keys: dict[Hashable, int] = {}
        self._prefixes: dict[str, int] = {}
        self._empty_prefixes: set[str] = set()
        self._fell_back_at = 0

    def fall_back(self) -> None:
        """Note that the copy is shown from now on. The reads so far have been waiting for this."""
        self._fell_back_at = self._shown.revision

    def note_key(self, key: Hashable) -> None:
        """Note that a canonical key is being looked up."""
        if len(self._keys) < KEYS_MAX:
            self._keys[key] = self._shown.revision
        else:
            self.note_prefix("")

    def note_prefix(self, prefix: str) -> None:
        """Note that the keys with a prefix are being listed or counted. "" includes the keys that are not str."""
        if len(self._prefixes) >= PREFIXES_MAX:
            prefix = ""  # it covers every key, so memory stays bounded and no read is forgotten
        self._prefixes[prefix] = self._shown.revision

    def note_empty(self, prefix: str) -> None:
        """Note that the count of a prefix was 0. That is like looking up each key with the prefix."""
        if len(self._empty_prefixes) < PREFIXES_MAX:
            self._empty_prefixes.add(prefix)

    def so_far(self) -> UnconfirmedReads:
        """Return a copy, which later reads don't change."""
        reads = copy(self)
        reads._keys = self._keys.copy()
        reads._prefixes = self._prefixes.copy()
        reads._empty_prefixes = self._empty_prefixes.copy()
        return reads

    def include(self, encoded: bytes) -> bool:
        """Whether the program has read an encoded key, as present or absent."""
        return self._revision_seen(encoded) is not None

    def has_looked_up(self, encoded: bytes) -> bool:
        """Whether the program has asked about this very key, and has not only listed or counted it among others."""
        key = canonical_key(encoded)
        text = key if isinstance(key, str) else ""
        return key in self._keys or text.startswith(tuple(self._empty_prefixes))

    def has_missed(self, item: Item) -> bool:
        """Whether the program has read the key of an item, but only before the item was written."""
        seen = self._revision_seen(item.key)
        return seen is not None and item.revision > seen

    def _revision_seen(self, encoded: bytes) -> int | None:
        key = canonical_key(encoded)
        text = key if isinstance(key, str) else ""
        seen = [revision for prefix, revision in self._prefixes.copy().items() if text.startswith(prefix)]
        if key in self._keys:
            seen.append(self._keys[key])
        return max(self._fell_back_at, *seen) if seen else None
