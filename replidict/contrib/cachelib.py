"""`ReplidictCache`: a cachelib cache. It also works with Flask-Session and Flask-Caching, which use cachelib.

Rules:

1. Reads include every write that has completed on any machine, because a user's next request may be handled by a
   different machine. `linearizable=False` turns this off.
2. Each serializer has its own key prefix, so a value that was stored without pickle is never unpickled.
3. If the dict is full, a write returns what cachelib specifies for an error of the backend, and logs a warning.
"""

from __future__ import annotations

import os
from datetime import timedelta
from typing import Any

from cachelib import BaseCache
from cachelib.serializers import BaseSerializer, RedisSerializer
from typing_extensions import override

from replidict import DictFull, EncodingError, ReplicatedDict
from replidict.contrib.entries import TimedEntries, log_dropped, ttl_of
from replidict.contrib.keys import fitted
from replidict.contrib.opened import ErrorsWithoutKeys, linearizable_of, opener


class ReplidictCache(BaseCache):
    """A cachelib cache in a `ReplicatedDict`, shared by all processes and machines of a cluster.

    Args:
        d: The dict to keep the cache in, or None to open one. The cache never closes this dict.
        path: The directory of the dict to open if `d` is None. If `arguments` contain an `address`, the dict is opened
            immediately, otherwise when the cache is first used.
        prefix: The prefix of this cache's keys. Each cache in the same dict needs a different one.
        pickle: Whether to pickle all values except ints. If so, anyone who can write to the cluster can run code in
            this process.
        linearizable: Whether a read sees every write that has returned in any process. With False, this process
            copies the entries: reads are faster and need no majority, but may return stale data.
        default_timeout: Seconds until a key expires if the call gives no timeout. With 0, keys don't expire.
        ignore_delete_many_errors: Has no effect: `delete_many` removes all keys, or raises the dict's error.
        arguments: Other arguments of `ReplicatedDict`; `share=True` is the default. Or, instead of a directory,
            `connect=ADDRESSES` and other arguments of `ReplicatedDict.connect`, which is called on first use.

    Example:
        >>> cache = ReplidictCache(d)
        >>> cache.set("greeting", "hello", timeout=60)
        True
        >>> cache.get("greeting"), cache.inc("visits")
        ('hello', 1)
    """

    serializer: BaseSerializer | None = None
    """Encodes all values except ints. With None, values are stored as they are. Programs and libraries such as
    Flask-Caching may set this."""

    def __init__(
        self,
        d: ReplicatedDict[str, Any] | None = None,
        *,
        path: str | os.PathLike[str] | None = None,
        prefix: str = "cachelib/",
        pickle: bool = False,
        linearizable: bool = True,
        default_timeout: int | timedelta = 300,
        ignore_delete_many_errors: bool = True,
        **arguments: Any,
    ) -> None:
        super().__init__(default_timeout, ignore_delete_many_errors)
        self._linearizable = linearizable_of(linearizable)
        self._open = opener(d, path, prefix, arguments, linearizable)
        self._prefix = prefix
        if pickle:
            self.serializer = RedisSerializer()

    def _key(self, key: str) -> str:
        """Convert a cache key to the key that is used in the dict (rule 2)."""
        kind = "plain" if self.serializer is None else type(self.serializer).__name__
        return fitted(self._open(), f"{self._prefix}{kind}/", f"{key}")

    def _ttl(self, timeout: int | timedelta | None) -> float | None:
        """Convert a timeout. In cachelib, 0 means never, and a negative timeout has already expired."""
        return ttl_of(self._normalize_timeout(timeout) or None)

    @property
    def _entries(self) -> TimedEntries:
        return TimedEntries(self._open())

    # -- reading ------------------------------------------------------------------------------------------------------

    @override
    def get(self, key: str) -> Any:
        return self.get_many(key)[0]

    @override
    def get_many(self, *keys: str) -> list[Any]:
        made = [self._key(key) for key in keys]
        seen = self._entries.read(made, self._linearizable)
        with self._refusing():
            return [self._value(seen.get(key)) for key in made]

    @override
    def has(self, key: str) -> bool:
        made = self._key(key)
        return made in self._entries.read([made], self._linearizable)

    def _value(self, stored: Any) -> Any:
        if self.serializer is None or stored is None or type(stored) is int:
            return stored
        return self.serializer.loads(stored)

    # -- writing ------------------------------------------------------------------------------------------------------

    @override
    def set(self, key: str, value: Any, timeout: int | timedelta | None = None) -> bool:
        return bool(self.set_many({key: value}, timeout))

    @override
    def set_many(self, mapping: dict[str, Any], timeout: int | timedelta | None = None) -> list[Any]:
        with self._refusing():
            pairs = {self._key(key): self._stored(value) for key, value in mapping.items()}
            try:
                self._entries.set_many(pairs, self._ttl(timeout))
            except DictFull as error:
                log_dropped(error)
                return []
        return list(mapping)

    @override
    def add(self, key: str, value: Any, timeout: int | timedelta | None = None) -> bool:
        with self._refusing():
            try:
                return self._entries.add(self._key(key), self._stored(value), self._ttl(timeout))
            except DictFull as error:
                log_dropped(error)
                return False

    def _stored(self, value: Any) -> Any:
        if self.serializer is None or type(value) is int:
            return value
        dumped = self.serializer.dumps(value)
        if dumped is None:  # `dumps` has logged the reason
            raise EncodingError(f"{type(self.serializer).__name__} can't encode {type(value).__name__}")
        return dumped

    def _refusing(self) -> ErrorsWithoutKeys:
        return ErrorsWithoutKeys("ReplidictCache(..., pickle=True)" if self.serializer is None else "")

    @override
    def inc(self, key: str, delta: int = 1) -> int | None:
        """Add `delta` to a number, exactly once. An existing key keeps its timeout. A new key gets the default one."""
        try:
            return self._entries.increment(self._key(key), delta, self._ttl(None))  # type: ignore[no-any-return]
        except DictFull as error:
            log_dropped(error)
            return None

    @override
    def dec(self, key: str, delta: int = 1) -> int | None:
        return self.inc(key, -delta)

    # -- removing -----------------------------------------------------------------------------------------------------

    @override
    def delete(self, key: str) -> bool:
        return self._entries.delete(self._key(key))

    @override
    def delete_many(self, *keys: str) -> list[Any]:
        self._entries.delete_many([self._key(key) for key in keys])
        return list(keys)

    @override
    def clear(self) -> bool:
        """Remove all keys with this cache's prefix, whatever serializer they were stored with."""
        self._entries.clear(self._prefix)
        return True
