"""`sort_key`: what `Index.scan` sorts a result or a bound by.

A key can be compared only with the keys of values of the same kind, so that a bound of the wrong type still raises
`TypeError`. A class that defines its own order keeps it.
"""

from datetime import datetime, timezone
from enum import Enum, Flag
from functools import lru_cache
from typing import Any

import msgspec

from replidict.text import brief

_PLAIN = frozenset({str, int, bool, bytes, type(None)})
"""The usual types that are their own keys."""

_fixed_zone = lru_cache(timezone)
"""Returns one zone for each offset, because times compare much faster if they share theirs."""


class EnumMember(msgspec.Struct, order=True, frozen=True):
    """The key of a member of an Enum that has no order of its own."""

    kind: type
    place: int


def sort_key(value: Any) -> Any:
    """Return the key for a value. Raises `TypeError` for NaN and sets, which would scramble a sorted list."""
    kind: Any = type(value)
    if kind in _PLAIN or (kind is tuple and _PLAIN.issuperset(map(type, value))):
        return value
    if isinstance(value, (tuple, list)):
        keys = [*map(sort_key, value)]
        if kind.__lt__ is tuple.__lt__:
            return tuple(keys)
        return keys if kind.__lt__ is list.__lt__ else value
    if isinstance(value, (set, frozenset)):
        raise TypeError(f"scan() can't sort by {brief(value)}, because sets have no order. For tags, keep index keys")
    if value != value:
        raise TypeError(f"scan() can't sort by {brief(value)}, because NaN has no order")
    if isinstance(value, datetime) and kind.__lt__ is datetime.__lt__:
        return _with_fixed_offset(value)
    if isinstance(value, Enum) and not _has_own_order(kind):
        if isinstance(value, Flag):  # its combinations are not defined anywhere
            return EnumMember(kind, value.value)
        return _keys_of_members(kind).get(value._name_, value)  # `_missing_` may have made it
    return value


def _with_fixed_offset(time: datetime) -> datetime:
    """Return a time that compares by its instant. Within one zone, Python compares what the clock shows, which repeats
    when it is set back. Converting to UTC would overflow near `datetime.max`."""
    offset = time.utcoffset()
    return time if offset is None else datetime.combine(time, time.time(), _fixed_zone(offset))


def _has_own_order(kind: Any) -> bool:
    return kind.__lt__ is not object.__lt__ or kind.__gt__ is not object.__gt__  # type: ignore[operator]  # typeshed lacks both


@lru_cache
def _keys_of_members(kind: type[Enum]) -> dict[str, EnumMember]:
    return {name: EnumMember(kind, place) for place, name in enumerate(kind.__members__)}
