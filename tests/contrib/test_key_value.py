"""The store for py-key-value-aio: a comparison with the library's `MemoryStore`, and what it promises beyond that."""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from key_value.aio.errors import SerializationError
from key_value.aio.protocols import key_value as protocols
from key_value.aio.stores.memory import MemoryStore

from replidict import Options, ReplicatedDict
from replidict.contrib.key_value import ReplidictStore
from replidict.contrib.opened import close_all
from replidict.testing import Cluster
from tests.support.adapters import close_dicts as close_dicts

pytestmark = pytest.mark.slow

Dict = ReplicatedDict[str, Any]


def test_it_has_the_librarys_protocols(replidict_dict: Dict) -> None:
    """The store implements the library's protocols, including those for listing and removing keys."""
    store = ReplidictStore(replidict_dict)
    for protocol in (
        protocols.AsyncKeyValue,
        protocols.AsyncEnumerateKeysProtocol,
        protocols.AsyncEnumerateCollectionsProtocol,
        protocols.AsyncDestroyCollectionProtocol,
        protocols.AsyncDestroyStoreProtocol,
    ):
        assert isinstance(store, protocol)


COLLECTIONS = [None, "a", "a/b", "%2F", "ü ", "a/b/"]
KEYS = ["", "b", "b/c", "/", "c%", "\ud800"]
VALUES: list[Any] = [
    {},
    {"text": "ü\ud800", "none": None, "yes": True, "float": 0.1, "huge": 2**80, "inf": math.inf},
    {"list": [(1, 2), {"3": {}}], "b": 1, "a": 2},
    {"nested": {1: {None: "keys become texts"}}},
    {"object": object()},
    {"bytes": b""},
    {"set": {1}},
    {1: "a number as the name"},
]


def random_call(draw: random.Random) -> Callable[[Any], Awaitable[object]]:
    """A random call. Any two stores with the same content must return the same."""
    collection = draw.choice(COLLECTIONS)
    keys = draw.choices(KEYS, k=draw.randrange(4))
    key = draw.choice(KEYS)
    value = draw.choice(VALUES)
    ttl = draw.choice([None, None, 1000, 0, -1, True])

    async def rounded(found: Awaitable[list[tuple[Any, float | None]]]) -> object:
        return [(value, left and round(left / 10)) for value, left in await found]

    async def collections_with_keys(store: Any) -> object:
        """The collections that have keys."""
        return {name for name in await store.collections() if await store.keys(name)}

    async def count_limited_keys(store: Any) -> object:
        """Only counts the keys, because each store decides which ones come first."""
        some = await store.keys(collection, limit=2)
        limit = len(await store.keys(collection, limit=0))
        return len(some), limit

    async def sorted_keys(store: Any) -> object:
        return sorted(await store.keys(collection))

    calls: list[Callable[[Any], Awaitable[object]]] = [
        lambda store: store.get(key, collection=collection),
        lambda store: store.get_many(keys, collection=collection),
        lambda store: rounded(store.ttl_many([key, *keys], collection=collection)),
        lambda store: store.put(key, value, collection=collection, ttl=ttl),
        lambda store: store.put_many(keys, [value] * len(keys), collection=collection, ttl=ttl),
        lambda store: store.delete(key, collection=collection),
        lambda store: store.delete_many(keys, collection=collection),
        collections_with_keys,
        count_limited_keys,
        sorted_keys,
    ]
    return draw.choice(calls)


async def outcome(call: Callable[[Any], Awaitable[object]], store: object) -> object:
    try:
        return await call(store)
    except Exception as error:  # noqa: BLE001 -- the other store has to raise the same
        return type(error), str(error)[:40]


def test_random_calls_do_what_they_do_to_a_memory_store(replidict_dict: Dict) -> None:
    """Results and errors are those of the library's `MemoryStore`, and other keys in the dict don't change."""
    replidict_dict["key_value"] = 1
    replidict_dict["key_valuable"] = 1
    draw = random.Random(7)

    async def compare() -> None:
        ours = ReplidictStore(replidict_dict)
        theirs = MemoryStore()
        for number in range(600):
            call = random_call(draw)
            assert await outcome(call, ours) == await outcome(call, theirs), number
        assert await ours.destroy()

    asyncio.run(compare())
    assert dict(replidict_dict) == {"key_value": 1, "key_valuable": 1}


def test_all_or_nothing_is_put(replidict_dict: Dict) -> None:
    """If one of several values isn't JSON, none is stored."""
    store = ReplidictStore(replidict_dict)
    with pytest.raises(SerializationError):
        asyncio.run(store.put_many(["a", "b"], [{}, {"object": object()}]))
    assert not replidict_dict


def test_too_large_for_the_dict(tmp_path: Path) -> None:
    """If the dict refuses a value, the error is one that the library's users expect. It doesn't contain the key, which
    may be a token."""
    d = ReplicatedDict[str, Any](tmp_path / "d", options=Options(max_value_bytes=100))
    with d, pytest.raises(SerializationError, match=r"^a value of .*max_value_bytes"):
        asyncio.run(ReplidictStore(d).put("key", {"text": "x" * 100}))


def test_an_entry_is_over_in_time(replidict_dict: Dict) -> None:
    """An entry is gone when its ttl is over, even if the dict still shows it."""

    async def main() -> None:
        store = ReplidictStore(replidict_dict.aio)
        await store.put("stays", {})
        await store.put_many(["one", "two"], [{}, {}], ttl=0.2)
        await store.put("three", {}, ttl=0.2)
        await asyncio.sleep(0.21)
        found = await store.get("three"), await store.ttl("two"), await store.keys()
        assert found == (None, (None, None), ["stays"])

    asyncio.run(main())


def test_any_machine_goes_on(replidict_cluster: Cluster) -> None:
    """What was stored on one machine is there on another, however soon it is read."""

    async def main() -> None:
        stores = [ReplidictStore(d) for d in replidict_cluster]
        for number in range(60):
            here = stores[number % 3]
            there = stores[(number + 1) % 3]
            await here.put("session", {"calls": number})
            assert await there.get("session") == {"calls": number}

    asyncio.run(main())


def test_a_store_opens_its_dict(tmp_path: Path) -> None:
    """A store that was given a path works in any event loop, and again after it was closed. Other stores in the process
    share its dict, and other processes its node."""
    store = ReplidictStore(path=tmp_path)

    async def count() -> int:
        async with store:
            number = (await store.get("count") or {"number": 0})["number"] + 1
            await store.put("count", {"number": number})
        assert await ReplidictStore(path=str(tmp_path)).get("count") == {"number": number}
        return int(number)

    assert [asyncio.run(count()) for _ in range(3)] == [1, 2, 3]
    close_all()
    assert asyncio.run(count()) == 4
    with ReplicatedDict[str, Any](tmp_path, share=True) as other:
        assert other.get("key_value/default_collection/count", linearizable=True) == {"number": 4}


def test_a_dict_that_was_given_stays_open(replidict_dict: Dict) -> None:
    """Closing the store doesn't close the dict."""

    async def main() -> None:
        async with ReplidictStore(replidict_dict, prefix="mcp/", default_collection="state") as store:
            await store.put("a", {})
        await store.close()

    asyncio.run(main())
    assert list(replidict_dict) == ["mcp/state/a"]


def test_destroy_refuses_a_prefix_that_covers_its_neighbours(replidict_dict: Dict) -> None:
    """A store with the prefix "kv" can't tell its keys from those of "kv2", so it only destroys collections."""

    async def main() -> None:
        store, neighbour = (ReplidictStore(replidict_dict, prefix=each) for each in ("kv", "kv2"))
        for each in (store, neighbour):
            await each.put("ann", {}, collection="settings")
        with pytest.raises(ValueError, match=r"'kv2': call destroy_collection.*collections\(\) also lists.*'kv/'"):
            await store.destroy()
        assert await store.destroy_collection("settings")

    asyncio.run(main())
    assert list(replidict_dict) == ["kv2settings/ann"]


def test_a_dict_may_be_all_the_stores(replidict_dict: Dict) -> None:
    """With an empty prefix, the store uses the whole dict."""

    async def main() -> None:
        store = ReplidictStore(replidict_dict, prefix="")
        await store.put("a", {}, collection="b")
        assert list(replidict_dict) == ["b/a"] and await store.collections() == ["b"]
        assert await store.destroy()

    asyncio.run(main())
    assert not replidict_dict
