"""`Registration`: a registration with coroutine methods."""

from typing import Any

from replidict.aio.calls import AsyncClosing
from replidict.aio.waiting import Driver
from replidict.api.registrations import BaseRegistration
from replidict.options import Seconds


class Registration[V = Any](BaseRegistration[V], AsyncClosing):
    """A key that exists for as long as this process lives. Like `replidict.Registration`, but `update` and `close` are
    coroutines and the context manager is asynchronous.

    Example:
        >>> registration = await a.register("instances/web-3", {"port": 8000})
        >>> await registration.update({"port": 8001})
        >>> await registration.close()
    """

    def __init__(self, driver: Driver, key: object, ttl: Seconds) -> None:
        super().__init__(driver.core, key, ttl)
        self._driver = driver

    async def update(self, value: V) -> None:
        """Store a new value under the key. If the call is cancelled, the value is still stored. See
        `replidict.Registration.update`."""
        await self._driver.run(self._update, value)

    async def close(self) -> None:
        """End the registration, and delete its key. If the call is cancelled, the registration still ends."""
        await self._driver.run(self._close)
