"""Writes values as JSON and as Python literals, with ints of any size."""

import json
from collections.abc import Callable, Iterable
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal, Inexact, localcontext
from functools import cache
from itertools import repeat
from typing import Any, Final

import msgspec

from replidict.fsm.values.codec import MAPPINGS, encode
from replidict.text import MAX_INT_BITS

LEAF_BITS = 4096
"""An int with up to this many bits is converted to Decimal in one step."""


class Json(str):
    """A str that is already JSON. `to_json` inserts it unchanged."""

    __slots__ = ()


def to_json(value: Any, max_bits: int | None = None) -> str:
    """Return a value as human-readable JSON: times in ISO 8601, Decimal and UUID as text, bytes in Base64.

    Raises `TypeError`, `ValueError`, `RecursionError` or `NotImplementedError` for values that JSON can't express, and
    `ValueError` for an int with more than `max_bits` bits.
    """
    kind = type(value)
    if kind in MAPPINGS:
        if not all(type(key) is str for key in value):
            raise TypeError("JSON can't represent a dict with keys that are not str")
        return "{" + ", ".join(f"{_json_scalar(key)}: {to_json(item, max_bits)}" for key, item in value.items()) + "}"
    if kind in (set, frozenset):
        value = sorted(value, key=encode)
    if kind in (list, tuple, set, frozenset):
        return "[" + ", ".join(map(to_json, value, repeat(max_bits))) + "]"
    if kind is int:
        if max_bits is not None and value.bit_length() > max_bits:
            raise ValueError(f"an int of more than {max_bits:,} bits is too large to show as JSON")
        return digits(value)
    if kind in (str, float, bool, type(None)):
        return _json_scalar(value)
    if kind is Json:
        return value  # type: ignore[no-any-return]
    builtin_value = msgspec.to_builtins(value)
    if type(builtin_value) is kind:  # msgspec has left it as it is
        raise TypeError(f"JSON can't represent the type {kind.__name__}")
    return to_json(builtin_value, max_bits)


_json_scalar: Final = json.JSONEncoder(allow_nan=False).encode


def literal(value: Any) -> str:
    """Return the `repr` of a stored value. Unlike `repr` itself, this works for ints of any size."""
    kind = type(value)
    if kind is int:
        return digits(value)
    if kind is dict:
        return "{" + ", ".join(f"{literal(key)}: {literal(item)}" for key, item in value.items()) + "}"
    if kind is list:
        return f"[{_literals(value)}]"
    if kind is tuple:
        return f"({_literals(value)}{',' if len(value) == 1 else ''})"
    if kind is set and value:
        return f"{{{_literals(value)}}}"
    if kind is frozenset and value:
        return f"frozenset({{{_literals(value)}}})"
    if kind is frozendict and value:
        return f"frozendict({literal(dict(value))})"
    return repr(value)


def _literals(values: Iterable[Any]) -> str:
    return ", ".join(map(literal, values))


def digits(number: int) -> str:
    """Convert an int of any size to a str. Unlike `str()`, this function ignores Python's limit on digits, and takes
    less than quadratic time."""
    if number.bit_length() <= MAX_INT_BITS:
        return str(number)
    return str(to_decimal(number))


def to_decimal(number: int | Decimal) -> Decimal:
    """Like `Decimal(number)`, which takes quadratic time for an int."""
    if isinstance(number, Decimal):
        return number
    exact = Context(prec=MAX_PREC, Emax=MAX_EMAX, Emin=MIN_EMIN, traps=[Inexact])
    with localcontext(exact):
        return _decimal(number, number.bit_length(), cache(Decimal(2).__pow__))


def _decimal(number: int, bits: int, power: Callable[[int], Decimal]) -> Decimal:
    """Convert an int of up to `bits` bits to Decimal, by splitting it into halves. `power(n)` is 2**n."""
    if bits <= LEAF_BITS:
        return Decimal(number)
    low = bits // 2
    high = number >> low
    rest = number - (high << low)
    return _decimal(high, bits - low, power) * power(low) + _decimal(rest, low, power)
