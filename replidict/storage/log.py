"""Keeps the Raft log in SQLite, with the most recent entries also in memory.

Rules:

1. The log has all entries from `start.index + 1` to `last_index`, without gaps.
2. Changes are visible immediately, and durable after the store's next commit. `durable_index` is the index of the
   last entry on disk.
3. An entry is dropped from memory only after this node has applied it. So most reads of the log don't need the disk.
"""

import sqlite3
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing
from itertools import islice

from replidict.messages.peer_messages import Entry
from replidict.storage import schema
from replidict.storage.schema import Damage, LogStart, checked, has_large, log_crc

MEMORY_BYTES = 8 * 1024 * 1024
"""The size limit of the entries cached in memory for slightly lagging followers, in bytes. Above this limit, applied
entries are evicted until the cache is down to half of it."""

ROWS_AT_ONCE = 256
"""At most this many entries are read from SQLite in one call. SQLite releases the GIL for each row, and reacquiring it
is slow when other threads are CPU-bound: reading 3,000 rows then took more than a second."""

OVERHEAD = 64
"""The estimated overhead of an entry in bytes, not counting its command. Applies both in memory and in SQLite."""


class CachedLog:
    """The Raft log (`log[]` in figure 2 of the paper). Only the node's thread uses it."""

    def __init__(
        self, start: LogStart, sizes: list[int], tail: list[Entry], read: Callable[[int, int, int], list[Entry]]
    ) -> None:
        """`sizes` has the length of each command on disk, and `tail` has the most recent entries, which are kept in
        memory. `read(first, last, max_bytes)` reads entries from the table. It returns at least one, even if that entry
        is larger than `max_bytes`."""
        self.deleted_entries = 0
        self.most_memory = MEMORY_BYTES
        """The size limit of the entries in memory. A node with little memory lowers it."""
        self._read = read
        self.reset(start, sizes, tail)

    def reset(self, start: LogStart, sizes: list[int], tail: list[Entry]) -> None:
        """Replace the log with entries that are already on disk. After installing a snapshot, there are none (figure
        13, rule 7)."""
        self.start = start
        self.last_index = start.index + len(sizes)
        self.durable_index = self.last_index
        self.appended: list[Entry] = []  # not yet on disk
        self.appended_bytes = 0
        self.cut_from: int | None = None  # if set, rows from this index on must be deleted before `appended` is written
        self._memory = tail
        self._memory_bytes = sum(len(e.command) + OVERHEAD for e in tail)
        self._sizes: deque[int] = deque(size + OVERHEAD for size in sizes)
        self.bytes = sum(self._sizes)

    @property
    def last_term(self) -> int:
        """The term of the last entry."""
        if self._memory:
            return self._memory[-1].term
        term = self.term_at(self.last_index)
        assert term is not None
        return term

    def __len__(self) -> int:
        return len(self._sizes)

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the log does not have that entry."""
        memory = self._memory
        if memory and index == self.last_index:  # most calls
            return memory[-1].term
        if memory and memory[0].index <= index <= self.last_index:
            return memory[index - memory[0].index].term
        if index == self.start.index:
            return self.start.term
        if index < self.start.index or index > self.last_index:
            return None
        return self._read(index, index, 0)[0].term  # it is no longer in memory, so read it from SQLite

    def bytes_after(self, index: int) -> int:
        """Return the size of the entries after `index`, which must not be above `last_index`."""
        return sum(islice(reversed(self._sizes), self.last_index - index))

    def remembered(self, index: int) -> Entry | None:
        """Return the entry at `index` if it is in memory, or None. `index` must not be above `last_index`."""
        first = self._memory[0].index if self._memory else self.last_index + 1
        return self._memory[index - first] if index >= first else None

    def entries_from(self, index: int, max_bytes: int, last: int | None = None) -> list[Entry]:
        """Return the entries from `index` to `last` (by default `last_index`), or as many of them as fit into
        `max_bytes`. If there are any, at least one is returned, even if it is larger. If entries must be read from
        SQLite, a call may return fewer."""
        if last is None:
            last = self.last_index
        if index > last:
            return []
        first = self._memory[0].index if self._memory else last + 1
        if index < first:
            return self._read(index, min(last, first - 1, index + ROWS_AT_ONCE - 1), max_bytes)
        if index == last:
            return [self._memory[index - first]]
        return _fitting(map(self._memory.__getitem__, range(index - first, last - first + 1)), max_bytes)

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries to the log."""
        assert entries[0].index == self.last_index + 1, "log entries must be contiguous"
        self.last_index += len(entries)
        self.appended.extend(entries)
        self._memory.extend(entries)
        for entry in entries:
            size = len(entry.command) + OVERHEAD
            self._sizes.append(size)
            self._memory_bytes += size
            self.bytes += size
            self.appended_bytes += size

    def truncate(self, index: int) -> None:
        """Delete the entries from `index` on, which conflict with the leader's (figure 2, AppendEntries rule 3)."""
        while self._memory and self._memory[-1].index >= index:
            self._memory_bytes -= len(self._memory.pop().command) + OVERHEAD
            self.bytes -= self._sizes.pop()
            self.last_index -= 1
            self.deleted_entries += 1
        while self.appended and self.appended[-1].index >= index:
            self.appended.pop()
        if index <= self.durable_index:
            self.durable_index = index - 1
            self.cut_from = index  # an earlier cut was above `durable_index`, so this one includes it

    def written(self, applied_index: int) -> None:
        """Record that all pending changes are on disk. From now on, entries up to `applied_index` may be dropped from
        memory."""
        self.durable_index = self.last_index
        self.appended.clear()
        self.appended_bytes = 0
        self.cut_from = None
        self.release_memory(applied_index)

    def excess(self, retain: int, retain_bytes: int, most: int) -> int:
        """Return how many of the oldest entries must be deleted so that at most `retain` entries and `retain_bytes`
        bytes remain. The result is never above `most`."""
        count = max(0, min(len(self._sizes) - retain, most))
        size = self.bytes - sum(islice(self._sizes, count))
        for each in islice(self._sizes, count, most):
            if size <= retain_bytes:
                break
            size -= each
            count += 1
        return count

    def compact(self, index: int, term: int) -> None:
        """Forget the entries up to `index`, because they were deleted from the table. `term` is the term of the entry
        at `index`."""
        for _ in range(index - self.start.index):
            self.bytes -= self._sizes.popleft()
        self.start = LogStart(index, term)
        self._forget(index, 0)

    def release_memory(self, applied_index: int) -> None:
        """If the entries in memory take too much space, drop the oldest applied ones. When a lagging follower needs
        them, they are read from SQLite."""
        if self._memory_bytes > self.most_memory:
            self._forget(min(applied_index, self.durable_index), self.most_memory // 2)

    def drop_memory(self) -> None:
        """Let go of the entries in memory, because the node is closed. The log keeps its length and its size."""
        self._memory = []
        self._memory_bytes = 0

    def _forget(self, last: int, enough: int) -> None:
        """Evict entries up to `last`, oldest first, until the cached entries take at most `enough` bytes."""
        count = 0
        for entry in self._memory:
            if entry.index > last or self._memory_bytes <= enough:
                break
            self._memory_bytes -= len(entry.command) + OVERHEAD
            count += 1
        del self._memory[:count]


# -- log table --------------------------------------------------------------------------------------------------------
#
# Reads log entries from their table. Large values are stored separately, so they are reinserted into the rows here (see
# `LargeValues`).


type LogRow = tuple[int, int, bytes, int, int]
"""(index, term, command, committed, crc)"""

ENTRY_BITS = 16
"""The id of a large value is the index of its log entry, shifted left by this many bits, plus the value's number within
that entry."""

LAST_ENTRY = (1 << 63 - ENTRY_BITS) - 1
"""The highest log index that fits into the id of a large value."""

_MOST = (1 << 63) - 1

_LOG = "SELECT idx, term, command, committed, crc FROM log WHERE idx BETWEEN ? AND ? ORDER BY idx"
_VALUES = "SELECT id, at, value FROM large_value WHERE id BETWEEN ? AND ? ORDER BY id"


def log_rows(
    db: sqlite3.Connection, file_format: int, first: int = -_MOST, last: int = _MOST
) -> sqlite3.Cursor | Generator[LogRow]:
    """Return the log's rows with the indexes from `first` to `last`, in order. Close the result if you don't read all
    rows."""
    rows = db.execute(_LOG, (first, last))
    if not has_large(file_format):
        return rows
    return _with_large_values(rows, db.execute(_VALUES, ids(first, last)))


def _with_large_values(rows: sqlite3.Cursor, values: sqlite3.Cursor) -> Generator[LogRow]:
    """Yield the log's rows, with each large value put back into its command. Both cursors are in the log's order."""
    with closing(rows), closing(values):
        next_value = next(values, None)
        for row in rows:
            index = row[0]
            command = row[2]
            parts = list[bytes]()
            start = 0
            while next_value is not None and next_value[0] >> ENTRY_BITS <= index:
                value_id, offset, value = next_value
                if value_id >> ENTRY_BITS == index:  # otherwise, it belongs to an earlier entry
                    parts += command[start:offset], value
                    start = offset
                next_value = next(values, None)
            if parts:
                whole_command = b"".join((*parts, command[start:]))
                row = index, row[1], whole_command, row[3], row[4]
            yield row


def ids(first: int, last: int = LAST_ENTRY) -> tuple[int, int]:
    """Return the lowest and the highest possible id of a large value in the log entries from `first` to `last`."""
    return max(0, min(first, LAST_ENTRY)) << ENTRY_BITS, (min(last, LAST_ENTRY) + 1 << ENTRY_BITS) - 1


def load_log(
    db: sqlite3.Connection,
    file_format: int,
    start: schema.LogStart,
    applied: int,
    read: Callable[[int, int, int], list[Entry]],
) -> tuple[CachedLog, int]:
    """Read and check all entries after `start`. Returns the log and the highest commit index stored with them. The
    log keeps the entries after `applied` in memory. Raises `Damage` if the table is damaged."""
    sizes: list[int] = []
    tail: list[Entry] = []
    committed = 0
    expected = start.index + 1
    last_term = start.term
    for index, term, command, commit_index in checked(log_rows(db, file_format, expected), log_crc, "log entry {}"):
        if index != expected:
            raise Damage(f"log entry {expected} is missing (the next one is {index})")
        if term < last_term:
            raise Damage(f"log entry {index} has term {term}, below its predecessor's {last_term}")
        last_term = term
        expected += 1
        committed = max(committed, commit_index)
        sizes.append(len(command))
        if index > applied:
            tail.append(Entry(index, term, command))
    if not start.index <= applied < expected:
        raise Damage(f"the state is at index {applied}, but the log holds {start.index + 1} to {expected - 1}")
    return CachedLog(start, sizes, tail, read), committed


def read_entries(db: sqlite3.Connection, file_format: int, first: int, last: int, max_bytes: int) -> list[Entry]:
    """Return the entries from `first` to `last`, or as many of them as fit into `max_bytes`. At least one is returned,
    even if it is larger. Raises `Damage` if none is found, there is a gap, or a checksum is wrong."""
    with closing(checked(log_rows(db, file_format, first, last), log_crc, "log entry {}")) as rows:
        found = _fitting((Entry(index, term, command) for index, term, command, _ in rows), max_bytes)
    if not found:
        raise Damage(f"log entry {first} is missing")
    for expected, entry in enumerate(found, first):
        if entry.index != expected:
            raise Damage(f"log entry {expected} is missing")
    return found


def _fitting(entries: Iterable[Entry], max_bytes: int) -> list[Entry]:
    """Return as many leading entries as fit into `max_bytes`, but at least one if there are any."""
    found: list[Entry] = []
    size = 0
    for entry in entries:
        size += len(entry.command) + OVERHEAD
        if found and size > max_bytes:
            break
        found.append(entry)
    return found


# -- compaction -------------------------------------------------------------------------------------------------------
#
# Limits for `Store`, which deletes old log entries (Raft, section 7).


COMPACT_STEP = 20_000
"""The maximum number of log entries to delete in one transaction. A higher limit would delay concurrent writes. A lower
one would let the log grow, because under heavy load this many entries can be appended between two updates of the state
table."""

LOG_RETAIN_BYTES = 64 * 1024 * 1024
"""A node normally keeps at most this many bytes of log entries."""

KEEP_BYTES = 256 * 1024 * 1024
"""The log keeps the entries that the history or the archive still lacks, unless they take more bytes than this."""
