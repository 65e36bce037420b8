"""`Listener`: calls or awaits a function for each change, in a task."""

import asyncio
from collections.abc import Iterator
from inspect import isawaitable
from typing import Any, Self

from replidict.aio.calls import AsyncClosing, must_end
from replidict.aio.waiting import Inbox, TaskWaiter
from replidict.aio.watch import AT_ONCE, Watch
from replidict.api.listener import BaseListener
from replidict.api.watch import Event
from replidict.options import Seconds
from replidict.runtime.cleanup import closed_on_error

_listeners: set[Listener] = set()
"""Keeps the running listeners alive. An event loop has only weak references to its tasks, and the program may drop its
listener."""


class Listener(BaseListener, AsyncClosing):
    """Calls or awaits a function for each change, in a task of its own. Created by `AsyncDict.on_change`.

    A listener that is used in an `async with` statement is closed at the end of the block.
    """

    _watch: Watch[Any, Any]

    async def _start(self) -> Self:
        """Wait for the first snapshot, and start the task that calls the callback."""
        with closed_on_error(self._watch):
            first = await self._watch.next(self._timeout)
        events = self._first_events(first)
        self._task = asyncio.create_task(self._run(events), name="on_change")
        self._task.add_done_callback(self._forget)  # the task may be cancelled before it begins
        _listeners.add(self)  # the event loop keeps only a weak reference to the task
        return self

    def _forget(self, *task: object) -> None:
        self._watch.close()
        _listeners.discard(self)

    async def _run(self, initial_events: Iterator[Event[Any, Any]]) -> None:
        """Pass `initial_events` to the callback, and then the events of each change, until the watch ends."""
        try:
            await asyncio.sleep(0)  # an eager task would run before the program has got this listener
            with self._listening():
                await self._report(initial_events)
                async for change in self._watch:
                    await self._report(self._events(change))
        finally:
            self._forget()  # in a simulation, the done callback doesn't run once the process has ended

    async def _report(self, events: Iterator[Event[Any, Any]]) -> None:
        """Pass each event to the callback, and log its errors. Let other tasks run after every `AT_ONCE` events."""
        for count, event in enumerate(events, 1):
            try:
                result = self._call(event)
                if isawaitable(result):
                    await result
            except (Exception, asyncio.CancelledError) as error:
                if must_end(self._task, error):  # otherwise the error is the callback's own, even a `CancelledError`
                    raise
                self._log_failure(event)
            if count % AT_ONCE == 0:
                await asyncio.sleep(0)

    async def catch_up(self, timeout: Seconds | None = None) -> bool:
        """Wait until the callback has handled what this dict has seen so far. See `replidict.Listener.catch_up`."""
        if self._task is asyncio.current_task():
            return False
        inbox = Inbox(asyncio.get_running_loop(), self._copy.step_end)
        return await TaskWaiter(self._copy, inbox).run(self._catch_up(timeout))

    async def close(self) -> None:
        """Stop the calls, and wait for one that is running, up to the dict's timeout.

        Idempotent. The callback itself may await this.
        """
        self._watch.close()
        if self._task is asyncio.current_task() or self._task.done():
            return
        await asyncio.wait([self._task], timeout=self._timeout)
        if not self._task.done():
            self._log_slow_call()
