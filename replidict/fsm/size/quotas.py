"""The quotas of a dict, which limit the size of the keys under a prefix. `eviction` enforces them.

Rules:

1. A str key counts towards the quota with the longest prefix that it begins with, including its ttl and its job.
2. Only a quota's `QuotaRow` is stored. Its size and its order of eviction follow from the keys, so they are the same
   after a restart or a snapshot.
3. A key is subtracted before its value, ttl or lease changes, and is added again when the operation is done.
4. Jobs, stream entries, the records of schedules and keys with a lease are never evicted. Entries and records are
   recognized by their names, so imported ones are safe before their stream or queue has been opened. But a key with
   a wall-clock deadline is an adapter's entry, whatever its name, unless a queue has adopted it as a job.
5. From level 7 on, a key that ends in a long id or a hash is not mistaken for an entry (see `_ends_in_id`).
"""

import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from copy import copy
from itertools import chain
from operator import methodcaller
from typing import cast

import msgspec

from replidict.fsm.clock import NO_LEASE
from replidict.fsm.coordination import CoordinationState
from replidict.fsm.key_range import prefix_end
from replidict.fsm.outcomes import Item, place_of
from replidict.fsm.queues import DIGITS, JOB_BYTES, SCHEDULES, JobRecord, is_numbered, key_of
from replidict.fsm.size.weights import weights_at
from replidict.fsm.size.write_order import WriteOrder
from replidict.runtime.long_work import with_keep_alive

QUOTA_ROW = "quota:"
"""How the name of a quota's row begins. The prefix follows."""

IDS_LEVEL = 7
"""From this feature level on, a key that ends in a long id is not mistaken for an entry, and so may be evicted."""

_START_OF_ID = re.compile(r"([0-9]|[0-9a-fA-F]{16})\Z")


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
        self.prefix = prefix
        self.row = row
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
        for name, data in with_keep_alive(rows.items())
        if name.startswith(QUOTA_ROW)
    ]


def _ends_in_id(key: str) -> bool:
    """Whether the last 16 digits of a key are only the end of a longer decimal or hexadecimal number.

    The prefix of a stream may end in a digit, too. But the numbers of its first 10**11 entries begin with five zeros.
    """
    before = key[-2 * DIGITS : -DIGITS]
    digits = key[-DIGITS:]
    return not digits.startswith("00000") and _START_OF_ID.search(before) is not None


class QuotaTable:
    """The accounts of all quotas. A new table replaces this one when a quota is added or removed, so any thread may
    read `accounts`."""

    def __init__(self, accounts: Iterable[Account], coordination: CoordinationState, level: int) -> None:
        self.accounts = {account.prefix: account for account in accounts}
        self.make_room: Callable[[], None] | None = None
        """Evicts keys for the current operation. It is called once, just before the operation changes its first key."""
        self._expiring = coordination.leases.expiring
        self._jobs = coordination.queues.jobs
        self._weigh_key, self._expiry_bytes = weights_at(level)
        self._evicts_ids = level >= IDS_LEVEL
        self._changing: dict[Hashable, None] = {}  # the keys that `before_change` has subtracted
        # To find a key's quota by bisection, the strings in `_edges` cut all possible keys into ranges. `_owners` has
        # the account of each range, or None if no quota covers it.
        self._edges: list[str] = []
        self._owners: list[Account | None] = [None]
        for prefix in with_keep_alive(sorted(self.accounts)):
            self._assign(prefix, self.accounts[prefix])

    def replacing(self, prefix: str, account: Account | None) -> QuotaTable:
        """Return a copy of this table in which a prefix has this account, or none. No keys are counted yet: the caller
        must move them to their new accounts with `take_over`."""
        table = copy(self)
        table.accounts = self.accounts.copy()
        table._edges = self._edges.copy()
        table._owners = self._owners.copy()
        table._changing = {}
        table.make_room = None
        if account is None:
            del table.accounts[prefix]
        else:
            table.accounts[prefix] = account
        table._assign(prefix, account or self.enclosing(prefix))
        return table

    def drop_items(self) -> None:
        """Let go of the items of a closed dict. The sizes stay, for reads that are under way."""
        for account in self.accounts.values():
            account.evictable = WriteOrder()

    def under(self, prefix: str) -> list[Account]:
        """Return the accounts whose prefixes begin with this one, sorted."""
        return [self.accounts[each] for each in sorted(filter(methodcaller("startswith", prefix), self.accounts))]

    def enclosing(self, prefix: str) -> Account | None:
        """Return the account with the longest prefix that `prefix` begins with, other than its own."""
        return self.account_of(prefix[:-1]) if prefix else None

    def _assign(self, prefix: str, owner: Account | None) -> None:
        """Give the keys with a prefix to an owner, except those whose quota has a longer prefix. This splits the key
        ranges at both ends of the prefix, sets the owners in between, and merges ranges that need no edge any more."""
        start = self._split_range_at(prefix)
        end = prefix_end(prefix)
        stop = len(self._owners) if end is None else self._split_range_at(end)
        for index in with_keep_alive(range(start, stop)):
            old_owner = self._owners[index]
            if old_owner is None or len(old_owner.prefix) <= len(prefix):
                self._owners[index] = owner
        self._merge_with_previous(stop)
        self._merge_with_previous(start)

    def _split_range_at(self, edge: str) -> int:
        """Let a range begin at this edge, and return the range's number."""
        at = bisect_right(self._edges, edge)
        if at and self._edges[at - 1] == edge:
            return at
        self._edges.insert(at, edge)
        self._owners.insert(at, self._owners[at])
        return at + 1

    def _merge_with_previous(self, at: int) -> None:
        """Join a range to the one before it, if they have the same owner."""
        if at < len(self._owners) and self._owners[at] is self._owners[at - 1]:
            del self._owners[at]
            del self._edges[at - 1]

    def account_of(self, key: Hashable) -> Account | None:
        """Return the account that a key counts towards, if any."""
        return self._owners[bisect_right(self._edges, key)] if type(key) is str else None

    def split(self, keys: Collection[Hashable]) -> Mapping[Account | None, Collection[Hashable]]:
        """Group keys by their accounts."""
        if len(keys) == 1:
            return {self.account_of(*keys): keys}
        if {*map(type, with_keep_alive(keys))} == {str}:  # if the lowest and the highest key are in one range, all are
            texts = cast("Collection[str]", keys)
            first_range = bisect_right(self._edges, min(with_keep_alive(texts)))
            last_range = bisect_right(self._edges, max(with_keep_alive(texts)))
            if first_range == last_range:
                return {self._owners[first_range]: keys}
        groups: dict[Account | None, list[Hashable]] = defaultdict(list)
        for key in with_keep_alive(keys):
            groups[self.account_of(key)].append(key)
        return groups

    def weigh(self, item: Item) -> int:
        """Return the size of a key with its value and its ttl, but without its job."""
        size = self._weigh_key(item.stored_key) + len(item.value)
        return size + self._expiry_bytes if item.position in self._expiring else size

    def measure(self, keys: Collection[Hashable], items: Mapping[Hashable, Item]) -> tuple[list[Item], int, int]:
        """For keys of one account, return the items that may be evicted, their size, and the size of the others,
        without jobs. Keys that don't exist are skipped."""
        evictable = []
        evictable_bytes = 0
        protected_bytes = 0
        weigh_key = self._weigh_key
        expiring = self._expiring
        jobs = self._jobs
        for key in with_keep_alive(keys):
            if type(key) is not str:
                continue
            item = items.get(key)
            if item is None:
                continue
            weight = weigh_key(item.stored_key) + len(item.value)  # as in `weigh`, without the time for a call
            expiry = expiring.get(item.position) if expiring else None
            if expiry is not None:
                weight += self._expiry_bytes
            if (jobs and item.position in jobs) or (expiry and expiry.lease_id != NO_LEASE):
                is_protected = True  # a job, or a key with a lease
            elif expiry and expiry.wall_ms:
                is_protected = False  # an adapter for another library has stored it, so its name says nothing
            else:  # schedules and the entries of streams are recognized by their names
                is_protected = SCHEDULES in key or (key[-DIGITS:].isdigit() and self._is_named_like_entry(key))
            if is_protected:
                protected_bytes += weight
            else:
                evictable_bytes += weight
                evictable.append(item)
        return evictable, evictable_bytes, protected_bytes

    def _is_named_like_entry(self, key: str) -> bool:
        return is_numbered(key) and not (self._evicts_ids and _ends_in_id(key))

    def take_over(
        self, old_table: QuotaTable | None, keys: Collection[Hashable], items: Mapping[Hashable, Item]
    ) -> None:
        """Move each of these keys from its account in `old_table`, if any, to its account in this table."""
        for new_account, account_keys in self.split(keys).items():
            by_old_account = old_table.split(account_keys).items() if old_table else [(None, account_keys)]
            for old_account, moved_keys in by_old_account:
                if old_account is not new_account:
                    self._move(moved_keys, old_account, new_account, items)

    def _move(
        self,
        keys: Collection[Hashable],
        old_account: Account | None,
        new_account: Account | None,
        items: Mapping[Hashable, Item],
    ) -> None:
        """Move keys, with their jobs, from one account to another."""
        job_bytes = 0
        if self._jobs:
            jobs = (self._jobs.get(items[key].position) for key in with_keep_alive(keys))
            job_bytes = sum(JOB_BYTES + job.text_bytes for job in jobs if job)
        if old_account is not None and self.accounts.get(old_account.prefix) is old_account:  # it is still in use
            for key in with_keep_alive(keys):
                self._subtract(old_account, items[key])
            old_account.used_bytes -= job_bytes
        if new_account is not None:
            self._add(new_account, keys, items)
            new_account.used_bytes += job_bytes

    def before_change(self, key: Hashable, present: Item | None) -> None:
        """Subtract a key whose value, ttl or lease is about to change. `settle` adds it again."""
        if self.make_room:  # the operation has planned evictions, which come before its first change
            self.make_room()
            self.make_room = None
        if present is not None and key not in self._changing and (account := self.account_of(key)):
            self._subtract(account, present)
        self._changing[key] = None

    def before_changes(self, keys: list[Hashable], items: Mapping[Hashable, Item]) -> None:
        """Like `before_change` for each key, but faster for new ones. The first call makes room."""
        for key in chain(keys[:1], filter(items.__contains__, with_keep_alive(keys))):
            self.before_change(key, items.get(key))
        self._changing |= dict.fromkeys(with_keep_alive(keys))

    def before_removal(self, item: Item) -> None:
        """Subtract a key that is being removed, and still has its ttl."""
        key = place_of(item)
        if (account := self.account_of(key)) and key not in self._changing:
            self._subtract(account, item)

    def settle(self, items: Mapping[Hashable, Item]) -> None:
        """Add the keys that an operation has changed."""
        for account, keys in self.split(self._changing).items() if self._changing else ():
            if account:
                self._add(account, keys, items)
        self._changing.clear()
        self.make_room = None

    def resize_job(self, job: JobRecord, added: int, items: Mapping[Hashable, Item]) -> None:
        """Count a job that was added or removed, or whose error has changed."""
        key = key_of(job.prefix, job.number)
        if account := self.account_of(key):
            account.used_bytes += added
            if added > 0 and key in items and account.evictable.discard(items[key]):  # jobs are never evicted
                account.evictable_bytes -= self.weigh(items[key])

    def _add(self, account: Account, keys: Collection[Hashable], items: Mapping[Hashable, Item]) -> None:
        evictable, evictable_bytes, protected_bytes = self.measure(keys, items)
        account.used_bytes += evictable_bytes + protected_bytes
        if evictable and account.row.evict:
            account.evictable.add_all(evictable)
            account.evictable_bytes += evictable_bytes

    def _subtract(self, account: Account, item: Item) -> None:
        size = self.weigh(item)
        account.used_bytes -= size
        if account.row.evict and account.evictable.discard(item):
            account.evictable_bytes -= size
