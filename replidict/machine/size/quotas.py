"""The quotas of a dict, and what counts towards each. `eviction` enforces them.

Rules:

1. A str key counts towards the quota with the longest prefix that it begins with, including its ttl and its job.
2. Only a quota's `QuotaRow` is stored. Its size and its order of eviction follow from the keys, so they are the same
   after a restart or a snapshot.
3. A key is subtracted before its value, ttl or lease changes, and is added again when the operation is done.
4. Jobs, stream entries, the records of schedules and keys with a lease are never evicted. Entries and records are
   recognized by their names, so imported ones are safe before their stream or queue has been opened.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping

import msgspec

from replidict.machine.clock import NO_LEASE
from replidict.machine.coordination import CoordinationState
from replidict.machine.equality import canonical_key
from replidict.machine.key_range import prefix_end
from replidict.machine.outcomes import Item
from replidict.machine.queues import DIGITS, JOB_BYTES, SCHEDULES, JobRecord, is_numbered, key_of
from replidict.machine.size.weights import Weights
from replidict.machine.size.write_order import WriteOrder
from replidict.runtime.long_work import paced

QUOTA_ROW = "quota:"
"""How the name of a quota's row begins. The prefix follows."""


class QuotaRow(msgspec.Struct, array_like=True):
    """What is stored about a quota."""

    max_bytes: int
    evict: bool
    evicted: int = 0
    is_draining: bool = False
    """Whether `Tick` entries are to evict keys until the quota is met."""


class Account:
    """A quota, and the keys that count towards it."""

    def __init__(self, prefix: str, row: QuotaRow) -> None:
        self.prefix, self.row = prefix, row
        self.clear()

    def clear(self) -> None:
        """Forget all keys."""
        self.used_bytes = 0
        self.evictable = WriteOrder()
        self.evictable_bytes = 0


def accounts_in(rows: Mapping[str, bytes]) -> list[Account]:
    """Return an empty account for each quota among these system rows."""
    return [
        Account(name.removeprefix(QUOTA_ROW), msgspec.msgpack.decode(data, type=QuotaRow))
        for name, data in paced(rows.items())
        if name.startswith(QUOTA_ROW)
    ]


def key_in(item: Item) -> Hashable:
    """Return the canonical key of an item."""
    key = item.stored_key
    return key if isinstance(key, str) else canonical_key(key)


class QuotaTable:
    """The accounts of all quotas. A new table replaces this one when a quota is added or removed, so any thread may
    read `accounts`."""

    def __init__(self, accounts: Iterable[Account], coordination: CoordinationState, weights: Weights) -> None:
        self.accounts = {account.prefix: account for account in sorted(accounts, key=lambda each: each.prefix)}
        self.make_room: Callable[[], None] | None = None
        """Evicts keys for the current operation. It is called once, when that begins to change keys."""
        self._expiring, self._jobs = coordination.leases.expiring, coordination.queues.jobs
        self._weigh_key, self._expiry_bytes = weights
        self._changing: dict[str, Account] = {}  # the keys that have been subtracted (rule 3)
        # The edges cut the sorted keys into ranges, each of which has one owner. Longer prefixes are filled in later.
        ends = {prefix: prefix_end(prefix) for prefix in self.accounts}
        self._edges = sorted({*ends, *filter(None, ends.values())})
        self._owners: list[Account | None] = [None] * (len(self._edges) + 1)
        for prefix, end in paced(ends.items()):
            first = bisect_right(self._edges, prefix)
            behind = len(self._owners) if end is None else bisect_right(self._edges, end)
            self._owners[first:behind] = [self.accounts[prefix]] * (behind - first)

    def account_of(self, key: Hashable) -> Account | None:
        """Return the account that a key counts towards, if any."""
        return self._owners[bisect_right(self._edges, key)] if type(key) is str else None

    def weigh(self, item: Item) -> int:
        """Return the size of a key with its value and its ttl, but without its job."""
        size = self._weigh_key(item.stored_key) + len(item.value)
        return size + self._expiry_bytes if item.position in self._expiring else size

    def is_evictable(self, key: str, item: Item) -> bool:
        """Whether an evicting quota may remove this key (rule 4)."""
        if SCHEDULES in key or (key[-DIGITS:].isdigit() and (is_numbered(key) or item.position in self._jobs)):
            return False
        return item.position not in self._expiring or self._expiring[item.position].lease_id == NO_LEASE

    def take_over(self, old: QuotaTable | None, keys: Collection[str], items: Mapping[Hashable, Item]) -> None:
        """Move those of these keys to their accounts that had another account in the `old` table, or none."""
        for key in paced(keys):
            before = old.account_of(key) if old else None
            after = self.account_of(key)
            if before is not after:
                item = items[key]
                job = self._jobs.get(item.position)
                job_bytes = 0 if job is None else JOB_BYTES + job.text_bytes
                if before is not None and self.accounts.get(before.prefix) is before:
                    self._subtract(before, item)
                    before.used_bytes -= job_bytes
                if after is not None:
                    self._add(after, key, item)
                    after.used_bytes += job_bytes

    def before_change(self, key: Hashable, present: Item | None) -> None:
        """Subtract a key whose value, ttl or lease is about to change. `settle` adds it again."""
        if self.make_room:
            self.make_room()
            self.make_room = None
        if type(key) is str and key not in self._changing and (account := self.account_of(key)):
            self._changing[key] = account
            if present is not None:
                self._subtract(account, present)

    def before_removal(self, item: Item) -> None:
        """Subtract a key that is being removed, and still has its ttl."""
        key = key_in(item)
        if (account := self.account_of(key)) and key not in self._changing:
            self._subtract(account, item)

    def settle(self, items: Mapping[Hashable, Item]) -> None:
        """Add the keys that an operation has changed."""
        for key, account in paced(self._changing.items()):
            if key in items:
                self._add(account, key, items[key])
        self._changing.clear()
        self.make_room = None

    def resize_job(self, job: JobRecord, added: int) -> None:
        """Count a job that was added or removed, or whose error has changed."""
        if account := self.account_of(key_of(job.prefix, job.number)):
            account.used_bytes += added

    def _add(self, account: Account, key: str, item: Item) -> None:
        size = self.weigh(item)
        account.used_bytes += size
        if account.row.evict and self.is_evictable(key, item):
            account.evictable.add(item)
            account.evictable_bytes += size

    def _subtract(self, account: Account, item: Item) -> None:
        size = self.weigh(item)
        account.used_bytes -= size
        if account.row.evict and account.evictable.discard(item):
            account.evictable_bytes -= size
