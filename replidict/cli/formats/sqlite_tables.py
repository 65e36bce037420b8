"""Reads a table of a user's SQLite database, and writes an export as one."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from replidict.cli.formats.exports import fields_of, write_json
from replidict.cli.formats.source import FileEntry, InvalidFile
from replidict.cli.formats.tables import load_sqlite_utils, name_among, no_such
from replidict.errors import brief
from replidict.messages import client_messages as msg
from replidict.runtime.operating_system import sqlite_uri, sync
from replidict.storage.atomic_files import new_database, new_file

if TYPE_CHECKING:
    from sqlite_utils import Database

COLUMNS = {"key": str, "value": str, "key_is_json": int, "ttl": float, "expires_at_ms": int, "job": str}
"""The columns of the table `entries`. `key` is not unique, because the keys 1 and "1" have the same text."""


def _database(connection: sqlite3.Connection) -> Database:
    load_sqlite_utils()
    from sqlite_utils import Database

    return Database(connection, execute_plugins=False)


def _existing(what: str, name: str, present: list[str]) -> str:
    if (found := name_among(present, name)) is None:
        raise no_such(what, name, present)
    return found


class SourceTable:
    """A table or a view that is being imported."""

    def __init__(self, db: Database, name: str, key: str) -> None:
        """`key` is the column with the keys. Raises `InvalidFile` or `sqlite3.Error`."""
        name = _existing("table", name, [*db.table_names(), *db.view_names()])
        # Unlike `Table.columns`, this includes generated columns.
        columns = db.query("SELECT name FROM pragma_table_xinfo(?) WHERE hidden != 1", [name])
        self._key = _existing("column", key, [column["name"] for column in columns])
        self._table = db[name]
        self._count = self._table.count
        self._read = 0

    def done(self) -> float:
        """Return the fraction of the rows that has been read."""
        return self._read / max(self._count, 1)

    def entries(self, *, text_keys: bool) -> Iterator[FileEntry]:
        """Yield an entry for each row. With `text_keys`, an integer key becomes a string. Raises `InvalidFile`."""
        with _as_invalid():
            for row in self._table.rows:
                self._read += 1
                key = row.pop(self._key)
                if key is None or (isinstance(key, str) and not key.strip()):
                    raise InvalidFile(f"row {self._read:,}: the key is missing: the column {brief(self._key)} is empty")
                yield FileEntry(None, str(key) if text_keys and isinstance(key, int) else key, row)


@contextmanager
def open_table(path: str, name: str, key: str) -> Iterator[SourceTable]:
    """Open a table without changing its database. Raises `InvalidFile`."""
    with _as_invalid():
        connection = sqlite3.connect(f"{sqlite_uri(Path(path))}?mode=ro", uri=True)
    with closing(connection):
        with _as_invalid():
            table = SourceTable(_database(connection), name, key)
        yield table


@contextmanager
def _as_invalid() -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        raise InvalidFile(f"SQLite can't read it: {error}") from error


def write_table(path: Path, entries: Iterable[msg.EncodedEntry]) -> int:
    """Create a database with the table `entries`, and return the number of its rows. The file appears only when it is
    complete. Raises `FileExistsError`, another `OSError`, or `sqlite3.Error`."""
    with new_file(path) as (temporary, _):
        with new_database(temporary) as connection:
            table = _database(connection).create_table("entries", COLUMNS, not_null=["key", "value"])
            # A batch is held in memory, and each of its values may have several megabytes.
            table.insert_all(map(_row_of, entries), batch_size=20)
            table.create_index(["key"])
            count = table.count
        sync(temporary)
    return count


def _row_of(entry: msg.EncodedEntry) -> dict[str, Any]:
    fields = fields_of(entry)
    key = fields["key"]
    is_text = isinstance(key, str)
    job = fields.get("job")
    return {
        "key": key if is_text else write_json(key),
        "value": write_json(fields["value"]),
        "key_is_json": not is_text,
        "ttl": fields.get("ttl"),
        "expires_at_ms": fields.get("expires_at_ms"),
        "job": job and write_json(job),
    }
