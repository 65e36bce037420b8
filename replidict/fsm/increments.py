"""Works out the result of an increment: its sum, or why it is refused. This changes nothing."""

from typing import Literal

from replidict.fsm import commands as cmd
from replidict.fsm.arithmetic import Number, add, as_kind, is_at_most, stored_number
from replidict.fsm.locks import LockTable
from replidict.fsm.values.codec import encode

type Refusal = list[bytes]
"""The result of a `ConditionalIncrement` whose condition doesn't hold."""


def incremented(op: cmd.Increment, present: bytes | None) -> bytes | Refusal | Literal[False] | None:
    """Return the encoded sum, a refusal if it is out of range, False if it can't be stored, or None if the two values
    can't be added.

    Not used if the program has its own codec. In that case, the caller computes the sums and writes them instead of the
    increments (see `calls.increments`).
    """
    try:
        value = stored_number(op.default if present is None else present)
        if present is not None and type(op) is cmd.ConditionalIncrement and op.kind is not None:
            value = as_kind(value, op.kind)
        total = add(value, stored_number(op.by))
        return out_of_range(op, value, total) or encode(total)
    except OverflowError:
        return False
    except TypeError:
        return None


def out_of_range(op: cmd.Increment, value: Number, total: Number) -> Refusal | None:
    """Return the refusal for an increment of `value`, unless its bounds allow the sum. NaN is within no bounds."""
    if type(op) is cmd.ConditionalIncrement:
        if op.minimum is not None and not is_at_most(stored_number(op.minimum), total):
            return [cmd.OUT_OF_RANGE, op.key, encode(value), op.by, b"minimum", op.minimum]
        if op.maximum is not None and not is_at_most(total, stored_number(op.maximum)):
            return [cmd.OUT_OF_RANGE, op.key, encode(value), op.by, b"maximum", op.maximum]
    return None


def out_of_turn(op: cmd.ConditionalIncrement, locks: LockTable) -> Refusal | None:
    """Return the refusal for an increment that must give way to the holder of a lock, or None if it need not."""
    for name in op.turns:
        if name in locks.by_name and locks.by_name[name].is_exclusive:
            return [cmd.OUT_OF_TURN, name.encode()]
    return None


def ttl_ms_of(op: cmd.Increment) -> int | None:
    """Return the ttl that an increment gives to a new key."""
    return getattr(op, "ttl_ms", None)
