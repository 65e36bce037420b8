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
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Mapping
from typing import Any

from replidict import ReplicatedDict, Transaction
from replidict.contrib.keys import fitted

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


class TimedEntries:
    """The entries of adapters in the dict `d`. Keys include the adapter's prefix, and each `ttl` is a result of
    `ttl_of`. `timeout` is how long to wait for a majority, or None for the dict's timeout."""

    def __init__(self, d: ReplicatedDict[str, Any], timeout: float | None = None) -> None:
        self.d, self._timeout = d, timeout

    def deadline_key(self, key: str) -> str:
        """Return the key under which an entry's deadline is stored."""
        return fitted(self.d, DEADLINES, key)

    # -- reading this process's copy ----------------------------------------------------------------------------------

    def get(self, key: str, default: Any = None) -> Any:
        """Return an entry's value, or `default` if it is absent or overdue."""
        return default if self.is_overdue(key) else self.d.get(key, default)

    def __contains__(self, key: str) -> bool:
        return not self.is_overdue(key) and key in self.d

    def is_overdue(self, key: str) -> bool:
        """Whether the dict has an entry whose deadline has passed (rule 1)."""
        deadline = self._deadline_of(key)
        return deadline is not None and deadline <= time.time()

    def seconds_left(self, key: str) -> float | None:
        """Return the seconds until an entry expires by either clock, or None if it is absent or has no timeout."""
        deadline, left = self._deadline_of(key), self._ttl_of(key)
        return left if deadline is None or left is None else max(min(left, deadline - time.time()), 0.0)

    def expiry(self, key: str) -> float:
        """Return the Unix time at which an entry expires, or infinity if it is absent or has no timeout."""
        left = self._ttl_of(key)
        return math.inf if left is None else self._deadline_of(key) or time.time() + left

    def _deadline_of(self, key: str) -> float | None:
        """Return the Unix time at which an entry expires, or None if no deadline applies to it (rule 3)."""
        found = self.d.versioned(self.deadline_key(key))
        if found is None or found.ttl is None:
            return None
        left = self._ttl_of(key)
        return None if left is None or left > found.ttl + TOLERANCE else found.value / 1000

    def _ttl_of(self, key: str) -> float | None:
        try:
            return self.d.ttl(key)
        except KeyError:
            return None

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

    def set_many(self, values: Mapping[str, Any], ttl: float | None) -> None:
        """Store entries. With a `ttl` of 0, remove them instead."""
        if ttl == 0:
            self.delete_many(values)
        else:
            self.d.set_many(self.with_deadlines(values, ttl), ttl=ttl, timeout=self._timeout)

    def add(self, key: str, value: Any, ttl: float | None) -> bool:
        """Store an entry if there is none. Returns whether there was none."""
        if ttl == 0:
            self.d.barrier(timeout=self._timeout)
            return key not in self
        # A transaction could store the deadline in the same command, but it can't hold a large value beside it.
        while not self.d.add(key, value, ttl=ttl, timeout=self._timeout):
            if not self.is_overdue(key):
                return False
            self.d.transact(self._remove_overdue, key, timeout=self._timeout)
        if ttl is not None:
            self.d.transact(self.store_deadline, key, timeout=self._timeout)
        return True

    def touch(self, key: str, ttl: float | None) -> bool:
        """Give an entry a new timeout. Returns whether there is such an entry."""
        if ttl == 0:
            return self.delete(key)
        self.d.barrier(timeout=self._timeout)
        if key not in self or not self.d.expire(key, ttl, timeout=self._timeout):
            return False
        if ttl is not None:
            self.d.transact(self.store_deadline, key, timeout=self._timeout)
        return True

    def increment(self, key: str, by: int, ttl: float | None) -> Any:
        """Add to a counter, and return the sum. `ttl` is used only if there is no such counter yet.

        An existing counter is changed without a transaction, so that concurrent increments don't conflict.
        """
        if key not in self and self.d.transact(self.create, key, by, ttl, timeout=self._timeout):
            return by
        total = self.d.increment(key, by, ttl=counter_ttl(ttl), timeout=self._timeout)
        if total == by and self.lacks_deadline(key):  # the counter had just expired, so the increment created it
            self.d.transact(self.store_deadline, key, timeout=self._timeout)
        return total

    def lacks_deadline(self, key: str) -> bool:
        """Whether an entry has a timeout, but no deadline."""
        return self._ttl_of(key) is not None and self._deadline_of(key) is None

    def delete(self, key: str) -> bool:
        """Remove an entry. Returns whether there was one. Of several concurrent calls, only one returns True."""
        self.d.barrier(timeout=self._timeout)
        present = key in self
        return self.d.delete_many(self.with_deadline_keys([key]), timeout=self._timeout) > 0 and present

    def delete_many(self, keys: Iterable[str]) -> None:
        """Remove entries."""
        self.d.delete_many(self.with_deadline_keys(keys), timeout=self._timeout)

    def clear(self, *prefixes: str) -> int:
        """Remove all entries whose keys start with one of the prefixes. Returns how many there were."""
        self.d.barrier(timeout=self._timeout)
        count, keys = self.to_clear(*prefixes)
        self.d.delete_many(keys, timeout=self._timeout)
        return count

    def to_clear(self, *prefixes: str) -> tuple[int, list[str]]:
        """Return the number of entries under these prefixes, and the keys to delete in order to remove them."""
        keys = [key for key in self.keys(*prefixes) if not key.startswith(DEADLINES)]
        deadlines = self.keys(*(DEADLINES + prefix for prefix in prefixes))  # some may have lost their entries
        return len(keys), self.with_deadline_keys(keys) + deadlines

    def keys(self, *prefixes: str) -> list[str]:
        """Return the dict's keys that start with one of the prefixes, in insertion order."""
        return [key for key in self.d if isinstance(key, str) and key.startswith(prefixes)]

    # -- bodies of transactions ---------------------------------------------------------------------------------------

    def create(self, t: Transaction[str, Any], key: str, value: int, ttl: float | None) -> bool:
        """Store a counter if there is none. Returns whether there was none."""
        if key in t and not self._is_overdue_in(t, key):
            return False
        t.set_many(self.with_deadlines({key: value}, counter_ttl(ttl)), ttl=counter_ttl(ttl))
        return True

    def store_deadline(self, t: Transaction[str, Any], key: str) -> None:
        """Store the deadline of an entry that has just been given a `ttl`."""
        deadline_key = self.deadline_key(key)
        t.get(deadline_key)  # if another process rewrites the entry now, this transaction conflicts and runs again
        if left := self._ttl_of(key):
            t.set(deadline_key, _deadline(left), ttl=left)

    def _remove_overdue(self, t: Transaction[str, Any], key: str) -> None:
        if key in t and self._is_overdue_in(t, key):
            t.delete_many(self.with_deadline_keys([key]))

    def _is_overdue_in(self, t: Transaction[str, Any], key: str) -> bool:
        return self.deadline_key(key) in t and self.is_overdue(key)


def counter_ttl(ttl: float | None) -> float | None:
    """Return the `ttl` for a new counter. A counter that expires at once is stored for a millisecond."""
    return 0.001 if ttl == 0 else ttl
