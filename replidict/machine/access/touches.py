"""Declares what each operation touches, and which arguments a token's holder may give it.

Rules:

1. An operation that is not in `TOUCHES` is refused. A subclass doesn't inherit its base's entry.
2. The state machine relies on programs to check their arguments. A token's holder may not have done so, and a field
   that is not in `_RANGES` or `_LENGTHS` gets the default limits.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any

from replidict.errors import EncodingError
from replidict.machine import commands as cmd
from replidict.machine.access.rights import Touch
from replidict.machine.coordination import PIECE
from replidict.machine.equality import Malformed, canonical_key, key_at
from replidict.machine.queues import DIGITS, ERROR_MAX, PRIORITY_MAX, UNSEEN
from replidict.runtime.long_work import paced

Part = cmd.Operation | cmd.Write
"""An operation, or a write within a transaction."""

_WHOLE = Touch("prefix", "")

OTHER_KEY_MAX = 4096
"""How many bytes a key may have that is neither str nor bytes. Sets and huge numbers take quadratic time to decode."""

_TEXT_OR_BYTES = re.compile(rb"[\xc5\xc6\xda\xdb]|(?:\xc8..|\xc9....)\x02", re.DOTALL)
LONG_KEY = Touch("cluster", f"use a key of over {OTHER_KEY_MAX:,} bytes that is neither str nor bytes")


def is_slow_key(encoded: bytes) -> bool:
    """Whether a key exceeds `OTHER_KEY_MAX`, and so must not be decoded for a token."""
    return len(encoded) > OTHER_KEY_MAX and _TEXT_OR_BYTES.match(encoded) is None


def key_touch(encoded: bytes, writes: bool = True) -> Touch:
    """Return the `Touch` for an encoded key. Raises `Malformed` if the bytes are not a key."""
    if is_slow_key(encoded):
        return LONG_KEY
    key: Hashable = canonical_key(encoded)
    if type(key) is tuple:
        try:
            key = key_at(key, encoded)
        except EncodingError:
            pass  # only the error message needs the actual key
    return Touch("key", key, writes)


def _key(op: Any) -> list[Touch]:
    return [key_touch(op.key)]


def _entries(op: Any) -> list[Touch]:
    return [Touch("entries", op.prefix)]


def _lock(op: Any) -> list[Touch]:
    return [Touch("lock", op.name)]


def _checks(op: cmd.Transact) -> Iterator[Touch]:
    """Ranges are not refused: `guard.as_seen_by` limits them to what the token may read."""
    return (key_touch(key, writes=False) for key, _ in paced(op.checks))


def _nothing(op: object) -> list[Touch]:
    """For an operation that only contains others, or only names sessions, leases and requests. The guard checks whose
    those are."""
    return []


def _only_trusted(what: str) -> Callable[[Any], list[Touch]]:
    return lambda op: [Touch("cluster", what)]


TOUCHES: dict[type, Callable[[Any], Iterable[Touch]]] = {
    cmd.Put: _key,
    cmd.Add: _key,
    cmd.SetDefault: _key,
    cmd.Delete: _key,
    cmd.Pop: _key,
    cmd.CompareAndSet: _key,
    cmd.Replace: _key,
    cmd.Increment: _key,
    cmd.IncrementExpiring: _key,
    cmd.Rewrite: _key,
    cmd.Expire: _key,
    cmd.FinishJob: _key,
    cmd.Remove: lambda op: [_WHOLE] if op.last else _key(op),
    cmd.Take: lambda op: [_WHOLE] if op.key is None else _key(op),
    cmd.Update: lambda op: (key_touch(key) for key, _ in paced(op.items)),
    cmd.PopItem: lambda op: [_WHOLE],
    cmd.Clear: lambda op: [_WHOLE],
    cmd.DeletePrefix: lambda op: [Touch("prefix", op.prefix)],
    cmd.Append: _entries,
    cmd.PutJob: _entries,
    cmd.PutUniqueJob: _entries,
    cmd.ImportJob: _entries,
    cmd.TakeJob: _entries,
    cmd.TakeLimitedJob: _entries,
    cmd.TakeJobAs: _entries,
    cmd.SetJobError: _entries,
    cmd.RetryJob: _entries,
    cmd.CancelJob: _entries,
    cmd.AdoptEntries: _entries,
    cmd.DestroyEntries: _entries,
    cmd.Acquire: _lock,
    cmd.ReleaseLock: _lock,
    cmd.BreakLock: _lock,
    cmd.Fenced: lambda op: [Touch("lock", op.name, writes=False)],
    cmd.Transact: _checks,
    cmd.TransactUnder: _checks,
    cmd.Expiring: _nothing,
    cmd.Enqueue: _nothing,
    cmd.OpenLease: _nothing,
    cmd.RenewLeases: _nothing,
    cmd.EndLeases: _nothing,
    cmd.StartJob: _nothing,
    cmd.GiveBackJob: _nothing,
    cmd.EndAttempt: _nothing,
    cmd.PassJob: _nothing,
    cmd.CloseSession: _nothing,
    cmd.RefusedWrite: _nothing,
    cmd.CreateToken: _only_trusted("create tokens"),
    cmd.RevokeToken: _only_trusted("revoke tokens"),
    cmd.AsToken: _only_trusted("act for a token"),
}
"""What each operation touches itself, without the operations that it contains."""


def touches_of(part: Part) -> Iterable[Touch]:
    """Return what an operation touches itself (rule 1)."""
    declared = TOUCHES.get(type(part))
    return [Touch("cluster", f"use the operation {type(part).__name__}")] if declared is None else declared(part)


def parts_of(operation: Part) -> Iterator[Part]:
    """Yield an operation, and all operations that it contains."""
    yield operation
    if isinstance(operation, cmd.Transact):
        for write in paced(operation.writes):
            yield from parts_of(write)
    elif (inner := getattr(operation, "operation", None)) is not None:
        yield from parts_of(inner)


RANGES_MAX = 1000
"""How many prefixes or pages a transaction may have read."""

_NUMBERS, _POSITIVE, _DURATIONS = range(2**63), range(1, 2**63), range(2**62)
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
_TEXTS, _LISTS = range(1001), range(2**20)
_LENGTHS = {
    "error": range(ERROR_MAX + 1),
    "unique": _TEXTS[1:],
    "prefix": range(1, 2001),
    "numbers": range(PIECE + 1),
    "ranges": range(RANGES_MAX + 1),
}


def check_arguments(part: Part) -> None:
    """Raise `Malformed` if an operation has an argument that is not one that this package would send (rule 2)."""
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
        else:
            continue
        if not is_valid:
            raise Malformed(f"the {field} of {type(part).__name__} is outside the limits for a token")
