"""`Stream` and `Queue` for asyncio, and the `AsyncDict` methods that create them."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, Generic, Self, overload

from replidict.aio.calls import AsyncInternals, Taking
from replidict.aio.locks import obtain
from replidict.aio.watch import WaitingIterator
from replidict.api.internals import V
from replidict.api.queues import FINISHED, GIVEN_BACK, OpenQueue, TakenJob, nothing_taken, wait_arguments
from replidict.api.streams import Entry, EntryReader, OpenStream, adopting, after_of
from replidict.api.transaction import Transaction
from replidict.errors import NotCommitted
from replidict.machine import commands as cmd

# -- streams ----------------------------------------------------------------------------------------------------------


class Stream(OpenStream[V]):
    """A stream. Like `replidict.Stream`, but `append` is a coroutine and `follow` returns an asynchronous iterator."""

    _dict: AsyncInternals[Any, V]

    async def append(self, value: V, *, timeout: float | None = None) -> int:
        """Append a value, and return its number. See `replidict.Stream.append`."""
        seconds = self._dict._seconds(timeout)
        await self._dict._calls.copied(seconds)
        return await self._dict._calls.make(self._appending(value, seconds))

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
        return Following(self._dict, self._prefix, after_of(after))


class Following(WaitingIterator[Entry[V]], Generic[V]):
    """An asynchronous iterator over the entries of a stream, as returned by `Stream.follow`.

    Only one task at a time may use it, but `close` is thread-safe.
    """

    _instead = "open the directory there with share=True, and call follow(after=...) with the last number"

    def __init__(self, d: AsyncInternals[Any, V], prefix: str, after: int | None) -> None:
        super().__init__(d)
        self._reader = EntryReader(d, prefix, after, self._bell.ring)

    async def next(self, timeout: float | None = None) -> Entry[V] | None:
        """Wait for the next entry. If the call is cancelled, no entry is lost. See `replidict.Following.next`."""
        return await self._next(timeout)


# -- queues -----------------------------------------------------------------------------------------------------------


class Job(TakenJob[V]):
    """A job. Like `replidict.Job`, but `done` and `give_back` must be awaited, except for `done(t)`."""

    _dict: AsyncInternals[Any, V]

    @overload
    def done(self) -> Coroutine[Any, Any, None]: ...
    @overload
    def done(self, t: Transaction[Any, Any]) -> None: ...
    def done(self, t: Transaction[Any, Any] | None = None) -> Coroutine[Any, Any, None] | None:
        """Remove the job: `await job.done()`, or `job.done(t)` with a transaction. See `replidict.Job.done`."""
        if t is None:
            return self._end(cmd.FinishJob(self._job.item.key, self._request.number), FINISHED)
        self._finish_with(t)
        return None

    async def give_back(self, delay: float = 0.0) -> None:
        """Give the job back, so that any worker can take it. See `replidict.Job.give_back`."""
        await self._end(self._giving_back(delay), GIVEN_BACK)

    async def _end(self, operation: cmd.Operation, how: str) -> None:
        if (sent := self._before_ending(how)) is not None:
            try:
                result = await self._dict._calls.write(operation, 64, self._dict._timeout)
            except NotCommitted as error:
                self._after_ending(how, sent, error)
            else:
                self._after_ending(how, sent, result)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *exception: object) -> None:
        if self._leave(kind is not None):
            try:
                await self.done()
            except BaseException:
                self._leave(failed=True)  # otherwise this worker would keep holding the job
                raise


class Queue(OpenQueue[V]):
    """A queue of jobs. Like `replidict.Queue`, but `put` and `get` must be awaited.

    Example:
        >>> jobs = a.queue("mails/")
        >>> await jobs.put("newsletter")
        1
        >>> async with jobs.get(timeout=5) as job:
        ...     print(job.value)
        newsletter
    """

    _dict: AsyncInternals[Any, V]

    async def put(self, value: V, *, priority: int = 0, delay: float = 0.0, timeout: float | None = None) -> int:
        """Add a job, and return its number. See `replidict.Queue.put`."""
        seconds = self._dict._seconds(timeout)
        await self._dict._calls.copied(seconds)
        return await self._dict._calls.make(self._putting(value, priority, delay, seconds))

    def get(self, block: bool = True, timeout: float | None = None) -> Taking[Job[V]]:
        """Take the first free job: `job = await jobs.get()`, or `async with jobs.get() as job`.

        If the call is cancelled after it has taken a job, the job is given back, as it is when an `async with` block
        raises an error. See `replidict.Queue.get` for arguments and errors.
        """
        return Taking(lambda: self._take(block, timeout))

    async def _take(self, block: bool, timeout: float | None) -> Job[V]:
        calls = self._dict._calls
        wait, seconds = wait_arguments(block, timeout, calls.timeout)
        node = await calls.copied()
        within = calls.timeout if seconds is None else min(seconds + 1.0, calls.timeout)
        await calls.make(adopting(node, self._prefix, True, within))
        held = await obtain(node, calls.dict, calls.bell(), self._wanted, seconds, wait=wait)
        if held is None:
            raise nothing_taken(node, self._prefix, seconds)
        return Job(self._dict, held)
