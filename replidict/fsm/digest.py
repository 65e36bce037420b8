"""Computes a digest of the state. Nodes compare their digests to detect whether their states differ. The digest
is updated as rows change.

Rules:

1. The digest is the sum, modulo 2**128, of the hashes of all rows and a hash of the counters. So it depends only on the
   content, not on the order of changes or on the machine. The hash of a key's row uses a CRC-32, as the row on disk
   does. That is enough to detect faults, and a stronger hash would take longer than the rest of a write.
2. Nothing is hashed while a command is applied. Changes are buffered, and hashed when the digest is needed or the
   buffer is large. If a key has changed several times, only its initial and final contents are hashed.
3. The hashed content and the hash functions never change within a feature level. Otherwise the digests of different
   releases would differ.
4. The error messages of refused operations are not hashed, because releases may word them differently.
"""

import struct
from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from operator import attrgetter
from typing import Any, override

import msgspec

from replidict.fsm.outcomes import Changes, Columns, Item, KeyChange, Session
from replidict.runtime.crc import crc32
from replidict.runtime.long_work import free, with_keep_alive

GATHER_ROWS = 2_000
"""Changed rows are hashed when there are this many of them. Hashing them takes a few milliseconds."""

GATHER_BYTES = 16 * 1024 * 1024
"""Changed rows are also hashed when the commands that changed them have this many bytes in total."""

SETTLE_ROWS = 5_000
"""If more rows than this are waiting to be hashed, each call to `add_changes` reduces the backlog by this many."""

_MASK = 2**128 - 1
_SESSION = 1
_SYSTEM_ROW = 2
_COUNTERS = 3
_POSITION = 0x9E3779B97F4A7C15
_REVISION = 0xC2B2AE3D27D4EB4F
_CONTENT = 0xD6E8FEB86659FD93
_five_numbers = struct.Struct("<5q").pack
_pack = msgspec.msgpack.encode


def _hash(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=16).digest(), "little")


def hash_keys(rows: Iterable[tuple[int, bytes, bytes | None, int]]) -> int:
    """Return the sum of the hashes of these rows of (position, key, value, revision), except those without a value."""
    # Without the square, the sum would stay the same if two rows swapped their revisions.
    hashes = [
        (position * _POSITION + revision * _REVISION + crc32(value, crc32(key)) * _CONTENT) ** 2
        for position, key, value, revision in rows
        if value is not None
    ]
    return sum(hashes)


def _hash_changes(keys: list[bytes], changes: list[KeyChange], value: str, revision: str) -> int:
    """Return the sum of the hashes of the rows before or after some changes. `value` and `revision` name the fields."""
    positions = map(attrgetter("position"), with_keep_alive(changes))
    values = map(attrgetter(value), changes)
    revisions = map(attrgetter(revision), changes)
    return hash_keys(zip(positions, keys, values, revisions, strict=True))


def session_hash(number: int, session: Session) -> int:
    """Hash a session, including its cached results."""
    replies = [(sequence, [_without_message(result) for result in results]) for sequence, results in session.replies]
    return _hash(_five_numbers(_SESSION, number, session.sequence, session.used, len(replies)) + _pack(replies))


def _without_message(result: Any) -> Any:
    """Remove the text of an error, which may differ between releases, but keep its name."""
    return result.partition(":")[0] if type(result) is str else result


def system_row_hash(name: str, data: bytes) -> int:
    """Hash a named row (see `StateMachine.system_rows`)."""
    encoded = name.encode()
    return _hash(_five_numbers(_SYSTEM_ROW, len(encoded), len(data), 0, 0) + encoded + data)


def digest_of(rows: int, revision: int, next_position: int) -> bytes:
    """Return the digest of a state. `rows` is the sum of the hashes of its rows."""
    counters = _hash(_five_numbers(_COUNTERS, revision, next_position, 0, 0))
    return ((rows + counters) & _MASK).to_bytes(16, "little")


class StateDigest:
    """The sum of the hashes of all rows of a state machine."""

    def __init__(self, sessions: Mapping[int, Session] = {}) -> None:
        """The state's other rows must then be passed through `add_keys` and `add_system_rows`."""
        self._key_sum = 0  # of the hashes of the keys' rows; `_other_sum` is for sessions and named rows
        self._changes: list[KeyChange] = []  # the changes to keys that `_key_sum` does not include yet
        self._deleted: list[Item] = []  # the removed items that `_key_sum` still includes
        # session hashes included in `_other_sum`, by session number
        self._session_hashes = {number: session_hash(number, session) for number, session in sessions.items()}
        self._other_sum = sum(self._session_hashes.values())
        self._changed_sessions: dict[int, Session | None] = {}
        self._system_rows_before: dict[str, bytes | None] = {}
        self._system_rows_after: dict[str, bytes | None] = {}
        self._buffered_bytes = 0

    def add_keys(self, parts: Iterable[Columns]) -> Iterator[Columns]:
        """Hash the rows of the keys of a state that is being loaded, and yield them."""
        for columns in parts:
            self._key_sum += hash_keys(zip(*columns, strict=True))
            yield columns

    def add_system_rows(self, rows: Iterable[tuple[str, bytes]]) -> Iterator[tuple[str, bytes]]:
        """Hash the named rows of a state that is being loaded, and yield them."""
        for row in rows:
            self._other_sum += system_row_hash(*row)
            yield row

    @property
    def behind(self) -> bool:
        """Whether so many rows have changed that hashing them all would delay writes."""
        return len(self._changes) + len(self._deleted) > 2 * SETTLE_ROWS

    def clear(self) -> None:
        """Forget all keys, because they were removed."""
        self._key_sum = 0
        self._changes = []
        self._deleted = []

    def add_changes(self, changes: Changes, system_rows: Mapping[str, bytes]) -> None:
        """Buffer the changes, and hash some of the buffer if it has grown large. `system_rows` has the previous content
        of the named rows."""
        self._changes += changes.rows
        self._changed_sessions |= changes.sessions
        self._buffered_bytes += changes.bytes
        only_has_key_changes = not (changes.system_rows or changes.deleted or self._deleted)
        if only_has_key_changes and len(self._changes) < GATHER_ROWS and self._buffered_bytes < GATHER_BYTES:
            return  # the usual case: too little has been buffered to be worth hashing

        # Removed keys wait in a backlog, from which their hashes are subtracted a part at a time.
        if self._deleted:  # work off more than is added, so that the backlog shrinks
            self._hash_deleted(SETTLE_ROWS + len(changes.deleted))
        self._deleted += changes.deleted

        # For each named row, keep its content from before its first change, and from after its last one.
        if changes.system_rows:
            for name in with_keep_alive(changes.system_rows):
                if name not in self._system_rows_before:
                    self._system_rows_before[name] = system_rows.get(name)
            self._system_rows_after.update(changes.system_rows)
        if len(self._system_rows_before) >= GATHER_ROWS:
            self._hash_system_rows()

        if len(self._changes) > SETTLE_ROWS:
            # There is a backlog of changed keys, so hash a part of the older ones. Don't hash the new changes yet: if
            # there are many, applying them has already delayed writes.
            older_count = len(self._changes) - len(changes.rows)
            self._hash_key_changes(min(older_count, SETTLE_ROWS + len(changes.rows)))
        elif len(self._deleted) <= SETTLE_ROWS:  # there is no backlog, so the whole buffer can be hashed at once
            buffered_rows = len(self._changes) + len(self._system_rows_before)
            if buffered_rows >= GATHER_ROWS or self._buffered_bytes >= GATHER_BYTES:
                self.settle()

    def _hash_deleted(self, count: int) -> None:
        """Subtract the hashes of up to `count` removed items."""
        items = self._deleted[-count:]
        del self._deleted[-count:]
        self._key_sum -= hash_keys(
            (item.position, item.key, item.value, item.revision) for item in with_keep_alive(items)
        )
        free(items)

    def _hash_key_changes(self, count: int) -> None:
        """Hash the first `count` changes to keys. The limit keeps a large backlog from blocking writes."""
        changes = self._changes[:count]
        del self._changes[:count]
        # For each key, add the hash of its row after its last change, and subtract the one from before its first.
        positions = [*map(attrgetter("position"), changes)]
        last_changes = dict(zip(positions, changes, strict=True))
        first_changes = dict(zip(reversed(positions), reversed(changes), strict=True))
        keys = [*map(attrgetter("key"), with_keep_alive(last_changes.values()))]
        self._key_sum += _hash_changes(keys, [*last_changes.values()], "value", "revision")
        first_in_same_order = [*map(first_changes.__getitem__, last_changes)]
        self._key_sum -= _hash_changes(keys, first_in_same_order, "previous", "previous_revision")
        self._key_sum &= _MASK

    def _hash_system_rows(self) -> None:
        for rows, sign in ((self._system_rows_before, -1), (self._system_rows_after, 1)):
            hashes = [system_row_hash(name, data) for name, data in with_keep_alive(rows.items()) if data is not None]
            self._other_sum += sign * sum(hashes)
        self._system_rows_before = {}
        self._system_rows_after = {}

    def settle(self) -> int:
        """Hash the rows that have changed, and return the sum of the hashes of all rows."""
        while self._deleted:  # subtract the removed keys in parts, because their hashes take memory
            self._hash_deleted(SETTLE_ROWS)
        self._hash_key_changes(len(self._changes))
        # For each changed session, replace its old hash in the sum with its new one. None means that it was closed.
        for number, session in self._changed_sessions.items():
            self._other_sum -= self._session_hashes.pop(number, 0)
            if session is not None:
                new_hash = session_hash(number, session)
                self._session_hashes[number] = new_hash
                self._other_sum += new_hash
        self._changed_sessions = {}
        self._hash_system_rows()
        self._buffered_bytes = 0
        return self._key_sum + self._other_sum

    def with_counters(self, revision: int, next_position: int) -> bytes:
        """Return the digest of the state that has these rows and these counters."""
        return digest_of(self.settle(), revision, next_position)


class NoDigest(StateDigest):
    """A `StateDigest` that hashes nothing, for a state that nobody compares. Its digest is empty."""

    @override
    def add_keys(self, parts: Iterable[Columns]) -> Iterator[Columns]:
        return iter(parts)

    @override
    def add_system_rows(self, rows: Iterable[tuple[str, bytes]]) -> Iterator[tuple[str, bytes]]:
        return iter(rows)

    @override
    def add_changes(self, changes: Changes, system_rows: Mapping[str, bytes]) -> None:
        pass

    @override
    def with_counters(self, revision: int, next_position: int) -> bytes:
        return b""
