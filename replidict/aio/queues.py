"""`Stream` and `Queue` for asyncio."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, Generic, Protocol, Self, overload

from replidict.aio.calls import Taking
from replidict.aio.waiting import Driver
from replidict.aio.watch import WaitingIterator
from replidict.api.core import HasCore, V
from replidict.api.locks import Held
from replidict.api.queues import BaseJob, BaseQueue
from replidict.api.streams import BaseStream, Entry, EntryReader, after_of
from replidict.api.transaction import Transaction


class HasDriver(HasCore[V], Protocol[V]):
    """An `AsyncDict`, or an object that belongs to one."""

    _driver: Driver


# -- streams ----------------------------------------------------------------------------------------------------------


class Stream(BaseStream[V]):
    """A stream. Like `replidict.Stream`, but `append` is a coroutine and `follow` returns an asynchronous iterator."""

    def __init__(self, d: HasDriver[V], prefix: str, keep: int | None) -> None:
        super().__init__(d, prefix, keep)
        self._driver = d._driver

    async def append(self, value: V, *, timeout: float | None = None) -> int:
        """Append a value, and return its number. See `replidict.Stream.append`."""
        return await self._driver.run(self._append, value, timeout)

    def follow(self, after: int | None = None) -> Following[V]:
        """Return an asynchronous iterator that yields each entry once, in order. See `replidict.Stream.follow`.

        Example:
            >>> audit = a.stream("audit/")
            >>> await audit.append("created")
            1
            >>> async with audit.follow(after=0) as entries:
            ...     async for entry in entries:
            ...         print(entry)
            ...         break
            Entry(number=1, value='created')
        """
        return Following(self, self._prefix, after_of(after))


class Following(WaitingIterator[Entry[V]], Generic[V]):
    """An asynchronous iterator over the entries of a stream, as returned by `Stream.follow`.

    Only one task at a time may use it, but `close` is thread-safe.
    """

    _instead = "open the directory there with share=True, and call follow(after=...) with the last number"

    def __init__(self, d: HasDriver[V], prefix: str, after: int | None) -> None:
        super().__init__(d._driver)
        self._reader = EntryReader(d._core, prefix, after, self._waiter.wake)

    async def next(self, timeout: float | None = None) -> Entry[V] | None:
        """Wait for the next entry. If the call is cancelled, no entry is lost. See `replidict.Following.next`."""
        return await self._next(timeout)


# -- queues -----------------------------------------------------------------------------------------------------------


class Job(BaseJob[V]):
    """A job. Like `replidict.Job`, but `done` and `give_back` must be awaited, except for `done(t)`."""

    def __init__(self, driver: Driver, held: Held) -> None:
        super().__init__(driver.core, held)
        self._driver = driver

    @overload
    def done(self) -> Coroutine[Any, Any, None]: ...
    @overload
    def done(self, t: Transaction[Any, Any]) -> None: ...
    def done(self, t: Transaction[Any, Any] | None = None) -> Coroutine[Any, Any, None] | None:
        """Remove the job: `await job.done()`, or `job.done(t)` with a transaction. See `replidict.Job.done`."""
        if t is None:
            return self._done()
        self._finish_with(t)
        return None

    async def _done(self) -> None:
        await self._driver.run(self._finish)

    async def give_back(self, delay: float = 0.0) -> None:
        """Give the job back, so that any worker can take it. See `replidict.Job.give_back`."""
        await self._driver.run(self._give_back, delay)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *exception: object) -> None:
        if self._leave(kind is not None):
            try:
                await self.done()
            except BaseException:
                self._leave(failed=True)  # otherwise this worker would keep holding the job
                raise


class Queue(BaseQueue[V]):
    """A queue of jobs. Like `replidict.Queue`, but `put` and `get` must be awaited.

    Example:
        >>> jobs = a.queue("mails/")
        >>> await jobs.put("newsletter")
        1
        >>> async with jobs.get(timeout=5) as job:
        ...     print(job.value)
        newsletter
    """

    def __init__(self, d: HasDriver[V], prefix: str, ttl: float) -> None:
        super().__init__(d, prefix, ttl)
        self._driver = d._driver

    async def put(self, value: V, *, priority: int = 0, delay: float = 0.0, timeout: float | None = None) -> int:
        """Add a job, and return its number. See `replidict.Queue.put`."""
        return await self._driver.run(self._put, value, priority, delay, timeout)

    def get(self, block: bool = True, timeout: float | None = None) -> Taking[Job[V]]:
        """Take the first free job: `job = await jobs.get()`, or `async with jobs.get() as job`.

        If the call is cancelled after it has taken a job, the job is given back, as it is when an `async with` block
        raises an error. See `replidict.Queue.get` for arguments and errors.
        """
        return Taking(lambda: self._get(block, timeout))

    async def _get(self, block: bool, timeout: float | None) -> Job[V]:
        return Job(self._driver, await self._driver.run(self._take, block, timeout))
