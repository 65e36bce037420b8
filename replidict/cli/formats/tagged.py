"""Converts stored values to JSON and back, with their types.

Rules:

1. Values that JSON supports are written as they are. Any other value becomes an object with one member, whose name is a
   "$" followed by the type: {"$date": "2026-12-24"}.
2. A dict that would look like such an object, or has keys that are not strings, is written as {"$dict": [[key, value],
   ...]}. A `frozendict` is always written as such pairs, under "$frozendict".
3. If a value can't be represented exactly as text, such as a time whose UTC offset has a name, its MessagePack encoding
   is written in Base64: {"$msgpack": "..."}.
"""

import datetime as dt
import math
from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec

from replidict.fsm.values.codec import decode, encode
from replidict.fsm.values.strict_parsing import InvalidValue, unique_members
from replidict.text import MAX_INT_BITS, is_utf8, shortened


def _from_iso(kind: type[dt.datetime] | type[dt.time], text: str) -> dt.datetime | dt.time:
    """Parse a time that may be followed by a zone in brackets, as in RFC 9557.

    The offset tells the two occurrences of an hour apart when clocks are set back. "Z" and "-00:00" give the time in
    UTC, whatever the zone. Raises `ValueError` if any other offset contradicts the zone.
    """
    text, _, name = text.partition("[")
    parsed = kind.fromisoformat(text)
    if not name:
        return parsed
    zone = ZoneInfo(name.removeprefix("!").removesuffix("]"))
    if parsed.tzinfo is None:
        return parsed.replace(tzinfo=zone)
    for fold in (0, 1):
        local = parsed.replace(tzinfo=zone, fold=fold)
        if local.utcoffset() == parsed.utcoffset():
            return local
    if isinstance(parsed, dt.datetime) and text.endswith(("Z", "-00:00")):
        return parsed.astimezone(zone)
    raise InvalidValue("its offset does not match its zone: remove one of them")


def _require_list(content: Any) -> list[Any]:
    if type(content) is not list:
        raise InvalidValue("a list is expected")
    return content


def _from_pairs(content: Any) -> dict[Any, Any]:
    return unique_members([*map(_require_list, _require_list(content))])


def _text_of(value: Any) -> str:
    """Return the text form of a value that has no JSON type. The name of a `ZoneInfo` follows in brackets, as in RFC
    9557."""
    if isinstance(value, dt.datetime | dt.time):
        return value.isoformat() + (f"[{value.tzinfo.key}]" if isinstance(value.tzinfo, ZoneInfo) else "")
    return repr(value) if isinstance(value, float) else msgspec.to_builtins(value)


_SIMPLE = (bytes, bytearray, Decimal, dt.date, dt.timedelta, UUID)
"""The types that msgspec can convert back from JSON by itself."""

_READERS: dict[str, Callable[[Any], Any]] = {
    "msgpack": lambda text: decode(b64decode(text, validate=True)),
    "datetime": partial(_from_iso, dt.datetime),
    "time": partial(_from_iso, dt.time),
    "float": float,
    "dict": _from_pairs,
    "frozendict": lambda pairs: frozendict(_from_pairs(pairs)),
    "tuple": lambda items: tuple(_require_list(items)),
    "set": lambda items: set(_require_list(items)),
    "frozenset": lambda items: frozenset(_require_list(items)),
    **{kind.__name__: partial(msgspec.convert, type=kind) for kind in _SIMPLE},
}
"""For each name that may follow a "$", the function that converts the content back to a value."""


def to_tagged(value: Any) -> Any:
    """Convert a stored value to a form that `json` can serialize."""
    kind = type(value)
    # Values that JSON represents exactly need no tag.
    if kind is bool or value is None:
        return value
    if kind is int and value.bit_length() <= MAX_INT_BITS:
        return value
    if kind is str and is_utf8(value):
        return value
    if kind is float and math.isfinite(value):
        return value
    if kind is list:
        return [*map(to_tagged, value)]
    if kind is dict:
        has_text_keys = all(type(key) is str and is_utf8(key) for key in value)
        if has_text_keys and not _is_tag(value):
            return {key: to_tagged(item) for key, item in value.items()}
    if kind in (dict, frozendict):
        return {f"${kind.__name__}": [[to_tagged(key), to_tagged(item)] for key, item in value.items()]}
    if kind in (tuple, set, frozenset):
        items = value if kind is tuple else sorted(value, key=encode)
        return {f"${kind.__name__}": [*map(to_tagged, items)]}
    return _tagged_scalar(value)


def _tagged_scalar(value: Any) -> dict[str, str]:
    """Tag a value as text if that can be read back exactly, and otherwise as MessagePack in Base64."""
    name = type(value).__name__
    if name in _READERS:
        text = _text_of(value)
        with suppress(ValueError, OverflowError):
            if encode(_READERS[name](text)) == encode(value):
                return {f"${name}": text}
    return {"$msgpack": b64encode(encode(value)).decode()}


def _is_tag(value: dict[str, Any]) -> bool:
    return len(value) == 1 and next(iter(value)).startswith("$")


def from_tagged(value: dict[str, Any]) -> Any:
    """Convert an object such as {"$date": ...} back to the value it stands for. Any other object is returned unchanged.
    Raises `InvalidValue` if the type after the "$" is unknown or the content is invalid."""
    if not _is_tag(value):
        return value
    ((name, content),) = value.items()
    if (read := _READERS.get(name[1:])) is None:
        raise InvalidValue(f"unknown type {shortened(name)}")
    try:
        return read(content)
    except MemoryError:
        raise
    except InvalidValue as error:
        raise InvalidValue(f"a {name} is invalid: {error}") from error
    except ZoneInfoNotFoundError as error:
        raise InvalidValue(f"a {name} has a time zone that this machine doesn't know") from error
    except Exception as error:  # each type raises errors of its own, and most of them quote the content
        raise InvalidValue(f"a {name} is invalid") from error
