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

from collections.abc import Hashable, Iterable
from functools import cached_property
from itertools import chain, islice
from typing import Any

from msgspec.structs import replace

from replidict.errors import AccessDenied, LeaseLost
from replidict.fsm import commands as cmd
from replidict.fsm.access.arguments import check_arguments
from replidict.fsm.access.rights import Access
from replidict.fsm.access.tokens import TokenRecord
from replidict.fsm.access.traits import Traits
from replidict.fsm.coordination import CoordinationState
from replidict.fsm.key_map import KeyMap
from replidict.fsm.key_range import KeyRange
from replidict.fsm.transactions import summaries_in
from replidict.fsm.values.codec import encode_key
from replidict.fsm.values.equality import canonical_key
from replidict.runtime.long_work import keep_alive, paced

SESSIONS_MAX = 4096
"""If a token has more sessions, its least recently used one is closed."""

REPLIES_MAX = 16
"""A token's session keeps the results of at most this many batches."""

RESULT_BYTES_MAX = 64 * 1024 * 1024
"""If the results of one batch reach this size, its remaining operations are refused. If all sessions of a token keep
more, the oldest results are dropped."""

LEASES_MAX = 10_000
"""How many leases a token may have."""

REQUESTS_MAX = 10_000
"""How many requests for locks and jobs a token may have."""

SERIES_MAX = 10_000
"""How many queues and streams a token may have."""

LONG_REQUESTS_MAX = 1000
"""Once a token has this many requests, further ones must be short."""

SHORT_REQUEST_BYTES = 500
"""How many bytes the name, holder and info of a short request may have."""

COMPARED_MAX = 4096
"""For a token, a value larger than this equals only the same bytes. Comparing huge numbers could take hours."""

QUERY_KEYS_MAX = 100_000
"""How many keys one query may name, as `count_keys` counts them."""

TOO_MANY_KEYS = (
    f"with a token, one call may read at most {QUERY_KEYS_MAX:,} keys, or fewer if they are not str: read fewer"
)

LEASES_END_WITHIN = 10_000
"""The leases of a token that has ended expire as usual, but after this many milliseconds at the latest."""

TOO_MANY_RESULTS = "NotCommitted: the writes sent with this one have returned too much data, so try again"

_NO_CHANGE = cmd.Remove(encode_key(None), 0)
"""The write with which a process waits for its earlier ones. No value has the revision 0."""

_Ranges = list[tuple[KeyRange, int, int]]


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
        self._keys = keys
        self._coordination = keys.coordination
        self.token = token
        self._access = token.access
        self._new_requests = 0
        self._sum_bytes = 0
        self._new_series: set[str] = set()

    def admit(self, operation: cmd.Operation) -> cmd.Operation | None:
        """Return the operation to perform, or None if it is to have no effect and the result None.

        Raises `AccessDenied`, `LeaseLost` or `Malformed` if it is refused.
        """
        if operation == _NO_CHANGE:
            return None
        for part in cmd.parts_of(operation):  # first, because the other checks decode keys, which may be too long
            for touch in part.traits.touches(part):
                self._access.check(touch)
        for part in cmd.parts_of(operation):
            check_arguments(part)
            if not self._owns_what_is_named(part):
                return None
            self._check_limits(part)
        narrowed: cmd.Operation = self._narrowed(operation)
        return narrowed

    def _owns(self, lease: int) -> bool:
        return self._coordination.leases.owner(lease) == self.token.id

    def _owns_what_is_named(self, part: Any) -> bool:
        """Check the session, lease and request of an operation (rule 2). Returns False if it only ends something that
        belongs to others."""
        coordination = self._coordination
        traits: Traits = part.traits
        if "session" in traits.uses and coordination.tokens.owners.get(part.session) != self.token.id:
            return False
        lease = part.lease if "lease" in traits.uses else None
        if lease is not None and not self._owns(lease):
            if "lease" not in traits.opens:
                raise LeaseLost(f"the lease {lease} has ended, or was never granted")
            if lease in coordination.leases.open:
                raise self._denied(f"may not use the lease {lease}, which belongs to another program")
        if "request" not in traits.uses:
            return True
        request, name = cmd.request_of(part)
        if lease is not None and name is not None and coordination.locks.requests_of(lease).get(request, name) != name:
            raise self._denied(f"may not use the request {request} for two locks")
        if (its_lease := lease_of(coordination, request, name)) is None or self._owns(its_lease):
            return True
        if "request" in traits.opens or traits.is_write:
            raise self._denied(f"may not use the request {request}, which belongs to another program")
        return False

    def _check_limits(self, part: Any) -> None:
        """Refuse what would exceed a limit (rule 3)."""
        traits: Traits = part.traits
        if "lease" in traits.opens:
            self._count_lease(part.lease)
        if "request" in traits.opens:
            self._count_request(part.name + part.holder + part.info if isinstance(part, cmd.Acquire) else "")
        if "series" in traits.opens:
            for prefix in cmd.names_touched(part, "entries"):
                self._count_series(prefix)
        if isinstance(part, cmd.Transact) and cmd.Increment in map(type, part.writes):
            self._count_sums(self._bytes_of_sums(part))
        elif isinstance(part, cmd.Increment) and (stored := self._keys.items.get(canonical_key(part.key))) is not None:
            self._count_sums(len(stored.value))  # it is decoded even if the increment fails, and so returns little

    def _count_lease(self, lease: int) -> None:
        leases = self._coordination.leases
        if lease not in leases.open and len(leases.of_token.get(self.token.id, ())) >= LEASES_MAX:
            raise self._denied(f"has {LEASES_MAX:,} leases, which is the maximum: release some")

    def _count_request(self, text: str) -> None:
        if (requests := self._requests + self._new_requests) >= REQUESTS_MAX:
            raise self._denied(f"holds or awaits {REQUESTS_MAX:,} locks and jobs, which is the maximum")
        if requests >= LONG_REQUESTS_MAX and len(text.encode()) > SHORT_REQUEST_BYTES:
            raise self._denied(f"holds or awaits {requests:,} locks and jobs, so use a shorter name and info")
        self._new_requests += 1

    def _count_series(self, prefix: str) -> None:
        if prefix not in self._coordination.queues.series and prefix not in self._new_series:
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
        locks = self._coordination.locks
        queues = self._coordination.queues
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
        if "leases" in operation.traits.uses:
            return replace(operation, leases=[*dict.fromkeys(filter(self._owns, paced(operation.leases)))])
        if isinstance(operation, cmd.Fenced):
            return replace(operation, operation=self._narrowed(operation.operation))
        if isinstance(operation, cmd.TransactUnder) and operation.read_at != self._keys.revision:
            return replace(operation, ranges=as_seen_by(self._access, self._keys, operation.ranges))
        return operation

    def _denied(self, what: str) -> AccessDenied:
        return AccessDenied(f"the token {self._access.name!r} {what}")
