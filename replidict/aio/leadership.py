"""`Leadership`: runs a coroutine function while this process holds a lock, so that it runs in only one process of the
cluster at a time.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from inspect import isawaitable
from math import inf
from typing import Self

from replidict.aio.calls import ended
from replidict.aio.waiting import Driver, TaskWaiter
from replidict.api.leadership import BaseLeadership, WorkResult, failure_of
from replidict.api.locks import Held, acquire, release
from replidict.errors import ReplidictError
from replidict.local_copy.locks import LockSpec
from replidict.runtime.stop_signals import is_from_signal
from replidict.text import brief

logger = logging.getLogger(__name__)

CANCELLED_HINT = (
    " with a CancelledError, although the lock is still held. If the work awaits a task that it has cancelled, catch "
    "that error. To end the candidate, call stop()"
)


class Leadership(BaseLeadership):
    """A candidate for leadership: a task that waits for a lock, and awaits `work(held)` while it holds the lock.

    - If the lock is lost, the work is cancelled, and the candidate waits for the lock again.
    - If the work returns while the lock is held, the lock is released and the task exits.
    - If the work raises an error, the error is logged and kept in `error`, and the lock is released. The candidate then
      retries: immediately if the lock was lost, otherwise with increasing backoff. That includes a `CancelledError`
      that the candidate has not caused, for instance from awaiting a cancelled task.
    - `sys.exit` in the work is logged, and ends the event loop, as in any task.

    The task also exits when `stop` is called, or at the end of the `async with` block.
    """

    def __init__(self, driver: Driver, spec: LockSpec, work: Callable[[Held], Awaitable[object]]) -> None:
        super().__init__(driver.core, spec)
        self._driver = driver
        self._work = work
        self._work_task: asyncio.Task[None] | None = None
        self._task = asyncio.get_running_loop().create_task(self._campaign(), name=f"candidate {spec.name}")

    async def stop(self) -> None:
        """Stop this candidate: cancel its work, wait for the work to finish, and release the lock.

        If the work is still running after the dict's timeout, the lock is released anyway. Idempotent. If the work
        itself calls `stop`, the call returns at once.
        """
        self._task.cancel()
        if asyncio.current_task() is not self._work_task:
            await ended(self._task)

    async def wait(self) -> None:
        """Wait until this candidate's task has exited.

        The task exits when the work is done, `stop` is called, the node stops, or the lock request fails.
        """
        await asyncio.wait([self._task])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.stop()

    async def _campaign(self) -> None:
        """Acquire the lock and run the work, repeatedly, until the work finishes or this candidate is stopped."""
        await asyncio.sleep(0)  # an eager task would run before the program has got this candidate
        while True:
            waiter = self._driver.waiter()
            held = await self._acquire(waiter)
            if held is None:
                return
            began = self._copy.clock()
            result = await self._lead(held, waiter)
            if result is WorkResult.FINISHED:
                return
            await asyncio.sleep(self._back_off(result, began))

    async def _acquire(self, waiter: TaskWaiter) -> Held | None:
        """Wait for the lock, however long that takes. Returns None if it can't be requested."""
        try:
            await waiter.run(waiter.until_loaded(seconds=inf))
            return await waiter.run(acquire(waiter, self._core, self._spec, seconds=None))
        except ReplidictError as error:
            self._report_failed_request(error, logger)
            return None

    async def _lead(self, held: Held, waiter: TaskWaiter) -> WorkResult:
        """Run the work in a task until it ends or the lock is lost, and then release the lock."""
        self._held = held
        work = asyncio.get_running_loop().create_task(self._run_work(held), name=f"leader {self._spec.name}")
        work.add_done_callback(lambda _: waiter.wake())
        try:
            while not work.done() and not held.lost.is_set():
                await waiter.wait()  # the lock's request wakes the same waiter when the lock is lost
            work.cancel()
            await asyncio.wait([work])
        except asyncio.CancelledError:  # this candidate is being stopped
            self._copy.locks.end_work(held._request)  # sets `held.lost`, but keeps the lock
            work.cancel()
            with suppress(asyncio.CancelledError):  # raised if `stop` is called twice
                await ended(work, self._timeout)
            if work.done():
                self._outcome(work, held)  # logs the work's error, if it has raised one
            else:
                self._copy.locks.abandon_work(held._request)  # calls the `on_lost` callbacks, and releases it
            raise
        else:
            return self._outcome(work, held)
        finally:
            self._held = None
            self._work_task = None
            with suppress(ReplidictError):  # if the node has stopped, the next request for the lock says so
                await self._driver.run(release, held, self._timeout)

    async def _run_work(self, held: Held) -> None:
        """Call and await the program's function. Raises `TypeError` if its result can't be awaited."""
        self._work_task = asyncio.current_task()
        try:
            result = self._work(held)
            if not isawaitable(result):
                raise TypeError(
                    f"the work must be a coroutine function, but it returned {brief(result)}, which can't be awaited: "
                    "plain functions are for `ReplicatedDict.run_as_leader`"
                )
            await result
        except SystemExit as error:
            if not is_from_signal(error):  # log it here, because the event loop may never run again
                self.error = failure_of(error)
                logger.error(
                    "run_as_leader(%r) has stopped, because its function called sys.exit(%r). That "
                    "ends the whole event loop. Return to stop leading, or raise an error to be run again",
                    self._spec.name, error.code,
                )  # fmt: skip
            raise

    def _outcome(self, work: asyncio.Task[None], held: Held) -> WorkResult:
        """Return how the work has ended, and log its error.

        The candidate sets `held.lost` before it cancels the work, so a cancellation without `held.lost` is a failure.
        """
        is_lost = held.lost.is_set()
        try:
            error = work.exception()
        except asyncio.CancelledError as cancelled:
            error = None if is_lost else cancelled
        if isinstance(error, SystemExit | KeyboardInterrupt):
            return WorkResult.FINISHED  # asyncio has already passed it to whoever runs the event loop
        if error is None:
            return WorkResult.LOST if is_lost else WorkResult.FINISHED
        self.error = failure_of(error)
        hint = CANCELLED_HINT if isinstance(error, asyncio.CancelledError) else ""
        logger.error("the function of run_as_leader(%r) failed%s", self._spec.name, hint, exc_info=error)
        return WorkResult.LOST if is_lost else WorkResult.FAILED

    def __repr__(self) -> str:
        state = "leader" if self.is_leader else "stopped" if self._task.done() else "candidate"
        return f"<{type(self).__name__} {self._spec.name!r}, {state}>"
