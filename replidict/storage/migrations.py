"""Brings the file of an old release up to date when a node opens it. Tools that only read leave the file as it is.

Each migration is atomic. If the process is killed, the next start repeats it. None changes the log or the state: their
feature level rises through the log (see `node.feature_level`).
"""

import sqlite3
from pathlib import Path

from replidict.runtime.operating_system import sync
from replidict.storage import atomic_files, disk_space
from replidict.storage.damage import sqlite_code
from replidict.storage.node_file import NodeFile
from replidict.version import OLDEST


def convert_to_auto_vacuum(db: sqlite3.Connection, file: Path) -> bool:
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
        except sqlite3.OperationalError as error:
            if sqlite_code(error) != sqlite3.SQLITE_FULL:
                raise
            return False
        sync(copy)
        db.close()  # also removes the empty write-ahead log
        copy.replace(file)
        sync(file.parent)
    finally:
        atomic_files.remove(copy)
    return True


def upgrade_format(file: NodeFile) -> None:
    """Give the file at least the format of `OLDEST`, which all code that writes assumes. Raises `StorageError`."""
    if file.format.level < OLDEST.level:
        with file.writing(), file.transaction():
            file.format.upgrade_to(OLDEST.level)
