"""Checks the operations of a token's holder before the state machine performs them.

Rules:

1. An operation is refused whole, and the other operations of its batch are not affected.
2. A lease belongs to the token that has opened it, and a request belongs to its lease. To a token, the sessions, leases
   and requests of others don't exist, except that their numbers are taken.
3. Whatever a token can make the state keep, besides keys and values, has a limit. Every node must use the same limits,
   so changing one needs a new feature level.
4. A token chooses the ids of its leases and requests, so it can make each lookup pass thousands of others in a hash
   table. Loops over its ids are therefore `paced`.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable
from functools import cached_property
from itertools import chain, islice
from typing import Any

from msgspec.structs import replace

from replidict.errors import AccessDenied, LeaseLost
from replidict.machine import commands as cmd
from replidict.machine.access.rights import Access
from replidict.machine.access.tokens import TokenRecord
from replidict.machine.access.touches import OTHER_KEY_MAX, Part, check_arguments, parts_of, touches_of
from replidict.machine.codec import encode_key
from replidict.machine.coordination import CoordinationState
from replidict.machine.equality import canonical_key
from replidict.machine.key_map import KeyMap
from replidict.machine.key_range import KeyRange
from replidict.machine.transactions import summaries_in
from replidict.runtime.long_work import keep_alive, paced

SESSIONS_MAX = 4096
"""If a token has more sessions, its least recently used one is closed."""

REPLIES_MAX = 16
"""A token's session keeps the results of at most this many batches."""

RESULT_BYTES_MAX = 64 * 1024 * 1024
"""If the results of one batch reach this size, its remaining operations are refused. If all sessions of a token keep
more, the oldest results are dropped."""

LEASES_MAX = REQUESTS_MAX = SERIES_MAX = 10_000
"""How many leases a token may have, how many requests for locks and jobs, and how many queues and streams."""

LONG_REQUESTS_MAX, SHORT_REQUEST_BYTES = 1000, 500
"""Once a token has this many requests, the name, holder and info of a further one may have only this many bytes."""

COMPARED_MAX = 4096
"""For a token, a value larger than this equals only the same bytes. Comparing huge numbers could take hours."""

BATCH_WORK = 6000
"""How much `work_of` the writes of one batch may have. The unit is one key of an `Update`. A full batch takes a small
part of an election timeout."""

TOO_MUCH_WORK = (
    f"with a token, one transaction may read and write at most {BATCH_WORK:,} keys, or fewer if they have a ttl or are "
    "not str: use fewer at a time. Nothing was written"
)

QUERY_KEYS_MAX = 100_000
"""How many keys one query may name, as `count_keys` counts them."""

TOO_MANY_KEYS = (
    f"with a token, one call may read at most {QUERY_KEYS_MAX:,} keys, or fewer if they are not str: read fewer"
)

_OPERATION = 4
_SCAN = BATCH_WORK // 8
_AS_TOKEN = BATCH_WORK // 64  # each has a guard of its own, so nothing else limits their results and sums together
_WORK: dict[type, int] = {
    cmd.Take: BATCH_WORK // 100,
    cmd.CompareAndSet: BATCH_WORK // 32,
    cmd.PassJob: BATCH_WORK // 32,
    **dict.fromkeys([cmd.DeletePrefix, cmd.AdoptEntries, cmd.DestroyEntries, cmd.TransactUnder], _SCAN),
}

LEASES_END_WITHIN = 10_000
"""The leases of a token that has ended expire as usual, but after this many milliseconds at the latest."""

TOO_MANY_RESULTS = "NotCommitted: the writes sent with this one have returned too much data, so try again"

_NO_CHANGE = cmd.Remove(encode_key(None), 0)
"""The write with which a process waits for its earlier ones. No value has the revision 0."""

_Ranges = list[tuple[KeyRange, int, int]]


def work_of(operation: Part) -> int:
    """Return how long an operation may take, in the unit of `BATCH_WORK`. Some search all keys, or a large value."""
    if isinstance(operation, cmd.Fenced | cmd.Expiring):
        return work_of(operation.operation)
    if isinstance(operation, cmd.AsToken):
        return max(work_of(operation.operation), _AS_TOKEN)
    if isinstance(operation, cmd.RenewLeases | cmd.EndLeases):
        return _OPERATION + len(operation.leases) // 2
    keys = count_keys(operation.named_keys())
    if isinstance(operation, cmd.Transact):
        keys += sum(type(write) not in (cmd.Put, cmd.Delete) for write in paced(operation.writes))
    return max(_WORK.get(type(operation), _OPERATION), keys)


def count_keys(keys: Collection[bytes]) -> int:
    """Return the sum of `weight_of` for these keys."""
    return sum(map(weight_of, paced(keys)))


def weight_of(key: bytes) -> int:
    """Return how many keys an encoded key counts as. Python code has to take a float or an extension apart, so those
    count as several."""
    return 1 + min(len(key), OTHER_KEY_MAX) // 2 if key and key[0] not in _QUICK_HEADS else 1


_QUICK_HEADS = frozenset([*range(0x80), *range(0xA0, 0xC7), *range(0xCC, 0xD4), 0xD9, 0xDA, 0xDB, *range(0xE0, 0x100)])
"""The first bytes of None, a bool, an int of up to 64 bits, a str and bytes."""


def result_bytes(results: Iterable[Any]) -> int:
    """Return the approximate size of results in bytes. It doesn't depend on the wording of errors."""
    return sum(map(_size_of, results))


def _size_of(result: Any) -> int:
    if type(result) is bytes:
        return 32 + len(result)
    return 32 + result_bytes(result) if type(result) is list else 256 if type(result) is str else 32


def as_seen_by(access: Access, keys: KeyMap, ranges: _Ranges) -> _Ranges:
    """Take the ranges that a token's transaction has read, which lack the keys that it may not read. Return ranges that
    are unchanged if, and only if, what it may read of them is."""
    if all(access.may_read(whole.prefix) for whole, _, _ in ranges):
        return ranges
    parts = []
    for whole, _, _ in ranges:
        keep_alive()  # a token may have a thousand prefixes
        parts.append([whole._replace(prefix=prefix) for prefix in access.visible(whole.prefix)])
    summaries = iter(summaries_in(keys, [*chain.from_iterable(parts)]))
    for (_, count, newest), its_parts in zip(ranges, parts, strict=True):
        keep_alive()
        found = [*islice(summaries, len(its_parts))]
        if (sum(each for each, _ in found), max((each for _, each in found), default=0)) != (count, newest):
            return [(KeyRange("", behind=""), 1, 0)]  # an empty range never has a key
    return []


def lease_of(coordination: CoordinationState, request: int, lock_name: str | None) -> int | None:
    """Return the lease of a request for a lock or, if `lock_name` is None, for a job. None if there is no request."""
    if lock_name is not None:
        lock = coordination.locks.by_name.get(lock_name)
        ticket = None if lock is None else lock.holders.get(request) or lock.queue.get(request)
        return None if ticket is None else ticket.lease
    queues = coordination.queues
    if request in queues.held:
        return queues.jobs[queues.held[request]].lease
    return queues.waiting[request].lease if request in queues.waiting else None


class TokenGuard:
    """Checks the operations of one batch of one token."""

    def __init__(self, keys: KeyMap, token: TokenRecord) -> None:
        self._keys, self._coordination = keys, keys.coordination
        self.token, self._access = token, token.access
        self._new_requests = self._sum_bytes = 0
        self._new_series: set[str] = set()

    def admit(self, operation: cmd.Operation) -> cmd.Operation | None:
        """Return the operation to perform, or None if it is to have no effect and the result None.

        Raises `AccessDenied`, `LeaseLost` or `Malformed` if it is refused.
        """
        if operation == _NO_CHANGE:
            return None
        for part in parts_of(operation):  # first, because the other checks decode keys, which may be too long for that
            for touch in touches_of(part):
                self._access.check(touch)
        for part in parts_of(operation):
            check_arguments(part)
            if not self._owns_what_is_named(part):
                return None
            self._check_limits(part)
        narrowed: cmd.Operation = self._narrowed(operation)
        return narrowed

    def _owns(self, lease: int) -> bool:
        return self._coordination.leases.owner(lease) == self.token.id

    def _owns_what_is_named(self, part: Part) -> bool:
        """Check the session, lease and request of an operation (rule 2). Returns False if it only ends something that
        belongs to others."""
        coordination = self._coordination
        if isinstance(part, cmd.CloseSession):
            return coordination.tokens.owners.get(part.session) == self.token.id
        if (lease := getattr(part, "lease", None)) is not None and not self._owns(lease):
            if not isinstance(part, cmd.OpenLease):
                raise LeaseLost(f"the lease {lease} has ended, or was never granted")
            if lease in coordination.leases.open:
                raise self._denied(f"may not use the lease {lease}, which belongs to another program")
        if (request := getattr(part, "request", None)) is None:
            return True
        name = getattr(part, "name", None)
        if lease is not None and name is not None and coordination.locks.requests_of(lease).get(request, name) != name:
            raise self._denied(f"may not use the request {request} for two locks")
        if (its_lease := lease_of(coordination, request, name)) is None or self._owns(its_lease):
            return True
        if isinstance(part, cmd.Acquire | cmd.TakeJob | cmd.FinishJob):
            raise self._denied(f"may not use the request {request}, which belongs to another program")
        return False

    def _check_limits(self, part: Part) -> None:
        """Refuse what would exceed a limit (rule 3)."""
        leases, series = self._coordination.leases, self._coordination.queues.series
        if isinstance(part, cmd.OpenLease):
            if part.lease not in leases.open and len(leases.of_token.get(self.token.id, ())) >= LEASES_MAX:
                raise self._denied(f"has {LEASES_MAX:,} leases, which is the maximum: release some")
        elif isinstance(part, cmd.Acquire | cmd.TakeJob):
            if (requests := self._requests + self._new_requests) >= REQUESTS_MAX:
                raise self._denied(f"holds or awaits {REQUESTS_MAX:,} locks and jobs, which is the maximum")
            text = part.name + part.holder + part.info if isinstance(part, cmd.Acquire) else ""
            if requests >= LONG_REQUESTS_MAX and len(text.encode()) > SHORT_REQUEST_BYTES:
                raise self._denied(f"holds or awaits {requests:,} locks and jobs, so use a shorter name and info")
            self._new_requests += 1
        elif isinstance(part, cmd.Transact) and cmd.Increment in map(type, part.writes):
            self._count_sums(self._bytes_of_sums(part))
        elif isinstance(part, cmd.Increment) and (stored := self._keys.items.get(canonical_key(part.key))) is not None:
            self._count_sums(len(stored.value))  # it is decoded even if the increment fails, and so returns little
        creates = isinstance(part, cmd.Append | cmd.PutJob | cmd.ImportJob | cmd.TakeJob | cmd.AdoptEntries)
        if creates and (prefix := getattr(part, "prefix", "")) not in series and prefix not in self._new_series:
            if self._series + len(self._new_series) >= SERIES_MAX:
                raise self._denied(f"has {SERIES_MAX:,} queues and streams, which is the maximum: destroy some")
            self._new_series.add(prefix)

    def _count_sums(self, size: int) -> None:
        if size > COMPARED_MAX:
            keep_alive()
            self._sum_bytes += size
            if self._sum_bytes > RESULT_BYTES_MAX:
                raise self._denied("may not add up so many huge numbers at a time")

    def _bytes_of_sums(self, transaction: cmd.Transact) -> int:
        """Return how large the sums of a transaction may be. Each is a new value, however short its increment is."""
        sizes: dict[Hashable, int] = {}
        total = 0
        for write in paced(transaction.writes):
            for key in map(canonical_key, write.named_keys()):
                stored = self._keys.items.get(key)
                given = (write.by, write.default) if isinstance(write, cmd.Increment) else write.stored_values()
                sizes[key] = max(sizes.get(key, 0 if stored is None else len(stored.value)), 0, *map(len, given))
                total += sizes[key] if isinstance(write, cmd.Increment) else 0
        return total

    @cached_property
    def _requests(self) -> int:
        """How many requests the token had before this batch made its first. While the whole dict has few, their number
        is used instead."""
        locks, queues = self._coordination.locks, self._coordination.queues
        if (total := locks.holders + locks.waiters + len(queues.held) + len(queues.waiting)) < min(
            REQUESTS_MAX, LONG_REQUESTS_MAX
        ) // 10:
            return total
        leases = self._coordination.leases.of_token.get(self.token.id, ())
        return sum(len(locks.requests_of(lease)) + len(queues.requests_of(lease)) for lease in paced(leases))

    @cached_property
    def _series(self) -> int:
        """How many queues and streams the token could write before this batch created its first."""
        return sum(prefix.startswith(self._access.write) for prefix in paced(self._coordination.queues.series))

    def _narrowed(self, operation: Any) -> Any:
        """Remove the leases of others from an operation, and the keys that the token may not read from its ranges."""
        if isinstance(operation, cmd.RenewLeases | cmd.EndLeases):
            return replace(operation, leases=[*dict.fromkeys(filter(self._owns, paced(operation.leases)))])
        if isinstance(operation, cmd.Fenced):
            return replace(operation, operation=self._narrowed(operation.operation))
        if isinstance(operation, cmd.TransactUnder) and operation.read_at != self._keys.revision:
            return replace(operation, ranges=as_seen_by(self._access, self._keys, operation.ranges))
        return operation

    def _denied(self, what: str) -> AccessDenied:
        return AccessDenied(f"the token {self._access.name!r} {what}")
