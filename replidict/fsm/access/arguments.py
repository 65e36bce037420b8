"""The limits on the arguments of a token's operations.

The state machine relies on programs to check their arguments, but a token's holder may not have done so. A field that
is not in `_RANGES` or `_LENGTHS` gets the default limits.
"""

from __future__ import annotations

from replidict.fsm import commands as cmd
from replidict.fsm.coordination import PIECE
from replidict.fsm.queues import DIGITS, ERROR_MAX, PRIORITY_MAX, UNSEEN
from replidict.fsm.values.equality import Malformed

RANGES_MAX = 1000
"""How many prefixes or pages a transaction may have read."""

_NUMBERS = range(2**63)
_POSITIVE = range(1, 2**63)
_DURATIONS = range(2**62)
_RANGES = {
    "request": _POSITIVE,
    "lease": _POSITIVE,
    "keep": _POSITIVE,
    "ttl_ms": _DURATIONS,
    "rest_ms": _DURATIONS,
    "limit_ms": _DURATIONS,
    "attempts": _DURATIONS,
    "priority": range(1 - PRIORITY_MAX, PRIORITY_MAX),
    "read_at": range(-1, 2**63),
}
_TEXTS = range(1001)
_LISTS = range(2**20)
_LENGTHS = {
    "error": range(ERROR_MAX + 1),
    "unique": _TEXTS[1:],
    "prefix": range(1, 2001),
    "numbers": range(PIECE + 1),
    "ranges": range(RANGES_MAX + 1),
}


def check_arguments(part: cmd.Part) -> None:
    """Raise `Malformed` if an operation has an argument that is not one that this package would send."""
    for write in part.writes if isinstance(part, cmd.Transact) else ():
        if type(write) is cmd.Expiring and type(write.operation) is not cmd.Put:
            raise Malformed("a write within a transaction can't have a condition of its own")
    for field in part.__struct_fields__:
        value = getattr(part, field)
        if type(value) is int:
            is_valid = value in _RANGES.get(field, _NUMBERS)
            if field == "rest_ms" and isinstance(part, cmd.GiveBackJob):
                is_valid = is_valid or value == UNSEEN
            elif field == "number" and isinstance(part, cmd.ImportJob):
                is_valid = 0 < value < 10**DIGITS
        elif type(value) is str:
            # The node limits the prefix to clear, as it does a key.
            is_valid = len(value) in _LENGTHS.get(field, _TEXTS) or type(part) is cmd.DeletePrefix
        elif type(value) is list:
            is_valid = len(value) in _LENGTHS.get(field, _LISTS)
            if value and type(value[0]) is str:
                is_valid = is_valid and all(len(text) in _LENGTHS["prefix"] for text in value)
        else:
            continue
        if not is_valid:
            raise Malformed(f"the {field} of {type(part).__name__} is outside the limits for a token")
