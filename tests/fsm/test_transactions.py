"""Transactions and increments in the state machine: all or nothing, with the same result on every node."""

import decimal
import math
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from decimal import Decimal
from random import Random
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict.fsm import commands as cmd
from replidict.fsm.arithmetic import DIGITS, add
from replidict.fsm.key_range import KeyRange
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.transactions import conflicts_under
from replidict.fsm.values.codec import decode, encode, encode_key
from tests.support.state_machine import Log, apply_operation, increment, machine_after, new_state_machine, perform
from tests.support.storage import put
from tests.support.tiers import EFFORT

KEYS = ["a", "b", "c", 1, True]
"""`1` and `True` are the same key."""


def content(machine: StateMachine) -> list[tuple[Any, Any, int]]:
    return [(key, decode(item.value), item.revision) for key, item in machine.copy().items()]


# -- against a plain model -------------------------------------------------------------------------------------------

NUMBERS = [0, 1, 5, -2.5, Decimal("0.1")]


def random_transaction(rng):
    """Return how a transaction has seen some keys, how it has seen the whole dict, and its writes."""
    pick = rng.choice
    arguments = {"put": [*NUMBERS, "text", None, True], "delete": [None], "increment": NUMBERS}
    checks = [(pick(KEYS), pick(["as it is"] * 6 + ["absent", "older", "newer"])) for _ in range(rng.randint(0, 3))]
    writes = [(kind, pick(KEYS), pick(arguments[kind])) for kind in rng.choices([*arguments], k=rng.randint(0, 4))]
    return checks, pick([None, None, None, "as it is", "older"]), writes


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


@pytest.mark.parametrize("seed", range(EFFORT))
def test_a_transaction_does_what_a_dict_that_is_copied_would(seed):
    """If every check holds, a transaction applies all its writes in order, with one revision. Otherwise it applies
    none. Contents, order, revisions and results are those of the model."""
    machine = new_state_machine()
    model = Model()
    rng = Random(seed)
    for _ in range(1000):
        wanted, whole_wanted, writes = random_transaction(rng)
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


RANGES = {
    KeyRange("a"): {"a", "a1", "a2", "a3"},
    KeyRange("a", "a1", "a3"): {"a1", "a2"},
    KeyRange("", "a3"): {"a3", "b", "b1"},
    KeyRange("b", behind="b1"): {"b"},
}


@pytest.mark.parametrize("other_keys", [0, 500], ids=["scanned", "indexed"])
def test_a_transaction_conflicts_if_and_only_if_one_of_its_ranges_has_changed(other_keys):
    """Adding, replacing or removing a key in any of its ranges is a conflict, even if their count stays the same."""
    rng = Random(0)
    machine = machine_after(*(put(f"{number}", 0) for number in range(other_keys)))

    def revisions(keys):
        return {key: machine.items[key].revision for key in keys if key in machine.items}

    for _ in range(300):
        seen = {each: revisions(RANGES[each]) for each in rng.sample([*RANGES], rng.randint(0, 3))}
        ranges = [(each, len(keys), max(keys.values(), default=0)) for each, keys in seen.items()]
        checked = revisions(["b1"])
        checks = [(encode_key("b1"), checked.get("b1"))]
        commit = cmd.TransactUnder(checks, [put(None, 0)], ranges=ranges, read_at=machine.revision)
        for key in rng.sample(["a", "a1", "a2", "a3", "b", "b1", 7], rng.randint(0, 2)):
            apply_operation(machine, rng.choice([put(key, 0), cmd.Delete(encode_key(key))]))
        conflict = None
        if revisions(["b1"]) != checked:
            conflict = [encode_key("b1")]
        elif any(revisions(RANGES[each]) != keys for each, keys in seen.items()):
            conflict = []
        revision = machine.revision + (conflict is None)
        assert conflicts_under(machine, commit) == conflict
        assert apply_operation(machine, commit) == (revision if conflict is None else conflict)
        assert machine.revision == revision


def test_ranges_are_not_checked_at_the_revision_at_which_they_were_read():
    """All members take the sender's word for them then."""
    commit = cmd.TransactUnder([], [put("a", 0)], ranges=[(KeyRange("b"), 1, 1)], read_at=0)
    assert perform(new_state_machine(), commit, commit) == [1, []]


def test_only_the_expiries_of_checked_keys_count():
    """A token's rights are checked for the keys in `checks`, so the result must reveal nothing of any other key."""
    key = encode_key("a")
    machine = machine_after(put("a", 0))

    def commit(checks, deadline):
        expiries = [(key, deadline, False), (b"\xc1", 1, True)]  # the second is not even a valid key
        return cmd.TransactWithExpiries(checks, [], ranges=[], read_at=0, expiries=expiries)

    commits = [commit([(key, 1)], None), commit([(key, 1)], 5), commit([], 5)]
    assert perform(machine, *commits) == [1, [key], 1]


def test_ranges_may_overlap():
    """A transaction commits even if its ranges together have more keys than the dict."""
    machine = machine_after(cmd.Transact([], [put(f"{number:03}", 0) for number in range(500)]))
    commit = cmd.TransactUnder([], [put("a", 0)], ranges=[(KeyRange("00"), 10, 1)] * 60, read_at=0)
    assert perform(machine, *[commit] * 30) == [*range(2, 32)]  # each commit builds a part of the index


def test_keys_get_their_place_when_they_are_inserted():
    """As in a dict, a key that is written twice keeps its place, unless it is removed in between."""
    writes = [put("a", 1), put("b", 1), put("c", 1), cmd.Delete(encode_key("b")), put("b", 2), put("a", 2)]
    assert [*machine_after(cmd.Transact([], writes)).items] == ["a", "c", "b"]


@pytest.mark.parametrize(
    ("writes", "deadline"),
    [
        ([put("a", 2)], None),
        ([increment("a")], 100),
        ([cmd.Rewrite(encode_key("a"), encode(2))], 100),
        ([put("a", 1), increment("a")], None),
        ([cmd.Delete(encode_key("a")), increment("a", 2)], None),
        ([cmd.Expiring(put("a", 1), 200, None), increment("a")], 200),
        ([cmd.Expiring(put("a", 2), None, 1)], 300),
    ],
)
def test_only_increments_and_rewrites_keep_the_expiry_of_a_key(writes, deadline):
    """Any other write of a transaction gives the key its own ttl or lease, or makes it permanent."""
    log = Log()
    for operation in (cmd.OpenLease(1, 300), cmd.Expiring(put("a", 1), 100, None), cmd.Transact([], writes)):
        log.perform(operation)
    log.tick((deadline or 1000) - 1)
    assert log.map == {"a": 2}
    log.tick(deadline or 1000)
    assert ("a" in log.map) == (deadline is None)


def test_a_transaction_with_an_ended_lease_writes_nothing():
    """The lease of each write is checked before the first change."""
    machine = machine_after(cmd.OpenLease(1, 100))
    writes = [put("a", 1), cmd.Expiring(put("b", 1), None, 1), cmd.Expiring(put("c", 1), None, 2)]
    assert apply_operation(machine, cmd.Transact([], writes)).startswith("LeaseLost")
    assert content(machine) == [] and machine.revision == 0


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
        (2**53 + 1, 0.5, 2.0**53),  # as in Python, the int is rounded first
        (0.5, 2**53 + 1, 2.0**53),
        (2 * 10**722, Decimal(-2 * 10**722), Decimal(0)),  # the longest int, of 2,400 bits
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
        (10**723, Decimal(-(10**723))),
        (Decimal("9E+425000000"), Decimal("9E+425000000")),
        (Decimal("1E+1000000000"), Decimal("1E+1000000000")),
    ],
)
def test_what_cannot_be_kept_is_refused(present: Any, by: Any) -> None:
    """A sum that would be infinite or need rounding is refused, and nothing changes."""
    machine = machine_after(put("n", present))
    assert apply_operation(machine, increment("n", by)) is False
    assert machine.items["n"].value == encode(present) and machine.revision == 1


@pytest.mark.parametrize("other", [True, "1"])
def test_decoded_values_must_be_numbers(other):
    """With a custom codec, the program adds the values itself, by the same rules."""
    assert add(1, 0.5) == 1.5
    for pair in (other, 1), (1, other):
        with pytest.raises(TypeError, match="only int, float and Decimal"):
            add(*pair)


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
