"""Keeps the numbers of jobs and stream entries from being given twice, from feature level 8 on.

Rules:

1. One counter numbers the jobs of all queues. It is at least as high as every number that a job has had, unless a
   program has chosen a number above `CHOSEN_MAX`. Only that job's queue then counts on from there.
2. A destroyed stream leaves its last number behind, and the next stream with its prefix goes on from there. Only the
   `DESTROYED_KEPT` streams that were destroyed last are remembered, each in a row of the same small size.
3. If old entries of a stream come back, the numbers after them become a gap, like numbers that were never used. So
   each stream also records which numbers it has dropped, and a follower doesn't skip those.
4. Below level 8, nothing here has a row, because the state must be that of release 1.3.3.

Every node must use the same constants, so changing them needs a new feature level.
"""

from collections import OrderedDict
from collections.abc import Mapping
from hashlib import blake2b
from typing import NamedTuple

import msgspec

from replidict.runtime.long_work import with_keep_alive

NUMBERING_LEVEL = 8

LOST_AT_MOST = 2**20
"""How many entry numbers are skipped after a restore or a recovery."""

DESTROYED_KEPT = 10_000
"""How many destroyed streams are remembered."""

CHOSEN_MAX = 5 * 10**14
"""The highest number to which the counter of jobs jumps, which is half of all numbers. Otherwise one key in one queue
could use up the numbers of all queues."""

TOKENS_PER_JOB = 16
"""After a restore or a recovery, lock tokens go on from the current time, at 2**20 per second. Job numbers go on from
this fraction of that, which allows for 65,536 jobs per second, and fits into a key."""

Dropped = tuple[int, int]
"""The first and the last number of a range that a stream has dropped."""

NOTHING_DROPPED: Dropped = (0, 0)


class Destroyed(NamedTuple):
    """A destroyed stream. Those with a lower `turn` were destroyed earlier."""

    turn: int
    last: int


class Numbering:
    """The counter of jobs, and what streams have dropped. Changed rows are named in `dirty`."""

    def __init__(self, dirty: set[str]) -> None:
        self.is_active = False
        """Whether the cluster has reached `NUMBERING_LEVEL`."""
        self.last_job = 0
        self.destroyed: OrderedDict[str, Destroyed] = OrderedDict()
        """By the digest of the prefix, in the order of their turns."""
        self.dropped: dict[str, Dropped] = {}
        """By the prefix of an existing stream. The range is extended only when an old entry comes back."""
        self._dirty = dirty

    def note_job(self, number: int) -> None:
        """Raise the counter of jobs to this number, unless that is a far jump to above `CHOSEN_MAX`."""
        is_in_sequence = number <= self.last_job + LOST_AT_MOST
        if self.is_active and number > self.last_job and (is_in_sequence or number <= CHOSEN_MAX):
            self.last_job = number
            self._dirty.add("last_job")

    def pass_unknown_jobs(self, lock_token: int) -> None:
        """Pass every number that was given out before the last restore or recovery, which has set the lock token."""
        self.note_job(min(lock_token // TOKENS_PER_JOB, CHOSEN_MAX))

    def skip(self, lock_token: int) -> None:
        """After a restore or a recovery, skip the numbers that lost jobs and stream entries may have had."""
        self.note_job(self.last_job + LOST_AT_MOST)
        self.pass_unknown_jobs(lock_token)
        for name, stream in [*self.destroyed.items()]:
            self.destroyed[name] = stream._replace(last=stream.last + LOST_AT_MOST)
            self._dirty.add(f"destroyed:{name}")

    def note_dropped(self, prefix: str, first: int, last: int) -> None:
        """Record that a stream has dropped the entries with these numbers."""
        if self.is_active:
            self.dropped[prefix] = first, last
            self._dirty.add(f"dropped:{prefix}")

    def note_destroyed(self, prefix: str, last: int) -> None:
        """Remember the last number of a stream that is being destroyed."""
        if not self.is_active or not last:
            return
        name = _digest_of(prefix)
        turn = next(reversed(self.destroyed.values())).turn + 1 if self.destroyed else 1
        self.destroyed[name] = Destroyed(turn, last)
        self.destroyed.move_to_end(name)
        self._dirty.add(f"destroyed:{name}")
        if len(self.destroyed) > DESTROYED_KEPT:
            oldest, _ = self.destroyed.popitem(last=False)
            self._dirty.add(f"destroyed:{oldest}")
        if self.dropped.pop(prefix, None):  # last, so that `dropped_from` in another thread finds either record
            self._dirty.add(f"dropped:{prefix}")

    def last_destroyed(self, prefix: str) -> int:
        """Return the last number of the destroyed stream with this prefix, or 0 if none is known. Thread-safe."""
        stream = self.destroyed.get(_digest_of(prefix)) if self.destroyed else None
        return 0 if stream is None else stream.last

    def dropped_from(self, prefix: str) -> Dropped:
        """Return the numbers that the present or the destroyed stream with this prefix has dropped. Thread-safe."""
        return self.dropped.get(prefix) or (0, self.last_destroyed(prefix))

    def row(self, kind: str, name: str) -> bytes | None:
        """Return a row, or None if it no longer exists."""
        if kind == "last_job":
            return msgspec.msgpack.encode(self.last_job)
        record = self.destroyed.get(name) if kind == "destroyed" else self.dropped.get(name)
        return None if record is None else msgspec.msgpack.encode(record)

    def load(self, rows: Mapping[str, bytes]) -> None:
        """Load everything from the system rows."""
        destroyed = []
        for row, data in with_keep_alive(rows.items()):
            kind, _, name = row.partition(":")
            if kind == "last_job":
                self.last_job = msgspec.msgpack.decode(data, type=int)
            elif kind == "destroyed":
                destroyed.append((msgspec.msgpack.decode(data, type=Destroyed), name))
            elif kind == "dropped":
                self.dropped[name] = msgspec.msgpack.decode(data, type=Dropped)
        self.destroyed.update((name, stream) for stream, name in sorted(destroyed))


def skipped_rows(rows: Mapping[str, bytes], level: int, lock_token: int) -> dict[str, bytes]:
    """Return the system rows that `Numbering.skip` changes, for a restore, which has no state machine."""
    dirty: set[str] = set()
    numbering = Numbering(dirty)
    numbering.is_active = level >= NUMBERING_LEVEL
    numbering.load(rows)
    numbering.skip(lock_token)
    changed = {}
    for row in dirty:
        kind, _, name = row.partition(":")
        if data := numbering.row(kind, name):
            changed[row] = data
    return changed


def _digest_of(prefix: str) -> str:
    return blake2b(prefix.encode(), digest_size=16).hexdigest()
