"""A store and a state machine without a node. Tests use them step by step, as a node would."""

import shutil
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from replidict import Options
from replidict.errors import DamagedStorageError, StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.outcomes import BatchApplied
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC, encode_key
from replidict.messages.peer_messages import Entry
from replidict.storage import schema
from replidict.storage.database import connect
from replidict.storage.directory import FILE_NAME, Directory, founded_by
from replidict.storage.log import CachedLog
from replidict.storage.offline import inspect
from replidict.storage.scrubber import Scrubber
from replidict.storage.snapshot import Snapshot, create
from replidict.storage.store import Store

encode = DEFAULT_CODEC.encode
WAL = f"{FILE_NAME}-wal"
FRAME = 24 + 4096  # bytes of a frame in the write-ahead log


def all_entries(log: CachedLog) -> list[Entry]:
    """Return the whole log. One call of `entries_from` may return fewer entries, if some are only on disk."""
    entries: list[Entry] = []
    while more := log.entries_from(log.start.index + 1 + len(entries), sys.maxsize):
        entries += more
    return entries


class Rig:
    """The disk and the state of one node. Entries count as committed as soon as they are durable."""

    def __init__(
        self,
        path: Path,
        *,
        log_retain: int = 0,
        founders: Sequence[str] = ("local",),
        wrap: Callable[[sqlite3.Connection], Any] | None = None,
    ) -> None:
        with ExitStack() as files:
            self.directory = files.enter_context(closing(Directory(path)))
            self.file = self.directory.file
            self.directory.create_database(founders[0], lambda: founded_by(founders))
            self.connection = files.enter_context(closing(connect(self.file, "fsync")))
            wal: Any = self.connection.wal
            self.wrapped: Any = wrap(self.connection) if wrap else self.connection
            self.store = Store(self.wrapped, self.file.as_uri(), log_retain=log_retain, mark=wal.mark)
            self.store.file.wal = wal
            self.log: Any = self.store.log
            self.machine = StateMachine(DEFAULT_CODEC)
            self.store.load_into(self.machine)
            self.store.finish_opening()
            self.replayed = self.log.last_index - self.store.applied.index
            self.apply(self.log.entries_from(self.store.applied.index + 1, 1 << 62))
            self.close_files = files.pop_all().close
        self._session = 0
        self._sequence = 0

    def close(self) -> None:
        self.store.close()
        self.close_files()

    def crash(self) -> None:
        """Close the files without writing anything."""
        self.close_files()

    def append(self, *operations: cmd.Operation, term: int = 1) -> list[Entry]:
        """Append an entry to the log, without making it durable. Before that, update the state table, as a node does
        after it has answered its callers."""
        self.store.update_table()
        if term > self.store.member.term:
            self.store.member.set_vote(term, None)
        entries = []
        if not self._session:
            self._session = self.log.last_index + 1
            entries.append(Entry(self._session, term, cmd.encode(cmd.OpenSession(b"nonce of the rig"))))
        self._sequence += 1
        batch = cmd.Batch(self._session, self._sequence, self._sequence - 1, list(operations))
        entries.append(Entry(self.log.last_index + 1 + len(entries), term, cmd.encode(batch)))
        self.log.append(entries)
        return entries

    def apply(self, entries: list[Entry]) -> None:
        for entry in entries:
            outcome = self.machine.apply(entry.index, entry.command)
            assert not isinstance(outcome, BatchApplied) or isinstance(outcome.results, list), outcome
            self.store.record(entry.term, self.machine.take_changes())

    def commit(self, entries: list[Entry]) -> None:
        """Make the log durable, and apply these entries."""
        self.store.commit()
        self.apply(entries)

    def perform(self, *operations: cmd.Operation, term: int = 1) -> None:
        """Append, commit and apply. When this returns, the operations are acknowledged."""
        self.commit(self.append(*operations, term=term))

    def append_alone(self, command: cmd.Command) -> Entry:
        """Append a command that is an entry by itself, without making it durable."""
        if not self.store.member.term:
            self.store.member.set_vote(1, None)
        entry = Entry(self.log.last_index + 1, self.store.member.term, cmd.encode(command))
        self.log.append([entry])
        return entry

    def perform_alone(self, command: cmd.Command) -> None:
        """Like `perform`, for a command that is an entry by itself."""
        self.commit([self.append_alone(command)])

    def put(self, key: str, value: Any) -> None:
        self.perform(put(key, value))

    def put_many(self, key: str, count: int, value: Any = 0) -> list[Entry]:
        """Commit `count` writes at once, then apply them one by one."""
        entries = [entry for _ in range(count) for entry in self.append(put(key, value))]
        self.commit(entries)
        return entries

    def snapshot(self, path: Path) -> Snapshot:
        """Take a snapshot of everything that is applied."""
        self.store.flush()
        return create(self.store.file.uri, path)

    def install(self, snapshot: Snapshot) -> None:
        """Install a snapshot, and load it into the state machine. The next write opens a new session."""
        self.store.install(f"{snapshot.path.as_uri()}?mode=ro")
        self.store.load_into(self.machine)
        self._session = 0
        self._sequence = 0

    def wal(self) -> bytes:
        """Return the current write-ahead log."""
        return Path(f"{self.file}-wal").read_bytes()

    def content(self) -> dict[Any, Any]:
        return {key: DEFAULT_CODEC.decode(item.value) for key, item in self.machine.items.items()}

    def everything(self) -> tuple[Any, ...]:
        """Return all state that a restart must not change."""
        entries = all_entries(self.log)
        items = [(key, item.value, item.revision, item.position) for key, item in self.machine.items.items()]
        vote = (self.store.member.term, self.store.member.voted_for)
        end = (self.log.last_index, self.log.last_term)
        return items, dict(self.machine.sessions), vote, self.store.member.members, end, entries


def open_rig(path: Path, **arguments: Any) -> closing[Rig]:
    return closing(Rig(path, **arguments))


def crash_and_reopen(one: Rig) -> closing[Rig]:
    """Let a rig crash, and open its directory again."""
    one.crash()
    return open_rig(one.directory.path)


def put(key: Any, value: Any) -> cmd.Put:
    return cmd.Put(encode_key(key), encode(value))


def raise_feature_level(one: Rig, level: int = 2) -> Rig:
    """Raise the feature level. From level 2 on, large values are stored separately."""
    one.perform_alone(cmd.RaiseLevel(level))
    return one


def copy_node_files(source: Path, target: Path, *, with_high_water_mark: bool = True) -> Path:
    """Copy the database, its write-ahead log and its high-water mark, as they are now, into `target`. Returns that."""
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(parents=True)
    for name in (FILE_NAME, f"{FILE_NAME}-wal", *(["mark"] if with_high_water_mark else [])):
        if (source / name).exists():
            shutil.copy(source / name, target / name)
    return target


class Failing:
    """A connection on which a chosen statement fails, as on a broken disk."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self.statements: list[str] = []
        self.fails: str | None = None

    def execute(self, sql: str, *args: Any) -> sqlite3.Cursor:
        self.statements.append(sql.split("(")[0].strip())
        if self.fails is not None and sql.startswith(self.fails):
            raise sqlite3.OperationalError("disk I/O error")
        return self._connection.execute(sql, *args)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)


def delete_directory(path: Path) -> None:
    """Delete the directory of a running node. It is renamed first, or the node could create `lock` in it again."""
    shutil.rmtree(path.rename(path.with_name("deleted")))


def whole_or_error(path: Path, expected: tuple[Any, ...]) -> str:
    """Open a node. Returns "whole" if everything is there. Otherwise returns the error, which must name the file and
    say what to do."""
    try:
        opened = Rig(path, log_retain=100)
    except StorageError as error:
        text = str(error)
        assert str(path / FILE_NAME) in text, f"does not name the file: {text}"
        is_damage = isinstance(error, DamagedStorageError)
        assert is_damage is ("newer release" not in text), text
        assert ("remove it from the cluster" in text) is is_damage, f"gives the wrong advice: {text}"
        return text
    try:
        found = opened.everything()
    except StorageError as error:
        return str(error)
    finally:
        opened.close()
    if opened.store.needless_damage is not None:
        expected = (*expected[:-1], [entry for entry in expected[-1] if entry.index > opened.log.start.index])
    assert found == expected, "it was opened, but something is missing or different"
    return "whole"


def execute(file: Path, statement: str) -> list[Any]:
    """Run a statement on a database, as another program would. Returns the rows."""
    with closing(sqlite3.connect(file, isolation_level=None)) as db:
        return db.execute(statement).fetchall()


def format_of(file: Path) -> int:
    with closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as db:
        return schema.format_of(db)


def what_inspect_says(path: Path) -> str:
    try:
        return inspect(path).damage or "whole"
    except StorageError as error:
        return str(error)


def current_wal_bytes(wal: bytes) -> bytes:
    """Return the header of a write-ahead log and the frames that belong to it, without what follows them."""
    end = 32
    while wal[16:24] != bytes(8) and wal[end + 8 : end + 16] == wal[16:24]:
        end += FRAME
    return wal[:end]


def flip_bit(file: Path, offset: int, bit: int) -> None:
    with file.open("r+b") as opened:
        opened.seek(offset)
        (byte,) = opened.read(1)
        opened.seek(offset)
        opened.write(bytes([byte ^ 1 << bit]))


@contextmanager
def directory_in_memory() -> Iterator[Path]:
    """Create a directory in memory, if possible, for tests that write hundreds of files."""
    with tempfile.TemporaryDirectory(dir="/dev/shm" if Path("/dev/shm").is_dir() else None) as made:
        yield Path(made)


@contextmanager
def small_disk(path: Path, size: str) -> Iterator[None]:
    """Mount a disk of this size at `path`."""
    if sys.platform != "linux":
        pytest.skip("needs Linux: a tmpfs of a given size")
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(path)], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", str(path)], check=True)


def inconsistent_rows(one: Rig) -> list[Any]:
    """Return rows of the two tables that should not exist or are missing, and differences between the file and
    memory."""
    if not one.store.file.format.has_large:
        return []
    db = one.connection
    first = one.log.start.index + 1 << 16
    found: list[Any] = []
    for sql in (
        "SELECT position FROM large_state WHERE id NOT IN (SELECT id FROM large_value)",
        "SELECT position FROM large_state WHERE position NOT IN (SELECT position FROM state WHERE value = x'')",
        f"SELECT id FROM large_value WHERE id < {first} AND id NOT IN (SELECT id FROM large_state)",
        f"SELECT id FROM large_value WHERE id >= {first} AND id >> 16 NOT IN (SELECT idx FROM log)",
    ):
        found += db.execute(sql).fetchall()
    if dict(db.execute("SELECT position, id FROM large_state")) != one.store.large.referring:
        found.append("memory")
    if one.store.large.waiting_bytes != sum(each.length for each in one.store.large.waiting):
        found.append("bytes")
    return found


RATE = Options().scrub_bytes_per_second


class Scrubbing(Scrubber):
    """A scrubber whose clock the test sets. Each time the clock is read, it advances by `slowness` seconds."""

    def __init__(self, node: Rig, rate: int = RATE, slowness: float = 0.0) -> None:
        self.now = 0.0
        self._slowness = slowness
        super().__init__(node.store, node.machine, node.directory.path, rate, self._time)

    def _time(self) -> float:
        self.now += self._slowness
        return self.now

    def steps(self, count: int = 1) -> None:
        """Read this many pieces, each when it is due."""
        for _ in range(count):
            self.now = self.next_deadline()
            self.step()

    def whole_pass(self) -> None:
        """Read until a pass that began after this call has ended."""
        wanted = self.passes + 2
        while self.passes < wanted:
            self.steps()
