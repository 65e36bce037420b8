"""Makes random increments, and describes what each has done. This uses only the public API, so that an earlier release
can run it: the arguments are a directory and the number of seeds."""

import math
import random
import sys
from decimal import Decimal
from typing import Annotated, NewType

from msgspec import Meta

from replidict import Options, ReplicatedDict

type Money = Decimal
type Stock = Annotated[int, Meta(ge=0)]

KINDS = [None, None, int, float, Decimal, Money, NewType("Seats", int), NewType("Ratio", float), Stock, int | float]
SMALL = [0, 1, -1, 2, -3, 7, 0.5, -1.5, -0.0, 2.0, Decimal(1), Decimal("-0.50"), Decimal("2E+1")]
EXTREME = [
    2**53 + 1, -(2**70) - 1, 10**400, 10**800, 1e16, 1.7e308, math.inf, -math.inf, math.nan,
    Decimal("1E+700"), Decimal("1E-700"), Decimal("Infinity"), Decimal("NaN"), Decimal("sNaN"), Decimal("-0"),
]  # fmt: skip
NO_NUMBERS = ["1.50", "text", None, True, [1]]
HOUR = 3600


def outcomes(d, seed, has_bounds):
    """Return a line for each of 50 random cases: its calls, their results or error, and the key's value and ttl."""
    rng = random.Random(seed)
    return [_outcome(d, rng, has_bounds) for _ in range(50)]


def _number(rng):
    return rng.choice(SMALL if rng.random() < 0.8 else EXTREME)


def _arguments(rng, has_bounds):
    names = ["by", "default", *(["minimum", "maximum"] if has_bounds else [])]
    arguments = {name: _number(rng) for name in names if rng.random() < 0.5}
    return arguments | rng.choice([{}, {}, {"ttl": 2 * HOUR}, {"ttl": 3 * HOUR}])


def _outcome(d, rng, has_bounds):
    kind = rng.choice(KINDS)
    view = d.sub("counters/", type=kind, exact=rng.choice([None, None, True, False]))
    stored = rng.choice([[], [_number(rng)], [_number(rng)], [rng.choice(SMALL + NO_NUMBERS)]])
    d.delete("counters/n")
    for value in stored:
        d.set("counters/n", value, ttl=rng.choice([None, HOUR]))
    calls = [_arguments(rng, has_bounds) | {"returning": rng.random() < 0.2} for _ in range(rng.randrange(4))]
    single = None if calls else _arguments(rng, has_bounds)
    try:
        if single is None:
            result = view.transact(lambda t: [t.increment("n", **arguments) for arguments in calls])
        else:
            result = view.increment("n", **single)
    except (TypeError, ValueError, OverflowError) as error:
        result = (type(error).__name__, vars(error), str(error) if hasattr(error, "key") else "")
    entry = d.versioned("counters/n")
    after = entry and (entry.value, entry.ttl and round(entry.ttl / HOUR))
    return f"{kind} {stored} {calls or single} -> {result} {after}"


if __name__ == "__main__":
    with ReplicatedDict(sys.argv[1], options=Options(durability="process"), timeout=60) as opened:
        for number in range(int(sys.argv[2])):
            print(*outcomes(opened, number, has_bounds=False), sep="\n")
