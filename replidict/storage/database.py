"""Opens a node's SQLite file, configures the connection and checks the file.

Rules:

1. Only one connection writes to the file and checkpoints it. In SQLite up to 3.51.2, two connections that reset the
   log at the same time can damage the database.
2. Each setting is read back. If SQLite has not accepted the journal mode or the sync level, the file is not used.
"""

import sqlite3
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Literal, override

from replidict.errors import StorageError
from replidict.runtime.files import exists
from replidict.runtime.logging_thread import Logger
from replidict.runtime.operating_system import FSYNC_STOPS_IN_CACHE, sqlite_uri, sync
from replidict.signals import reraise_if_from_signal
from replidict.storage import atomic_files, disk_space, high_water_mark, schema
from replidict.storage.damage import FAILURES, FULL_ADVICE, damaged, file_advice, is_damage, is_unreadable, sqlite_code
from replidict.storage.high_water_mark import WRITE_MARK
from replidict.storage.migrations import convert_to_auto_vacuum
from replidict.storage.write_ahead_log import (
    WriteAheadLog,
    check_wal,
    expected_size,
    forget_size,
    index_lock,
    log_bytes,
    presize,
    wal_of,
)

logger = Logger(__name__)

UNSYNCED = "unsynced"
"""Marker file: a power cut may have torn more than the last transaction of the write-ahead log. It is created with
`durability="process"`, or if the log could not be emptied at startup."""

BUSY_TIMEOUT = 0.1
"""How long a write waits for another program that is reading the file, in seconds. Readers normally don't block writes.
But a reader that finds SQLite's WAL index half written holds the write lock while it rereads the index."""

KILLED_PROCESS_TIMEOUT = 1.0
"""How long to wait for the operating system to close the files of a killed process, in seconds."""


class NodeConnection(sqlite3.Connection):
    """The connection that writes a node's file. SQLite copies and deletes the write-ahead log when its last connection
    closes, so this class prepares for that, or prevents it."""

    file: Path
    wal: WriteAheadLog | None = None
    """None until `connect` has finished, and after `close`."""

    def keep_wal(self, is_kept: bool) -> None:
        """Choose whether closing leaves the database and the write-ahead log as they are."""
        self.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, is_kept)

    @override
    def close(self) -> None:
        """Close the connection. SQLite then checkpoints and deletes the write-ahead log, unless a failure requires that
        log to stay for the next start."""
        wal = self.wal
        self.wal = None
        with ExitStack() as afterwards:
            if wal is not None:
                afterwards.callback(wal.close)
                try:
                    wal.release()  # records in the high-water mark that the log may now disappear
                except OSError as error:
                    wal.must_stay = True
                    logger.warning("%s: could not %s: %s. %s", self.file, WRITE_MARK, error, file_advice())
                self.keep_wal(wal.must_stay)
            super().close()

    def __del__(self) -> None:
        if self.wal is not None and self.wal.is_open:  # it is not open in a forked child
            self.close()


def connect(
    file: Path,
    durability: Literal["fsync", "process"],
    before_checkpoint: Callable[[sqlite3.Connection], None] = lambda db: None,
) -> NodeConnection:
    """Open and check a node's file. Returns a connection in autocommit mode. Raises `StorageError`.

    If the last run has left a write-ahead log, `before_checkpoint` can check more before that is copied to the
    database. If it raises an error, both files stay as they were.
    """
    # Release 0.1.0 didn't create `UNSYNCED`, but only a node that syncs its commits creates a mark.
    has_synced = durability == "fsync" or exists(file.with_name(high_water_mark.NAME))
    check_outside(file, synced=has_synced and not is_unsynced(file.parent))
    with index_lock(file), refusing(file), ExitStack() as on_failure:
        _make_room_to_open(file.parent)
        has_wal = exists(wal_of(file))
        db = sqlite3.connect(
            f"{sqlite_uri(file)}?mode=rw&psow=1",
            uri=True,
            isolation_level=None,
            timeout=KILLED_PROCESS_TIMEOUT,
            check_same_thread=False,
            factory=NodeConnection,
        )
        db.file = file
        on_failure.callback(db.close)
        if has_wal:
            db.keep_wal(True)  # if a check fails, closing must not run a checkpoint
            check_format(schema.format_of(db), file)  # the log may contain a later format than the database
        _configure(db, file, durability)
        check_inside(db, file)
        if has_wal:
            before_checkpoint(db)

        # Begin with an empty write-ahead log, so that a power cut can tear at most its last transaction.
        forget_size(file)
        is_wal_empty = _empty_wal(db, file)
        db.keep_wal(False)
        if is_wal_empty and convert_to_auto_vacuum(db, file):
            return connect(file, durability)  # the file was replaced, and `db` is closed
        _take_charge_of_wal(db, synced=durability == "fsync", is_empty=is_wal_empty, had_frames=has_wal)
        db.execute(f"PRAGMA busy_timeout = {round(BUSY_TIMEOUT * 1000)}")
        on_failure.pop_all()
    return db


def _make_room_to_open(directory: Path) -> None:
    """Give up the reserved space if the disk is nearly full, because even reading needs room for SQLite's index."""
    free, reserve = disk_space.reserve_of(directory)
    if free - disk_space.ballast_size(directory) < reserve:
        disk_space.release_ballast(directory)


def _configure(db: sqlite3.Connection, file: Path, durability: Literal["fsync", "process"]) -> None:
    """Apply the settings. Raises `StorageError` if SQLite doesn't accept one that durability depends on."""
    synchronous = 2 if durability == "fsync" else 1  # FULL or NORMAL
    pragmas = [("journal_mode", "WAL", "wal"), ("synchronous", synchronous, synchronous)]
    if FSYNC_STOPS_IN_CACHE:
        # Checkpoints only need their writes kept in order. For commits, see `WriteAheadLog.finish_commit`.
        pragmas.append(("checkpoint_fullfsync", 1, 1))
    for pragma, value, expected in pragmas:
        db.execute(f"PRAGMA {pragma} = {value}")
        (actual,) = db.execute(f"PRAGMA {pragma}").fetchone()
        if actual != expected:
            what = f"{pragma} is {actual!r} instead of {expected!r}: its file system can't keep data safe"
            raise StorageError(f"{file}: {what}. Move the directory to a local disk")
    # Keep SQLite's statement journals in memory, not in temporary files. They stay small, because the only
    # statements that replace many rows run without a journal (see `Store._copy_snapshot`).
    db.execute("PRAGMA temp_store = MEMORY")
    # Some builds of SQLite overwrite deleted data with zeros by default. With large values, this makes SQLite write
    # one and a half times as much.
    db.execute("PRAGMA secure_delete = OFF")


def _take_charge_of_wal(db: NodeConnection, *, synced: bool, is_empty: bool, had_frames: bool) -> None:
    """Set `db.wal`, through which the node runs its own checkpoints. Unless the write-ahead log begins empty and every
    commit will be synced, create the file `UNSYNCED`."""
    file = db.file
    (page_bytes,) = db.execute("PRAGMA page_size").fetchone()
    db.execute("PRAGMA wal_autocheckpoint = 0")
    db.execute(f"PRAGMA journal_size_limit = {log_bytes(page_bytes)}")
    if is_empty:
        presize(file, page_bytes, sync_first=had_frames and synced)
    if synced and is_empty:
        atomic_files.remove(file.parent / UNSYNCED)
    else:
        (file.parent / UNSYNCED).touch(mode=0o600)
    db.wal = WriteAheadLog(db, file, page_bytes, synced=synced)
    db.wal.was_left_behind = had_frames
    sync(file.parent)  # so that a new write-ahead log and mark are still in the directory after a power cut


def _empty_wal(db: sqlite3.Connection, file: Path) -> bool:
    """Copy the write-ahead log to the database, and empty the log. Returns False if the disk is too full for that. The
    node then continues with the old log, so that keys can be read and deleted. Raises `StorageError` if another program
    is using the file, or `sqlite3.Error` if SQLite fails."""
    try:
        (busy, _, _) = db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
    except sqlite3.OperationalError as error:
        if sqlite_code(error) != sqlite3.SQLITE_FULL:
            raise
        return False
    if busy:
        raise StorageError(f"{file}: another program is using it. Close that program, and open the node again")
    return True


def is_unsynced(node: Path) -> bool:
    """Whether a power cut may have torn more than the last transaction of the write-ahead log in this node's
    directory (see `UNSYNCED`)."""
    return exists(node / UNSYNCED)


def check_outside(file: Path, *, synced: bool) -> None:
    """Check a node's file without opening it in SQLite, which would change it. Raises `StorageError`.

    `synced`: whether every commit was synced. If not, the write-ahead log can't be checked for damage.

    The file's node must not be running in this process, because closing the file drops SQLite's locks on it.
    """
    with refusing(file, is_unreadable):
        with file.open("rb") as raw:
            header = raw.read(100)
        if header[:16] != b"SQLite format 3\0":
            raise damaged(file, "it is not a SQLite file")
        # The format version and the application id were written before the file got its final name. So the file's
        # header contains them, not only the write-ahead log (sqlite.org/fileformat2.html, 1.3).
        version, _, application_id = struct.unpack_from(">3I", header.ljust(100, b"\0"), 60)
        if application_id != schema.APPLICATION_ID:
            raise damaged(file, "it is a SQLite file of another program")
        check_format(version, file)
        check_log(file, synced=synced)


def check_log(file: Path, *, synced: bool) -> None:
    """Raise `DamagedStorageError` if the write-ahead log of a node's file is damaged or lost. Raises `OSError`."""
    if damage := check_wal(file, expected_size(file), synced=synced):
        raise damaged(file, damage)


def check_format(version: int, file: Path) -> None:
    """Raise `StorageError` if this release can't read a file of this format."""
    if version > schema.LATEST:
        newer = (
            f"a newer release of replidict wrote it (format {version}, known: up to {schema.LATEST}). Nothing was "
            "changed: upgrade replidict, and open it again"
        )
        raise StorageError(f"{file}: {newer}")
    if version < schema.FIRST:
        raise damaged(file, f"its format number is {version}, which no release wrote")


def check_inside(db: sqlite3.Connection, file: Path) -> None:
    """Check a node's file with SQLite's own integrity checks. Raises `StorageError` if it is damaged."""
    with refusing(file):
        # `quick_check` does not compare indexes with their tables. So the tables with an index, which are small, are
        # checked in full.
        checks = ["quick_check(1)", "integrity_check(fact)"]
        if schema.has_large(schema.format_of(db)):
            checks.append("integrity_check(large_state)")
        for check in checks:
            (verdict,) = db.execute(f"PRAGMA {check}").fetchone()
            if verdict != "ok":
                raise damaged(file, f"SQLite finds it damaged: {verdict}")


@contextmanager
def refusing(file: Path, means_damage: Callable[[BaseException], bool] = is_damage) -> Iterator[None]:
    """Turn the errors of a block that opens a node's file into a `StorageError` with the right advice. A block that
    only reads passes `is_unreadable`."""
    try:
        yield
    except FAILURES as error:
        reraise_if_from_signal()
        if means_damage(error):
            raise damaged(file, f"can't be opened: {error}") from error
        raise StorageError(f"{file}: can't be opened: {error}. {_advice(file.parent)}") from error


def _advice(directory: Path) -> str:
    """Return what to do about a file that can't be opened. SQLite may call a full disk an I/O error."""
    with suppress(OSError):
        free, _ = disk_space.reserve_of(directory)
        if free == 0:
            return FULL_ADVICE
    return file_advice()
