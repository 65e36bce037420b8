"""Locks, semaphores, leases and leadership for `asyncio` programs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from inspect import isawaitable
from math import inf
from typing import Any, Self

from typing_extensions import override

from replidict.aio.calls import AsyncInternals, Bell, Calls, Taking, ended
from replidict.api.coordination import GrantedLease, lease_steps, next_pause
from replidict.api.internals import K, Unpicklable, V
from replidict.api.locks import (
    Held,
    OpenLock,
    acquire_steps,
    is_held,
    not_held,
    not_obtained,
    waiting_for,
    wanted_lock,
    wanted_permit,
)
from replidict.errors import ClosedError, LockLost, ReplidictError, brief, raise_copy
from replidict.node.arguments import check_runs, check_takes, ttl_of
from replidict.node.calls import Returned
from replidict.node.coordination import HeldLease, Wanted
from replidict.node.local_node import LocalNode
from replidict.status import LockInfo

# -- lock -------------------------------------------------------------------------------------------------------------
#
# `Lock`: locks and semaphores with coroutine methods.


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


# -- lease ------------------------------------------------------------------------------------------------------------
#
# `Lease`: a lease with coroutine methods.


class Lease(GrantedLease):
    """A lease. Like `replidict.Lease`, but `revoke` is a coroutine and the context manager is asynchronous.

    Example:
        >>> lease = await a.lease(ttl=5)
        >>> await lease.revoke()
        >>> lease.lost.is_set()
        True
    """

    def __init__(self, calls: Calls, held: HeldLease) -> None:
        super().__init__(calls.dict, held)
        self._calls = calls

    async def revoke(self) -> None:
        """End the lease now, and delete all its keys in a single change. Does nothing if the lease has already ended.

        `lost` is set at once. The call then waits until the keys are deleted, up to the dict's timeout. If the call is
        cancelled, the lease still ends.
        """
        bell = self._calls.bell()
        self._leases.revoke(self._held, "it was revoked", bell.ring)
        await bell.wait(self._timeout)
        self._dict = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.revoke()


# -- leadership -------------------------------------------------------------------------------------------------------
#
# `Leadership`: runs a coroutine function while this process holds a lock, so that it runs in only one process of the
# cluster at a time.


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


# -- coordination -----------------------------------------------------------------------------------------------------
#
# `AsyncCoordination`: the methods of `AsyncDict` for leases, locks, semaphores and leadership.


class AsyncCoordination(AsyncInternals[K, V]):
    """The methods of `AsyncDict` for leases, locks, semaphores and leadership."""

    def lease(self, ttl: float = 10.0) -> Taking[Lease]:
        """Request a lease. The node's own thread renews it. See `ReplicatedDict.lease` for arguments and errors.

        Returns:
            An object for `await` or `async with`. Both request the lease and return it as a `Lease`. `async with` also
            revokes it at the end of the block. If the request is cancelled, a lease that was already granted is
            revoked.

        Example:
            >>> async with a.lease(ttl=5) as lease:
            ...     await a.set("workers/7", "10.0.0.7:8000", lease=lease)
            1
            >>> "workers/7" in a
            False
        """
        seconds, calls = ttl_of(ttl), self._calls

        async def take() -> Lease:
            node, bell = await calls.copied(), calls.bell()
            return Lease(calls, await make_waits(lease_steps(node, seconds, calls.timeout, bell.ring), bell))

        return Taking(take)

    def lock(self, name: str, *, ttl: float = 10.0, shared: bool = False, info: str = "") -> Lock:
        """Create a lock that only one process of the cluster can hold at a time. See `ReplicatedDict.lock`.

        Example:
            >>> async with a.lock("report") as held:
            ...     await a.set("report/total", 17, fence=held)
            1
        """
        return Lock(self, wanted_lock(name, ttl, shared, info))

    def semaphore(self, name: str, permits: int, *, ttl: float = 10.0, info: str = "") -> Lock:
        """Create a semaphore with this number of permits for the whole cluster. See `ReplicatedDict.semaphore`."""
        return Lock(self, wanted_permit(name, permits, ttl, info))

    def locks(self) -> tuple[LockInfo, ...]:
        """Return the holders of all locks and permits, according to this node's copy.

        To be sure that the result is current, call `await barrier()` first.
        """
        return self.sync.locks()

    async def break_lock(self, name: str, *, token: int) -> bool:
        """Take a lock away from its holder. See `ReplicatedDict.break_lock`.

        If the call is cancelled, the holder may still lose the lock.
        """
        return await self._calls.make(self._operations.break_lock(name, token, self._timeout))

    def run_as_leader(
        self, name: str, work: Callable[[Held], Awaitable[object]], *, ttl: float = 10.0, info: str = ""
    ) -> Leadership:
        """Run a coroutine function in only one process of the cluster at a time: the leader.

        This method starts a task, so don't await the result. The task waits for a lock, and then runs the function. If
        the lock is lost, the function is cancelled. See `ReplicatedDict.run_as_leader` for the errors.

        Args:
            name: The name of the lock that the leader holds.
            work: A coroutine function. It is called with the `Held` of the lock, and should write with `fence=held`.
            ttl: Seconds after which another candidate takes over if this process has died or can't reach a majority.
            info: A description of this candidate, which `locks` and `leader` return.

        Returns:
            A `Leadership`: an asynchronous context manager with `is_leader`, `error`, `stop` and `wait`.

        Example:
            >>> async def sweep(held):
            ...     await a.set("swept", True, fence=held)
            >>> async with a.run_as_leader("sweeper", sweep) as candidate:
            ...     await candidate.wait()
            >>> a["swept"]
            True
        """
        check_runs(work, "run_as_leader")
        check_takes(work, "run_as_leader", "held")
        if self._calls.failure is not None:
            raise_copy(self._calls.failure)
        return Leadership(self._calls, wanted_lock(name, ttl, False, info), work)

    def leader(self, name: str) -> LockInfo | None:
        """Return the leader of `name` according to this node's copy, or None if there is none."""
        return self.sync.leader(name)
