"""Prepares increments, for the dict and for transactions.

Rules:

1. The nodes add if that gives the same result as the view would: with the built-in codec, and with no type or a plain
   number as the type. Otherwise the caller computes the sum, and stores it if the number has not changed meanwhile.
2. If the nodes fail to add for a view, the caller tries. The view may convert the stored value, or says why it can't.
3. Below feature level 10, the nodes know neither types nor bounds, and an increment doesn't give way.
4. An increment gives way to a call that has its key's turn (see `calls.turns`), or else that call would starve. The
   nodes refuse it then, and its caller sends it again once it shares the lock.
5. A task's increment without a type or bound doesn't give way. Like a `set`, it stays pending if the task is cancelled,
   and is applied before the writes that later tasks start. A second attempt would do neither.
"""

from collections.abc import Callable, Hashable
from contextlib import suppress
from decimal import Decimal
from typing import Any

from msgspec.structs import replace

from replidict.calls.arguments import ttl_of
from replidict.calls.encoding import encoded_value
from replidict.calls.keyspace import Keyspace, revision_in
from replidict.calls.turns import LOSSES, MayWait, SharedTurn
from replidict.calls.value_codec import ValueCodec
from replidict.errors import OutOfRange
from replidict.fsm import commands as cmd
from replidict.fsm.arithmetic import Number, add, is_at_most, number, stored_number
from replidict.fsm.increments import Refusal, out_of_range, ttl_ms_of
from replidict.fsm.values.codec import DEFAULT_CODEC, decode_key
from replidict.fsm.values.equality import canonical_key
from replidict.local_copy.calls import Prepared
from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.leases import milliseconds
from replidict.local_copy.waiting import Steps, Waiter, time_for_write
from replidict.options import Options, Seconds
from replidict.text import brief

type Bounds = tuple[Number | None, Number | None]
"""The arguments `minimum` and `maximum`."""

UNBOUNDED: Bounds = (None, None)


def increment_of(
    encoded: bytes, by: Any, default: Any, options: Options, ttl: Seconds | None = None, bounds: Bounds = UNBOUNDED
) -> cmd.Increment:
    """Return the simplest operation that increments the number under an encoded key. Raises `TypeError` if `by`,
    `default` or a bound is not a number, and `ValueError` if `ttl` is invalid or no number is within the bounds."""
    amount = encoded_value(number(by), DEFAULT_CODEC, options)
    first = encoded_value(number(default), DEFAULT_CODEC, options)
    ttl_ms = None if ttl is None else milliseconds(ttl_of(ttl))
    minimum, maximum = bounds
    if minimum is None and maximum is None:
        if ttl_ms is None:
            return cmd.Increment(encoded, amount, first)
        return cmd.IncrementExpiring(encoded, amount, first, ttl_ms)
    lowest = None if minimum is None else _encoded_bound("minimum", minimum, options)
    highest = None if maximum is None else _encoded_bound("maximum", maximum, options)
    if minimum is not None and maximum is not None and not is_at_most(minimum, maximum):
        raise ValueError(f"minimum={brief(minimum)}: must not be above maximum={brief(maximum)}")
    return cmd.ConditionalIncrement(encoded, amount, first, ttl_ms, lowest, highest)


def _encoded_bound(name: str, bound: Number, options: Options) -> bytes:
    if type(bound) not in (int, float, Decimal):
        raise TypeError(f"{name}={brief(bound)}: must be an int, a float or a Decimal")
    if not is_at_most(bound, bound):
        raise ValueError(f"{name}={brief(bound)}: must not be NaN")
    return encoded_value(bound, DEFAULT_CODEC, options)


def _range_error(refusal: Refusal) -> OutOfRange:
    _, encoded, value_data, by, name, bound = refusal
    key = decode_key(encoded)
    value = stored_number(value_data)
    return OutOfRange(
        f"the value of {brief(key)} is {brief(value)}, and adding {brief(stored_number(by))} is not allowed with "
        f"{name.decode()}={brief(stored_number(bound))}: nothing was written",
        key,
        value,
    )


def not_addable(key: object, data: bytes, by: Number) -> TypeError:
    """Return the error for an encoded value to which the nodes could not add `by`."""
    text = f"the value of {brief(key)} is not a number to which {brief(by)} can be added; it is unchanged"
    with suppress(TypeError):  # it is no number at all
        kind = type(stored_number(data))
        if {kind, type(by)} == {float, Decimal}:
            text += f". It is a {kind.__name__}, so add an int or a {kind.__name__}, such as {kind('7.5')!r}"
    return TypeError(text)


# -- sums of the nodes ------------------------------------------------------------------------------------------------


def for_nodes(
    increment: cmd.Increment, values: ValueCodec, copy: DictCopy, turns: tuple[str, ...]
) -> cmd.ConditionalIncrement | None:
    """Return a command that stores what `summed` would, or else fails. It gives way to the locks named in `turns`.
    Returns None if there is no such command."""
    if not values.is_addable or copy.feature_level.current < cmd.ConditionalIncrement.level:
        return None
    kind = None
    if values.converter is not None and values.converter.number is not None:
        if not _keeps_kind(increment, values.converter.number, values):
            return None
        kind = values.converter.number.__name__
    if type(increment) is cmd.ConditionalIncrement:
        return replace(increment, kind=kind, turns=turns)
    ttl_ms = ttl_ms_of(increment)
    return cmd.ConditionalIncrement(increment.key, increment.by, increment.default, ttl_ms, kind=kind, turns=turns)


def _keeps_kind(increment: cmd.Increment, kind: type, values: ValueCodec) -> bool:
    """Whether a view with this kind of number would store the increment's sums as the nodes do."""
    by = stored_number(increment.by)
    if type(by) not in (int, kind):
        return False
    try:
        first_sum = add(stored_number(increment.default), by)
        return type(first_sum) is kind or values.encode(first_sum) == DEFAULT_CODEC.encode(first_sum)
    except TypeError, OverflowError:
        return False


def add_on_nodes(waiter: Waiter, prepared: Prepared, may_wait: MayWait, seconds: float) -> Steps[cmd.Result]:
    """Write a command with increments from `for_nodes`, and return its result. Raises `OutOfRange`. The increments give
    way for at most half of the timeout, at most `LOSSES` times, and only if the caller may wait."""
    copy = waiter.copy
    deadline = copy.clock() + seconds
    result = yield from waiter.write(prepared, seconds)
    refusals = 0  # a transaction may be refused for one key after another
    while type(result) is list and result[:1] == [cmd.OUT_OF_TURN]:
        refusals += 1
        turn = SharedTurn(waiter, result[1].decode(), deadline, seconds)
        try:
            half_time = copy.timeouts.end(deadline, seconds) - seconds / 2
            gives_way = may_wait(copy) and (yield from turn.take(until=half_time))
            if not gives_way or refusals == LOSSES:
                prepared = replace(prepared, operation=_without_turns(prepared.operation))
            result = yield from waiter.write(prepared, time_for_write(copy, deadline, seconds))
        finally:
            turn.leave()
    if type(result) is list and result[:1] == [cmd.OUT_OF_RANGE]:
        raise _range_error(result)
    return result


def _without_turns(part: Any) -> Any:
    """Return an operation or a write, with increments that give way to nobody."""
    match part:
        case cmd.Fenced():
            return replace(part, operation=_without_turns(part.operation))
        case cmd.Transact():
            return replace(part, writes=[*map(_without_turns, part.writes)])
        case cmd.ConditionalIncrement():
            return replace(part, turns=())
    return part


# -- sums of the caller -----------------------------------------------------------------------------------------------


def with_sums(
    waiter: Waiter,
    transaction: cmd.Transact,
    keyspace: Keyspace,
    codec_for: Callable[[cmd.Increment], ValueCodec],
    seconds: float,
) -> Steps[cmd.Transact]:
    """Replace each increment in a transaction with a write that stores the sum. The new transaction is applied only if
    the numbers have not changed.

    Raises the errors of `summed`.
    """
    checks = list(transaction.checks)
    writes = list[cmd.Write]()
    incremented = [each.key for each in transaction.writes if isinstance(each, cmd.Increment)]
    item_of = yield from keyspace.fetch_items(waiter, incremented, seconds)
    pending_values: dict[Hashable, bytes | None] = {}  # after the writes so far; None if the key is absent
    for each in transaction.writes:
        if isinstance(each, cmd.Enqueue | cmd.ImportJob | cmd.RemoveJob):  # these name no key
            writes.append(each)
            continue
        write = each.operation if isinstance(each, cmd.Expiring) else each
        canonical = canonical_key(write.key)
        if not isinstance(write, cmd.Increment):
            pending_values[canonical] = None if isinstance(write, cmd.Delete | cmd.FinishJob) else write.value
            writes.append(each)
            continue
        if canonical not in pending_values:  # the sum depends on the stored value, so that must not change
            item = item_of(canonical)
            checks.append((write.key, revision_in(item)))
            pending_values[canonical] = None if item is None else item.value
        store, pending_values[canonical] = summed(write, pending_values[canonical], codec_for(write))
        writes.append(store)
    return replace(transaction, checks=checks, writes=writes)


def summed(
    increment: cmd.Increment, present: bytes | None, values: ValueCodec
) -> tuple[cmd.Rewrite | cmd.Expiring, bytes]:
    """Return the write that does what an increment would do to this value, and the encoded sum. `values` must take
    full keys. Raises `TypeError` or `OverflowError` if the addition fails, `OutOfRange`, and the codec's errors."""
    key = decode_key(increment.key)
    value = stored_number(increment.default) if present is None else values.decode(key, present)
    try:
        total = add(value, stored_number(increment.by))
        refusal = out_of_range(increment, value, total)
    except (TypeError, OverflowError) as error:
        raise type(error)(f"the value of {brief(key)} can't be incremented: {error}; it is unchanged") from error
    if refusal is not None:
        raise _range_error(refusal)
    data = values.encode(total, key)
    ttl_ms = ttl_ms_of(increment)
    if present is not None or ttl_ms is None:  # only a new key gets the ttl
        return cmd.Rewrite(increment.key, data), data
    if isinstance(increment, cmd.DatedIncrement):
        return cmd.DatedPut(cmd.Put(increment.key, data), ttl_ms, None, increment.now_ms + ttl_ms), data
    return cmd.Expiring(cmd.Put(increment.key, data), ttl_ms, None), data
