"""`Lock`: locks and semaphores with coroutine methods."""

import asyncio
import weakref
from typing import override

from replidict.aio.waiting import Driver
from replidict.api.locks import BaseLock, Held
from replidict.errors import ReplidictError
from replidict.local_copy.locks import LockSpec
from replidict.options import Seconds
from replidict.runtime.lifetimes import Lifetime, caller_lifetime, lifetime_of, running_task


class Lock(BaseLock):
    """A lock or a semaphore for the whole cluster. It has the methods of `asyncio.Lock`, but `release` must be awaited.

    `async with lock as held:` raises `LockTimeout` if the lock can't be acquired within the dict's timeout. If the lock
    was lost during the block, `LockLost` is raised on exit, unless the block itself raised an error. Several tasks and
    event loops may share one `Lock` object. They contend for the lock just as separate processes do.

    Example:
        >>> lock = a.lock("report")
        >>> await lock.acquire(timeout=5)
        True
        >>> await lock.release()
    """

    def __init__(self, driver: Driver, spec: LockSpec) -> None:
        super().__init__(driver.core, spec)
        self._driver = driver
        creator = running_task()
        self._creator = None if creator is None else weakref.ref(creator)

    @override
    def _taker(self) -> Lifetime:
        """Return the lifetime of the task that takes the lock. The lock object is kept alive at most that long."""
        task = running_task()
        creator = None if self._creator is None else self._creator()
        if task is None or creator is None or creator.get_loop() is not task.get_loop():
            return caller_lifetime()
        # `gather` gives `acquire` a task of its own, which ends with the call. In that case, use the task that has
        # created this object.
        only_acquires = getattr(task.get_coro(), "cr_code", None) is Lock.acquire.__code__
        return lifetime_of(creator if only_acquires else task)

    @staticmethod
    @override
    def _owner() -> int:
        return id(asyncio.current_task())

    async def acquire(self, blocking: bool = True, timeout: Seconds | None = -1) -> bool:
        """Acquire the lock, waiting for at most `timeout` seconds (-1: no limit).

        With `blocking=False` or `timeout=0`, the lock is acquired only if it is free now. The call still waits for the
        cluster's answer, up to the dict's timeout. If the call is cancelled, the request is withdrawn, and the lock is
        released if it has already been granted.

        Returns:
            Whether the lock was acquired. False means that someone else holds it or that no majority was reachable. In
            both cases, the request is withdrawn.

        Raises:
            ValueError: `timeout` is invalid.
            ReplidictError: The name is already used by another kind of lock, or by a semaphore with a different number
                of permits.
            ClosedError, StorageError: The node has stopped.
        """
        return await self._driver.run(self._acquire_and_keep, blocking, timeout)

    async def release(self) -> None:
        """Release the lock or permit that this task acquired most recently.

        If this task holds none, the most recent acquisition by another task is released. The call waits until the
        release is applied, up to the dict's timeout. Cancelling the call does not cancel the release. Without a leader,
        the call may return sooner, as `replidict.Lock.release` does.

        Raises:
            RuntimeError: This object does not hold the lock.
            LockLost: The lock was lost before this call. It can be acquired again.
        """
        await self._driver.run(self._release, 1)

    async def __aenter__(self) -> Held:
        return await self._driver.run(self._enter)

    async def __aexit__(self, kind: type[BaseException] | None, *exception: object) -> None:
        try:
            await self.release()
        except (ReplidictError, RuntimeError) as error:
            if kind is None:
                self._raise_after_block(error)

    def __repr__(self) -> str:
        if self._spec.permits > 1:
            held = f"{len(self._permits)} of {self._spec.permits} permits held"
        else:
            held = "locked" if self._permits else "unlocked"
        return f"<replidict.aio.Lock object {self.name!r}, {held} here, at {id(self):#x}>"
