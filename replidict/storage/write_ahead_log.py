"""The write-ahead log beside a node's file: how it is checked, read, and copied to the database.

SQLite reads its log up to the first frame with a wrong checksum, and ignores the rest as if it had never been
written. After a crash, this is correct, because the end of the log may be only half written. But if the log is
damaged, acknowledged entries and votes would disappear without an error. So the log is checked here before SQLite
opens it.

The layout of the file (sqlite.org/fileformat2.html, section 4, "The Write-Ahead Log"):

- A header of 32 bytes. It contains a magic number, the format version, the page size, the number of checkpoints, two
  salts, and a checksum of all these fields. The last bit of the magic number says whether checksums use big-endian
  words.
- Frames. Each has a header of 24 bytes, followed by a page of the database. The header contains the page number, the
  size of the database in pages (or 0 if the frame does not end a transaction), the two salts, and a checksum of this
  and all earlier frames.
- After a checkpoint, SQLite writes from the start of the file again, with new salts. It ignores older frames that
  remain.

Rules:

1. Each commit is synced before the next one begins, and each run of a node begins with an empty log. So after a crash
   or a power cut, at most the last transaction is half written ("torn").
2. If a bad frame is followed by a frame of a later transaction with the same salts, the bad frame must have been
   synced before that transaction began. So the log is damaged.
3. The header is synced before the first frame is written. So a bad header followed by data means that the log is
   damaged, unless the whole file is zeros (see `presize`).
4. The log's size is synced to the mark before the first commit in it is acknowledged. A log that is then missing,
   shorter or without a header is damaged. The record is cleared before the log shrinks or is closed. Another SQLite
   program may copy the log, and delete or truncate it. The database then has entries that the node never copied.
   From a checkpoint until the next new entry, there are no such entries. So during that time, each vote and each change
   of the log's end is synced to the mark, and the mark alone decides whether a missing or empty log held anything.
5. Damage that leaves no trace of a later transaction looks like a torn write. Only `HighWaterMark` can detect it.
6. The node runs every checkpoint itself, because SQLite ignores the errors of its automatic ones. After an error, the
   log stays, so that the next start copies all of it again.

Rules 1 to 5 hold only for `durability="fsync"`. If commits are not synced, a power cut may tear several transactions.
The file `database.UNSYNCED` marks such a log, and the check is then skipped.
"""

import os
import shutil
import sqlite3
import struct
import sys
import tempfile
import threading
import zlib
from array import array
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from io import FileIO
from pathlib import Path
from typing import BinaryIO, Literal

from replidict.errors import InUseError, StorageError
from replidict.runtime.files import exists
from replidict.runtime.fork_hooks import in_forked_child, open_closed_in_child
from replidict.runtime.long_work import keep_alive
from replidict.runtime.operating_system import (
    FSYNC_STOPS_IN_CACHE,
    OPEN_FILES_STAY,
    allocate,
    drop_cached,
    read_at,
    read_from_disk,
    share_range,
    sqlite_uri,
    sync_descriptor,
    write_at,
)
from replidict.signals import ignoring
from replidict.storage import atomic_files, high_water_mark, schema
from replidict.storage.damage import is_io_error, sqlite_code
from replidict.storage.directory_lock import is_locked, keeping_nodes_out
from replidict.storage.disk_space import NO_ROOM
from replidict.storage.high_water_mark import EXACT, HighWaterMark, read_mark

HEADER_BYTES = 32
"""The size of the header of SQLite's write-ahead log."""

FRAME_HEADER_BYTES = 24
"""The size of the header that precedes each page in that log."""

FRAMES = 1_000
"""A node copies the log to the database (a checkpoint) when it has this many frames. A higher limit would mean fewer
checkpoints, but a higher worst-case write latency."""
SPARE_BYTES = 1024 * 1024
"""Extra room in the log for one large transaction, in bytes."""

LOOK_EVERY = 256 * 1024
"""A node counts the frames again after it has written about this many bytes, so most commits need no system call."""

_SECTOR = 512  # a disk writes at least this many bytes atomically
_MAGIC = 0x377F0682
_VERSION = 3007000
_MASK = 0xFFFFFFFF


def wal_of(file: Path) -> Path:
    """Return the path of a database's write-ahead log."""
    return Path(f"{file}-wal")


def size_of(file: Path) -> int:
    """Return the size of a file, or 0 if it is missing. Raises `OSError`."""
    try:
        return file.stat().st_size
    except FileNotFoundError:
        return 0


def immutable_uri(file: Path) -> str:
    """Return a URI with which SQLite reads only this file. It takes no lock, and touches nothing beside the file."""
    return f"{sqlite_uri(file)}?mode=ro&immutable=1"


def check_wal(file: Path, recorded_bytes: int = 0, *, synced: bool = True) -> str | None:
    """Return an error message if the write-ahead log of this file is damaged, or None if it is not. Raises `OSError` if
    the log can't be read.

    `recorded_bytes` is its size according to the high-water mark. Frames are checked only if they were `synced`.
    """
    path = wal_of(file)
    try:
        wal = path.open("rb")
    except FileNotFoundError:
        return f"{path.name} is missing, and it held the latest writes" if recorded_bytes else None
    with wal:
        size = os.fstat(wal.fileno()).st_size
        if size < recorded_bytes:
            return f"{path.name} was cut off: it has {size} of its {recorded_bytes} bytes"
        has_synced_header = synced or recorded_bytes > 0
        if size <= HEADER_BYTES or not has_synced_header:
            return None
        header = wal.read(HEADER_BYTES)
        chain = _Chain(header)
        if not chain.has_header:
            if not recorded_bytes and _is_zeros(header) and _is_zeros(wal.read()):
                return None  # `presize` has made it, and nothing was committed since
            return f"the header of {path.name} is damaged"
        if synced and (bad_frame := _damaged_frame(wal, chain)):
            consequence = "transactions that were committed after it can't be read"
            return f"{path.name} is damaged in frame {bad_frame}, and {consequence}"
    return None


def _is_zeros(data: bytes) -> bool:
    return not data.strip(b"\0")


class _Chain:
    """Verifies the frames of a log, in order. Each checksum continues the one that is stored before it."""

    def __init__(self, header: bytes) -> None:
        """Parse the 32-byte header of a write-ahead log. Its checksum begins the chain that each frame continues."""
        header = header.ljust(HEADER_BYTES, b"\0")
        magic, version, page_bytes = struct.unpack_from(">3I", header)
        self.salts = header[16:24]
        self.frame_bytes = FRAME_HEADER_BYTES + page_bytes
        self._swap = (magic & 1 == 1) != (sys.byteorder == "big")
        self._stored = struct.unpack_from(">2I", header, 24)
        is_sane = magic & ~1 == _MAGIC and version == _VERSION and page_bytes in _PAGE_SIZES
        self.has_header = is_sane and _checksum(header[:24], (0, 0), self._swap) == self._stored

    def verify(self, frame: bytes) -> bool:
        """Whether the checksum of the next frame is right. It covers everything but the salts."""
        if len(frame) != self.frame_bytes:
            return False
        before = self._stored
        self.skip(frame)
        return _checksum(frame[:8] + frame[24:], before, self._swap) == self._stored

    def skip(self, frame: bytes) -> None:
        """Continue after this frame."""
        self._stored = struct.unpack_from(">2I", frame, 16)


def _damaged_frame(wal: BinaryIO, chain: _Chain) -> int:
    """Return the number of the first bad frame if a later transaction follows it, or else 0. A crash can tear only the
    last transaction, so such a frame was damaged after it had been synced."""
    number = 0
    first_bad = 0
    has_commit_since_bad = False  # whether a transaction has ended in the bad frame or after it
    while len(frame := wal.read(chain.frame_bytes)) >= FRAME_HEADER_BYTES:
        number += 1
        is_current = frame[8:16] == chain.salts  # otherwise it is left from before the last checkpoint
        if first_bad and not is_current:
            continue
        if has_commit_since_bad:  # so this frame belongs to a later transaction
            return first_bad
        has_right_checksum = chain.verify(frame)
        if not first_bad:
            if is_current and has_right_checksum:
                continue
            first_bad = number
        # Find out whether this frame ends a transaction, if its first two fields can be trusted. The salts vouch for
        # them, unless a sector begins in between (at byte 8): the fields may then be those of an older frame.
        is_split = (wal.tell() - len(frame) + 8) % _SECTOR == 0
        if has_right_checksum or (is_current and not is_split):
            has_commit_since_bad = any(frame[4:8])  # only a commit's last frame has the database's size here
    return 0


def expected_size(file: Path) -> int:
    """Return the minimum size that a database's write-ahead log must have, according to the high-water mark. Returns 0
    if the log may be missing, because another SQLite program may have checkpointed and deleted it. Raises `OSError`."""
    mark = read_mark(file.parent)
    if mark is None:
        return 0
    size = size_of(wal_of(file))
    # `EXACT` means that the mark has the node's latest vote and last index. Comparing the database with those reveals
    # any loss, so an empty log is acceptable, unless a power cut has torn that part of the mark.
    if mark.copied_index == EXACT:
        return 0 if mark.has_slot_of_wal and not size else mark.wal_bytes
    if size < mark.wal_bytes:
        uri = immutable_uri(file)
        # If the database can't be read, the log counts as lost.
        with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True)) as db:
            if _last_index(db) > mark.copied_index:  # the node has not copied these entries, so another program has
                return 0
    return mark.wal_bytes


def _last_index(db: sqlite3.Connection) -> int:
    return int(db.execute("SELECT coalesce(max(idx), 0) FROM log").fetchone()[0])


def forget_size(file: Path) -> None:
    """Clear the recorded size of a log that no node has open. Raises `OSError`."""
    old_mark = read_mark(file.parent)
    if old_mark is not None and old_mark.wal_bytes:
        with closing(HighWaterMark(file.with_name(high_water_mark.NAME))) as mark:
            mark.note_wal(0)


def log_bytes(page_bytes: int) -> int:
    """Return the normal size of the log, in bytes. The log may grow larger temporarily, for example when a snapshot is
    installed. SQLite truncates it to this size the next time it resets the log."""
    size = FRAMES * (FRAME_HEADER_BYTES + page_bytes) + SPARE_BYTES
    return size + -size % SPARE_BYTES  # rounded up to a multiple of `SPARE_BYTES`


def presize(file: Path, page_bytes: int, *, sync_first: bool) -> None:
    """Give an empty write-ahead log its normal size, unless the disk is full. Raises `OSError`.

    The node can then go on committing if another program suddenly fills the disk. SQLite ignores the zeros after its
    last frame, and the first commit syncs the size. Pass `sync_first` if the log has had frames and commits are synced.
    Otherwise a power cut could leave a mix of zeros and those frames.
    """
    with open(wal_of(file), "r+b", buffering=0) as wal:
        try:
            if sync_first:
                sync_descriptor(wal.fileno())
            allocate(wal.fileno(), log_bytes(page_bytes))
        except OSError as error:
            wal.truncate(0)
            if error.errno not in NO_ROOM:
                raise


_ZEROS = 64 * 1024
"""How many zeros are written at a time. Linux may cache the data of each write as one block of memory. Later, when
SQLite changes a single page of that block, Linux counts the whole block as written (`write_bytes` in /proc). So larger
writes would make that number misleading."""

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


# -- reading a node's file --------------------------------------------------------------------------------------------
#
# Even a read-only connection changes a directory. SQLite creates a log and its index (`-shm`), rebuilds an index that
# no process uses, and deletes the log if the database is empty.

_BLOCK = 4096  # how much of a file is skipped after a read error

READERS_WITHIN = 10.0
"""How long opening a node waits for the readers of this process, in seconds."""

_index_locks: dict[str, threading.RLock] = {}
in_forked_child(_index_locks.clear)


def index_lock(file: Path) -> threading.RLock:
    """Return the lock that a thread holds while it opens a node's file, and while it reads that of a killed node.

    All connections of a process share the index that the first one has opened. That of such a reader is read-only, or
    is removed afterwards, so no other connection may get it.
    """
    return _index_locks.setdefault(os.path.realpath(file), threading.RLock())


def await_readers(file: Path) -> None:
    """Wait until no thread of this process reads the file as that of a killed node, or raise `InUseError`. Once the
    caller has locked the directory, no such reader can begin."""
    lock = index_lock(file)
    if not lock.acquire(timeout=READERS_WITHIN):
        raise InUseError(
            f"{file.parent}: another thread of this process has been reading this directory for {READERS_WITHIN:g} s, "
            "for instance to restore from it. Open the dict when that thread has finished"
        )
    lock.release()


@contextmanager
def reading_database(file: Path, *, has_lock: bool = False) -> Iterator[sqlite3.Connection]:
    """Open a node's file in autocommit mode, and leave its directory as it is. The node may be running, unless the
    caller `has_lock`. Raises `StorageError`, `OSError` or `sqlite3.Error`."""
    with ExitStack() as holding_lock, ExitStack() as cleanup:
        # A connection may build a private index of the write-ahead log, which no other connection of this process must
        # share. This lock is released as soon as it is clear that there will be no such index.
        holding_lock.enter_context(index_lock(file))
        if size_of(file) < _SECTOR or not exists(wal_of(file)):  # there is no write-ahead log to consider
            uri = immutable_uri(file)
        elif not has_lock and is_locked(file.parent):  # the node is running, so share its index
            uri = f"{sqlite_uri(file)}?mode=ro"
            holding_lock.close()
        else:
            uri = _uri_after_crash(file, cleanup, has_lock=has_lock)
        # SQLite doesn't lock an immutable file, so check afterwards that no node has changed it.
        if uri == immutable_uri(file):
            holding_lock.close()
            cleanup.enter_context(_unchanged(file))
        with closing(sqlite3.connect(uri, uri=True, isolation_level=None)) as db:
            yield db


@contextmanager
def _unchanged(file: Path) -> Iterator[None]:
    """Raise `StorageError` if a node has started and written its file during the block, which may then have read a mix
    of old and new pages. As for a file that has vanished, the cause is a `FileNotFoundError`."""
    before = file.stat()

    def check() -> None:
        now = file.stat()
        if (now.st_mtime_ns, now.st_size) != (before.st_mtime_ns, before.st_size):
            raise StorageError(f"{file} has changed while it was read. Try again") from FileNotFoundError(file)

    try:
        yield
    except Exception:  # mixed pages can cause any error, so report the change instead if there was one
        check()
        raise
    check()


def _uri_after_crash(file: Path, cleanup: ExitStack, *, has_lock: bool) -> str:
    """Return a URI for a file that has a log, but no running node. `cleanup` removes any temporary files."""
    try:
        with wal_of(file).open("rb") as wal:
            if not _Chain(wal.read(HEADER_BYTES)).has_header:  # SQLite would ignore all frames
                return immutable_uri(file)
            _check_readable(wal)
    except FileNotFoundError:  # the node has just closed
        return immutable_uri(file)
    except OSError as error:
        if not is_io_error(error):
            raise
        return _uri_of_copy(file, cleanup)  # SQLite would fail, instead of reading the frames before the bad block
    return _uri_with_index(file, cleanup, has_lock=has_lock)


def _uri_with_index(file: Path, cleanup: ExitStack, *, has_lock: bool) -> str:
    """Return a URI with which SQLite reads the file and its log. It needs an index for that, but must neither change an
    existing one, nor leave a new one behind."""
    uri = f"{sqlite_uri(file)}?mode=ro"
    index = Path(f"{file}-shm")
    if exists(index, follow_symlinks=False):
        uri += "&readonly_shm=1"  # SQLite then builds an index in memory
    else:
        cleanup.callback(atomic_files.remove if has_lock else _remove_unless_used, index)
    try:
        with closing(sqlite3.connect(uri, uri=True)) as db:
            db.execute("PRAGMA schema_version").fetchone()  # a first read makes SQLite open the log and its index
    except sqlite3.OperationalError as error:
        if not has_lock and sqlite_code(error) not in (sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY):
            raise  # a node may have started, so a copy would be torn
        return _uri_of_copy(file, cleanup)  # SQLite can't create the index here
    return uri


def _check_readable(file: BinaryIO) -> None:
    """Read to the end of a file, only to raise `OSError` if the disk can't read a block."""
    while file.read(SPARE_BYTES):
        pass


def _remove_unless_used(index: Path) -> None:
    with suppress(StorageError), keeping_nodes_out(index.parent):
        atomic_files.remove(index)


def _uri_of_copy(file: Path, cleanup: ExitStack) -> str:
    """Return the URI of a temporary copy of the file and its log, which `cleanup` removes. Raises `StorageError`."""
    try:
        copied = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="replidict-"))) / file.name
        _copy_readable(file, copied)
        _copy_readable(wal_of(file), wal_of(copied))
    except OSError as error:
        raise StorageError(
            f"{file}: can't be read where it is, nor copied to a temporary directory: {error}. Set TMPDIR to a "
            "directory that has room for it"
        ) from error
    return sqlite_uri(copied)


def _copy_readable(source: Path, target: Path) -> None:
    """Copy a file, with zeros in place of the blocks that the disk can't read."""
    try:
        shutil.copyfile(source, target)
        return
    except OSError as error:
        if not is_io_error(error):
            raise
    with source.open("rb", buffering=0) as raw, target.open("wb") as copy:
        for offset in range(0, size_of(source), _BLOCK):
            try:
                block = read_at(raw.fileno(), _BLOCK, offset)
            except OSError as error:
                if not is_io_error(error):
                    raise
                block = bytes(_BLOCK)
            copy.write(block)


# -- the log of a running node ----------------------------------------------------------------------------------------
#
# SQLite tells other processes that it uses the database and the log's index (`-shm`) by holding POSIX locks on them.
# A program loses these if it closes any descriptor of the file, for instance when it packs its data folder. The next
# reader would then truncate the index or delete the log under the node. So the node also holds both locks in a way that
# survives this. The offsets are from sqlite.org/walformat.html and sqlite.org/fileformat2.html.

_DATABASE_IN_USE = (0x40000002, 510)
_INDEX_IN_USE = (128, 1)
_INDEX_HEADER = struct.Struct("=16xI12x8s")  # the number of committed frames, and the salts

_VERIFY_FRAMES = 16  # how many frames the background check reads at a time
_DROP_BYTES = 4 * 1024 * 1024  # how much of the database is dropped from the system's cache at a time


class WriteAheadLog:
    """The log of an open node. Only the node's thread uses it. Its methods raise `OSError` or `sqlite3.Error`."""

    def __init__(self, db: sqlite3.Connection, file: Path, page_bytes: int, *, synced: bool) -> None:
        """Call this when `db` has opened `file` and its log."""
        self._file = file
        self._page_bytes = page_bytes
        self._copied_index = _last_index(db)
        self._verified_crcs: dict[int, int] = {}  # of the chunks that `verify` has accepted, by first frame
        self._zeroed_until = 0  # the offset up to which `_fill_ahead` has nothing more to do
        self.must_stay = False
        """Whether closing must leave the log as it is, so that the next start copies it again after a failure."""
        self.was_left_behind = False
        """Whether the previous run had left a log, as every run does that is killed or loses power."""
        with ExitStack() as opened:
            self._database, self._log, self._index = (
                opened.enter_context(open_closed_in_child(partial(FileIO, f"{file}{ending}", mode)))
                for ending, mode in (("", "r+"), ("-wal", "r+"), ("-shm", "r"))
            )
            self.mark: HighWaterMark | None = None
            """The node's high-water mark, or None if commits are not synced."""
            if synced:
                self.mark = opened.enter_context(closing(HighWaterMark(file.with_name(high_water_mark.NAME))))
            share_range(self._database.fileno(), *_DATABASE_IN_USE)  # read locks that tell SQLite the files are in use
            share_range(self._index.fileno(), *_INDEX_IN_USE)
            self._opened = opened.pop_all()

    @property
    def is_open(self) -> bool:
        """False after `close`, and in a forked child."""
        return not self._log.closed

    @property
    def database_descriptor(self) -> int:
        """The database, opened for writing. Opening and closing it again would drop SQLite's locks."""
        return self._database.fileno()

    def spare_frames(self) -> int:
        """Return how many more frames fit into the log's file."""
        frames, _ = self._committed()
        capacity = (os.fstat(self._log.fileno()).st_size - HEADER_BYTES) // (FRAME_HEADER_BYTES + self._page_bytes)
        return capacity - frames

    def _committed(self) -> tuple[int, bytes]:
        """Return how many frames are committed, and their salts."""
        return _INDEX_HEADER.unpack(read_at(self._index.fileno(), _INDEX_HEADER.size, 0))

    def count_bytes(self) -> Callable[[], int]:
        """Return a function that tells, after the next commit, how many bytes of pages that has added to the log."""
        frames_before, salts_before = self._committed()

        def bytes_added() -> int:
            frames, salts = self._committed()
            if salts == salts_before:  # otherwise, the commit has begun the log anew
                frames -= frames_before
            return frames * self._page_bytes

        return bytes_added

    def finish_commit(self) -> None:
        """Make the last commit survive a power cut. Call this after each one.

        On macOS, SQLite's own sync ends in the disk's cache. `PRAGMA fullfsync` is no remedy: Apple's build of SQLite
        is reported to use `F_BARRIERFSYNC` for it, which only keeps the writes in order.
        """
        if FSYNC_STOPS_IN_CACHE and self.mark is not None:
            sync_descriptor(self._log.fileno())

    def after_commit(self, db: sqlite3.Connection, checkpoint: Callable[[], object], *, has_deleted: bool) -> int:
        """Do what is due after a commit: record the write-ahead log's size in the high-water mark, so that a loss of
        that log is noticed, and call `checkpoint` if it is long. Returns how many bytes may be written before the next
        call.

        `has_deleted` says whether the commit may have deleted Raft log entries.
        """
        frames, _ = self._committed()
        if not frames:
            return 0
        if self.mark is not None:
            is_growing = self.mark.wal_bytes < log_bytes(self._page_bytes)
            if is_growing or has_deleted or self._is_mark_exact:
                self._record(db, self.mark)
        if frames >= FRAMES:
            checkpoint()
        elif self.mark is not None:
            self._fill_ahead(frames)
        # From a checkpoint until the next new Raft entry, the mark must be exact, so every commit has to update it.
        return 0 if self._is_mark_exact else LOOK_EVERY

    def _fill_ahead(self, frames: int) -> None:
        """Write zeros where the next frames will go. The first sync of a block that was only allocated takes about
        twice as long, because the file system must also record that the block is in use."""
        end = HEADER_BYTES + frames * (FRAME_HEADER_BYTES + self._page_bytes)
        if self._zeroed_until >= end + LOOK_EVERY // 2:
            return
        start = max(self._zeroed_until, end + -end % _ZEROS)  # `end` is rounded up to a whole block
        self._zeroed_until = start + LOOK_EVERY
        zeros = bytes(_ZEROS)
        with ignoring(OSError):  # commits are only slower without the zeros
            for offset in range(start, self._zeroed_until, _ZEROS):
                if read_at(self._log.fileno(), _ZEROS, offset) == zeros:  # never change the log's content or size
                    write_at(self._log.fileno(), zeros, offset)

    @property
    def _is_mark_exact(self) -> bool:
        return self.mark is not None and self.mark.copied_index == EXACT

    def _record(self, db: sqlite3.Connection, mark: HighWaterMark) -> None:
        """Write and sync what the high-water mark needs to reveal a lost write-ahead log, unless it is there already:
        the log's size and, if no entry is newer than the last checkpoint, also the vote and the last index."""
        last_index = _last_index(db)
        if last_index > self._copied_index:
            mark.note_wal(self._size(), self._copied_index)
            return
        metadata = schema.read_metadata(db.execute("SELECT name, data FROM fact WHERE name IN ('vote', 'log_start')"))
        mark.note(metadata["vote"], max(last_index, metadata["log_start"].index))
        mark.note_wal(self._size(), EXACT)

    def _size(self) -> int:
        """Return the log's size for the high-water mark: at most the normal size, to which SQLite truncates a larger
        log. If another program has truncated it further, the mark's last index still reveals any lost entries."""
        return min(os.fstat(self._log.fileno()).st_size, log_bytes(self._page_bytes))

    def checkpoint(self, db: sqlite3.Connection, mode: Literal["PASSIVE", "TRUNCATE"] = "PASSIVE") -> bool:
        """Copy the log to the database. Returns False if a reader or a full disk prevented a complete copy. Call
        `after_commit` after the next commit."""
        # First record in the high-water mark which Raft entries this node copies, so that a checkpoint by another
        # program can be told from its own.
        self._copied_index = max(self._copied_index, _last_index(db))
        if self.mark is not None and self.mark.wal_bytes:
            self._record(db, self.mark)
        try:
            busy, frames, copied = db.execute(f"PRAGMA wal_checkpoint({mode})").fetchone()
        except sqlite3.Error as error:
            if sqlite_code(error) in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
                return False
            self.must_stay = True  # closing must keep the log, so that the next start copies all of it again
            raise
        return not busy and bool(frames == copied)

    def forget_size(self) -> None:
        """Clear the record of the log's size. That also syncs the mark's slots, which still reveal a loss."""
        if self.mark is not None:
            self.mark.note_wal(0)

    def empty(self, db: sqlite3.Connection) -> bool:
        """Like `checkpoint`, but also truncate the log."""
        self.forget_size()
        return self.checkpoint(db, "TRUNCATE")

    def renew(self, db: sqlite3.Connection) -> bool:
        """Like `empty`, but then give the log its normal size again."""
        if emptied := self.empty(db):
            presize(self._file, self._page_bytes, sync_first=self.mark is not None)
            self._zeroed_until = 0
        return emptied

    def verify(self, read: Callable[[int, int, int], bytes] = read_from_disk) -> Iterator[int]:
        """Check the committed frames on the disk, a few at a time, and yield the size of each chunk. The node may write
        in between. Without a high-water mark, commits are not synced, so nothing is checked. Raises `schema.Damage`."""
        # Also update the log's recorded size, because another program may have truncated the log.
        if self.mark is not None and self.mark.wal_bytes:
            self.mark.note_wal(self._size(), self.mark.copied_index)
        frames, salts = self._committed()
        if not frames or self.mark is None:
            return
        chain = _Chain(read(self._log.fileno(), HEADER_BYTES, 0))
        if not chain.has_header or chain.salts != salts:
            raise schema.Damage(f"the header of {wal_of(self._file).name} is damaged")
        for first_frame in range(0, frames, _VERIFY_FRAMES):
            count = min(_VERIFY_FRAMES, frames - first_frame)
            data = read(self._log.fileno(), count * chain.frame_bytes, HEADER_BYTES + first_frame * chain.frame_bytes)
            self._verify_chunk(chain, data, first_frame, count)
            yield len(data)
            _, current_salts = self._committed()
            if current_salts != salts:  # the log has started over
                return

    def _verify_chunk(self, chain: _Chain, data: bytes, first: int, count: int) -> None:
        """Raise `schema.Damage` unless `data` has `count` intact frames. `first` is the number of frames before it."""
        frame_bytes = chain.frame_bytes
        crc = zlib.crc32(data, zlib.crc32(chain.salts + count.to_bytes()))
        if crc == self._verified_crcs.get(first):  # unchanged since the last check, so skip SQLite's slow checksum
            chain.skip(data[-frame_bytes:])
            return
        for number in range(count):
            frame = data[number * frame_bytes : (number + 1) * frame_bytes]
            if frame[8:16] != chain.salts or not chain.verify(frame):  # its salts or its checksum are wrong
                raise schema.Damage(f"{wal_of(self._file).name} is damaged in frame {first + number + 1}")
        self._verified_crcs[first] = crc

    def is_intact_in_cache(self) -> bool:
        """Whether SQLite would read the committed frames as they were written."""
        try:
            for _ in self.verify(read_at):
                keep_alive()
        except schema.Damage:
            return False
        return True

    def uncache_database(self) -> Iterator[None]:
        """Drop the database from the system's cache, and yield after each part."""
        for start in range(0, os.fstat(self._database.fileno()).st_size, _DROP_BYTES):
            drop_cached(self._database.fileno(), start, _DROP_BYTES)
            yield

    def release(self) -> None:
        """Prepare for the connection's end, at which SQLite deletes the log unless it `must_stay`."""
        self.forget_size()
        if not self.must_stay:
            share_range(self._database.fileno(), *_DATABASE_IN_USE, held=False)
            share_range(self._index.fileno(), *_INDEX_IN_USE, held=False)  # SQLite 3.54 looks at this lock too
        if OPEN_FILES_STAY:
            self.close()

    def close(self) -> None:
        """Close the files. That drops SQLite's POSIX locks, so close the connection first. Idempotent."""
        self._opened.close()
