"""Creates and checks snapshots.

A snapshot is the state at one applied index, as a SQLite file (Raft 7, thesis 5).

Rules:

1. The state is copied in a single transaction, so the node can keep writing in the meantime.
2. Rows are copied with their checksums. A node that receives a snapshot checks every row before it installs anything,
   so damage never spreads, wherever it came from. The same pass builds the state in memory (see `load`).
3. A node that is at work pauses regularly while it checks rows, because its own thread needs the GIL, too. A node
   that loads a snapshot does not: it can't take part in writes until it has finished.
"""

import hashlib
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from replidict.errors import ReplidictError, StorageError
from replidict.fsm import digest
from replidict.fsm.key_map import MakeItem
from replidict.fsm.loaded_state import LoadedState, ReplacedState
from replidict.fsm.outcomes import Item
from replidict.runtime.fork_hooks import pause_for_fork
from replidict.runtime.gil_monitor import own_work
from replidict.runtime.progress import Progress, no_progress, reported
from replidict.storage import atomic_files, disk_space, schema
from replidict.storage.atomic_files import open_database, remove
from replidict.storage.damage import FAILURES, damaged, is_damage
from replidict.storage.node_file import path_of
from replidict.storage.schema import Applied, Damage, Origin, format_of, has_large, put_metadata
from replidict.storage.state.journal import merged_queries, read_journal
from replidict.storage.state.large_values import state_rows
from replidict.storage.state.state_table import (
    compare,
    key_rows,
    load_state,
    read_system_rows,
    session_rows,
    unfinished,
)
from replidict.storage.write_ahead_log import immutable_uri

type AbortCheck = Callable[[], None]
"""A function that is called regularly while a snapshot is being created or checked. If it raises an exception, the
work stops."""


CHECK_ROWS = 256
"""How many rows are checked between pauses. Checking this many takes a fraction of a millisecond."""

COPY_BYTES = 4 * 1024 * 1024
"""SQLite calls `check_abort` after it has copied about this many bytes, or a thousand rows if that is sooner. Long
intervals are harmless, because SQLite doesn't hold the GIL while it copies."""

STEPS_A_ROW = 5
"""Roughly how many steps SQLite's virtual machine takes for each row."""

PAUSE = 0.0005
"""The length of each pause during a long read, in seconds (rule 3)."""


def never_abort() -> None:
    """Do nothing (the default `AbortCheck`)."""


@dataclass(frozen=True)
class Snapshot:
    """A snapshot file. `index` and `term` identify the last entry that it includes. Only a backup has an
    `origin`."""

    path: Path
    index: int
    term: int
    size: int
    sha256: bytes
    revision: int
    keys: int
    format: int
    origin: Origin | None


def create(source_uri: str, target: Path, *, checked: bool = True) -> Snapshot:
    """Copy the state from a node's file to `target`, and check the copy. Can be called from any thread. If `checked` is
    False, the rows are left for the receiver to check, and this function hardly needs the GIL.

    Raises `StorageError` if the node's file is damaged, or another `ReplidictError` if the snapshot can't be written.
    In both cases, `target` is removed.
    """
    try:
        check_abort = partial(disk_space.spare_reserve, target.parent)
        check_abort()
        copy(source_uri, target, check_abort=check_abort)
        return check(target) if checked else describe(target)
    except (StorageError, Damage, *FAILURES) as error:
        remove(target)
        if isinstance(error, StorageError) or is_damage(error):
            check_source(source_uri)
        raise ReplidictError(f"{target}: could not take a snapshot: {error}") from error


def check_source(uri: str) -> None:
    """Raise `StorageError` if a node's file is damaged. This is called when a snapshot of the file has turned out to be
    damaged."""
    try:
        with open_database(uri) as db:
            db.execute("BEGIN")
            check_rows(db, schema.load_metadata(db)["applied"], never_abort)
    except (Damage, *FAILURES) as error:
        if isinstance(error, Damage) or is_damage(error):
            raise damaged(path_of(uri), f"{error}, so this node has stopped") from error


def copy(source_uri: str, target: Path, origin: Origin | None = None, *, check_abort: AbortCheck = never_abort) -> None:
    """Copy the state from a node's file to the new file `target`, which is neither synced nor checked. If `target`
    exists, it is replaced.

    Can be called from any thread. If it fails, it raises `Damage` or one of `FAILURES`.
    """
    with atomic_files.new_database(target) as db:
        db.execute(f"PRAGMA application_id = {schema.APPLICATION_ID}")
        db.execute("PRAGMA temp_store = MEMORY")
        db.execute("ATTACH ? AS source", (source_uri,))
        db.execute("BEGIN")  # begin here, so that the source's format can't change once it has been read
        source_format = format_of(db, "source")
        tables = _create_tables_like_source(db, source_format)
        (keys,) = db.execute("SELECT count(*) FROM source.state").fetchone()
        row_bytes = disk_space.used_bytes(db, "source") // (1 + keys)
        rows_between_calls = max(1, min(1000, COPY_BYTES // row_bytes))
        queries = {table: f"SELECT * FROM source.{table}" for table in tables}
        if has_large(source_format):
            queries["state"] = state_rows(source_format, "source")
        with _abortable(db, check_abort, STEPS_A_ROW * rows_between_calls):
            for table, rows in merged_queries(db, "source", queries).items():
                db.execute(f"INSERT INTO {table} {rows}")
            # Make the edits that the source has only recorded so far.
            edits = msgspec.structs.replace(unfinished(db, "source"), values=[])  # the copy has no large values
            edits.write(db)
            db.execute("INSERT INTO fact SELECT * FROM source.fact WHERE name IN ('applied', 'members')")
            if origin is not None:
                put_metadata(db, {"origin": origin})
            db.execute("COMMIT")


def _create_tables_like_source(db: sqlite3.Connection, source_format: int) -> list[str]:
    """Give an empty snapshot its format and its tables. Returns the names of the tables that hold the state."""
    target_format = source_format - has_large(source_format)  # the same without the tables for large values
    db.execute(f"PRAGMA user_version = {target_format}")
    # Create only the tables that the source has. Otherwise, two snapshots of the same state might not be identical
    # byte for byte.
    tables = schema.state_tables(target_format)
    is_copied_table = f"name IN ('fact', {', '.join(map(repr, tables))})"
    definitions = f"SELECT sql FROM source.sqlite_schema WHERE type = 'table' AND {is_copied_table} ORDER BY name"
    for (sql,) in db.execute(definitions).fetchall():
        db.execute(sql)
    return tables


@contextmanager
def _abortable(db: sqlite3.Connection, check_abort: AbortCheck, steps: int) -> Iterator[None]:
    """Call `check_abort` regularly while SQLite works in this block. If `check_abort` raises an exception, SQLite is
    interrupted, and the block raises that exception."""
    raised: list[BaseException] = []
    count_own_work = own_work()

    def handler() -> bool:
        count_own_work()
        pause_for_fork()
        try:
            check_abort()
        except BaseException as error:  # noqa: BLE001 -- raised below
            raised.append(error)
        return bool(raised)

    db.set_progress_handler(handler, steps)
    try:
        yield
    except sqlite3.Error:
        if raised:
            raise raised[0] from None
        raise
    finally:
        db.set_progress_handler(None, 0)


def check(path: Path, check_abort: AbortCheck = never_abort, progress: Progress = no_progress) -> Snapshot:
    """Read and check a whole snapshot. Raises `StorageError` if the file is damaged or is not a snapshot."""
    return _read(path, partial(check_rows, check_abort=check_abort, progress=progress), check_abort)[0]


def describe(path: Path) -> Snapshot:
    """Like `check`, but don't check the rows."""
    return _read(path, lambda db, applied: None)[0]


def load(
    path: Path, progress: Progress = no_progress, make_item: MakeItem = Item, replaces: ReplacedState | None = None
) -> tuple[Snapshot, LoadedState]:
    """Like `check`, but also return the snapshot's state. This never pauses for other threads."""
    return _read(path, lambda db, applied: load_state(db, applied, progress, make_item, replaces))


def _read[Read](
    path: Path, read_rows: Callable[[sqlite3.Connection, Applied], Read], check_abort: AbortCheck = never_abort
) -> tuple[Snapshot, Read]:
    """Check the structure of a snapshot, and call `read_rows`. Returns the snapshot and the result of that call."""
    try:
        uri = immutable_uri(path)
        with path.open("rb") as file:
            with open_database(uri) as db:
                file_format = format_of(db)
                with _abortable(db, check_abort, 1000 * STEPS_A_ROW):
                    metadata = _check_form(db, path, file_format)
                applied: Applied = metadata["applied"]
                result = read_rows(db, applied)
            # Hash the file last, so that the hash also shows damage to rows that have already been read.
            sha256 = hashlib.file_digest(file, "sha256").digest()
            size = file.tell()
    except Damage as error:
        raise StorageError(f"{path}: damaged: {error}") from error
    except FAILURES as error:
        raise StorageError(f"{path}: not a usable snapshot: {error}") from error
    origin = metadata.get("origin")
    snapshot = Snapshot(
        path, applied.index, applied.term, size, sha256, applied.revision, applied.rows, file_format, origin
    )
    return snapshot, result


def _check_form(db: sqlite3.Connection, path: Path, file_format: int) -> dict[str, Any]:
    """Check that a file is an intact snapshot of a known format, and return its metadata."""
    (application_id,) = db.execute("PRAGMA application_id").fetchone()
    if application_id != schema.APPLICATION_ID:
        raise StorageError(
            f"{path}: not a snapshot: it is empty, a SQLite file of another program, or an export. To load an export, "
            "use `replidict import`"
        )
    if db.execute("SELECT count(*) FROM sqlite_schema WHERE name = 'log'").fetchone()[0]:
        raise StorageError(
            f"{path}: not a backup, but the file that a node works with: open the node's directory, or make a new "
            "cluster of it with `replidict recover`"
        )
    if not schema.FIRST <= file_format <= schema.LATEST or has_large(file_format):
        raise StorageError(
            f"{path}: not a snapshot that this release can read: another release wrote it (format {file_format}). "
            "Upgrade replidict"
        )
    (verdict,) = db.execute("PRAGMA quick_check(1)").fetchone()
    if verdict != "ok":
        raise Damage(verdict)
    metadata = schema.load_metadata(db)
    if not metadata.keys() >= {"applied", "members"}:
        raise StorageError(f"{path}: not a snapshot: it has only the metadata {sorted(metadata)}")
    return metadata


def check_rows(
    db: sqlite3.Connection, applied: Applied, check_abort: AbortCheck, progress: Progress = no_progress
) -> None:
    """Check all rows of the state in a snapshot or a node's file, and compare the state with `applied`. Raises `Damage`
    if something is wrong, or `sqlite3.Error` if SQLite can't read the file."""
    total = applied.rows + (applied.system_rows or 0)
    count_own_work = own_work()

    def pause() -> None:
        count_own_work()
        check_abort()
        pause_for_fork()
        time.sleep(PAUSE)

    keys = 0
    system_rows = 0
    hash_sum = 0
    journal = read_journal(db)
    for keys, row in enumerate(reported(key_rows(db, journal), total, progress), 1):
        if applied.digest:
            hash_sum += digest.hash_keys([row])
        if keys % CHECK_ROWS == 0:
            pause()
    sessions = [digest.session_hash(*row) for row in session_rows(db)]
    hash_sum += sum(sessions)
    for system_rows, (name, data) in enumerate(read_system_rows(db, journal), 1):
        hash_sum += digest.system_row_hash(name, data)
        if system_rows % CHECK_ROWS == 0:
            progress((keys + system_rows) / max(total, keys + system_rows))
            pause()
    actual_digest = digest.digest_of(hash_sum, applied.revision, applied.next_position)
    compare(applied, keys, len(sessions), system_rows, actual_digest)
