"""What `replidict.contrib` needs from a dict beyond its public methods: reads of several keys with their ttls, which
take one request if the keys are not copied."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

from replidict.api.core import DictCore
from replidict.api.replicated_dict import ReplicatedDict
from replidict.api.views import seconds_until
from replidict.copy.queries import Find, Pairs, Query, pack_text
from replidict.copy.waiting import Steps, Waiter
from replidict.errors import ClosedError, EncodingError
from replidict.machine.access.rights import Touch
from replidict.machine.access.rights import outermost as outermost
from replidict.machine.access.rights import redacted as redacted
from replidict.machine.outcomes import Item
from replidict.operations.answers import asking
from replidict.operations.arguments import prefixes_to_copy as prefixes_to_copy
from replidict.operations.arguments import seconds_of as seconds_of

REQUEST_BYTES = 512 * 1024
"""A lookup is split into several requests if its keys are larger than this."""


@dataclass(slots=True)
class Stored:
    """A key that was found."""

    revision: int
    ttl: float | None
    expires: float | None
    """When the key expires, in seconds on the cluster's clock. Unlike `ttl`, this can be compared between reads."""
    value: Callable[[], Any]
    """Decodes the value."""


Found: TypeAlias = dict[str, Stored]

_Located: TypeAlias = tuple[str, Item, int | None]
"""A key, its item, and when it expires on the cluster's clock."""


@dataclass(slots=True)
class Lookup:
    """A read for a thread or a coroutine. `linearizable` and `timeout` are as for `ReplicatedDict.get`."""

    d: ReplicatedDict[str, Any]
    linearizable: bool
    timeout: float | None

    def keys(self, keys: Sequence[str]) -> Found:
        """Return those of the keys that exist. From a copy, they are read in the given order."""
        return self.d._core.run(self._finding, keys)

    async def akeys(self, keys: Sequence[str]) -> Found:
        """`keys` for a coroutine."""
        return await self.d.aio._driver.run(self._finding, keys)

    def under(self, prefix: str) -> Found:
        """Return the keys with a prefix, in insertion order. Their values are not available."""
        return self.d._core.run(self._listing, prefix)

    async def aunder(self, prefix: str) -> Found:
        """`under` for a coroutine."""
        return await self.d.aio._driver.run(self._listing, prefix)

    def to_clear(self, prefix: str, own: str | None = None) -> list[str]:
        """Return the keys with a prefix that this process may remove. Raises `AccessDenied` unless it may remove all
        keys with the prefix `own`: a listing would silently leave out those that a token may not read."""
        return self.d._core.run(self._clearing, prefix, own)

    async def ato_clear(self, prefix: str, own: str | None = None) -> list[str]:
        """`to_clear` for a coroutine."""
        return await self.d.aio._driver.run(self._clearing, prefix, own)

    def _clearing(self, waiter: Waiter, prefix: str, own: str | None) -> Steps[list[str]]:
        core = self.d._core
        yield from waiter.until_readable(core.seconds(self.timeout))
        access, full = core.copy.access, core.keyspace.full_prefix
        if own is not None:
            core.copy.check_access(Touch("prefix", full(own)))
        if access is not None and not access.visible(full(prefix)):
            return []
        found = yield from self._listing(waiter, prefix)
        return [key for key in found if access is None or access.allows(Touch("key", full(key)))]

    def _finding(self, waiter: Waiter, keys: Sequence[str]) -> Steps[Found]:
        core = self.d._core
        keyspace = core.keyspace
        yield from waiter.until_readable(core.seconds(self.timeout))  # only then is it known what a token may read
        if not all(core.copy.copies(keyspace.full_key(key)) for key in keys):
            return (yield from self._asking(waiter, map(Find, _in_parts([*map(keyspace.encode, keys)]))))
        yield from self._catching_up(waiter)
        located = [(key, *keyspace.with_deadline(key)) for key in keys]
        return _found(core, [(key, item, deadline) for key, item, deadline in located if item is not None])

    def _listing(self, waiter: Waiter, prefix: str) -> Steps[Found]:
        core = self.d._core
        yield from waiter.until_readable(core.seconds(self.timeout))
        if not core.keyspace.lists(full_prefix := core.keyspace.full_prefix(prefix)):
            return (yield from self._asking(waiter, [Pairs(pack_text(full_prefix), values=False)]))
        yield from self._catching_up(waiter)
        return _found(core, core.keyspace.pairs_with_deadlines(prefix, None, None, False))

    def _catching_up(self, waiter: Waiter) -> Steps[None]:
        if (wait := self.d._core.wait_before_read(self.linearizable, None, self.timeout)) is not None:
            yield from wait(waiter)

    def _asking(self, waiter: Waiter, queries: Iterable[Query]) -> Steps[Found]:
        core = self.d._core
        located: list[_Located] = []
        for query in queries:
            answer = yield from asking(waiter, query, core.seconds(self.timeout), self.linearizable)
            located += [(core.keyspace.decode(row.key), row, row.deadline) for row in answer.rows]
        return _found(core, located)


def _in_parts(keys: list[bytes]) -> Iterator[list[bytes]]:
    start = size = 0
    for end, key in enumerate(keys, 1):
        size += len(key)
        if size >= REQUEST_BYTES or end == len(keys):
            yield keys[start:end]
            start, size = end, 0


def _found(core: DictCore[str, Any], located: list[_Located]) -> Found:
    return {
        key: Stored(
            item.revision,
            None if deadline is None else seconds_until(deadline, core.copy),
            None if deadline is None else deadline / 1000,
            partial(core.codec.decode, key, item.value),
        )
        for key, item, deadline in sorted(located, key=lambda each: each[1].position)
    }


def fits(d: ReplicatedDict[str, Any], key: str) -> bool:
    """Whether a key is short enough for the dict. Never blocks."""
    try:
        d._core.keyspace.encode(key)
    except EncodingError:
        return False
    return True


def copies_everything(d: ReplicatedDict[Any, Any]) -> bool:
    """Whether all plain reads of the dict are answered from memory."""
    return d._core.copy.prefixes is None


def has_failed(d: ReplicatedDict[Any, Any]) -> bool:
    """Whether an error has stopped the dict. Unlike `on_stop`, this knows it as soon as a call raises that error."""
    return (failure := d._core.copy.failure) is not None and type(failure) is not ClosedError


def with_timeout(d: ReplicatedDict[str, Any], timeout: float) -> ReplicatedDict[str, Any]:
    """Return a view of a dict that has another default timeout."""
    keyspace = d._core.keyspace
    asks = keyspace.asking_with(
        lambda query, seconds=None: keyspace.ask(query, timeout if seconds is None else seconds)
    )
    core = d._core.view(asks, d._core.codec)
    core.timeout = timeout
    view: ReplicatedDict[str, Any] = ReplicatedDict.__new__(ReplicatedDict)
    view._use(core)
    return view
