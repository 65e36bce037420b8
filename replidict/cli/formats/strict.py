"""Hooks that make the parsers of JSON and TOML refuse what they would otherwise change silently."""

from __future__ import annotations

import math
from decimal import Decimal
from typing import Any

from replidict.cli.formats.source import InvalidFile, line_at
from replidict.cli.output import shortened


class DuplicateMember(ValueError):
    """An object has the same key twice."""


class InexactNumber(ValueError):
    """A number can't be stored exactly as a float: it is out of range, or has too many digits before the decimal
    point."""

    def __init__(self, number: str) -> None:
        super().__init__(f"{shortened(number)} can't be stored exactly as a float: write it as an integer or a string")
        self.number = number

    def located(self, text: str, start: int = 0) -> InvalidFile:
        """Return the error for a file with this text. The number is searched from `start` on."""
        return InvalidFile(str(self), line_at(text, text.find(self.number, start)))


def unique_members(pairs: list[Any]) -> dict[Any, Any]:
    """Make a dict of (key, value) pairs. Raises `DuplicateMember`."""
    members = dict(pairs)
    if len(members) < len(pairs):
        raise DuplicateMember("an object has a duplicate member")
    return members


def exact_float(text: str) -> float:
    """Convert a number to a float. Raises `InexactNumber`."""
    number = float(text)
    if number == 0 and any(digit in "123456789" for digit in text.lower().partition("e")[0]):
        raise InexactNumber(text)
    is_large = abs(number) >= 2**53 and "inf" not in text  # TOML allows `inf`
    if is_large and (math.isinf(number) or Decimal(text) != Decimal(repr(number))):
        raise InexactNumber(text)
    return number
