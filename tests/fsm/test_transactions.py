"""Transactions and increments in the state machine: all or nothing, with the same result on every node."""

from __future__ import annotations

import decimal
import math
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from decimal import Decimal
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict.fsm import commands as cmd
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.transactions import DIGITS, add
from replidict.fsm.values.codec import decode, encode, encode_key
from tests.support.state_machine import apply_operation, increment, machine_after, new_state_machine
from tests.support.storage import put

KEYS = ["a", "b", "c", 1, True]
"""`1` and `True` are the same key."""


def content(machine: StateMachine) -> list[tuple[Any, Any, int]]:
    return [(key, decode(item.value), item.revision) for key, item in machine.copy().items()]


# -- against a plain model -------------------------------------------------------------------------------------------

_numbers = st.integers(0, 5) | st.floats(-4, 4, width=16) | st.decimals(-4, 4, places=1)
_values = _numbers | st.sampled_from(["text", None, True])
_keys = st.sampled_from(KEYS)
_writes = st.one_of(
    st.tuples(st.just("put"), _keys, _values),
    st.tuples(st.just("delete"), _keys, st.none()),
    st.tuples(st.just("increment"), _keys, _numbers),
)
_steps = st.tuples(
    st.lists(st.tuples(_keys, st.sampled_from(["as it is", "absent", "older", "newer"])), max_size=3),
    st.sampled_from([None, None, "as it is", "older"]),
    st.lists(_writes, max_size=4),
)


class Model:
    """What a transaction should do, with a dict that is copied first."""

    def __init__(self) -> None:
        self.content: dict[Any, tuple[Any, int]] = {}
        self.revision = 0

    def transact(self, checks: list[tuple[Any, int | None]], whole: int | None, writes: list[Any]) -> Any:
        failed = [key for key, seen in checks if self.content.get(key, (None, None))[1] != seen]
        if failed or whole not in (None, self.revision):
            return [encode_key(key) for key in failed]
        after = dict(self.content)
        changed = False
        for kind, key, argument in writes:
            if kind == "delete":
                changed |= after.pop(key, None) is not None
                continue
            value = argument
            if kind == "increment":
                present = after[key][0] if key in after else 0
                if type(present) not in (int, float, Decimal) or {type(present), type(value)} == {float, Decimal}:
                    return encode_key(key)
                value = present + value
            after[key] = (value, self.revision + 1)
            changed = True
        self.content = after
        self.revision += changed
        return self.revision


@pytest.mark.slow
@settings(max_examples=300)
@given(st.lists(_steps, max_size=8))
def test_a_transaction_does_what_a_dict_that_is_copied_would(steps: list[Any]) -> None:
    """If every check holds, a transaction applies all its writes in order, with one revision. Otherwise it applies
    none. Contents, order, revisions and results are those of the model."""
    machine = new_state_machine()
    model = Model()
    for wanted, whole_wanted, writes in steps:
        checks: list[tuple[Any, int | None]] = []
        for key, kind in wanted:
            present = model.content.get(key, (None, None))[1]
            seen = {"as it is": present, "absent": None, "older": (present or 1) - 1, "newer": model.revision + 1}[kind]
            checks.append((key, seen))
        whole = {None: None, "as it is": model.revision, "older": model.revision - 1}[whole_wanted]
        made: list[Any] = [
            put(key, argument) if kind == "put"
            else cmd.Delete(encode_key(key)) if kind == "delete" else increment(key, argument)
            for kind, key, argument in writes
        ]  # fmt: skip
        operation = cmd.Transact([(encode_key(key), seen) for key, seen in checks], made, whole)
        assert apply_operation(machine, operation) == model.transact(checks, whole, writes)
        assert [(key, repr(value), revision) for key, value, revision in content(machine)] == [
            (key, repr(value), revision) for key, (value, revision) in model.content.items()
        ]
        assert machine.revision == machine.settled == model.revision


def test_a_conditional_write_has_the_result_of_earlier_releases() -> None:
    """No release sends a transaction whose write has a condition of its own, but the log's format allows it. It stores
    nothing, and takes a revision even if the key is absent. All members must agree on that."""
    machine = new_state_machine()
    write = cmd.Expiring(cmd.Add(encode_key("a"), encode(1)), None, None)
    assert apply_operation(machine, cmd.Transact([], [write])) == 1
    assert content(machine) == []


def test_what_cannot_be_read_changes_nothing() -> None:
    """If a check or a later write has a malformed key, the whole transaction is refused."""
    machine = new_state_machine()
    assert isinstance(apply_operation(machine, cmd.Transact([(b"\xc1", 1)], [put("a", 1)])), str)
    assert isinstance(apply_operation(machine, cmd.Transact([], [put("a", 1), cmd.Put(b"\xc1", b"")])), str)
    assert content(machine) == []


# -- increments ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("present", "by", "expected"),
    [
        (1, 1, 2),
        (2**63 - 1, 1, 2**63),
        (10**4000, -1, 10**4000 - 1),
        (1, 0.5, 1.5),
        (0.5, 1, 1.5),
        (0.1, 0.2, 0.1 + 0.2),
        (1e16, 2.9999, 10_000_000_000_000_002.0),  # rounding twice, as i386 does, gives 4 at the end
        (5e-324, -5e-324, 0.0),
        (-0.0, -0.0, -0.0),
        (-0.0, 0, 0.0),
        (math.inf, 1, math.inf),
        (1, Decimal("0.10"), Decimal("1.10")),
        (Decimal("0.10"), 1, Decimal("1.10")),
        (Decimal("12345678901234567890123456789012345678901234567890.01"), Decimal("0.01"),
         Decimal("12345678901234567890123456789012345678901234567890.02")),
        (Decimal("Infinity"), 1, Decimal("Infinity")),
        (Decimal("-0"), Decimal("0"), Decimal("0")),
    ],
)  # fmt: skip
def test_sums(present: Any, by: Any, expected: Any) -> None:
    """Sums are Python's for int and float, and exact for Decimal. The new value is stored and returned. A missing key
    counts as the default."""
    machine = machine_after(put("n", present))
    assert apply_operation(machine, increment("n", by)) == encode(expected)
    assert machine.items["n"].value == encode(expected)
    assert apply_operation(machine, increment("absent", by, present)) == encode(expected)


@pytest.mark.parametrize(
    ("present", "by"),
    [
        ("1", 1), (None, 1), (True, 1), (b"1", 1), ([1], 1), ({"a": 1}, 1), ((1,), 1),
        (0.5, Decimal(1)), (Decimal(1), 0.5),
    ],
)  # fmt: skip
def test_other_kinds_are_refused(present: Any, by: Any) -> None:
    """`Increment` refuses values that are not int, float or Decimal, and a float together with a Decimal. Nothing
    changes."""
    machine = machine_after(put("n", present))
    before = content(machine)
    assert apply_operation(machine, increment("n", by)) is None
    assert apply_operation(machine, cmd.Transact([], [put("a", 1), increment("n", by)])) == encode_key("n")
    assert content(machine) == before and machine.revision == 1


@pytest.mark.parametrize(
    ("present", "by"),
    [
        (1.7e308, 1.7e308),
        (10**400, 0.5),
        (0.5, 10**400),
        (Decimal("1E+700"), 1),
        (10**700, Decimal("0.5")),
        (2 ** (4 * DIGITS), Decimal(0)),
        (Decimal("9E+425000000"), Decimal("9E+425000000")),
        (Decimal("1E+1000000000"), Decimal("1E+1000000000")),
    ],
)
def test_what_cannot_be_kept_is_refused(present: Any, by: Any) -> None:
    """A sum that would be infinite or need rounding is refused, and nothing changes."""
    machine = machine_after(put("n", present))
    assert apply_operation(machine, increment("n", by)) is False
    assert machine.items["n"].value == encode(present) and machine.revision == 1


def test_a_nan_has_one_form() -> None:
    """A sum that is NaN is encoded as the same bytes, whatever led to it."""
    from_infinities = add(math.inf, -math.inf)
    negative = -math.nan
    assert encode(from_infinities) == encode(add(negative, 1)) == encode(add(1, math.nan)) == b"\xcb\x7f\xf8" + bytes(6)


def test_a_value_that_this_machine_cannot_read_is_no_number() -> None:
    """A time in a zone that this machine does not know is refused like any other value that is no number. So the result
    is the same on machines that know the zone."""
    pack = msgspec.msgpack.encode
    zoned = pack(msgspec.msgpack.Ext(8, pack([2026, 1, 1, 0, 0, 0, 0, 0, "Nowhere/Never"])))
    with pytest.raises(Exception, match="Nowhere"):
        decode(zoned)
    machine = machine_after(cmd.Put(encode_key("n"), zoned))
    assert apply_operation(machine, increment("n")) is None


@contextmanager
def odd_machine() -> Iterator[None]:
    """Use unusual settings for ints and Decimals."""
    digits = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(640)
    with decimal.localcontext() as context:
        context.prec = 3
        context.rounding = decimal.ROUND_UP
        context.capitals = 0
        context.Emax = 10
        context.traps[decimal.Inexact] = True
        context.traps[decimal.FloatOperation] = True
        try:
            yield
        finally:
            sys.set_int_max_str_digits(digits)


_any_decimals = st.decimals(allow_nan=True, allow_infinity=True)
_large = st.integers(-(10**1500), 10**1500)


@pytest.mark.slow
@settings(max_examples=300)
@given(_large | st.floats() | _any_decimals, _large | st.floats() | _any_decimals)
def test_sums_depend_on_nothing_but_the_numbers(present: Any, by: Any) -> None:
    """A sum does not depend on the decimal context or on the limit on the digits of ints."""
    outcomes = []
    for setting in (odd_machine, decimal.localcontext):
        machine = machine_after(put("n", present))
        operation = increment("n", by)
        with setting():
            outcomes.append((apply_operation(machine, operation), machine.items["n"]))
    assert outcomes[0] == outcomes[1]
