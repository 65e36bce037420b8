"""Turns objects into plain data, which the built-in codec can store, and checks what comes back from it.

A class with named fields becomes a dict, and an enum its value. No class name is stored.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
from collections import deque
from collections.abc import Callable, Hashable, Mapping, Set
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, Final
from uuid import UUID

import msgspec

from replidict.errors import EncodingError, brief
from replidict.machine.codec import encode

_SCALARS: Final = frozenset(
    {NoneType, bool, int, float, str, bytes, bytearray, Decimal, UUID, dt.datetime, dt.date, dt.time, dt.timedelta}
)
_SEQUENCES: Final = (list, tuple, deque)


class Mismatch(Exception):
    """A value does not fit its type. The message names the field."""


def at(path: str) -> str:
    """Return the end of a message that names a field, as msgspec writes it. The path "$" is the whole value."""
    return "" if path == "$" else f" - at `{path}`"


def is_model(kind: Any) -> bool:
    """Whether this is a pydantic model or a pydantic dataclass."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_fields__")


def _is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def field_names(kind: Any) -> Mapping[str, str] | None:
    """Return the attributes of a class with named fields, by the names under which they are stored. Returns None for
    any other class."""
    if issubclass(kind, msgspec.Struct):
        return dict(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))
    if is_model(kind):
        names = kind.__pydantic_fields__
    elif hasattr(kind, "__attrs_attrs__"):
        names = [field.name for field in kind.__attrs_attrs__]
    elif _is_named_tuple(kind):
        names = kind._fields
    elif dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    else:
        return None
    return {name: name for name in names}


def fields_of(value: Any) -> dict[Any, Any] | None:
    """Return the fields of an object with named fields, or None for any other value."""
    names = field_names(type(value))
    if names is None:
        return None
    fields = {stored: getattr(value, name, msgspec.UNSET) for stored, name in names.items()}
    if is_model(type(value)):
        fields |= getattr(value, "__pydantic_extra__", None) or {}
    return {name: field for name, field in fields.items() if field is not msgspec.UNSET}


def plain(value: Any, hook: Callable[[Any], Any], original: Any = None) -> Any:
    """Return the plain data for a value.

    `msgspec.to_builtins` is not enough, because it drops the names of a `NamedTuple`, and lists a set in an order that
    differs between processes.

    Args:
        value: The value.
        hook: Returns the plain data for a pydantic model, or for an object of an unknown class.
        original: If pydantic has dumped `value`, the object that it was given. pydantic drops those names, too.
    """
    kind = type(value)
    if kind in _SCALARS:
        return value
    if isinstance(value, Enum):
        return plain(value.value, hook)
    if is_model(kind):
        return hook(value)
    while getattr(type(original), "__pydantic_root_model__", False):
        original = original.root
    if kind is tuple and _is_named_tuple(type(original)) and len(value) == len(original):
        value = dict(zip(original._fields, value, strict=True))
    elif (fields := fields_of(value)) is not None:
        return plain_fields(value, fields, hook)
    if isinstance(value, Mapping):
        originals = original if isinstance(original, Mapping) else fields_of(original) or {}
        return {_plain_key(key, hook): plain(item, hook, originals.get(key)) for key, item in value.items()}
    if isinstance(value, _SEQUENCES):
        paired = original if isinstance(original, _SEQUENCES) and len(original) == len(value) else [None] * len(value)
        items = [plain(item, hook, before) for item, before in zip(value, paired, strict=True)]
        return tuple(items) if isinstance(value, tuple) else items
    if isinstance(value, Set):
        equal = {item: item for item in original} if isinstance(original, Set) else {}
        items = [plain(item, hook, equal.get(item)) for item in value]
        try:
            return frozenset(items) if isinstance(value, frozenset) else set(items)
        except TypeError:  # the items have become dicts
            with suppress(EncodingError):
                items.sort(key=encode)
            return items
    return hook(value)


def plain_fields(value: Any, fields: dict[str, Any], hook: Callable[[Any], Any]) -> Any:
    """Return the plain data for an object with these fields."""
    data = {name: plain(field, hook) for name, field in fields.items()}
    if getattr(type(value), "__pydantic_root_model__", False):
        return data["root"]
    if not isinstance(value, msgspec.Struct):
        return data
    config = value.__struct_config__
    data = data if config.tag_field is None else {config.tag_field: config.tag, **data}
    return list(data.values()) if config.array_like else data


def _plain_key(key: Any, hook: Callable[[Any], Any]) -> Hashable:
    if isinstance(key, tuple):  # including a `NamedTuple`, because a dict can't be a key
        return tuple(_plain_key(item, hook) for item in key)
    data = plain(key, hook)
    if not isinstance(data, Hashable):
        raise Mismatch(f"a {type(key).__name__} can't be stored as the key of a dict")
    return data


def check_classes(value: Any, back: Any, path: str = "$", is_default: bool = False) -> None:
    """Raise `Mismatch` if a part of `value` has another class in `back`, which was read from its plain data.

    `is_default` is True within the default of a model's field, which pydantic converts only when it reads it.
    """
    kind, other = type(value), type(back)
    if kind is other and kind in _SCALARS:
        return
    fields, others = fields_of(value), fields_of(back)
    if fields is not None and others is not None:
        if _is_same_class(kind, other):
            given = getattr(value, "__pydantic_fields_set__", fields)
            for name, field in fields.items():
                check_classes(field, others.get(name, field), f"{path}.{name}", name not in given)
            for field in dataclasses.fields(value) if dataclasses.is_dataclass(value) else ():
                # pydantic ignores what is stored for such a field. The second comparison lets NaN pass.
                if not field.init and fields.get(field.name) != others.get(field.name) == others.get(field.name):
                    raise Mismatch(f"a field with init=False would lose its value{at(f'{path}.{field.name}')}")
            return
    elif fields is None and others is None:
        if isinstance(value, Mapping) and isinstance(back, Mapping):
            _check_mapping(value, back, path, is_default)
            return
        if isinstance(value, (*_SEQUENCES, Set)) and isinstance(back, (*_SEQUENCES, Set)):
            _check_items(value, back, path, is_default)
            return
        if kind is other or value == back:  # for instance, 1 in a float field
            return
    if not (is_default and fields is None):
        raise Mismatch(f"{kind.__name__} would be read back as {other.__name__}{at(path)}")


def _is_same_class(kind: type, other: type) -> bool:
    """Whether `other` is `kind`, or is a generic model like `kind` with its type arguments."""
    return kind is other or getattr(other, "__pydantic_generic_metadata__", {}).get("origin") is kind


def _check_mapping(value: Mapping[Any, Any], back: Mapping[Any, Any], path: str, is_default: bool) -> None:
    in_order = list(back) if len(back) == len(value) else None
    for position, (key, item) in enumerate(value.items()):
        where = f"{path}[{brief(key)}]"
        if key in back:
            check_classes(item, back[key], where, is_default)
        elif in_order is not None:  # the key itself has changed
            check_classes(key, in_order[position], where, is_default)
            check_classes(item, back[in_order[position]], where, is_default)


def _check_items(value: Any, back: Any, path: str, is_default: bool) -> None:
    kinds, others = list(map(type, value)), list(map(type, back))
    if isinstance(value, Set) or isinstance(back, Set):
        for kind in set(kinds):  # a set has no positions by which to pair the items
            if kind not in _SCALARS and others and not any(_is_same_class(kind, other) for other in set(others)):
                raise Mismatch(f"{kind.__name__} would be read back as {others[0].__name__}{at(path + '[...]')}")
    elif kinds == others or set(kinds) != set(others):  # otherwise, a validator has sorted or filtered the items
        for position, (item, found) in enumerate(zip(value, back, strict=False)):
            check_classes(item, found, f"{path}[{position}]", is_default)
