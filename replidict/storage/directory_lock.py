"""The lock on a node's directory, which one process at a time can hold. The system releases it when that process ends.

Rules:

1. Both the directory and the file `lock` in it are locked. People sometimes remove the file because they think it is
   stale, but then the directory itself is still locked. The file lock is still needed, because releases before 0.2.0
   don't check the directory lock.
2. If the lock file is removed, another process can create and lock a new one. So a node checks that the file it has
   locked is still at its path, both after locking it and regularly afterwards.
3. A process can hand the lock over to another one by sending it the file descriptors, because `flock` locks belong to
   open files and not to processes.
4. To find out whether a node runs, a reader locks the file for a moment. A node that is starting waits for that.
5. The file is empty, except while a command's provisional node holds the lock. So a program can tell that the node will
   give way, even while that is still loading its data and can't be asked.
6. While a node process makes progress in loading, it keeps updating the file's modification time. It sets the access
   time to when it began.
"""

import os
import shlex
import time
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from replidict.errors import InUseError, StorageError
from replidict.runtime.files import open_if_found
from replidict.runtime.fork_hooks import open_closed_in_child
from replidict.runtime.logging_thread import Logger
from replidict.runtime.operating_system import BINARY, DIRECTORY, OPEN_FILES_STAY, lock, unlock

logger = Logger(__name__)

NAME = "lock"
LOCK_ADVICE = f"Never remove `{NAME}`: it is not stale, the system releases it when a process ends"


READER_PAUSES = (0.001, 0.01, 0.05, 0.2)
"""How long a node waits before each further attempt to lock the file, in seconds. `is_locked` may be holding it."""

LOADS_MAX = 3
"""For how many node processes in a row a `LoadWatch` reports progress. Each of them may be killed while it loads."""


def is_locked(directory: Path) -> bool:
    """Whether a process, possibly this one, has the node in this directory open. Raises `StorageError`."""
    if (file := open_if_found(directory / NAME)) is None:
        return False
    try:
        with file:
            lock(file.fileno(), shared=True)
            unlock(file.fileno())
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


@contextmanager
def keeping_nodes_out(directory: Path) -> Iterator[None]:
    """Hold a shared lock during the block, which needs no permission to write. Raises `StorageError` if a node runs."""
    try:
        descriptor = os.open(directory / NAME, os.O_RDONLY)
    except FileNotFoundError:  # no node uses this directory: it is a copy of a node's directory
        yield
        return
    except OSError as error:
        raise StorageError(f"{directory}: can't be read: {error}") from error
    try:
        lock(descriptor, shared=True)
    except OSError as error:
        raise not_stopped(directory) from error
    else:
        yield
    finally:
        os.close(descriptor)


def is_provisional(directory: Path) -> bool:
    """Whether this directory is locked by a node that a command has started, and that stops when a program opens it."""
    try:
        return (directory / NAME).stat().st_size > 0
    except OSError:
        return False


class LoadWatch:
    """Observes the node process that is loading a directory, if there is one (rule 6)."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / NAME
        self._touched_at: float | None = None
        self._starts: set[float] = set()

    def has_advanced(self) -> bool:
        """Whether it has made progress since the last call."""
        try:
            status = self._file.stat()
        except OSError:
            return False
        was_touched = self._touched_at not in (None, status.st_mtime)
        self._touched_at = status.st_mtime
        if was_touched:
            self._starts.add(status.st_atime)
        return was_touched and len(self._starts) <= LOADS_MAX


def how_to_find_holder(directory: Path) -> str:
    """Return advice for somebody who believes that no process has this directory open."""
    if os.name == "nt":  # Windows has neither job control nor lsof
        return "The program may be running in another window"
    return (
        "A program that was suspended with Ctrl-Z keeps the directory open: type `fg` in its terminal, then press "
        f"Ctrl-C. To find the process, run `lsof {shlex.quote(str(directory / NAME))}`"
    )


def not_stopped(directory: Path) -> InUseError:
    """Return the error for a command that needs a stopped node. `share=True` would not help it."""
    return InUseError(
        f"{directory} is in use by a running node: first stop all programs that use it. {how_to_find_holder(directory)}"
    )


def in_use(directory: Path) -> InUseError:
    """Return the error for a directory that is already locked."""
    if any(each.holds(directory) for reference in _locks.keyrefs() if (each := reference()) is not None):
        return InUseError(
            f"{directory} is in use by another ReplicatedDict of this process, perhaps from an earlier run of a "
            "notebook cell: call its close() first, or restart the notebook's kernel. After that, you can open the "
            "dict several times if you pass share=True each time"
        )
    return InUseError(
        f"{directory} is in use by another process, such as a second worker or the reloader of a web server: stop "
        "that process. If several programs need the dict at once, pass share=True in each of them. "
        f"{how_to_find_holder(directory)}"
    )


_locks: weakref.WeakKeyDictionary[DirectoryLock, None] = weakref.WeakKeyDictionary()
"""The locks of this process. Unlike a `WeakSet`, this can be listed while other threads change it."""


class _Locked:
    """An open file or directory that is locked."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    def close(self) -> None:
        descriptor = self.descriptor
        self.descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)


class DirectoryLock:
    """The lock on a node's directory, held until `release` is called."""

    def __init__(self, directory: Path, handed_over: Sequence[int] = ()) -> None:
        """Take the lock. In a handover, `handed_over` contains the `descriptors` received from the previous holder.
        Raises `BlockingIOError` if another process holds the lock, or another `OSError` if locking fails."""
        self._file = directory / NAME
        # The directory comes first, except on Windows, and the lock file last.
        self._held = [open_closed_in_child(partial(_Locked, each)) for each in handed_over]
        self._has_seen_rival = False  # whether `check` has found a new lock file that another process holds
        self._has_warned = False  # whether `check` has logged that it can't recreate the lock file
        _locks[self] = None
        if handed_over:
            return
        try:
            if not OPEN_FILES_STAY:  # on Windows, an open file can't be removed, so locking the file is enough
                self._hold(directory, os.O_RDONLY | DIRECTORY, only_if_possible=True)
            while not self._is_in_place():  # the lock file may be removed just as it is locked
                while len(self._held) > 1:  # keep only the directory's lock
                    self._held.pop().close()
                self._hold_file()
        except BaseException:
            self.release()
            raise
        self.set_provisional(False)  # a provisional node may have been killed

    def set_provisional(self, provisional: bool) -> None:
        """Set the size of the lock file, from which other processes learn whether the node `is_provisional`."""
        size = 1 if provisional else 0
        with suppress(OSError):  # the directory is then reported as in use, as for any other node
            descriptor = self._held[-1].descriptor
            if os.fstat(descriptor).st_size != size:
                os.ftruncate(descriptor, size)

    @property
    def descriptors(self) -> list[int]:
        """The file descriptors that hold the lock."""
        return [each.descriptor for each in self._held]

    def holds(self, directory: Path) -> bool:
        """Whether this object has the lock of that directory."""
        with suppress(OSError, IndexError):  # raised if it is released, or was inherited through a fork
            return os.path.samestat(os.fstat(self._held[-1].descriptor), (directory / NAME).stat())
        return False

    def _hold_file(self) -> None:
        for pause in READER_PAUSES:
            with suppress(BlockingIOError):
                self._hold(self._file, os.O_RDWR | os.O_CREAT)
                return
            time.sleep(pause)
        self._hold(self._file, os.O_RDWR | os.O_CREAT)

    def _hold(self, path: Path, flags: int, *, only_if_possible: bool = False) -> None:
        """Open and lock a path. With `only_if_possible`, it is no error if the file system can't lock it."""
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
        """Whether the file that was locked last is still the one at the lock file's path."""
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
            if not self._has_seen_rival:  # perhaps it is `replidict inspect`, which soon releases the lock
                self._has_seen_rival = True
                return
            raise StorageError(
                f"{self._file} was removed while this node ran, and another process created and locked another: two "
                f"processes use one directory. This one has stopped. {LOCK_ADVICE}. Start one of the two again, alone"
            ) from error
        except OSError as error:
            # Log this only once, because `check` is called every second. `OpenFiles` reports a missing directory.
            if not self._has_warned and not isinstance(error, FileNotFoundError):
                self._has_warned = True
                logger.warning("%s was removed and can't be recreated: %s. %s", self._file, error, LOCK_ADVICE)
            return
        self._has_warned = False
        self._has_seen_rival = False
        self._held.pop(1).close()  # the removed file
        logger.warning(
            "%s was removed while this node ran; it was recreated and locked again. %s", self._file, LOCK_ADVICE
        )

    def handed_over(self) -> None:
        """Close the files without unlocking them, because another process now has their descriptors."""
        while self._held:
            self._held.pop().close()

    def release(self) -> None:
        """Release the lock. Idempotent. Don't call this in a forked child: it would release its parent's lock."""
        if self.holds(self._file.parent):
            self.set_provisional(False)
        while self._held:
            file = self._held.pop()
            with suppress(OSError, ValueError):  # `ValueError` if the descriptor is closed
                unlock(file.descriptor)  # closing is not enough: gevent delays it for directories
            file.close()
