"""`sort_key` changes only the order of aware datetimes and of Enums without one, and mixes no types."""

import math
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum
from itertools import pairwise
from typing import NamedTuple
from zoneinfo import ZoneInfo

import pytest

from replidict.calls.sort_keys import sort_key

Status = Enum("Status", {"NEW": 2, "OPEN": 2, "DONE": 1})
Color = Enum("Color", "RED BLUE")
Right = Flag("Right", "READ WRITE")
Level = IntEnum("Level", {"HIGH": 2, "LOW": 1})
Name = StrEnum("Name", {"SECOND": "b", "FIRST": "a"})
BERLIN = ZoneInfo("Europe/Berlin")
FAR = datetime(9000, 1, 1, tzinfo=UTC)


class Size(Enum):
    LARGE = 2
    SMALL = 1

    def __gt__(self, other):
        return self.value > other.value


class Pair(NamedTuple):
    first: object
    second: object


class Newest(NamedTuple):
    number: int

    def __lt__(self, other):
        return self.number > other.number


ASCENDING = {
    "numbers": [False, 0.5, Decimal(1), 2],
    "an Enum with an alias": [Status.OPEN, Status.DONE],
    "a Flag": [Right(0), Right.READ, Right.WRITE, Right.READ | Right.WRITE],
    "an IntEnum": [0, Level.LOW, Level.HIGH],
    "a StrEnum": [Name.FIRST, "aa", Name.SECOND],
    "an Enum with its own order": [Size.SMALL, Size.LARGE],
    "a tuple with its own order": [Newest(2), Newest(1)],
    "named and plain tuples": [(Status.NEW,), Pair(Status.NEW, [Color.RED]), (Status.NEW, [Color.BLUE])],
    "naive times": [datetime(2026, 10, 25, 2, 10, fold=1), datetime(2026, 10, 25, 2, 20)],
    "dates": [date.min, date.max],
    "aware times": [
        datetime.min.replace(tzinfo=BERLIN),
        datetime(2026, 10, 25, 2, 50, tzinfo=BERLIN),
        datetime(2026, 10, 25, 1, tzinfo=UTC),
        datetime(2026, 10, 25, 2, 10, tzinfo=BERLIN, fold=1),
        FAR,
        FAR + timedelta.resolution,
        datetime.max.replace(tzinfo=timezone(timedelta(hours=-8))),
    ],
}


@pytest.mark.parametrize("values", ASCENDING.values(), ids=ASCENDING)
def test_keys_are_in_the_order_of_their_values(values):
    """That holds inside tuples and lists, too."""
    for wrap in (lambda value: value, lambda value: ("acme", [value])):
        assert all(sort_key(wrap(low)) < sort_key(wrap(high)) for low, high in pairwise(values))


@pytest.mark.parametrize(
    ("value", "others"), [(Status.NEW, [0, 2, "NEW", Color.RED, None]), (FAR, [0, timedelta(0), datetime(2026, 1, 1)])]
)
def test_a_key_can_not_be_compared_with_that_of_another_type(value, others):
    """So a bound of the wrong type is refused."""
    for other in others:
        with pytest.raises(TypeError):
            sorted(map(sort_key, [value, other]))


@pytest.mark.parametrize("value", [math.nan, Decimal("NaN"), {1}, (1, [frozenset()]), Newest(math.nan)], ids=repr)
def test_what_has_no_order_has_no_key(value):
    """It would scramble a sorted list without an error."""
    with pytest.raises(TypeError, match="no order"):
        sort_key(value)
