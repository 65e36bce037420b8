"""Creates files that only their owner can read, and that appear under their final name only when they are complete."""

import errno
import os
import secrets
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path

from replidict.errors import StorageError
from replidict.runtime.files import exists, names_in, open_if_found
from replidict.runtime.fork_hooks import using_sqlite
from replidict.runtime.logging_thread import Logger
from replidict.runtime.operating_system import BINARY, sqlite_uri, sync
from replidict.runtime.paths import expand_home
from replidict.runtime.threads import in_own_thread
from replidict.signals import ignoring
from replidict.storage.damage import file_advice, is_unreadable

logger = Logger(__name__)


@contextmanager
def new_file(path: str | os.PathLike[str]) -> Iterator[tuple[Path, Path]]:
    """A context manager for creating a file. It yields a temporary path and the final path. The block must write and
    sync the file at the temporary path; the file is then moved to the final path.

    Raises `FileExistsError` if there is a file at the final path before or after the block, `ValueError` if `path`
    can't be the path of a file, or another `OSError` if the file can't be moved there.
    """
    target = _target(path)
    if exists(target, follow_symlinks=False):
        raise _exists(target)
    temporary = target.with_name(f".{target.name[:200]}.{secrets.token_hex(4)}.part")
    try:
        yield temporary, target
        try:
            rename_without_replacing(temporary, target)
        except FileExistsError:
            raise _exists(target) from None
        sync_name(target)
    finally:
        remove(temporary)


def _target(path: str | os.PathLike[str]) -> Path:
    """Return the absolute path of a file to create. Raises `ValueError` if `path` is no path, or has no name."""
    try:
        target = expand_home(path)
    except TypeError:
        target = Path()  # it has no name, so it is refused below
    if not target.name:
        raise ValueError(
            f"path={os.fspath(path) if isinstance(path, Path) else path!r}: must be the path of a file to be made"
        )
    return target.absolute()


def _exists(target: Path) -> FileExistsError:
    return FileExistsError(errno.EEXIST, "a backup never replaces a file: give another path, or remove it", str(target))


def rename_without_replacing(temporary: Path, target: Path) -> None:
    """Give a finished file its final name. Raises `FileExistsError` if that name is taken, or another `OSError`."""
    try:
        os.link(temporary, target)  # unlike a rename, a link never replaces another file
    except FileExistsError:
        raise
    except OSError:  # the file system has no hard links
        if exists(target, follow_symlinks=False):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(target)) from None
        temporary.rename(target)
    remove(temporary)


def remove(path: Path) -> None:
    """Remove a file if it exists. Errors are ignored."""
    with ignoring(OSError):
        path.unlink()


def remove_all(folder: Path, prefix: str) -> None:
    """Like `remove`, for the files whose names begin with `prefix`. Raises `StorageError` if they can't be listed."""
    for name in names_in(folder):
        if name.startswith(prefix):
            remove(folder / name)


def sync_name(path: Path) -> None:
    """Sync the parent of a new file or directory, so that the new name is on disk. Does nothing without read permission
    on the parent. Raises `OSError`."""
    with suppress(PermissionError):
        sync(path.parent)


def read_small_file(path: Path) -> bytes:
    """Return the content of a file that a node can do without. It is empty if the file is missing, or if the disk can't
    read its blocks, which is the same as garbled content. Raises `StorageError`."""
    if (file := open_if_found(path)) is None:
        return b""
    try:
        with file:
            return file.read()
    except OSError as error:
        if not is_unreadable(error):
            raise StorageError(f"{path}: can't be read: {error}. {file_advice()}") from error
        logger.warning("%s can't be read, and counts as damaged: %s. Check the disk", path, error)
        return b""


def write_atomically(path: Path, text: str) -> None:
    """Write a file atomically, so that a crash can't leave it half written. Raises `StorageError`."""
    temporary = path.with_suffix(".new")
    try:
        make_private(temporary)
        temporary.write_text(text, encoding="utf-8")
        sync(temporary)
        temporary.replace(path)
        sync(path.parent)
    except OSError as error:
        raise StorageError(f"{path}: could not be written: {error}") from error
    finally:
        remove(temporary)


def owner_only_opener(path: str, flags: int) -> int:
    """An `opener` for `open`. The files that it creates can be read and written only by their owner."""
    return os.open(path, flags | BINARY, 0o600)


def make_private(path: Path) -> None:
    """Create an empty file that only its owner can read or write. An existing file is replaced."""
    path.unlink(missing_ok=True)
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))


@contextmanager
def open_database(uri: str) -> Iterator[sqlite3.Connection]:
    """Connect to a database in autocommit mode. In this package's threads, forks wait for the block, so long work must
    call `pause_for_fork`."""
    forks_waiting = using_sqlite() if in_own_thread() else nullcontext()
    with forks_waiting, closing(sqlite3.connect(uri, uri=True, isolation_level=None)) as db:
        yield db


@contextmanager
def new_database(path: Path) -> Iterator[sqlite3.Connection]:
    """Create an empty database with `make_private`, and connect to it. SQLite writes no journal and syncs nothing, so
    nobody may read the file before it is complete."""
    make_private(path)
    # Given a plain path, some builds of SQLite can't attach a file by its URI.
    with open_database(sqlite_uri(path)) as db:
        db.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
        yield db
