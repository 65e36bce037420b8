"""A node's durable state: what is written in one transaction, and in which order.

Rules:

1. `commit` writes all pending changes in a single transaction, and returns once they are on disk. Until then, this node
   doesn't acknowledge a new entry or vote, and doesn't count it towards a majority.
2. The state table lags behind the log. Each transaction that writes changes to the table also stores the index of the
   last log entry that the table then includes. The log keeps an entry at least until the table includes it.
3. If a write fails or a row is damaged, the store raises `StorageError` and writes nothing more. A failed write is
   never retried, because after a failed sync, the operating system may treat pages as written although they are not.
4. If any other exception, such as `KeyboardInterrupt`, interrupts a write, this also counts as a failed write, because
   SQLite may or may not have rolled back the transaction.
5. Values must not fill the disk completely (see `disk_space.RESERVE`). So call `has_room` before proposing a write.
6. If the files are no longer at their path, `commit` raises `FilesLostError`. The owner must then call `rescue`.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from pathlib import Path

import msgspec
from msgspec.structs import replace

from replidict.errors import StorageError
from replidict.machine.commands import raises_level
from replidict.machine.state_machine import LoadedState, StateMachine
from replidict.protocol.discovery_messages import Promises
from replidict.protocol.member_names import MOVING_LEVEL
from replidict.protocol.peer_messages import Acknowledged, Entry
from replidict.runtime.logging_thread import Logger
from replidict.runtime.long_work import keep_alive
from replidict.runtime.operating_system import path_in_url, sqlite_uri
from replidict.storage import atomic_files, disk_space, large_values, log, schema, state_table
from replidict.storage.damage import (
    DISK_ADVICE,
    FAILURES,
    MEMORY_ADVICE,
    damaged,
    describe_error,
    is_damage,
)
from replidict.storage.database import path_of
from replidict.storage.directory import InitialState, write_initial_metadata
from replidict.storage.disk_space import COMMIT_BYTES, NO_ROOM, DiskSpace
from replidict.storage.high_water_mark import HighWaterMark
from replidict.storage.large_values import LargeValues
from replidict.storage.lost_files import OpenFiles
from replidict.storage.schema import FileFormat, level_of, log_crc, put
from replidict.storage.state_table import RANGE_ROWS, ROW_PAGES, Edits, StateTable, load_state
from replidict.storage.write_ahead_log import WriteAheadLog
from replidict.version import LEVEL

logger = Logger(__name__)

CHECKPOINT_PAGES = 128
"""Checkpoint early once this many pages of a large state table have changed. These pages are scattered across the file,
so waiting for a full write-ahead log would make the checkpoint block writes for a long time."""

FLUSH_ROWS = 5_000
"""How many keys of the journal `flush` merges in one transaction."""


class Store:
    """Reads and writes everything that a node stores, through one SQLite connection. Only the node's thread uses this
    class."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        uri: str,
        *,
        log_retain: int,
        mark: HighWaterMark | None = None,
        wal: WriteAheadLog | None = None,
    ) -> None:
        """`connection` is an open connection to `uri` in autocommit mode, for example from `database.connect`. `close`
        closes both the connection and `mark`. Without `wal`, the store runs no checkpoints. See also `attach`.

        Raises `StorageError` if the contents of the file are damaged or contradict each other.
        """
        self.uri = uri if "?" in uri else f"{uri}?mode=ro"
        """The URI with which other connections can open the file for reading."""
        self.name = path_in_url(uri.removeprefix("file://"))
        self.log_retain = log_retain
        # The log keeps all entries after the lowest of these indices. The keys name the tasks that need the entries.
        self.wanted_after: dict[str, int] = {}
        self.kept_after: dict[str, int] = {}
        """Like `wanted_after`, for archives. It is ignored if the log is very large, or the disk is full."""
        self.is_held_back = False
        """Whether the last compaction would have deleted more entries without `kept_after`."""
        self.on_compact: Callable[[], None] = lambda: None
        """Called whenever the store looks for log entries to delete."""
        self.last_commit_entries = 0
        """How many log entries the latest `commit` has written."""
        self.last_commit_bytes = 0
        """The size of those entries."""
        self._preloaded: LoadedState | None = None
        self._db = connection
        self._mark = mark
        self._failed: StorageError | None = None
        self._interrupted = StorageError(f"{self.name}: a write was interrupted. This node has stopped")
        self.term_pending = False
        """Whether the term, the vote or the configuration has changed and is not on disk yet."""
        self._open_files: OpenFiles | None = None
        self.space = DiskSpace(connection, None)
        self.wal = wal
        self._wal_due_in: float = 0
        """How many more bytes may be committed before `_tend_wal` is due."""
        self.commits = 0
        self._tidy_since = -1
        self._log_copied = False
        """Whether `tidy` has copied the whole write-ahead log to the database, so that the next write can reuse the
        log's file from its beginning."""
        with self.errors("read"):
            self._page_bytes: int = connection.execute("PRAGMA page_size").fetchone()[0]
            self.format = FileFormat(connection)
            metadata = schema.read_metadata(schema.metadata_rows(connection))
            optional = {"origin", "recovered", "promises", "joined_at", "journal"}
            if missing := schema.METADATA.keys() - optional - metadata.keys():
                raise self.broken(f"it lacks the facts {sorted(missing)}")
            self.identity: schema.Identity = metadata["identity"]
            self._vote: schema.Vote = metadata["vote"]
            self.applied: schema.Applied = metadata["applied"]
            self.members: schema.Members = metadata["members"]
            """The most recent configuration that is known to be committed."""
            self.pins: schema.Pins = metadata["pins"]
            """Other threads read this, so it is replaced, never changed."""
            self.recovered: schema.Recovered | None = metadata.get("recovered")
            self.joined_at: int = metadata.get("joined_at", 0)
            """How long the log was when this node joined. 0 for a founder, and for a node that joined before 0.5.0."""
            self.promises: Promises | None = metadata.get("promises")
            """None once the node is a member."""
            if (self.promises is None) != bool(self.identity.cluster_id):
                raise self.broken("it must have either a cluster or the fact 'promises'")
            self.needless_damage: str | None = None
            """Describes damage in log entries that this node can do without. `finish_opening` deletes them."""
            self.log, self.committed = self._load_log(metadata["log_start"])
            self.large = LargeValues(connection, self.format, self.log, self.applied.index)
            self.table = StateTable(connection, self.format, self.large)
        self.table.fits = self.space.fits
        self.journal = self.table.journal
        self.journal.keys = self.applied.rows
        self.journal.disk_is_tight = lambda: self.space.nearly_full
        self.record = self.table.gather
        """Call this each time entries have been applied, with the term of the last one and the changes that they made.
        If one of the entries is a configuration, also call `set_members`."""
        self.measure()
        if self._vote.term < self.log.last_term:
            raise self.broken(f"its term {self._vote.term} is below the last log entry's {self.log.last_term}")

        vote = self._vote
        if mark is not None:
            if lost := mark.verify(vote.term, vote.voted_for, vote.cuts, self.log.last_index):
                raise self.broken(lost)
            self.committed = max(self.committed, mark.applied)
        if self.committed > self.log.last_index:
            raise self.broken(f"entry {self.committed} was committed, but the log ends at {self.log.last_index}")

    def attach(self, file: Path, wal: WriteAheadLog, open_files: OpenFiles) -> None:
        """Take charge of a running node's files: run checkpoints, update the mark, keep room on the disk, and notice if
        the files are lost. Raises `StorageError`."""
        self.wal = wal
        self._mark = wal.mark
        self._open_files = open_files
        self.space = DiskSpace(self._db, file)
        self.table.fits = self.space.fits
        self.measure()

    # -- reading --------------------------------------------------------------------------------------------------

    def _load_log(self, start: schema.LogStart) -> tuple[log.CachedLog, int]:
        """The only voter has nobody to get the dict from, so it skips damaged entries that the state table includes."""
        applied = self.applied
        try:
            return log.load_log(self._db, self.format.number, start, applied.index, self._read_log)
        except schema.Damage as error:
            if not self.members.is_only_voter(self.identity) or start.index >= applied.index:
                raise
            self.needless_damage = str(error)
        start = schema.LogStart(applied.index, applied.term)
        return log.load_log(self._db, self.format.number, start, applied.index, self._read_log)

    def _read_log(self, first: int, last: int, max_bytes: int) -> list[Entry]:
        with self.errors("read"):
            return log.read_entries(self._db, self.format.number, first, last, max_bytes)

    def _read_state(self) -> LoadedState:
        self.journal.load()
        return load_state(self._db, self.applied, journal=self.journal.overwrites)

    def preload(self) -> None:
        """Read and check the state in the tables now, and keep it for `load_into`. Raises `StorageError`."""
        with self.errors("read"):
            self._preloaded = self._read_state()

    def load_into(self, machine: StateMachine) -> None:
        """Load the state from the tables into the state machine. Raises `StorageError`."""
        with self.errors("read"):
            state = self._preloaded
            self._preloaded = None
            machine.restore(state or self._read_state())

    # -- what is to be written --------------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        """The current term (figure 2, `currentTerm`)."""
        return self._vote.term

    @property
    def voted_for(self) -> str | None:
        """The address that this node voted for in the current term (figure 2, `votedFor`)."""
        return self._vote.voted_for

    def set_vote(self, term: int, voted_for: str | None) -> None:
        """Set the term and the vote. The next `commit` writes them."""
        if (term, voted_for) != (self._vote.term, self._vote.voted_for):
            assert term >= self._vote.term, "the term never goes back"
            self._vote = schema.Vote(term, voted_for, self._vote.cuts)
            self.term_pending = True

    def set_members(self, members: schema.Members) -> None:
        """Set the configuration, which must be committed. The next `commit` writes it."""
        removed = self.members.known_ids() - members.known_ids()
        self.members = members
        # Forget the ids of removed members, because a node that joins later at the same address has another id.
        listed = {*members.voters, *members.learners}
        self._set_pins(node_ids={name: node_id for name, node_id in self.pins.node_ids.items() if name in listed})
        self._set_pins(
            addresses={node_id: each for node_id, each in self.pins.addresses.items() if node_id not in removed},
            acknowledged={node_id: each for node_id, each in self.pins.acknowledged.items() if node_id not in removed},
        )

    def set_address(self, node_id: str, address: str) -> None:
        """Set the address of another member. The next `commit` writes it."""
        others = {other: each for other, each in self.pins.addresses.items() if other != node_id}
        self._set_pins(addresses={**others, node_id: address})

    def set_acknowledged(self, node_id: str, acknowledged: Acknowledged) -> None:
        """Set what another member is known to have stored. The next `commit` writes it."""
        self._set_pins(acknowledged={**self.pins.acknowledged, node_id: acknowledged})

    def _set_pins(self, **changes: object) -> None:
        self.pins = replace(self.pins, **changes)
        self.term_pending = True

    @property
    def may_move(self) -> bool:
        """Whether the other members will recognize this node at another address. A cluster that this release has
        founded needs a moment to raise its level, and its founders need not wait for that. Neither need a node that has
        joined, but has yet to learn the level. The first node of a restored or recovered cluster need not have run with
        `discover`, because it has no peers."""
        if self.promises is not None:
            return True
        members = self.members
        is_alone = len(members.voters) == 1 and not members.learners
        is_known = (is_alone or members.autopilot is not None) and self.identity.node_id in members.known_ids()
        has_seen_level = 0 < self.joined_at <= self.log.last_index
        return is_known and (self.format.level >= MOVING_LEVEL or not (self.pins.met_older or has_seen_level))

    def move(self, address: str) -> None:
        """Write that this node has another address. An older release would take a moved member for a removed one, so it
        can no longer open the file."""
        identity = replace(self.identity, address=address)
        with self._write(), self._transaction():
            self._put_metadata(identity=identity)
            if self.promises is None:
                self.format.upgrade_to(MOVING_LEVEL)
        self.identity = identity

    def pin(self, address: str, node_id: str) -> str | None:
        """Store the id of the node at an address. Returns an error message if another node was seen there before."""
        known = self.pins.node_ids.get(address)
        if known == node_id:
            return None
        if known is not None:
            return schema.another_node(address, known, node_id)
        self.pins = replace(self.pins, node_ids={**self.pins.node_ids, address: node_id})
        with self._write(), self._transaction():
            self._put_metadata(pins=self.pins)
        return None

    def save_promises(self, promises: Promises) -> None:
        """Write the promises of a node that is not a member yet."""
        with self._write(), self._transaction():
            self._put_metadata(promises=promises)
        self.promises = promises

    def enter(self, identity: schema.Identity, members: schema.Members) -> None:
        """Write that this node has become a member of a cluster."""
        with self._write(), self._transaction():
            self._put_metadata(identity=identity, members=members, joined_at=members.index)
            self._db.execute("DELETE FROM fact WHERE name = 'promises'")
        self.identity = identity
        self.members = members
        self.promises = None
        self.joined_at = members.index

    @property
    def is_empty_founder(self) -> bool:
        """Whether this node was created with `peers=`, still has those members, and has never had a log entry."""
        members = self.members
        has_first_members = members.index == 0 and len(members.voters) > 1
        return has_first_members and members.autopilot is None and self.log.last_index == 0

    @property
    def has_promised_nothing(self) -> bool:
        """Whether this is an empty founder that has never voted, so that no other node counts on it."""
        return self.is_empty_founder and self.term == 0

    def begin_anew(self, address: str, beginning: InitialState) -> None:
        """Write that this node, which has promised nothing, belongs to another cluster."""
        with self._write(), self._transaction():
            write_initial_metadata(self._db, address, beginning)
            metadata = schema.read_metadata(schema.metadata_rows(self._db))
        self.identity = metadata["identity"]
        self.members = metadata["members"]
        self.pins = metadata["pins"]
        self.joined_at = beginning.members.index

    # -- writing --------------------------------------------------------------------------------------------------

    @property
    def pending(self) -> bool:
        """Whether there are changes that must be on disk before messages about them are sent."""
        return self.term_pending or bool(self.log.appended) or self.log.cut_from is not None

    def commit(self, commit_index: int = 0) -> bool:
        """Write all pending changes in one transaction, and return once they are on disk. Returns False if there were
        none. Raises `StorageError`.

        `commit_index` is stored with the new entries. After a restart, the node applies its log up to that index.
        """
        if self._failed is not None:
            raise self._failed
        if not self.pending:
            return False
        if self._open_files is not None:
            self._open_files.check_quickly()
        if self.space.nearly_full:
            with self._write():
                self._commit(commit_index)
        else:
            self._commit(commit_index)
        return True

    def _commit(self, commit_index: int) -> None:
        try:
            db = self._db
            # A single statement is a transaction by itself. That matters because each statement releases the GIL.
            explicit = not self._is_one_insert()
            if explicit:
                db.execute("BEGIN IMMEDIATE")
            if self.log.cut_from is not None:
                db.execute("DELETE FROM log WHERE idx >= ?", (self.log.cut_from,))
                self.large.delete_from(self.log.cut_from)
                self._count_cut()
            if self.log.appended:
                rows = [
                    (e.index, e.term, e.command, commit_index, log_crc(e.index, e.term, e.command, commit_index))
                    for e in self.log.appended
                ]
                put(db, *schema.PUT_LOG, self.large.store_apart(rows) if explicit else rows)
                if self.format.level < LEVEL:
                    self.format.upgrade_for(self.log.appended)
            if self.term_pending:
                self._put_metadata(vote=self._vote, members=self.members, pins=self.pins)
            if explicit:
                db.execute("COMMIT")
            self.commits += 1
            self.last_commit_entries = len(self.log.appended)
            self.last_commit_bytes = self.log.appended_bytes
            # The entries are written twice: to the log, and later to the state table.
            size = COMMIT_BYTES + 2 * self.last_commit_bytes
            self.space.unmeasured -= size
            self._wal_due_in -= size
            if explicit or self._wal_due_in < 0:
                self._tend_wal()
            self.log.written(self.applied.index)
            self.term_pending = False
            if self._mark is not None:
                self._mark.note(self._vote, self.log.durable_index)
        except BaseException as error:
            self._fail("write", error)
            raise

    def _tend_wal(self) -> None:
        self._wal_due_in = inf if self.wal is None else self.wal.after_commit(self._db, self.format.level)

    def _is_one_insert(self) -> bool:
        """Whether `commit` needs only one statement, because nothing but a few small log entries is pending."""
        return (
            not self.term_pending
            and self.log.cut_from is None
            and (self.format.level == LEVEL or not any(raises_level(entry.command) for entry in self.log.appended))
            and len(self.log.appended) <= schema.ONE_STATEMENT
            and self.log.appended_bytes <= large_values.LARGE_BYTES
        )

    def update_table(self) -> None:
        """If enough changes are buffered, write some of them to the state table, and delete log entries that are no
        longer needed. Call this when everything that depends on the last `commit` has been sent. Raises `StorageError`.
        """
        # The table must not move past a configuration entry until `commit` has stored the configuration (see `flush`).
        if self.table.due and not self.pending:
            self._step_table()
            while self.table.bytes_behind > self.table.most_bytes:
                keep_alive()
                self._step_table()

    def _step_table(self) -> None:
        self.space.unmeasured -= COMMIT_BYTES
        with self._write():
            with self._transaction():
                self._move_on(self.table.write_small_step())
                self._compact()
            self.table.written()
        self._finish_edits()
        if self.table.pages_changed >= CHECKPOINT_PAGES:
            self.checkpoint()

    def _count_cut(self) -> None:
        self._vote = msgspec.structs.replace(self._vote, cuts=self._vote.cuts + 1)
        self.term_pending = True

    def note_applied(self, index: int, term_id: str | None = None) -> None:
        """Record in the high-water mark how far this node has applied its log. This is read when the node starts after
        a crash. Raises `StorageError`."""
        if self._mark is not None and index > self._mark.applied:
            try:
                self._mark.note_applied(index, term_id)
            except OSError as error:
                if error.errno not in NO_ROOM:  # a restarted node can also learn the index from the leader
                    self._fail("write its mark", error)

    def flush(self) -> None:
        """Bring the state table up to date, delete its leftover rows, and merge the journal if the disk has room.
        Raises `StorageError`."""
        self.write_changes()
        while self.table.leftover:
            self.delete_leftover(until=lambda: False)
        while self.journal.rows and self.merge_journal(FLUSH_ROWS):
            keep_alive()

    def merge_journal(self, most_rows: int) -> bool:
        """Do one step of merging the journal, which must not be empty. Returns False if the disk has no room for that.
        Raises `StorageError`."""
        row_bytes = ROW_PAGES * self._page_bytes
        rows_that_fit = self.measure() / row_bytes
        least_rows = state_table.PIECE_ROWS
        most_rows = int(min(most_rows, max(rows_that_fit, least_rows)))
        # Ask for room only if even a small step doesn't fit, because `has_room` may delete the history.
        if rows_that_fit < least_rows and not self.has_room(most_rows * row_bytes):
            return False
        with self._write(), self._transaction():
            self.table.pages_changed += self.journal.merge_step(most_rows)
        if self.table.pages_changed >= CHECKPOINT_PAGES or self.space.nearly_full:
            self.checkpoint()
        return True

    def write_changes(self) -> None:
        """Write all buffered changes to the state table. Raises `StorageError`."""
        # If the configuration has changed, write it first. Once the state table includes the log entry of the new
        # configuration, a restarted node no longer looks for it in the log.
        self.commit()
        while self.table.behind:
            keep_alive()
            with self._write():
                with self._transaction():
                    self._move_on(self.table.write_large_step())
                self.table.written()
            self._finish_edits()

    def finish_opening(self) -> None:
        """Do what is left from the last run. Call this after `load_into`, before the first write. Raises
        `StorageError`."""
        self._finish_edits()
        if self.needless_damage is not None:
            with self._write(), self._transaction():
                self._db.execute("DELETE FROM log WHERE idx <= ?", (self.log.start.index,))
                self.large.compact(0, self.log.start.index)
                self._put_metadata(log_start=self.log.start)
            logger.warning(
                "%s: %s. The dict is intact and no longer needs the damaged part of the log, so that was deleted. It "
                "may not be possible to undo earlier changes. Check the disk",
                self.name,
                self.needless_damage,
            )

    def _finish_edits(self) -> None:
        """Make the edits that the state table has only recorded, piece by piece. Raises `StorageError`."""
        if edits := self.table.unfinished:
            with self._write():
                fits = self.table.fits(len(edits) * ROW_PAGES)
                for piece in [edits] if fits else edits.pieces(state_table.PIECE_ROWS):
                    self.checkpoint()
                    with self._transaction():
                        piece.write(self._db)
                self.table.unfinished = Edits()
                self.table.record_edits()

    def delete_leftover(self, until: Callable[[], bool]) -> None:
        """Delete up to `DELETE_AT_ONCE` leftover rows, but stop early when `until` returns True. If the disk is nearly
        full, delete only one piece. Raises `StorageError`."""
        leftover = self.table.leftover
        most = state_table.DELETE_AT_ONCE
        with self._write():
            if not self.table.fits(min(len(leftover), most) * ROW_PAGES):
                most = state_table.PIECE_ROWS
                self.checkpoint()
            with self._transaction():
                deleted = 0
                # Start with the oldest rows. That frees the file's last pages last, so `shorten` finds them quickly.
                for piece in leftover.pieces(RANGE_ROWS):
                    piece = next(piece.pieces(most - deleted))
                    piece.write(self._db)
                    deleted += len(piece)
                    if deleted >= most or until():
                        break
                leftover.drop(deleted)
                if not leftover:
                    self.table.record_edits()

    def skip_revisions(self, machine: StateMachine) -> bool:
        """If this node has just founded a recovered cluster, raise the revision far above all known ones, and return
        True. Call this when the node has applied its whole log.

        This also deletes the whole log, so that each node that joins gets a snapshot. If a new node applied the log
        entries instead, its revisions would differ from this node's.
        """
        recovered = self.recovered
        if recovered is None or recovered.last_index != self.log.last_index or not len(self.log):
            return False
        self.flush()
        revision = schema.later_number(machine.revision)
        with self._write(), self._transaction():
            self._delete_entries(self.log.last_index)
            self._move_on(msgspec.structs.replace(self.applied, revision=revision, digest=b""))
        machine.skip_to(revision)
        return True

    # -- lost files -------------------------------------------------------------------------------------------------

    def check_files(self) -> None:
        """Raise `FilesLostError` if the node's files are no longer at their path (rule 6)."""
        if self._open_files is not None:
            self._open_files.check()

    def rescue(self, commit_index: int) -> None:
        """Move everything into the database file, after the files were lost. If that file still exists somewhere, it is
        then complete without its write-ahead log. Raises `StorageError`."""
        self.space = DiskSpace(self._db, None)
        self.table.fits = self.space.fits
        open_files = self._open_files
        self._open_files = None
        try:
            self.commit(commit_index)
            self.write_changes()
            # Empty the log, so that SQLite won't apply it to another database that has taken this one's place.
            if self.wal is not None:
                with self._write():
                    self.wal.empty(self._db)
        finally:
            self._open_files = open_files

    def copy_to(self, target: Path) -> str:
        """Copy the database to a new file, and return a URI for reading it. Unlike `uri`, this works after the files
        were lost. Raises `sqlite3.Error` or `OSError`."""
        if self._failed is not None:  # the database lacks the latest changes
            raise OSError(str(self._failed))
        with atomic_files.new_database(target) as copy:
            self._db.backup(copy)
        return f"{sqlite_uri(target)}?immutable=1"

    # -- room on the disk -------------------------------------------------------------------------------------------

    def has_room(self, size: int = 0) -> bool:
        """Whether values of `size` bytes can be stored (rule 5). If there is too little space, this first tries to free
        some. Raises `StorageError`."""
        size += self.log.appended_bytes
        if size <= self.space.unmeasured:
            return True
        if self.measure(size) < size and (self.table.behind or self._tidy_since != self.commits):
            self.tidy(self.space.reserve // 2)
            self.measure()
        return self.space.room is None or size <= self.space.room

    def measure(self, needed: int = 0) -> float:
        """Measure the free space on the disk, and return how many bytes of values can still be stored. If that is not
        well above `needed`, other files give way first. Raises `StorageError`."""
        log_reusable = self._log_copied and self._tidy_since == self.commits
        with self.errors("read"):
            return self.space.measure(needed, self.table.bytes_behind, log_reusable=log_reusable)

    def tidy(self, retain_bytes: int | None = None) -> None:
        """Free disk space: flush pending changes to the state table, delete old log entries, and run a checkpoint.
        Leftover rows stay, because deleting them may take long. Raises `StorageError`."""
        self.commit()
        with self._write():
            self.write_changes()
            with self._transaction():
                while self._compact(retain_bytes):
                    pass
            self._log_copied = self.checkpoint()
        self._tidy_since = self.commits

    def compact(self) -> None:
        """Delete old log entries now, instead of at the next step of the state table. Raises `StorageError`."""
        if not self.pending:
            with self._write(), self._transaction():
                self._compact()

    def checkpoint(self) -> bool:
        """Run a checkpoint, which copies the write-ahead log to the database file. The database file grows and shrinks
        only during checkpoints. Returns False if a reader or a full disk prevented a complete copy. Raises
        `StorageError`."""
        self.table.pages_changed = 0
        with self._write():
            return self.wal is None or self.wal.checkpoint(self._db)

    def renew_wal(self) -> bool:
        """Copy the write-ahead log to the database, and begin a new one. Returns False if a reader or a full disk
        prevented that. Raises `StorageError`."""
        self._wal_due_in = 0
        with self._write():
            return self.wal is None or self.wal.renew(self._db)

    def pages(self) -> tuple[int, int]:
        """Return how many pages the database has, and how many are free. Raises `StorageError`."""
        with self.errors("read"):
            return disk_space.count_pages(self._db)[:2]

    def used_bytes(self) -> int:
        """Return how many bytes of the database are in use. Raises `StorageError`."""
        pages, free = self.pages()
        return (pages - free) * self._page_bytes

    def shorten(self, pages: int, until: Callable[[], bool]) -> int:
        """Remove up to `pages` free pages from the database, but stop early when `until` returns True. Returns how many
        were removed. Raises `StorageError`.

        For each page, SQLite searches its freelist, starting with the pages that were freed last. With 200 MiB of free
        pages, that takes between 0.03 and 0.5 ms, depending on the order in which they were freed.
        """
        with self._write(), self._transaction():
            for taken in range(pages):
                if until():
                    return taken
                self._db.execute("PRAGMA incremental_vacuum(1)").fetchall()
        return pages

    def _compact(self, retain_bytes: int | None = None) -> bool:
        """Delete old log entries (Raft, section 7) in the caller's transaction. Returns whether any were deleted.

        An entry is never deleted before the state table includes it, or while `wanted_after` still requires it. About
        `log_retain` entries are kept, or fewer if these take more than `retain_bytes` bytes (None means
        `LOG_RETAIN_BYTES`).
        """
        most_bytes = log.LOG_RETAIN_BYTES if retain_bytes is None else retain_bytes
        excess = self.log.excess(self.log_retain, most_bytes, log.COMPACT_STEP)
        wanted = self.wanted_after.values()
        last = min(self.applied.index, self.log.start.index + excess, self.log.durable_index, *wanted)
        has_room = retain_bytes is None and self.log.bytes <= log.KEEP_BYTES
        kept = min(self.kept_after.values(), default=last) if has_room else last
        self.is_held_back = kept < last
        last = min(kept, last)
        self.on_compact()
        if last > self.log.start.index:
            self._delete_entries(last)
            return True
        return False

    def _delete_entries(self, last: int) -> None:
        """Delete the log entries up to `last` in the caller's transaction."""
        term = self.log.term_at(last)
        assert term is not None
        self._db.execute("DELETE FROM log WHERE idx <= ?", (last,))
        self.large.compact(self.log.start.index + 1, last)
        self.log.compact(last, term)
        self._put_metadata(log_start=self.log.start)

    def _move_on(self, applied: schema.Applied) -> None:
        self.applied = applied
        self.journal.keys = applied.rows
        self._put_metadata(applied=applied)

    def _put_metadata(self, **metadata: object) -> None:
        schema.put_metadata(self._db, metadata)

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Run the block in a transaction. Use this only inside a `_write` block, because it does not roll back."""
        self._db.execute("BEGIN IMMEDIATE")
        yield
        self._db.execute("COMMIT")
        self.commits += 1
        self._tend_wal()

    @contextmanager
    def _write(self, verb: str = "write") -> Iterator[None]:
        """Like `errors`, for a block that writes. If the disk is nearly full, the block gets the ballast's space."""
        with self.errors(verb), self.space.writing():
            yield

    @contextmanager
    def errors(self, verb: str) -> Iterator[None]:
        """Mark the store as permanently failed if this block raises: nothing is written afterwards."""
        if self._failed is not None:
            raise self._failed
        try:
            yield
        except BaseException as error:
            self._fail(verb, error)
            raise

    def _fail(self, verb: str, error: BaseException) -> None:
        """Mark the store as permanently failed, and raise a `StorageError` that describes `error`.

        If `error` is not an `Exception` (for example, `KeyboardInterrupt`), this method returns instead, and the caller
        must re-raise `error`.
        """
        if self._failed is None:
            self._failed = self._interrupted  # set this first: building the real error may run out of memory
            self._failed = self._failure(verb, error)
        if isinstance(error, Exception):
            raise self._failed from error

    def _failure(self, verb: str, error: BaseException) -> StorageError:
        if isinstance(error, schema.Damage):
            return self.broken(str(error))
        if isinstance(error, FAILURES) and is_damage(error):
            return self.broken(f"could not {verb}: {error}")
        cure = MEMORY_ADVICE if isinstance(error, MemoryError) else DISK_ADVICE
        return StorageError(
            f"{self.name}: could not {verb}: {describe_error(error)}. This node has stopped and acknowledges "
            f"nothing more. {cure}"
        )

    def broken(self, what: str, *, repairable: bool = True) -> StorageError:
        """Mark the store as permanently failed because its contents are damaged, and return the error. `what` describes
        the damage."""
        self._failed = damaged(path_of(self.uri), what, repairable=repairable)
        return self._failed

    # -- snapshots --------------------------------------------------------------------------------------------------

    def install(self, snapshot_uri: str) -> None:
        """In one transaction, replace the state and the log with a snapshot (figure 13). The snapshot must already have
        been checked. The new state is on disk when this returns.

        Raises `sqlite3.Error` or `MemoryError` if the snapshot can't be opened; in that case, nothing has changed.
        """
        if self._failed is not None:
            raise self._failed
        self._db.execute("ATTACH ? AS snapshot", (snapshot_uri,))
        with self._write("install a snapshot"):
            self._count_cut()
            with self._transaction():
                applied = self._copy_snapshot()
                self.applied = applied
                self.table.clear()
                self.journal.keys = applied.rows
            self._db.execute("DETACH snapshot")
            self.large.clear()
            self.term_pending = False
            self.log.reset(schema.LogStart(applied.index, applied.term), [], [])
            if self._mark is not None:
                self._mark.note(self._vote, self.log.durable_index)

    def _copy_snapshot(self) -> schema.Applied:
        db = self._db
        theirs = schema.format_of(db, "snapshot")
        self.format.upgrade_to(level_of(theirs))
        for table in ("log", *schema.state_tables(self.format.number)):
            db.execute(f"DELETE FROM {table}")
        for table in schema.state_tables(theirs):
            # For a plain INSERT, SQLite writes a statement journal, so that it can undo just this statement. With OR
            # ROLLBACK, a failure undoes the whole transaction, and no journal is needed.
            db.execute(f"INSERT OR ROLLBACK INTO {table} SELECT * FROM snapshot.{table}")
        metadata = schema.read_metadata(schema.metadata_rows(db, "snapshot"))
        applied: schema.Applied = metadata["applied"]
        if metadata["members"].index >= self.members.index:  # otherwise, this node already knows a later configuration
            self.set_members(metadata["members"])
        self._put_metadata(
            applied=applied,
            members=self.members,
            pins=self.pins,
            log_start=schema.LogStart(applied.index, applied.term),
            vote=self._vote,
        )
        return applied

    def fail(self, failure: StorageError) -> None:
        """Mark the store as permanently failed after the node has stopped in the middle of a step. The pending changes
        may be incomplete, so they must not be written."""
        if self._failed is None:
            self._failed = failure

    def close(self) -> None:
        """Bring the state table up to date, unless the store has failed, and close the file.

        Errors are only logged, because everything that was acknowledged is already on disk.
        """
        try:
            if self._failed is None:
                self.measure()
                self.flush()
                self.checkpoint()  # closing would do this, too, but without the ballast, and would ignore errors
        except StorageError as error:
            logger.warning("%s", error)
        finally:
            if self._failed is not None and self.wal is not None:
                self.wal.must_stay = True
            self._db.close()
            if self._mark is not None:
                self._mark.close()
        if self.space.nearly_full:
            self.space.hold_ballast()  # closing has deleted the write-ahead log

    def abandon(self) -> None:
        """Close the high-water mark in a forked child, which must not touch SQLite's connection."""
        if self._mark is not None:
            self._mark.close()
