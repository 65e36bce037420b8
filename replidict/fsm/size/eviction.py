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

from collections.abc import Collection, Container, Hashable, Mapping

import msgspec

from replidict.fsm import commands as cmd
from replidict.fsm.access.rights import Access
from replidict.fsm.coordination import PER_ENTRY_MAX
from replidict.fsm.key_map import KeyMap
from replidict.fsm.outcomes import Item, place_of
from replidict.fsm.size.growth import KeyGrowth, total_of
from replidict.fsm.size.quotas import QUOTA_ROW, Account, QuotaRow, QuotaTable, accounts_in
from replidict.runtime.long_work import keep_alive, with_keep_alive
from replidict.text import brief


class Eviction(msgspec.Struct):
    """The keys to evict from one quota."""

    account: Account
    victims: dict[Hashable, Item]
    size: int
    """The total size of the victims, in bytes."""
    is_draining: bool
    """Whether later `Tick` entries must evict more keys."""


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
        self._switch_table(QuotaTable(accounts, keys.coordination, keys.level), None, keys.items)

    def _replace_account(self, prefix: str, account: Account | None) -> None:
        """Give a prefix a new, empty account, or remove its account."""
        keys = self._keys
        old_table = keys.quotas or QuotaTable((), keys.coordination, keys.level)
        table = old_table.replacing(prefix, account)
        moved_keys: Collection[Hashable] = keys.keys_under(prefix) if prefix and table.accounts else keys.items
        # Moving a key out of an enclosing quota is slower than counting it, so recount everything if many would move.
        if old_table.enclosing(prefix) and len(moved_keys) > len(keys.items) // 8:
            self._count_all([Account(each.prefix, each.row) for each in table.accounts.values()])
        else:
            self._switch_table(table, keys.quotas, moved_keys)

    def _switch_table(self, table: QuotaTable, old_table: QuotaTable | None, moved_keys: Collection[Hashable]) -> None:
        """Switch to a table. Only `moved_keys` may have had other accounts in `old_table`."""
        keys = self._keys
        if not table.accounts:
            keys.quotas = None
            keys.coordination.queues.on_resize = None
            return
        table.take_over(old_table, moved_keys, keys.items)
        keys.quotas = table
        keys.coordination.queues.on_resize = lambda job, added: table.resize_job(job, added, keys.items)

    def set_quota(self, op: cmd.SetQuota) -> bool:
        """Apply `SetQuota`: add, change or remove a quota, and then evict keys if it is exceeded. Returns whether the
        prefix had a quota."""
        keys = self._keys
        old_account = keys.quotas.accounts.get(op.prefix) if keys.quotas else None
        if op.max_bytes is None:  # remove the quota
            if old_account is None:
                return False
            keys.coordination.draining.discard(op.prefix)
            self._replace_account(op.prefix, None)
        elif old_account is not None and old_account.row.evict == op.evict:  # only the limit changes
            old_account.row.max_bytes = op.max_bytes
        else:  # the quota is new, or turns eviction on or off, so its keys must be counted afresh
            evicted_count = old_account.row.evicted if old_account else 0
            new_account = Account(op.prefix, QuotaRow(op.max_bytes, op.evict, evicted_count))
            keys.coordination.draining.discard(op.prefix)
            self._replace_account(op.prefix, new_account)

        if keys.quotas:
            account = keys.quotas.account_of(op.prefix)  # after a removal, this is the enclosing quota
            if account is not None:
                self._shrink(keys.quotas, account)
        if op.max_bytes is None:
            # Delete the quota's row last, so that a replay that stops just before the eviction still has the quota.
            keys.set_row(QUOTA_ROW + op.prefix, None)
        return old_account is not None

    def drain(self, table: QuotaTable) -> None:
        """For a `Tick`: evict more keys from the quotas that are still exceeded, as far as one log entry may."""
        for prefix in sorted(self._keys.coordination.draining):
            self._shrink(table, table.accounts[prefix])
            if not self._budget:
                return

    def _shrink(self, table: QuotaTable, account: Account) -> None:
        """Evict keys until a quota is met, as far as the budget allows. If that is not enough, mark it as draining."""
        excess = min(account.used_bytes - account.row.max_bytes, account.evictable_bytes)
        victims, freed = self._choose_victims(table, account, excess, spared=(), written=0)
        self.evict([Eviction(account, victims, freed, is_draining=freed < excess)], self._keys.revision)
        self._keys.show_evictions()

    def plan(self, table: QuotaTable, growth: KeyGrowth, access: Access | None) -> list[Eviction]:
        """Return what to evict for an operation with this growth, or raise `OverQuota`. `growth` maps each of the
        operation's keys to what it adds. `access` has the rights of the token that has sent the operation, if any."""
        evictions = []
        for account, keys in table.split(growth).items():
            if account is None:
                continue  # these keys have no quota
            has_all_keys = keys is growth  # `split` returns its argument if one account has all the keys
            account_growth = growth if has_all_keys else {key: growth[key] for key in with_keep_alive(keys)}
            if eviction := self._make_room(table, account, account_growth, access):
                evictions.append(eviction)
        return evictions

    def _make_room(
        self, table: QuotaTable, account: Account, growth: KeyGrowth, access: Access | None
    ) -> Eviction | None:
        """Plan the eviction that lets an operation fit into one quota, or return None if none is needed. `growth` is
        for the operation's keys in this quota.

        If one log entry can't evict enough, the plan marks the quota as *draining*, and later `Tick` entries evict the
        rest. Raises `OverQuota` if no room can be made, unless the keys only get ttls.
        """
        row = account.row
        added_bytes, ttl_bytes = total_of(growth)
        excess = account.used_bytes + added_bytes - row.max_bytes
        if added_bytes <= 0 or excess <= 0:
            return None
        may_evict = row.evict and (access is None or account.prefix.startswith(access.write))
        if may_evict and excess <= account.evictable_bytes:
            # While `Tick` entries work off a backlog, a write only makes room for itself.
            needed = min(added_bytes, excess) if row.is_draining else excess
            victims, freed = self._choose_victims(table, account, needed, growth, len(growth))
            if freed >= excess:
                return Eviction(account, victims, freed, is_draining=False)
            # `Tick` entries must evict the rest. Check that they can, without touching the operation's own keys.
            _, own_evictable_bytes, _ = table.measure(growth, self._keys.items)
            if excess <= account.evictable_bytes - own_evictable_bytes:
                return Eviction(account, victims, freed, is_draining=True)
        if added_bytes > ttl_bytes:  # it does more than give keys a ttl
            raise OverQuota(_why_refused(account, added_bytes, access, may_evict))
        return None

    def _choose_victims(
        self, table: QuotaTable, account: Account, needed: int, spared: Container[Hashable], written: int
    ) -> tuple[dict[Hashable, Item], int]:
        """Return the oldest keys that free `needed` bytes, as far as the budget allows, and their size. The `spared`
        keys are skipped. The budget grows by `written`, the number of keys that the operation writes."""
        if self._budget_index != self._keys.applied_index:  # each log entry gets a new budget
            self._budget_index = self._keys.applied_index
            self._budget = PER_ENTRY_MAX
        budget = self._budget + written
        victims = {}
        freed = 0
        for item in account.evictable:
            if freed >= needed or not budget:
                break
            if (key := place_of(item)) not in spared:
                victims[key] = item
                freed += table.weigh(item)
                budget -= 1
                if not len(victims) % PER_ENTRY_MAX:
                    keep_alive()
        self._budget = budget
        return victims, freed

    def evict(self, evictions: list[Eviction], revision_before: int) -> None:
        """Remove the victims from the map and from their accounts, and store the quotas' rows. The evictions belong to
        the current operation's revision. If the revision is still `revision_before`, it is increased for them."""
        keys = self._keys
        for eviction in evictions:
            account = eviction.account
            victims = eviction.victims
            if victims:
                if keys.revision == revision_before:
                    keys.revision += 1
                account.used_bytes -= eviction.size
                account.evictable_bytes -= eviction.size
                account.evictable.remove_all([*victims.values()])
                keys.evict(victims, eviction.size)
            row = account.row
            row.evicted += len(victims)
            if row.is_draining != eviction.is_draining:
                row.is_draining = eviction.is_draining
                keys.coordination.draining ^= {account.prefix}  # add or remove the prefix
            keys.set_row(QUOTA_ROW + account.prefix, cmd.encode(row))


def _why_refused(account: Account, added: int, access: Access | None, may_evict: bool) -> str:
    """Return the message for a write that exceeds a quota. It shows the usage only to a caller who may read it."""
    text = f"the quota of the keys that begin with {brief(account.prefix)} has no room for {added:,} more bytes"
    if access is None or access.may_read(account.prefix):
        text += f" ({account.used_bytes:,} of {account.row.max_bytes:,} are used)"
    if may_evict:
        text += ", even without all the keys that it may evict"
        if account.evictable_bytes < account.used_bytes:
            text += " (it keeps schedules, keys with a lease, and keys that end in 16 digits like jobs and entries)"
        return text
    return f"{text}, and a token evicts keys only if it may write that whole prefix" if account.row.evict else text
