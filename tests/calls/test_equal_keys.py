"""As with `dict`, every method finds a key by any other that equals it, whatever its type."""

import asyncio
import datetime as dt
import enum
import numbers
import re
import uuid
from collections import namedtuple
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from functools import partial
from typing import Any

import pytest

from replidict import EncodingError, ReplicatedDict

Point = namedtuple("Point", "x y")
Text, Bytes, Number, Real, Fixed, Set, Date, Moment, Time, Span, Id = (
    type(f"My{kind.__name__}", (kind,), {})
    for kind in (*(str, bytes, int, float, Decimal, frozenset, dt.date, dt.datetime, dt.time, dt.timedelta, uuid.UUID),)
)


class Color(enum.StrEnum):
    RED = "red"


class Level(enum.IntEnum):
    LOW = 1


class Scalar:
    """Stands in for a scalar of NumPy, which is no instance of a built-in type, but equals what `item` returns."""

    __module__ = "numpy"

    def __init__(self, value: object, hashed_as: object = None) -> None:
        self._value = value
        self._hashed_as = value if hashed_as is None else hashed_as

    def item(self) -> object:
        return self._value

    def __eq__(self, other: object) -> bool:
        return self._value == other

    def __hash__(self) -> int:
        return hash(self._hashed_as)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._value!r})"


@numbers.Integral.register
class Duration(Scalar):
    """Stands in for `numpy.timedelta64`, which claims to be an integer."""

    __module__ = "numpy"


HEX = "0123456789abcdef0123456789abcdef"
LATER = dt.timezone(dt.timedelta(hours=1))

EQUAL = [
    ("a", Text("a")),
    (b"a", Bytes(b"a")),
    (5, Number(5)),
    (2**70, Number(2**70)),
    (1.5, Real(1.5)),
    (float("inf"), Real("inf")),
    (Decimal("2.5"), Fixed("2.5")),
    (frozenset([1]), Set([1])),
    (dt.date(2020, 1, 1), Date(2020, 1, 1)),
    (dt.datetime(2020, 1, 1), Moment(2020, 1, 1)),
    (dt.datetime(2020, 1, 1, tzinfo=dt.UTC), Moment(2020, 1, 1, 1, tzinfo=LATER)),
    (dt.time(1), Time(1)),
    (dt.time(1, tzinfo=dt.UTC), Time(2, tzinfo=LATER)),
    (dt.timedelta(1), Span(1)),
    (uuid.UUID(HEX), Id(HEX)),
    ("red", Color.RED),
    (1, Level.LOW),
    (0.25, Fraction(1, 4)),
    (1, 1 + 0j),
    ((1, "x"), Point(1, "x")),
    ((1, (b"y",)), (1, (Bytes(b"y"),))),
    (frozenset(["z"]), frozenset([Text("z")])),
]
CONVERTED = [
    (False, Scalar(False)),
    (("north", True), ("north", Scalar(True))),
    (dt.datetime(2020, 1, 1), Scalar(dt.datetime(2020, 1, 1))),
    (dt.timedelta(hours=1), Duration(dt.timedelta(hours=1))),
    (float("-inf"), complex("-inf")),
    (Decimal("0.1"), Fraction(1, 10)),
    (Decimal(f"{2**60}.5"), 2**60 + Fraction(1, 2)),
    (5, Fraction(5)),
    (b"a", memoryview(b"a")),
]
"""More equal keys, which each need a conversion of their own."""
NONE = [object(), (object(),), Fraction(1, 3), 1j, float("nan"), Text("b")]
UNHASHABLE: list[Any] = [[1], ([1],), {}]


def named(value: object) -> str:
    """The id of a test case, without addresses from `repr`, because it has to be the same in each process."""
    return re.sub(" at 0x[0-9a-f]+", "", repr(value))


@pytest.fixture
def d(dict_of_module: ReplicatedDict[Any, Any]) -> ReplicatedDict[Any, Any]:
    return dict_of_module


def lookups(d: Any, key: Any) -> list[Callable[[], object]]:
    return [
        lambda: d[key],
        lambda: key in d,
        lambda: d.get(key, "none"),
        lambda: (key, 1) in d.items(),
        lambda: d.pop(key),
        lambda: d.pop(key, "none"),
        lambda: d.__delitem__(key),
    ]


def outcome(stored: Any, d: Any, call: Callable[[], object]) -> object:
    """What the call returns or raises, and the content afterwards."""
    d.clear()
    d[stored] = 1
    try:
        return call(), dict(d)
    except (KeyError, TypeError) as error:
        return (KeyError if isinstance(error, KeyError) else TypeError), dict(d)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("stored", "asked"), [*EQUAL, *CONVERTED, *(("a", key) for key in [*NONE, *UNHASHABLE])], ids=named
)
def test_as_dict_does(d: ReplicatedDict[Any, Any], stored: Any, asked: Any) -> None:
    """Lookups find and refuse the same keys as those of `dict`, also in a transaction."""
    plain: dict[Any, Any] = {}

    def in_transaction(number: int) -> object:
        with d.transaction() as t:
            return lookups(t, asked)[number]()

    for number, (expected, call) in enumerate(zip(lookups(plain, asked), lookups(d, asked), strict=True)):
        as_dict = outcome(stored, plain, expected)
        assert outcome(stored, d, call) == as_dict
        assert outcome(stored, d, partial(in_transaction, number)) == as_dict


@pytest.mark.parametrize(("stored", "asked"), [*EQUAL, *CONVERTED], ids=named)
@pytest.mark.slow
def test_what_dict_has_not(d: ReplicatedDict[Any, Any], stored: Any, asked: Any) -> None:
    """The methods that `dict` lacks, such as `replace`, `expire` and `watch`, also find a key by an equal one of
    another type. The stored key keeps its type."""
    d.clear()
    revision = d.set(stored, 1)
    with d.watch(asked) as watch:
        assert d.ttl(asked) is None
        assert d.get_many([asked]) == {asked: 1}
        assert d.snapshot()[asked] == 1
        assert d.versioned(asked) == (1, revision)
        assert d.replace(asked, 2, revision=revision)
        assert d.compare_and_set(asked, 2, 3)
        assert d.expire(asked, 60)
        assert [type(key) for key in d] == [type(stored)]
        assert asyncio.run(d.aio.pop(asked)) == 3
        assert [watch.next(10) is not None for _ in range(3)] == [True] * 3
    d[stored] = 1
    assert d.delete(asked)


def test_a_scalar_of_numpy_finds_only_what_it_finds_in_a_dict(d: ReplicatedDict[Any, Any]) -> None:
    """A `datetime64` in days equals a date, but has the hash of a datetime. So a `dict` finds neither of them."""
    day = dt.date(2020, 1, 1)
    midnight = dt.datetime(2020, 1, 1)
    plain = {day: 1, midnight: 2, True: 3}
    d.update(plain)
    asked = [Scalar(day, hashed_as=midnight), Scalar(midnight), Scalar(True)]
    assert [*map(d.get, asked)] == [*map(plain.get, asked)] == [None, 2, 3]


@pytest.mark.parametrize("key", NONE[:5], ids=named)
def test_what_equals_no_key(d: ReplicatedDict[Any, Any], key: Any) -> None:
    """A key that can't equal any stored key is never found, and nothing is changed."""
    revision = d.revision
    assert not d.delete(key)
    assert not d.expire(key, 1)
    assert not d.replace(key, 1, revision=1)
    assert not d.compare_and_set(key, 1, 1)
    assert asyncio.run(d.aio.pop(key, None)) is None
    with pytest.raises(EncodingError):
        d.watch(key)
    assert d.revision == revision


@pytest.mark.parametrize(("stored", "asked"), EQUAL, ids=named)
def test_what_stores_a_key_takes_no_other(d: ReplicatedDict[Any, Any], stored: Any, asked: Any) -> None:
    """If a key would be read back as another type, methods refuse to store it, even if the dict has an equal key."""
    d.clear()
    calls: list[Callable[[], object]] = [
        lambda: d.set(asked, 1), lambda: d.update({asked: 1}), lambda: d.add(asked, 1),
        lambda: d.setdefault(asked, 1), lambda: d.increment(asked),
    ]  # fmt: skip
    # First in an empty dict, and then with the equal key present.
    for _ in range(2):
        for call in calls:
            with pytest.raises(EncodingError):
                call()
        d[stored] = 1
    assert dict(d) == {stored: 1}
