"""`Schedule`: puts a job into a queue at each due time, from a task."""

import asyncio
from datetime import datetime
from inspect import isawaitable
from typing import Self

from replidict.aio.calls import AsyncClosing, ended, must_end
from replidict.aio.waiting import Driver
from replidict.api.schedules import BaseSchedule
from replidict.runtime.stop_signals import is_from_signal


class Schedule(BaseSchedule, AsyncClosing):
    """A schedule that this process follows in a task. Like `replidict.Schedule`, but `close` is a coroutine and the
    context manager is asynchronous.

    Example:
        >>> async with a.queue("mails/").schedule("digest", "daily", cron="0 3 * * *") as schedule:
        ...     print(schedule.next_run.timetz())
        03:00:00+00:00
    """

    _task: asyncio.Task[None]
    _value_task: asyncio.Task[bytes | None] | None = None

    async def _open(self, driver: Driver) -> Self:
        await driver.run(self._open_loop)
        self._task = asyncio.get_running_loop().create_task(self._run(driver), name=f"schedule {self._name}")
        return self

    async def close(self) -> None:
        """Stop following the schedule in this process. If the value's function is running, it is cancelled. See
        `replidict.Schedule.close`."""
        self._loop.stopping = True
        if asyncio.current_task() is not self._value_task:
            self._task.cancel()
            await ended(self._task, self._timeout)

    async def _run(self, driver: Driver) -> None:
        """At each due time, compute the value and put the job, until the schedule ends."""
        loop = self._loop
        try:
            await asyncio.sleep(0)  # an eager task would run before the program has got this schedule
            while (due := await driver.run(loop.until_due)) is not None:
                # The value's function may cancel its own task. That must not end the schedule.
                value_task = asyncio.create_task(self._value_for(due), name=self._task.get_name())
                try:
                    data = await value_task
                except asyncio.CancelledError as error:
                    if must_end(self._task, error):
                        raise
                    loop.note_no_value(due, error)
                else:
                    if data is not None:
                        await driver.run(loop.put, data)
        finally:
            loop.stopping = True

    async def _value_for(self, due: datetime) -> bytes | None:
        """Return the encoded value of a job, or None if its function has failed."""
        self._value_task = asyncio.current_task()
        try:
            value = self._make_value(due)
            return self._encode(await value if isawaitable(value) else value)
        except asyncio.CancelledError, GeneratorExit:
            raise
        except BaseException as error:  # catch even `SystemExit`, or asyncio would end the event loop
            if is_from_signal(error):
                raise
            self._loop.note_no_value(due, error)
            return None
