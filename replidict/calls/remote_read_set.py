"""The reads of a transaction in a process that copies only some keys.

Rules:

1. As long as a transaction reads only copied keys, it needs no node.
2. After that, the node checks that a new read fits the earlier ones. A few earlier reads are sent along with each
   query. Many are only sent, in a query of their own, if the revisions don't show that the new read fits.
3. A coroutine's transaction can't wait in its body. So `Answers` ends the body, which runs again with the answer.
   If a copied key that it had read has changed meanwhile, the answer is of no use. That counts as a conflict.
"""

from collections.abc import Collection, Hashable, Iterable, Mapping
from contextlib import suppress
from typing import Any, override

from replidict.calls.keyspace import Keyspace
from replidict.calls.read_set import Changed, ReadSet, is_storable
from replidict.errors import ReplidictError
from replidict.fsm.access.rights import Touch
from replidict.fsm.key_range import KeyRange
from replidict.fsm.outcomes import Item
from replidict.fsm.values.codec import decode_key
from replidict.fsm.values.equality import canonical_key
from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.key_ranges import within_a_step
from replidict.local_copy.waiting import Steps, Waiter
from replidict.messages.effects import Answer
from replidict.messages.queries import Expected, Find, Query, encode_query
from replidict.text import counted

FEW = 64
"""Up to this many earlier reads are sent along with each query, so that the node checks them."""


class Unanswered(BaseException):
    """Ends the body of a coroutine's transaction, which needs an answer. `except Exception` does not catch it."""


class Answers:
    """The node's answers for one attempt at a coroutine's transaction. Its body can't wait, so it is aborted at each
    new query, and runs again once the answer is here."""

    def __init__(self) -> None:
        self._known: dict[bytes, Answer] = {}
        self.missing: Query | None = None
        """The query that has ended the body, or None."""

    def ask(self, query: Query, seconds: float | None = None) -> Answer:
        """Return the answer to a query, or raise `Unanswered`."""
        answer = self._known.get(encode_query(query))
        if answer is None:
            self.missing = self.missing or query
            raise Unanswered
        return answer

    def fetch(self, waiter: Waiter, seconds: float, is_late: bool) -> Steps[None]:
        """Ask the node for the `missing` query, within `seconds`. `is_late` says that the transaction's timeout is
        over. It then gets at most `FEW` answers in all, so that a body that reads new keys in each run comes to an
        end."""
        query = self.missing
        self.missing = None
        assert query is not None
        if is_late and len(self._known) >= FEW:
            raise ReplidictError(
                f"this transaction ran out of time after reading {counted(len(self._known), 'uncopied key')}, and "
                "nothing was written. Its function runs again for each such key, so it must read the same keys each "
                "time: choose random keys outside of it. If they are many, first read them all with t.get_many(keys), "
                "or add their prefix to copy="
            )
        self._known[encode_query(query)] = yield from waiter.ask(query, seconds)


class RemoteReadSet(ReadSet):
    """A `ReadSet` for a partial copy."""

    def __init__(self, copy: DictCopy, keyspace: Keyspace) -> None:
        super().__init__(keyspace, copy.mirrored_changes)
        self._copy = copy
        self._needs_node = False  # whether the transaction has read anything that this process doesn't copy
        self._has_caught_up = False  # whether `catch_up` was called, after which `stale` needs no further query
        self._count: int | None = None  # of all keys
        self._last_page: dict[Hashable, Item] = {}  # a body often goes on to read or remove the keys of a scan

    @override
    def is_local(self, key_or_prefix: Hashable) -> bool:
        return key_or_prefix != "" and self._copy.copies(key_or_prefix) and not self._needs_node

    @override
    def stale(self) -> bool:
        """Once the transaction has read uncopied keys, this only reflects what the node has reported so far."""
        if self._needs_node and self._outdated is None:
            return self.changed is not None
        return super().stale()

    @override
    def explains_error(self) -> bool:
        if self._needs_node and self.has_read and not self._has_caught_up:
            with suppress(Changed, ReplidictError):
                self._confirm()
        return self.stale()

    @override
    def catch_up(self, waiter: Waiter, seconds: float) -> Steps[None]:
        self._has_caught_up = True
        if self._needs_node and not self.stale():
            answer = yield from waiter.ask(Find([], self._expected()), seconds, linearizable=True)
            self._record_check(answer)
        else:  # even if this run is stale, the next one relies on the barrier
            yield from super().catch_up(waiter, seconds)

    @override
    def find(self, key: Hashable) -> Item | None:
        """Like `ReadSet.find`, but a key that this process doesn't copy is read from the node, once."""
        is_copied = self._copy.copies(key)
        if not is_copied and self._copies:  # a listing omits forbidden keys, so they would seem absent
            self._copy.check_access(Touch("key", key, writes=False))
        # Read locally if the key is copied and no read has needed the node yet, or if a fetched copy has the key.
        if (is_copied and not self._needs_node) or self.copy_with(key) is not None:
            return super().find(key)
        if (encoded := self.encode_lookup(key)) is None:
            return None
        if key not in self._seen:
            if is_copied:
                self._read_copied(key, encoded)
            elif key in self._last_page:  # `page` has made sure that it fits the other reads
                self._seen[key] = self._last_page[key]
            else:
                self._read_at_node({key: encoded})
        seen = self._seen[key]
        return None if isinstance(seen, bytes) else seen

    @override
    def fetch(self, keys: Iterable[Hashable]) -> None:
        """Read those of these keys that need the node in one query, so that `find` then has them."""
        wanted = {}
        for key in keys:
            is_at_hand = self._copy.copies(key) or self.copy_with(key) is not None or key in self._seen
            if not is_at_hand and (encoded := self.encode_lookup(key)) is not None:
                wanted[key] = encoded
        if wanted:
            self._keyspace.check_request_size(wanted.values())
            self._read_at_node(wanted)

    def _read_copied(self, key: Hashable, encoded: bytes) -> None:
        """Read a copied key for the first time, after another read has needed the node."""
        machine = self._machine
        revision, item = within_a_step(machine, lambda: machine.find(key))
        is_exact = revision == machine.revision  # no log entry is half applied
        self._record({key: encoded if item is None else item}, revision, is_exact)

    def _read_at_node(self, keys: dict[Hashable, bytes]) -> None:
        """Read uncopied keys for the first time. Each is given with its encoded form."""
        self._needs_node = True
        encoded = [*keys.values()]
        sends_reads = len(self._seen) + len(self.ranges) <= FEW and self._outdated is None
        answer = self._find_and_check(encoded) if sends_reads else self._keyspace.ask(Find(encoded))
        rows = {canonical_key(row.key): row for row in answer.rows}
        found = {key: rows.get(canonical_key(data), data) for key, data in keys.items()}
        self._record(found, answer.revision, is_exact=True)

    def _record(self, found: Mapping[Hashable, Item | bytes], revision: int, is_exact: bool) -> None:
        """Add keys that were read at a revision to `_seen`. Raises `Changed` if they don't fit the earlier reads."""
        self._seen.update(found)
        # The node must check the earlier reads, unless the revisions show that these fit them.
        are_older = all(
            not isinstance(item, bytes) and item.revision <= self.revision <= revision for item in found.values()
        )
        is_same_state = is_exact and revision == self.revision  # not exact if a log entry was half applied
        if not (are_older or is_same_state):
            self._confirm()

    @override
    def deadline(self, key: Hashable, item: Item) -> int | None:
        return self._copy.deadline_of(item)

    @override
    def count(self, keys: Collection[Hashable]) -> tuple[int, int]:
        """Return the node's number of keys, and how many of `keys` are absent. This depends on the whole dict."""
        self.fetch(keys)
        lacking = sum(self.find(key) is None for key in keys)
        self._needs_node = True
        if self._count is None or not self._is_current():
            self._count = self._confirm_at_node().count
        self.ranges = {}
        self.whole = True
        return self._count, lacking

    @override
    def page(self, prefix: str, after: str | None, limit: int | None, reverse: bool = False) -> list[tuple[str, Any]]:
        """Like `ReadSet.page`, but note whether the node was needed, and keep the page for later calls of `find`."""
        if not prefix and limit is None:
            self.everything("")  # fetches a copy of all keys, from which the page is then read
        elif not self._copy.copies(prefix):
            self._needs_node = True
        pairs = super().page(prefix, after, limit, reverse)
        self._last_page = dict(pairs)
        return pairs

    @override
    def _copy_all(self) -> Mapping[Hashable, Item]:
        """Fetch all keys from the node. Raises `Changed` if they don't fit the earlier reads."""
        self._needs_node = True
        revision, items = self._keyspace.fetch_all()
        if (changed := self._compare_with(items, revision)) is not None:
            self.changed = changed
            raise Changed
        self.revision = revision
        self.ranges = {}
        return items

    @override
    def _confirm(self) -> None:
        if not self._needs_node:
            super()._confirm()
        else:
            self._confirm_at_node()

    @override
    def _confirm_range(self, keys: KeyRange, revision: int | None) -> None:
        if not self._needs_node:
            super()._confirm_range(keys, revision)
            return
        fits_earlier_reads = self._is_current() and (revision == self.revision or self._had_range(keys))
        if not fits_earlier_reads:
            self._confirm_at_node()

    def _had_range(self, keys: KeyRange) -> bool:
        """Ask the node whether a range that was just read was the same at `revision`. No other read is sent."""
        if not is_storable(keys):
            return False
        answer = self._keyspace.ask(Find([], Expected([], self.revision, [(keys, *self.ranges[keys])])))
        return answer.changed is None

    def _confirm_at_node(self) -> Answer:
        """Have the node check the reads so far, and return its answer. Raises `Changed` if they are outdated."""
        if not self.stale():
            answer = self._find_and_check([])
            if not self.stale():
                return answer
        raise Changed

    def _find_and_check(self, keys: list[bytes]) -> Answer:
        """Ask the node for these encoded keys, and have it check the reads so far."""
        answer = self._keyspace.ask(Find(keys, self._expected() if self.has_read else None))
        self._record_check(answer)
        return answer

    def _record_check(self, answer: Answer) -> None:
        """Record whether the earlier reads were still valid at the revision of an answer."""
        if answer.changed is None:
            self.revision = answer.revision
        else:
            self._outdated = [*map(decode_key, answer.changed)]

    def _expected(self) -> Expected:
        """Describe the transaction's reads for the node to check. If a range can't be sent, the whole dict counts."""
        if self.whole or not all(map(is_storable, self.ranges)):
            return Expected(self.checks, self.revision)
        return Expected(self.checks, None, [(keys, *seen) for keys, seen in self.ranges.items()])
