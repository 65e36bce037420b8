"""`Stream` and `Queue` for asyncio."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from datetime import datetime
from functools import partial
from typing import Any, Protocol, Self, overload, override

from replidict.aio.calls import Taking
from replidict.aio.schedules import Schedule
from replidict.aio.waiting import Driver
from replidict.aio.watch import WaitingIterator
from replidict.aio.workers import Worker
from replidict.api.core import DictCore, HasCore
from replidict.api.jobs import BaseJob
from replidict.api.locks import Held
from replidict.api.queues import BaseQueue
from replidict.api.scheduling.due_times import DueTimes, Zone
from replidict.api.streams import BaseStream, Entry, EntryReader, RemoteEntryReader, after_of, entry_reader
from replidict.api.transaction import Transaction
from replidict.api.workers import GRACE, BeforeDone
from replidict.calls.answers import ask_query
from replidict.local_copy.leases import do_nothing
from replidict.local_copy.waiting import Steps, Waiter
from replidict.local_copy.watch_history import Cursor, Interest
from replidict.messages.queries import ReadEntries
from replidict.options import Seconds


class HasDriver[V = Any](HasCore[V], Protocol):
    """An `AsyncDict`, or an object that belongs to one."""

    _driver: Driver


# -- streams ----------------------------------------------------------------------------------------------------------


class Stream[V = Any](BaseStream[V]):
    """A stream. Like `replidict.Stream`, but `append` and `destroy` must be awaited, except for `append(value, t)`,
    and `follow` returns an asynchronous iterator."""

    def __init__(self, d: HasDriver[V], prefix: str, keep: int | None) -> None:
        super().__init__(d, prefix, keep)
        self._driver = d._driver

    @overload
    def append(self, value: V, t: None = None, *, timeout: Seconds | None = None) -> Coroutine[Any, Any, int]: ...
    @overload
    def append(self, value: V, t: Transaction[Any, Any]) -> None: ...
    def append(
        self, value: V, t: Transaction[Any, Any] | None = None, *, timeout: Seconds | None = None
    ) -> Coroutine[Any, Any, int] | None:
        """Append a value: `await stream.append(value)`, or `stream.append(value, t)` with a transaction.

        See `replidict.Stream.append`.
        """
        if t is not None:
            self._append_with(t, value, timeout)
            return None
        return self._append_now(value, timeout)

    async def _append_now(self, value: V, timeout: Seconds | None) -> int:
        return await self._driver.run(self._append, value, timeout)

    async def destroy(self, *, timeout: Seconds | None = None) -> None:
        """Remove the stream with all its entries. See `replidict.Stream.destroy`."""
        await self._driver.run(self._destroy, timeout)

    def follow(self, after: int | None = None) -> Following[V]:
        """Return an asynchronous iterator that yields each entry once, in order. See `replidict.Stream.follow`.

        With `copy=` or a token, use the follower at once in `async with` or `async for`, which wait for the node.
        Otherwise, so that it misses nothing, it may also yield entries from about a second before the call.

        The same goes for a dict whose copy is not ready yet, where it may yield all entries since the dict was opened.
        The follower's first `await` then waits for the copy, for up to the dict's timeout.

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


class _Placeholder[V = Any](EntryReader[V]):
    """Stands in for a follower's reader until the copy can be read. It can only be closed."""

    @override
    def _begin(self, after: int | None) -> None:
        self.position = after or 0
        history = self._copy.history
        self.cursor = Cursor(history, Interest(prefix=self.prefix), self._wake, history.newest)
        self._copy.call(do_nothing)  # an attached process connects at its first call


class Following[V = Any](WaitingIterator[Entry[V]]):
    """An asynchronous iterator over the entries of a stream, as returned by `Stream.follow`.

    Only one task at a time may use it, but `close` is thread-safe.
    """

    _instead = "open the directory there with share=True, and call follow(after=...) with the last number"

    def __init__(self, d: HasDriver[V], prefix: str, after: int | None) -> None:
        """See `Stream.follow`. This must not block, so `_start` does whatever needs a wait."""
        super().__init__(d._driver)
        self._prefix = prefix
        self._after = after
        if self._copy.is_readable:
            self._reader = entry_reader(d._core, prefix, after, self._waiter.wake)
        else:
            self._reader = _Placeholder(d._core, prefix, after, self._waiter.wake)
        self._may_start_at_newest = after is None  # whether it may skip all entries that the node has at its start
        self._is_entered = False  # whether `async with` or `async for` has begun
        if isinstance(self._reader, RemoteEntryReader | _Placeholder):
            # Once the event loop has run, the program may have appended entries: see `_start`.
            asyncio.get_running_loop().call_soon(setattr, self, "_may_start_at_newest", False)

    @override
    def __aiter__(self) -> Self:
        self._is_entered = True
        return self

    @override
    async def __aenter__(self) -> Self:
        self._is_entered = True
        return await super().__aenter__()

    @override
    async def _start(self) -> None:
        """Finish opening the follower.

        It begins at the node's newest entry only if the program has entered it right after `follow`. Otherwise the
        program may have appended entries in between, and must get those too.
        """
        is_from_now = self._may_start_at_newest and self._is_entered
        self._may_start_at_newest = False
        if isinstance(self._reader, _Placeholder):
            await self._waiter.run(self._replace_placeholder(is_from_now))
        if is_from_now and isinstance(self._reader, RemoteEntryReader):
            await self._waiter.run(self._reader.start_now())

    def _replace_placeholder(self, is_from_now: bool) -> Steps[None]:
        """Wait until the copy can be read, and create the real reader.

        Without `after`, the reader begins at the newest entry if `is_from_now` is set. Otherwise it begins at the first
        revision that this process saw, because the program may have appended entries since.
        """
        placeholder = self._reader
        core = self._core
        if not isinstance(core, DictCore):  # the follower is closed
            return
        after = self._after
        yield from self._waiter.until_readable(core.timeout)
        if after is None and not is_from_now:
            query = ReadEntries(self._prefix, since=self._copy.first_revision)
            after = (yield from ask_query(self._waiter, query, core.timeout)).position
        self._reader = entry_reader(core, self._prefix, after, self._waiter.wake)
        if placeholder.cursor.closed:  # meanwhile, perhaps by another thread
            self.close()
        placeholder.close()

    async def next(self, timeout: Seconds | None = None) -> Entry[V] | None:
        """Wait for the next entry. If the call is cancelled, no entry is lost. See `replidict.Following.next`."""
        return await self._next(timeout)


# -- queues -----------------------------------------------------------------------------------------------------------


class Job[V = Any](BaseJob[V]):
    """A job. Like `replidict.Job`, but `done`, `give_back` and `fail` must be awaited, except for `done(t)`.

    `lost` is a `threading.Event`, so `lost.wait()` would block the event loop. Use `await job.wait_lost()` instead.

    If you forget to await `give_back` or `fail`, the end of the job's `async with` block carries the call out.
    """

    _unawaited_end: Callable[[Waiter], Steps[None]] | None = None
    """A call of `give_back` or `fail` that has not begun to run. The end of the block then runs it, instead of removing
    a job that the program wanted to keep."""

    def __init__(self, driver: Driver, held: Held, before_done: BeforeDone) -> None:
        super().__init__(driver.core, held, before_done)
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

    def give_back(self, delay: Seconds = 0.0, count: bool = True) -> Coroutine[Any, Any, None]:
        """Give the job back, so that any worker can take it. See `replidict.Job.give_back`."""
        steps = partial(self._give_back, delay=delay, count=count, error=self._current_error())
        self._unawaited_end = steps  # if the program forgets to await this call, `__aexit__` runs the steps
        return self._give_back_or_fail(steps)

    def fail(self, reason: str | BaseException) -> Coroutine[Any, Any, None]:
        """Mark the job as failed, without further attempts. See `replidict.Job.fail`."""
        steps = partial(self._fail, reason=reason)
        self._unawaited_end = steps  # if the program forgets to await this call, `__aexit__` runs the steps
        return self._give_back_or_fail(steps)

    async def _give_back_or_fail(self, steps: Callable[[Waiter], Steps[None]]) -> None:
        self._unawaited_end = None
        await self._driver.run(steps)

    async def wait_lost(self, timeout: Seconds | None = None) -> bool:
        """Wait until `lost` is set, without blocking the event loop. Returns whether it is set.

        A job that ends normally is never lost, so run this in a task, and cancel the task when the work is done.

        Args:
            timeout: Seconds to wait, or None for no limit.
        """
        return await self._driver.run(self._wait_lost, timeout)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None:
            await self._driver.run(self._give_back_after_error, error)
        elif self._leave_block(error=None):  # True unless the job has been ended, or is left to a transaction
            try:
                await (self.done() if self._unawaited_end is None else self._give_back_or_fail(self._unawaited_end))
            except BaseException as failure:
                self._fail_after_block(failure)
                raise


class Queue[V = Any](BaseQueue[V]):
    """A queue of jobs. Like `replidict.Queue`, but `put`, `get`, `retry`, `cancel` and `destroy` must be awaited,
    except for `put(value, t)` and `cancel(job, t)`.

    Example:
        >>> jobs = a.queue("mails/")
        >>> await jobs.put("newsletter")
        1
        >>> async with jobs.get(timeout=5) as job:
        ...     print(job.value)
        newsletter
    """

    def __init__(
        self,
        d: HasDriver[V],
        prefix: str,
        ttl: Seconds,
        max_attempts: int | None = None,
        time_limit: Seconds | None = None,
        backoff: Callable[[int], Seconds] | None = None,
    ) -> None:
        super().__init__(d, prefix, ttl, max_attempts, time_limit, backoff)
        self._driver = d._driver

    @overload
    def put(
        self,
        value: V,
        t: None = None,
        *,
        priority: int = 0,
        delay: Seconds = 0.0,
        unique: str | None = None,
        timeout: Seconds | None = None,
    ) -> Coroutine[Any, Any, int]: ...
    @overload
    def put(
        self, value: V, t: Transaction[Any, Any], *, priority: int = 0, delay: Seconds = 0.0, unique: str | None = None
    ) -> None: ...
    def put(
        self,
        value: V,
        t: Transaction[Any, Any] | None = None,
        *,
        priority: int = 0,
        delay: Seconds = 0.0,
        unique: str | None = None,
        timeout: Seconds | None = None,
    ) -> Coroutine[Any, Any, int] | None:
        """Add a job: `await jobs.put(value)`, or `jobs.put(value, t)` with a transaction.

        See `replidict.Queue.put`.
        """
        if t is not None:
            self._put_with(t, value, priority, delay, unique, timeout)
            return None
        return self._put_now(value, priority, delay, unique, timeout)

    async def _put_now(
        self, value: V, priority: int, delay: Seconds, unique: str | None, timeout: Seconds | None
    ) -> int:
        return await self._driver.run(self._put, value, priority, delay, unique, timeout)

    def get(self, block: bool = True, timeout: Seconds | None = None) -> Taking[Job[V]]:
        """Take the first free job: `job = await jobs.get()`, `async with jobs.get() as job`, or in a task.

        If the call is cancelled after it has taken a job, the job is given back, as it is when an `async with` block
        raises an error. See `replidict.Queue.get` for arguments and errors.
        """
        return Taking("get", lambda: self._get(block, timeout))

    async def _get(self, block: bool, timeout: Seconds | None) -> Job[V]:
        return self._job(await self._driver.run(self._take, block, timeout))

    def _job(self, held: Held, before_done: BeforeDone = do_nothing) -> Job[V]:
        return Job(self._driver, held, before_done)

    async def work(
        self, handler: Callable[[Job[V]], Awaitable[object]], *, concurrency: int = 1, grace: Seconds = GRACE
    ) -> None:
        """Await `handler(job)` for each job, in tasks, until the process gets SIGTERM or Ctrl-C.

        Cancelling the call stops the worker as a signal does, and cancelling it again ends the grace period. See
        `replidict.Queue.work` for arguments and errors.
        """
        await self.worker(handler, concurrency=concurrency, grace=grace)._work()

    def worker(
        self, handler: Callable[[Job[V]], Awaitable[object]], *, concurrency: int = 1, grace: Seconds = GRACE
    ) -> Worker:
        """Start a worker in the running event loop: `async with jobs.worker(handler)`. See `replidict.Queue.worker`.

        Example:
            >>> import asyncio
            >>> jobs, sent = a.queue("mails/"), asyncio.Queue()
            >>> async with jobs.worker(lambda job: sent.put(job.value)):
            ...     number = await jobs.put("welcome")
            ...     print(await sent.get())
            welcome
        """
        return Worker(self._driver, self, handler, concurrency, grace)

    async def retry(self, number: int, *, timeout: Seconds | None = None) -> bool:
        """Make a failed job wait for a worker again. See `replidict.Queue.retry`."""
        return await self._driver.run(self._retry, number, timeout)

    @overload
    def cancel(
        self, job: int | str, t: None = None, *, timeout: Seconds | None = None
    ) -> Coroutine[Any, Any, bool]: ...
    @overload
    def cancel(self, job: int | str, t: Transaction[Any, Any]) -> None: ...
    def cancel(
        self, job: int | str, t: Transaction[Any, Any] | None = None, *, timeout: Seconds | None = None
    ) -> Coroutine[Any, Any, bool] | None:
        """Remove a job: `await jobs.cancel(job)`, or `jobs.cancel(job, t)` with a transaction.

        See `replidict.Queue.cancel`.
        """
        if t is not None:
            self._cancel_with(t, job, timeout)
            return None
        return self._cancel_now(job, timeout)

    async def _cancel_now(self, job: int | str, timeout: Seconds | None) -> bool:
        return await self._driver.run(self._cancel, job, timeout)

    def schedule(
        self,
        name: str,
        value: V | Callable[[datetime], V | Awaitable[V]],
        *,
        cron: str | None = None,
        every: Seconds | None = None,
        timezone: Zone = "UTC",
        priority: int = 0,
        unique: bool = False,
    ) -> Taking[Schedule]:
        """Put a job at each due time, from a task: `async with jobs.schedule(...)`, or `await jobs.schedule(...)`.

        `value` may also be a coroutine function. See `replidict.Queue.schedule` for arguments and errors.
        """
        schedule = Schedule(self._core, self._prefix, name, value, DueTimes(cron, every, timezone), priority, unique)
        return Taking("schedule", lambda: schedule._open(self._driver))

    async def unschedule(self, name: str, *, timeout: Seconds | None = None) -> bool:
        """Remove the record of a schedule that is no longer wanted. See `replidict.Queue.unschedule`."""
        return await self._driver.run(self._unschedule, name, timeout)

    async def destroy(self, *, timeout: Seconds | None = None) -> None:
        """Remove the queue, with its jobs and the records of its schedules. See `replidict.Queue.destroy`."""
        await self._driver.run(self._destroy, timeout)
