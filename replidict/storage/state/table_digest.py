"""Computes the digest that is stored with each update of the state table, and is checked when the table is loaded.

If the disk drops a write, a page keeps its earlier rows, whose checksums are right. Only the digest shows that.

The state machine knows only its present digest. If a step leaves some changes in the buffer, its digest is derived
from that of the previous step.
"""

import sqlite3
from collections.abc import Sequence
from typing import Any

import msgspec

from replidict.fsm.digest import StateDigest, digest_of
from replidict.fsm.outcomes import Changes, Session
from replidict.storage.schema import ONE_STATEMENT, Applied
from replidict.storage.state.journal import Overwrites


def digest_after(
    db: sqlite3.Connection, applied: Applied, changes: Changes, journal: Overwrites, deleted_names: set[str]
) -> bytes:
    """Return the digest that the tables will have once `changes` are written, or empty bytes if it can't be derived.
    `applied` describes the tables as they are now. `deleted_names` are rows of `kept` that are only left over."""
    if not applied.digest or changes.cleared:
        return b""
    old_rows = _rows(db, "SELECT number, data FROM session WHERE number IN", list(changes.sessions))
    old_sessions = {number: msgspec.msgpack.decode(data, type=Session) for number, data in old_rows}
    old_system_rows = _rows(
        db, "SELECT name, data FROM kept WHERE name IN", list(changes.system_rows.keys() - deleted_names)
    )
    system_rows = dict(journal.over_system_rows(old_system_rows))

    # A digest is a sum of hashes. So compute what the changes add to it, and replace the hash of the counters.
    hashes = StateDigest(old_sessions)
    sum_before = hashes.settle()
    hashes.add_changes(changes, system_rows)
    difference = hashes.settle() - sum_before

    counters_hash = digest_of(0, applied.revision, applied.next_position)
    rows_hash = int.from_bytes(applied.digest, "little") - int.from_bytes(counters_hash, "little")
    return digest_of(rows_hash + difference, changes.revision, changes.next_position)


def _rows(db: sqlite3.Connection, select: str, keys: Sequence[int | str]) -> list[Any]:
    """Run a query that ends with `IN` for these primary keys, a few at a time."""
    rows: list[Any] = []
    for start in range(0, len(keys), ONE_STATEMENT):
        some = keys[start : start + ONE_STATEMENT]
        rows += db.execute(f"{select} ({', '.join('?' * len(some))})", some)
    return rows
