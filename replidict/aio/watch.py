"""`Watch`: an asynchronous iterator over the changes to a dict."""

import asyncio
from collections.abc import Callable, Hashable
from typing import Any, Self, override

from replidict.aio.waiting import Driver, TaskWaiter
from replidict.api.watch import BaseIterator, BaseWatch, Change, ChangeReader, Reader
from replidict.errors import ClosedError
from replidict.options import Seconds
from replidict.runtime.cleanup import closed_on_error

AT_ONCE = 32
"""`next` yields to the event loop once in this many calls, so that other tasks can run even if there is always
something to read."""


class WaitingIterator[Given](BaseIterator[Given]):
    """The base class of `Watch` and `Following`. An instance is closed when it is garbage-collected."""

    _waiter: TaskWaiter

    def __init__(self, driver: Driver) -> None:
        super().__init__(driver.core, driver.waiter())
        self._calls = 0

    async def _start(self) -> None:
        """Wait for what the constructor could not wait for."""

    async def _next(self, timeout: Seconds | None) -> Given | None:
        """Wait up to `timeout` seconds for something to read. Returns None after a timeout."""
        await self._start()
        self._calls += 1
        if self._calls % AT_ONCE == 0:
            await asyncio.sleep(0)
        return await self._waiter.run(self._read(timeout))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Given:
        try:
            item = await self._next(None)
        except ClosedError:
            if self._reader.cursor.closed and not self._reader.cursor.inherited:  # closed by a call, not by a fork
                raise StopAsyncIteration from None
            raise
        assert item is not None, "without a timeout, `_next` waits until there is something to read"
        return item

    async def __aenter__(self) -> Self:
        with closed_on_error(self):
            await self._start()
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    def __del__(self) -> None:
        reader: Reader[Given] | None = getattr(self, "_reader", None)  # missing if `__init__` raised
        if reader is not None:
            reader.close()


class Watch[K: Hashable = Any, V = Any](BaseWatch[K, V], WaitingIterator[Change[K, V]]):
    """An asynchronous iterator over the changes to a dict, returned by `AsyncDict.watch`.

    Only one task at a time may use a watch, but `close` is thread-safe. A watch is closed when it is garbage-collected.
    """

    def __init__(
        self, driver: Driver, key: Any, prefix: str | None, after: int | None, snapshot: bool, resync: bool
    ) -> None:
        super().__init__(driver)
        self._reader = ChangeReader(driver.core, key, prefix, after, snapshot, resync, self._waiter.wake)
        self._needs_start = after is None and self._reader.needs_start
        if self._needs_start and not snapshot:  # `_start` says why it must come before the event loop runs
            asyncio.get_running_loop().call_soon(self._skip_start)
        elif not self._needs_start and self._reader.needs_snapshot:  # otherwise `_start` requests it
            self._reader.request_snapshot()

    def _skip_start(self) -> None:
        self._needs_start = False

    @override
    async def _start(self) -> None:
        """Wait until the node of a partial copy has registered this watch, which the constructor can't wait for.

        That may move the start of the watch forward. So without a snapshot, it is skipped if the event loop has run
        since the constructor: the program may have made changes meanwhile, and must get those too.
        """
        if self._needs_start:
            self._needs_start = False
            await self._waiter.run(self._reader.start_now(self._waiter))
            if self._reader.needs_snapshot:
                self._reader.request_snapshot()

    async def next(self, timeout: Seconds | None = None) -> Change[K, V] | None:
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
            DecodingError: This machine can't decode a value; the next call tries the same change again. For
                `resync=True` and for `previous`, see `replidict.Watch.next`.
        """
        return await self._next(timeout)


def limit_to(watch: Watch[str, Any], wanted: Callable[[Hashable], bool]) -> None:
    """Make a new watch leave out the full keys that are not wanted, without decoding their values."""
    watch._reader.limit_to(wanted)
