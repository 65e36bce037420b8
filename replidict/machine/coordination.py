"""Grants locks to waiting requests, and removes expired keys, leases and locks."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from typing import Literal

import msgspec

from replidict.errors import LockLost
from replidict.machine import commands as cmd
from replidict.machine.clock import ClusterClock, Kind
from replidict.machine.leases import LeaseTable
from replidict.machine.outcomes import Item
from replidict.machine.queues import QueueTable

# -- locks ------------------------------------------------------------------------------------------------------------
#
# Locks and semaphores: their holders and their queues.
#
# Rules:
#
# 1. The command that frees a lock also grants it to the next request in the queue. A request that doesn't have to
#    wait is granted immediately. Each request is queued and granted at most once, and ends with its lease.
# 2. First come, first served. Readers share a lock, but they don't overtake a waiting writer.
# 3. Each grant has a token that is larger than all earlier ones in the cluster. The token alone identifies the holder.
# 4. While a name is in use, it is either a lock or a semaphore with a fixed number of permits.


EXCLUSIVE = 0
"""The value of `permits` for a lock, as opposed to a semaphore. A lock is held either by one exclusive holder or by
several readers."""


class OtherKind(Exception):
    """This name is already in use for a different kind of lock."""


class Ticket(msgspec.Struct, array_like=True):
    """A request for a lock (see `commands.Acquire`). `since` is the time at which the lock was granted. Until then,
    `token` and `since` are 0."""

    request: int
    lease: int
    shared: bool
    holder: str
    info: str
    token: int = 0
    since: int = 0


class LockRecord(msgspec.Struct, array_like=True):
    """A lock or semaphore. `holders` contains the requests that were granted, and `queue` those that are waiting. Both
    are in order of arrival. `permits` is `EXCLUSIVE` for a lock."""

    permits: int
    holders: dict[int, Ticket] = {}
    queue: dict[int, Ticket] = {}

    @property
    def _may_grant(self) -> bool:
        """Whether the first request in the queue can be granted."""
        if not self.queue or not self.holders:
            return bool(self.queue)
        if self.permits != EXCLUSIVE:
            return len(self.holders) < self.permits
        return next(iter(self.queue.values())).shared and next(iter(self.holders.values())).shared

    def next(self) -> Ticket | None:
        """If the first request in the queue can be granted, remove and return it. Otherwise return None."""
        return self.queue.pop(next(iter(self.queue))) if self._may_grant else None


class _LockRow(msgspec.Struct, array_like=True):
    permits: int
    holders: list[Ticket]
    queue: list[Ticket]


class LockTable:
    """All locks that have holders or waiters, by name."""

    def __init__(self, clock: ClusterClock, dirty: set[str], requests: list[int]) -> None:
        """The names of changed rows are added to `dirty`. Granted and ended requests are added to `requests`."""
        self.by_name: dict[str, LockRecord] = {}
        self.token = 0
        """The largest token so far."""
        self._of_lease: dict[int, dict[int, str]] = {}  # `_of_lease[lease][request]` is the name of the lock
        self._clock, self._dirty, self._requests = clock, dirty, requests

    def acquire(self, name: str, ticket: Ticket, permits: int, wait: bool) -> int | bool | None:
        """Grant a lock, or queue the request. Returns the token if the lock is granted. Otherwise returns None if the
        request is in the queue, or False if `wait` is False."""
        lock = self.by_name.get(name)
        if lock is None:
            lock = self.by_name[name] = LockRecord(permits)
        elif lock.permits != permits:
            raise OtherKind(f"{name!r} is {_kind(lock.permits)}, as long as anyone holds it, not {_kind(permits)}")
        request = ticket.request
        if request not in lock.holders and request not in lock.queue:
            lock.queue[request] = ticket
            self._of_lease.setdefault(ticket.lease, {})[request] = name
            self._settle(name, lock)
        if request in lock.holders:
            return lock.holders[request].token
        if wait:
            return None
        # This request was last in the queue, so removing it can't unblock another one.
        self._leave(lock, request)
        return False

    def release(self, name: str, request: int) -> bool | None:
        """End a request. Returns True if it held the lock, False if it was still waiting, or None if there is no such
        request."""
        lock = self.by_name.get(name)
        if lock is None or (request not in lock.holders and request not in lock.queue):
            return None
        held = request in lock.holders
        self._leave(lock, request)
        self._settle(name, lock)
        return held

    def break_(self, name: str, token: int) -> bool:
        """Take a lock away from the holder with this token. Returns whether there was such a holder."""
        lock = self.by_name.get(name)
        holders = {} if lock is None else lock.holders
        request = next((ticket.request for ticket in holders.values() if ticket.token == token), None)
        return request is not None and self.release(name, request) is True

    def check_held(self, name: str, token: int) -> None:
        """Raise `LockLost` if nobody holds this lock with this token."""
        lock = self.by_name.get(name)
        if lock is None or all(ticket.token != token for ticket in lock.holders.values()):
            raise LockLost(f"the lock {name!r} is not (or no longer) held with the token {token}")

    def end(self, leases: Iterable[int]) -> None:
        """Release the locks of leases that have ended. All requests of these leases are removed before any of the locks
        is granted again."""
        touched = set()
        for lease in leases:
            for request, name in list(self._of_lease.get(lease, {}).items()):
                self._leave(self.by_name[name], request)
                touched.add(name)
            self._of_lease.pop(lease, None)
        for name in sorted(touched):
            self._settle(name, self.by_name[name])

    def _leave(self, lock: LockRecord, request: int) -> None:
        ticket = lock.holders.pop(request, None) or lock.queue.pop(request)
        del self._of_lease[ticket.lease][request]
        self._requests.append(request)

    def _settle(self, name: str, lock: LockRecord) -> None:
        while (ticket := lock.next()) is not None:
            self.token += 1
            self._dirty.add("token")
            ticket.token, ticket.since = self.token, self._clock.now
            lock.holders[ticket.request] = ticket
            self._requests.append(ticket.request)
        if not lock.holders:
            del self.by_name[name]
        self._dirty.add(f"lock:{name}")

    @property
    def holders(self) -> int:
        """The number of holders. Thread-safe."""
        return sum(len(lock.holders) for lock in list(self.by_name.values()))

    @property
    def waiters(self) -> int:
        """The number of waiting requests. Thread-safe."""
        return sum(len(lock.queue) for lock in list(self.by_name.values()))

    # -- rows ---------------------------------------------------------------------------------------------------------

    def row(self, name: str) -> bytes | None:
        """Return the row that stores a lock, or None if the lock is free."""
        lock = self.by_name.get(name)
        if lock is None:
            return None
        return msgspec.msgpack.encode(_LockRow(lock.permits, list(lock.holders.values()), list(lock.queue.values())))

    def load(self, rows: Iterable[tuple[str, bytes]], token: int) -> None:
        """Load the locks from their rows. `token` is the largest token so far."""
        self.token = token
        for name, data in rows:
            row = msgspec.msgpack.decode(data, type=_LockRow)
            holders, queue = ({ticket.request: ticket for ticket in each} for each in (row.holders, row.queue))
            self.by_name[name] = LockRecord(row.permits, holders, queue)
            for ticket in (*row.holders, *row.queue):
                self._of_lease.setdefault(ticket.lease, {})[ticket.request] = name


def _kind(permits: int) -> str:
    return "a lock" if permits == EXCLUSIVE else f"a semaphore with permits={permits}"


# -- expiry -----------------------------------------------------------------------------------------------------------
#
# Removes keys, leases and locks when they expire, and stores the clock, leases, locks and queues as named rows.
#
# Rules:
#
# 1. When a `Tick` is applied, all keys that have expired are removed as one change, in order of deadline. `EndLeases`
#    removes the keys of its leases as one change, too.
# 2. When leases end, all their requests are dequeued before any lock is granted. So no lock is granted to a process
#    that is gone.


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
                keys[self.leases.mortal[number].key] = None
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
        if self.leases.mortal or self.queues.jobs:
            mortal, jobs = self.leases.mortal, self.queues.jobs
            for position in positions:
                if position in mortal:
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
        mortal = any(name.startswith("deadline:") for name in rows)
        keys = {item.position: key for key, item in items.items()} if mortal else {}
        leases.load(_numbered("lease:", rows), _numbered("deadline:", rows), keys)
        # Other threads may be reading, so publish the new tables only once they are fully loaded.
        self.clock, self.leases, self.locks, self.queues = clock, leases, locks, queues


def _named(prefix: str, rows: Mapping[str, bytes]) -> Iterator[tuple[str, bytes]]:
    return ((name.removeprefix(prefix), data) for name, data in rows.items() if name.startswith(prefix))


def _numbered(prefix: str, rows: Mapping[str, bytes]) -> Iterator[tuple[int, bytes]]:
    return ((int(name), data) for name, data in _named(prefix, rows))
