"""Distinguishes a damaged file from a full or failing disk, and provides the advice for each in error messages."""

import errno
import os
import shlex
import sqlite3
from contextlib import ExitStack
from pathlib import Path

import msgspec

from replidict.errors import DamagedStorageError

_DISK_ADVICE = (
    "Make sure the disk has space and is healthy, and that this user may write to every file in the directory, then "
    "open it again: no acknowledged write is lost."
)
"""What to do about a disk that fails, is full, or is not writable."""

FULL_ADVICE = (
    "Its disk is full. Make room until `df` shows 16 MiB as available, then open it again: no acknowledged write is "
    "lost."
)
"""What to do if a node has no room to start. Freeing that much may not be enough, if root has used its own reserve."""

MEMORY_ADVICE = "Give the process more memory, then open it again: no acknowledged write is lost."
"""What to do when a process is out of memory."""

_NOT_USED = "The file is damaged, and this node will not use it"
_DESCRIPTORS_NEEDED = 16

FAILURES = (sqlite3.Error, OSError, ValueError, msgspec.MsgspecError)
"""The exceptions that reading or writing a file may raise. sqlite3 raises `ValueError` if it can't decode damaged
text."""

_IO_ERRORS = (errno.EIO, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO))
"""ext4 and XFS raise the last two if their own records of a file are damaged."""


def damaged(file: Path, what: str, *, repairable: bool = True) -> DamagedStorageError:
    """Return the error for a node's database. `what` describes the damage."""
    finding = f"{file}: {what}"
    if repairable:
        outlook = "A member of a healthy cluster repairs itself when it is restarted"
    else:
        outlook = "A restart won't repair it"
    return damage_error(finding, f"{_NOT_USED}. {outlook}. {damage_advice(file.parent)}")


def unrepaired(directory: Path, finding: str, why: str) -> DamagedStorageError:
    """Return the error for a node that can't be opened. `why` says what prevents a repair."""
    return damage_error(finding, f"{_NOT_USED}. It can't repair itself, because {why}. {damage_advice(directory)}")


def damage_error(finding: str, advice: str) -> DamagedStorageError:
    """Return an error whose `finding` is also available without the advice."""
    error = DamagedStorageError(f"{finding}. {advice}")
    error.finding = finding
    return error


def damage_advice(directory: Path) -> str:
    """Return what to do about damage in a node's directory."""
    paths = shlex.join([str(directory), f"{directory.absolute()}-restored"])
    return (
        f"Keep the directory. If this is the only node, `replidict restore {paths}` saves what it can, and says if "
        "anything is missing. Add --address if the node has one. To replace a member by hand, start it with a new "
        "directory. If it has join=, first remove it from the cluster. Never give a member an older file back: it "
        "would forget votes and entries that others count on."
    )


def file_advice() -> str:
    """Return advice for a file that is intact, but could not be opened or written."""
    return descriptors_advice() or _DISK_ADVICE


def descriptors_advice() -> str:
    """Return advice if this process is short of file descriptors, or else an empty string. SQLite doesn't say why it
    can't open a file, so this tries to open as many as a node needs."""
    with ExitStack() as opened:
        try:
            for _ in range(_DESCRIPTORS_NEEDED):
                opened.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):
                return "This process has run out of file descriptors: close files, or raise its limit (`ulimit -n`)."
    return ""


def sqlite_code(error: sqlite3.Error) -> int:
    """Return the primary result code of an error, such as `SQLITE_FULL`, or 0 if it has none."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


def describe_error(error: BaseException) -> str:
    """Return the message of an error. The message is prefixed with the error's class name, except for SQLite and
    operating system errors. An error without a message is described by its class name alone."""
    if isinstance(error, sqlite3.Error | OSError) and str(error):
        return str(error)
    return f"{type(error).__name__}: {error}".removesuffix(": ")


def is_damage(error: BaseException) -> bool:
    """Whether this error means that the file is damaged, and not that the disk is full or can't be written to. An
    `OSError` doesn't say whether a read or a write has failed, so a reader asks `is_unreadable` instead."""
    if isinstance(error, sqlite3.Error):
        if getattr(error, "sqlite_errorcode", 0) in (sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_CORRUPTFS):
            return True
        return sqlite_code(error) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
    return not isinstance(error, OSError)


def is_unreadable(error: BaseException) -> bool:
    """Whether this error of a reader means that a part of a file is lost: it is damaged, or the disk can't read it.
    File systems with checksums report a flipped bit as an error of the disk. But a file that could not be examined or
    opened may well be intact."""
    if isinstance(error, OSError):
        return is_io_error(error) and error.filename is None  # only calls that take a path name it
    # SQLite's other I/O errors are about locks, its index and the like. A lack of memory or space causes these, too.
    return is_damage(error)


def is_io_error(error: BaseException) -> bool:
    """Whether this error means that the disk is failing."""
    if isinstance(error, sqlite3.Error):
        return sqlite_code(error) == sqlite3.SQLITE_IOERR
    return isinstance(error, OSError) and error.errno in _IO_ERRORS
