"""Opens a node's SQLite file, and checks its write-ahead log."""

from __future__ import annotations

import errno
import os
import sqlite3
import struct
import sys
from array import array
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Literal

from replidict.errors import StorageError
from replidict.runtime.operating_system import allocate, sync
from replidict.storage import atomic_files, ballast, disk_space, schema
from replidict.storage.damage import DAMAGE_ADVICE, DISK_ADVICE, FAILURES, is_damage

# -- wal check --------------------------------------------------------------------------------------------------------
#
# Checks the write-ahead log beside a node's file, and limits its size.
#
# SQLite reads its log up to the first frame with a wrong checksum, and ignores the rest as if it had never been
# written. After a crash, this is correct, because the end of the log may be only half written. But if the log is
# damaged, acknowledged entries and votes would disappear without an error. So the log is checked here before SQLite
# opens it.
#
# The layout of the file (sqlite.org/fileformat2.html, section 4, "The Write-Ahead Log"):
#
# - A header of 32 bytes. It contains a magic number, the format version, the page size, the number of checkpoints, two
#   salts, and a checksum of all these fields. The last bit of the magic number says whether checksums use big-endian
#   words.
# - Frames. Each has a header of 24 bytes, followed by a page of the database. The header contains the page number, the
#   size of the database in pages (or 0 if the frame does not end a transaction), the two salts, and a checksum of this
#   and all earlier frames.
# - After a checkpoint, SQLite writes from the start of the file again, with new salts. It ignores older frames that
#   remain.
#
# Rules:
#
# 1. Each commit is synced before the next one begins, and each run of a node begins with an empty log. So after a crash
#    or a power cut, at most the last transaction is half written ("torn").
# 2. If a bad frame is followed by a frame of a later transaction with the same salts, the bad frame must have been
#    synced before that transaction began. So the log is damaged.
# 3. The header is synced before the first frame is written. So a bad header followed by data means that the log is
#    damaged, unless the whole file is zeros (see `presize`).
# 4. If only the last transaction is damaged, or if the log is truncated or missing, this check can't tell the damage
#    from the effects of a crash. `HighWaterMark` detects these cases.
#
# These rules hold only for `durability="fsync"`. If commits are not synced, a power cut may tear several transactions.
# The file `UNSYNCED` marks such a log, and the check is then skipped.


HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
FRAMES = 1_000
"""SQLite copies the log to the database (a checkpoint) when it has this many frames. A higher limit would mean fewer
checkpoints, but a higher worst-case write latency."""
SPARE_BYTES = 1024 * 1024
"""Extra room in the log for one large transaction, in bytes."""

_MAGIC = 0x377F0682
_VERSION = 3007000
_MASK = 0xFFFFFFFF


def check_wal(file: Path) -> str | None:
    """Return an error message if the write-ahead log of this file is damaged, or None if it is not. Raises `OSError` if
    the log can't be read.

    `file` must not be open in SQLite yet.
    """
    path = Path(f"{file}-wal")
    if not path.exists():
        return None
    with path.open("rb") as wal:
        header = wal.read(HEADER_BYTES)
        if len(header) < HEADER_BYTES:
            return None  # SQLite had not written the whole header yet, so there are no frames
        magic, version, page_bytes, _, *rest = struct.unpack(">8I", header)
        salts, checksum = header[16:24], (rest[2], rest[3])
        swap = (magic & 1 == 1) != (sys.byteorder == "big")
        sane = magic & ~1 == _MAGIC and version == _VERSION and page_bytes in _PAGE_SIZES
        if not sane or _checksum(header[:24], (0, 0), swap) != checksum:
            rest_bytes = wal.read()
            made_of_zeros = not any(header) and not rest_bytes.strip(b"\0")
            return f"the header of {path.name} is damaged" if rest_bytes and not made_of_zeros else None
        frame_bytes = FRAME_HEADER_BYTES + page_bytes
        number = bad = 0
        ended = False  # whether a transaction has ended in the bad frame or after it
        while len(frame := wal.read(frame_bytes)) >= FRAME_HEADER_BYTES:
            number += 1
            if not bad and len(frame) == frame_bytes:
                checksum = _checksum(frame[24:], _checksum(frame[:8], checksum, swap), swap)
                if frame[8:16] == salts and struct.unpack_from(">2I", frame, 16) == checksum:
                    continue
            bad = bad or number
            if frame[8:16] == salts:
                if ended:
                    return (
                        f"{path.name} is damaged in frame {bad}, and transactions that were committed after it can't "
                        "be read"
                    )
                ended = frame[4:8] != bytes(4)
    return None


def log_bytes(page_bytes: int) -> int:
    """Return the normal size of the log, in bytes. The log may grow larger temporarily, for example when a snapshot is
    installed. SQLite truncates it to this size the next time it resets the log."""
    size = FRAMES * (FRAME_HEADER_BYTES + page_bytes) + SPARE_BYTES
    return size + -size % SPARE_BYTES


def presize(file: Path, page_bytes: int, synced: bool) -> None:
    """Give an empty write-ahead log its normal size, unless the disk is full. Raises `OSError`.

    The node can then go on committing if another program suddenly fills the disk. If commits are `synced`, the file is
    really filled with zeros, which makes them faster: syncing a file that has grown takes about twice as long, because
    its new size must be written, too. SQLite ignores the zeros after its last frame.
    """
    with open(f"{file}-wal", "r+b", buffering=0) as wal:
        try:
            if synced:
                for _ in range(0, log_bytes(page_bytes), _ZEROS):
                    wal.write(bytes(_ZEROS))
                os.fsync(wal.fileno())
            else:
                allocate(wal.fileno(), log_bytes(page_bytes))
        except OSError as error:
            wal.truncate(0)
            if error.errno not in _NO_ROOM:
                raise


_ZEROS = 64 * 1024
"""How many bytes `presize` writes at a time. Linux may cache the data of each write as one block of memory. Later, when
SQLite changes a single page of that block, Linux counts the whole block as written (`write_bytes` in /proc). So larger
writes would make that number misleading."""

_NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
_PAGE_SIZES = frozenset(2**exponent for exponent in range(9, 17))


def _checksum(data: bytes, start: tuple[int, int], swap: bool) -> tuple[int, int]:
    """Continue the checksum `start` over `data`, in pairs of 32-bit words, as SQLite does for its write-ahead log
    (section 4.2)."""
    words = array("I", data)
    if swap:
        words.byteswap()
    first, second = start
    pairs = iter(words)
    for one, other in zip(pairs, pairs, strict=True):
        first = (first + one + second) & _MASK
        second = (second + other + first) & _MASK
    return first, second


# -- open database ----------------------------------------------------------------------------------------------------
#
# Opens a node's SQLite file, configures the connection and checks the file.
#
# Rules:
#
# 1. Only one connection writes to the file and checkpoints it. In SQLite up to 3.51.2, two connections that reset the
#    log at the same time can damage the database.
# 2. Each setting is read back. If SQLite has not accepted the journal mode or the sync level, the file is not used.


UNSYNCED = "unsynced"
"""Marker file: a power cut may have torn more than the last transaction of the write-ahead log. It is created with
`durability="process"`, or if the log could not be emptied at startup."""

BUSY_TIMEOUT = 0.1
"""How long a write waits for another program that is reading the file, in seconds. Readers normally don't block writes.
But a reader that finds SQLite's WAL index half written holds the write lock while it rereads the index."""

DYING = 1.0
"""How long to wait for the operating system to close the files of a killed process, in seconds."""


def connect(file: Path, durability: Literal["fsync", "process"]) -> sqlite3.Connection:
    """Open and check a node's file. Returns a connection in autocommit mode. Raises `StorageError`."""
    check_outside(file, synced=durability == "fsync" and not is_unsynced(file.parent))
    with _refusing(file), ExitStack() as unless_whole:
        free, reserve = disk_space.reserve_of(file.parent)
        if free - ballast.size(file.parent) < reserve:
            ballast.release(file.parent)  # even reading needs room for SQLite's index; `Store` takes back the rest
        if Path(f"{file}-wal").exists():
            # The write-ahead log may contain a later format version than the database, so check that, too. The
            # connection is read-only, because closing a writable one would change the file.
            with closing(sqlite3.connect(f"{file.absolute().as_uri()}?mode=ro", uri=True, timeout=DYING)) as reader:
                check_format(schema.format_of(reader), file)
        db = sqlite3.connect(f"{file.absolute().as_uri()}?mode=rw&psow=1", uri=True, isolation_level=None,
                             timeout=DYING, check_same_thread=False)  # fmt: skip
        unless_whole.callback(db.close)
        synchronous = 2 if durability == "fsync" else 1
        pragmas = [("journal_mode", "WAL", "wal"), ("synchronous", synchronous, synchronous)]
        if sys.platform == "darwin":
            pragmas += [("fullfsync", 1, 1), ("checkpoint_fullfsync", 1, 1)]
        for pragma, value, expected in pragmas:
            db.execute(f"PRAGMA {pragma} = {value}")
            (actual,) = db.execute(f"PRAGMA {pragma}").fetchone()
            if actual != expected:
                what = f"{pragma} is {actual!r} instead of {expected!r}: its file system can't keep data safe"
                raise _refusal(file, what)
        # Keep SQLite's statement journals in memory, not in temporary files. They stay small, because the only
        # statements that replace many rows run without a journal (see `Store._copy_snapshot`).
        db.execute("PRAGMA temp_store = MEMORY")
        # Some builds of SQLite overwrite deleted data with zeros by default. With large values, this makes SQLite write
        # one and a half times as much.
        db.execute("PRAGMA secure_delete = OFF")
        check_inside(db, file)
        # Begin with an empty write-ahead log, so that a power cut can tear at most its last transaction. If the log
        # can't be emptied, create the file `UNSYNCED` to record that.
        emptied = _empty_wal(db, file)
        if emptied and _may_shrink_from_now_on(db, file):
            return connect(file, durability)
        (page_bytes,) = db.execute("PRAGMA page_size").fetchone()
        db.execute(f"PRAGMA wal_autocheckpoint = {FRAMES}")
        db.execute(f"PRAGMA journal_size_limit = {log_bytes(page_bytes)}")
        if emptied:
            presize(file, page_bytes, durability == "fsync")
        if durability == "fsync" and emptied:
            atomic_files.remove(file.parent / UNSYNCED)
        else:
            (file.parent / UNSYNCED).touch(mode=0o600)
        sync(file.parent)  # so that the new write-ahead log is still in the directory after a power cut
        db.execute(f"PRAGMA busy_timeout = {round(BUSY_TIMEOUT * 1000)}")
        unless_whole.pop_all()
    return db


def _empty_wal(db: sqlite3.Connection, file: Path) -> bool:
    """Copy the write-ahead log to the database, and empty the log. Returns False if the disk is too full for that. The
    node then continues with the old log, so that keys can be read and deleted. Raises `StorageError` if another program
    is using the file, or `sqlite3.Error` if SQLite fails."""
    try:
        (busy, _, _) = db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_FULL:
            raise
        return False
    if busy:
        raise _refusal(file, "another program is using it")
    return True


def _may_shrink_from_now_on(db: sqlite3.Connection, file: Path) -> bool:
    """If an earlier release created the database without `auto_vacuum`, replace it with a copy that has it and can
    shrink. Returns True if it was replaced; `db` is then closed. Does nothing if the disk has no room for a copy.
    Raises `OSError`."""
    if db.execute("PRAGMA auto_vacuum").fetchone()[0]:
        return False
    copy = file.with_name(f"{file.name}.new")
    atomic_files.remove(copy)  # left behind by a process that was killed
    free, reserve = disk_space.reserve_of(file.parent)
    if free < disk_space.used_bytes(db) + reserve:
        return False
    try:
        atomic_files.make_private(copy)
        db.execute("PRAGMA auto_vacuum = INCREMENTAL")
        try:
            db.execute("VACUUM INTO ?", (str(copy),))
        except sqlite3.OperationalError:
            return False
        sync(copy)
        db.close()  # also removes the empty write-ahead log
        copy.replace(file)
        sync(file.parent)
    finally:
        atomic_files.remove(copy)
    return True


def is_unsynced(node: Path) -> bool:
    """Whether a power cut may have torn more than the last transaction of the write-ahead log in this node's
    directory (see `UNSYNCED`)."""
    return (node / UNSYNCED).exists()


def check_outside(file: Path, *, synced: bool) -> None:
    """Check a node's file without opening it in SQLite, which would change it. Raises `StorageError`.

    `synced`: whether every commit was synced. If not, the write-ahead log can't be checked for damage.
    """
    with _refusing(file):
        with file.open("rb") as raw:
            header = raw.read(100)
        if header[:16] != b"SQLite format 3\0":
            raise _refusal(file, "it is not a SQLite file")
        if synced and (damage := check_wal(file)):
            raise _refusal(file, damage)
        # The format version and the application id were written before the file got its final name. So the file's
        # header contains them, not only the write-ahead log (sqlite.org/fileformat2.html, 1.3).
        version, _, application_id = struct.unpack_from(">3I", header.ljust(100, b"\0"), 60)
        if application_id != schema.APPLICATION_ID:
            raise _refusal(file, "it is a SQLite file of another program")
        check_format(version, file)


def check_format(version: int, file: Path) -> None:
    """Raise `StorageError` if this release can't read a file of this format."""
    if version > schema.LATEST:
        newer = (
            f"a newer release of replidict wrote it (format {version}, known: up to {schema.LATEST}). Nothing was "
            "changed: upgrade replidict, and open it again"
        )
        raise _refusal(file, newer)
    if version < schema.FIRST:
        raise _refusal(file, f"its format number is {version}, which no release wrote")


def check_inside(db: sqlite3.Connection, file: Path) -> None:
    """Check a node's file with SQLite's own integrity checks. Raises `StorageError` if it is damaged."""
    with _refusing(file):
        # `quick_check` does not compare indexes with their tables. So the tables with an index, which are small, are
        # checked in full.
        indexed = ["fact", *(["large_state"] if schema.has_large(schema.format_of(db)) else [])]
        for check in ("quick_check(1)", *(f"integrity_check({table})" for table in indexed)):
            (verdict,) = db.execute(f"PRAGMA {check}").fetchone()
            if verdict != "ok":
                raise _refusal(file, f"it is damaged: {verdict}")


@contextmanager
def _refusing(file: Path) -> Iterator[None]:
    try:
        yield
    except FAILURES as error:
        if is_damage(error):
            raise _refusal(file, f"can't be opened: {error}") from error
        raise StorageError(f"{file}: can't be opened: {error}. {DISK_ADVICE}") from error


def _refusal(file: Path, what: str) -> StorageError:
    return StorageError(f"{file}: {what}. This node will not use it. If the file is damaged: {DAMAGE_ADVICE}")
