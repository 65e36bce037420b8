"""Sets and enforces quotas: refuses the operations that don't fit, or evicts old keys for them.

Rules:

1. An operation needs room if it would leave a quota's keys both larger than before and larger than the quota. A new ttl
   for an existing key and a job's error are never refused, because they are ways to make room.
2. Victims are chosen before the operation, and removed in its revision, just before it stores its first key. So an
   operation that is refused, or whose conditions are not met, evicts nothing. Its own keys are never victims.
3. One log entry evicts `PER_ENTRY_MAX` keys at most, and one more for each key that it writes. If that is not enough,
   the quota is *draining*: the leader appends `Tick` entries, each of which evicts up to that many more.
4. A token's operation evicts, or starts the draining, only if the token may write the quota's whole prefix.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Hashable, Mapping
from typing import TypeAlias

from replidict.errors import brief
from replidict.fsm import commands as cmd
from replidict.fsm.access.rights import Access
from replidict.fsm.coordination import PER_ENTRY_MAX
from replidict.fsm.key_map import KeyMap
from replidict.fsm.outcomes import Item
from replidict.fsm.size.growth import KeyGrowth, total_of
from replidict.fsm.size.quotas import QUOTA_ROW, Account, QuotaRow, QuotaTable, accounts_in, key_in
from replidict.runtime.long_work import keep_alive, paced

Eviction: TypeAlias = tuple[Account, dict[Hashable, Item], int, bool]
"""An account, its victims, their size, and whether the quota is draining afterwards."""


class OverQuota(Exception):
    """An operation doesn't fit into a quota. Its caller gets `DictFull`."""


class Evictor:
    """Sets and enforces the quotas of one map."""

    def __init__(self, keys: KeyMap) -> None:
        self._keys = keys
        self._budget = 0  # how many more keys the entry after `_budget_index` may evict
        self._budget_index = -1

    def load(self, rows: Mapping[str, bytes]) -> None:
        """Replace all quotas with those in these system rows. The keys, ttls and jobs must have been loaded."""
        accounts = accounts_in(rows)
        self._budget_index = -1
        self._keys.coordination.draining = {each.prefix for each in accounts if each.row.is_draining}
        self._count_all(accounts)

    def recount(self) -> None:
        """Count and sort all keys again, as a member that loads this state would. A new level may have other rules."""
        if table := self._keys.quotas:
            self._count_all([Account(each.prefix, each.row) for each in table.accounts.values()])

    def _count_all(self, accounts: Collection[Account]) -> None:
        """Switch to these empty accounts, and count all keys towards them."""
        keys = self._keys
        self._use(QuotaTable(accounts, keys.coordination, keys.level), None, keys.items)

    def _replace(self, prefix: str, account: Account | None) -> None:
        """Give a prefix a new, empty account, or remove its account."""
        keys = self._keys
        old = keys.quotas or QuotaTable((), keys.coordination, keys.level)
        table = old.replacing(prefix, account)
        moved: Collection[Hashable] = keys.keys_under(prefix) if prefix and table.accounts else keys.items
        if old.enclosing(prefix) and len(moved) > len(keys.items) // 8:  # moving a key takes longer than counting it
            self._count_all([Account(each.prefix, each.row) for each in table.accounts.values()])
        else:
            self._use(table, keys.quotas, moved)

    def _use(self, table: QuotaTable, old: QuotaTable | None, moved: Collection[Hashable]) -> None:
        """Switch to a table. Only the `moved` keys may have had other accounts in the `old` one."""
        keys = self._keys
        if not table.accounts:
            keys.quotas = None
            keys.coordination.queues.on_resize = None
            return
        table.take_over(old, moved, keys.items)
        keys.quotas = table
        keys.coordination.queues.on_resize = lambda job, added: table.resize_job(job, added, keys.items)

    def set_quota(self, op: cmd.SetQuota) -> bool:
        """Apply `SetQuota`."""
        keys = self._keys
        old = keys.quotas.accounts.get(op.prefix) if keys.quotas else None
        if op.max_bytes is None:
            if old is None:
                return False
            keys.coordination.draining.discard(op.prefix)
            self._replace(op.prefix, None)
        elif old is not None and old.row.evict == op.evict:
            old.row.max_bytes = op.max_bytes
        else:
            new = Account(op.prefix, QuotaRow(op.max_bytes, op.evict, old.row.evicted if old else 0))
            keys.coordination.draining.discard(op.prefix)
            self._replace(op.prefix, new)
        if keys.quotas and (account := keys.quotas.account_of(op.prefix)):  # after a removal, the enclosing quota
            self._shrink(keys.quotas, account)
        if op.max_bytes is None:
            # This comes last, so that a replay that stops just before the eviction still has the quota.
            keys.set_row(QUOTA_ROW + op.prefix, None)
        return old is not None

    def drain(self, table: QuotaTable) -> None:
        """For a `Tick`: evict more keys from the quotas that are still exceeded, as far as one log entry may."""
        for prefix in sorted(self._keys.coordination.draining):
            self._shrink(table, table.accounts[prefix])
            if not self._budget:
                return

    def _shrink(self, table: QuotaTable, account: Account) -> None:
        """Evict keys until a quota is met, as far as the budget allows. If that is not enough, mark it as draining."""
        excess = min(account.used_bytes - account.row.max_bytes, account.evictable_bytes)
        victims, freed = self._choose(table, account, excess, (), 0)
        self.evict([(account, victims, freed, freed < excess)], self._keys.revision)
        self._keys.show_evictions()

    def plan(self, table: QuotaTable, growth: KeyGrowth, access: Access | None) -> list[Eviction]:
        """Return what to evict for an operation with this growth, or raise `OverQuota`. `access` has the rights of the
        token that has sent the operation, if any."""
        if len(growth) == 1:
            account = table.account_of(*growth)
            eviction = self._make_room(table, account, growth, access) if account else None
            return [eviction] if eviction else []
        evictions = []
        for account, keys in table.split(growth).items():
            if account:
                own = growth if keys is growth else {key: growth[key] for key in paced(keys)}
                if eviction := self._make_room(table, account, own, access):
                    evictions.append(eviction)
        return evictions

    def _make_room(self, table: QuotaTable, account: Account, own: KeyGrowth, access: Access | None) -> Eviction | None:
        """Return what to evict from one quota for an operation, or None if nothing. `own` is the growth of the
        operation's keys in this quota. Raises `OverQuota` if they don't fit, unless they only get ttls."""
        row = account.row
        added, for_ttls = total_of(own)
        excess = account.used_bytes + added - row.max_bytes
        if added <= 0 or excess <= 0:
            return None
        may_evict = row.evict and (access is None or account.prefix.startswith(access.write))
        if may_evict and excess <= account.evictable_bytes:
            # While `Tick` entries work off a backlog, a write only makes room for itself.
            needed = min(added, excess) if row.is_draining else excess
            victims, freed = self._choose(table, account, needed, own, len(own))
            if freed >= excess:
                return account, victims, freed, False
            # `Tick` entries must evict the rest. Check that they can, without touching the operation's own keys.
            _, own_evictable_bytes, _ = table.measure(own, self._keys.items)
            if excess <= account.evictable_bytes - own_evictable_bytes:
                return account, victims, freed, True
        if added > for_ttls:
            raise OverQuota(_why_refused(account, added, access, may_evict))
        return None

    def _choose(
        self, table: QuotaTable, account: Account, needed: int, spared: Container[Hashable], written: int
    ) -> tuple[dict[Hashable, Item], int]:
        """Return the oldest keys that free `needed` bytes, as far as the budget allows, and their size. The `spared`
        keys are skipped. The budget grows by `written`, the number of keys that the operation writes."""
        if self._budget_index != self._keys.applied_index:
            self._budget_index = self._keys.applied_index
            self._budget = PER_ENTRY_MAX
        budget = self._budget + written
        victims = {}
        freed = 0
        for item in account.evictable:
            if freed >= needed or not budget:
                break
            if (key := key_in(item)) not in spared:
                victims[key] = item
                freed += table.weigh(item)
                budget -= 1
                if not len(victims) % PER_ENTRY_MAX:
                    keep_alive()
        self._budget = budget
        return victims, freed

    def evict(self, evictions: list[Eviction], began_at: int) -> None:
        """Remove and count victims. If the revision is still `began_at`, they get a revision of their own."""
        keys = self._keys
        for account, victims, size, is_draining in evictions:
            if victims:
                if keys.revision == began_at:
                    keys.revision += 1
                account.used_bytes -= size
                account.evictable_bytes -= size
                account.evictable.remove_all([*victims.values()])
                keys.evict(victims, size)
            row = account.row
            row.evicted += len(victims)
            if row.is_draining != is_draining:
                row.is_draining = is_draining
                keys.coordination.draining ^= {account.prefix}
            keys.set_row(QUOTA_ROW + account.prefix, cmd.encode(row))


def _why_refused(account: Account, added: int, access: Access | None, may_evict: bool) -> str:
    text = f"the quota of the keys that begin with {brief(account.prefix)} has no room for {added:,} more bytes"
    if access is None or access.may_read(account.prefix):
        text += f" ({account.used_bytes:,} of {account.row.max_bytes:,} are used)"
    if may_evict:
        text += ", even without all the keys that it may evict"
        if account.evictable_bytes < account.used_bytes:
            text += " (it keeps schedules, keys with a lease, and keys that end in 16 digits like jobs and entries)"
        return text
    return f"{text}, and a token evicts keys only if it may write that whole prefix" if account.row.evict else text
