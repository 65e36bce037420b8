"""Accounts for the space on a node's disk: how much is left for values, and how much the node keeps in reserve."""

from __future__ import annotations

import errno
import shutil
import sqlite3
from collections import deque
from math import inf
from pathlib import Path

from replidict.storage import ballast

RESERVE = 8 * 1024 * 1024
"""The disk space that a node reserves for starting up, deleting keys and compacting the log, in bytes. Values may not
use this space. On small disks, the reserve is capped at an eighth of the disk's size. The `ballast` keeps other
programs from using it."""

MEASURE_EVERY = 1024 * 1024
"""A node measures the free disk space again after writing at most this many bytes, because other programs use the disk,
too."""

COMMIT_BYTES = 16 * 1024
"""The overhead of a commit in the write-ahead log, in bytes, not counting keys and values."""

DAY = 24 * 3600.0


class Forecast:
    """Warns at most once a day that the disk is full, or will be full within a week at the growth rate of the last 24
    hours."""

    def __init__(self) -> None:
        self._hours: deque[tuple[float, int]] = deque()  # (time, free bytes) for each hour of the last day
        self._silent_until = -inf

    def warning(self, now: float, room: int) -> str | None:
        """Return a warning if it is time to log one, or None. `now` is the time in seconds, and `room` is how many
        more bytes of values can be stored."""
        if not self._hours or now >= self._hours[-1][0] + DAY / 24:
            self._hours.append((now, room))
        while len(self._hours) > 1 and self._hours[1][0] <= now - DAY:
            self._hours.popleft()
        since, before = self._hours[0]
        filled = before - room if now - since >= DAY else 0
        if now < self._silent_until or 0 < room >= 7 * filled:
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
    return disk.free + ballast.size(directory), min(RESERVE, disk.total // 8)


def spare_reserve(directory: Path, needed: int = 0) -> None:
    """Raise `OSError` if writing `needed` more bytes would cut into the node's reserve (see `RESERVE`)."""
    free, reserve = reserve_of(directory)
    if free - needed < reserve:
        raise OSError(
            errno.ENOSPC,
            f"{free >> 20} MiB are free, it takes {needed >> 20} MiB, and the node needs {reserve >> 20} MiB to go on",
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
    less, more = sorted((unused * page_bytes, log.stat().st_size if log_reusable and log.exists() else 0))
    new = free - growth - reserve
    return less + new if less + new <= more else (less + more + new) // 2, reserve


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
