"""`Lock`: locks and semaphores with coroutine methods."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from typing import Any

from typing_extensions import override

from replidict.aio.calls import AsyncInternals, Bell
from replidict.api.locks import (
    Held,
    OpenLock,
    acquire_steps,
    not_held,
    not_obtained,
    waiting_for,
)
from replidict.errors import ReplidictError
from replidict.node.calls import Returned
from replidict.node.local_node import LocalNode
from replidict.node.locks import Wanted


async def obtain(
    node: LocalNode, d: object, bell: Bell, wanted: Wanted, seconds: float | None, *, wait: bool = True
) -> Held | None:
    """Request a lock and wait until it is granted. See `acquire_steps`."""
    return await make_waits(acquire_steps(node, d, wanted, seconds, wait, bell.ring), bell)


async def make_waits(waits: Generator[float | None, bool, Returned], bell: Bell) -> Returned:
    """Run a generator such as `acquire_steps` to completion, and return its result. Each time the generator yields a
    timeout, wait until `bell` rings or the timeout expires."""
    try:
        left = next(waits)
        while True:
            left = waits.send(await bell.wait(left))
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    finally:
        waits.close()  # withdraws the request if the task was cancelled


class Lock(OpenLock):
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

    _dict: AsyncInternals[Any, Any]

    @staticmethod
    @override
    def _owner() -> int:
        return id(asyncio.current_task())

    async def acquire(self, blocking: bool = True, timeout: float | None = -1) -> bool:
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
        wait, seconds = waiting_for(blocking, timeout, self._timeout)
        calls = self._dict._calls
        held = await obtain(await calls.copied(), calls.dict, calls.bell(), self._wanted, seconds, wait=wait)
        if held is None:
            return False
        self._permits.add(self._owner(), held)
        return True

    async def release(self) -> None:
        """Release the lock or permit that this task acquired most recently.

        If this task holds none, the most recent acquisition by another task is released. The call waits until the
        release is applied, up to the dict's timeout. Cancelling the call does not cancel the release.

        Raises:
            RuntimeError: This object does not hold the lock.
            LockLost: The lock was lost before this call. It can be acquired again.
        """
        permits = self._permits.take(self._owner())
        if not permits:
            raise not_held(self.name, self._permits)
        await self._dict._calls.give_back(permits[0])

    async def __aenter__(self) -> Held:
        if not await self.acquire(timeout=self._timeout):
            raise not_obtained(self._dict._host.node, self.name, self._timeout)
        held = self.held
        assert held is not None
        return held

    async def __aexit__(self, kind: type[BaseException] | None, *exception: object) -> None:
        try:
            await self.release()
        except (ReplidictError, RuntimeError):
            if kind is None:
                raise

    def __repr__(self) -> str:
        held = f"{len(self._permits)} of {self._wanted.permits} permits held" if self._wanted.permits > 1 else (
            "locked" if self._permits else "unlocked"
        )  # fmt: skip
        return f"<replidict.aio.Lock object {self.name!r}, {held} here, at {id(self):#x}>"
