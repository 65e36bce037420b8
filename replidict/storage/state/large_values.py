"""Stores each large value once, although both the log and the state table contain it.

Rules:

1. A large value is cut out of the command in its log row and becomes a row of `large_value`. The `id` of that row
   identifies the log entry. `at` is the offset in the shortened command at which the value was cut out.
2. If a row of the state table refers to a large value, its own column `value` is empty, and a row of `large_state`
   has the id of the large value. At most one row of the state table refers to each large value.
3. A large value is deleted once neither the log nor the state table refers to it. It is written and deleted in the
   same transactions as the rows that refer to it, so the tables stay consistent even after a crash.
4. The checksum of a row covers its large values, too.
5. Only a node's own file stores large values separately, and only from format 3 on. Rows in memory, messages,
   snapshots and backups contain their large values, and digests are computed from such complete rows.
"""

import sqlite3
from collections import deque
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from replidict.fsm import commands as cmd
from replidict.fsm.outcomes import Changes
from replidict.storage.log import ENTRY_BITS, LAST_ENTRY, CachedLog, LogRow, ids
from replidict.storage.schema import FileFormat, has_large, put

type StateRow = tuple[int, bytearray, bytearray, int, int]
"""(position, key, value, revision, crc)"""


def state_rows(file_format: int, database: str = "main") -> str:
    """Return a SELECT statement that reads (position, key, value, revision, crc) from the state table, with the large
    values filled in. The caller may append WHERE and ORDER BY clauses, which must call the position `s.position`."""
    table = f"{database}.state AS s"
    if not has_large(file_format):
        return f"SELECT s.position AS position, key, value, revision, crc FROM {table}"
    return (
        "SELECT s.position AS position, key, coalesce(l.value, s.value) AS value, revision, crc "
        f"FROM {table} LEFT JOIN {database}.large_state AS r ON r.position = s.position "
        f"LEFT JOIN {database}.large_value AS l ON l.id = r.id"
    )


LARGE_BYTES = 16 * 1024
"""Values longer than this many bytes are stored separately. For shorter values, the extra row would cost more than it
saves. Must be at least 255: `_large_spans` can't find values of 255 bytes or less."""

_PUT_VALUE = ("INSERT INTO large_value(id, at, value) VALUES", "")
DELETE_VALUE = ("DELETE FROM large_value WHERE id IN (VALUES", ")")
_PUT_STATE = ("INSERT INTO large_state(position, id) VALUES", "")
_DELETE_STATE = ("DELETE FROM large_state WHERE position IN (VALUES", ")")


class _Value(NamedTuple):
    id: int
    command: bytes  # the command that contains it
    start: int
    length: int


class LargeValues:
    """The tables `large_value` and `large_state`. They are used only by the node's thread, and changed only as part of
    the caller's transactions."""

    def __init__(self, connection: sqlite3.Connection, file_format: FileFormat, log: CachedLog, applied: int) -> None:
        """`applied` is the index of the last entry that the state table includes."""
        self._db = connection
        self._format = file_format
        self._log = log
        self.waiting: deque[_Value] = deque()
        """The large values of log entries that the state table does not include yet, in order."""
        self.waiting_bytes = 0
        self.referring: dict[int, int] = {}
        """Maps the positions of state table rows to the ids of the large values that these rows refer to."""
        self.released: list[int] = []
        """The ids of values that nothing refers to any more. The caller of `update_references` must delete them."""
        if file_format.has_large:
            self.referring.update(connection.execute("SELECT position, id FROM large_state"))
            self._load_waiting(applied)

    def _load_waiting(self, applied: int) -> None:
        """Fill `waiting` with the large values of the entries after `applied`."""
        lengths = "SELECT id, at, length(value) FROM large_value WHERE id >= ? ORDER BY id"
        first_id, _ = ids(applied + 1)
        index = 0
        cut_bytes = 0  # the size of the earlier values of the same entry
        for value_id, at, length in self._db.execute(lengths, (first_id,)):
            if value_id >> ENTRY_BITS != index:
                index = value_id >> ENTRY_BITS
                cut_bytes = 0
            entry = self._log.remembered(index)
            assert entry is not None, "what the state table does not cover is in memory"
            self._wait(_Value(value_id, entry.command, at + cut_bytes, length))
            cut_bytes += length

    def _wait(self, value: _Value) -> None:
        self.waiting.append(value)
        self.waiting_bytes += value.length

    def clear(self) -> None:
        """Forget all large values, because a snapshot has replaced the state and the log."""
        self.waiting.clear()
        self.waiting_bytes = 0
        self.referring.clear()

    # -- the log ----------------------------------------------------------------------------------------------------

    def store_apart(self, rows: Iterable[LogRow]) -> list[LogRow]:
        """Write the large values of new log rows to their own table. Returns the rows without these values."""
        return [self._cut(row) if len(row[2]) > LARGE_BYTES else row for row in rows]

    def _cut(self, row: LogRow) -> LogRow:
        """Move the large values of a log row's command to the table `large_value`, and return the row without them. The
        values are also added to `waiting`, so that the state table can refer to them later."""
        index, term, command, committed, crc = row
        # A value's id consists of the entry's index and `ENTRY_BITS` bits for its number, which limits both.
        spans = list(_large_spans(index, command)) if index <= LAST_ENTRY else []
        if not spans:
            return row
        self._format.add_large()  # creates the tables if necessary
        view = memoryview(command)
        remaining_parts = list[memoryview]()
        value_rows = list[tuple[int, int, memoryview]]()
        end = 0
        first_id = ids(index)[0]
        offset_in_rest = 0  # where a value was cut out of the shortened command
        for number, (start, length) in enumerate(spans[: 1 << ENTRY_BITS]):
            remaining_parts.append(view[end:start])
            offset_in_rest += start - end
            end = start + length
            value_rows.append((first_id + number, offset_in_rest, view[start:end]))
            self._wait(_Value(first_id + number, command, start, length))
        put(self._db, *_PUT_VALUE, value_rows)
        return index, term, b"".join((*remaining_parts, view[end:])), committed, crc

    def delete_from(self, index: int) -> None:
        """Delete the large values of the log entries from `index` on, because these entries were truncated."""
        if not self._format.has_large:
            return
        first = ids(index)[0]  # the lowest id that a value of that entry can have
        self._db.execute("DELETE FROM large_value WHERE id >= ?", (first,))
        while self.waiting and self.waiting[-1].id >= first:
            self.waiting_bytes -= self.waiting.pop().length

    def compact(self, first: int, last: int) -> None:
        """Delete the large values of the entries `first` to `last`, except those that the state table refers to."""
        if not self._format.has_large:
            return
        self._db.execute(
            "DELETE FROM large_value WHERE id BETWEEN ? AND ? "
            "AND NOT EXISTS (SELECT 1 FROM large_state WHERE large_state.id = large_value.id)",
            ids(first, last),
        )

    # -- the state table --------------------------------------------------------------------------------------------

    def bytes_saved(self, changes: Changes) -> int:
        """Return the total size of the large values in these changes. They are already on disk, so they are not written
        again when the state table is updated."""
        return sum(len(row.value) for row in changes.rows if row.value is not None and len(row.value) > LARGE_BYTES)

    def update_references(self, changes: Changes, changed: Iterable[int], rows: list[StateRow]) -> list[StateRow]:
        """Update `large_value` and `large_state`, just before the caller updates the state table. `changed` contains
        the positions of all state rows to be written or deleted, and `rows` contains the rows to be written. Returns
        `rows`, with the values that are already in `large_value` left empty."""
        if self.referring:
            replaced_positions = self.referring.keys() if changes.cleared else self.referring.keys() & changed
            self._release([(position, self.referring.pop(position)) for position in list(replaced_positions)])
        values_by_length: dict[int, list[_Value]] = {}
        while self.waiting and self.waiting[0].id >> ENTRY_BITS <= changes.index:  # its log entry is in this step
            value = self.waiting.popleft()
            self.waiting_bytes -= value.length
            values_by_length.setdefault(value.length, []).append(value)
        return self._refer(rows, values_by_length) if values_by_length else rows

    def _release(self, rows: list[tuple[int, int]]) -> None:
        """Delete these references, given as (position, id). Values that the log has dropped go to `released`."""
        still_in_log = ids(self._log.start.index + 1)[0]
        put(self._db, *_DELETE_STATE, [(position,) for position, _ in rows])
        self.released += [each for _, each in rows if each < still_in_log]

    def _refer(self, rows: list[StateRow], values_by_length: dict[int, list[_Value]]) -> list[StateRow]:
        """Replace each value in `rows` that is already stored in `large_value` with a reference."""
        references: list[tuple[int, int]] = []
        for number, (position, key, value, revision, crc) in enumerate(rows):
            for stored in values_by_length.get(len(value), ()):
                if stored.command.startswith(value, stored.start):  # it has the same bytes
                    values_by_length[len(value)].remove(stored)
                    references.append((position, stored.id))
                    rows[number] = (position, key, bytearray(), revision, crc)
                    break
        put(self._db, *_PUT_STATE, references)
        self.referring.update(references)
        return rows


def _large_spans(index: int, command: bytes) -> Iterator[tuple[int, int]]:
    """Yield the offset and the length of each large value in a log entry's command."""
    if b"\xc5" not in command and b"\xc6" not in command:  # MessagePack's `bin 16` and `bin 32`
        return  # no value has more than 255 bytes, so skip the decoding, which is slow for many short commands
    end = 0
    for value in stored_values(cmd.decode_at(index, command)):
        if len(value) > LARGE_BYTES:
            start = _offset_of(value, command, end)
            end = start + len(value)
            yield start, len(value)


def _offset_of(value: bytes, command: bytes, after: int) -> int:
    """Find a value in a command by its MessagePack header, `bin 16` or `bin 32`. Other bytes may look like that."""
    length = len(value)
    header = b"\xc5" + length.to_bytes(2) if length < 1 << 16 else b"\xc6" + length.to_bytes(4)
    start = command.index(header, after) + len(header)
    while not command.startswith(value, start):
        start = command.index(header, start) + len(header)
    return start


def stored_values(command: cmd.Command) -> Iterator[bytes]:
    """Yield the encoded values that a command may store, in the order in which they appear in it."""
    if isinstance(command, cmd.Batch):
        for operation in command.operations:
            yield from operation.stored_values()
