"""Deals with plain data that another version of a class has stored: it may have more fields, or fewer.

The functions here walk through a value and its plain data together, because only the value tells which dicts stand for
a class, and for which.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from itertools import product
from typing import Any, Final, NamedTuple

import msgspec

from replidict.operations.plain_data import FACTORY, aliases_of, defaults_of, field_names, parts, without_root

_NESTED: Final = frozenset({dict, list, tuple})

COMPARISONS_MAX: Final = 100_000
"""If more comparisons would be needed to pair the changed items of a list, they are paired by position."""

UNREADABLE: Final = object()
"""Stands for the value of stored data that does not fit the type."""


# -- unknown fields ---------------------------------------------------------------------------------------------------


class Unknown(NamedTuple):
    """A stored field that its class doesn't know."""

    owner: type
    name: Any
    """The name of the field, or its position in an `array_like` Struct."""
    data: Any
    """What is stored in the field."""
    record: Any
    """The dict or list in the new plain data that lacks the field."""

    def keep(self) -> None:
        """Add the field to the new plain data."""
        if isinstance(self.record, list):
            self.record.append(self.data)
        else:
            self.record[self.name] = self.data

    def drop(self) -> None:
        """Undo `keep`. In a list, that must be the latest call."""
        del self.record[-1 if isinstance(self.record, list) else self.name]


def may_have_more(stored: Any, data: Any) -> bool:
    """Whether `stored` has a key or an item that `data` lacks. If not, `unknown_fields` need not be called."""
    if type(stored) is dict:
        if type(data) is not dict:
            return False
        if not stored.keys() <= data.keys():
            return True
        return any(may_have_more(item, data[key]) for key, item in stored.items() if type(item) in _NESTED)
    if type(stored) not in _NESTED or type(data) not in (list, tuple):
        return False
    if len(stored) > len(data):
        return True
    return not _NESTED.isdisjoint(map(type, stored)) and any(map(may_have_more, stored, data))


def unknown_fields(old: Any, stored: Any, new: Any, data: Any) -> Iterator[Unknown]:
    """Yield the fields that would be lost if `data` replaced `stored`, because their class doesn't know them.

    `old` is the value of `stored`, or `UNREADABLE`. `new` is the value of `data`. If an object was removed, or replaced
    with one of another class, its unknown fields go with it.
    """
    old, new = without_root(old), without_root(new)
    kind: Any = type(new)
    if type(stored) not in _NESTED or type(data) not in _NESTED or isinstance(stored, dict) != isinstance(data, dict):
        return
    if old is not UNREADABLE and type(old) is not kind:
        return
    names, steps = field_names(kind), None
    if isinstance(stored, dict):
        if names is not None:
            known = {*names, *(alias for _, alias in aliases_of(kind))}
            stored = _by_names(kind, stored)
        elif isinstance(old, Mapping) and old.keys() < stored.keys():  # a `TypedDict`, which ignores unknown keys
            known = set(old)
        else:
            known = set(stored)
            if isinstance(old, Mapping) and isinstance(new, Mapping):  # 7 and "7" may be the same key
                was, now = _stored_keys(old, stored), _stored_keys(new, data)
                steps = [(was[key], now[key]) for key in now if key in was]
        for name in [name for name in stored if name not in known and name not in data]:
            yield Unknown(kind, name, stored[name], data)
    elif names is not None:
        for position in range(len(data), len(stored)):
            yield Unknown(kind, position, stored[position], data)
    elif not _NESTED.isdisjoint(map(type, stored)):
        steps = _paired(stored, data)
    olds, news = parts(old, stored), parts(new, data)
    for before, after in [(step, step) for step in news] if steps is None else steps:
        if after in news and (before in stored if isinstance(stored, dict) else before < len(stored)):
            yield from unknown_fields(olds.get(before, UNREADABLE), stored[before], news[after], data[after])


def _stored_keys(value: Mapping[Any, Any], data: dict[Any, Any]) -> dict[Any, Any]:
    """Return the key in the plain data for each key of a mapping."""
    were_converted = len(value) == len(data) and value.keys() != data.keys()
    return dict(zip(value, data if were_converted else value, strict=True))


def _by_names(kind: Any, stored: dict[Any, Any]) -> dict[Any, Any]:
    """Return a record that also has each field under its own name, if it was stored under an alias."""
    return {
        name: stored[alias]
        for name, alias in aliases_of(kind)
        if alias in stored and not hasattr(kind.__pydantic_fields__[name].validation_alias, "path")
    } | stored


def _paired(stored: Any, data: Any) -> list[tuple[int, int]]:
    """Return the old and the new position of each item that is still in a list, which may have been reordered.

    Unchanged items are paired first, and then those that have the most fields in common. Items with nothing in common
    are paired only if they are at the same position, and the list has kept its length.
    """
    names = set(_keys_in(data))
    olds = [_only(names, item) for item in stored]
    unchanged = defaultdict[str, deque[int]](deque)
    for position, item in enumerate(olds):
        unchanged[repr(item)].append(position)
    found = {same.popleft(): position for position, item in enumerate(data) if (same := unchanged[repr(item)])}
    left, free = sorted(set(range(len(olds))) - found.keys()), set(range(len(data))) - set(found.values())
    few = len(left) * len(free) <= COMPARISONS_MAX
    candidates = product(left, free) if few else zip(left, sorted(free), strict=False)
    ranked = sorted((-_in_common(olds[old], data[new]), abs(old - new), old, new) for old, new in candidates)
    for common, distance, old, new in ranked:
        if old not in found and new in free and (common or (not distance and len(olds) == len(data))):
            found[old] = new
            free.remove(new)
    return list(found.items())


def dicts_in(data: Any) -> Iterator[dict[Any, Any]]:
    """Yield every dict in plain data."""
    pending = [data] if type(data) in _NESTED else []
    for each in pending:
        if type(each) is dict:
            yield each
        pending += [item for item in (each.values() if type(each) is dict else each) if type(item) in _NESTED]


def _keys_in(data: Any) -> Iterator[Any]:
    return (key for each in dicts_in(data) for key in each)


def _only(names: set[Any], data: Any) -> Any:
    """Return plain data without the keys that are not in `names`."""
    if type(data) is dict:
        return {key: _only(names, item) for key, item in data.items() if key in names}
    return type(data)(_only(names, item) for item in data) if type(data) in _NESTED else data


def _in_common(one: Any, other: Any) -> float:
    """Return the number of equal fields or items. A nested one that is partly equal counts half."""
    if type(one) is not type(other) or type(one) not in _NESTED:
        return 0
    pairs = ((one[key], other[key]) for key in one if key in other) if type(one) is dict else zip(one, other)  # noqa: B905 -- the lengths may differ
    return sum(left == right or bool(_in_common(left, right)) / 2 for left, right in pairs)


# -- renamed and added fields -----------------------------------------------------------------------------------------


def drop_aliases(value: Any, data: Any) -> None:
    """Remove from `data` the alias of each field that it also has under the field's own name."""
    kind: Any = type(without_root(value))
    if isinstance(data, dict):
        for name, alias in aliases_of(kind):
            if name in data:
                data.pop(alias, None)
    for step, part in parts(value, data).items():
        drop_aliases(part, data[step])


def adopt_defaults(value: Any, data: Any, other: Any, other_data: Any) -> None:
    """Change the fields of `value` that a default factory has filled in, because `data` lacks them, to those of
    `other`."""
    value, other = without_root(value), without_root(other)
    kind: Any = type(value)
    if type(value) is not type(other) or type(data) not in _NESTED:
        return
    mine, others = parts(value, data), parts(other, other_data)
    if (names := field_names(kind)) is not None:
        if isinstance(data, dict):
            given = {*data, *(name for name, alias in aliases_of(kind) if alias in data)}
        else:
            given = set(list(names)[: len(mine)])
        assign = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
        for stored, name in names.items():
            if stored not in given and defaults_of(kind)[name] is FACTORY:
                assign(value, name, getattr(other, name))
    for step in mine.keys() & others.keys():
        adopt_defaults(mine[step], data[step], others[step], other_data[step])
