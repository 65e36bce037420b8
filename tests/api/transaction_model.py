"""A model of a transaction, and the calls in which tests compare the two."""

from collections.abc import Callable
from typing import Any


class Model(dict[Any, Any]):
    """A dict with the other methods of a transaction."""

    def increment(self, key: Any, by: int) -> int:
        self[key] = self.get(key, 0) + by
        return int(self[key])

    def scan(self, after: str, limit: int) -> list[tuple[str, int]]:
        return sorted((key, value) for key, value in self.items() if isinstance(key, str) and key > after)[:limit]


CALLS: dict[str, Callable[[Any, Any, int], object]] = {
    "set": lambda m, key, value: m.__setitem__(key, value),
    "get": lambda m, key, value: m[key],
    "get with default": lambda m, key, value: m.get(key, value),
    "update": lambda m, key, value: m.update({key: value, "b": value}),
    "in": lambda m, key, value: key in m,
    "del": lambda m, key, value: m.__delitem__(key),
    "setdefault": lambda m, key, value: m.setdefault(key, value),
    "pop": lambda m, key, value: m.pop(key),
    "pop with default": lambda m, key, value: m.pop(key, value),
    "popitem": lambda m, key, value: m.popitem(),
    "increment": lambda m, key, value: m.increment(key, value),
    "clear": lambda m, key, value: m.clear(),
    "len": lambda m, key, value: len(m),
    "iterate": lambda m, key, value: ([repr(key) for key in m], list(reversed(m))),
    "views": lambda m, key, value: (list(m.items()), list(m.values()), list(reversed(m.keys()))),
    "scan": lambda m, key, value: m.scan(after="a", limit=1),
}


def outcome(m: Any, name: str, key: Any, value: int) -> object:
    try:
        return CALLS[name](m, key, value)
    except KeyError as error:
        return repr(error)
