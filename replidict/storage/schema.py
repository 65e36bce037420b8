"""Defines the tables of a node's file, the checksums of their rows, and the versions of the file format."""

import secrets
import sqlite3
import struct
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import closing
from functools import cache
from itertools import chain
from typing import Any

import msgspec

from replidict.fsm.autopilot_state import AutopilotState
from replidict.messages.discovery_messages import Promises
from replidict.messages.peer_messages import Acknowledged, Entry
from replidict.runtime.crc import crc32
from replidict.runtime.long_work import keep_alive, with_keep_alive
from replidict.version import LEVEL, OLDEST
lazy from replidict.fsm import commands as cmd  # the command starts faster without it

# -- records ----------------------------------------------------------------------------------------------------------
#
# Each row has a CRC-32 of all its columns, because SQLite's own checks find broken pages, but not flipped bits in
# values.


APPLICATION_ID = 0x7265706C  # "repl"

PAGE_ROWS = 32
"""Roughly how many rows of the table `state` fit on one page, if a row takes 100 bytes."""


class Identity(msgspec.Struct, frozen=True, array_like=True):
    """The cluster and the node to which a file belongs."""

    cluster_id: str
    """Empty until a node with `peers=` or `discover=` has become a member."""
    node_id: str
    address: str
    """The address at which the node was last opened."""


class Vote(msgspec.Struct, frozen=True, array_like=True):
    """The current term, and the address that this node voted for in that term (figure 2, persistent state)."""

    term: int = 0
    voted_for: str | None = None
    cuts: int = 0
    """How often the log was truncated or replaced by a snapshot. The log's last index decreases only when that happens
    (see `HighWaterMark`)."""


class Applied(msgspec.Struct, frozen=True, array_like=True):
    """Describes the contents of the state tables. They include the effects of all log entries up to the one with this
    `index` and `term`."""

    index: int = 0
    term: int = 0
    revision: int = 0
    next_position: int = 1
    rows: int = 0
    """The number of rows in the table `state`."""

    sessions: int = 0
    """The number of rows in the table `session`."""

    digest: bytes = b""
    """The digest of the state, or empty bytes if it was not computed (see `state.table_digest`)."""

    system_rows: int | None = None
    """The number of rows in the table `kept`, or None if release 0.1.0 wrote the file."""


class LogStart(msgspec.Struct, frozen=True, array_like=True):
    """Where the log begins: the index and term of the entry just before its first one."""

    index: int = 0
    term: int = 0


class Members(msgspec.Struct, frozen=True, array_like=True):
    """A configuration of the cluster, and the index of the log entry that contains it."""

    index: int
    voters: list[str]
    learners: list[str]
    node_ids: dict[str, str] = {}
    readers: list[str] = []
    autopilot: AutopilotState | None = None

    @classmethod
    def of(cls, index: int, entry: cmd.Configuration) -> Members:
        """Return the record for the configuration in the log entry at `index`."""
        return cls(index, entry.voters, entry.learners, entry.node_ids, entry.readers, cmd.autopilot_of(entry))

    def excludes(self, node: Identity) -> bool:
        """Whether this configuration shows that the node was removed for good. A forgotten node may come back."""
        if not node.cluster_id:
            return False  # it has never been a member
        if node.node_id in self.node_ids.values():
            return False
        is_member = node.address in (*self.voters, *self.learners)
        if self.autopilot is None:  # the cluster doesn't use `discover=`, so the address identifies the node
            return not is_member
        if is_member and node.address not in self.node_ids:
            return False  # the configuration has no id for this address, so the member may be this node
        return self.autopilot.find_forgotten(node.node_id) is None

    def is_only_voter(self, node: Identity) -> bool:
        """Whether this node votes, and no other does."""
        return [self.node_ids.get(name, name) for name in self.voters] in ([node.node_id], [node.address])

    def known_ids(self) -> set[str]:
        """Return the node ids of the members, including the forgotten ones."""
        forgotten = [] if self.autopilot is None else self.autopilot.forgotten
        return {*self.node_ids.values(), *(each.node_id for each in forgotten)}


class Pins(msgspec.Struct, frozen=True, array_like=True):
    """What a node has found out about its peers by itself."""

    node_ids: dict[str, str]
    """Maps each peer's name to the id of the node that counts as that peer. This detects a node that has lost its
    disk, because such a node comes back with a different id."""
    addresses: dict[str, str] = {}
    """The addresses of members that have moved, by node id, with the most recent move last (see `raft.addresses`)."""
    acknowledged: dict[str, Acknowledged] = {}
    """What members had stored when their last connection ended, by node id."""
    met_older: bool = True
    """Unused, but the fields after it must keep their positions."""
    roster: dict[str, str] = {}
    """The ids of the founders on which this node's history has counted, by name (see `raft.roster`)."""
    witnesses: list[str] = []
    """The members that know another node at this founder's address."""
    awaits_voters: bool = False
    """Whether the cluster was restored or recovered, and a majority has yet to join (see `node.first_majority`)."""


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """Describes which cluster and node a backup was made from, and when (ISO 8601, UTC). Only backups contain this."""

    cluster_id: str
    node_id: str
    address: str
    taken_at: str


class Recovered(msgspec.Struct, frozen=True, array_like=True):
    """How a cluster was recovered from an old one that had lost its quorum. Only the founder of the new cluster stores
    this."""

    cluster_id: str
    """The id of the old cluster."""

    at: str
    """The time of the recovery (ISO 8601, UTC)."""

    certain: bool
    """Whether it is certain that neither this recovery nor an earlier one has lost an acknowledged write, unless a disk
    was an older copy."""

    node_id: str
    """The founder's id in the old cluster."""

    address: str
    """The founder's address in the old cluster."""

    index: int
    """The log index of the most recent configuration of the old cluster that the founder knew."""

    members: list[str]
    """The addresses of the old cluster's members, including any whose addition may not have been committed."""

    before: Recovered | None = None
    """If the old cluster had itself been created by a recovery, the record of that recovery."""

    last_index: int = 0
    """The index of the last log entry that the recovery itself wrote."""


def old_clusters(recovered: Recovered | None) -> dict[str, Recovered]:
    """Return the recoveries that led to a cluster, keyed by old cluster id. `recovered` is the most recent one."""
    recoveries = {}
    while recovered is not None:
        recoveries[recovered.cluster_id] = recovered
        recovered = recovered.before
    return recoveries


def is_founder_alone(address: str, index: int, members: Iterable[str], recovered: Recovered | None) -> bool:
    """Return True if the node at `address` has always been the only member of its cluster, even before a recovery.

    `members` are the members in the cluster's current configuration, and `index` is the index of its log entry. A
    cluster's first configuration has index 0 or, after a recovery, an index up to `recovered.last_index`. Every later
    configuration has a higher index, even if the cluster has shrunk to a single member again.
    """
    initial_index = 0 if recovered is None else recovered.last_index
    if index > initial_index or set(members) != {address}:
        return False
    if recovered is None:
        return True
    return is_founder_alone(recovered.address, recovered.index, recovered.members, recovered.before)


_NUMBER = struct.Struct("<q").pack
_THREE_NUMBERS = struct.Struct("<3q").pack


def log_crc(index: int, term: int, command: bytes, committed: int) -> int:
    """Checksum of a row of `log`. `committed` is the commit index when the entry was written."""
    return crc32(command, crc32(_THREE_NUMBERS(index, term, committed)))


def state_crc(position: int, key: bytes, value: bytes, revision: int) -> int:
    """Checksum of a row of `state`."""
    return crc32(value, crc32(_THREE_NUMBERS(position, revision, len(key)) + key))


def numbered_row_crc(number: int, data: bytes) -> int:
    """Checksum of a row of `session`, or of `journal`."""
    return crc32(data, crc32(_NUMBER(number)))


def named_row_crc(name: str, data: bytes) -> int:
    """Checksum of a row of `fact`, or of `kept`."""
    return crc32(data, crc32(name.encode()))


class Damage(Exception):
    """A row, or a whole file, is damaged. The message says what is wrong."""


def checked(rows: sqlite3.Cursor | Generator[Any], crc_of: Callable[..., int], what: str) -> Generator[Any]:
    """Yield rows without their last column, which is the checksum of the others. Raises `Damage` on a mismatch. `what`
    names the row in the error message, with `{}` standing for the first column."""
    with closing(rows):  # an error's traceback would keep the cursor alive, and the file open
        for row in rows:
            content = row[:-1]
            try:
                crc = crc_of(*content)
            except (TypeError, AttributeError, struct.error) as error:
                raise Damage(f"a column of {what.format(content[0])} has the wrong type") from error
            if row[-1] != crc:
                raise Damage(f"the checksum of {what.format(content[0])} is wrong")
            yield content


METADATA: dict[str, Any] = {
    "identity": Identity,
    "vote": Vote,
    "applied": Applied,
    "log_start": LogStart,
    "members": Members,
    "pins": Pins,
    "origin": Origin,
    "recovered": Recovered,
    "promises": Promises,
    "joined_at": int,
    "journal": tuple[int, int],
}
"""The rows that `fact` may have, and their types. Only a backup has an `origin`, and only the founder of a recovered
cluster has `recovered` (see `recovery`). Only a node that is not a member yet has `promises`. Only a node that has
joined a running cluster has `joined_at`, the index of a configuration that includes it. Only a node that has used its
journal has `journal`, the numbers of the first record and of the next one."""


def metadata_rows(db: sqlite3.Connection, database: str = "main") -> Generator[tuple[str, bytes]]:
    """Yield the name and the content of each row of `fact`. Raises `Damage` if a checksum is wrong."""
    # Scan the table instead of its index: if the index is damaged, a row could seem to be missing.
    return checked(db.execute(f"SELECT name, data, crc FROM {database}.fact NOT INDEXED"), named_row_crc, "{!r}")


def read_metadata(rows: Iterable[tuple[str, bytes]]) -> dict[str, Any]:
    """Decode these rows of `fact`. Returns the metadata by name."""
    return {name: msgspec.msgpack.decode(data, type=METADATA[name]) for name, data in rows if name in METADATA}


def load_metadata(db: sqlite3.Connection, database: str = "main") -> dict[str, Any]:
    """Read, check and decode all rows of `fact`. Returns the metadata by name. Raises `Damage`."""
    return read_metadata(metadata_rows(db, database))


def put_metadata(db: sqlite3.Connection, metadata: Mapping[str, object]) -> None:
    """Write metadata to the table `fact`, each value under its name."""
    for name, value in metadata.items():
        data = msgspec.msgpack.encode(value)
        db.execute(PUT_METADATA, (name, data, named_row_crc(name, data)))


def put_system_rows(db: sqlite3.Connection, rows: Mapping[str, bytes]) -> None:
    """Write these rows to the table `kept`, each under its name."""
    put(db, *PUT_SYSTEM_ROWS, [(name, data, named_row_crc(name, data)) for name, data in with_keep_alive(rows.items())])


PUT_LOG = ("INSERT INTO log(idx, term, command, committed, crc) VALUES", "")
PUT_STATE = (
    "INSERT INTO state(position, key, value, revision, crc) VALUES",
    "ON CONFLICT(position) DO UPDATE SET value = excluded.value, revision = excluded.revision, crc = excluded.crc",
)
DELETE_STATE = ("DELETE FROM state WHERE position IN (VALUES", ")")
PUT_SESSION = ("INSERT OR REPLACE INTO session(number, data, crc) VALUES", "")
DELETE_SESSION = ("DELETE FROM session WHERE number IN (VALUES", ")")
PUT_SYSTEM_ROWS = ("INSERT OR REPLACE INTO kept(name, data, crc) VALUES", "")
DELETE_SYSTEM_ROWS = ("DELETE FROM kept WHERE name IN (VALUES", ")")
PUT_METADATA = "INSERT OR REPLACE INTO fact(name, data, crc) VALUES (?, ?, ?)"


NUMBERS_PER_SECOND = 1 << 20
"""No cluster uses more revisions or lock tokens per second than this."""


def later_number(known: int) -> int:
    """Return a revision or lock token that is higher than all earlier ones, even if the most recent ones are unknown.

    `known` is the highest number that is known to have been used. The result is the current time, counted in
    `NUMBERS_PER_SECOND` since the epoch. No cluster can have reached that number, not even one that was restored from
    the same backup a moment ago. JavaScript can represent these numbers exactly until the year 2242.
    """
    minimum = known + NUMBERS_PER_SECOND
    ahead_of_clock = minimum - _number_of_now()
    if 0 < ahead_of_clock <= NUMBERS_PER_SECOND:
        # `known` comes from a restore within the last second. A number that is ahead of the clock could be given again.
        time.sleep(ahead_of_clock / NUMBERS_PER_SECOND + 0.02)
    if (now := _number_of_now()) >= minimum:
        return now
    return minimum + secrets.randbelow(1 << 36)  # the clock is behind, so only chance can keep two restores apart


def _number_of_now() -> int:
    return time.time_ns() * NUMBERS_PER_SECOND // 10**9


# -- file format ------------------------------------------------------------------------------------------------------
#
# The format version of a node's file or of a snapshot. It is stored as SQLite's `user_version`.
#
# Rules:
#
# 1. The format depends on the highest feature level in the file's log. When the node writes a log entry that raises the
#    level, or installs a snapshot with a higher level, the same transaction also upgrades the file. From then on, older
#    releases refuse to open the file, because they would misread it. Until then, the node can be downgraded to an older
#    release. A node's file has at least the level of `version.OLDEST`, even if its state is older: a new file begins
#    there, and an old one is upgraded when a node opens it (see `migrations`).
# 2. Format 1 is that of release 0.1.0. From level 2 on, the format of each level has an even number (level 2: 2, level
#    3: 4). These formats also have a table `kept`, whose named rows contain the replicated state other than keys and
#    sessions.
# 3. Adding 1 to an even format number gives the same format plus the tables for large values. A node's own file is
#    upgraded to this format when the first large value is written. Snapshots never have these tables.
# 4. A node's own file gets the table `journal` when it first needs it. Its format stays the same.


FIRST = 1
"""The format of release 0.1.0."""

LATEST = 2 * LEVEL - 1
"""The highest format that this release can read."""

_CREATE_SYSTEM_ROWS = (
    "CREATE TABLE kept(name TEXT PRIMARY KEY, data BLOB NOT NULL, crc INTEGER NOT NULL) STRICT, WITHOUT ROWID"
)
_LARGE = (
    "CREATE TABLE large_value(id INTEGER PRIMARY KEY, at INTEGER NOT NULL, value BLOB NOT NULL) STRICT",
    "CREATE TABLE large_state(position INTEGER PRIMARY KEY, id INTEGER NOT NULL UNIQUE) STRICT",
)


class FileFormat:
    """The format of one open file."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        """Read the format. Raises `sqlite3.Error`."""
        self._db = connection
        self._set(format_of(connection))

    def _set(self, number: int) -> None:
        self.number = number
        self.level = level_of(number)
        """The feature level that a release must support to read this file."""
        self.has_large = has_large(number)
        """Whether the file has the tables for large values."""

    def upgrade_for(self, entries: Iterable[Entry]) -> None:
        """Upgrade the file if one of these new entries raises the feature level, so that older releases refuse it."""
        for entry in entries:
            decoded = cmd.decode_at(entry.index, entry.command) if cmd.raises_level(entry.command) else None
            if isinstance(decoded, cmd.RaiseLevel):
                self.upgrade_to(min(decoded.level, LEVEL))

    def upgrade_to(self, level: int) -> None:
        """Upgrade the file to the format of this feature level, unless it already has this level or a higher one. This
        is part of the caller's transaction. Raises `sqlite3.Error`."""
        if level <= self.level:
            return
        if not has_system_rows(self.number):
            self._db.execute(_CREATE_SYSTEM_ROWS)
        self._write(2 * level - 2 + self.has_large)  # two formats per level: without and with large values

    def add_large(self) -> None:
        """Add the tables for large values, unless the file already has them. This is part of the caller's
        transaction. Raises `sqlite3.Error`."""
        if not self.has_large:
            for table in _LARGE:
                self._db.execute(table)
            self._write(self.number + 1)

    def _write(self, number: int) -> None:
        self._db.execute(f"PRAGMA user_version = {number}")
        self._set(number)


def format_of(connection: sqlite3.Connection, database: str = "main") -> int:
    """Return the format of an open file. `database` is "main", or the name under which the file was attached."""
    (number,) = connection.execute(f"PRAGMA {database}.user_version").fetchone()
    return int(number)


def has_system_rows(number: int) -> bool:
    """Whether files of this format have a table `kept`."""
    return number >= 2


def has_large(number: int) -> bool:
    """Whether files of this format have the tables for large values."""
    return number >= 3 and number % 2 == 1


def state_tables(number: int) -> list[str]:
    """Return the names of the tables that contain the state in files of this format."""
    large = ["large_value", "large_state"] if has_large(number) else []
    return ["state", "session", *(["kept"] if has_system_rows(number) else []), *large]


def level_of(number: int) -> int:
    """Return the feature level that a release must support to read files of this format."""
    return number // 2 + 1


# -- schema -----------------------------------------------------------------------------------------------------------
#
# Creates the tables of a new file. `FileFormat` adds the tables of later formats.


_FIRST_TABLES = (
    "CREATE TABLE log(idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, command BLOB NOT NULL, "
    "committed INTEGER NOT NULL, crc INTEGER NOT NULL) STRICT",
    "CREATE TABLE state(position INTEGER PRIMARY KEY, key BLOB NOT NULL, value BLOB NOT NULL, "
    "revision INTEGER NOT NULL, crc INTEGER NOT NULL) STRICT",
    "CREATE TABLE session(number INTEGER PRIMARY KEY, data BLOB NOT NULL, crc INTEGER NOT NULL) STRICT",
    "CREATE TABLE fact(name TEXT PRIMARY KEY, data BLOB NOT NULL, crc INTEGER NOT NULL) STRICT",
)


def create(connection: sqlite3.Connection) -> None:
    """Create the tables of a node in an empty file. Don't change their definitions, because existing files keep theirs:
    add new tables instead."""
    # `scrubber.Shrinker` needs this. It must be set before the first table is created.
    connection.execute("PRAGMA auto_vacuum = INCREMENTAL")
    for table in _FIRST_TABLES:
        connection.execute(table)
    connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    connection.execute(f"PRAGMA user_version = {FIRST}")
    FileFormat(connection).upgrade_to(OLDEST.level)  # not higher, because the node may have `max_feature_level`


# -- bulk insert ------------------------------------------------------------------------------------------------------
#
# Inserts many rows with few statements.
#
# `executemany` releases the GIL for each row. If other threads are CPU-bound, reacquiring the GIL can take a whole
# switch interval each time. A statement with many rows releases the GIL only once, and is faster even without other
# threads.


_MANY = 256
"""How many rows a large statement writes. Using only a few sizes lets SQLite reuse prepared statements."""

ONE_STATEMENT = 32
"""`put` writes up to this many rows with a single statement."""


def put(connection: sqlite3.Connection, head: str, tail: str, rows: Sequence[tuple[Any, ...]]) -> None:
    """Run the statement `head (?, ...), (?, ...) tail` for all rows, in order. Raises `sqlite3.Error`."""
    if len(rows) == 1:  # most commits
        connection.execute(_statement(head, tail, len(rows[0]), 1), rows[0])
        return
    start = 0
    total = len(rows)
    while start < total:
        rows_left = total - start
        count = _MANY if rows_left >= _MANY else min(rows_left, ONE_STATEMENT)
        batch = rows[start : start + count]
        connection.execute(_statement(head, tail, len(batch[0]), count), list(chain.from_iterable(batch)))
        start += count
        if count == _MANY:
            keep_alive()


@cache
def _statement(head: str, tail: str, width: int, count: int) -> str:
    unit = f"({', '.join('?' * width)})"
    return f"{head} {', '.join([unit] * count)} {tail}"
