"""`Watch`: an asynchronous iterator over the changes to a dict."""

from __future__ import annotations

import asyncio
from typing import Any, Self

from typing_extensions import override

from replidict.aio.calls import AsyncInternals
from replidict.api.internals import K, V
from replidict.api.watch import Change, ChangeReader, Given, OpenIterator, OpenWatch, Reader
from replidict.errors import ClosedError
from replidict.node.arguments import seconds_of
from replidict.threads import Call

AT_ONCE = 32
"""`next` yields to the event loop once in this many calls, so that other tasks can run even if there is always
something to read."""


class WaitingIterator(OpenIterator[Given]):
    """The base class of `Watch` and `Following`. An instance is closed when it is garbage-collected."""

    def __init__(self, d: AsyncInternals[Any, Any]) -> None:
        super().__init__(d)
        self._bell, self._given = d._calls.bell(), 0

    async def _next(self, timeout: float | None) -> Given | None:
        """Wait up to `timeout` seconds for something to read. Returns None after a timeout."""
        clock = self._node.clock
        deadline = None if timeout is None else clock() + seconds_of(timeout, "timeout")
        waited = False
        self._given += 1
        if self._given % AT_ONCE == 0:
            await asyncio.sleep(0)
        while True:
            found = self._reader.take()
            if found is not None or waited:
                return found
            waited = not await self._wait(None if deadline is None else max(deadline - clock(), 0.0))

    async def _wait(self, seconds: float | None) -> bool:
        """Wait until there may be something to read. Returns False if that takes longer than `seconds`."""
        return await self._bell.wait(seconds)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Given:
        try:
            found = await self._next(None)
        except ClosedError:
            if self._reader.cursor.closed and not self._reader.cursor.inherited:
                raise StopAsyncIteration from None
            raise
        assert found is not None, "without a timeout, `_next` waits until there is something to read"
        return found

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    def __del__(self) -> None:
        reader: Reader[Given] | None = getattr(self, "_reader", None)  # missing if `__init__` raised
        if reader is not None:
            reader.cursor.close()


class Watch(OpenWatch[K, V], WaitingIterator[Change[K, V]]):
    """An asynchronous iterator over the changes to a dict, returned by `AsyncDict.watch`.

    Only one task at a time may use a watch, but `close` is thread-safe. A watch is closed when it is garbage-collected.
    """

    def __init__(
        self, d: AsyncInternals[K, V], key: Any, prefix: str | None, after: int | None, snapshot: bool, resync: bool
    ) -> None:
        super().__init__(d)
        self._looking: Call[None] | None = None
        self._reader = ChangeReader(d, key, prefix, after, snapshot, resync, self._bell.ring)
        if self._reader.wants_state:
            self._start_snapshot()

    async def next(self, timeout: float | None = None) -> Change[K, V] | None:
        """Wait for the next change. If the call is cancelled, no change is lost: the next call returns it.

        Args:
            timeout: Seconds to wait, or None for no limit. With 0, the call does not wait.

        Returns:
            The `Change`, or None if none arrived in time. If the result is None, the watch's `revision` advances to the
            revision of this node's copy.

        Raises:
            HistoryLost: The next change is no longer in this node's memory. Not raised with `resync=True`.
            ClosedError: The watch or the dict is closed.
            StorageError: The node has stopped.
            DecodingError: This machine can't decode a value; the next call tries the same change again.
        """
        return await self._next(timeout)

    @override
    async def _wait(self, seconds: float | None) -> bool:
        if not self._reader.wants_state:
            return await super()._wait(seconds)
        looking = self._looking or self._start_snapshot()  # a cancelled call may have left one pending
        # Once the copy is readable, the node's thread answers promptly, so ignore the timeout.
        if not looking.done() and not await super()._wait(None if self._node.copied else seconds):
            return False
        if looking.done():
            self._looking = None
            looking.result()
        return True

    def _start_snapshot(self) -> Call[None]:
        self._looking = self._node.call(self._reader.look, self._bell.ring, reads=True)
        return self._looking
