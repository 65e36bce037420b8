"""Hides the records of schedules from views with `type=`.

A schedule stores its record under its queue's prefix. A view with a type can't decode that value, so its listings leave
the key out.
"""

from collections.abc import Callable, Hashable, Mapping
from typing import Any

from replidict.api.scheduling.records import FOLDER, decode_record, records_of
from replidict.calls.keyspace import Keyspace
from replidict.calls.value_codec import ValueCodec
from replidict.fsm.outcomes import Item
from replidict.local_copy.key_ranges import FrozenPart
from replidict.messages.queries import CountJobs, pack_text

KEYS_PER_QUERY = 100
"""Listing this many keys through the node is assumed to take as long as one more query."""


def is_hidden(codec: ValueCodec, key: object, data: bytes | None) -> bool:
    """Whether a view leaves out this key. The value is checked too, because a program's key may look like a
    record's."""
    if codec.converter is None or type(key) is not str or FOLDER not in key:
        return False
    return decode_record(data or b"", codec.codec) is not None


def _like_records(items: Mapping[Any, Any]) -> list[str]:
    return [key for key in items if type(key) is str and FOLDER in key]


def _without(items: Mapping[Any, Any], hidden: set[str]) -> Mapping[Any, Any]:
    return {key: item for key, item in items.items() if key not in hidden} if hidden else items


def without_records(codec: ValueCodec, items: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Return the items that a view lists."""
    if codec.converter is None:
        return items
    return _without(items, {key for key in _like_records(items) if is_hidden(codec, key, items[key].value)})


def page_without_records[Row: tuple[Any, ...]](
    codec: ValueCodec, read: Callable[[int | None], list[Row]], limit: int | None
) -> list[Row]:
    """Return a full page of the rows that a view lists. `read(limit)` returns rows that begin with a key and its item.
    A page with records is read again with a higher limit, so that it still shows one moment."""
    if codec.converter is None:
        return read(limit)
    if limit is None:
        return _visible_rows(codec, read(None))
    read_limit = limit
    while True:
        rows = read(read_limit)
        visible_rows = _visible_rows(codec, rows)
        is_last_page = len(rows) < read_limit
        if is_last_page or len(visible_rows) >= limit:
            return visible_rows[:limit]
        read_limit = limit + 2 * (len(rows) - len(visible_rows))


def _visible_rows[Row: tuple[Any, ...]](codec: ValueCodec, rows: list[Row]) -> list[Row]:
    return [row for row in rows if FOLDER not in row[0] or not is_hidden(codec, row[0], row[1].value)]


class TypedListing:
    """Like `Keyspace.items` and `Keyspace.count`, but without the records of schedules."""

    def __init__(self, keyspace: Keyspace, codec: ValueCodec) -> None:
        self._keyspace = keyspace
        self._codec = codec

    def items(self, *, values: bool = True) -> Mapping[Hashable, Item]:
        """Return all items, as `Keyspace.items` does."""
        items = self._keyspace.items(values=values)
        keys = self._like_records_in(items) if isinstance(items, FrozenPart) else _like_records(items)
        candidates = {key: items[key] if items[key].value else self._keyspace.find(key) for key in keys}
        hidden = {key for key, item in candidates.items() if item is None or is_hidden(self._codec, key, item.value)}
        return _without(items, hidden)

    def _like_records_in(self, part: FrozenPart) -> list[str]:
        """Like `_like_records`, but without iterating over all keys of the part. A record that was in the part, and has
        been deleted since, is among its changed keys."""
        candidates = [*self._keyspace.copied_keys_containing(FOLDER), *part.changed_keys()]
        return [key for key in candidates if FOLDER in key and key in part]

    def count(self) -> int:
        """Return the number of keys."""
        keyspace = self._keyspace
        count = keyspace.count()
        if not count:
            return 0
        if keyspace.lists(keyspace.prefix):  # the keys are copied
            candidates = [(key, keyspace.find(key)) for key in keyspace.copied_keys_containing(FOLDER)]
            possible_records = [(key, item) for key, item in candidates if item is not None]
        else:  # ask the node for the records of each queue, unless listing all keys is cheaper
            queues = keyspace.ask(CountJobs(pack_text(keyspace.prefix), nested=True)).job_counts
            if count < KEYS_PER_QUERY * (len(queues) - 1):
                return len(self.items(values=False))
            possible_records = []
            for queue in queues:
                _, pairs = keyspace.pairs(records_of(queue), after=None, limit=None)
                possible_records += pairs
        record_count = sum(is_hidden(self._codec, key, item.value) for key, item in possible_records)
        return max(count - record_count, 0)
