"""`Lease`: a lease with coroutine methods."""

from typing import Self

from replidict.aio.waiting import Driver
from replidict.api.leases import BaseLease
from replidict.local_copy.leases import HeldLease


class Lease(BaseLease):
    """A lease. Like `replidict.Lease`, but `revoke` is a coroutine and the context manager is asynchronous.

    Example:
        >>> lease = await a.lease(ttl=5)
        >>> await lease.revoke()
        >>> lease.lost.is_set()
        True
    """

    def __init__(self, driver: Driver, held: HeldLease) -> None:
        super().__init__(driver.core, held)
        self._driver = driver

    async def revoke(self) -> None:
        """End the lease now, and delete its keys, up to 1,000 in one change. Does nothing if it has already ended.

        `lost` is set at once. The call then waits until the keys are deleted, up to the dict's timeout. If the call is
        cancelled, the lease still ends. Without a leader, the call may return sooner, as `replidict.Lock.release` does.
        """
        await self._driver.run(self._revoke)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.revoke()
