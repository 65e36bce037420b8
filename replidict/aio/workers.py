"""`Worker`, which runs the jobs of a queue in tasks. `api.workers` describes how workers work."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from inspect import isawaitable
from typing import Any, Self, override

from replidict.aio.calls import ended, must_end
from replidict.aio.handler_tasks import containing_exits, in_handler
from replidict.aio.waiting import Driver, TaskWaiter
from replidict.api.workers import SIGNAL_POLL, BaseWorker, JobSource, Slot, TimedCall, running_in
from replidict.options import Seconds
from replidict.runtime.cancellation import is_interrupted
from replidict.runtime.stop_signals import on_stop_signal
from replidict.text import brief


class Worker(BaseWorker):
    """Tasks that take jobs from a queue, and await a handler for each one. Created by `Queue.worker`.

    Like `replidict.Worker`, but it is used with `async with`, and `stop` must be awaited.

    A handler is cancelled when its job reaches the queue's `time_limit`. If it calls `sys.exit`, only the attempt
    fails. In a task that the handler has created, `sys.exit` becomes a `RuntimeError`. For that, the worker sets the
    loop's task factory. If the loop already has one, it stays, and such an exit ends the loop, as usual in asyncio.
    """

    def __init__(
        self,
        driver: Driver,
        queue: JobSource,
        handler: Callable[[Any], Awaitable[object]],
        concurrency: int,
        grace: Seconds,
    ) -> None:
        super().__init__(queue, handler, concurrency, grace, driver.waiter)
        self._job_tasks: dict[Slot, asyncio.Task[None]] = {}
        self._was_cancelled = False
        self._task = asyncio.create_task(self._supervise(), name=f"worker {self._name}")

    async def stop(self) -> None:
        """Stop taking jobs, and wait up to `grace` seconds for those that are running.

        Jobs that are still running then are given back without using up an attempt, their `job.lost` is set, and their
        handlers are cancelled. The handlers get the dict's timeout to clean up. Cancelling this call ends the grace
        period. Work in `asyncio.to_thread` can't be cancelled, and delays the exit of the process, so let it check
        `job.lost.is_set()`.

        Idempotent. If a handler calls `stop`, the call returns at once, and the worker stops in the background.
        """
        self._is_interrupted |= is_interrupted()
        self._begin_stop()
        if running_in.get() is not self:
            await ended(self._task, on_cancel=self._skip_grace)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.stop()

    async def _work(self) -> None:
        """Run until a signal arrives or the caller is cancelled. Raises the error that has ended the worker, if any."""
        with on_stop_signal(self._on_signal):
            ticks = asyncio.create_task(_tick())
            try:
                await ended(self._task, on_cancel=self._on_cancel)
                await asyncio.sleep(self._duplicate_signal_wait)
            finally:
                ticks.cancel()
        if self._error is not None:
            raise self._error

    def _on_cancel(self) -> None:
        """Stop as after a signal, which may be the cancellation's cause. Cancelling twice ends the grace period."""
        self._is_interrupted = True
        self._interrupt()
        if self._was_cancelled:
            self._skip_grace()
        self._was_cancelled = True

    @override
    def _time_out(self, slot: Slot, call: TimedCall) -> None:
        super()._time_out(slot, call)
        self._job_tasks[slot].cancel("the job took longer than its time_limit")

    @override
    def _describe_stuck(self, call: TimedCall) -> str:
        return "Its task was cancelled, but has caught the CancelledError or is still cleaning up"

    async def _supervise(self) -> None:
        """Start a task for each slot. When the grace period ends, give back the running jobs and cancel those tasks."""
        waiter = self._supervisor
        assert isinstance(waiter, TaskWaiter)
        tasks = [
            asyncio.create_task(self._run_slot(slot), name=f"worker {self._name} {number}")
            for number, slot in enumerate(self._slots, 1)
        ]
        for slot, task in zip(self._slots, tasks, strict=True):
            task.add_done_callback(lambda _, slot=slot: self._end_slot(slot))  # type: ignore[misc]  # mypy can't infer it
        try:
            with containing_exits():
                await waiter.run(self._supervise_until_grace_ends())
        except Exception as error:  # noqa: BLE001 -- `work` raises it
            self._end_with_error(error)
        finally:  # this task is cancelled when its event loop shuts down
            self._begin_stop()
            had_jobs = self._give_back_running_jobs()
            for task in tasks:
                if not task.cancelling():  # don't interrupt a handler's cleanup
                    task.cancel()
            try:
                await waiter.run(self._await_withdrawals(had_jobs))
                await asyncio.wait(tasks, timeout=self._core.timeout)
            finally:
                self._job_tasks.clear()  # breaks a reference cycle
                self._note_end()

    async def _run_slot(self, slot: Slot) -> None:
        """Take jobs and run them, one at a time, until the worker stops."""
        waiter = slot.waiter
        task = asyncio.current_task()
        assert isinstance(waiter, TaskWaiter) and task is not None
        running_in.set(self)
        try:
            while not task.cancelling():
                job = await waiter.run(self._next_job(slot))
                if job is None:
                    return
                # A handler may cancel its own task, or set context variables. That must not affect later jobs.
                self._job_tasks[slot] = asyncio.create_task(self._run_job(slot, task, job), name=task.get_name())
                with suppress(asyncio.CancelledError):  # if this task is cancelled too, the loop ends
                    await self._job_tasks[slot]
        except asyncio.CancelledError, GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 -- `work` raises it
            self._end_with_error(error)

    async def _run_job(self, slot: Slot, parent: asyncio.Task[None], job: AbstractAsyncContextManager[object]) -> None:
        """Run a job in its own task. A `CancelledError` is the job's failure, unless the slot's task, `parent`, is
        being cancelled."""
        # An eager task would run before the program has got this worker. And what a signal handler raises in it would
        # reach the slot's task, instead of the event loop.
        await asyncio.sleep(0)
        try:
            async with job:
                with self._supervise_call(slot, job):
                    result = await self._call_handler(slot, parent, job)
                    self._after_handler(slot, result, "await it in the handler")
        except BaseException as error:
            if must_end(parent, error) or not self._only_ends_attempt(error):
                raise
            self._log_failure(slot, job, error)

    async def _call_handler(self, slot: Slot, parent: asyncio.Task[None], job: object) -> object:
        """Await the handler. If the slot's task, `parent`, is cancelled meanwhile, give the job back."""
        # Tell the task factory that a `sys.exit` in one of the handler's tasks should fail only this attempt.
        in_handler.set(self._only_ends_attempt)
        result = self._handler(job)
        if not isawaitable(result):
            raise self._refuse_handler(
                slot,
                f"the handler has returned {brief(result)}, which can't be awaited: write it with `async def`, or take "
                "the queue from `a.sync`, whose workers are threads",
            )
        try:
            return await result
        finally:
            if parent.cancelling():  # even if the handler has caught its `CancelledError`
                self._give_back(slot)


async def _tick() -> None:
    """Keep waking the event loop, so that it runs the handler of a signal that another thread has received."""
    while True:
        await asyncio.sleep(SIGNAL_POLL)
