"""Hooks that make the parsers of JSON, TOML and Python literals refuse what they would otherwise change silently."""

import math
from collections import Counter
from decimal import Decimal
from typing import Any

from replidict.text import brief


class InvalidValue(ValueError):
    """A hook has refused a value, although its syntax is correct."""


class InvalidNumber(InvalidValue):
    """A number doesn't fit a float. The message doesn't quote its `text`, which may be a secret that lacks quotes."""

    def __init__(self, why: str, text: str) -> None:
        super().__init__(why)
        self.text = text


def unique_members(pairs: list[Any]) -> dict[Any, Any]:
    """Make a dict of (key, value) pairs. Raises `InvalidValue` if two keys are equal."""
    members = dict(pairs)
    if len(members) < len(pairs):
        [(repeated, _)] = Counter(key for key, _ in pairs).most_common(1)
        raise InvalidValue(f"the key {brief(repeated)} occurs twice in one object")
    return members


def finite_float(text: str) -> float:
    """Convert a number to a float. Raises `InvalidNumber` if it would become infinite."""
    number = float(text)
    if math.isinf(number) and not text.endswith("inf"):  # TOML allows `inf`
        raise InvalidNumber("a number is too large for a float", text)
    return number


def exact_float(text: str) -> float:
    """Like `finite_float`, but also refuses a number that would become 0, or lose digits before the decimal point."""
    number = finite_float(text)
    vanishes = number == 0 and any(digit in "123456789" for digit in text.lower().partition("e")[0])
    if vanishes or (abs(number) >= 2**53 and Decimal(text) != Decimal(repr(number))):
        raise InvalidNumber("a number can't be stored exactly as a float: write it as an integer or a string", text)
    return number
