"""Leases and expiring keys. A key expires after its own ttl or when its lease ends, whichever comes first.

Rules:

1. A deadline is a time on the cluster's clock: the time at which the command that set it was applied, plus the ttl.
   Renewing a lease moves its deadline.
2. On disk, the row with a key's deadline also names the key's lease. The row of a lease does not list its keys.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping

import msgspec

from replidict.errors import LeaseLost
from replidict.machine.clock import ClusterClock, Kind


class LeaseRecord(msgspec.Struct):
    """A lease: its ttl in milliseconds, and the positions of its keys in the dict's insertion order."""

    ttl_ms: int
    keys: dict[int, None] = {}


class ExpiringKey(msgspec.Struct):
    """A key that expires, and its lease, if any."""

    key: Hashable
    lease: int | None


class _LeaseRow(msgspec.Struct, array_like=True):
    ttl_ms: int
    deadline: int


class _DeadlineRow(msgspec.Struct, array_like=True):
    deadline: int | None
    lease: int | None


_pack = msgspec.msgpack.encode


class LeaseTable:
    """All leases by id, and all expiring keys by their position in the dict's insertion order."""

    def __init__(self, clock: ClusterClock, dirty: set[str]) -> None:
        """Whenever a row changes, its name is added to `dirty`."""
        self.open: dict[int, LeaseRecord] = {}
        self.expiring: dict[int, ExpiringKey] = {}
        self._clock = clock
        self._dirty = dirty

    # -- leases -------------------------------------------------------------------------------------------------------

    def grant(self, lease: int, ttl_ms: int) -> bool:
        """Open a lease, or change the ttl of an open one. Returns True."""
        self.open.setdefault(lease, LeaseRecord(ttl_ms)).ttl_ms = ttl_ms
        return self.renew(lease)

    def renew(self, lease: int) -> bool:
        """Renew an open lease for its full ttl. Returns False if the lease is not open."""
        known = self.open.get(lease)
        if known is None:
            return False
        self._clock.set(Kind.LEASE, lease, self._clock.now + known.ttl_ms)
        self._dirty.add(f"lease:{lease}")
        return True

    def check_open(self, lease: int) -> None:
        """Raise `LeaseLost` if the lease is not open."""
        if lease not in self.open:
            raise LeaseLost(f"the lease {lease} has ended, or was never granted")

    def end(self, lease: int) -> list[Hashable]:
        """Close an open lease. Returns its keys in insertion order. The caller must remove them."""
        ended = self.open.pop(lease)
        self._clock.set(Kind.LEASE, lease, None)
        self._dirty.add(f"lease:{lease}")
        return self._keys_of(ended)

    def _keys_of(self, lease: LeaseRecord) -> list[Hashable]:
        return [self.expiring[position].key for position in sorted(lease.keys)]

    def due(self, milliseconds: int) -> list[Hashable]:
        """Return the keys that would expire if the cluster's clock advanced to this time."""
        keys: dict[Hashable, None] = {}
        for kind, number in self._clock.due(milliseconds):
            if kind is Kind.KEY:
                keys[self.expiring[number].key] = None
            elif kind is Kind.LEASE:
                keys.update(dict.fromkeys(self._keys_of(self.open[number])))
        return list(keys)

    # -- keys ---------------------------------------------------------------------------------------------------------

    def attach(self, position: int, key: Hashable, ttl_ms: int | None, lease: int | None) -> None:
        """Set or replace the ttl and the lease of a key."""
        self.detach(position)
        if ttl_ms is None and lease is None:
            return
        if lease is not None:
            self.open[lease].keys[position] = None
        self.expiring[position] = ExpiringKey(key, lease)
        self._set_deadline(position, ttl_ms)

    def expire(self, position: int, key: Hashable, ttl_ms: int) -> None:
        """Set a new ttl for a key, counted from now. The key keeps its lease."""
        self.expiring.setdefault(position, ExpiringKey(key, None))
        self._set_deadline(position, ttl_ms)

    def _set_deadline(self, position: int, ttl_ms: int | None) -> None:
        self._clock.set(Kind.KEY, position, None if ttl_ms is None else self._clock.now + ttl_ms)
        self._dirty.add(f"deadline:{position}")

    def detach(self, position: int) -> None:
        """Forget the deadline and the lease of a key that was removed or made permanent."""
        expiring = self.expiring.pop(position, None)
        if expiring is None:
            return
        if expiring.lease in self.open:
            del self.open[expiring.lease].keys[position]
        self._clock.set(Kind.KEY, position, None)
        self._dirty.add(f"deadline:{position}")

    def deadline(self, position: int) -> int | None:
        """Return the time on the cluster's clock at which this key expires, or None if the key is permanent."""
        expiring = self.expiring.get(position)
        if expiring is None:
            return None
        own = self._clock.deadlines.get((Kind.KEY, position))
        lease = None if expiring.lease is None else self._clock.deadlines.get((Kind.LEASE, expiring.lease))
        return min((each for each in (own, lease) if each is not None), default=None)

    def copy(self) -> LeaseTable:
        """Return a snapshot of the deadlines. Any thread may call `deadline` on the snapshot."""
        copied = LeaseTable(ClusterClock(), set())
        copied.expiring, copied._clock.deadlines = self.expiring.copy(), self._clock.deadlines.copy()
        return copied

    # -- rows ---------------------------------------------------------------------------------------------------------

    def lease_row(self, lease: int) -> bytes | None:
        """Return the row of a lease, or None if there is no such lease."""
        known, deadline = self.open.get(lease), self._clock.deadlines.get((Kind.LEASE, lease))
        return None if known is None or deadline is None else _pack(_LeaseRow(known.ttl_ms, deadline))

    def deadline_row(self, position: int) -> bytes | None:
        """Return the row with a key's deadline and lease, or None if the key is permanent or absent."""
        expiring, deadline = self.expiring.get(position), self._clock.deadlines.get((Kind.KEY, position))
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
            self.open[number] = LeaseRecord(lease.ttl_ms)
            self._clock.set(Kind.LEASE, number, lease.deadline)
        for position, data in deadlines:
            row = msgspec.msgpack.decode(data, type=_DeadlineRow)
            self.expiring[position] = ExpiringKey(keys[position], row.lease)
            self._clock.set(Kind.KEY, position, row.deadline)
            if row.lease is not None:
                self.open[row.lease].keys[position] = None
