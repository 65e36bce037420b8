"""Reads of several keys with their ttls, in one request if the keys are not copied."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from replidict.api.core import DictCore
from replidict.api.replicated_dict import ReplicatedDict
from replidict.api.views import seconds_until
from replidict.calls.answers import ask_query
from replidict.fsm.access.rights import Touch
from replidict.fsm.outcomes import Item
from replidict.local_copy.waiting import Steps, Waiter
from replidict.messages.queries import Find, Pairs, Query, pack_text
from replidict.runtime.long_work import in_parts

REQUEST_BYTES = 512 * 1024
"""A lookup is split into several requests if its keys are larger than this."""


@dataclass(slots=True)
class Stored:
    """A key that was found."""

    revision: int
    position: int
    """The key's place in the insertion order. It changes only if the key is removed and stored again."""
    ttl: float | None
    expires: float | None
    """When the key expires, in seconds on the cluster's clock. Unlike `ttl`, this can be compared between reads."""
    wall_ms: int
    """The Unix time at which the key's ttl also ends, or 0 if it has no such time."""
    value: Callable[[], Any]
    """Decodes the value."""


type Found = dict[str, Stored]

type _Located = tuple[str, Item, int | None, int]
"""A key, its item, and when it expires on the cluster's clock and by the wall clock."""


@dataclass(slots=True)
class Lookup:
    """A read for a thread or a coroutine. `linearizable` and `timeout` are as for `ReplicatedDict.get`."""

    d: ReplicatedDict[str, Any]
    linearizable: bool
    timeout: float | None

    def keys(self, keys: Sequence[str]) -> Found:
        """Return those of the keys that exist. From a copy, they are read in the given order."""
        return self.d._core.run(self._find, keys)[1]

    def keys_with_revision(self, keys: Sequence[str]) -> tuple[int, Found]:
        """Like `keys`, but also return a revision that the dict had reached when the first key was read. A watch after
        it misses no change. If the lookup is linearizable, it repeats no write that had completed before this call."""
        return self.d._core.run(self._find, keys)

    async def akeys(self, keys: Sequence[str]) -> Found:
        """`keys` for a coroutine."""
        return (await self.d.aio._driver.run(self._find, keys))[1]

    def under(self, prefix: str) -> Found:
        """Return the keys with a prefix, in insertion order. Their values are not available."""
        return self.d._core.run(self._list, prefix)

    async def aunder(self, prefix: str) -> Found:
        """`under` for a coroutine."""
        return await self.d.aio._driver.run(self._list, prefix)

    def to_clear(self, prefix: str, own: str | None = None) -> list[str]:
        """Return the keys with `prefix` that this process may remove.

        Raises `AccessDenied` unless it may remove all keys with the prefix `own`. Without this check, keys that the
        token may not read would silently be left behind.
        """
        return self.d._core.run(self._list_removable, prefix, own)

    async def ato_clear(self, prefix: str, own: str | None = None) -> list[str]:
        """`to_clear` for a coroutine."""
        return await self.d.aio._driver.run(self._list_removable, prefix, own)

    def _list_removable(self, waiter: Waiter, prefix: str, required_prefix: str | None) -> Steps[list[str]]:
        """Return the keys with `prefix` that this process's token may remove. Raises `AccessDenied` unless it may
        remove all keys with `required_prefix`."""
        core = self.d._core
        yield from waiter.until_readable(core.seconds(self.timeout))
        access = core.copy.access  # None without a token
        to_full_key = core.keyspace.full_prefix
        if required_prefix is not None:
            core.copy.check_access(Touch("prefix", to_full_key(required_prefix)))
        if access is not None and not access.visible(to_full_key(prefix)):
            return []
        keys = yield from self._list(waiter, prefix)
        return [key for key in keys if access is None or access.allows(Touch("key", to_full_key(key)))]

    def _find(self, waiter: Waiter, keys: Sequence[str]) -> Steps[tuple[int, Found]]:
        """The steps of `keys_with_revision`. They read this process's copy if that covers all keys, or else ask."""
        core = self.d._core
        keyspace = core.keyspace
        if not core.copy.is_readable:  # it is not known yet what a token may read
            yield from waiter.before_read(core.seconds(self.timeout), self.linearizable)
        full_keys = map(keyspace.full_key, keys)
        if not all(map(core.copy.copies, full_keys)):
            encoded = [keyspace.encode(key) for key in keys]
            return (yield from self._ask(waiter, map(Find, in_parts(encoded, len, REQUEST_BYTES))))
        yield from self._catch_up(waiter)
        revision = core.copy.shown_revision
        located = [_locate(core, key) for key in keys]
        return revision, _lookup_result(core, [each for each in located if each is not None])

    def _list(self, waiter: Waiter, prefix: str) -> Steps[Found]:
        """List the keys with a prefix from this process's copy if possible, or else from the node, without values."""
        core = self.d._core
        yield from waiter.until_readable(core.seconds(self.timeout))
        full_prefix = core.keyspace.full_prefix(prefix)
        if not core.keyspace.lists(full_prefix):
            _, found = yield from self._ask(waiter, [Pairs(pack_text(full_prefix), values=False)])
            return found
        yield from self._catch_up(waiter)
        pairs = core.keyspace.pairs_with_deadlines(prefix, after=None, limit=None, reverse=False)
        located = [(key, item, deadline, core.copy.wall_deadline_of(item)) for key, item, deadline in pairs]
        return _lookup_result(core, located)

    def _catch_up(self, waiter: Waiter) -> Steps[None]:
        if (wait := self.d._core.wait_before_read(self.linearizable, None, self.timeout)) is not None:
            yield from wait(waiter)

    def _ask(self, waiter: Waiter, queries: Iterable[Query]) -> Steps[tuple[int, Found]]:
        """Send one or more queries. Returns the revision of the first answer, and the keys of all."""
        core = self.d._core
        revisions = []
        located: list[_Located] = []
        for query in queries:
            answer = yield from ask_query(waiter, query, core.seconds(self.timeout), self.linearizable)
            revisions.append(answer.revision)
            located += [(core.keyspace.decode(row.key), row, row.deadline, row.wall_ms) for row in answer.rows]
        return revisions[0], _lookup_result(core, located)


def _locate(core: DictCore[str, Any], key: str) -> _Located | None:
    """Read a copied key with its deadlines. If the key is written between those reads, start again. Otherwise an old
    value could be returned with a new deadline."""
    item, _ = core.keyspace.with_deadline(key)
    while item is not None:
        wall_ms = core.copy.wall_deadline_of(item)
        latest_item, deadline = core.keyspace.with_deadline(key)
        if latest_item is item:
            return key, item, deadline, wall_ms
        item = latest_item
    return None


def _lookup_result(core: DictCore[str, Any], located: list[_Located]) -> Found:
    """Return the result of a lookup, in the dict's insertion order."""
    return {
        key: Stored(
            item.revision,
            item.position,
            None if deadline is None else seconds_until(deadline, core.copy),
            None if deadline is None else deadline / 1000,
            wall_ms,
            partial(core.codec.decode, key, item.value),
        )
        for key, item, deadline, wall_ms in sorted(located, key=lambda each: each[1].position)
    }
