"""Accounts for the space on a node's disk: how much is left for values, and how much the node keeps in reserve.

The node holds its reserve in the *ballast*, a file that it truncates when the disk is full. On some disks it also
allocates a *tail*: zeros after the last page of the database. The section "ballast" below explains both.
"""

import errno
import os
import shutil
import sqlite3
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from pathlib import Path

from replidict.runtime.files import exists
from replidict.runtime.operating_system import BINARY, allocate
from replidict.signals import ignoring, reraise_if_from_signal
from replidict.storage.damage import is_io_error

RESERVE = 8 * 1024 * 1024
"""The disk space that a node reserves for starting up, deleting keys and compacting the log, in bytes. Values may not
use this space. On small disks, the reserve is capped at an eighth of the disk's size. The ballast keeps other
programs from using it."""

MEASURE_EVERY = 1024 * 1024
"""A node measures the free disk space again after writing at most this many bytes, because other programs use the disk,
too."""

COMMIT_BYTES = 16 * 1024
"""The overhead of a commit in the write-ahead log, in bytes, not counting keys and values."""

HEADROOM = 512 * 1024
"""How many bytes of unused pages the database needs so that keys can be deleted without making its file larger."""

NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
"""The errors of a disk that is full, rather than failing."""

DAY = 24 * 3600.0


class DiskSpace:
    """The room that one node has on its disk, and its ballast. Only the node's thread uses this class."""

    def __init__(self, db: sqlite3.Connection, file: Path | None, descriptor: int | None = None) -> None:
        """If `file` is None, nothing is measured, and there is always room. `descriptor` is the file opened for
        writing, which is needed for a tail."""
        self._db = db
        self._file = file
        self._descriptor = descriptor
        self.room: int | None = None
        """How many bytes of values can still be stored. Negative if part of the reserve is in use, and None if the free
        space is unknown."""
        self.reserve = RESERVE
        self.unmeasured = inf
        """How many bytes may be written before the free space is measured again. Negative if part of the reserve is in
        use."""
        self.nearly_full = False
        """Whether the disk had so little free space when it was last measured that a write may need the ballast."""
        self.is_exhausted = False
        """Whether even the ballast yields no space, so that the node must make do with the files that it has."""
        self._ballast_bytes = 0  # how large the ballast should be
        self._tail_bytes = 0  # how large the tail should be
        self._is_writing = False  # whether a `writing` block is open
        self._is_released = False  # whether the ballast was given up; the outermost `writing` block takes it back

    def measure(self, needed: int, bytes_behind: int, give_way: Callable[[int], bool], *, log_reusable: bool) -> float:
        """Measure and return how many bytes of values can still be stored, or infinity if that is unknown. Also resize
        the space that is reserved for a full disk: the ballast file, and the tail of the database file.

        `bytes_behind` is the size of the changes that the state table still lacks. If there is too little room for them
        and for `needed` bytes, `give_way` may delete files, and returns whether it did. Raises `OSError` or
        `sqlite3.Error`.
        """
        value_room = None
        if self._file is not None:
            with _skipped_if_inaccessible():
                pending_bytes = 2 * bytes_behind  # a value is written twice (see `room`)
                free, self.reserve = room(self._db, self._file, log_reusable)
                if give_way(2 * (needed + pending_bytes - free)):
                    free, _ = room(self._db, self._file, log_reusable)
                value_room = free - pending_bytes
                self._adjust_ballast(self._file, pending_bytes)
                self._tail_bytes = HEADROOM + MEASURE_EVERY + pending_bytes
                self.hold_tail()
        self.room = value_room
        available = inf if value_room is None else value_room
        self.unmeasured = min(available, MEASURE_EVERY)  # this much may be written before the next measurement
        return available

    def fits(self, changed_pages: int) -> bool:
        """Whether a transaction that changes this many pages leaves the reserve free, as far as is known. Call this
        inside a `writing` block."""
        if self._file is not None:
            with _skipped_if_inaccessible():
                free, reserve = reserve_of(self._file.parent)
                pages, _, page_bytes = count_pages(self._db)
                if min(changed_pages, pages) * page_bytes > free - reserve:
                    self._release_ballast()  # the disk may have filled up since it was measured
                    return False
        return True

    @contextmanager
    def writing(self) -> Iterator[None]:
        """If the disk is nearly full, give the ballast's space to this block. Blocks may be nested."""
        is_outermost = not self._is_writing
        self._is_writing = True
        try:
            if self.nearly_full:
                self._release_ballast()
            yield
        finally:
            if is_outermost:
                self._is_writing = False
                if self._is_released:
                    self.hold_ballast()

    def release_ballast_if_full(self) -> None:
        """Release the ballast if the disk has filled up since it was measured, and update `is_exhausted`. Call this
        inside a `writing` block, which takes the ballast back."""
        if self._file is not None:
            with _skipped_if_inaccessible():
                directory = self._file.parent
                if shutil.disk_usage(directory).free < self.reserve:
                    self.nearly_full = True
                    self._release_ballast()
                self.is_exhausted = shutil.disk_usage(directory).free < HEADROOM

    def pages_left(self) -> int:
        """Return how many more pages the file has room for, which is negative if the next checkpoint must extend it."""
        if self._descriptor is None:
            return 0
        pages, _, page_bytes = count_pages(self._db)
        return os.fstat(self._descriptor).st_size // page_bytes - pages

    def hold_tail(self) -> None:
        """Allocate the tail, if the node needs one and the disk has room. A checkpoint cuts it off."""
        if self._descriptor is None or self._file is None or self.nearly_full:
            return
        with ignoring(OSError):
            if sys.platform == "linux" and has_reserve_for_others(self._file.parent):
                pages, _, page_bytes = count_pages(self._db)
                size = os.fstat(self._descriptor).st_size
                if (lacking := pages * page_bytes + self._tail_bytes - size) > 0:
                    os.posix_fallocate(self._descriptor, size, lacking)

    def drop_tail(self) -> None:
        """Give the tail's space back to the disk. Call this only after a complete checkpoint."""
        if self._descriptor is not None and self.pages_left() > 0:
            pages, _, page_bytes = count_pages(self._db)
            with ignoring(OSError):
                os.ftruncate(self._descriptor, pages * page_bytes)

    def hold_ballast(self) -> None:
        """Take back the ballast's space, as far as it is free."""
        self._is_released = False
        if self._file is not None:
            resize_ballast(self._file.parent, self._ballast_bytes)

    def _release_ballast(self) -> None:
        if self._file is not None and not self._is_released:
            self._is_released = True
            release_ballast(self._file.parent)

    def _adjust_ballast(self, file: Path, pending_bytes: int) -> None:
        """Resize the ballast to fit the database and `pending_bytes`, and update `nearly_full` and `is_exhausted`."""
        free, reserve = reserve_of(file.parent)
        database_bytes = self._db.execute(
            "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
        ).fetchone()[0]
        pending_bytes += max(database_bytes - file.stat().st_size, 0)  # values that are only in the write-ahead log
        self._ballast_bytes = min(reserve, 2 * (database_bytes + pending_bytes)) + pending_bytes
        ballast_bytes = resize_ballast(file.parent, self._ballast_bytes)
        self.nearly_full = free - ballast_bytes < reserve + ballast_bytes
        self.is_exhausted = free < HEADROOM


@contextmanager
def _skipped_if_inaccessible() -> Iterator[None]:
    """Skip the rest of a measurement if the directory can't be examined, unless its disk has failed. `OpenFiles`
    reports a directory that was removed or renamed."""
    try:
        yield
    except OSError as error:
        reraise_if_from_signal()
        if is_io_error(error):
            raise


class Forecast:
    """Warns at most once a day that the disk is full, or will be full within a week at the growth rate of the last 24
    hours."""

    def __init__(self) -> None:
        self._hourly_samples: deque[tuple[float, int]] = deque()  # (time, free bytes) for each hour of the last day
        self._silent_until = -inf

    def warning(self, now: float, room: int) -> str | None:
        """Return a warning if it is time to log one, or None. `now` is the time in seconds, and `room` is how many
        more bytes of values can be stored."""
        if not self._hourly_samples or now >= self._hourly_samples[-1][0] + DAY / 24:
            self._hourly_samples.append((now, room))
        while len(self._hourly_samples) > 1 and self._hourly_samples[1][0] <= now - DAY:
            self._hourly_samples.popleft()
        since, room_then = self._hourly_samples[0]
        filled = room_then - room if now - since >= DAY else 0  # bytes in the last day
        lasts_a_week = room > 0 and room >= 7 * filled
        if now < self._silent_until or lasts_a_week:
            return None
        self._silent_until = now + DAY
        if room <= 0:
            return "its disk is full, and values are refused. Delete keys, or make room on the disk"
        return (
            f"its disk has room for {room >> 20} MiB, and {filled >> 20} MiB were filled in the last day: it will be "
            f"full in {room / filled:.1f} days, and refuse values then. Delete keys, or make room on the disk"
        )


def reserve_of(directory: Path) -> tuple[int, int]:
    """Return the free space on a directory's disk and the size of the node's reserve on that disk, both in bytes.
    The directory's ballast counts as free. Raises `OSError`."""
    disk = shutil.disk_usage(directory)
    return disk.free + ballast_size(directory), min(RESERVE, disk.total // 8)


def has_reserve_for_others(directory: Path) -> bool:
    """Whether the directory's disk keeps blocks for root, as ext4 does, and this process is not root's. Raises
    `OSError`."""
    disk = shutil.disk_usage(directory)
    return disk.used + disk.free < disk.total and sys.platform != "win32" and os.geteuid() != 0


def spare_reserve(directory: Path, needed: int = 0) -> None:
    """Raise `OSError` if writing `needed` more bytes would cut into the node's reserve (see `RESERVE`)."""
    free, reserve = reserve_of(directory)
    if free - needed < reserve:
        raise OSError(
            errno.ENOSPC,
            f"{free >> 20} MiB are free, this takes {needed >> 20} MiB, and the node reserves {reserve >> 20} MiB",
        )


def room(db: sqlite3.Connection, file: Path, log_reusable: bool) -> tuple[int, int]:
    """Return how much space there is for values, and how much the node keeps free (the reserve), both in bytes. The
    first number is negative if part of the reserve is already in use.

    A value is written twice: to the write-ahead log, and at the next checkpoint to the database. The first copy can
    reuse space in the log's file if `log_reusable` is set, and the second can reuse unused pages of the database. Only
    what doesn't fit there takes free space on the disk.

    Raises `OSError` or `sqlite3.Error`.
    """
    free, reserve = reserve_of(file.parent)
    pages, unused, page_bytes = count_pages(db)
    growth = max(0, pages * page_bytes - file.stat().st_size)  # how much the file will grow at the next checkpoint
    log = file.with_name(f"{file.name}-wal")
    reusable_log = log.stat().st_size if log_reusable and exists(log) else 0
    smaller_reusable, larger_reusable = sorted((unused * page_bytes, reusable_log))
    available = free - growth - reserve
    if smaller_reusable + available <= larger_reusable:
        # One copy fits into reused space, so only the other takes any from the disk.
        return smaller_reusable + available, reserve
    return (smaller_reusable + larger_reusable + available) // 2, reserve


def count_pages(db: sqlite3.Connection, name: str = "main") -> tuple[int, int, int]:
    """Return how many pages a database has, how many of them are free, and the size of a page in bytes."""
    pages, free, size = (
        db.execute(f"PRAGMA {name}.{pragma}").fetchone()[0] for pragma in ("page_count", "freelist_count", "page_size")
    )
    return pages, free, size


def used_bytes(db: sqlite3.Connection, name: str = "main") -> int:
    """Return how many bytes of a database are in use."""
    pages, free, size = count_pages(db, name)
    return (pages - free) * size


# -- ballast ----------------------------------------------------------------------------------------------------------
#
# The ballast file, which holds a node's reserve of disk space so that other programs can't take it.
#
# A program that writes at the very moment of a release can still take the space. The node then stops with a
# `StorageError`, and has lost nothing that it acknowledged.
#
# Rules:
#
# 1. The file has no content. Its space counts as free for the node (see `reserve_of`).
# 2. It is only as large as the node may need. Deleting never changes more pages than the database has, so a small dict
#    has a small ballast. The space is allocated, not written, where the system can do that.
# 3. On a full disk, the node releases the ballast just before a write, and takes back what is left right afterwards. A
#    program that keeps writing would otherwise use up the space.
# 4. Errors are ignored: without a ballast, a node still works for as long as the disk has room.
# 5. If root has used the blocks that a disk keeps for it, released space only refills these. So on such a disk, other
#    users' nodes also allocate a *tail*: zeros after the last page of the database. It has room for what is only in the
#    write-ahead log, and for `HEADROOM`. The node then reuses its pages, and keeps few log entries.


BALLAST = "ballast"

BALLAST_STEP = 1024 * 1024
"""The smallest ballast, and the unit in which it grows, in bytes."""

BLOCK = 4096


def ballast_size(directory: Path) -> int:
    """Return how many bytes the ballast in this directory holds. A copy of the file may be sparse, and hold none."""
    try:
        found = (directory / BALLAST).stat()
    except OSError:
        return 0
    return min(found.st_size, 512 * getattr(found, "st_blocks", found.st_size))


def resize_ballast(directory: Path, wanted: int) -> int:
    """Make the ballast hold about `wanted` bytes, or as many as the disk has. Returns how many it holds."""
    wanted += -wanted % BALLAST_STEP  # round up
    current = ballast_size(directory)
    if wanted <= current <= 2 * wanted:
        return current
    with ignoring(OSError):
        descriptor = os.open(directory / BALLAST, os.O_RDWR | os.O_CREAT | BINARY, 0o600)
        try:
            os.ftruncate(descriptor, min(current, wanted))
            # Take all free space if necessary. The file system may need a few blocks itself, so retry with a margin.
            available = current + shutil.disk_usage(directory).free
            for margin in range(0, 5 * BLOCK, BLOCK):
                with ignoring(OSError):
                    size = min(wanted, available - margin)
                    if size > current:
                        allocate(descriptor, size)
                    break
        finally:
            os.close(descriptor)
    return ballast_size(directory)


def release_ballast(directory: Path) -> None:
    """Give the ballast's space back to the disk."""
    with ignoring(OSError):
        os.truncate(directory / BALLAST, 0)
