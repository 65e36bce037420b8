"""`Leadership`: runs a coroutine function while this process holds a lock, so that it runs in only one process of the
cluster at a time.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from inspect import isawaitable
from math import inf
from typing import Self

from replidict.aio.calls import Bell, Calls, ended
from replidict.aio.locks import obtain
from replidict.api.internals import Unpicklable
from replidict.api.leadership import next_pause
from replidict.api.locks import (
    Held,
    is_held,
)
from replidict.errors import ClosedError, LockLost, ReplidictError, brief
from replidict.node.locks import Wanted

logger = logging.getLogger(__name__)


class Leadership(Unpicklable):
    """A candidate for leadership: a task that waits for a lock, and awaits `work(held)` while it holds the lock.

    - If the lock is lost, the work is cancelled, and the candidate waits for the lock again.
    - If the work returns while the lock is held, the lock is released and the task exits.
    - If the work raises an error, the error is logged and kept in `error`, and the lock is released. The candidate then
      retries: immediately if the lock was lost, otherwise with increasing backoff.

    The task also exits when `stop` is called, or at the end of the `async with` block.
    """

    _instead = "open the directory there with share=True, and call run_as_leader() there"

    def __init__(self, calls: Calls, wanted: Wanted, work: Callable[[Held], Awaitable[object]]) -> None:
        self._calls, self._wanted, self._work = calls, wanted, work
        self._held: Held | None = None
        self.error: Exception | None = None
        """The error that stopped this candidate, if any. Otherwise, the most recent error that the work raised, or
        None."""
        self._task = asyncio.get_running_loop().create_task(self._stand(), name=f"candidate {wanted.name}")

    @property
    def is_leader(self) -> bool:
        """Whether this candidate is the leader, which means that it holds the lock and has not lost it."""
        return is_held(self._held)

    async def stop(self) -> None:
        """Stop this candidate: cancel its work, wait for the work to finish, and release the lock.

        If the work is still running after the dict's timeout, the lock is released anyway. Idempotent.
        """
        self._task.cancel()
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

    async def _stand(self) -> None:
        pause = 0.0
        while True:
            bell = self._calls.bell()
            try:
                node = await self._calls.copied(inf)  # no timeout, as when waiting for the lock
                held = await obtain(node, self._calls.dict, bell, self._wanted, None)
            except ClosedError:
                return
            except ReplidictError as error:
                if self._calls.failure is None:
                    self.error = error
                    logger.exception("this candidate for the leadership of %r has ended", self._wanted.name)
                return
            assert held is not None, "it waits for as long as it takes"
            began = node.clock()
            failed = await self._lead(held, bell)
            if failed is None:
                return
            pause = next_pause(pause, node.clock() - began) if failed else 0.0
            await asyncio.sleep(pause * node.engine.rng.uniform(1, 2))

    async def _lead(self, held: Held, bell: Bell) -> bool | None:
        """Run the work once. See `_outcome` for the return value."""
        self._held = held
        work = asyncio.get_running_loop().create_task(self._do(held), name=f"leader {self._wanted.name}")
        work.add_done_callback(lambda _: bell.ring())
        try:
            while not work.done() and not held.lost.is_set():
                await bell.wait()  # also rings when the lock is lost, because `obtain` gave `bell.ring` to the request
            work.cancel()
            await asyncio.wait([work])
        except asyncio.CancelledError:
            held._node.locks.end_work(held._request)
            work.cancel()
            with suppress(asyncio.CancelledError):  # raised if `stop` is called twice
                await ended(work, self._calls.timeout)
            if work.done():
                self._outcome(work, held)
            else:
                held._node.locks.abandon_work(held._request)
            raise
        else:
            return self._outcome(work, held)
        finally:
            self._held = None
            with suppress(LockLost):
                await self._calls.give_back(held)

    async def _do(self, held: Held) -> None:
        result = self._work(held)
        if not isawaitable(result):
            raise TypeError(
                f"the work must be a coroutine function, but it returned {brief(result)}, which can't be awaited: "
                "plain functions are for `ReplicatedDict.run_as_leader`"
            )
        await result

    def _outcome(self, work: asyncio.Task[None], held: Held) -> bool | None:
        """Return None if the work is done and the task should exit, True if the work failed while the lock was held,
        and False if the lock was lost or the work was cancelled."""
        if work.cancelled():
            return False
        error = work.exception()
        if error is None:
            return False if held.lost.is_set() else None
        if not isinstance(error, Exception):
            raise error
        self.error = error
        logger.error("the work of the leader of %r failed", self._wanted.name, exc_info=error)
        return not held.lost.is_set()

    def __repr__(self) -> str:
        state = "leads" if self.is_leader else "over" if self._task.done() else "stands"
        return f"<{type(self).__name__} {self._wanted.name!r}, {state}>"
