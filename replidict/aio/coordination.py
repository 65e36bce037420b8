"""`AsyncCoordination`: the methods of `AsyncDict` for leases, locks, semaphores and leadership."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from replidict.aio.calls import AsyncInternals, Taking
from replidict.aio.leadership import Leadership
from replidict.aio.leases import Lease
from replidict.aio.locks import Lock, make_waits
from replidict.api.internals import K, V
from replidict.api.leases import lease_steps
from replidict.api.locks import (
    Held,
    wanted_lock,
    wanted_permit,
)
from replidict.errors import raise_copy
from replidict.node.arguments import check_runs, check_takes, ttl_of
from replidict.status import LockInfo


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
