"""`OutsideReads`: what the body of a transaction has read through the dict, instead of through the transaction.

Such a read returns what the dict has now. But the body may act on it, so the transaction must depend on it, too.

Rules:

1. If the transaction can make the same read without its node, it does. If it gets another result, the body has seen two
   states of the dict. The read still returns, and the transaction ends in a conflict.
2. Otherwise, the result is remembered and checked at the end, because a coroutine's body can't wait for the node.
"""

from collections.abc import Callable, Collection, Hashable, Mapping
from contextlib import suppress
from typing import override

from replidict.calls.keyspace import Keyspace, revision_in
from replidict.calls.read_set import Changed, ReadSet, is_storable, range_of_page
from replidict.errors import EncodingError
from replidict.fsm.key_range import KeyRange
from replidict.fsm.outcomes import Item
from replidict.fsm.transactions import summary
from replidict.local_copy.dict_copy import DictCopy
from replidict.messages.queries import Find


class OutsideReads:
    """Makes a transaction depend on reads that were made without it. All keys and prefixes are full ones."""

    def __init__(self, reads: ReadSet) -> None:
        self._reads = reads
        # What is checked at the end, as in `TransactUnder`. The dicts serve as ordered sets.
        self.checks: dict[tuple[bytes, int | None], None] = {}
        self.ranges: dict[tuple[KeyRange, int, int], None] = {}
        self.whole: int | None = None

    def __bool__(self) -> bool:
        """Whether there is anything to check at the end."""
        return bool(self.checks or self.ranges) or self.whole is not None

    def add_key(self, key: Hashable, item: Item | None) -> None:
        """Add the lookup of a key. `item` is its result."""
        reads = self._reads
        revision = revision_in(item)
        with suppress(EncodingError):  # the key is too long to be stored, so it stays absent
            if reads.is_local(key):
                self._check_by_rereading(lambda: revision_in(reads.find(key)) == revision)
            elif (encoded := reads.encode_lookup(key)) is not None:
                self.checks[encoded, revision] = None  # only the node has it, so it is checked at the end

    def add_listing(self, prefix: str, items: Mapping[Hashable, Item], revision: int) -> None:
        """Add a listing of all keys with a prefix. The dict had at least this `revision` when it was made."""
        reads = self._reads
        if reads.is_local(prefix) and prefix:
            self._check_by_rereading(lambda: summary(reads.everything(prefix).values()) == summary(items.values()))
        elif reads.is_local(prefix):  # the whole dict, which this process copies
            self._check_by_rereading(lambda: reads.sees_whole_dict_at(revision))
        elif prefix:  # only the node has these keys, so they are checked at the end
            self._add_range(range_of_page(prefix, None, None, reverse=False), items.values(), revision)
        else:
            self.add_whole(revision)

    def can_count(self, prefix: str) -> bool:
        """Whether the transaction can count the keys with a prefix without its node, as `add_count` needs."""
        return self._reads.is_local(prefix)

    def add_count(self, prefix: str, count: int) -> None:
        """Add a count of the keys with a prefix."""
        reads = self._reads
        self._check_by_rereading(lambda: count == (len(reads.everything(prefix)) if prefix else reads.count([])[0]))

    def add_page(
        self, prefix: str, after: str | None, limit: int | None, reverse: bool, page: list[tuple[str, Item]], at: int
    ) -> None:
        """Add the `page` that a scan with these arguments has returned `at` a revision."""
        items = [item for _, item in page]

        def has_same_page() -> bool:
            own_page = self._reads.page(prefix, after, limit, reverse)
            return summary([item for _, item in own_page]) == summary(items)

        if self._reads.is_local(prefix):
            self._check_by_rereading(has_same_page)
        elif limit != 0:
            last_of_full_page = page[-1][0] if len(page) == limit else None
            self._add_range(range_of_page(prefix, after, last_of_full_page, reverse), items, at)

    def add_expiry(self, copy: DictCopy, item: Item, deadline: int | None) -> None:
        """Add the read of a key's ttl, as for `ReadSet.add_expiry`."""
        self._reads.add_expiry(copy, item, deadline)

    def add_whole(self, revision: int) -> None:
        """Make the transaction depend on the whole dict, as it was at this revision."""
        self.whole = revision if self.whole is None else min(self.whole, revision)

    def _add_range(self, keys: KeyRange, items: Collection[Item], revision: int) -> None:
        if is_storable(keys):
            self.ranges[keys, *summary(items)] = None
        else:
            self.add_whole(revision)

    def _check_by_rereading(self, has_same_result: Callable[[], bool]) -> None:
        """Make a read again, through the transaction. If it has another result, the transaction can't commit."""
        with suppress(Changed):
            if not has_same_result():
                self._reads.abort()


class CheckedKeyspace(Keyspace):
    """A keyspace that adds its listings, counts and scans to the `OutsideReads` of a transaction."""

    def __init__(self, copy: DictCopy, keyspace: Keyspace, reads: OutsideReads) -> None:
        super().__init__(copy, keyspace.options, keyspace.prefix, keyspace.warned, keyspace.ask)
        self._outside_reads = reads

    @override
    def items(self, *, values: bool = True) -> Mapping[Hashable, Item]:
        revision, items = self.items_with_revision(values=values)
        self._outside_reads.add_listing(self.prefix, items, revision)
        return items

    @override
    def count(self) -> int:
        """Count the keys, and make the transaction depend on that number, or else on the keys themselves."""
        if self._outside_reads.can_count(self.prefix):
            count = super().count()
            self._outside_reads.add_count(self.prefix, count)
            return count
        if self.prefix or not self._copy.reads_all:
            return len(self.items(values=False))  # a number alone can't be checked
        answer = self.ask(Find([]))
        self._outside_reads.add_whole(answer.revision)
        return answer.count

    @override
    def pairs(
        self, prefix: str, after: str | None, limit: int | None, reverse: bool = False, *, values: bool = True
    ) -> tuple[int, list[tuple[str, Item]]]:
        """Return a revision and a page of pairs, and make the transaction depend on that page."""
        revision, page = super().pairs(prefix, after, limit, reverse, values=values)
        full_after = None if after is None else self.prefix + after
        full_page = [(self.prefix + key, item) for key, item in page]
        self._outside_reads.add_page(self.full_prefix(prefix), full_after, limit, reverse, full_page, revision)
        return revision, page

    @override
    def pairs_with_deadlines(
        self, prefix: str, after: str | None, limit: int | None, reverse: bool
    ) -> list[tuple[str, Item, int | None]]:
        page = super().pairs_with_deadlines(prefix, after, limit, reverse)
        for _, item, deadline in page:
            self._outside_reads.add_expiry(self._copy, item, deadline)
        return page
