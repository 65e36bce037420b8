"""Handles plain data that was stored by another version of a class, and so may have more fields or fewer.

The functions here walk through a value and its plain data together, because only the value tells which dicts stand for
a class, and for which.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set
from itertools import repeat
from typing import Any, Final, NamedTuple

import msgspec

from replidict.calls.typed.list_items import ListItem, paired
from replidict.calls.typed.plain_data import (
    FACTORY,
    NESTED,
    alias_paths,
    aliases_of,
    by_names,
    defaults_of,
    field_names,
    parts,
    without_root,
)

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
    """The dict or list in the new plain data that lacks the field, or None if it is unclear which one that is."""

    def keep(self) -> None:
        """Add the field to the new plain data."""
        if isinstance(self.record, list):
            self.record.append(self.data)
        else:
            self.record[self.name] = self.data

    def drop(self) -> None:
        """Undo `keep`. In a list, that must be the latest call."""
        del self.record[-1 if isinstance(self.record, list) else self.name]


def may_have_more(stored: Any, data: Any, in_order: bool) -> bool:
    """Whether `stored` has a key or an item that `data` lacks. If not, `unknown_fields` need not be called. With
    `in_order`, the items of a list are assumed to be where they were, which is faster but can miss a field."""
    if type(stored) is dict:
        if type(data) is not dict:
            return False
        if not stored.keys() <= data.keys():
            return True
        return any(may_have_more(item, data[key], in_order) for key, item in stored.items() if type(item) in NESTED)
    if type(stored) not in NESTED or type(data) not in (list, tuple):
        return False
    if len(stored) > len(data):
        return True
    if NESTED.isdisjoint(map(type, stored)):
        return False
    return any(map(may_have_more, stored, data, repeat(True))) if in_order else bool(stored != data)


def unknown_fields(old: Any, stored: Any, new: Any, data: Any) -> Iterator[Unknown]:
    """Yield the fields that would be lost if `data` replaced `stored`, because their class doesn't know them.

    `old` is the value of `stored`, or `UNREADABLE`. `new` is the value of `data`. If an object was removed, or replaced
    with one of another class, its unknown fields go with it.
    """
    old = without_root(old)
    new = without_root(new)
    kind: Any = type(new)
    if type(stored) not in NESTED or type(data) not in NESTED or isinstance(stored, dict) != isinstance(data, dict):
        return
    if old is not UNREADABLE and type(old) is not kind:
        return
    for name, field in _not_known(kind, old, stored):
        is_missing = name >= len(data) if isinstance(data, list | tuple) else name not in data
        if is_missing:
            yield Unknown(kind, name, field, data)
    stored = by_names(kind, stored) if isinstance(stored, dict) else stored
    old_parts = parts(old, stored)
    new_parts = parts(new, data)
    # Find where each part of the old value is in the new one, and then search these pairs recursively.
    moves = {step: step for step in new_parts}
    if isinstance(old, Mapping) and isinstance(new, Mapping) and len(old) == len(stored):  # 7 and "7" are the same key
        old_keys = _stored_keys(old, stored)
        new_keys = _stored_keys(new, data)
        moves = {old_keys[key]: new_keys[key] for key in new_keys if key in old_keys}
    elif isinstance(old, Set) and new and len({*map(type, old), *map(type, new)}) > 1:
        yield from _unplaced_fields_in_set(old, stored)
        return
    elif _is_list_of_records(old, new, stored):
        any_new = next(iter(new_parts.values()), UNREADABLE)
        old_items = [ListItem(old_parts.get(position, any_new), item) for position, item in enumerate(stored)]
        new_items = [ListItem(new_parts.get(position, any_new), item) for position, item in enumerate(data)]
        moves, unclear = paired(old_items, new_items)
        for position in unclear:
            yield from _unplaced_fields(*old_items[position])
    for source, target in moves.items():
        if target in new_parts and (source in stored if isinstance(stored, dict) else source < len(stored)):
            yield from unknown_fields(
                old_parts.get(source, UNREADABLE), stored[source], new_parts[target], data[target]
            )


def _is_list_of_records(old: Any, new: Any, stored: Any) -> bool:
    """Whether this is a list or set whose items may have moved, and may have fields. In a tuple such as
    `tuple[Line, int]`, each item has its place."""
    kind: Any = type(new)
    if isinstance(stored, dict) or field_names(kind) is not None or NESTED.isdisjoint(map(type, stored)):
        return False
    has_places = kind is tuple and 1 < len(stored) == len(new) == len(set(map(type, new)))
    return not (has_places and (old is UNREADABLE or [*map(type, old)] == [*map(type, new)]))


def _not_known(kind: Any, old: Any, stored: Any) -> list[tuple[Any, Any]]:
    """Return the name and the data of each field of a record that its class doesn't know."""
    names = field_names(kind)
    tag_field = getattr(getattr(kind, "__struct_config__", None), "tag_field", None)
    if not isinstance(stored, dict):  # an `array_like` Struct stores its tag, and then its fields by position
        return [] if names is None else list(enumerate(stored))[len(names) + (tag_field is not None) :]
    if names is not None:
        if stored.keys() <= names.keys():
            return []
        fields_with_value = names.keys() & stored.keys()
        for name, path in alias_paths(kind):  # a key that is read as an alias is not unknown
            if len(path) > 1:
                stored = _without(path, stored)
            elif name not in fields_with_value and path[0] in stored:  # each field reads only one of its keys
                stored = _without(path, stored)
                fields_with_value.add(name)
        return [(name, field) for name, field in stored.items() if name not in names and name != tag_field]
    is_typed_dict = isinstance(old, Mapping) and old.keys() < stored.keys()  # it has ignored the unknown keys
    return [(name, field) for name, field in stored.items() if is_typed_dict and name not in old]


def _without(path: list[Any], data: Any) -> Any:
    """Return plain data without the entry at this path, and without the dicts that contained nothing else."""
    step, *rest = path
    if not isinstance(data, dict) or step not in data:
        return data
    others = {key: item for key, item in data.items() if key != step}
    left = _without(rest, data[step]) if rest else None
    return data | {step: left} if left else others


def _unplaced_fields(value: Any, stored: Any) -> Iterator[Unknown]:
    """Yield all unknown fields in an item for which no place was found in the new list."""
    for owner, _, fields in incomplete_objects(value, stored):
        yield from (Unknown(type(owner), name, field, None) for name, field in fields)


def incomplete_objects(value: Any, stored: Any) -> Iterator[tuple[Any, Any, list[tuple[Any, Any]]]]:
    """Yield each object in a value whose class doesn't know all of its stored fields. Each result has the object, its
    plain data, and the name and data of each unknown field."""
    if type(stored) not in NESTED:
        return
    value = without_root(value)
    kind: Any = type(value)
    if fields := _not_known(kind, value, stored):
        yield value, stored, fields
    if not NESTED.isdisjoint(map(type, stored.values() if type(stored) is dict else stored)):
        stored = by_names(kind, stored) if isinstance(stored, dict) else stored
        for step, part in parts(value, stored).items():
            yield from incomplete_objects(part, stored[step])


def _unplaced_fields_in_set(value: Set[Any], stored: Any) -> Iterator[Unknown]:
    """Yield all unknown fields in a set of several classes. A set has no positions that would tell the class of a
    stored item, so the class that knows the most of it is assumed."""
    kinds: dict[Any, Any] = {type(each): each for each in value}
    samples = [each for kind, each in kinds.items() if field_names(kind) is not None]
    for item in stored:
        yield from min(([*_unplaced_fields(each, item)] for each in samples), key=len, default=[])


def _stored_keys(value: Mapping[Any, Any], data: dict[Any, Any]) -> dict[Any, Any]:
    """Return the key in the plain data for each key of a mapping."""
    were_converted = len(value) == len(data) and value.keys() != data.keys()
    return dict(zip(value, data if were_converted else value, strict=True))


def dicts_in(data: Any) -> Iterator[dict[Any, Any]]:
    """Yield every dict in plain data."""
    pending = [data] if type(data) in NESTED else []
    for each in pending:
        if type(each) is dict:
            yield each
        pending += [item for item in (each.values() if type(each) is dict else each) if type(item) in NESTED]


# -- renamed and added fields -----------------------------------------------------------------------------------------


def drop_aliases(value: Any, data: Any) -> None:
    """Remove from `data` the alias of each field that it also has under the field's own name. A key stays if
    another field needs it, as the first key of its `AliasPath`."""
    kind: Any = type(without_root(value))
    if isinstance(data, dict):
        needed = {alias for name, alias in aliases_of(kind) if name not in data}
        for _, alias in aliases_of(kind):
            if alias not in needed:
                data.pop(alias, None)
    for step, part in parts(value, data).items():
        drop_aliases(part, data[step])


def adopt_defaults(value: Any, data: Any, other: Any, other_data: Any) -> None:
    """Copy from `other` the fields of `value` that `data` lacks and a default factory has filled in. A factory may
    return something new each time, which would otherwise make the two values unequal."""
    value = without_root(value)
    other = without_root(other)
    kind: Any = type(value)
    if type(value) is not type(other) or type(data) not in NESTED:
        return
    value_parts = parts(value, data)
    other_parts = parts(other, other_data)
    if (names := field_names(kind)) is not None:
        if isinstance(data, dict):
            names_in_data = {*data, *(name for name, alias in aliases_of(kind) if alias in data)}
        else:
            names_in_data = set(list(names)[: len(value_parts)])
        assign = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else object.__setattr__
        for stored_name, name in names.items():
            if stored_name not in names_in_data and defaults_of(kind)[name] is FACTORY:
                assign(value, name, getattr(other, name))
    for step in value_parts.keys() & other_parts.keys():
        adopt_defaults(value_parts[step], data[step], other_parts[step], other_data[step])
