"""`ReadSet` records which keys a transaction has read, and makes sure that all its reads see the same state."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping
from itertools import starmap
from typing import Any

from replidict.copy.key_ranges import TRIES, Result, with_deadline, within_a_step
from replidict.copy.waiting import Steps, Waiter
from replidict.machine.key_range import KeyRange, range_after
from replidict.machine.outcomes import Item
from replidict.machine.transactions import summaries, summary
from replidict.operations.keyspace import Keyspace, in_insertion_order


class Changed(BaseException):
    """Aborts the body of a transaction that would otherwise see two different states of the dict. `except Exception`
    does not catch it."""


class ReadSet:
    """The keys and ranges of keys that a transaction has read, and whether it depends on the whole dict. All reads
    see the same state, or raise `Changed`. All keys are full keys."""

    def __init__(self, keyspace: Keyspace) -> None:
        """`keyspace` is that of the whole dict."""
        machine = keyspace.machine
        self._keyspace = keyspace
        self._machine = machine
        self._seen: dict[Hashable, Item | bytes] = {}  # the item of each key, or the encoded key if it was absent
        self.changed: list[Hashable] | None = None
        """The keys that others have changed since the transaction read them, or None if no change was noticed. An empty
        list means that only other keys have changed, but the transaction depends on their range or on all keys."""
        self.revision = machine.settled
        """The revision of the state that all reads see."""
        self._readable = machine.readable
        self.whole = False
        """Whether the transaction depends on the whole dict."""
        self.ranges: dict[KeyRange, tuple[int, int]] = {}
        """The `summary` of each range on which the transaction depends. Empty if it depends on the whole dict."""
        self._copies: dict[str, Mapping[Hashable, Item]] = {}  # by prefix; all further reads of their keys use them

    @property
    def has_read(self) -> bool:
        """Whether anything was read."""
        return self.whole or bool(self._seen or self.ranges)

    @property
    def keys(self) -> Iterable[Hashable]:
        """The keys that were read individually."""
        return self._seen.keys()

    @property
    def checks(self) -> list[tuple[bytes, int | None]]:
        """A pair for each key that was read: the encoded key, and the revision that wrote its value. The revision is
        None if the key was absent."""
        return [(seen, None) if isinstance(seen, bytes) else (seen.key, seen.revision) for seen in self._seen.values()]

    def stale(self) -> bool:
        """Whether others have changed anything that the transaction has read, as far as this copy knows."""
        if self.changed is None:
            self.changed = self._compare_all() if self.ranges else within_a_step(self._machine, self._compare)[1]
        return self.changed is not None

    def explains_error(self) -> bool:
        """Like `stale`, for a body that has failed. This may take the time to ask the node."""
        return self.stale()

    def catch_up(self, waiter: Waiter, seconds: float) -> Steps[None]:
        """Wait until `stale` knows of every write that was acknowledged before this call."""
        return waiter.read_barrier(seconds)

    def find(self, key: Hashable) -> Item | None:
        """Return the item of a key, or None."""
        if self._copies and (copy := self.copy_with(key if isinstance(key, str) else "")) is not None:
            return copy.get(key)
        machine = self._machine
        if type(key) is str:
            item = machine.find(key)
            # Comparing only makes a doomed body end sooner. After a scan, it costs too much to do for each key.
            if item is not None and item.revision <= self.revision and (self.ranges or self._compare() is None):
                self._seen[key] = item  # it belongs to the same state as all earlier reads
                return item
        encoded = self.found(key)
        if encoded is None:
            return None
        if self.ranges and (seen := self._seen.get(key)) is not None:
            return None if isinstance(seen, bytes) else seen
        item = machine.find(key) if self.ranges else self._read(lambda: machine.find(key))
        self._seen[key] = encoded if item is None else item
        if self.ranges:
            self._confirm()
        return item

    def deadline(self, key: Hashable, item: Item) -> int | None:
        """Return the time on the cluster's clock at which an item that was read expires, or None if it is permanent."""
        present, deadline = with_deadline(self._machine, self._machine.find, key)
        if present is None or present.revision != item.revision:
            self.changed = self._compare() or []
            raise Changed
        return deadline

    def encoded(self, key: Hashable) -> bytes:
        """Encode a key. Raises `EncodingError` if it can't be stored as a key."""
        seen = self._seen.get(key) if type(key) is str else None  # 1 and 1.0 are equal, but are encoded differently
        if seen is None:
            return self._keyspace.encode(key)
        return seen if isinstance(seen, bytes) else seen.key

    def found(self, key: Hashable) -> bytes | None:
        """Encode a key for a lookup. Returns None if the dict can't contain an equal key."""
        return self.encoded(key) if type(key) is str else self._keyspace.encode_lookup(key)

    def copy_with(self, prefix: str) -> Mapping[Hashable, Item] | None:
        """Return a copy that `everything` has made and that has all keys with this prefix, or None."""
        for under, copy in self._copies.items():
            if prefix.startswith(under):
                return copy
        return None

    def everything(self, prefix: str) -> Mapping[Hashable, Item]:
        """Return a copy of the dict, or of a part that has all keys with this prefix. Later reads use the same copy."""
        copy = self.copy_with(prefix)
        if copy is not None:
            return copy
        if prefix:
            copy = in_insertion_order(self.page(prefix, None, None))
        else:
            copy = self._copy_all()
            self.whole = True
        self._copies[prefix] = copy
        return copy

    def _copy_all(self) -> Mapping[Hashable, Item]:
        self._widen()
        return self._read(self._machine.copy)

    def _widen(self) -> None:
        """Make a transaction that depends on ranges depend on the whole dict instead."""
        if self.ranges:
            self._confirm()
            self.ranges = {}
            self.whole = True

    def _confirm(self) -> None:
        if self.stale():
            raise Changed

    def count(self, present: Mapping[Hashable, bool]) -> int:
        """Return the number of keys, including the transaction's own writes. `present` maps each key that it wrote to
        whether the key now exists."""
        machine = self._machine
        self._widen()
        count = self._read(
            lambda: machine.count() + sum(there - (machine.find(key) is not None) for key, there in present.items())
        )
        self.whole = True
        return count

    def page(self, prefix: str, after: str | None, limit: int | None, reverse: bool = False) -> list[tuple[str, Any]]:
        """Return up to `limit` pairs whose keys begin with `prefix`, starting after the key `after`. The
        transaction then depends on the range that they cover or, if that is not possible, on the whole dict."""
        if limit == 0:
            return []
        is_part = bool(prefix) or limit is not None
        if is_part and not self.whole:
            return self._page_of_range(prefix, after, limit, reverse)
        self._widen()
        # Reading a page can take a while, so read it first, and then check that the earlier reads saw the same state.
        revision, found = self._keyspace.pairs(prefix, after, limit, reverse)
        same = revision == self.revision and self._machine.readable is self._readable
        if not same and (self._seen or self.whole):
            self.changed = self._compare() or []
            raise Changed
        self.revision = revision
        self.whole = True
        return found

    def _page_of_range(self, prefix: str, after: str | None, limit: int | None, reverse: bool) -> list[tuple[str, Any]]:
        is_first = not self.has_read
        readable = self._machine.readable
        revision, found = self._keyspace.pairs(prefix, after, limit, reverse)
        keys = range_after(str.__str__(prefix), None if after is None else str.__str__(after), reverse)
        if len(found) == limit:
            last = found[-1][0]
            keys = keys._replace(first=last) if reverse else keys._replace(behind=last + "\0")
        seen = summary([item for _, item in found])
        if self.ranges.setdefault(keys, seen) != seen:
            self.changed = self._compare() or []
            raise Changed
        if is_first:
            self.revision = revision
            self._readable = readable
        else:
            self._confirm()
        if not is_storable(keys):
            self._widen()
        return found

    def _read(self, read: Callable[[], Result]) -> Result:
        """Call `read`, and return its result. Raises `Changed` if anything that the transaction read earlier has
        changed since then."""
        settled, (readable, found, changed) = within_a_step(
            self._machine, lambda: (self._machine.readable, read(), self._compare())
        )
        if changed is not None:
            self.changed = changed
            raise Changed
        self.revision = settled
        self._readable = readable
        return found

    def _is_at_rest(self, revision: int, readable: object) -> bool:
        machine = self._machine
        return machine.revision == machine.settled == revision and machine.readable is readable

    def changed_since(self, earlier: ReadSet) -> list[Hashable] | None:
        """Return what an earlier run of the same body has also read, but in another state. The result is as for
        `changed`."""
        before = dict(earlier.checks)
        checks = zip(self._seen, self.checks, strict=True)
        keys = [key for key, (encoded, revision) in checks if before.get(encoded, revision) != revision]
        return keys if keys or any(earlier.ranges.get(at, seen) != seen for at, seen in self.ranges.items()) else None

    def _changed_keys(self, find: Callable[[Hashable], Item | None]) -> list[Hashable]:
        keys = []
        for key, seen in self._seen.items():
            present = find(key)
            if (None if present is None else present.revision) != (None if isinstance(seen, bytes) else seen.revision):
                keys.append(key)
        return keys

    def _compare(self) -> list[Hashable] | None:
        """Return the keys that have changed since they were read, or None if nothing that the transaction depends on
        has changed. Ranges are not checked."""
        machine = self._machine
        if self._is_at_rest(self.revision, self._readable):
            return None
        keys = self._changed_keys(machine.find)
        return keys if keys or self.whole else None

    def _compare_all(self) -> list[Hashable] | None:
        """Like `_compare`, but also check the ranges, all at the same moment. That can take longer than the pauses of
        a busy writer, so the last attempt uses a copy of the dict."""
        machine = self._machine
        if self._is_at_rest(self.revision, self._readable):
            return None
        for _ in range(TRIES):
            revision = machine.settled
            readable = machine.readable
            keys = self._changed_keys(machine.find)
            same = all(starmap(self._keyspace.has_summary, self.ranges.items()))
            if self._is_at_rest(revision, readable):
                break
        else:
            revision = machine.settled
            readable = machine.readable
            copy = machine.copy()
            keys = self._changed_keys(copy.get)
            same = summaries(copy, self.ranges) == [*self.ranges.values()]
        if keys or not same:
            return keys
        self.revision = revision
        self._readable = readable
        return None


def is_storable(keys: KeyRange) -> bool:
    """Whether a command can contain this range. UTF-8 has no encoding for lone surrogates."""
    text = keys.prefix + keys.first + (keys.behind or "")
    return text.isascii() or not any("\ud800" <= each <= "\udfff" for each in text)
