"""A node's directory: its lock, its files, and how to tell a damaged file from a failing disk."""

from __future__ import annotations

import errno
import os
import re
import secrets
import shutil
import sqlite3
import sys
import uuid
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import NamedTuple

import msgspec

from replidict.errors import RemovedError, StorageError
from replidict.protocol.discovery_messages import Promises
from replidict.runtime.fork_hooks import open_closed_in_child
from replidict.runtime.logging_thread import Logger
from replidict.runtime.operating_system import BINARY, DIRECTORY, OPEN_FILES_STAY, lock, unlock
from replidict.runtime.operating_system import sync as sync
from replidict.runtime.paths import FILE_NAME as FILE_NAME
from replidict.runtime.paths import expand_home
from replidict.security import named_among
from replidict.storage import ballast, schema
from replidict.storage.lost_files import refuse_if_lost

# -- directory lock ---------------------------------------------------------------------------------------------------
#
# The lock on a node's directory. Only one process at a time can hold it. The system releases the lock when that process
# ends.
#
# Rules:
#
# 1. Both the directory and the file `lock` in it are locked. People sometimes remove the file because they think it is
#    stale, but then the directory itself is still locked. The file lock is still needed, because releases before 0.2.0
#    don't check the directory lock.
# 2. If the lock file is removed, another process can create and lock a new one. So a node checks that the file it has
#    locked is still at its path, both after locking it and regularly afterwards.
# 3. A process can hand the lock over to another one by sending it the file descriptors, because `flock` locks belong to
#    open files and not to processes.


logger = Logger(__name__)

NAME = "lock"
LOCK_ADVICE = f"Never remove `{NAME}`: it is not stale, the system releases it when a process ends"


class _Locked:
    """An open file or directory that is locked."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    def close(self) -> None:
        descriptor, self.descriptor = self.descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


class DirectoryLock:
    """The lock on a node's directory, held until `release` is called."""

    def __init__(self, directory: Path, handed_over: Sequence[int] = ()) -> None:
        """Take the lock. In a handover, `handed_over` contains the `descriptors` received from the previous holder.
        Raises `BlockingIOError` if another process holds the lock, or another `OSError` if locking fails."""
        self._file = directory / NAME
        self._held = [open_closed_in_child(partial(_Locked, each)) for each in handed_over]
        self._taken_over = self._logged = False
        if handed_over:
            return
        try:
            if not OPEN_FILES_STAY:  # on Windows, an open file can't be removed, so locking the file is enough
                self._hold(directory, os.O_RDONLY | DIRECTORY, only_if_possible=True)
            while not self._is_in_place():
                while len(self._held) > 1:
                    self._held.pop().close()
                self._hold(self._file, os.O_RDWR | os.O_CREAT)
        except BaseException:
            self.release()
            raise

    @property
    def descriptors(self) -> list[int]:
        """The file descriptors that hold the lock."""
        return [each.descriptor for each in self._held]

    def _hold(self, path: Path, flags: int, *, only_if_possible: bool = False) -> None:
        file = open_closed_in_child(lambda: _Locked(os.open(path, flags | BINARY, 0o600)))
        try:
            lock(file.descriptor)
        except OSError as error:
            if not only_if_possible or isinstance(error, BlockingIOError):
                file.close()
                raise
            # Some network file systems can't lock directories. Then only the file `lock` is locked.
        self._held.append(file)

    def _is_in_place(self) -> bool:
        if OPEN_FILES_STAY:
            return bool(self._held)
        try:
            return os.path.samestat(os.fstat(self._held[-1].descriptor), self._file.stat())
        except FileNotFoundError:
            return False

    def check(self) -> None:
        """Check that the locked file is still at its path. If it was removed, create and lock a new one.

        If another process has already locked a new file, this is tolerated once. The next call raises `StorageError` if
        that process still holds the lock.
        """
        if not self._held or self._is_in_place():
            return
        try:
            self._hold(self._file, os.O_RDWR | os.O_CREAT)
        except BlockingIOError as error:
            if not self._taken_over:  # perhaps it is `replidict inspect`, which soon releases the lock
                self._taken_over = True
                return
            raise StorageError(
                f"{self._file} was removed while this node ran, and another process created and locked another: two "
                f"processes use one directory. This one has stopped. {LOCK_ADVICE}. Start one of the two again, alone"
            ) from error
        except OSError as error:
            # Log this only once, because `check` is called every second. `OpenFiles` reports a missing directory.
            if not self._logged and not isinstance(error, FileNotFoundError):
                self._logged = True
                logger.warning("%s was removed and can't be recreated: %s. %s", self._file, error, LOCK_ADVICE)
            return
        self._logged = self._taken_over = False
        self._held.pop(1).close()
        logger.warning(
            "%s was removed while this node ran; it was recreated and locked again. %s", self._file, LOCK_ADVICE
        )

    def handed_over(self) -> None:
        """Close the files without unlocking them, because another process now has their descriptors."""
        while self._held:
            self._held.pop().close()

    def release(self) -> None:
        """Release the lock. Idempotent. Don't call this in a forked child: it would release its parent's lock."""
        while self._held:
            file = self._held.pop()
            with suppress(OSError, ValueError):  # `ValueError` if the descriptor is closed
                unlock(file.descriptor)  # closing is not enough: gevent delays it for directories
            file.close()


# -- atomic file ------------------------------------------------------------------------------------------------------
#
# Creates files that appear under their final name only when they are complete, and never replace another file. Also
# removes and syncs files.


@contextmanager
def new_file(path: str | os.PathLike[str]) -> Iterator[tuple[Path, Path]]:
    """A context manager for creating a file. It yields a temporary path and the final path. The block must write and
    sync the file at the temporary path; the file is then moved to the final path.

    Raises `FileExistsError` if there is a file at the final path before or after the block, `ValueError` if `path`
    can't be the path of a file, or another `OSError` if the file can't be moved there.
    """
    target = _target(path)
    if os.path.lexists(target):
        raise _exists(target)
    temporary = target.with_name(f".{target.name[:200]}.{secrets.token_hex(4)}.part")
    try:
        yield temporary, target
        _publish(temporary, target)
    finally:
        remove(temporary)


def _target(path: str | os.PathLike[str]) -> Path:
    try:
        target = expand_home(path)
    except TypeError:
        target = Path()
    if not target.name:
        raise ValueError(
            f"path={os.fspath(path) if isinstance(path, Path) else path!r}: must be the path of a file to be made"
        )
    return target.absolute()


def _exists(target: Path) -> FileExistsError:
    return FileExistsError(errno.EEXIST, "a backup never replaces a file: give another path, or remove it", str(target))


def _publish(temporary: Path, target: Path) -> None:
    try:
        os.link(temporary, target)  # unlike a rename, a link never replaces another file
    except FileExistsError:
        raise _exists(target) from None
    except OSError:  # the file system has no hard links
        if os.path.lexists(target):
            raise _exists(target) from None
        temporary.rename(target)
    sync_name(target)


def remove(path: Path) -> None:
    """Remove a file if it exists. Errors are ignored."""
    with suppress(OSError):
        path.unlink()


# -- damage -----------------------------------------------------------------------------------------------------------
#
# Tells a damaged file from a full or failing disk, and measures the free space.


DAMAGE_ADVICE = (
    "a member of a cluster must never get an older file back, because it would forget votes and entries that others "
    "count on: remove it from the cluster and let it join again with an empty directory. A node without peers can be "
    "restored from a backup."
)
"""What to do about a damaged file."""

DISK_ADVICE = (
    "Make sure the disk has space and is healthy, and that this user may write to every file in the directory, then "
    "open it again: what was acknowledged is there."
)
"""What to do about a disk that fails, is full, or is not writable."""

RESERVE = 8 * 1024 * 1024
"""The disk space that a node reserves for starting up, deleting keys and compacting the log, in bytes. Values may not
use this space. On small disks, the reserve is capped at an eighth of the disk's size. The `ballast` keeps other
programs from using it."""

MEASURE_EVERY = 1024 * 1024
"""A node measures the free disk space again after writing at most this many bytes, because other programs use the disk,
too."""

COMMIT_BYTES = 16 * 1024
"""The overhead of a commit in the write-ahead log, in bytes, not counting keys and values."""

MEMORY_ADVICE = "Give the process more memory, then open it again: what was acknowledged is there."
"""What to do when a process is out of memory."""

FAILURES = (sqlite3.Error, OSError, ValueError, msgspec.MsgspecError)
"""The exceptions that reading or writing a file may raise. sqlite3 raises `ValueError` if it can't decode damaged
text."""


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


def describe_error(error: BaseException) -> str:
    """Return the message of an error. The message is prefixed with the error's class name, except for SQLite and
    operating system errors."""
    if isinstance(error, sqlite3.Error | OSError):
        return str(error)
    return f"{type(error).__name__}: {error}".removesuffix(": ")


def is_damage(error: BaseException) -> bool:
    """Whether this error means that the file is damaged, and not that the disk is full or failing."""
    if isinstance(error, sqlite3.Error):
        code = getattr(error, "sqlite_errorcode", None)
        return code is not None and code & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
    return not isinstance(error, OSError)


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


# -- directory --------------------------------------------------------------------------------------------------------
#
# A node's directory: who may use it, how its database is created, and which files prevent the node from being opened
# again.
#
# Rules:
#
# 1. One process uses a directory at a time (`DirectoryLock`). Only the user who created the files can read them.
# 2. The database is created under a temporary name, synced and renamed. If there is a write-ahead log but the database
#    is missing or empty, the directory is damaged, not new.


SQLITE = (3, 37)
"""The oldest release of SQLite that a node can use. It is the first one with STRICT tables."""

SUPERSEDED = "superseded"
"""If this file exists, the node must not be opened again, because its cluster was recovered without it. The file says
how to bring the node back. See `supersede`."""

DIVERGED = "diverged"
"""If this file exists, the node must not be opened again. The file gives the reason: the node's state diverged from
the other members; its database diverged from its state in memory; it lost its disk and then founded its cluster a
second time; or it is a copy. See `leave_note`."""

A_COPY = "This directory is a copy, and is not damaged: "
"""How the file `DIVERGED` begins if the directory was refused as a copy of a member's. See `refused_copy`."""

_ID = re.compile(b"[0-9a-f]{32}")


class InitialState(NamedTuple):
    """The initial content of a new node's file: its cluster, its identity, and its members."""

    cluster_id: str
    node_id: str
    members: schema.Members
    promises: Promises | None = None
    """Only for a node that has no cluster yet."""


def founded_by(voters: Iterable[str]) -> InitialState:
    """Return the initial content for a founding member.

    All founders compute the same cluster id from the list of founders.
    """
    founders = sorted(voters)
    cluster_id = uuid.uuid5(uuid.NAMESPACE_OID, "replidict " + " ".join(founders)).hex
    return InitialState(cluster_id, uuid.uuid4().hex, schema.Members(0, founders, []))


def without_cluster(node_id: str, promises: Promises) -> InitialState:
    """Return the initial content for a node with `discover=`, which has no cluster until it is a member."""
    return InitialState("", node_id, schema.Members(0, [], []), promises)


def absolute(path: str | os.PathLike[str]) -> Path:
    """Return the absolute path of a node's directory. Raises `ValueError` if `path` is empty or not a path, or
    `StorageError` if the current directory can't be determined."""
    try:
        given = expand_home(path)
    except TypeError as error:
        raise ValueError(f"path={path!r}: must be the path of a directory") from error
    if not os.fspath(path):
        raise ValueError("path='': must be the path of a directory for this node alone")
    try:
        return given.absolute()
    except OSError as error:
        raise StorageError(f"{path}: can't be used as a node's directory: {error}") from error


class Directory:
    """The locked directory of one node. `close` releases the lock."""

    def __init__(self, path: str | os.PathLike[str], handed_over: Sequence[int] = ()) -> None:
        """Create the directory if necessary, and lock it. In a handover, `handed_over` contains the lock's descriptors,
        received from the previous holder. Raises `StorageError`."""
        check_sqlite()
        self.path = absolute(path)
        self.file = self.path / FILE_NAME
        """The path of the node's SQLite file."""
        self.mark = self.path / "mark"
        """The path of the file that `HighWaterMark` writes."""
        self.joining = self.path / "joining"
        """The path of the file that stores the node's id while the node is joining a cluster."""
        self.superseded = self.path / SUPERSEDED
        """The path of the file `SUPERSEDED`."""
        if not handed_over:
            refuse_if_lost(self.path)
        try:
            if self.path.exists() and not self.path.is_dir():
                raise StorageError(f"{self.path} is not a directory: give the path of a directory for this node alone")
            new = [each for each in (self.path, *self.path.parents) if not each.exists()]
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            for each in new:
                sync_name(each)
            self.lock = DirectoryLock(self.path, handed_over)
        except BlockingIOError as error:
            raise in_use(self.path) from error
        except OSError as error:
            raise StorageError(f"{path}: can't be used as a node's directory: {error}") from error

    def close(self) -> None:
        """Release the lock."""
        self.lock.release()

    def new_identity(self) -> str:
        """Return the id for a node that is about to join.

        It is stored until the node has joined. If the join is interrupted, the next attempt uses the same id, because
        the cluster may already have admitted the node. Raises `StorageError`.
        """
        try:
            known = self.joining.read_bytes() if self.joining.exists() else b""
        except OSError as error:
            raise StorageError(f"{self.joining}: can't be read: {error}") from error
        if _ID.fullmatch(known):  # an earlier release may have left it half written
            return known.decode()
        node_id = uuid.uuid4().hex
        _write_atomically(self.joining, node_id)
        return node_id

    def create_database(
        self, address: str, begin: Callable[[], InitialState], fill: Callable[[sqlite3.Connection], None] | None = None
    ) -> bool:
        """Create the node's file if there is none. Returns whether it was created.

        `begin` returns the initial content, and is called only if there is no file yet. `fill` adds the rows of a
        backup when one is restored.

        Raises `RemovedError` if the node was superseded, or `StorageError` if the file can't be created.
        """
        file = self.file
        wal = Path(f"{file}-wal")
        if self.superseded.exists():
            raise RemovedError(f"{self.path} must not be opened again. {read_note(self.superseded)}")
        if (diverged := self.path / DIVERGED).exists():
            raise StorageError(f"{self.path} must not be opened again. {read_note(diverged)}")
        if file.exists():
            return False
        for left in (wal, self.mark):
            if left.exists():
                raise StorageError(
                    f"{file} is missing, but {left.name} is there: the node's data was partly removed. Put the file "
                    f"back; if it is lost: {DAMAGE_ADVICE}"
                )
        restoring = self.path / f"{FILE_NAME}.restoring"
        if fill is None and restoring.exists():
            raise StorageError(
                f"a backup was being restored to {self.path} and did not finish: restore it again, or remove "
                f"{restoring.name} to begin with an empty dict"
            )
        beginning = begin()
        born = restoring if fill is not None else self.path / f"{FILE_NAME}.new"
        try:
            with new_database(born) as db:
                schema.create(db)
                write_initial_metadata(db, address, beginning)
                if fill is not None:
                    fill(db)
            sync(born)
            born.rename(file)
            self.joining.unlink(missing_ok=True)
            sync(self.path)
            return True
        except (OSError, sqlite3.Error) as error:
            raise StorageError(f"{file}: could not be created: {error}") from error
        finally:
            remove(born)


class InUseError(StorageError):
    """The directory is locked by another process, or by another dict of this process."""


def sync_name(path: Path) -> None:
    """Sync the parent of a new file or directory, so that the new name is on disk. Does nothing without read permission
    on the parent. Raises `OSError`."""
    with suppress(PermissionError):
        sync(path.parent)


def check_sqlite() -> None:
    """Raise `StorageError` if this Python's SQLite is too old to read or create a node's file."""
    if sqlite3.sqlite_version_info < SQLITE:
        raise StorageError(
            f"replidict needs SQLite {'.'.join(map(str, SQLITE))} or later, and this Python has "
            f"{sqlite3.sqlite_version}. Nothing was changed. Use a Python that was built with a later one, such as "
            "that of python.org, uv or conda"
        )


def in_use(path: Path) -> InUseError:
    """Return the error for a directory that is already locked."""
    instead = "" if sys.platform == "win32" else ", or open it with share=True wherever it is used"
    return InUseError(f"{path} is in use by another process or another ReplicatedDict: close that one first{instead}")


def member_of(path: Path) -> str | None:
    """Return the address of the node in a directory, or None if it can't be read. This does not lock the directory."""
    file = path / FILE_NAME
    if not file.exists():
        return None
    try:
        with closing(_peek(file)) as db:
            (data,) = db.execute("SELECT data FROM fact WHERE name = 'identity'").fetchone()
            return msgspec.msgpack.decode(data, type=schema.Identity).address
    except (sqlite3.Error, TypeError, msgspec.MsgspecError):
        return None


def level_of(path: Path) -> int:
    """Return the feature level of the file in a directory, or 0 if it can't be read. This does not lock it."""
    try:
        with closing(_peek(path / FILE_NAME)) as db:
            return schema.FileFormat(db).level
    except sqlite3.Error:
        return 0


def _peek(file: Path) -> sqlite3.Connection:
    return sqlite3.connect(f"{file.absolute().as_uri()}?mode=ro", uri=True, timeout=1)


def read_note(path: Path) -> str:
    """Return the text of the file `SUPERSEDED` or `DIVERGED`."""
    try:
        return path.read_text(encoding="utf-8").strip()
    except (OSError, UnicodeDecodeError):
        return f"{path} says why"


def supersede(directory: Path, old: str, new: str, founder: str, at: str) -> str:
    """Mark the node in this directory as superseded, so that it is never opened again.

    `old` is the id of the cluster that lost its quorum, and `new` the id of the cluster that replaces it. The node at
    the address `founder` founds the new cluster at the time `at`. Returns the text of the file `SUPERSEDED`. Raises
    `StorageError`.
    """
    text = (
        f"Its cluster {old} lost its quorum and continues as {new}, founded by {founder} on {at}: to bring this node "
        "back, give it an empty directory and have it join that one."
    )
    _write_atomically(directory / SUPERSEDED, f"{text}\n")
    return text


def leave_note(directory: Path, text: str) -> str:
    """Create the file `DIVERGED` with this text, so that the node is never opened again. Returns an empty string on
    success. On failure, returns a sentence to append to the node's error message."""
    try:
        _write_atomically(directory / DIVERGED, f"{text}\n")
    except StorageError as error:
        return f". It must not be started again as it is, but no note could be left that says so: {error}"
    return ""


def is_about_copy(note: str) -> bool:
    """Whether the text of the file `DIVERGED` says that the directory was refused as a copy, also in the words of
    release 0.4.0."""
    return note.startswith((A_COPY, "another process is already running as"))


def refused_copy(directory: Path, text: str) -> StorageError:
    """Return the error for a directory that is a copy of a member's, and leave a note in it. Otherwise a supervisor
    would restart its process until that gets in, while the original is down."""
    return StorageError(f"{directory}: {text}{leave_note(directory, A_COPY + text)}")


def _write_atomically(path: Path, text: str) -> None:
    """Write a file atomically, so that a crash can't leave it half written. Raises `StorageError`."""
    made = path.with_suffix(".new")
    try:
        make_private(made)
        made.write_text(text, encoding="utf-8")
        sync(made)
        made.replace(path)
        sync(path.parent)
    except OSError as error:
        raise StorageError(f"{path}: could not be written: {error}") from error
    finally:
        remove(made)


def write_initial_metadata(db: sqlite3.Connection, address: str, beginning: InitialState) -> None:
    """Write the first rows of a new node's table `fact`, such as its identity, its vote and its members."""
    known = named_among([*beginning.members.voters, *beginning.members.learners], address)
    metadata = {
        "identity": schema.Identity(beginning.cluster_id, beginning.node_id, known),
        "vote": schema.Vote(),
        "applied": schema.Applied(),
        "log_start": schema.LogStart(),
        "members": beginning.members,
        **({"joined_at": beginning.members.index} if beginning.members.index else {}),
        "pins": schema.Pins({}, met_older=False),
    }
    schema.put_metadata(db, metadata if beginning.promises is None else metadata | {"promises": beginning.promises})


def private(path: str, flags: int) -> int:
    """An `opener` for `open`. The files that it creates can be read and written only by their owner."""
    return os.open(path, flags | BINARY, 0o600)


def make_private(path: Path) -> None:
    """Create an empty file that only its owner can read or write. An existing file is replaced."""
    path.unlink(missing_ok=True)
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))


@contextmanager
def new_database(path: Path) -> Iterator[sqlite3.Connection]:
    """Create an empty database with `make_private`, and connect to it. SQLite writes no journal and syncs nothing, so
    nobody may read the file before it is complete."""
    make_private(path)
    # Without `uri=True`, some builds of SQLite can't attach another file by its URI.
    with closing(sqlite3.connect(path.absolute().as_uri(), uri=True, isolation_level=None)) as db:
        db.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
        yield db
