"""Whether keys or values are equal doesn't depend on the machine and its settings (guarantee: Identical everywhere)."""

import datetime as dt
import os
import subprocess
import sys
import threading
from contextvars import copy_context
from decimal import Decimal, FloatOperation, localcontext
from functools import cache, partial
from itertools import pairwise, product
from random import Random
from typing import Any
from unittest import mock
from uuid import UUID, SafeUUID
from zoneinfo import ZoneInfo

import pytest
from freezegun import freeze_time
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.msgpack import Ext
from msgspec.msgpack import encode as pack

from replidict.errors import EncodingError
from replidict.fsm.values import equality
from replidict.fsm.values.codec import decode, encode, encode_key
from replidict.fsm.values.decoding import MAX_DEPTH
from replidict.fsm.values.equality import canonical_key, canonical_key_of, equal, key_at
from replidict.runtime.long_work import on_long_work
from tests.support.concurrency import in_threads
from tests.support.tiers import EFFORT
from tests.support.values import NESTED_TIME, odd_value

_offsets = st.sampled_from([0, 1, 3600, -1800]).map(lambda s: dt.timezone(dt.timedelta(seconds=s)))
_leaves = st.one_of(
    st.sampled_from([None, True, False, 0, 1, -1, 1.0, 0.5, -0.0, "", "a", b"", b"a", "1", 2**64, 10**30, 1e30]),
    st.sampled_from(["1", "1.0", "0.5", "1E+30", "1E+2", "1E+900000", "-0", "Infinity", "0.1"]).map(Decimal),
    st.sampled_from([float("inf"), float("-inf"), 0.1, 100, 10**40, "\ud800", 2**70, 2.0**70, Decimal(2**64)]),
    st.builds(UUID, int=st.integers(0, 2), is_safe=st.sampled_from(SafeUUID)),
    st.dates(dt.date(2020, 1, 1), dt.date(2020, 1, 2)),
    st.builds(dt.datetime, st.just(2020), st.just(1), st.just(1), st.integers(0, 1), fold=st.integers(0, 1)),
    st.builds(dt.datetime, st.just(2020), st.just(1), st.just(1), st.integers(0, 1), tzinfo=_offsets),
    st.builds(dt.time, st.integers(0, 1), tzinfo=st.none() | _offsets),
    st.timedeltas(dt.timedelta(0), dt.timedelta(0, 1)),
)  # fmt: skip
_keys = st.recursive(
    _leaves, lambda inner: st.lists(inner, max_size=3).map(tuple) | st.frozensets(inner, max_size=3), max_leaves=6
)
_values = st.recursive(
    _leaves | st.sampled_from([bytearray(b"a"), bytearray()]),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3), st.lists(inner, max_size=3).map(tuple), st.sets(_keys, max_size=3),
        st.dictionaries(_keys, inner, max_size=3),
    ),
    max_leaves=6,
)  # fmt: skip


@pytest.mark.slow
@settings(max_examples=400)
@given(_keys, _keys)
def test_places_are_those_of_dict(left: Any, right: Any) -> None:
    """Two keys have the same canonical key exactly if a `dict` treats them as equal. `key_at` returns
    the original key.
    """
    one = encode_key(left)
    other = encode_key(right)
    assert (canonical_key(one) == canonical_key(other)) is (right in {left: 0})
    assert canonical_key_of(left) == canonical_key(one)
    assert key_at(canonical_key(one), one) == left


@pytest.mark.slow
@settings(max_examples=400)
@given(_values, _values)
@example({"a": 1, "b": 2}, {"b": 2, "a": 1})
def test_values_are_equal_as_they_are_to_python(left: Any, right: Any) -> None:
    """Encoded values are equal exactly if the values are, with and without the quick comparison."""
    assert equal(encode(left), encode(right)) is (left == right)
    with mock.patch("replidict.fsm.values.equality._quick", side_effect=RecursionError):
        assert equal(encode(left), encode(right)) is (left == right)


def _random_hashable(random: Random, depth: int) -> Any:
    """Return one of so few values that two of them are often equal, although their types or orders differ."""
    if not depth or random.random() < 0.3:
        return random.choice([1, 1.0, True, Decimal(1), "a"])
    pairs = [(_random_hashable(random, depth - 1), _random_hashable(random, depth - 1)) for _ in range(2)]
    return random.choice([frozendict, frozendict, frozendict, frozenset, tuple])(pairs[: random.randint(0, 2)])


def test_frozendicts_compare_as_in_python() -> None:
    """As keys, as values and in sets, and with the dicts, sets and tuples that have the same items."""
    random = Random(0)
    keys = [_random_hashable(random, random.randint(1, 2)) for _ in range(60)]
    dicts = [dict(key) for key in keys if type(key) is frozendict]
    keys += [frozendict(reversed(each.items())) for each in dicts if len(each) > 1]
    for left, right in product(keys, repeat=2):
        assert (canonical_key_of(left) == canonical_key(encode_key(right))) is (right in {left}), (left, right)
    values = [*keys, *dicts, *({key} for key in keys), *(frozendict(a=[each]) for each in dicts)]
    values.sort(key=lambda value: len(encode(value)))
    for left, right in [*pairwise(values), *zip(dicts, map(frozendict, dicts), strict=True)]:
        assert results_on_both_paths("_quick", equal, encode(left), encode(right)) == {left == right}, (left, right)


def test_below_its_level_a_frozendict_is_not_a_value() -> None:
    """A token can store any bytes through a node of 2.0.0, and all members must then compare them as that node does."""
    as_before = partial(equal, knows_frozendict=False)
    frozen = encode(frozendict(a=float("nan")))
    assert as_before(frozen, frozen) and not as_before(encode([float("nan"), frozendict()]), encode(1))
    assert as_before(encode([frozen, 1]), encode([frozen, 1.0]))
    for left, right in [(frozen, encode(1)), (encode({"a": 1}), encode(frozendict(a=1)))]:
        assert results_on_both_paths("_quick", as_before, left, right) == {"refused"}


def test_a_trap_of_this_machine_makes_no_difference() -> None:
    """The canonical form of a `Decimal` key stays the same if the program's decimal context traps `FloatOperation`
    (guarantee: Identical everywhere).
    """
    key = encode_key(("price", Decimal("0.1")))
    expected = canonical_key(key)
    with localcontext() as context:
        context.traps[FloatOperation] = True
        assert canonical_key(key) == expected


@pytest.mark.parametrize(("time", "hours"), [(dt.datetime.max, -5), (dt.datetime.min, 5)])
def test_a_time_at_the_end_of_the_calendar_is_found(time: dt.datetime, hours: int) -> None:
    """A time that is out of range in UTC can be looked up like any other key."""
    key = time.replace(tzinfo=dt.timezone(dt.timedelta(hours=hours)))
    assert canonical_key_of(key) == canonical_key(encode_key(key))


BY_THEIR_BYTES = [
    float("nan"),
    Decimal("NaN"),
    Decimal("sNaN"),
    [Decimal("sNaN")],
    {"a": Decimal("sNaN")},
    dt.datetime(2024, 7, 1, 10, tzinfo=ZoneInfo("UTC")),
]


@pytest.mark.parametrize("odd", BY_THEIR_BYTES, ids=repr)
def test_what_is_compared_by_its_bytes(odd: Any) -> None:
    """A value that contains a NaN, or a time whose zone comes from the machine's files, equals only its own bytes, and
    comparing it raises nothing."""
    assert equal(encode(odd), encode(odd))
    assert not equal(encode(odd), encode([odd, 1]))
    assert not equal(encode([odd, 1]), encode([odd, 1.0]))
    assert not equal(encode(1), encode(odd))


def nest(depth: int) -> Any:
    value: Any = 1
    for number in range(depth):
        value = frozenset([value]) if number % 3 == 2 else (value,)
    return value


def test_depth_is_bounded_by_a_number_alone() -> None:
    """A key can be nested as deeply as a value, and no deeper, whether it is encoded or received as bytes."""
    deepest = nest(MAX_DEPTH)
    assert key_at(canonical_key(encode_key(deepest)), encode_key(deepest)) == deepest
    with pytest.raises(EncodingError):
        encode_key(nest(MAX_DEPTH + 1))
    # Wrap it in one more tuple by hand: a MessagePack array of one item, inside the extension type 3.
    payload = b"\x91" + encode(deepest)
    with pytest.raises(EncodingError):
        canonical_key(b"\xc8" + len(payload).to_bytes(2, "big") + b"\x03" + payload)


_SETTINGS = """
import sys
from decimal import Context, Decimal, setcontext
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import DEFAULT_CODEC, decode, encode, encode_key
from replidict.fsm.state_machine import StateMachine
def nest(wrap):
    value = 1
    for _ in range(60): value = wrap(value)
    return value
puts = [cmd.Put(encode_key(key), encode(0)) for key in
        ("a", b"a", "", b"", 0, None, ("a", 1), (b"a", 1), nest(lambda v: (v,)), nest(lambda v: frozenset([v])))]
old, new = encode({"x": [1, Decimal("sNaN")]}), encode({"x": [1.0, Decimal("sNaN")]})
both = encode([{"a": 1}, 1]), encode([{b"a": 1}, 1.0])
deep = encode([nest(lambda v: [v])[0], 1]), encode([nest(lambda v: [v])[0], 1.0])
operations = [
    *puts, cmd.Update([(encode_key(("u", b"u")), b"x"), (encode_key(nest(lambda v: (v, "a"))), b"y")]),
    cmd.Put(encode_key("n"), old), cmd.CompareAndSet(encode_key("n"), new, encode(1)),
    cmd.Put(encode_key("b"), both[0]), cmd.CompareAndSet(encode_key("b"), both[1], encode(1)),
    cmd.Put(encode_key("d"), deep[0]), cmd.CompareAndSet(encode_key("d"), deep[1], encode(1)),
    cmd.Delete(b"\\xc1"), cmd.Pop(encode_key((b"a", 1))),
]
# A set that not every interpreter can make, as another machine has encoded it.
odd = b"\\xc7\\x06\\x05\\x92\\xa1a\\xc4\\x01a"
operations += [cmd.Put(odd, b"z"), cmd.Add(odd, b"z")]
log = [cmd.encode(cmd.OpenSession(b"n")), cmd.encode(cmd.Batch(1, 1, 0, operations))]
PREPARE
machine = StateMachine(DEFAULT_CODEC)
results = [machine.apply(index, command) for index, command in enumerate(log, 1)]
sys.setrecursionlimit(1000)
print(results, list(machine.items.items()), machine.sessions)
"""


@cache
def applied(prepare: str, *flags: str, **environment: str) -> str:
    done = subprocess.run(
        [sys.executable, *flags, "-c", _SETTINGS.replace("PREPARE", prepare)],
        env={**os.environ, **environment}, capture_output=True, text=True, check=True,
    )  # fmt: skip
    return done.stdout


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("prepare", "flags", "environment"),
    [
        pytest.param("", ["-bb"], {}, id="bytes compared with text"),
        pytest.param("sys.setrecursionlimit(60)", [], {}, id="little recursion"),
        pytest.param("sys.setrecursionlimit(100_000)", [], {}, id="much recursion"),
        pytest.param(
            "sys.set_int_max_str_digits(640); setcontext(Context(prec=1, traps=[]))",
            ["-W", "error"],
            {"PYTHONHASHSEED": "7", "LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONTZPATH": "/nowhere"},
            id="few digits, another decimal context, warnings as errors, another hash seed and locale, no time zones",
        ),
    ],
)
def test_settings_do_not_matter(prepare: str, flags: list[str], environment: dict[str, str]) -> None:
    """With any settings of the interpreter, a log gives the same results, keys, values and sessions
    (guarantee: Identical everywhere)."""
    expected = applied("", PYTHONHASHSEED="1")
    assert "error" not in expected
    assert applied(prepare, *flags, **environment) == expected


@pytest.mark.slow
def test_iterating_compares_no_bytes_with_text() -> None:
    """`python -bb` forbids comparing "x" with b"x", but a dict that contains both can still be read."""
    script = """
import tempfile
from replidict import ReplicatedDict
keys = ["x", b"x", ("x",)]
with tempfile.TemporaryDirectory() as path, ReplicatedDict(path) as d:
    for key in keys:
        d[key] = key
    assert list(d) == list(d.keys()) == list(d.values()) == [key for key, _ in d.items()] == keys
    assert list(reversed(d)) == keys[::-1] and [text for text, _ in d.scan()] == ["x"] and repr(keys[1]) in str(d)
    assert d.transact(lambda t: (list(t), t[keys[2]], b"x" in t, b"y" in t, len(t))) == (keys, keys[2], True, False, 3)
"""
    done = subprocess.run([sys.executable, "-bb", "-c", script], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_small_stacks_are_enough() -> None:
    """A thread with the smallest possible stack can encode, decode and look up the most deeply nested values."""

    def use() -> None:
        for value in (nest(MAX_DEPTH), nest(MAX_DEPTH - 1)):
            assert canonical_key_of(value) == canonical_key(encode_key(value))
        data = encode(nest(MAX_DEPTH))
        assert equal(data, encode(decode(data)))

    before = threading.stack_size(96 * 1024)  # Python reserves a part of it
    try:
        in_threads(use)
    finally:
        threading.stack_size(before)


_BIG = 7**3000
_HUGE_NUMBERS = [
    _BIG, -_BIG, _BIG + sys.hash_info.modulus, Decimal(_BIG), Decimal(-_BIG),
    Decimal((0, (*Decimal(_BIG).as_tuple().digits, 0), -1)),
    10**2000, Decimal("1e2000"), 10**1999, Decimal("1e1999"), 10**5000, Decimal("10e4999"), Decimal("1e999999"),
    Decimal("1." + "5" * 3000), Decimal("1.5" + "0" * 3000), Decimal("1.5"), 1.5,
]  # fmt: skip


@pytest.mark.parametrize("wrap", [lambda x: x, lambda x: [1, {x: dt.datetime(2000, 1, 1)}], lambda x: {x, _BIG * 3}])
def test_huge_numbers_are_equal_as_in_python(wrap) -> None:
    """`equal` agrees with Python's `==` for huge ints and Decimals, including unequal ones that have the same hash."""
    for left, right in product(_HUGE_NUMBERS, repeat=2):
        assert equal(encode(wrap(left)), encode(wrap(right))) == (left == right)


def test_a_huge_int_is_not_converted_to_be_compared_with_another_number(monkeypatch) -> None:
    """`equal` finds that a huge int differs from a Decimal without converting the int. The conversion takes quadratic
    time, which would be minutes for these 3 MB, on every member.
    """
    monkeypatch.delattr(equality, "to_decimal")  # any conversion now fails
    for other in Decimal("1.5"), Decimal("1e7000000"):
        assert not equal(encode(10 << 24_000_000), encode(other))


_NOON = dt.datetime(2024, 1, 1, 12)
_SIMILAR_KEYS = [
    None, False, 0, -0.0, True, 1, 1.0, Decimal("1.00"), -1, 0.5, Decimal("0.5"), 0.1, Decimal("0.1"), 2**53 + 1,
    2.0**53, 2**70, 2.0**70, -(2**70), float("inf"), Decimal("inf"), Decimal("-inf"), "", "1", b"2", (), (1,), (1.0,),
    (1, 2), (2, 1), ((1,), 2), ((1, 2),), frozenset(), frozenset([1, 9]), frozenset([9.0, 1]), dt.timedelta(1),
    dt.timedelta(1, 0, 1), _NOON, _NOON.date(), _NOON.time(), _NOON.replace(microsecond=1),
    _NOON.replace(tzinfo=dt.UTC), _NOON.replace(hour=13, tzinfo=dt.timezone(dt.timedelta(hours=1))),
]  # fmt: skip


def test_similar_keys_are_the_same_only_if_python_says_so() -> None:
    """A reader looks for a key in the place where the state machine has stored it."""
    places = [(key, canonical_key(encode_key(key))) for key in _SIMILAR_KEYS]
    for key, place in places:
        assert canonical_key_of(key) == place
        for other, other_place in places:
            assert (place == other_place) is (key == other), (key, other)


@pytest.mark.parametrize("is_quick", [True, False])
def test_similar_values_are_equal_only_if_python_says_so(is_quick: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """That holds with and without the quick comparison."""
    if not is_quick:
        monkeypatch.setattr("replidict.fsm.values.equality._quick", _overflow)
    containers = [[], [1], [1.0], [1, 2], [2, 1], {1, 9}, {}, {1: 2}, {1: 2, 3: 4}, {3: 4, 1: 2.0}, {1: 4, 3: 2}]
    values = [(value, encode(value)) for value in [*_SIMILAR_KEYS, *containers]]
    for left, encoded in values:
        for right, other in values:
            assert equal(encoded, other) is (left == right), (left, right)


def results_on_both_paths(fast_path, function, *arguments):
    """Return the set of a function's results, or "refused", with and without enough stack for its fast path."""
    results = set()
    for path in (getattr(equality, fast_path), _overflow):
        with mock.patch.object(equality, fast_path, path):
            try:
                results.add(function(*arguments))
            except equality.Malformed:
                results.add("refused")
    return results


def _overflow(data):
    raise RecursionError


@pytest.mark.parametrize(
    ("left", "right", "result"),
    [
        pytest.param(NESTED_TIME, encode(1), "refused", id="a time in a time"),
        pytest.param(pack(Ext(9, b"\x91" * 3000 + b"\1")), encode(1), "refused", id="deep lists in a date"),
        pytest.param(pack(Ext(11, pack([0.5, 0, 0]))), encode(1), "refused", id="a float in a timedelta"),
        pytest.param(b"\xd6\xff\0\0\0\1", b"\xc7\4\xff\0\0\0\1", True, id="two spellings of a timestamp"),
        pytest.param(pack({((1,), 2): [3]}), encode({((1,), 2): [3]}), True, id="an array as the key of a map"),
        pytest.param(b"\x82\1" + encode(float("nan")) + b"\1\2", encode({1: 2}), True, id="an overwritten NaN"),
        pytest.param(encode(float("nan")) + b"\xc1", encode(1), False, id="garbage after a NaN"),
    ],
)
def test_values_that_the_codec_never_writes(left, right, result):
    """The holder of a token can send them, and the result must not depend on a node's stack or time zones."""
    assert results_on_both_paths("_quick", equal, left, right) == {result}


def test_both_paths_agree_on_any_bytes():
    """Each random value is used as a key, and compared with what it decodes to."""
    random = Random(0)
    for _ in range(1000 * EFFORT):
        odd = odd_value(random)
        try:
            other = encode(decode(odd))
        except EncodingError:
            other = encode(1)
        assert len(results_on_both_paths("_quick", equal, odd, other)) == 1, odd
        if other != encode("UTC") and other != encode(None):  # a str or None is its own canonical key
            assert len(results_on_both_paths("_decode_simple_key", canonical_key, odd)) == 1, odd


def test_deep_nesting_takes_linear_work():
    """Otherwise, comparing a few megabytes of nested lists would keep every node busy for hours."""
    depth = 5000
    with mock.patch.object(equality, "encode_large", wraps=equality.encode_large) as copied:
        assert results_on_both_paths("_quick", equal, b"\x91" * depth + encode(1), encode(1)) == {False}
    assert max(len(part) for call in copied.call_args_list for part in call.args[0]) < depth


def test_common_types_never_take_the_slow_path(monkeypatch):
    """Keys with bytes, a UUID, a date or a datetime are looked up without being encoded."""
    keys = [b"a", UUID(int=1), _NOON, _NOON.date(), _NOON.replace(tzinfo=dt.UTC)]
    monkeypatch.delattr(equality, "fold")
    monkeypatch.delattr(equality, "encode_key")
    for key in keys:
        assert canonical_key_of(key) == canonical_key(encode_key(key))
    for value in [*keys, _NOON.time(), _NOON.replace(tzinfo=ZoneInfo("UTC"))]:
        assert not equal(encode([value, 1]), encode([value, 2]))


@pytest.mark.parametrize("value", [[_NOON] * 100, [()] * 100, [nest(9), *range(100)], [nest(9), *[[]] * 100]])
def test_a_long_comparison_lets_the_node_send_heartbeats(value):
    """That holds wherever Python code runs for each part of a value."""
    heartbeat = mock.Mock()
    context = copy_context()
    context.run(on_long_work.set, heartbeat)
    assert not context.run(equal, encode(value), encode(1))
    assert heartbeat.call_count >= 100


@pytest.mark.slow
def test_dates_are_the_same_keys_under_freezegun() -> None:
    """freezegun replaces the classes of `datetime`. A key that was made before is still found."""
    keys = [dt.date(2026, 12, 25), dt.datetime(2026, 12, 25, 9), dt.datetime(2026, 12, 25, 9, tzinfo=dt.UTC)]
    expected = [canonical_key_of(key) for key in keys]
    with freeze_time("2026-12-24"):
        assert [canonical_key_of(key) for key in keys] == expected
        assert [canonical_key(encode_key(key)) for key in keys] == expected
