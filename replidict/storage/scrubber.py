"""Checks and shrinks a node's file in the background.

`Scrubber` reads the whole file, a *piece* of a few rows at a time, to find damage before the rows are needed.
`Shrinker` removes free pages from the file, so that other files can use the disk space.

Rules for reading:

1. The node's thread reads a small piece at a time, each in a read transaction of its own. So nothing changes while a
   piece is read, and checkpoints don't have to wait. The connection is read-only, and its cache is emptied before each
   piece. Each pass first drops the file from the system's cache, and reads the write-ahead log from the disk.
2. Each row is checked against its checksum, and compared with the copy in memory. Changes are made in memory first, and
   reach the state table later. So a row is not compared if it has a newer version in memory. If a row is missing in
   memory, its removal must be one of the changes that have not reached the table yet.
3. Missing rows are found by counting. Rows added during a pass are included in the count, and rows removed after being
   counted are subtracted.
4. If a row differs from its copy in memory but has a correct checksum, the node would not notice this at its next
   start. So the scrubber leaves a note in the directory, which prevents the node from being started again.

Rules for removing pages:

5. Only pages that have been free for a while are removed. The log and large values constantly free and allocate pages,
   and shrinking and regrowing the file each time would slow down writes.
6. A step blocks writes. So each step is small, and under write load, the steps take only a small share of the thread's
   time.
7. Removing a page can be slow (see `NodeFile.shorten`). So if the file has been shrinking for several minutes, the
   steps get a larger share. Most writes still don't wait for a step.
"""

import sqlite3
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from itertools import chain
from math import inf
from pathlib import Path
from typing import Any

import msgspec

from replidict.errors import EncodingError
from replidict.fsm.access.rights import redacted
from replidict.fsm.outcomes import Changes
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.equality import canonical_key
from replidict.runtime.gil import throttled_interval
from replidict.runtime.logging_thread import Logger
from replidict.storage import schema
from replidict.storage.damage import damage_advice, is_unreadable, sqlite_code
from replidict.storage.directory import leave_note
from replidict.storage.disk_space import Forecast
from replidict.storage.log import log_rows
from replidict.storage.state import journal
from replidict.storage.state.state_table import key_rows, read_system_rows, session_rows
from replidict.storage.store import Store
from replidict.storage.write_ahead_log import WriteAheadLog
from replidict.text import brief, counted

logger = Logger(__name__)

PIECE_BYTES = 64 * 1024
"""How many bytes of the file are read at a time (rule 1). This takes about a millisecond."""

ROW_BYTES = 128
"""A fixed cost in bytes that is added to each row's size, because even a short row takes time to read."""

PIECE_SECONDS = 0.002
"""How long reading a piece may take, in seconds. Even a small piece can take a long time: SQLite releases the GIL for
each row, and if other threads are CPU-bound, reacquiring it takes a whole switch interval."""

SHARE = 0.05
"""The maximum fraction of the node thread's time that is spent on scrubbing."""

PASS_INTERVAL = 5.0
"""A new pass over the file starts at least this many seconds after the previous one started. The first pass starts this
many seconds after the node was opened."""

_pack = msgspec.msgpack.encode
_LATER = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_CANTOPEN)
"""After one of these errors, the read is retried later. They don't mean that the file is damaged:
either another connection is using it, or this process has run out of file descriptors."""


class Scrubber:
    """Repeatedly scans one node's file for damage. Only the node's thread uses it."""

    def __init__(
        self, store: Store, machine: StateMachine, directory: Path, rate: int, clock: Callable[[], float]
    ) -> None:
        """`rate` is how many bytes to read per second; 0 disables reading. `directory` is where the note is written if
        a row differs from memory."""
        self.passes = 0
        """How many times the whole file has been read."""
        self.bytes = 0
        """How many bytes have been read in total."""
        self.ended: float | None = None
        """The time at which the most recent pass ended, on the node's clock. None before the first one has ended."""
        self._store = store
        self._machine = machine
        self._directory = directory
        self._rate = rate
        self._clock = clock
        self._db: sqlite3.Connection | None = None
        self._checks = (
            self._check_files,
            self._check_metadata,
            self._check_log,
            self._check_journal,
            self._check_state,
            self._check_sessions,
            self._check_system_rows,
        )
        self._piece_bytes = 0
        self._piece_deadline = 0.0
        self._pass_began = clock()
        self._wal_due = self._pass_began  # passes that begin earlier than this skip the write-ahead log
        self._due = self._pass_began + PASS_INTERVAL if rate else inf
        self._begin_check(0)
        if rate:
            store.table.on_moved = self._adjust_row_count

    def _begin_check(self, index: int) -> None:
        """Go to the beginning of the check with this index in `_checks`."""
        self._check_index = index
        self._last_row: Any = None  # the primary key of the last row that was read from this table
        self._file_steps: Iterator[None] | None = None
        self._stop_at = 0  # rows after this one were added while this table was being read
        self._row_count: int | None = 0  # rows that were read and still exist, or None if unknown

    def next_deadline(self) -> float:
        """Return the time at which the next piece is due, on the node's clock."""
        return self._due

    def restart_pass(self) -> None:
        """Start from the first table again, because a snapshot has replaced the tables."""
        self._begin_check(0)

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._db is not None:
            self._db.close()

    def step(self) -> bool:
        """Read a piece if one is due. Returns whether that has ended a pass. Raises `StorageError` if a row is
        damaged."""
        now = self._clock()
        if now < self._due:
            return False
        if self._store.table.leftover:  # each piece would have to skip these rows
            self._due = now + PASS_INTERVAL / 10
            return False
        if self._db is None:
            self._store.file.check_files()  # don't open another file that has taken its place
        if self._check_index == 0 and self._file_steps is None:  # the first check of a pass has not begun
            self._pass_began = now
        self._piece_bytes = 0
        self._piece_deadline = now + PIECE_SECONDS
        with self._store.file.errors("read"):
            try:
                has_ended_pass = self._read_piece()
            except (sqlite3.OperationalError, MemoryError) as error:
                if isinstance(error, sqlite3.Error) and sqlite_code(error) not in _LATER:
                    raise
                has_ended_pass = False  # the failure is temporary, so the next step tries again
        self.bytes += self._piece_bytes
        pause_for_rate = max(self._piece_bytes, 1024) / self._rate
        pause_for_share = (self._clock() - now) / SHARE
        self._due = now + max(pause_for_rate, pause_for_share)
        if has_ended_pass:
            self.passes += 1
            self.ended = now
            self._due = max(self._due, self._pass_began + PASS_INTERVAL)
        return has_ended_pass

    def _read_piece(self) -> bool:
        """Continue the checks for up to `PIECE_BYTES` or `PIECE_SECONDS`. Returns whether the whole file is done."""
        if self._db is None:
            self._db = sqlite3.connect(
                self._store.file.uri, uri=True, isolation_level=None, timeout=0, check_same_thread=False
            )
        self._db.execute("PRAGMA shrink_memory")  # empty the cache, so that the piece is read from the file
        while self._piece_bytes < PIECE_BYTES and self._clock() <= self._piece_deadline:
            if self._checks[self._check_index](self._db):
                self._begin_check((self._check_index + 1) % len(self._checks))
                if self._check_index == 0:
                    return True
        return False

    def _read_rows(self, rows: Generator[Any]) -> tuple[list[Any], bool]:
        """Read rows until the piece is full. Returns the rows, and whether the end of the table was reached."""
        piece: list[Any] = []
        with closing(rows):
            for row in rows:
                piece.append(row)
                self._piece_bytes += ROW_BYTES + sum(len(column) for column in row if isinstance(column, bytes | str))
                if self._piece_bytes >= PIECE_BYTES or self._clock() > self._piece_deadline:
                    return piece, False
        return piece, True

    def _fail_on_mismatch(self, what: str) -> None:
        """Stop the node, and leave a note so that it is not started again."""
        text = f"{what} is not what this node has in memory, though its checksum is right"
        note = f"{self._store.file.name}: {text}. One of the two has changed. {damage_advice(self._directory)}"
        raise self._store.file.broken(text + leave_note(self._directory, note), repairable=False)

    def _adjust_row_count(self, changes: Changes) -> None:
        """Called when changes are written to the tables. A check counts the rows that it reads, to compare their number
        with the metadata. So subtract the rows that it has counted, and that these changes remove."""
        if self._last_row is None or self._row_count is None:
            return
        current_check = self._checks[self._check_index]
        last_row = self._last_row
        if current_check == self._check_state:
            are_most_keys_gone = changes.cleared or len(changes.deleted) > changes.keys // 2
            if are_most_keys_gone:  # starting over is cheaper than correcting the count
                self._begin_check(self._check_index)
            else:
                self._row_count -= sum(position <= last_row for position in changes.removed)
        elif current_check == self._check_sessions:
            ended_sessions = [number for number, session in changes.sessions.items() if session is None]
            self._row_count -= sum(number <= last_row for number in ended_sessions)
        elif current_check == self._check_system_rows and any(name <= last_row for name in changes.system_rows):
            self._row_count = None  # these may be new rows or deleted ones, so this pass can't compare the count

    def _unwritten_rows(self, what: Callable[[Changes], Iterable[Any]]) -> set[Any]:
        """Return the rows that have changes not yet written to the tables. `what` extracts the positions, numbers or
        names of the relevant rows from a `Changes` object."""
        return {each for changes in self._store.table.gathered for each in what(changes)}

    def _check_files(self, db: sqlite3.Connection) -> bool:
        """Continue evicting the database from the system's cache, so that later checks read the disk, and then checking
        the write-ahead log. Returns True when both are done, or False if this step's time is up."""
        if (wal := self._store.file.wal) is None:
            return True
        self._file_steps = self._file_steps or chain(wal.uncache_database(), self._verify_wal(wal))
        return all(self._clock() <= self._piece_deadline for _ in self._file_steps)

    def _verify_wal(self, wal: WriteAheadLog) -> Iterator[None]:
        """Check the write-ahead log in steps. It may be far larger than a small dict, so some passes skip it, in order
        to stay within the read rate."""
        store = self._store
        if self._pass_began < self._wal_due:
            return
        self._wal_due = self._pass_began
        try:
            for size in wal.verify():
                self._wal_due += size / self._rate
                yield
        except (schema.Damage, OSError) as error:
            # The system's cache may still have the intact log. A node that simply stopped would lose those writes.
            if not is_unreadable(error) or not wal.is_intact_in_cache():
                raise
            was_rewritten = store.file.renew_wal()
            if not was_rewritten:
                raise
            finding = error if isinstance(error, schema.Damage) else f"its write-ahead log is unreadable ({error})"
            logger.warning(
                "%s: %s on the disk, and was rewritten from memory. Check the disk", store.file.name, finding
            )

    # -- the tables: each function reads a piece, and returns whether it has reached the end of the table --

    def _check_metadata(self, db: sqlite3.Connection) -> bool:
        rows = list(schema.metadata_rows(db))
        self._piece_bytes += sum(ROW_BYTES + len(data) for _, data in rows)
        if schema.read_metadata(rows).get("applied") != self._store.applied:
            self._fail_on_mismatch("'applied'")
        return True

    def _check_log(self, db: sqlite3.Connection) -> bool:
        """Check that the next log entries have no gap, and equal those in memory. Returns whether the log is
        finished."""
        log = self._store.log
        self._stop_at = self._stop_at or log.durable_index  # entries that are added during the check are left out
        last = min(self._stop_at, log.durable_index)
        last_checked = max(self._last_row or 0, log.start.index)
        stored_rows = log_rows(db, self._store.file.format.number, last_checked + 1, last)
        rows, all_read = self._read_rows(schema.checked(stored_rows, schema.log_crc, "log entry {}"))
        for index, term, command, _ in rows:
            if index != last_checked + 1:
                break  # a gap, which is reported below
            cached = log.remembered(index)
            if cached is not None and (cached.term, cached.command) != (term, command):
                self._fail_on_mismatch(f"log entry {index}")
            last_checked = index
        expected = last if all_read else rows[-1][0]
        if last_checked < expected:
            raise self._store.file.broken(f"log entry {last_checked + 1} is missing")
        self._last_row = last_checked
        return all_read

    def _check_journal(self, db: sqlite3.Connection) -> bool:
        """Check the next records of the journal. They are not decoded, because the node has their content in memory."""
        if not self._store.journal.rows:
            return True
        self._stop_at = self._stop_at or self._store.journal.end  # records that are added meanwhile are left out
        rows, all_read = self._read_rows(journal.records(db, after=self._last_row or 0))
        self._count_rows(rows, all_read, expected=None, what="record")
        return all_read or self._last_row >= self._stop_at

    def _check_state(self, db: sqlite3.Connection) -> bool:
        """Compare the next rows of the state table with the keys in memory, and stop the node if they differ. Returns
        whether the table is finished.

        Memory is ahead of the table, so a difference is allowed if a change that is not written yet explains it.
        """
        applied = self._store.applied
        items = self._machine.items
        self._stop_at = self._stop_at or applied.next_position  # keys that are added during the check are left out
        was_cleared = any(changes.cleared for changes in self._store.table.gathered)
        removed_positions: set[int] | None = None  # looked up only if it is needed
        rows, all_read = self._read_rows(key_rows(db, self._store.journal.overwrites, self._last_row or 0))
        for position, key, value, revision in rows:
            try:
                item = items.get(canonical_key(key))
            except EncodingError:
                item = None  # no key in memory can match this row
            if item is None or item.position != position:  # the row's removal must still be in the buffer
                if removed_positions is None:
                    removed_positions = self._unwritten_rows(lambda changes: changes.removed)
                is_consistent = was_cleared or position in removed_positions
            elif item.revision > applied.revision:  # memory has a newer version
                is_consistent = True
            else:
                is_consistent = (item.revision, item.value, item.key) == (revision, value, key)
            if not is_consistent:
                self._fail_on_mismatch(f"state row {position}, of the key {redacted(brief(key))},")
        self._count_rows(rows, all_read, applied.rows, "key")
        return all_read or self._last_row >= self._stop_at

    def _count_rows(self, rows: list[Any], all_read: bool, expected: int | None, what: str) -> None:
        """Count these rows, and remember the last. At the end of the table, raise an error if the count is wrong."""
        if rows:
            self._last_row = rows[-1][0]
            if self._row_count is not None:
                self._row_count += len(rows)
        if all_read and expected is not None and self._row_count not in (None, expected):
            raise self._store.file.broken(f"it should hold {counted(expected, what)}, but has {self._row_count}")

    def _check_sessions(self, db: sqlite3.Connection) -> bool:
        """Compare the next stored sessions with those in memory. Returns whether the table is finished."""
        sessions = self._machine.sessions
        changed = self._unwritten_rows(lambda changes: changes.sessions)
        rows, all_read = self._read_rows(session_rows(db, self._last_row or 0))
        for number, session in rows:
            if number not in changed and _pack(session) != _pack(sessions.get(number)):
                self._fail_on_mismatch(f"session {number}")
        self._count_rows(rows, all_read, self._store.applied.sessions, "session")
        return all_read

    def _check_system_rows(self, db: sqlite3.Connection) -> bool:
        """Compare the next rows of `kept` with those in memory. Returns whether the table is finished."""
        system_rows = self._machine.system_rows
        changed = self._unwritten_rows(lambda changes: changes.system_rows)
        rows, all_read = self._read_rows(read_system_rows(db, self._store.journal.overwrites, self._last_row or ""))
        for name, data in rows:
            if name not in changed and system_rows.get(name) != data:
                self._fail_on_mismatch(f"the row {name!r} of `kept`")
        self._count_rows(rows, all_read, self._store.applied.system_rows, "system row")
        return all_read


SHRINK_EVERY = 2.0
"""How often the number of free pages is checked, in seconds."""

SHRINK_CHECKS = 10
"""How many recent checks are remembered. While there are writes, the lowest number of free pages in these checks
determines how many pages are removed."""

SHRINK_PAGES = 256
"""At most this many pages are removed from the file in one step. At least this many free pages always stay in
the file."""

BESIDE_WRITES = (0.004, 0.01)
"""The limits for removing pages under write load: the maximum duration of a step in seconds (excluding the final sync),
and the maximum fraction of the thread's time spent on steps."""

IDLE = (0.01, 0.5)
"""The same limits while there are no writes."""

OVERDUE_AFTER = 420.0
"""If pages are still being removed after this many seconds, `OVERDUE` replaces `BESIDE_WRITES` (rule 7)."""

OVERDUE = (0.004, 0.1)
"""The limits for removing pages once that is overdue."""

LEFTOVER = 0.002, 0.25
"""The same limits for deleting leftover rows. That must be faster than the node can add rows."""

LEFTOVER_WHEN_FULL = 0.002, 0.75
"""Replaces `LEFTOVER` while the disk is full, because writes wait for the space."""

MERGE_SHARE = 0.4
"""The maximum fraction of the thread's time that is spent on merging the journal."""


class Shrinker:
    """Deletes leftover rows, merges the journal, and removes free pages from a node's file. Only the node's thread uses
    this class."""

    def __init__(self, store: Store, clock: Callable[[], float]) -> None:
        self._store = store
        self._clock = clock
        self._due = clock() + SHRINK_EVERY
        self._check_at = self._due
        self._merge_at = clock()  # the earliest time for the next step of a merge
        self._free_pages = deque([0], maxlen=SHRINK_CHECKS)  # at each of the most recent checks
        self._surplus_pages = 0  # how many pages to remove
        self._overdue_at = self._due + OVERDUE_AFTER
        self._commits = 0  # how many commits there had been at the last step
        self._forecast = Forecast()
        self._deleting = False  # whether the last step deleted leftover rows
        self._needs_checkpoint = False  # whether pages were removed, so that a checkpoint will shorten the file

    def next_deadline(self) -> float:
        """Return the time at which the next step is due, on the node's clock."""
        due = self._clock() if self._has_new_leftover() else self._due
        return min(due, self._merge_at) if self._store.journal.merge_due else due

    def step(self) -> None:
        """Do the steps that are due. Raises `StorageError` if that fails."""
        self._shrink()
        if self._store.journal.merge_due and (now := self._clock()) >= self._merge_at:
            had_room = self._store.merge_journal(journal.MERGE_ROWS)
            self._merge_at = now + ((self._clock() - now) / MERGE_SHARE if had_room else SHRINK_EVERY)

    def _has_new_leftover(self) -> bool:
        """Whether there are leftover rows whose deletion has not begun yet. Its first step is due at once."""
        return bool(self._store.table.leftover) and not self._deleting

    def _shrink(self) -> None:
        """If a step is due, do a short piece of work, and schedule the next step. Rows that a mass deletion has left
        over are deleted first. Then surplus free pages are removed from the file."""
        now = self._clock()
        if now < self._due and not self._has_new_leftover():
            return
        store = self._store
        is_idle = store.file.commits == self._commits  # nothing was committed since the last step
        if now >= self._check_at:
            self._plan_shrinking(now, is_idle)
        if self._surplus_pages <= 0:
            self._overdue_at = now + OVERDUE_AFTER
        self._deleting = bool(store.table.leftover)
        step_seconds, time_share = self._limits(now, is_idle)

        def is_time_up() -> bool:
            return self._clock() > now + step_seconds

        if self._deleting:
            store.delete_leftover(is_time_up)
        elif self._surplus_pages > 0:
            self._surplus_pages -= store.file.shorten(min(self._surplus_pages, SHRINK_PAGES), is_time_up)
            self._needs_checkpoint = True

        # The file gets shorter only at a checkpoint.
        if self._needs_checkpoint and self._surplus_pages <= 0:
            self._needs_checkpoint = not store.checkpoint()
        self._commits = store.file.commits
        if self._surplus_pages > 0 or self._deleting:  # one more step after the last row, for writes that wait for room
            self._due = now + (self._clock() - now) / time_share
        else:
            self._due = self._check_at

    def _limits(self, now: float, is_idle: bool) -> tuple[float, float]:
        """Return how many seconds this step may take, and which share of the thread's time the steps get."""
        if self._deleting:
            room = self._store.file.space.room
            is_full = room is not None and room <= 0
            return LEFTOVER_WHEN_FULL if is_full else LEFTOVER
        if is_idle:
            return IDLE
        return OVERDUE if now > self._overdue_at else BESIDE_WRITES

    def _plan_shrinking(self, now: float, is_idle: bool) -> None:
        """Measure the free space, warn if the disk is filling up, and decide how many pages to remove."""
        store = self._store
        # An idle node first writes its buffered changes, if that frees pages or lets it store the state's digest.
        if is_idle and self._will_delete_rows():
            store.write_changes()
            if not store.table.leftover:
                store.tidy()
        elif is_idle and store.lacks_digest:
            store.write_changes()

        # Measure the file and the disk. If that is slow, do it less often.
        began = self._clock()
        pages, free_pages = store.file.pages()
        room = store.measure()
        self._check_at = now + throttled_interval(SHRINK_EVERY, self._clock() - began)
        self._free_pages.append(free_pages)
        if room <= 0:
            store.has_room()  # frees space as the next write would, so that the disk isn't reported full too early
        if store.file.space.room is not None and (warning := self._forecast.warning(now, store.file.space.room)):
            logger.warning("%s: %s", store.file.name, warning)

        # Under load, only pages that were free at all recent checks count as unused. Keep a quarter of the used size
        # for new writes, so that the file doesn't shrink and grow in turn.
        unused = free_pages if is_idle else min(self._free_pages)
        pages_to_keep = (pages - free_pages) // 4 + SHRINK_PAGES
        self._surplus_pages = unused - pages_to_keep

    def _will_delete_rows(self) -> bool:
        """Whether writing the latest changes to the state table will delete rows, which frees pages."""
        return any(changes.cleared or changes.removed for changes in self._store.table.gathered)
