"""`ReplidictStore`: a store for py-key-value-aio, the library that FastMCP uses to store its state.

Rules:

1. Reads include every write that has completed on any machine, because a client's next call may reach a different
   machine. `linearizable=False` turns this off.
2. Values are converted to JSON and back before they are stored, so a program reads the same values as it would
   from the library's own stores. The dict contains the converted values, not JSON text.
3. An entry has expired as soon as either the cluster's clock or the wall clock says so (see `entries`).
"""

import asyncio
import datetime as dt
import json
import os
from collections.abc import Iterable, Sequence
from typing import Any, override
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

from replidict import EncodingError, ReplicatedDict
from replidict.api.for_adapters.dicts import may_write
from replidict.api.for_adapters.lookup import Lookup
from replidict.api.for_adapters.settings import check_complete
from replidict.contrib.calls import ErrorsWithoutKeys, guarded
from replidict.contrib.entries import EntriesRead, TimedEntries, ttl_of
from replidict.contrib.keys import DIGEST_LENGTH, fitted
from replidict.contrib.old_deadlines import DEADLINES
from replidict.contrib.opened import opener
from replidict.contrib.settings import dict_and_settings
from replidict.runtime.error_reports import hiding_credentials
lazy from replidict.aio import AsyncDict


class ReplidictStore(
    BaseContextManagerStore,
    BaseEnumerateKeysStore,
    BaseEnumerateCollectionsStore,
    BaseDestroyStore,
    BaseDestroyCollectionStore,
):
    """A py-key-value-aio store in a `ReplicatedDict`, shared by all processes and machines of a cluster.

    Args:
        d: An open `ReplicatedDict` or `AsyncDict`, which the store never closes. Or a `replidict:` URL.
        path: The directory or URL of the dict to open if `d` is None. The dict is opened immediately if `address` is
            given, otherwise on first use. It is closed at exit.
        prefix: The prefix of this store's keys. Each store in the same dict needs a different one, and none may
            begin with another. If it ends in a letter or digit, `destroy` raises `ValueError`, because it can't tell
            these keys from a longer prefix's.
        default_collection: The collection for calls that don't name one.
        linearizable: Whether a read sees every write that has returned in any process, as it does by default. With
            False, this process copies the entries: reads are faster and need no majority, but may return stale data.
        arguments: Other arguments of `ReplicatedDict`; `share=True` is the default. Or, instead of a directory,
            `connect=ADDRESSES` and other arguments of `ReplicatedDict.connect`, which is called on first use.

    Example:
        >>> async def main():
        ...     store = ReplidictStore(d)
        ...     await store.put("alice", {"theme": "dark"}, collection="settings", ttl=3600)
        ...     return await store.get("alice", collection="settings")
        >>> asyncio.run(main()), list(d.sub("key_value/"))
        ({'theme': 'dark'}, ['settings/alice'])
    """

    @hiding_credentials
    def __init__(
        self,
        d: ReplicatedDict[str, Any] | AsyncDict[str, Any] | str | None = None,
        *,
        path: str | os.PathLike[str] | None = None,
        prefix: str = "key_value/",
        default_collection: str | None = None,
        linearizable: bool | None = None,
        **arguments: Any,
    ) -> None:
        store_settings = {"prefix": prefix, "default_collection": default_collection, "linearizable": linearizable}
        d, settings = dict_and_settings(ReplidictStore, d, path, **store_settings, **arguments)
        prefix, default_collection, linearizable = map(settings.pop, store_settings)
        super().__init__(client_provided_by_user=True, default_collection=default_collection, stable_api=True)
        self._linearizable = linearizable is not False
        self._opener = opener(d, prefix, settings, self._linearizable)
        self._prefix = prefix

    @override
    async def setup(self) -> None:
        """Open the dict if it is not open. The base class calls this before every operation."""
        if self._opener.would_block:
            await asyncio.to_thread(self._opener)
        await super().setup()

    def _collection_prefix(self, collection: str) -> str:
        """Return the prefix of a collection's keys in the dict. The keys of other collections never begin with it."""
        name = quote(collection, safe="", errors="surrogatepass")
        return fitted(self._opener(), self._prefix, name, room=1 + DIGEST_LENGTH) + "/"

    def _keys(self, collection: str, keys: Iterable[str]) -> list[str]:
        """Convert a collection's keys to the keys that are used in the dict."""
        d = self._opener()
        prefix = self._collection_prefix(collection)
        return [fitted(d, prefix, key) for key in keys]

    @property
    def _entries(self) -> TimedEntries:
        return TimedEntries(self._opener())

    @guarded
    async def _listing(self, prefix: str, linearizable: bool) -> EntriesRead:
        return await self._entries.alisting(prefix, linearizable)

    async def _listed(self, prefix: str, linearizable: bool) -> list[str]:
        """Return the keys of the entries that begin with `prefix`, without that prefix."""
        seen = await self._listing(prefix, linearizable)
        return [key.removeprefix(prefix) for key in seen.stored if key in seen]

    # -- entries ------------------------------------------------------------------------------------------------------

    @override
    async def _get_managed_entry(self, *, collection: str, key: str) -> ManagedEntry | None:
        return (await self._get_managed_entries(collection=collection, keys=[key]))[0]

    @override
    @guarded
    async def _get_managed_entries(self, *, collection: str, keys: Sequence[str]) -> list[ManagedEntry | None]:
        dict_keys = self._keys(collection, keys)
        entries = await self._entries.aread(dict_keys, self._linearizable)
        with ErrorsWithoutKeys():
            return [_entry(entries, key) for key in dict_keys]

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

    @guarded
    async def _put(self, collection: str, given: dict[str, ManagedEntry], timeout: float | None) -> None:
        entries = self._entries
        ttl = ttl_of(timeout)
        values = [json.loads(entry.value_as_json) for entry in given.values()]  # as the library's own stores do
        pairs = dict(zip(self._keys(collection, given), values, strict=True))
        try:
            with ErrorsWithoutKeys():
                await entries.aput(pairs, ttl)
        except EncodingError as error:
            raise SerializationError(str(error)) from error

    @override
    async def _delete_managed_entry(self, *, collection: str, key: str) -> bool:
        return await self._delete_managed_entries(collection=collection, keys=[key]) > 0

    @override
    @guarded
    async def _delete_managed_entries(self, *, collection: str, keys: Sequence[str]) -> int:
        """Delete entries, and return how many existed. Those whose wall-clock deadline has passed don't count, although
        the dict may still have them."""
        entries = self._entries
        dict_keys = set(self._keys(collection, keys))
        aio = entries.d.aio
        current = await entries.aread(dict_keys, linearizable=True)
        overdue = set(filter(current.is_overdue, dict_keys))
        # Delete overdue entries by their revisions, so that an entry that was stored since doesn't vanish uncounted.
        revisions = {key: current.revision(key) for key in overdue}
        deletions = [aio.delete(key, revision=revision) for key, revision in revisions.items() if revision]
        await asyncio.gather(*deletions)
        return await aio.delete_many(dict_keys - overdue)

    # -- collections --------------------------------------------------------------------------------------------------

    @override
    async def _get_collection_keys(self, *, collection: str, limit: int | None = None) -> list[str]:
        return (await self._listed(self._collection_prefix(collection), self._linearizable))[: limit or None]

    @override
    async def _get_collection_names(self, *, limit: int | None = None) -> list[str]:
        names = dict.fromkeys(key.partition("/")[0] for key in await self._listed(self._prefix, self._linearizable))
        return [unquote(name, errors="surrogatepass") for name in names][: limit or None]

    @override
    async def _delete_collection(self, *, collection: str) -> bool:
        prefix = self._collection_prefix(collection)
        seen = await self._listing(prefix, linearizable=True)
        if not seen.stored and may_write(self._opener(), prefix):  # without that right, `_clear` raises the error
            return False  # an entry that was stored since must not vanish unreported
        had_entries = any(key in seen for key in seen.stored)
        await self._clear(prefix)
        return had_entries

    @override
    async def _delete_store(self) -> bool:
        try:
            check_complete(self._prefix, partial=False)
        except ValueError:
            raise ValueError(
                f"destroy() would also remove the entries of a store with the prefix {self._prefix + '2'!r}: call "
                "destroy_collection() with the names of your own collections (collections() also lists that store's), "
                f"or use a prefix that ends with a separator, such as {self._prefix + '/'!r}, under which the store "
                "begins empty"
            ) from None
        await self._clear(self._prefix)
        return True

    @guarded
    async def _clear(self, prefix: str) -> None:
        """Remove the entries whose keys begin with `prefix`, and their deadlines."""
        aio = self._opener().aio
        # Only old entries have second keys, so a token usually needs no right to them.
        second_keys = await Lookup(aio.sync, linearizable=False, timeout=None).ato_clear(DEADLINES + prefix)
        await (aio.sub(prefix) if prefix else aio).clear()
        await aio.delete_many(second_keys)


def _entry(seen: EntriesRead, key: str) -> ManagedEntry | None:
    """Return an entry, unless it has expired by the cluster's clock or by the wall clock."""
    left = seen.seconds_left(key)
    value = seen.get(key)
    if value is None:
        return None
    expires_at = None if left is None else dt.datetime.now(dt.UTC) + dt.timedelta(seconds=left)
    return ManagedEntry(value=value, expires_at=expires_at)
