"""Detects a database that was replaced by an older copy. The file `mark` records how far the database had been written.

SQLite opens an older copy, or a truncated log, without an error. But a node that has forgotten its vote or entries
that it acknowledged can make the cluster lose committed writes.

Rules:

1. The mark is written after each commit, but not synced then. After a power cut it may be stale, but it is never ahead
   of what the database had synced. So a database that is behind the mark has lost data.
2. The file has two slots in different sectors, each with a checksum. They are written alternately, so if a crash leaves
   one of them half written, the other is intact. If neither can be read, the database is not checked.
3. The log's last index decreases only when entries are truncated or a snapshot replaces them. `cuts` counts how often
   that happened. The last index of the database is compared with the mark's only if `cuts` is the same in both.
4. A third sector stores the index up to which this node has applied its log. The log can't provide this index, because
   each entry records only the commit index at the time it was written. The sector is not updated after every entry, so
   it may lag slightly. It also identifies that entry's term, so that a repair can tell if the leader has the same log.
5. What the mark says about the write-ahead log changes rarely, and is synced (see `write_ahead_log`). A power cut
   during that sync may keep this record, but not the slot that it relies on. So the record includes the slot's number.
"""

import os
import struct
import zlib
from functools import lru_cache
from pathlib import Path

from replidict.runtime.operating_system import BINARY, read_at, sync_descriptor, write_at
from replidict.storage import schema

NAME = "mark"
WRITE_MARK = "write the file `mark` beside it, which records how far the database has been written"
"""Follows "could not" in a message about a database."""

EXACT = 2**64 - 1
"""The `copied_index` that says that the slots are never stale, because each change of them is synced."""

_SLOT = struct.Struct("<QQQQI")  # number, term, cuts, last index, vote
_CRC = struct.Struct("<I")
_APPLIED = struct.Struct("<Q")
_APPLIED_TERM = struct.Struct("<QI")  # repeats the index, because an earlier release updates only `_APPLIED`
_WAL = struct.Struct("<QQ")  # size, copied index
_WAL_SLOT = struct.Struct("<Q")  # the number of the latest slot when `_WAL` was written
_SECTOR = 4096  # distance between the slots, in bytes
_WAL_AT = _SECTOR // 2  # in the block of the first slot, so that it needs no more room on a full disk


class HighWaterMark:
    """The high-water mark of one node. Only the node's thread uses it."""

    def __init__(self, path: Path, flags: int = os.O_RDWR | os.O_CREAT) -> None:
        """Open or create the file, and read its records. A missing or damaged record reads as zeros. Raises
        `OSError`."""
        self._last_noted: tuple[schema.Vote, int] | None = None
        self._last_synced: tuple[schema.Vote, int] | None = None
        self._descriptor = os.open(path, flags | BINARY, 0o600)
        try:
            # The vote and the log's last index are written to two slots in turn. Each begins with a sequence number.
            slots = [self._read(_SLOT, slot * _SECTOR) for slot in (0, 1)]
            newest = max(slots, key=lambda slot: slot[0])
            self._number, self._term, self._cuts, self._last_index, self._vote = newest
            (self.applied,) = self._read(_APPLIED, 2 * _SECTOR)
            """This node has applied its log at least up to this index. 0 if that is unknown."""
            index, term = self._read(_APPLIED_TERM, 2 * _SECTOR + _APPLIED.size + _CRC.size)
            self.applied_term = term if index == self.applied else 0
            """The `fingerprint` of that entry's term id (see `fsm.term_ids`). 0 if that is unknown."""
            self.wal_bytes, self.copied_index = self._read(_WAL, _WAL_AT)
            """The write-ahead log has a header and at least `wal_bytes`, which is 0 if it may be empty or missing.
            The node has copied no log entry after `copied_index` from there to the database."""
            (self._wal_slot,) = self._read(_WAL_SLOT, _WAL_AT + _WAL.size + _CRC.size)
        except OSError as error:
            self.close()
            # With a `filename`, `is_unreadable` would take this for a failure to open the file.
            raise OSError(error.errno, f"{error.strerror}: {str(path)!r}") from error

    @property
    def is_readable(self) -> bool:
        """Whether at least one of the file's two slots has a correct checksum."""
        return self._number > 0

    @property
    def has_slot_of_wal(self) -> bool:
        """Whether the slots are as recent as what was read about the write-ahead log."""
        return self._number >= self._wal_slot

    def _read(self, form: struct.Struct, offset: int) -> tuple[int, ...]:
        """Return the numbers at an offset, or zeros if they can't be read or their checksum is wrong."""
        data = read_at(self._descriptor, form.size + _CRC.size, offset)
        if len(data) == form.size + _CRC.size and data[form.size :] == _CRC.pack(zlib.crc32(data[: form.size])):
            return form.unpack_from(data)
        return form.unpack(bytes(form.size))

    def verify(self, term: int, voted_for: str | None, cuts: int, last_index: int) -> str | None:
        """Return a message that describes the problem if the database is behind the mark, or None if it is not."""
        if term < self._term:
            return f"its term is {term}, but this node has already acknowledged term {self._term}"
        if term == self._term and self._vote not in (0, fingerprint(voted_for)):  # 0: the mark has no vote
            return f"the vote that this node gave in term {term} is not in it"
        # Truncating the log shortens it legitimately, so lengths are compared only for the same number of `cuts`.
        if cuts < self._cuts or (cuts == self._cuts and last_index < self._last_index):
            return f"its log ends at entry {last_index}, but this node has already acknowledged {self._last_index}"
        return None

    def note(self, vote: schema.Vote, last_index: int) -> None:
        """Record that this vote and the log up to `last_index` are on disk. Raises `OSError`."""
        self._last_noted = vote, last_index
        number = self._number + 1
        self._number = number
        data = _SLOT.pack(number, vote.term, vote.cuts, last_index, fingerprint(vote.voted_for))
        write_at(self._descriptor, data + _CRC.pack(zlib.crc32(data)), number % 2 * _SECTOR)

    def note_applied(self, index: int, term_id: str | None = None) -> None:
        """Record that this node has applied its log up to this index. Raises `OSError`."""
        self.applied = index
        self.applied_term = fingerprint(term_id)
        self._write(2 * _SECTOR, _APPLIED.pack(index), _APPLIED_TERM.pack(index, self.applied_term))

    def note_wal(self, size: int, copied_index: int = 0) -> None:
        """Durably record `wal_bytes` and `copied_index`, if they have changed. With `EXACT`, what `note` has recorded
        becomes durable, too. Raises `OSError`."""
        is_stale = copied_index == EXACT and self._last_noted != self._last_synced
        if is_stale or (size, copied_index) != (self.wal_bytes, self.copied_index):
            self.wal_bytes = size
            self.copied_index = copied_index
            self._write(_WAL_AT, _WAL.pack(size, copied_index), _WAL_SLOT.pack(self._number))
            sync_descriptor(self._descriptor)
            self._last_synced = self._last_noted

    def _write(self, offset: int, one: bytes, other: bytes) -> None:
        """Write two records, each followed by its checksum."""
        write_at(self._descriptor, one + _CRC.pack(zlib.crc32(one)) + other + _CRC.pack(zlib.crc32(other)), offset)

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def read_mark(directory: Path) -> HighWaterMark | None:
    """Return the mark in a node's directory, already closed, or None if there is none. Raises `OSError`."""
    try:
        mark = HighWaterMark(directory / NAME, os.O_RDONLY)
    except FileNotFoundError:
        return None
    mark.close()
    return mark


@lru_cache
def fingerprint(text: str | None) -> int:
    """Return the number that stands for a vote or a term id in the mark. It is 0 only for None."""
    return 0 if text is None else zlib.crc32(text.encode()) or 1
