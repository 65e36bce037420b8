"""Makes the keys of a view equal to those of an earlier state, with ordinary writes.

Rules:

1. Values are compared and written as bytes, so neither a codec nor a type can change them.
2. A key that has a lease now is left alone. One that had a lease, or would have expired by now, is never written: if
   it has another value now, it is deleted. Any other key gets its old deadline back. A job that is written gets its
   priority, delay, attempts and name.
3. Keys are deleted first, and then those values are written that get smaller. That makes room for the others. Each
   command is small, so that it holds up no other write.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from typing import NamedTuple

from replidict.copy.calls import Prepared
from replidict.copy.effects import Row
from replidict.copy.queries import Find
from replidict.copy.waiting import Steps, Waiter
from replidict.errors import ReplidictError
from replidict.machine import commands as cmd
from replidict.machine.access.rights import Touch
from replidict.machine.access.work import weight_of
from replidict.machine.codec import without_label
from replidict.machine.equality import canonical_key, canonical_keys
from replidict.machine.outcomes import Item
from replidict.machine.state_machine import StateMachine
from replidict.operations.answers import asking
from replidict.operations.keyspace import Keyspace
from replidict.operations.operations import CHECKED_BYTES, EXPIRING_BYTES
from replidict.operations.queues import adopting
from replidict.runtime.cancellation import give_up_if_cancelled

KEYS_AT_ONCE, BYTES_AT_ONCE = 1000, 256 * 1024
"""The limits of one command."""

SLACK_MS = 2000
"""Deadlines that are this close count as equal. One that `revert` has written is late by the duration of that write."""


class Reverted(NamedTuple):
    """How many keys `revert` has written or, in a dry run, would write.

    Attributes:
        added: The keys that were missing, and are back.
        changed: The keys that have their earlier value or ttl again.
        deleted: The keys that were deleted, because they didn't exist then, or their value can't come back.
    """

    added: int
    changed: int
    deleted: int


class Deviation(NamedTuple):
    """A key that differs: what it was, and what it is. None stands for a key that is absent."""

    then: Item | None
    now: Row | None

    @property
    def key(self) -> bytes:
        """The encoded full key."""
        item = self.then or self.now
        assert item is not None
        return item.key

    @property
    def shrinks(self) -> bool:
        """Whether the key gets a smaller value."""
        return self.then is not None and self.now is not None and len(self.then.value) < len(self.now.value)


class Reverting:
    """One call of `revert`. Run `compare` first, and then `write`."""

    def __init__(self, keyspace: Keyspace, past: StateMachine, past_now: Callable[[], int]) -> None:
        """`past_now` returns the present time on the clock of `past`, in milliseconds."""
        self._keyspace, self._past, self._past_now = keyspace, past, past_now
        self.differences: list[Deviation] = []

    def compare(self, waiter: Waiter, seconds: float) -> Steps[Reverted]:
        """Find the keys that differ."""
        self._keyspace.check_access(Touch("prefix", self._keyspace.prefix, writes=False))
        prefix, leases = self._keyspace.prefix, self._past.coordination.leases
        rows = (yield from asking(waiter, self._keyspace.query_for_all(), seconds, linearizable=True)).rows
        present: dict[Hashable, Row] = dict(zip(canonical_keys([row.key for row in rows]), rows, strict=True))
        now = self._past_now()  # both clocks are read at one moment, however long the query took
        writes, deletes, ahead = [], [], waiter.copy.cluster_clock.now() - now
        for key, item in self._past.items.items():
            if prefix and not (type(key) is str and key.startswith(prefix)):
                continue
            row, expiring = present.pop(key, None), leases.expiring.get(item.position)
            if row is not None and row.lease is not None:
                continue
            deadline = None if expiring is None else leases.deadline(item.position)
            if expiring is not None and (expiring.lease is not None or (deadline or 0) <= now):
                if row is not None and not _same_value(item, row):
                    deletes.append(Deviation(None, row))
            elif row is None or not (_same_value(item, row) and _same_deadline(deadline, row.deadline, ahead)):
                writes.append(Deviation(item, row))
        deletes += [Deviation(None, row) for row in present.values() if row.lease is None]
        self.differences = deletes + sorted(writes, key=lambda each: not each.shrinks)
        added = sum(each.now is None for each in writes)
        return Reverted(added, len(writes) - added, len(deletes))

    def write(self, waiter: Waiter, seconds: float, progress: Callable[[float], None]) -> Steps[None]:
        """Write the differences. `seconds` is the timeout of each command."""
        self._keyspace.check_access(Touch("prefix", self._keyspace.prefix))
        done, total = 0, len(self.differences)
        try:
            for part, size in self._parts():
                give_up_if_cancelled()
                yield from self._write_part(waiter, part, size, seconds)
                done += len(part)
                progress(done / total)
        except ReplidictError as error:
            if done:
                error.add_note(f"{done:,} of {total:,} keys were reverted before that. It is safe to revert again")
            raise

    def _parts(self) -> Iterator[tuple[list[Deviation], int]]:
        most = min(BYTES_AT_ONCE, self._keyspace.options.max_value_bytes)
        part: list[Deviation] = []
        size = keys = 0
        for each in self.differences:
            length = 2 * len(each.key) + CHECKED_BYTES + EXPIRING_BYTES + (len(each.then.value) if each.then else 0)
            weight = weight_of(each.key)  # so that a token may send each part
            if part and (keys + weight > KEYS_AT_ONCE or size + length > most or bool(each.then) != bool(part[0].then)):
                yield part, size
                part, size, keys = [], 0, 0
            part.append(each)
            size, keys = size + length, keys + weight
        if part:
            yield part, size

    def _write_part(self, waiter: Waiter, part: list[Deviation], size: int, seconds: float) -> Steps[None]:
        checks = [(each.key, None if each.now is None else each.now.revision) for each in part]
        while part:
            writes = [write for each in part for write in self._writes(each)]
            for prefix in dict.fromkeys(write.prefix for write in writes if isinstance(write, cmd.ImportJob)):
                yield from adopting(waiter, prefix, True, seconds)
            changed = yield from waiter.write(Prepared(cmd.Transact(checks, writes), size), seconds)
            if not isinstance(changed, list):
                return
            # Others have written these keys meanwhile, and may have given them a lease.
            rows = (yield from asking(waiter, Find(changed), seconds)).rows
            leased = {canonical_key(row.key) for row in rows if row.lease is not None}
            part, checks = [each for each in part if canonical_key(each.key) not in leased], []

    def _writes(self, difference: Deviation) -> Iterator[cmd.Write]:
        item, coordination = difference.then, self._past.coordination
        if item is None:
            yield cmd.Delete(difference.key)
            return
        put, deadline = cmd.Put(item.key, item.value), coordination.leases.deadline(item.position)
        job = coordination.queues.jobs.get(item.position)
        if job is not None and difference.now is not None:
            yield cmd.Delete(item.key)  # or the job that has this number now would keep its state
        yield put if deadline is None else cmd.Expiring(put, max(deadline - self._past_now(), 1), None)
        if job is not None:
            rest_ms = max(job.due - self._past_now(), 0) if job.state == "delayed" else 0
            yield cmd.ImportJob(
                job.prefix, job.number, job.priority, rest_ms, job.attempts, job.failed, job.unique, job.error
            )


def _same_value(item: Item, row: Row) -> bool:
    """Below feature level 4, a write loses its label."""
    return item.value == row.value or without_label(item.value) == row.value


def _same_deadline(then: int | None, now: int | None, ahead: int) -> bool:
    """`ahead` is by how many milliseconds the clock of `now` is ahead of the clock of `then`."""
    return then == now or (then is not None and now is not None and abs(now - ahead - then) <= SLACK_MS)
