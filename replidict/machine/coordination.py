"""Removes keys, leases and locks when they expire, and stores the clock, leases, locks and queues as named rows.

Rules:

1. When a `Tick` is applied, all keys that have expired are removed as one change, in order of deadline. `EndLeases`
   removes the keys of its leases as one change, too.
2. When leases end, all their requests are dequeued before any lock is granted. So no lock is granted to a process
   that is gone.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from typing import Literal

import msgspec

from replidict.machine import commands as cmd
from replidict.machine.clock import ClusterClock, Kind
from replidict.machine.leases import LeaseTable
from replidict.machine.locks import LockTable, Ticket
from replidict.machine.outcomes import Item
from replidict.machine.queues import QueueTable


class CoordinationState:
    """The clock, the leases, the locks and the queues of a state machine."""

    def __init__(self, remove: Callable[[Iterable[Hashable], Literal["delete", "expire"]], None]) -> None:
        """`remove(keys, kind)` removes the keys in a single change of the given kind."""
        self._remove = remove
        self.dirty: set[str] = set()
        """The names of the rows that have changed since the last `take_changes`."""
        self.requests: list[int] = []
        """The requests for locks and jobs that were granted or have ended since the last `take_changes`."""
        self.expired = 0
        """How many keys and leases this node has seen expire."""
        self.load({}, {})

    # -- commands and operations --------------------------------------------------------------------------------------

    def tick(self, tick: cmd.Tick) -> None:
        """Advance the clock, and remove keys and leases that have expired."""
        if tick.milliseconds > self.clock.now:
            self.dirty.add("clock")
        if tick.token > self.locks.token:
            self.locks.token = tick.token
            self.queues.skip()
            self.dirty.add("token")
        due = self.clock.advance(tick.milliseconds)
        if not due:
            return
        keys: dict[Hashable, None] = {}
        leases, rested = [], []
        for kind, number in due:
            if kind is Kind.KEY:
                keys[self.leases.expiring[number].key] = None
            elif kind is Kind.JOB:
                rested.append(number)
            else:
                leases.append(number)
                keys.update(dict.fromkeys(self.leases.end(number)))
        self.expired += len(keys) + len(leases)
        self._end(leases, list(keys), "expire", rested)

    def _end(
        self, leases: list[int], keys: list[Hashable], kind: Literal["delete", "expire"], rested: Iterable[int] = ()
    ) -> None:
        if keys:
            self._remove(keys, kind)
        self.locks.end(leases)
        self.queues.end(leases, rested)

    def end_leases(self, op: cmd.EndLeases) -> cmd.Result:
        """Apply `EndLeases`."""
        leases = [lease for lease in dict.fromkeys(op.leases) if lease in self.leases.open]
        self._end(leases, [key for lease in leases for key in self.leases.end(lease)], "delete")
        return len(leases)

    def acquire(self, op: cmd.Acquire) -> cmd.Result:
        """Apply `Acquire`."""
        self.leases.check_open(op.lease)
        ticket = Ticket(op.request, op.lease, op.shared, op.holder, op.info)
        result = self.locks.acquire(op.name, ticket, op.permits, op.wait)
        self.leases.renew(op.lease)
        return result

    def take_job(self, op: cmd.TakeJob) -> cmd.Result:
        """Apply `TakeJob`."""
        self.leases.check_open(op.lease)
        return self.queues.take(op.prefix, op.request, op.lease, op.wait)

    def forget_keys(self, positions: Iterable[int]) -> None:
        """Forget the expiry and the jobs of keys that were removed."""
        if self.leases.expiring or self.queues.jobs:
            expiring, jobs = self.leases.expiring, self.queues.jobs
            for position in positions:
                if position in expiring:
                    self.leases.detach(position)
                if position in jobs:
                    self.queues.forget(position)

    # -- rows ---------------------------------------------------------------------------------------------------------

    @property
    def changed_rows(self) -> dict[str, bytes | None]:
        """The rows that have changed, by name, with None for each removed row."""
        rows = self.queues.changed_jobs()
        for name in self.dirty:
            rows[name] = self._row(name)
        return rows

    def _row(self, row: str) -> bytes | None:
        kind, _, name = row.partition(":")
        match kind:
            case "series" | "waiting":
                return self.queues.row(kind, name)
            case "lease":
                return self.leases.lease_row(int(name))
            case "deadline":
                return self.leases.deadline_row(int(name))
            case "lock":
                return self.locks.row(name)
            case "clock":
                return msgspec.msgpack.encode(self.clock.now)
        return msgspec.msgpack.encode(self.locks.token)

    def load(self, rows: Mapping[str, bytes], items: Mapping[Hashable, Item]) -> None:
        """Replace everything with the content of these rows, which belong to a dict with these `items`."""
        self.dirty.clear()
        self.requests.clear()
        clock = ClusterClock()
        leases, locks = LeaseTable(clock, self.dirty), LockTable(clock, self.dirty, self.requests)
        queues = QueueTable(clock, self.dirty, self.requests)
        if "clock" in rows:
            clock.now = msgspec.msgpack.decode(rows["clock"], type=int)
        token = msgspec.msgpack.decode(rows["token"], type=int) if "token" in rows else 0
        locks.load(_named("lock:", rows), token)
        queues.load(_named("series:", rows), _numbered("job:", rows), _numbered("waiting:", rows), items)
        expiring = any(name.startswith("deadline:") for name in rows)
        keys = {item.position: key for key, item in items.items()} if expiring else {}
        leases.load(_numbered("lease:", rows), _numbered("deadline:", rows), keys)
        # Other threads may be reading, so publish the new tables only once they are fully loaded.
        self.clock, self.leases, self.locks, self.queues = clock, leases, locks, queues


def _named(prefix: str, rows: Mapping[str, bytes]) -> Iterator[tuple[str, bytes]]:
    return ((name.removeprefix(prefix), data) for name, data in rows.items() if name.startswith(prefix))


def _numbered(prefix: str, rows: Mapping[str, bytes]) -> Iterator[tuple[int, bytes]]:
    return ((int(name), data) for name, data in _named(prefix, rows))
