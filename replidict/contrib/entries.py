"""`TimedEntries`: keys whose timeout also runs by the wall clock, for the adapters whose libraries promise a timeout.

The dict's own `ttl` may stand still while the whole cluster is down, for instance during a reboot. A session or a token
must not outlive its timeout for that reason. So each entry with a timeout has a second key, its *deadline*, whose value
is the Unix time at which the entry expires, in milliseconds. The entry's own value is stored unchanged, so that
counters can be incremented in place, and so that processes of releases without deadlines can read it.

Rules:

1. An entry is *overdue* once its deadline has passed. It then counts as absent, although the dict still has it.
2. A deadline is stored with the same `ttl` as its entry, and never before it. The dict removes both.
3. A deadline applies only if its entry does not outlive it in the dict. An entry that does has been rewritten without a
   timeout, or by an older release. Such an entry, like one that has no deadline, expires only by its `ttl`.
4. Entries are read together with their deadlines, so a process that doesn't copy them needs one request.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from replidict import (
    AccessDenied,
    DictFull,
    DiskFull,
    EncodingError,
    NotCommitted,
    ReadTimeout,
    ReplicatedDict,
    ReplidictError,
    Transaction,
)
from replidict.api.for_adapters import Found, Lookup, fits
from replidict.contrib.keys import DIGEST_LENGTH, digest

DEADLINES = "replidict.expires/"
"""The prefix of the deadlines. The entry's key follows it."""

LONGEST = 100 * 365 * 86_400
"""The longest `ttl` that the dict supports, in seconds."""

TOLERANCE = 0.1
"""By how many seconds an entry may outlive its deadline in rule 3. A node's estimate of the cluster's time is not
exact."""


def ttl_of(timeout: Any) -> float | None:
    """Convert a library's timeout in seconds to a `ttl`. None means never, and 0 that the entry has already expired."""
    if timeout is None:
        return None
    seconds = float(timeout) if isinstance(timeout, str) else timeout
    return float(min(seconds, LONGEST)) if seconds > 0 else 0.0


def _deadline(ttl: float) -> int:
    return math.ceil((time.time() + ttl) * 1000)


def prefixes_of(prefix: str) -> list[str]:
    """Return the prefixes of an adapter's entries and of their deadlines."""
    return [prefix, DEADLINES + prefix]


def copy_for(prefix: str, linearizable: bool) -> list[str]:
    """Return what an adapter copies by default. A linearizable read takes a round trip anyway, so it needs nothing."""
    return [] if linearizable else prefixes_of(prefix)


def _applies(entry_ends: float | None, deadline_ends: float | None) -> bool:
    """Whether a deadline applies to its entry, given when the dict removes each (rule 3)."""
    return entry_ends is not None and deadline_ends is not None and entry_ends <= deadline_ends + TOLERANCE


logger = logging.getLogger(__name__)

LOG_EVERY = 60.0
"""How often a process logs that its caches can't store entries, in seconds."""

_log_at = -math.inf


def is_too_large(error: ReplidictError) -> bool:
    """Whether a write has failed because a value exceeds the limit of this process or of its node."""
    return "Options(max_value_bytes=" in str(error)


def lacks_room(error: ReplidictError) -> bool:
    """Whether a write has failed because a value is too large, or the dict or the disk is full."""
    return isinstance(error, DictFull | DiskFull) or is_too_large(error)


def without_key(error: ReplidictError) -> str:
    """Return an error's message. If an `EncodingError` names a key, its cause is the same error without the key."""
    return str(error.__cause__ if isinstance(error.__cause__, EncodingError) else error)


def log_dropped(error: ReplidictError) -> None:
    """Log that a cache could not store an entry. Its library reports that with a result, which callers rarely check."""
    global _log_at
    if time.monotonic() >= _log_at:
        _log_at = time.monotonic() + LOG_EVERY
        logger.warning("the cache can't store new entries: %s", without_key(error))


class NotSent(NotCommitted, ReadTimeout):
    """A write was not sent, because the read before it has timed out."""


@contextmanager
def before_a_write() -> Iterator[None]:
    """Let a write fail with `NotCommitted` if no node answers its read, as it does in a process that copies the key."""
    try:
        yield
    except ReadTimeout as error:
        raise NotSent(f"this write was not sent, because it needs a read first: {error}") from None


_after_the_write = suppress(DictFull, DiskFull, AccessDenied)
"""If only a deadline is refused, the call has still succeeded, and must not be repeated. The entry has its `ttl`."""


class EntriesRead:
    """Some entries, as a read has found them."""

    def __init__(self, deadline_keys: dict[str, str], found: Found) -> None:
        self._deadline_keys, self._found = deadline_keys, found

    def get(self, key: str, default: Any = None) -> Any:
        """Return an entry's value, or `default` if it is absent or overdue."""
        return self._found[key].value() if key in self else default

    def __contains__(self, key: str) -> bool:
        return key in self._found and not self.is_overdue(key)

    @property
    def stored(self) -> list[str]:
        """The keys of the entries that the dict has, including overdue ones."""
        return [key for key in self._deadline_keys if key in self._found]

    def is_overdue(self, key: str) -> bool:
        """Whether the dict has an entry whose deadline has passed (rule 1)."""
        deadline = self._deadline_of(key)
        return deadline is not None and deadline <= time.time()

    def seconds_left(self, key: str) -> float | None:
        """Return the seconds until an entry expires by either clock, or None if it is absent or has no timeout."""
        deadline, left = self._deadline_of(key), self.ttl(key)
        return left if deadline is None or left is None else max(min(left, deadline - time.time()), 0.0)

    def expiry(self, key: str) -> float:
        """Return the Unix time at which an entry expires, or infinity if it is absent or has no timeout."""
        left = self.ttl(key)
        return math.inf if left is None else self._deadline_of(key) or time.time() + left

    def lacks_deadline(self, key: str) -> bool:
        """Whether an entry has a timeout, but no deadline."""
        return self.ttl(key) is not None and self._deadline_of(key) is None

    def ttl(self, key: str) -> float | None:
        """Return the `ttl` that a key has in the dict, or None if it is absent or permanent."""
        return self._found[key].ttl if key in self._found else None

    def deadline_revision(self, key: str) -> int | None:
        """Return the revision of an entry's deadline, or None if none is stored."""
        found = self._found.get(self._deadline_keys[key])
        return None if found is None else found.revision

    def _deadline_of(self, key: str) -> float | None:
        """Return the Unix time at which an entry expires, or None if no deadline applies to it."""
        entry, found = self._found.get(key), self._found.get(self._deadline_keys[key])
        return found.value() / 1000 if entry and found and _applies(entry.expires, found.expires) else None


class TimedEntries:
    """The entries of adapters in the dict `d`. Keys include the adapter's prefix, and each `ttl` is a result of
    `ttl_of`. `timeout` is how long to wait for a majority, or None for the dict's timeout.

    Methods whose names begin with an additional "a" are for coroutines.
    """

    def __init__(self, d: ReplicatedDict[str, Any], timeout: float | None = None) -> None:
        self.d, self._timeout = d, timeout

    def deadline_key(self, key: str) -> str:
        """Return the key under which an entry's deadline is stored. If that would be too long, only its end is
        replaced with a digest, so that it still has the prefix that a token or a copy covers."""
        if len(key.encode(errors="surrogatepass")) <= DIGEST_LENGTH or fits(self.d, DEADLINES + key):
            return DEADLINES + key
        return DEADLINES + key[: -len(DEADLINES) - DIGEST_LENGTH] + digest(key)

    # -- reading ------------------------------------------------------------------------------------------------------

    def read(self, keys: Iterable[str], linearizable: bool = False) -> EntriesRead:
        """Read entries (rule 4)."""
        pairs = self._paired(keys)
        return EntriesRead(pairs, self._lookup(linearizable).keys([*pairs.values(), *pairs]))

    async def aread(self, keys: Iterable[str], linearizable: bool = False) -> EntriesRead:
        """See `read`."""
        pairs = self._paired(keys)
        return EntriesRead(pairs, await self._lookup(linearizable).akeys([*pairs.values(), *pairs]))

    def listing(self, prefix: str, linearizable: bool) -> EntriesRead:
        """Read the entries whose keys begin with `prefix`, in insertion order and without their values. Their deadlines
        take another request."""
        found = self._lookup(linearizable).under(prefix)
        pairs = self._paired(_entries_among(found))
        return EntriesRead(pairs, found | self._lookup().keys(_of_timed(pairs, found)))

    async def alisting(self, prefix: str, linearizable: bool) -> EntriesRead:
        """See `listing`."""
        found = await self._lookup(linearizable).aunder(prefix)
        pairs = self._paired(_entries_among(found))
        return EntriesRead(pairs, found | await self._lookup().akeys(_of_timed(pairs, found)))

    def _lookup(self, linearizable: bool = False) -> Lookup:
        return Lookup(self.d, linearizable, self._timeout)

    def _paired(self, keys: Iterable[str]) -> dict[str, str]:
        return {key: self.deadline_key(key) for key in keys}

    # -- writing ------------------------------------------------------------------------------------------------------

    def with_deadlines(self, values: Mapping[str, Any], ttl: float | None) -> dict[str, Any]:
        """Return the pairs that `set_many` of the dict must store for these entries (rule 2)."""
        pairs = {}
        for key, value in values.items():
            pairs[key] = value
            if ttl is not None:
                pairs[self.deadline_key(key)] = _deadline(ttl)
        return pairs

    def with_deadline_keys(self, keys: Iterable[str]) -> list[str]:
        """Return the keys that `delete_many` of the dict must remove for these entries."""
        return [each for key in keys for each in (key, self.deadline_key(key))]

    def store(self, values: Mapping[str, Any], ttl: float | None) -> dict[str, ReplidictError]:
        """Store entries. With a `ttl` of 0, remove them instead. Returns the error for each entry that `lacks_room`."""
        try:
            if ttl == 0:
                self.delete_many(values)
            else:
                self.d.set_many(self.with_deadlines(values, ttl), ttl=ttl, timeout=self._timeout)
        except ReplidictError as error:
            if not lacks_room(error):
                raise
            if len(values) < 2 or not is_too_large(error):
                return dict.fromkeys(values, error)
        else:
            return {}
        pairs, half = [*values.items()], len(values) // 2  # one large value must not keep the others out
        return self.store(dict(pairs[:half]), ttl) | self.store(dict(pairs[half:]), ttl)

    def add(self, key: str, value: Any, ttl: float | None) -> bool:
        """Store an entry if there is none. Returns whether there was none."""
        if ttl == 0:
            return key not in self.read([key], linearizable=True)
        # A transaction could store the deadline in the same command, but it can't hold a large value beside it.
        while not self.d.add(key, value, ttl=ttl, timeout=self._timeout):
            with before_a_write():
                if not self.read([key]).is_overdue(key):
                    return False
            self.d.transact(self._remove_overdue, key, timeout=self._timeout)
        if ttl is not None:
            self._store_deadline(key)
        return True

    def touch(self, key: str, ttl: float | None) -> bool:
        """Give an entry a new timeout. Returns whether there is such an entry."""
        if ttl == 0:
            return self.delete(key)
        if key not in self.read([key], linearizable=True) or not self.d.expire(key, ttl, timeout=self._timeout):
            return False
        if ttl is not None:
            self._store_deadline(key)
        return True

    def increment(self, key: str, by: int, ttl: float | None) -> Any:
        """Add to a counter, and return the sum. `ttl` is used only if there is no such counter yet.

        An existing counter is changed without a transaction, so that concurrent increments don't conflict.
        """
        with before_a_write():
            if key not in self.read([key]) and self.d.transact(self._create, key, by, ttl, timeout=self._timeout):
                return by
        total = self.d.increment(key, by, ttl=_counter_ttl(ttl), timeout=self._timeout)
        with _after_the_write:
            if total == by and self.read([key]).lacks_deadline(key):  # it had just expired, and was created again
                self._store_deadline(key)
        return total

    async def aincrement(self, key: str, by: int, ttl: float | None) -> Any:
        """See `increment`."""
        a = self.d.aio
        with before_a_write():
            is_absent = key not in await self.aread([key])
            if is_absent and await a.transact(self._create, key, by, ttl, timeout=self._timeout):
                return by
        total = await a.increment(key, by, ttl=_counter_ttl(ttl), timeout=self._timeout)
        with _after_the_write:
            if total == by and (await self.aread([key])).lacks_deadline(key):
                await self._astore_deadline(key)
        return total

    def _store_deadline(self, key: str) -> None:
        """Store the deadline of an entry that has just been given a `ttl`. Start again if another process has rewritten
        the entry meanwhile."""
        with _after_the_write:
            while left := (seen := self.read([key])).ttl(key):
                at, revision = self.deadline_key(key), seen.deadline_revision(key)
                if self.d.set_if(at, _deadline(left), revision=revision, ttl=left, timeout=self._timeout):
                    return

    async def _astore_deadline(self, key: str) -> None:
        with _after_the_write:
            while left := (seen := await self.aread([key])).ttl(key):
                at, revision = self.deadline_key(key), seen.deadline_revision(key)
                if await self.d.aio.set_if(at, _deadline(left), revision=revision, ttl=left, timeout=self._timeout):
                    return

    def delete(self, key: str) -> bool:
        """Remove an entry. Returns whether there was one. Of several concurrent calls, only one returns True."""
        present = key in self.read([key], linearizable=True)
        return self.d.delete_many(self.with_deadline_keys([key]), timeout=self._timeout) > 0 and present

    def delete_many(self, keys: Iterable[str]) -> None:
        """Remove entries."""
        self.d.delete_many(self.with_deadline_keys(keys), timeout=self._timeout)

    def clear(self, prefix: str, own: str | None) -> int:
        """Remove all entries whose keys start with a prefix, as far as a token allows that. Returns how many there
        were. Raises `AccessDenied` if that might leave an entry whose key starts with `own`."""
        keys = _entries_among(self._lookup(True).to_clear(prefix, own))
        deadlines = self._lookup().to_clear(DEADLINES + prefix)  # some may have lost their entries
        self.d.delete_many([*self.with_deadline_keys(keys), *deadlines], timeout=self._timeout)
        return len(keys)

    async def aclear(self, prefix: str, own: str | None) -> int:
        """See `clear`."""
        keys = _entries_among(await self._lookup(True).ato_clear(prefix, own))
        deadlines = await self._lookup().ato_clear(DEADLINES + prefix)
        await self.d.aio.delete_many([*self.with_deadline_keys(keys), *deadlines], timeout=self._timeout)
        return len(keys)

    # -- bodies of transactions ---------------------------------------------------------------------------------------

    def _create(self, t: Transaction[str, Any], key: str, value: int, ttl: float | None) -> bool:
        """Store a counter if there is none. Returns whether there was none."""
        if key in t:
            found, counter = t.versioned(self.deadline_key(key)), t.versioned(key)  # no round trip between the two ttls
            if not (counter and found and _applies(counter.ttl, found.ttl) and found.value / 1000 <= time.time()):
                return False
        t.set_many(self.with_deadlines({key: value}, _counter_ttl(ttl)), ttl=_counter_ttl(ttl))
        return True

    def _remove_overdue(self, t: Transaction[str, Any], key: str) -> None:
        # `t.versioned` would decode the value, which may be impossible in this process.
        if key in t and self.deadline_key(key) in t and self.read([key]).is_overdue(key):
            t.delete_many(self.with_deadline_keys([key]))


def _entries_among(found: Iterable[str]) -> list[str]:
    return [key for key in found if not key.startswith(DEADLINES)]


def _of_timed(deadline_keys: dict[str, str], found: Found) -> list[str]:
    """Return the keys of the deadlines of those entries that have a `ttl`."""
    return [deadline_key for key, deadline_key in deadline_keys.items() if found[key].ttl is not None]


def _counter_ttl(ttl: float | None) -> float | None:
    """Return the `ttl` for a new counter. A counter that expires at once is stored for a millisecond."""
    return 0.001 if ttl == 0 else ttl
