"""`ReplidictStore`: a store for py-key-value-aio, the library that FastMCP uses to store its state.

Rules:

1. Reads include every write that has completed on any machine, because a client's next call may reach a different
   machine.
2. Values are converted to JSON and back before they are stored, so a program reads the same values as it would
   from the library's own stores. The dict contains the converted values, not JSON text.
3. The cluster's clock decides when an entry has expired, so the machines' clocks need not agree.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import json
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, unquote

from key_value.aio.errors import SerializationError
from key_value.aio.stores.base import (
    BaseContextManagerStore,
    BaseDestroyCollectionStore,
    BaseDestroyStore,
    BaseEnumerateCollectionsStore,
    BaseEnumerateKeysStore,
    ManagedEntry,
)
from typing_extensions import override

from replidict import EncodingError, ReplicatedDict
from replidict.contrib.opened import ErrorsWithoutKeys, opener

if TYPE_CHECKING:
    from replidict.aio import AsyncDict


class ReplidictStore(
    BaseContextManagerStore,
    BaseEnumerateKeysStore,
    BaseEnumerateCollectionsStore,
    BaseDestroyStore,
    BaseDestroyCollectionStore,
):
    """A py-key-value-aio store in a `ReplicatedDict`, shared by all processes and machines of a cluster.

    Args:
        d: An open `ReplicatedDict` or `AsyncDict` to use instead of a directory. The store never closes it.
        path: The directory of the dict to open if `d` is None. The dict is opened immediately if `address` is given,
            otherwise on first use. It is closed at exit. Within a process, all stores with the same directory share one
            dict.
        prefix: The prefix of this store's keys. Each store in the same dict needs a different one.
        default_collection: The collection for calls that don't name one.
        arguments: Other arguments of `ReplicatedDict`; `share=True` is the default.

    Example:
        >>> async def main():
        ...     store = ReplidictStore(d)
        ...     await store.put("alice", {"theme": "dark"}, collection="settings", ttl=3600)
        ...     return await store.get("alice", collection="settings")
        >>> asyncio.run(main()), list(d)
        ({'theme': 'dark'}, ['key_value/settings/alice'])
    """

    def __init__(
        self,
        d: ReplicatedDict[str, Any] | AsyncDict[str, Any] | None = None,
        *,
        path: str | os.PathLike[str] | None = None,
        prefix: str = "key_value/",
        default_collection: str | None = None,
        **arguments: Any,
    ) -> None:
        super().__init__(client_provided_by_user=True, default_collection=default_collection, stable_api=True)
        self._open = opener(d, path, prefix, arguments)
        self._prefix = prefix

    @override
    async def _setup(self) -> None:
        await asyncio.to_thread(self._open)  # opening a dict may take a second

    def _part(self, collection: str) -> str:
        """Return the prefix of a collection's keys in the dict. The keys of other collections never begin with it."""
        return f"{self._prefix}{quote(collection, safe='')}/"

    def _all(self) -> AsyncDict[str, Any]:
        """Return a view of the dict with only this store's keys."""
        a = self._open().aio
        return a.sub(self._prefix) if self._prefix else a

    async def _current(self) -> AsyncDict[str, Any]:
        """Return the dict once this node's copy includes every write that completed before this call (rule 1)."""
        a = self._open().aio
        await a.barrier()
        return a

    # -- entries ------------------------------------------------------------------------------------------------------

    @override
    async def _get_managed_entry(self, *, collection: str, key: str) -> ManagedEntry | None:
        return (await self._get_managed_entries(collection=collection, keys=[key]))[0]

    @override
    async def _get_managed_entries(self, *, collection: str, keys: Sequence[str]) -> list[ManagedEntry | None]:
        a, part = await self._current(), self._part(collection)
        with ErrorsWithoutKeys():
            return [_entry(a, part + key) for key in keys]

    @override
    async def _put_managed_entry(self, *, collection: str, key: str, managed_entry: ManagedEntry) -> None:
        await self._put(collection, {key: managed_entry}, managed_entry.ttl)

    @override
    async def _put_managed_entries(
        self,
        *,
        collection: str,
        keys: Sequence[str],
        managed_entries: Sequence[ManagedEntry],
        ttl: float | None,
        created_at: dt.datetime,
        expires_at: dt.datetime | None,
    ) -> None:
        await self._put(collection, dict(zip(keys, managed_entries, strict=True)), ttl)

    async def _put(self, collection: str, entries: dict[str, ManagedEntry], ttl: float | None) -> None:
        part = self._part(collection)
        values = {part + key: json.loads(entry.value_as_json) for key, entry in entries.items()}  # rule 2
        try:
            with ErrorsWithoutKeys():
                await self._open().aio.set_many(values, ttl=ttl)
        except EncodingError as error:
            raise SerializationError(str(error)) from error

    @override
    async def _delete_managed_entry(self, *, collection: str, key: str) -> bool:
        return await self._open().aio.delete(self._part(collection) + key)

    @override
    async def _delete_managed_entries(self, *, collection: str, keys: Sequence[str]) -> int:
        part = self._part(collection)
        return await self._open().aio.delete_many([part + key for key in keys])

    # -- collections --------------------------------------------------------------------------------------------------

    @override
    async def _get_collection_keys(self, *, collection: str, limit: int | None = None) -> list[str]:
        a = await self._current()
        return list(a.sub(self._part(collection)))[: limit or None]

    @override
    async def _get_collection_names(self, *, limit: int | None = None) -> list[str]:
        await self._current()
        names = dict.fromkeys(key.partition("/")[0] for key in self._all())
        return [unquote(name) for name in names][: limit or None]

    @override
    async def _delete_collection(self, *, collection: str) -> bool:
        entries = (await self._current()).sub(self._part(collection))
        found = len(entries) > 0
        await entries.clear()
        return found

    @override
    async def _delete_store(self) -> bool:
        await self._all().clear()
        return True


def _entry(a: AsyncDict[str, Any], key: str) -> ManagedEntry | None:
    """Read an entry from this machine's copy (rule 3)."""
    found = a.sync.versioned(key)
    if found is None:
        return None
    expires_at = None if found.ttl is None else dt.datetime.now(dt.UTC) + dt.timedelta(seconds=found.ttl)
    return ManagedEntry(value=found.value, expires_at=expires_at)
