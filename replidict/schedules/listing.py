"""`TypedListing`: lists the keys of a view with `type=` without the records of schedules, which fit no such type."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping
from typing import Any, TypeVar

from replidict.machine.outcomes import Item
from replidict.operations.keyspace import Keyspace
from replidict.operations.value_codec import ValueCodec
from replidict.schedules.records import FOLDER, decode_record, records_of

Row = TypeVar("Row", bound=tuple[Any, ...])


def is_hidden(codec: ValueCodec, key: object, data: bytes | None) -> bool:
    """Whether a view leaves out this key. The value must be a record, because a program's key may look the same."""
    return codec.converter is not None and _may_be_record(key) and decode_record(data or b"", codec.codec) is not None


def _may_be_record(key: object) -> bool:
    return type(key) is str and FOLDER in key


def without_records(codec: ValueCodec, items: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Return the items that a view lists."""
    if codec.converter is None:
        return items
    return {key: item for key, item in items.items() if not is_hidden(codec, key, item.value)}


def page_without_records(codec: ValueCodec, read: Callable[[int | None], list[Row]], limit: int | None) -> list[Row]:
    """Return a full page of the rows that a view lists. `read(limit)` returns rows that begin with a key and its item.
    A page with records is read again with a higher limit, so that it still shows one moment."""
    if codec.converter is None:
        return read(limit)
    asked = limit
    while True:
        rows = read(asked)
        shown = [row for row in rows if not is_hidden(codec, row[0], row[1].value)]
        if asked is None or limit is None or len(rows) < asked or len(shown) >= limit:
            return shown[:limit]
        asked = limit + 2 * (len(rows) - len(shown))


class TypedListing:
    """The methods of `Keyspace` that list all keys."""

    def __init__(self, keyspace: Keyspace, codec: ValueCodec) -> None:
        self._keyspace = keyspace
        self._codec = codec

    def items(self, *, values: bool = True) -> Mapping[Hashable, Item]:
        """Return all items, as `Keyspace.items` does."""
        items = self._keyspace.items(values=values)
        found = {
            key: item if item.value else self._keyspace.find(key) for key, item in items.items() if _may_be_record(key)
        }
        hidden = {key for key, item in found.items() if item is None or is_hidden(self._codec, key, item.value)}
        return {key: item for key, item in items.items() if key not in hidden} if hidden else items

    def count(self) -> int:
        """Return the number of keys. A partial copy doesn't know the queues, and so counts their records too."""
        keyspace = self._keyspace
        count = keyspace.count()
        for queue in keyspace.queue_prefixes():
            records = keyspace.pairs(records_of(queue), None, None)[1]
            count -= sum(is_hidden(self._codec, key, item.value) for key, item in records)
        return max(count, 0)
