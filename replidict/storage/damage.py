"""Tells a damaged file from a full or failing disk, and says what to do about each."""

from __future__ import annotations

import sqlite3

import msgspec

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

MEMORY_ADVICE = "Give the process more memory, then open it again: what was acknowledged is there."
"""What to do when a process is out of memory."""

FAILURES = (sqlite3.Error, OSError, ValueError, msgspec.MsgspecError)
"""The exceptions that reading or writing a file may raise. sqlite3 raises `ValueError` if it can't decode damaged
text."""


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
