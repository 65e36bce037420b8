"""What readers see in place of the map: while a command changes several keys, or while the map is unavailable."""

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from typing import Any, NoReturn, override

from replidict.fsm.outcomes import Item
from replidict.text import without_contents


def _delegate(name: str) -> Any:
    return lambda self, *arguments: getattr(self.find(), name)(*arguments)


class UnavailableMap(dict[Any, Any]):
    """A placeholder for a map that is currently unavailable. `find` blocks until it can return the real map, or raises
    an error if the map is permanently unavailable."""

    __sentry_repr__ = without_contents

    def __init__(self, find: Callable[[], dict[Any, Any]]) -> None:
        super().__init__()
        self.find = find

    __getitem__ = _delegate("__getitem__")
    __contains__ = _delegate("__contains__")
    __iter__ = _delegate("__iter__")
    __len__ = _delegate("__len__")
    get = _delegate("get")
    copy = _delegate("copy")


class ClosedMap(UnavailableMap):
    """The map of a closed dict. It keeps only its length, for `status`. Any other use calls `fail`, so that a read that
    races with `close` raises an error instead of finding an empty map."""

    def __init__(self, fail: Callable[[], NoReturn], length: int) -> None:
        super().__init__(fail)
        self._length = length

    __reversed__ = _delegate("__reversed__")
    keys = _delegate("keys")
    items = _delegate("items")
    values = _delegate("values")

    @override
    def __len__(self) -> int:
        return self._length


class Overlay(dict[Hashable, "Item"]):
    """The map with all changes of the current command. Readers use it while the changes are being moved to `items`."""

    __sentry_repr__ = without_contents

    def __init__(self, items: dict[Hashable, Item], changed: Mapping[Hashable, Item | None]) -> None:
        """`changed` maps each changed key to its new item, or to None if the key was removed."""
        super().__init__()
        self._items = items
        self._changed = changed

    @override
    def get(self, key: Hashable, default: Any = None) -> Any:
        item = self._changed[key] if key in self._changed else self._items.get(key)
        return default if item is None else item

    @override
    def __getitem__(self, key: Hashable) -> Item:
        item: Item | None = self.get(key)
        if item is None:
            raise KeyError(key)
        return item

    @override
    def __contains__(self, key: object) -> bool:
        return self.get(key) is not None

    @override
    def copy(self) -> dict[Hashable, Item]:
        copied = self._items.copy()
        for key, item in self._changed.items():
            put_item(copied, key, item)
        return copied

    @override
    def __iter__(self) -> Iterator[Hashable]:
        return iter(self.copy())

    @override
    def __len__(self) -> int:
        return len(self.copy())


class UnexpiredMap(Overlay):
    """The map without the expired keys that the next log entry will remove."""

    def __init__(self, items: dict[Hashable, Item], hidden: Iterable[Hashable]) -> None:
        self.hidden: dict[Hashable, Item | None] = dict.fromkeys(hidden)
        super().__init__(items, self.hidden)

    @override
    def __len__(self) -> int:
        return len(self._items) - len(self.hidden)


class KeysUnder(Mapping[Hashable, None]):
    """Like `dict.fromkeys(keys)`, for all the `keys` that have `prefix`. A real dict would be slow to build."""

    def __init__(self, prefix: str, keys: list[Hashable]) -> None:
        self._prefix = prefix
        self._keys = keys

    @override
    def __getitem__(self, key: Hashable) -> None:
        if type(key) is not str or not key.startswith(self._prefix):
            raise KeyError(key)

    @override
    def __iter__(self) -> Iterator[Hashable]:
        return iter(self._keys)

    @override
    def __len__(self) -> int:
        return len(self._keys)


def put_item(items: dict[Hashable, Item], key: Hashable, item: Item | None) -> None:
    """Store or remove a key in a map. A key that was removed and stored again goes to the end."""
    old_item = items.get(key)
    if old_item is not None and (item is None or item.position != old_item.position):
        del items[key]
    if item is not None:
        items[key] = item
