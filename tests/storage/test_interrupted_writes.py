"""An exception at any point of a write stops the store, and no acknowledged write is lost
(guarantees: Durable, Fail-stop)."""

import errno
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

from replidict.errors import StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode_key
from replidict.storage import database, snapshot
from replidict.storage.directory import FILE_NAME
from replidict.storage.offline import inspect
from replidict.storage.state import large_values, state_table
from tests.support.storage import (
    Rig,
    copy_node_files,
    directory_in_memory,
    format_of,
    inconsistent_rows,
    put,
    raise_feature_level,
)

ERRORS: dict[str, list[Callable[[], BaseException]]] = {
    "others": [
        lambda: sqlite3.OperationalError("disk I/O error"),
        lambda: OverflowError("BLOB longer than INT_MAX bytes"),
        lambda: OSError(errno.ENOSPC, "No space left on device"),
        RecursionError,
    ],
    "no memory": [MemoryError],
    "Ctrl-C or exit": [KeyboardInterrupt, lambda: SystemExit("bad")],
}
"""The errors of each kind, which the statements raise in turn."""
WHEN = ("before", "after", "rolled back")
"""When the statement fails: before it is executed, after it, or after SQLite has rolled back the transaction, as it
does if memory runs out."""


LARGE = "x" * 300


@pytest.fixture
def base() -> Iterator[Path]:
    """A directory in memory that contains the file of a new node. Write-ahead logs are not preallocated."""
    with directory_in_memory() as path, pytest.MonkeyPatch.context() as patch:
        patch.setattr(database, "presize", lambda *_, **__: None)
        raise_feature_level(Rig(path / "new")).close()
        yield path


class Interrupted:
    """A connection on which a chosen statement raises an error."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self.count = 0
        self.at: int | None = None
        self.error: Callable[[], BaseException] = MemoryError
        self.when = "before"
        self.struck: str | None = None
        self.struck_commit = False

    def arm(self, at: int, error: Callable[[], BaseException], when: str) -> None:
        self.count = 0
        self.at = at
        self.error = error
        self.when = when

    def execute(self, sql: str, *args: Any) -> sqlite3.Cursor:
        self.count += 1
        assert self.struck is None or sql.startswith("DETACH"), f"{sql} after {self.struck} has failed"
        if self.count != self.at:
            return self._connection.execute(sql, *args)
        self.struck = sql
        self.struck_commit = sql == "COMMIT" or (sql.startswith("INSERT") and not self._connection.in_transaction)
        if self.when == "after":
            self._connection.execute(sql, *args)
        if self.when == "rolled back" and self._connection.in_transaction:
            self._connection.execute("ROLLBACK")
        raise self.error()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)


def cases(kind: str, statements: int) -> Iterator[tuple[int, Callable[[], BaseException], str]]:
    """Yield each statement's number, its error, and a time from `WHEN`: all times for `MemoryError`, otherwise one."""
    for number, error in zip(range(1, statements + 1), cycle(ERRORS[kind])):
        yield from ((number, error, when) for when in (WHEN if kind == "no memory" else [WHEN[number % 3]]))


@contextmanager
def small_steps() -> Iterator[None]:
    """Update the state table after each commit, a few rows at a time, and treat values of 300 bytes as large ones."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(large_values, "LARGE_BYTES", len(LARGE))
        patch.setattr(state_table, "GATHER_ENTRIES", 4)
        patch.setattr(state_table, "WHOLE_BYTES", 0)
        patch.setattr(state_table, "STEP_PAGES", 1)
        patch.setattr(state_table, "STEP_BYTES", 1)
        yield


def open_new_node(path: Path) -> tuple[Rig, Interrupted]:
    """Open a copy of the new node at `path`. Return it and its connection, on which statements can be made to fail."""
    shutil.copytree(path.parent / "new", path)
    node = Rig(path, wrap=Interrupted, log_retain=3)
    return node, node.wrapped


def write_everything(rig: Rig, acknowledged: dict[str, Any]) -> None:
    """Make writes of every kind, and record in `acknowledged` what the calls that have returned wrote."""
    for number in range(12):
        rig.put(f"k{number % 5}", number)
        acknowledged[f"k{number % 5}"] = number
    rig.perform(cmd.Delete(encode_key("k1")), put("k2", "both"))
    acknowledged.pop("k1")
    acknowledged["k2"] = "both"
    for key in "aab":
        rig.put(key, LARGE + key)
        acknowledged[key] = LARGE + key
    cut = rig.append(put("cut", LARGE))
    rig.store.commit()
    rig.log.truncate(cut[-1].index)
    rig._sequence -= 1
    rig.put("b", 1)
    acknowledged["b"] = 1
    rig.perform(cmd.Clear(), put("k9", "anew"))
    acknowledged.clear()
    acknowledged["k9"] = "anew"
    rig.put("k0", "last")
    acknowledged["k0"] = "last"


def statements(path: Path) -> int:
    """Count the statements from the first write to the end of `close`."""
    with small_steps():
        rig, connection = open_new_node(path)
        connection.arm(-1, MemoryError, "before")
        write_everything(rig, {})
        rig.close()
        return connection.count


def content_after_restart(path: Path) -> dict[Any, Any]:
    """Check that `inspect` finds no damage, open the file, and return its content."""
    assert inspect(path).damage is None
    with closing(Rig(path)) as rig:
        assert not inconsistent_rows(rig), "nothing is left over"
        return rig.content()


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("cached_checksums")
@pytest.mark.parametrize("kind", ERRORS)
def test_an_error_at_any_statement(base: Path, kind: str) -> None:
    """If any statement fails, the store executes no other, not even when it is closed. The file can be opened again,
    and contains every acknowledged write (guarantees: Durable, Fail-stop). That is also true if the process is killed
    at that moment."""
    total = statements(base / "whole")
    assert total > 60
    for number, make_error, when in cases(kind, total):
        path = base / str(number)
        acknowledged: dict[str, Any] = {}
        with small_steps():
            rig, connection = open_new_node(path)
            connection.arm(number, make_error, when)
            try:
                write_everything(rig, acknowledged)
            except (StorageError, KeyboardInterrupt, SystemExit) as error:
                assert isinstance(error, StorageError) or kind == "Ctrl-C or exit"  # noqa: PT017 -- `close` may fail instead
                with pytest.raises(StorageError, match=r"has stopped|damaged"):
                    rig.store.commit()
                with pytest.raises(StorageError, match=r"has stopped|damaged"):
                    rig.store.flush()
            killed = [copy_node_files(path, base / "killed")] if kind == "Ctrl-C or exit" else []
            try:
                rig.close()
            except KeyboardInterrupt, SystemExit:
                rig.close_files()
            assert connection.struck is not None
        for left in (path, *killed):
            found = content_after_restart(left)
            missing = {key: found.get(key) for key, value in acknowledged.items() if found.get(key) != value}
            if missing:  # then the next command was committed, although that was not acknowledged
                is_after_commit = connection.struck.startswith("SELECT")  # which updates the high-water mark
                assert is_after_commit or (connection.struck_commit and when == "after"), (connection.struck, missing)
        shutil.rmtree(path)


def test_a_failed_step_takes_nothing_from_what_has_gathered(base: Path) -> None:
    """If updating the state table fails, the changes that were in the transaction are still held in memory."""
    path = base / "node"
    with small_steps():
        rig, connection = open_new_node(path)
        for number in range(20):
            rig.put(f"k{number}", number)
        gathered_before = [changes.index for changes in rig.store.table.gathered]
        connection.arm(4, MemoryError, "rolled back")  # the fourth statement fails, inside the transaction
        with pytest.raises(StorageError):
            rig.store.update_table()
        assert connection.struck is not None and connection.struck != "COMMIT"
        assert [changes.index for changes in rig.store.table.gathered] == gathered_before
        rig.close()
    assert content_after_restart(path) == {f"k{number}": number for number in range(20)}


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.usefixtures("cached_checksums")
@pytest.mark.parametrize("kind", ERRORS)
def test_an_error_at_any_statement_of_an_install(base: Path, kind: str) -> None:
    """If any statement fails while a snapshot is installed, the file contains either the old state (in format 14) or
    the whole snapshot (in format 16).
    """
    source = raise_feature_level(Rig(base / "source"), 9)
    for number in range(30):
        source.put(f"new{number}", number)
    source.store.flush()
    taken = snapshot.create(source.store.file.uri, base / "snapshot")
    source.close()
    new = {f"new{number}": number for number in range(30)}
    for number, make_error, when in cases(kind, 25):
        path = base / "node"
        rig, connection = open_new_node(path)
        rig.put("old", 1)
        connection.arm(number, make_error, when)
        try:
            rig.store.install(f"{taken.path.as_uri()}?mode=ro")
        except StorageError, KeyboardInterrupt, SystemExit:
            pass
        except Exception:  # noqa: BLE001 -- the snapshot could not be opened, which the store survives
            assert connection.struck is not None and connection.struck.startswith("ATTACH")
        failed_statement = connection.struck
        connection.at = None
        rig.close()
        assert (content_after_restart(path), format_of(path / FILE_NAME)) in (({"old": 1}, 14), (new, 16)), (
            failed_statement
        )
        shutil.rmtree(path)
    assert failed_statement is None, "there are more statements than were tried"


def test_a_failed_store_is_closed_without_a_write(base: Path) -> None:
    """Closing a store that has failed writes nothing, and acknowledged writes are still there."""
    path = base / "node"
    rig, connection = open_new_node(path)
    rig.put("k", 1)
    rig.append(put("k", 2))
    rig.store.file.fail(StorageError("the node has stopped"))
    connection.struck = "what ended the node"  # from here on, every statement fails the test
    rig.close()
    assert content_after_restart(path) == {"k": 1}
