"""Simulated disks that can fail, and that record what was committed.

Rules:

1. A fault can happen when a transaction begins, at a write, before a commit or after it. An error after a commit is the
   worst one, because the data is stored although the commit seems to have failed.
2. `Shadow` records what is on disk, by means of triggers and commits, so each acknowledgement can be checked against it
   immediately. At the end of a run, the shadow itself is checked against the tables.
"""

import sqlite3
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, override

import msgspec

from replidict.storage import schema
from replidict.storage.directory import InitialState
from replidict.storage.log import ENTRY_BITS, log_rows
from tests.simulator.machines import CountingDisk, Crash, Machine

type Point = Literal["begin", "write", "commit", "committed"]
POINTS: tuple[Point, ...] = ("begin", "write", "commit", "committed")


@dataclass
class Fault:
    """A fault that happens once. `skip` is the number of statements of its kind that succeed before it."""

    point: Point
    skip: int
    crash: bool
    memory: bool = False  # SQLite runs out of memory, which is not a disk error

    def error(self) -> Exception:
        """Return the exception that SQLite raises."""
        return MemoryError() if self.memory else sqlite3.OperationalError("disk I/O error")


@dataclass
class Shadow:
    """What is durably stored on a disk."""

    log: dict[int, tuple[int, int]] = field(default_factory=dict)  # index -> (term, checksum of the row)
    start: schema.LogStart = field(default_factory=schema.LogStart)
    vote: schema.Vote = field(default_factory=schema.Vote)

    def holds(self, index: int, term: int) -> bool:
        """Whether the entry is in the log, or included in the state table."""
        if index <= self.start.index:
            return True
        row = self.log.get(index)
        return row is not None and row[0] == term

    def last_index(self) -> int:
        return self.start.index + len(self.log)


class Row(NamedTuple):
    """A row of the log."""

    number: int
    term: int
    command: bytes
    crc: int


type Write = Row | int | schema.Vote | schema.LogStart
"""A log entry that was stored, the index of one that was deleted, or a fact that was stored."""

_TRIGGERS = """
    PRAGMA temp_store = MEMORY;
    CREATE TEMP TRIGGER put_log AFTER INSERT ON main.log
        BEGIN SELECT simulator_put(new.idx, new.term, new.command, new.crc); END;
    CREATE TEMP TRIGGER update_log AFTER UPDATE ON main.log
        BEGIN SELECT simulator_put(new.idx, new.term, new.command, new.crc); END;
    CREATE TEMP TRIGGER delete_log AFTER DELETE ON main.log
        BEGIN SELECT simulator_delete(old.idx); END;
    CREATE TEMP TRIGGER put_fact AFTER INSERT ON main.fact
        BEGIN SELECT simulator_fact(new.name, new.data); END;
    CREATE TEMP TRIGGER update_fact AFTER UPDATE ON main.fact
        BEGIN SELECT simulator_fact(new.name, new.data); END;
"""
"""Report every change of the log and of the facts, whichever statement makes it."""

_ODD_VALUES = [
    (
        "rows of the state whose large value is gone",
        "SELECT position FROM large_state WHERE id NOT IN (SELECT id FROM large_value)",
    ),
    (
        "large values of rows that are gone",
        "SELECT position FROM large_state WHERE position NOT IN (SELECT position FROM state)",
    ),
    (
        "large values that nothing needs",
        "SELECT id FROM large_value WHERE id < :first AND id NOT IN (SELECT id FROM large_state)",
    ),
    (
        "large values of log entries that are gone",
        f"SELECT id FROM large_value WHERE id >= :first AND id >> {ENTRY_BITS} NOT IN (SELECT idx FROM log)",
    ),
]


class CheckedDisk(CountingDisk):
    """A node's disk, with faults and a shadow."""

    def __init__(self, address: str, beginning: InitialState, on_commit: Callable[[list[Write]], None]) -> None:
        super().__init__(address, beginning)
        self.shadow = Shadow()
        self.full = False
        self.fault: Fault | None = None
        self._on_commit = on_commit

    @property
    def format(self) -> int:
        """The format of the database file, as stored on disk."""
        return schema.format_of(self._anchor)

    @property
    def has_large_values(self) -> bool:
        """Whether the format stores large values separately."""
        return schema.has_large(self.format)

    @override
    def connect(self) -> sqlite3.Connection:
        return _Connection(self, super().connect())  # type: ignore[return-value]

    def committed(self, writes: list[Write]) -> None:
        self._on_commit(writes)
        shadow = self.shadow
        for write in writes:
            if isinstance(write, Row):
                shadow.log[write.number] = (write.term, write.crc)
            elif isinstance(write, int):
                shadow.log.pop(write, None)
            elif isinstance(write, schema.Vote):
                shadow.vote = write
            else:
                shadow.start = write

    def differences(self) -> str | None:
        """Return a difference between the tables and the shadow, or None."""
        rows = {
            index: (term, crc)
            for index, term, crc in self._anchor.execute("SELECT idx, term, crc FROM log ORDER BY idx")
        }
        if rows != self.shadow.log:
            odd = sorted(
                index for index in rows.keys() | self.shadow.log if rows.get(index) != self.shadow.log.get(index)
            )
            return f"log entries {odd[:10]} are not on disk as they were committed"
        for name, kind, expected in (
            ("vote", schema.Vote, self.shadow.vote),
            ("log_start", schema.LogStart, self.shadow.start),
        ):
            row = self._anchor.execute("SELECT data FROM fact WHERE name = ?", (name,)).fetchone()
            found = kind() if row is None else msgspec.msgpack.decode(row[0], type=kind)
            if found != expected:
                return f"{name} is {found} on disk, and {expected} was committed"
        return self._odd_large_value() if self.has_large_values else None

    def _odd_large_value(self) -> str | None:
        """Return which large values are missing or superfluous, or None."""
        first = self.shadow.start.index + 1 << ENTRY_BITS
        for what, sql in _ODD_VALUES:
            odd = self._anchor.execute(sql, {"first": first}).fetchall()
            if odd:
                return f"{what}: {[each for (each,) in odd[:10]]}"
        return None

    def strike(self, point: Point) -> None:
        """Raise an error if a fault is due at this point."""
        if self.full and point == "write":
            self.hits += 1
            raise sqlite3.OperationalError("database or disk is full")
        fault = self.fault
        if fault is None or fault.point != point:
            return
        if fault.skip > 0:
            fault.skip -= 1
            return
        self.fault = None
        self.hits += 1
        if fault.crash:
            raise Crash
        raise fault.error()


class _Connection:
    """The methods of `sqlite3.Connection` that the store uses, with faults."""

    def __init__(self, disk: CheckedDisk, inner: sqlite3.Connection) -> None:
        self._disk = disk
        self._inner = inner
        self.set_progress_handler = inner.set_progress_handler
        self._writes: list[Write] = []
        inner.create_function("simulator_put", 4, lambda *row: self._writes.append(Row(*row)))
        inner.create_function("simulator_delete", 1, lambda index: self._writes.append(index))
        inner.create_function("simulator_fact", 2, self._fact)
        inner.executescript(_TRIGGERS)

    def _fact(self, name: str, data: bytes) -> None:
        kind = {"vote": schema.Vote, "log_start": schema.LogStart}.get(name)
        if kind is not None:
            self._writes.append(msgspec.msgpack.decode(data, type=kind))

    @property
    def in_transaction(self) -> bool:
        return self._inner.in_transaction

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> sqlite3.Cursor:
        disk = self._disk
        inner = self._inner
        verb = sql[:6]
        if verb in ("SELECT", "ROLLBA") or (verb == "PRAGMA" and "=" not in sql):
            return inner.execute(sql, parameters)
        if verb == "COMMIT":
            disk.strike("commit")
            cursor = inner.execute(sql)
            self._committed()
            disk.strike("committed")
            return cursor
        if verb == "BEGIN ":
            disk.strike("begin")
            self._writes = []
            return inner.execute(sql)
        # A statement outside a transaction is a whole transaction, except `ATTACH`, which commits nothing.
        alone = not inner.in_transaction and verb != "ATTACH"
        for point in ("begin", "write", "commit") if alone else ("write",):
            disk.strike(point)
        cursor = inner.execute(sql, parameters)
        if alone:
            if self._writes:
                self._committed()
            disk.strike("committed")
        return cursor

    def _committed(self) -> None:
        writes = self._writes
        self._writes = []
        if self._disk.has_large_values:
            writes = [self._whole(write) for write in writes]
        self._disk.committed(writes)

    def _whole(self, write: Write) -> Write:
        """Return a log entry with its large values, which are stored separately."""
        if not isinstance(write, Row):
            return write
        found = [command for _, _, command, *_ in log_rows(self._inner, self._disk.format, write.number, write.number)]
        return write._replace(command=found[0]) if found else write

    def close(self) -> None:
        """Close the connection, which rolls back an open transaction."""
        self._inner.close()


def disk_of(machine: Machine) -> CheckedDisk:
    assert isinstance(machine.disk, CheckedDisk)
    return machine.disk
