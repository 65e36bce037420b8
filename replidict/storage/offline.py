"""Inspects the disk of a stopped node.

Rules:

1. No file is changed (see `reading_database`).
2. The directory's lock is taken in shared mode, so that no process opens the node in the meantime. A shared lock
   needs no permission to write.
3. The file is checked in the same way as when the node starts. If it is damaged, everything that can still be read is
   returned, together with the first error. An error that says nothing about the file, such as a lack of memory, is
   raised instead.
"""

import sqlite3
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from replidict.errors import DamagedStorageError, StorageError
from replidict.fsm import commands as cmd
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.messages.member_names import without_id
from replidict.messages.peer_messages import Entry
from replidict.runtime.files import exists, is_folder, status_of
from replidict.runtime.operating_system import sqlite_uri
from replidict.runtime.progress import Progress, no_progress
from replidict.storage import directory, schema
from replidict.storage.damage import FAILURES, damaged, is_unreadable
from replidict.storage.database import check_format, check_inside, check_log, check_outside, is_unsynced
from replidict.storage.directory import FILE_NAME, read_note
from replidict.storage.directory_lock import is_locked, keeping_nodes_out
from replidict.storage.high_water_mark import HighWaterMark, read_mark
from replidict.storage.log import log_rows
from replidict.storage.snapshot import check_rows, never_abort
from replidict.storage.store import Store
from replidict.storage.write_ahead_log import reading_database, size_of, wal_of


@dataclass(frozen=True)
class Inspected:
    """The contents of a stopped node's disk."""

    path: Path
    identity: schema.Identity
    vote: schema.Vote
    applied: schema.Applied
    """The last entry that the state table includes. The log may have later ones."""

    members: schema.Members
    """The last configuration in the log, committed or not."""

    settled: schema.Members
    """The last configuration that this node knew to be committed. `between` has the later configurations in the log."""

    between: Sequence[schema.Members]

    first_index: int
    """The index of the first entry in the log, or `last_index` + 1 if the log is empty."""

    last_index: int
    last_term: int
    committed: int
    """The index of the last entry that this node knew to be committed."""

    entries: list[Entry]
    """The last entries of the log, in order. The caller of `inspect` chooses how many."""

    written: float
    """The time of the last write, in seconds since the epoch."""

    file_bytes: int
    wal_bytes: int
    feature_level: int
    """The cluster's feature level as of the last entry that this node knew to be committed."""

    digest: bytes | None
    """The digest of the state table, or None if it can't be read."""

    damage: str | None
    """Why the node would not start from this disk, or None."""

    needless_damage: str | None
    """Damage in log entries that the node will delete when it starts, or None."""

    refused_copy: str | None
    """Why the directory was refused as a copy of a member's, or None."""

    addresses: Mapping[str, str]
    """The last known addresses of the members that have moved, including this node, by node id."""

    roster: Mapping[str, str]
    """The ids of the founders on which the node's history has counted, by name."""

    witnesses: Sequence[str]
    """The members that knew an earlier node at this founder's address, and so have another history (see
    `raft.roster`)."""

    superseded: str | None
    """Why the node must not be opened again, or None."""

    marked: bool
    """Whether there is a readable high-water mark. Without one, an old copy of the file can't be recognized."""

    unsynced: bool
    """Whether acknowledged writes may have been lost in a power cut, for example because the node last ran with
    `durability="process"`."""

    recovered: schema.Recovered | None
    """How this node's cluster was recovered after it had lost its quorum, or None if it was never recovered."""

    joined_at: int
    """How long the log was when this node joined, or 0 if that is not known."""

    last_revision: int
    """The revision after the last entry in the log, as far as the log can be applied."""

    origin: str
    """The part of the cluster's identity that `restore` and `recover` keep, or an empty string."""

    @property
    def lacks_data(self) -> bool:
        """Whether the node stopped before it had received what its cluster had when it joined."""
        return self.last_index < self.joined_at

    @property
    def removed(self) -> bool:
        """Whether this node knows that it was removed for good."""
        return self.settled.excludes(self.identity)

    @property
    def voted_for(self) -> str | None:
        """The last known address of the member for which this node has voted in its term, or None."""
        return self.vote.voted_for and self.addresses_of([self.vote.voted_for])[0]

    def addresses_of(self, names: Iterable[str], members: schema.Members | None = None) -> list[str]:
        """Return the last known addresses of the members with these names in `members`, by default the last ones."""
        node_ids = (members or self.members).node_ids
        return [self.addresses.get(node_ids.get(name, "")) or without_id(name) for name in names]


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Lock this directory during the block. Raises `StorageError` if it contains no node, or if the node is running."""
    check_is_node(path)
    with keeping_nodes_out(path):
        yield


def check_is_node(path: Path) -> None:
    """Raise `StorageError` if this directory contains no node, or if this Python's SQLite is too old to read it."""
    directory.check_sqlite()
    if not is_folder(path):
        raise StorageError(f"{path}: there is no such directory")
    if not exists(path / FILE_NAME):
        raise StorageError(f"{path} contains no node: it has no file {FILE_NAME}")


def inspect(path: Path, last: int = 0, progress: Progress = no_progress) -> Inspected:
    """Read the disk of a stopped node. `last` is the number of entries to return from the end of the log.

    The caller must hold the directory's lock. Raises `StorageError` if nothing can be read, a newer release wrote
    the file, or a check can't be made.
    """
    check_is_node(path)
    file = path / FILE_NAME
    damage = None  # it is only noted, so that the rest can still be shown
    try:
        damage = _damage_before_opening(file)
        file_bytes = size_of(file)
        wal_bytes = size_of(wal_of(file))
        written_at = _last_written(file)
        mark = _readable_mark(path)
        with reading_database(file, has_lock=True) as db:
            metadata = _read_metadata(db, file)
            log = _read_log(db, metadata["log_start"], last)
            committed = max(log.committed, metadata["applied"].index)
            committed_members, uncommitted_members = _read_configurations(db, metadata["members"], committed)
            level = _read_level(db, committed)
            state = _load_state(db, file, mark, log.last_index, damage, progress)
            damage = state.damage

            # A node that has stopped itself leaves a note: either it was refused as a copy, or its data is wrong.
            diverged_reason = _note_if_any(path / directory.DIVERGED) or ""
            is_copy = directory.is_about_copy(diverged_reason)
            if diverged_reason and not is_copy and not damage:
                damage = diverged_reason
            identity = metadata["identity"]
            pins = _read_pins(db)
    except (KeyError, TypeError, struct.error, *FAILURES) as error:  # damage can change the type of a column
        if damage is None and is_unreadable(error):
            raise damaged(file, f"can't be read: {error}") from error
        raise StorageError(damage or f"{file}: can't be read: {error}. Try again") from error
    except MemoryError as error:
        raise out_of_memory(file) from error
    return Inspected(
        path=path,
        identity=identity,
        vote=metadata["vote"],
        applied=metadata["applied"],
        members=(committed_members, *uncommitted_members)[-1],
        settled=committed_members,
        between=uncommitted_members,
        first_index=log.first_index,
        last_index=log.last_index,
        last_term=log.last_term,
        committed=committed,
        entries=log.entries,
        written=written_at,
        file_bytes=file_bytes,
        wal_bytes=wal_bytes,
        feature_level=level,
        digest=state.digest,
        damage=damage,
        needless_damage=state.needless_damage,
        refused_copy=diverged_reason if is_copy else None,
        addresses=pins.addresses | {identity.node_id: identity.address},
        roster=pins.roster,
        witnesses=pins.witnesses,
        superseded=_note_if_any(path / directory.SUPERSEDED),
        marked=mark is not None and mark.is_readable,
        unsynced=is_unsynced(path),
        recovered=metadata.get("recovered"),
        joined_at=metadata.get("joined_at", 0),
        last_revision=state.machine.revision,
        origin=state.machine.system_rows.get("identity", b"").decode(),
    )


def _damage_before_opening(file: Path) -> str | None:
    """Return why a node would refuse its files before SQLite has even opened them, or None."""
    try:
        with _unwrapping_errors():
            check_outside(file, synced=not is_unsynced(file.parent))
    except StorageError as error:
        return str(error)
    return None


def _last_written(file: Path) -> float:
    files = (file, wal_of(file), file.with_name("mark"))
    return max(status.st_mtime for status in map(status_of, files) if status is not None)


def _note_if_any(note: Path) -> str | None:
    return read_note(note) if exists(note) else None


@contextmanager
def _unwrapping_errors() -> Iterator[None]:
    """If a check in the block fails without finding damage, raise the error of SQLite or the system. The checks wrap
    that error in a `StorageError` with advice for a node, which would make a reader suspect the disk."""
    try:
        yield
    except DamagedStorageError:
        raise
    except StorageError as error:
        if isinstance(error.__cause__, sqlite3.Error | OSError | MemoryError):
            raise error.__cause__ from None
        raise


def out_of_memory(file: Path) -> StorageError:
    """Return the error for a reader that has too little memory for a node's file."""
    return StorageError(f"{file}: can't be read: out of memory. Give the process more memory, and try again")


def _readable_mark(path: Path) -> HighWaterMark | None:
    """Like `read_mark`, but return None after a read error, which `check_outside` reports."""
    try:
        return read_mark(path)
    except OSError as error:
        if not is_unreadable(error):
            raise
        return None


def _read_metadata(db: sqlite3.Connection, file: Path) -> dict[str, Any]:
    """Return the metadata except the pins, without verifying checksums. Refuses the file of a newer release."""
    file_format = schema.format_of(db)
    if file_format > schema.LATEST:
        check_format(file_format, file)
    return schema.read_metadata(db.execute("SELECT name, data FROM fact NOT INDEXED WHERE name != 'pins'"))


class _LogFacts(NamedTuple):
    first_index: int
    last_index: int
    last_term: int
    committed: int
    """The highest commit index that an entry records."""
    entries: list[Entry]


def _read_log(db: sqlite3.Connection, start: schema.LogStart, last: int) -> _LogFacts:
    """Describe the log, and read its `last` entries."""
    first, last_index, committed = db.execute("SELECT min(idx), max(idx), max(committed) FROM log").fetchone()
    if first is None:
        return _LogFacts(start.index + 1, start.index, start.term, committed=0, entries=[])
    (last_term,) = db.execute("SELECT term FROM log WHERE idx = ?", (last_index,)).fetchone()
    rows = log_rows(db, schema.format_of(db), last_index + 1 - last, last_index)
    entries = [Entry(index, term, command) for index, term, command, *_ in rows]
    return _LogFacts(first, last_index, last_term, committed, entries)


class _StateFacts(NamedTuple):
    machine: StateMachine
    """The state after the last entry that could be applied, without its keys."""
    digest: bytes | None
    damage: str | None
    needless_damage: str | None


def _load_state(
    db: sqlite3.Connection,
    file: Path,
    mark: HighWaterMark | None,
    last_index: int,
    damage: str | None,
    progress: Progress,
) -> _StateFacts:
    """Load the state as a starting node would, which checks all its rows, and then apply the rest of the log. Nothing
    is loaded if `damage` has been found already."""
    machine = StateMachine(DEFAULT_CODEC)
    needless_damage = None
    if damage is None:
        try:
            with _unwrapping_errors():
                store = _checked_store(db, file, mark)
                store.load_into(machine, progress)
            needless_damage = store.needless_damage and f"{file}: damaged: {store.needless_damage}"
        except StorageError as error:
            damage = str(error)
    _, table_digest = machine.digested
    if damage is None:
        with suppress(StorageError):  # an entry of release 0.1.0 may need the program's codec
            for index, _, command, *_ in log_rows(db, schema.format_of(db), machine.applied_index + 1, last_index):
                machine.apply(index, command)
            machine.take_changes()  # they are not needed
    machine.items.clear()  # `recover` reads more disks before the next garbage collection
    return _StateFacts(machine, table_digest or None, damage, needless_damage)


def _read_pins(db: sqlite3.Connection) -> schema.Pins:
    """Return what the node has found out about its peers, such as their ids, or nothing if that row is damaged."""
    try:
        rows = db.execute("SELECT name, data FROM fact WHERE name = 'pins'")
        pins: schema.Pins = schema.read_metadata(rows)["pins"]
    except (KeyError, *FAILURES) as error:
        if not is_unreadable(error):
            raise
        return schema.Pins({})
    return pins


def _intact_commands(db: sqlite3.Connection, where: str, index: int) -> Iterator[tuple[int, bytes]]:
    """Yield the index and the command of the matching log entries, in order. Leaves out those that are damaged, or
    whose large values are stored separately."""
    rows = db.execute(f"SELECT idx, term, command, committed, crc FROM log WHERE {where} ORDER BY idx", (index,))
    for at, term, command, committed, crc in rows:
        if crc == schema.log_crc(at, term, command, committed):
            yield at, command


def _read_configurations(
    db: sqlite3.Connection, settled: schema.Members, committed: int
) -> tuple[schema.Members, list[schema.Members]]:
    """Return the last configuration that is known to be committed, and the later ones in the log. `settled` is the
    configuration in the metadata, and `committed` is the commit index."""
    uncommitted: list[schema.Members] = []
    for index, command in _intact_commands(db, "idx > ?", settled.index):
        decoded = cmd.decode_at(index, command) if cmd.is_configuration(command) else None
        if isinstance(decoded, cmd.Configuration):
            members = schema.Members.of(index, decoded)
            if index <= committed:
                settled = members
            else:
                uncommitted.append(members)
    return settled, uncommitted


def _read_level(db: sqlite3.Connection, committed: int) -> int:
    """Return the cluster's feature level, according to the state table and the committed entries in the log."""
    if db.execute("SELECT 1 FROM sqlite_master WHERE name = 'kept'").fetchone() is None:
        return 1  # only a file in the first format lacks the table of system rows
    rows = db.execute("SELECT data FROM kept WHERE name = 'level'")
    levels = [1, *(msgspec.msgpack.decode(data, type=int) for (data,) in rows)]
    for index, command in _intact_commands(db, "idx <= ?", committed):
        if cmd.raises_level(command) and isinstance(decoded := cmd.decode_at(index, command), cmd.RaiseLevel):
            levels.append(decoded.level)
    return max(levels)


def _checked_store(db: sqlite3.Connection, file: Path, mark: HighWaterMark | None) -> Store:
    """Check everything in an open file but the rows of the state. Raises `StorageError`."""
    check_format(schema.format_of(db), file)
    check_inside(db, file)
    return Store(db, sqlite_uri(file), log_retain=0, mark=mark)


class Finding(NamedTuple):
    """Something that is wrong with a node's directory."""

    text: str
    may_lack_writes: bool
    """Whether the log may end before the last write that the node acknowledged."""


def find_damage(path: Path) -> Finding | None:
    """Make the checks of a starting node, for a reader that doesn't lock the directory. Raises `StorageError` or one of
    `FAILURES` if the files can't be read."""
    found = _look_for_damage(path)
    # A node that writes, starts or stops meanwhile can look damaged, but not in the same way every time.
    return found if found and all(_look_for_damage(path) == found for _ in range(2)) else None


def _look_for_damage(path: Path) -> Finding | None:
    """Check the files once, and return the first damage that is found."""
    file = path / FILE_NAME
    synced = not is_unsynced(path)
    is_running = is_locked(path)
    try:
        if is_running:  # the node checks the database itself, but may be about to refuse its write-ahead log
            check_log(file, synced=synced)
            return None
        return _check_stopped_node(file, synced=synced)
    except DamagedStorageError as error:
        return Finding(error.finding, may_lack_writes=True)
    except schema.Damage as error:  # a row of the state table is damaged, but the log is intact
        return Finding(f"{file}: {error}", may_lack_writes=False)
    except (sqlite3.Error, OSError) as error:
        if not is_unreadable(error):
            raise
        return Finding(f"{file}, or a file beside it, can't be read: {error}", may_lack_writes=True)


def _check_stopped_node(file: Path, *, synced: bool) -> Finding | None:
    """Raise an error for damage that would keep the node from starting. Returns any damage in log entries that the node
    no longer needs."""
    with _unwrapping_errors():
        check_outside(file, synced=synced)
    mark = read_mark(file.parent)
    with reading_database(file) as db, _unwrapping_errors():
        db.execute("BEGIN")
        store = _checked_store(db, file, mark)
        check_rows(db, store.applied, never_abort)
    if store.needless_damage:
        return Finding(f"{file}: {store.needless_damage}", may_lack_writes=False)
    return None
