"""Leases and expiring keys. A key expires after its own ttl or when its lease ends, whichever comes first.

Rules:

1. A deadline is a time on the cluster's clock: the time at which the command that set it was applied, plus the ttl.
   Renewing a lease moves its deadline.
2. On disk, the row with a key's deadline also names the key's lease. The row of a lease does not list its keys.
3. A lease is no longer open once the clock has reached its deadline, even if some of its keys have yet to be removed.
   It can't be renewed, so a lease never goes on with only a part of its keys.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping
from itertools import islice

import msgspec

from replidict.errors import LeaseLost
from replidict.machine.clock import ClusterClock
from replidict.runtime.long_work import paced


class LeaseRecord(msgspec.Struct):
    """A lease: its ttl in milliseconds, and the positions of its keys in the dict's insertion order."""

    ttl_ms: int
    keys: dict[int, None] = {}
    descending: list[int] = []
    """The positions in descending order, including stale ones, or an empty list. `first_keys` sorts them only once."""
    token_id: str | None = None
    """The access token that has opened the lease, if any."""

    def first_keys(self, count: int) -> list[int]:
        """Return the lowest `count` positions, in order."""
        if len(self.keys) <= count:
            return sorted(self.keys)
        self.descending = self.descending or sorted(self.keys, reverse=True)
        while self.descending[-1] not in self.keys:
            self.descending.pop()
        return list(islice(filter(self.keys.__contains__, reversed(self.descending)), count))


class ExpiringKey(msgspec.Struct, gc=False):
    """A key that expires, and its lease, if any."""

    key: Hashable
    lease: int | None


class _LeaseRow(msgspec.Struct, array_like=True):
    ttl_ms: int
    deadline: int
    token_id: str | None = None  # left out if it is None, as before feature level 5


class _DeadlineRow(msgspec.Struct, array_like=True):
    deadline: int | None
    lease: int | None


_pack = msgspec.msgpack.encode


class LeaseTable:
    """All leases by id, and all expiring keys by their position in the dict's insertion order."""

    def __init__(self, clock: ClusterClock, dirty: set[str]) -> None:
        """Whenever a row changes, its name is added to `dirty`."""
        self.open: dict[int, LeaseRecord] = {}
        """The leases that have not been removed yet. This includes those that are overdue (rule 3)."""
        self.expiring: dict[int, ExpiringKey] = {}
        self.of_token: dict[str, set[int]] = {}
        """The leases of each access token that has any."""
        self._clock = clock
        self._dirty = dirty

    # -- leases -------------------------------------------------------------------------------------------------------

    def grant(self, lease: int, ttl_ms: int, token_id: str | None = None) -> bool:
        """Open a lease, or change the ttl of an open one. Returns True."""
        if lease not in self.open:
            self._add(lease, LeaseRecord(ttl_ms, token_id=token_id))
        self.open[lease].ttl_ms = ttl_ms
        self._restart(lease)
        return True

    def _add(self, lease: int, record: LeaseRecord) -> None:
        self.open[lease] = record
        if record.token_id is not None:
            self.of_token.setdefault(record.token_id, set()).add(lease)

    def owner(self, lease: int) -> str | None:
        """Return the id of the access token that a lease belongs to, or None."""
        record = self.open.get(lease)
        return None if record is None else record.token_id

    def cut_short(self, token_id: str, milliseconds: int) -> None:
        """Make the leases of an access token expire within this time."""
        latest = self._clock.now + milliseconds
        for lease in paced(sorted(self.of_token.get(token_id, ()))):
            if (self._clock.leases.get(lease) or 0) > latest:
                self._clock.leases.set(lease, latest)
                self._dirty.add(f"lease:{lease}")

    def renew(self, lease: int) -> bool:
        """Renew an open lease for its full ttl. Returns False if the lease is not open."""
        is_open = self._clock.is_open(lease)
        if is_open:
            self._restart(lease)
        return is_open

    def _restart(self, lease: int) -> None:
        self._clock.leases.set(lease, self._clock.now + self.open[lease].ttl_ms)
        self._dirty.add(f"lease:{lease}")

    def check_open(self, lease: int) -> None:
        """Raise `LeaseLost` if the lease is not open."""
        if not self._clock.is_open(lease):
            raise LeaseLost(f"the lease {lease} has ended, or was never granted")

    def keys_of(self, lease: int, limit: int) -> list[Hashable]:
        """Return the first `limit` keys of a lease, in insertion order."""
        return [self.expiring[position].key for position in self.open[lease].first_keys(limit)]

    def remove(self, lease: int) -> None:
        """Remove a lease that has no keys left."""
        if (token_id := self.open.pop(lease).token_id) is not None:
            self.of_token[token_id].remove(lease)
            if not self.of_token[token_id]:
                del self.of_token[token_id]
        self._clock.leases.set(lease, None)
        self._dirty.add(f"lease:{lease}")

    # -- keys ---------------------------------------------------------------------------------------------------------

    def attach(self, position: int, key: Hashable, ttl_ms: int | None, lease: int | None) -> None:
        """Set or replace the ttl and the lease of a key."""
        self.detach(position)
        if ttl_ms is None and lease is None:
            return
        if lease is not None:
            record = self.open[lease]
            record.keys[position] = None
            record.descending.clear()
        self.expiring[position] = ExpiringKey(key, lease)
        self._set_deadline(position, ttl_ms)

    def expire(self, position: int, key: Hashable, ttl_ms: int) -> None:
        """Set a new ttl for a key, counted from now. The key keeps its lease."""
        self.expiring.setdefault(position, ExpiringKey(key, None))
        self._set_deadline(position, ttl_ms)

    def _set_deadline(self, position: int, ttl_ms: int | None) -> None:
        self._clock.keys.set(position, None if ttl_ms is None else self._clock.now + ttl_ms)
        self._dirty.add(f"deadline:{position}")

    def detach(self, position: int) -> None:
        """Forget the deadline and the lease of a key that was removed or made permanent."""
        expiring = self.expiring.pop(position, None)
        if expiring is None:
            return
        if expiring.lease is not None:
            del self.open[expiring.lease].keys[position]
        self._clock.keys.set(position, None)
        self._dirty.add(f"deadline:{position}")

    def orphan(self, positions: Iterable[int]) -> list[int]:
        """Like `detach` for many removed keys, but leave their rows. Returns the positions that have a row."""
        found = list(filter(self.expiring.__contains__, positions))
        for position, expiring in zip(paced(found), map(self.expiring.pop, found), strict=True):
            if expiring.lease is not None:
                del self.open[expiring.lease].keys[position]
        self._clock.keys.remove_all(paced(found))
        return found

    def deadline(self, position: int) -> int | None:
        """Return the time on the cluster's clock at which this key expires, or None if the key is permanent."""
        expiring = self.expiring.get(position)
        if expiring is None:
            return None
        own = self._clock.keys.get(position)
        lease = None if expiring.lease is None else self._clock.leases.get(expiring.lease)
        return min((each for each in (own, lease) if each is not None), default=None)

    def copy(self) -> LeaseTable:
        """Return a snapshot of the deadlines. Any thread may call `deadline` on the snapshot."""
        clock = ClusterClock()
        clock.keys.entries, clock.leases.entries = self._clock.keys.entries.copy(), self._clock.leases.entries.copy()
        copied = LeaseTable(clock, set())
        copied.expiring = self.expiring.copy()
        return copied

    # -- rows ---------------------------------------------------------------------------------------------------------

    def lease_row(self, lease: int) -> bytes | None:
        """Return the row of a lease, or None if there is no such lease."""
        known, deadline = self.open.get(lease), self._clock.leases.get(lease)
        if known is None or deadline is None:
            return None
        return _pack((known.ttl_ms, deadline) if known.token_id is None else (known.ttl_ms, deadline, known.token_id))

    def deadline_row(self, position: int) -> bytes | None:
        """Return the row with a key's deadline and lease, or None if the key is permanent or absent."""
        expiring, deadline = self.expiring.get(position), self._clock.keys.get(position)
        return None if expiring is None else _pack(_DeadlineRow(deadline, expiring.lease))

    def load(
        self,
        leases: Iterable[tuple[int, bytes]],
        deadlines: Iterator[tuple[int, bytes]],
        keys: Mapping[int, Hashable],
    ) -> None:
        """Load leases and deadlines from their rows. `keys` maps the position of each key to the key."""
        for number, data in leases:
            lease = msgspec.msgpack.decode(data, type=_LeaseRow)
            self._add(number, LeaseRecord(lease.ttl_ms, token_id=lease.token_id))
            self._clock.leases.set(number, lease.deadline)
        for position, data in deadlines:
            row = msgspec.msgpack.decode(data, type=_DeadlineRow)
            self.expiring[position] = ExpiringKey(keys[position], row.lease)
            self._clock.keys.set(position, row.deadline)
            if row.lease is not None:
                self.open[row.lease].keys[position] = None
