"""Reads a table of a user's SQLite database, and writes and reads an export as one.

sqlite-utils is imported only when it is needed, because it imports pandas and NumPy if they are installed.
"""

import json
import os
import shutil
import sqlite3
import stat
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

lazy from sqlite_utils import Database

from replidict.cli.formats.exports import entry_of, fields_of, from_line, hint_at_backup
from replidict.cli.formats.source import FileEntry, InvalidFile
from replidict.cli.formats.tables import entry_of_row, existing_name
from replidict.errors import ReplidictError
from replidict.messages import client_messages as msg
from replidict.runtime.files import exists, is_file, status_of
from replidict.runtime.operating_system import sqlite_uri, sync
from replidict.storage.atomic_files import new_database, new_file
from replidict.storage.schema import APPLICATION_ID
from replidict.storage.write_ahead_log import immutable_uri
from replidict.text import brief

TABLE = "entries"
COLUMNS = {"key": str, "value": str, "key_is_json": int, "ttl": float, "expires_at_ms": int, "job": str}
"""The columns of an export's table. `key` is not unique, because the keys 1 and "1" have the same text."""

LATER_COLUMNS = {"exported_at": float}
"""The columns that the exports of release 1.3.3 and earlier lack."""

_write_json = json.JSONEncoder(allow_nan=False, ensure_ascii=False).encode
"""Leaves text unescaped, so that `LIKE` finds it."""


def _as_sqlite_utils(connection: sqlite3.Connection) -> Database:
    """Raises `ReplidictError` if sqlite-utils can't be imported."""
    try:
        from sqlite_utils import Database
    except Exception as error:
        raise ReplidictError(
            f"can't load sqlite-utils, which reads and writes tables: {type(error).__name__}: {error}. It imports "
            "pandas and NumPy if they are installed, so check those, too"
        ) from error
    return Database(connection, execute_plugins=False)


# -- import -----------------------------------------------------------------------------------------------------------


def is_database(path: Path) -> bool:
    """Whether this is a file of SQLite. Reads nothing from a pipe."""
    return is_file(path) and _header_of(path).startswith(b"SQLite format 3")


def _header_of(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(100)


def _columns_of(db: Database, table: str) -> list[str]:
    # Unlike `Table.columns`, this includes generated columns.
    return [column["name"] for column in db.query("SELECT name FROM pragma_table_xinfo(?) WHERE hidden != 1", [table])]


def _has_exported_columns(db: Database, table: str) -> bool:
    return set(_columns_of(db, table)).issuperset(COLUMNS)


class SourceTable:
    """A table or a view that is being imported."""

    def __init__(self, db: Database, name: str | None, key: str | None) -> None:
        """`key` is the column with the keys. An export needs neither that nor `name`. Raises `InvalidFile` or
        `sqlite3.Error`."""
        tables = [*db.table_names(), *db.view_names()]
        if name is None and _has_exported_columns(db, TABLE):
            name = TABLE
        if name is None:
            if db.execute("PRAGMA application_id").fetchone()[0] == APPLICATION_ID:
                raise InvalidFile(
                    "this is a backup or a node's own file, not an export: use `replidict restore` with the backup, or "
                    "with the node's directory"
                )
            listed = ", ".join(map(brief, tables)) or "none"
            raise InvalidFile(f"this is an SQLite database: pass --table NAME and --key COLUMN. Its tables: {listed}")
        name = existing_name("table", name, tables)
        has_exported_columns = _has_exported_columns(db, name)
        if key is None and not has_exported_columns:
            raise InvalidFile(f"--table needs --key COLUMN: name the column of {brief(name)} that has the keys")
        self._key = existing_name("column", key or "key", _columns_of(db, name))
        self._is_export = has_exported_columns and self._key == "key"
        self._table = db[name]
        self._row_count = self._table.count
        self._rows_read = 0

    def done(self) -> float:
        """Return the fraction of the rows that has been read."""
        return self._rows_read / max(self._row_count, 1)

    def entries(self, *, text_keys: bool) -> Iterator[FileEntry]:
        """Yield an entry for each row. With `text_keys`, an integer key becomes a string, except in an export. Raises
        `InvalidFile`."""
        with _errors_as_invalid_file():
            for row in self._table.rows:
                self._rows_read += 1
                try:
                    entry = _exported_entry(row) if self._is_export else entry_of_row(row, self._key, text_keys)
                except (InvalidFile, ValueError) as error:
                    raise InvalidFile(f"row {self._rows_read:,}: {error}") from error
                yield entry
        if self._is_export:
            hint_at_backup()


def _exported_entry(row: dict[str, Any]) -> FileEntry:
    """The reverse of `_row_of`. Raises `ValueError` if somebody has made the row invalid."""
    fields = {
        name: row[name] for name in COLUMNS | LATER_COLUMNS if name != "key_is_json" and row.get(name) is not None
    }
    json_columns = ["key", "value", "job"] if row["key_is_json"] else ["value", "job"]
    for name in json_columns:
        if name in fields:
            try:
                fields[name] = from_line(str(fields[name]))
            except ValueError as error:
                raise ValueError(f"the column {name!r}: {error}") from error
    return entry_of(fields, None)


@contextmanager
def open_table(path: Path, name: str | None, key: str | None) -> Iterator[SourceTable]:
    """Open a table without changing its database. Raises `InvalidFile`."""
    with _uri_for_reading(path.resolve()) as uri:
        with _errors_as_invalid_file():
            connection = sqlite3.connect(uri, uri=True)
        with closing(connection):
            with _errors_as_invalid_file():
                table = SourceTable(_as_sqlite_utils(connection), name, key)
            yield table


@contextmanager
def _uri_for_reading(path: Path) -> Iterator[str]:
    """Yield a URI with which SQLite reads a database.

    In WAL mode, SQLite's locks need the files `-wal` and `-shm`. If those are missing and can't be created, the
    database is read without locks, and is refused if a program has changed it meanwhile.
    """
    log = Path(f"{path}-wal")
    is_in_wal_mode = _header_of(path)[18:19] == b"\x02"
    has_lock_files = exists(log) and exists(f"{path}-shm")
    if not is_in_wal_mode or has_lock_files or _may_create_lock_files(path):
        yield f"{sqlite_uri(path)}?mode=ro"
        return
    before = _versions_of(path, log)
    if exists(log):  # `immutable` would ignore the writes that are only in the log
        with TemporaryDirectory() as folder:
            shutil.copyfile(path, Path(folder, "copy"))
            shutil.copyfile(log, Path(folder, "copy-wal"))
            yield sqlite_uri(Path(folder, "copy"))
    else:
        yield immutable_uri(path)
    if _versions_of(path, log) != before:
        raise InvalidFile("a program has changed it while it was being read: import it again")


def _may_create_lock_files(path: Path) -> bool:
    """Whether this user can create `-wal` and `-shm` files that the database's other users can write to. Otherwise
    all their writes would fail."""
    if not (os.access(path.parent, os.W_OK) and os.access(path, os.W_OK)):
        return False
    if sys.platform == "win32" or os.geteuid() == 0:  # SQLite gives root's files to the database's owner
        return True
    database = path.stat()
    folder = path.parent.stat()
    new_group = folder.st_gid if folder.st_mode & stat.S_ISGID else os.getegid()
    return new_group == database.st_gid or not database.st_mode & stat.S_IWGRP


def _versions_of(*paths: Path) -> list[tuple[int, int]]:
    """Return the size and the time of the last change of each file that exists."""
    return [(status.st_size, status.st_mtime_ns) for status in map(status_of, paths) if status is not None]


@contextmanager
def _errors_as_invalid_file() -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        why = str(error).partition(" with text ")[0]  # Python quotes a cell that is not UTF-8
        raise InvalidFile(f"SQLite can't read it: {why}") from error


# -- export -----------------------------------------------------------------------------------------------------------


def write_table(path: Path, entries: Iterable[msg.EncodedEntry]) -> int:
    """Create a database with the table `entries`, and return the number of its rows. The file appears only when it is
    complete. Raises `FileExistsError`, another `OSError`, or `sqlite3.Error`."""
    exported_at = time.time()
    with new_file(path) as (temporary, _):
        with new_database(temporary) as connection:
            table = _as_sqlite_utils(connection).create_table(TABLE, COLUMNS | LATER_COLUMNS, not_null=["key", "value"])
            # A batch is held in memory, and each of its values may have several megabytes.
            table.insert_all((_row_of(entry, exported_at) for entry in entries), batch_size=20)
            table.create_index(["key"])
            count = table.count
        sync(temporary)
    return count


def _row_of(entry: msg.EncodedEntry, exported_at: float) -> dict[str, Any]:
    """Return the row of an exported table for this entry. A key that is not text is stored as JSON, like the value."""
    fields = fields_of(entry, exported_at)
    key = fields["key"]
    is_text = isinstance(key, str)
    job = fields.get("job")
    return {
        "key": key if is_text else _write_json(key),
        "value": _write_json(fields["value"]),
        "key_is_json": not is_text,
        "ttl": fields.get("ttl"),
        "expires_at_ms": fields.get("expires_at_ms"),
        "job": None if job is None else _write_json(job),
        "exported_at": fields.get("exported_at"),
    }
