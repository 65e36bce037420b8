"""A cache backend for Django: `BACKEND = "replidict.contrib.django.ReplidictCache"`.

By default, the cache accepts only values of the types that a `ReplicatedDict` can store: numbers, str, bytes, lists,
dicts, dates and so on. Other Django caches accept any object that can be pickled, such as responses and querysets. To
allow such objects here, too, set `OPTIONS = {"pickle": True}`. But then, anyone who can write to the cluster can
execute code in the application. Values are pickled with the serializer of Django's Redis cache.

Rules:

1. Caches with `pickle` use a separate key prefix, so a value that was stored without pickle is never unpickled.
2. `incr` is atomic and never creates a key. Otherwise, a key that has just expired would be recreated without a
   timeout.
3. Reads include every write that has completed in any process, because a user's next request may be handled by a
   different worker. The option `linearizable` turns this off.
4. If the dict is full, a write fails as it does with memcached: it raises no error, and a key doesn't keep its old
   value. A session has no other copy, so saving one raises `DictFull` instead.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping
from decimal import Decimal
from typing import Any

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends.cache import KEY_PREFIX as SESSIONS
from django.contrib.sessions.backends.cache import SessionStore as CacheSessionStore
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.cache.backends.redis import RedisSerializer
from django.core.exceptions import ImproperlyConfigured
from typing_extensions import override

from replidict import DictFull, ReplicatedDict, ReplidictError
from replidict.contrib.entries import EntriesRead, TimedEntries, before_a_write, copy_for, log_dropped, ttl_of
from replidict.contrib.keys import fitted
from replidict.contrib.opened import ErrorsWithoutKeys, close_all, completed, linearizable_of, opened

__all__ = ["ReplidictCache", "SessionStore", "close_all"]

PLAIN, PICKLED = "django.cache/", "django.cache.pickle/"
"""The key prefixes: `PICKLED` for caches with the option `pickle`, and `PLAIN` for all others."""

CACHED_DB = "django.contrib.sessions.cached_db"
"""The key prefix of sessions that are also in the database. Importing it from Django would need the app `sessions`."""

DJANGOS = {"pickle", "linearizable", "MAX_ENTRIES", "CULL_FREQUENCY"}
"""The entries of OPTIONS that are not arguments of `ReplicatedDict`."""

_ABSENT: Any = object()

_NO_SUMMAND = Decimal("1E+100000")
"""The default that `incr` passes to `increment`. It makes `increment` fail for an absent key, because the sum would
have too many digits."""


class ReplidictCache(BaseCache):
    """A Django cache in a `ReplicatedDict`, shared by all processes and machines of a cluster.

    `LOCATION` is the node's directory. `OPTIONS` may contain arguments of `ReplicatedDict` (`share` is True by
    default), `pickle`, and Django's `MAX_ENTRIES` (no limit by default) and `CULL_FREQUENCY`. To use a cluster
    without being a member, leave out `LOCATION`, and give `connect` and other arguments of `ReplicatedDict.connect`.

    A read sees every write that has returned in any process, so it needs a majority of the cluster. It is one request,
    and the process copies no entries. With `"linearizable": False` in `OPTIONS`, the process copies them instead. Reads
    are then faster and work without a majority, but may return stale data. Don't use that for sessions.

    Example:
        CACHES = {
            "default": {
                "BACKEND": "replidict.contrib.django.ReplidictCache",
                "LOCATION": "/var/lib/site/cache",
                "OPTIONS": {"address": "10.0.0.1:7000", "peers": ["10.0.0.2:7000", "10.0.0.3:7000"], "secret": SECRET},
            }
        }
    """

    def __init__(self, location: str | os.PathLike[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        self._location = location
        self._pickles = RedisSerializer() if options.get("pickle") else None
        self._prefix = PLAIN if self._pickles is None else PICKLED
        try:
            self._linearizable = linearizable_of(options.get("linearizable", True))
            arguments = {name: options[name] for name in options.keys() - DJANGOS}
            self._source = completed(location, arguments, copy_for(self._prefix, self._linearizable))
        except (TypeError, ValueError) as error:
            raise self._misconfigured(error) from error
        self._refusing = ErrorsWithoutKeys("" if self._pickles else 'OPTIONS = {"pickle": True}')
        # There is no limit unless the settings contain one: Django's default of 300 entries would evict sessions that
        # are in use.
        self._limited = "max_entries" in params or options.get("MAX_ENTRIES") is not None

    @property
    def _dict(self) -> ReplicatedDict[str, Any]:
        try:
            return opened(self._source)
        except ReplidictError:
            raise
        except (TypeError, ValueError) as error:
            raise self._misconfigured(error) from error

    @property
    def _entries(self) -> TimedEntries:
        return TimedEntries(self._dict)

    def open(self) -> None:
        """Start this machine's node, without waiting for the other machines. With `connect`, connect now.

        Otherwise, the node starts when the cache is first used. In a cluster, call this when the application starts,
        because the other machines may need this node for a majority.
        """
        _ = self._dict

    def _misconfigured(self, error: Exception) -> ImproperlyConfigured:
        where = f" in {str(self._location)!r}" if self._location else ""
        return ImproperlyConfigured(f"OPTIONS of the cache{where}: {error}")

    @override
    def make_and_validate_key(self, key: Any, version: int | None = None) -> str:
        return fitted(self._dict, self._prefix, super().make_and_validate_key(key, version))

    def _ttl(self, timeout: Any) -> float | None:
        """Convert Django's `timeout` to seconds. 0 means that the value expires at once, and None means that it never
        expires."""
        return ttl_of(self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout)

    def _stored(self, value: Any) -> Any:
        return value if self._pickles is None else self._pickles.dumps(value)

    # -- reading ------------------------------------------------------------------------------------------------------

    @override
    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        made = self.make_and_validate_key(key, version)
        return self._value(self._entries.read([made], self._linearizable), made, default)

    @override
    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        made = {key: self.make_and_validate_key(key, version) for key in keys}
        seen = self._entries.read(made.values(), self._linearizable)
        return {key: value for key in made if (value := self._value(seen, made[key], _ABSENT)) is not _ABSENT}

    @override
    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many, thread_sensitive=True)(keys, version)

    @override
    def has_key(self, key: Any, version: int | None = None) -> bool:
        made = self.make_and_validate_key(key, version)
        return made in self._entries.read([made], self._linearizable)

    def _value(self, seen: EntriesRead, made: str, default: Any) -> Any:
        with self._refusing:
            found = seen.get(made, _ABSENT)
        if found is _ABSENT:
            return default
        return found if self._pickles is None else self._pickles.loads(found)

    # -- writing ------------------------------------------------------------------------------------------------------

    @override
    def set(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        self._store({key: value}, timeout, version)

    @override
    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        return self._store(data, timeout, version)

    def _store(self, data: Mapping[Any, Any], timeout: Any, version: int | None) -> list[Any]:
        """Store entries, and return the keys that could not be stored."""
        pairs = {self.make_and_validate_key(key, version): self._stored(value) for key, value in data.items()}
        if (ttl := self._ttl(timeout)) != 0:
            self._make_room(pairs)
        try:
            with self._refusing:
                self._entries.set_many(pairs, ttl)
        except DictFull as error:
            _drop_or_raise(error, data)
            self._entries.delete_many(pairs)
            return list(data)
        return []

    @override
    def add(self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        made, ttl, stored = self.make_and_validate_key(key, version), self._ttl(timeout), self._stored(value)
        if ttl != 0:
            self._make_room([made])
        try:
            with self._refusing:
                return self._entries.add(made, stored, ttl)
        except DictFull as error:
            _drop_or_raise(error, [key])
            return False

    @override
    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return self._entries.touch(self.make_and_validate_key(key, version), self._ttl(timeout))

    @override
    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        """Add to a number atomically (rule 2). The key keeps its timeout."""
        made, entries = self.make_and_validate_key(key, version), self._entries
        with before_a_write():
            if not delta or made not in (seen := entries.read([made])):
                seen = entries.read([made], linearizable=True)  # this read decides the answer
        try:
            if made in seen:
                return entries.d.increment(made, delta, default=_NO_SUMMAND) if delta else seen.get(made) + delta
        except (KeyError, TypeError, OverflowError):
            if made in entries.read([made]):
                raise
        raise ValueError(f"Key {key!r} not found")

    @override
    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr, thread_sensitive=True)(key, delta, version)

    # -- removing -----------------------------------------------------------------------------------------------------

    @override
    def delete(self, key: Any, version: int | None = None) -> bool:
        return self._entries.delete(self.make_and_validate_key(key, version))

    @override
    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._entries.delete_many([self.make_and_validate_key(key, version) for key in keys])

    @override
    def clear(self) -> None:
        """Remove the entries of all cache aliases that use this directory, with or without `pickle`. Other keys of the
        dict are kept."""
        for prefix in (PLAIN, PICKLED):
            self._entries.clear(prefix)

    @before_a_write()
    def _make_room(self, keys: Collection[str]) -> None:
        """If `MAX_ENTRIES` is reached, evict 1/`CULL_FREQUENCY` of the entries (all if `CULL_FREQUENCY` is 0).
        Entries that expire soonest are evicted first, and those without a timeout last."""
        if not self._limited:
            return
        entries, most = self._entries, self._max_entries
        if len(entries.d.sub(self._prefix)) < most or len(entries.read(keys).stored) == len(keys):
            return
        seen = entries.listing(self._prefix, linearizable=True)  # another process may just have made room
        if len(present := seen.stored) >= most:
            present.sort(key=seen.expiry)
            entries.delete_many(present[: len(present) // self._cull_frequency] if self._cull_frequency else present)


def _drop_or_raise(error: DictFull, keys: Iterable[Any]) -> None:
    """Log that these keys were not stored, or raise the error if one of them is a session (rule 4)."""
    if any(name.startswith(SESSIONS) and not name.startswith(CACHED_DB) for name in map(str, keys)):
        raise error
    log_dropped(error)


class SessionStore(CacheSessionStore):
    """Django's sessions in the cache, but safe from outages: `SESSION_ENGINE = "replidict.contrib.django"`.

    Django's own engine takes any error of the cache for a missing session, and deletes the user's cookie. This one
    raises the error instead, so the request fails, and the user is still logged in when the cluster is back. Both
    engines store sessions in the same way.
    """

    _cache: BaseCache

    @override
    def load(self) -> dict[str, Any]:
        found: dict[str, Any] | None = self._cache.get(self.cache_key)
        if found is None:
            self._session_key = None
        return found or {}

    @override
    async def aload(self) -> dict[str, Any]:
        return await sync_to_async(self.load, thread_sensitive=True)()
