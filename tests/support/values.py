"""Hypothesis strategies for keys and values, bytes that the codec never writes, and an exact comparison."""

import datetime as dt
import struct
from decimal import Decimal
from random import Random
from typing import Any
from uuid import UUID, SafeUUID
from zoneinfo import ZoneInfo

from hypothesis import strategies as st
from msgspec import Raw
from msgspec.msgpack import Ext
from msgspec.msgpack import encode as pack

LONGEST = dt.timedelta(hours=23, minutes=59)
offsets = st.builds(dt.timezone, st.timedeltas(-LONGEST, LONGEST))
named_offsets = st.builds(lambda zone, name: dt.timezone(zone.utcoffset(None), name), offsets, st.text(max_size=5))
fixed_zones = st.none() | st.just(dt.UTC) | offsets | named_offsets
zones = fixed_zones | st.sampled_from(["UTC", "Europe/Paris", "America/New_York", "Asia/Kolkata"]).map(ZoneInfo)
any_text = st.text(st.characters(exclude_categories=[])) | st.text()
integers = st.integers() | st.integers(60, 70).flatmap(
    lambda bits: st.sampled_from([s * 2**bits + d for s in (1, -1) for d in (-1, 0, 1)])
)


def _in_zone(time: Any, zone: dt.tzinfo | None, fold: int) -> Any:
    return time.replace(tzinfo=zone, fold=fold)


def scalars(zones: st.SearchStrategy[Any], nan: bool) -> st.SearchStrategy[Any]:
    return st.one_of(
        st.none(),
        st.booleans(),
        integers,
        st.floats(allow_nan=nan),
        any_text,
        st.binary(max_size=20),
        st.decimals(allow_nan=nan),
        st.sampled_from([Decimal("-0"), Decimal("0E+7"), Decimal("1.10"), Decimal("-Infinity"), Decimal("1E-99999")]),
        st.builds(_in_zone, st.datetimes(), zones, st.sampled_from([0, 1])),
        st.builds(_in_zone, st.times(), zones, st.sampled_from([0, 1])),
        st.dates(),
        st.timedeltas(),
        st.builds(UUID, bytes=st.binary(min_size=16, max_size=16), is_safe=st.sampled_from(SafeUUID)),
    )


def nested(leaves: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.recursive(
        leaves,
        lambda inner: st.one_of(
            st.lists(inner, max_size=4).map(tuple),
            st.frozensets(inner, max_size=4),
            st.dictionaries(inner, inner, max_size=2).map(frozendict),
        ),
        max_leaves=6,
    )


hashables = nested(scalars(zones, nan=True).filter(lambda v: not (type(v) is Decimal and v.is_snan())))
keys = nested(scalars(fixed_zones, nan=False))
values = st.recursive(
    scalars(zones, nan=True) | st.sampled_from([Decimal("sNaN"), Decimal("-NaN17")]) | st.binary().map(bytearray),
    lambda inner: st.one_of(
        st.lists(inner, max_size=4),
        st.lists(inner, max_size=4).map(tuple),
        st.dictionaries(hashables, inner, max_size=4),
        st.dictionaries(st.text(max_size=3), inner, max_size=4),
        st.dictionaries(hashables, inner, max_size=4).map(frozendict),
        st.sets(hashables, max_size=4),
        st.frozensets(hashables, max_size=4),
    ),
    max_leaves=15,
)


TIME_IN_UNKNOWN_ZONE = Ext(10, pack([1, 0, 0, 0, 0, "No/Where"]))
NESTED_TIME = pack(Ext(10, pack([TIME_IN_UNKNOWN_ZONE])))
"""Comparing this value stops a node of release 1.0.0."""

_MOMENT = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)  # msgspec encodes it as a MessagePack timestamp
_PICKLED_MOMENT = _MOMENT.__reduce__()[1][0]
_ODD_LEAVES = [0, 1, 1.0, True, None, "UTC", float("nan"), _MOMENT, _PICKLED_MOMENT, TIME_IN_UNKNOWN_ZONE]
_VALID_FIELDS = {8: [2020, 1, 1, 0, 0, 0, 0, 0, [0]], 9: [2020, 1, 1], 10: [1, 0, 0, 0, 0, None], 11: [1, 0, 0]}


def odd_value(random: Random, depth: int = 3) -> bytes:
    """Return well-formed MessagePack that the codec may never write."""
    if random.random() < 0.01:
        return b"\x91" * 1200 + odd_value(random, 0)  # nested lists
    if not depth or random.random() < 0.3:
        return pack(random.choice(_ODD_LEAVES))
    parts = [Raw(odd_value(random, depth - 1)) for _ in range(random.choice([1, 1, 2, 4]))]
    match random.choice(["list", "map", "extension", "time"]):
        case "map" if len(parts) > 1:  # its keys may be repeated or unhashable
            return bytes([0x80 + len(parts) // 2]) + b"".join(parts)
        case "extension":
            return pack(Ext(random.randint(1, 14), pack(random.choice([parts, parts, parts[0]]))))
        case "time":
            code = random.choice([*_VALID_FIELDS])
            fields = _VALID_FIELDS[code].copy()
            fields[random.randrange(len(fields))] = random.choice([*parts, TIME_IN_UNKNOWN_ZONE])
            return pack(Ext(code, pack(fields)))
    return pack(parts)


def exactly_equal(a: Any, b: Any) -> bool:
    """Whether both are equal at every level, including types, the sign of zero, NaN payloads and zone names."""
    if type(a) is not type(b):
        return False
    if isinstance(a, float):
        return struct.pack("d", a) == struct.pack("d", b)
    if isinstance(a, Decimal):
        return str(a) == str(b)
    if isinstance(a, dict | frozendict):
        return len(a) == len(b) and all(map(exactly_equal, list(a.items()), list(b.items())))
    if isinstance(a, (set, frozenset)):
        return len(a) == len(b) and all(any(exactly_equal(x, y) for y in b) for x in a)
    if isinstance(a, (list, tuple)):
        return len(a) == len(b) and all(map(exactly_equal, a, b))
    if isinstance(a, (dt.datetime, dt.time)):
        return repr(a) == repr(b)  # includes the fold, and the name or key of the zone
    if isinstance(a, UUID):
        return a == b and a.is_safe is b.is_safe
    return bool(a == b)


class Unreadable:
    """A codec that can't decode anything."""

    def encode(self, value: object) -> bytes:
        return repr(value).encode()

    def decode(self, data: bytes) -> Any:
        raise ValueError("no such key of the vault")
