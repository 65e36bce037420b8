"""The codec keeps values faithfully (guarantee: Type-preserving), without pickle (guarantee: Protected), by the rules
of `replidict.fsm.values.codec`."""

import copy
import datetime as dt
import math
import random
import struct
import timeit
import tracemalloc
import zoneinfo
from collections import OrderedDict, namedtuple
from collections.abc import Callable
from decimal import Decimal, localcontext
from enum import IntEnum
from importlib import import_module
from itertools import product
from pathlib import Path
from time import thread_time
from typing import Any
from unittest import mock
from uuid import UUID, SafeUUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict.errors import EncodingError
from replidict.fsm.values.codec import (
    LABEL,
    Oversized,
    decode,
    decode_key,
    encode,
    encode_all,
    encode_key,
    is_portable,
    least_size,
)
from replidict.fsm.values.decoding import MAX_DEPTH, count_frozendicts
from replidict.text import brief
from tests.support.values import (
    any_text,
    exactly_equal,
    keys,
    scalars,
    values,
    zones,
)

pytz: Any = import_module("pytz")  # neither package has type hints
tz: Any = import_module("dateutil.tz")

# Strategies for nested values of all supported types.


@pytest.mark.slow
@given(values)
def test_a_value_that_just_fits_is_accepted(value: Any) -> None:
    """Measuring never overestimates a value, even if it has the same parts several times."""
    shared = [[value, bytes(300)]] * 2
    data = encode(shared)
    assert encode(shared, len(data)) == data
    assert least_size(value, len(data)) <= len(encode(value))


@pytest.mark.parametrize("part", [[None] * 10, 0.5, 2**63, "eight by", {"key": b"value"}])
def test_an_oversized_value_is_refused_before_its_parts_are_converted(part: Any) -> None:
    """Converting would find the unsupported first part."""
    with pytest.raises(Oversized):
        encode([object(), *[part] * 2000], 10_000)


def test_shared_lists_are_measured_once() -> None:
    """Visiting every part would never end. A list that contains itself still gets its own error."""
    value: list[Any] = []
    for _ in range(50):
        value = [value, value]
    assert least_size(value, 2**60) == 2**51 - 1
    value[:] = [bytes(100), value, value]
    with pytest.raises(EncodingError, match="contains itself"):
        encode(value, 10_000)


@pytest.mark.slow
@given(values)
def test_round_trip(value: Any) -> None:
    """A decoded value equals the original, and has the same types at every level (guarantee: Type-preserving). The same
    value always gives the same bytes, even after a round trip (rule 2)."""
    assert exactly_equal(decode(encode(value)), value)
    assert encode(value) == encode(copy.deepcopy(value)) == encode(decode(encode(value)))


_records = st.recursive(
    scalars(zones, nan=True) | st.sampled_from([1j, (1,), {1: 2}]),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(any_text, inner, max_size=4),
    max_leaves=8,
)


@given(_records, st.integers(0, 300))
def test_the_quick_copy_of_a_record_changes_no_result(record: Any, most: int) -> None:
    """Bytes and errors are the same without it, and the caller's value stays as it was."""

    def outcome() -> bytes | str:
        try:
            return encode([record], most)
        except (EncodingError, Oversized) as error:
            return repr(error)

    quick = outcome()
    with mock.patch("replidict.fsm.values.codec._copy_record", return_value=None):
        assert outcome() == quick


@given(keys)
def test_key_round_trip(key: Any) -> None:
    """A decoded key equals the original, has the same types (guarantee: Type-preserving), and finds the same item."""
    back = decode_key(encode_key(key))
    assert exactly_equal(back, key)
    assert {key: "found"}[back] == "found"


def test_values_that_are_encoded_together_keep_their_types() -> None:
    """`encode_all` has shortcuts for some mixtures of types. They give the same bytes as `encode`."""
    texts = ["a", "\ud800", b"a", bytearray(b"a")]
    numbers = [None, True, 1, 2**64, 1.0, Decimal(1)]
    containers = [(1,), [(1,)], {"a": (1,)}, {1}, frozenset([1])]
    others = [UUID(int=1), dt.date.min, dt.time.min, dt.datetime.min, dt.timedelta(1)]
    for pair in product([*texts, *numbers, *containers, *others], repeat=2):
        assert encode_all(pair) == [*map(encode, pair)], pair


def test_huge_int() -> None:
    """An int with more digits than Python is willing to print can be kept."""
    for value in (7**20_000, -(7**20_000)):
        assert decode_key(encode_key(value)) == value


def test_equal_sets_give_equal_bytes() -> None:
    """Equal sets give the same bytes, even if they iterate in different orders."""
    first = frozenset([0, 8])
    second = frozenset([8, 0])
    assert list(first) != list(second), "chosen to collide, so that the first one in comes first"
    assert encode_key((first, frozenset([first]))) == encode_key((second, frozenset([second])))
    assert encode(set(first)) == encode(set(second))


def test_decimal_context_is_ignored() -> None:
    """The thread's decimal context affects neither encoding nor decoding, and malformed numbers are still refused."""
    value = Decimal("1.2345678901E+77")
    expected = encode(value)
    with localcontext() as context:
        context.prec = 2
        context.capitals = 0
        context.Emax = 5
        context.clear_traps()
        assert encode(value) == expected
        assert decode(expected).as_tuple() == value.as_tuple()
        with pytest.raises(EncodingError):
            decode(b"\xc7\x07\x07garbage")


def test_shared_references_are_fine() -> None:
    """An object that occurs twice in a value is kept twice."""
    part: list[Any] = [1]
    assert decode(encode([part, (part, part)])) == [[1], ([1], [1])]


class Offset(dt.tzinfo):
    """Like the class that pydantic uses: its offset doesn't depend on the time."""

    def __init__(self, hours: float = 1) -> None:
        self.offset = dt.timedelta(hours=hours)

    def utcoffset(self, when: dt.datetime | None, /) -> dt.timedelta:
        return self.offset

    def dst(self, when: dt.datetime | None, /) -> None:
        return None

    def tzname(self, when: dt.datetime | None, /) -> str:
        return "somewhere"


@pytest.mark.parametrize(
    "zone", [Offset(2), Offset(0), Offset(-3.5), pytz.utc, pytz.FixedOffset(90), tz.tzoffset("X", -3600), tz.tzutc()]
)
def test_a_fixed_offset_becomes_a_timezone(zone: dt.tzinfo) -> None:
    """A time with a fixed offset comes back equal, with a `datetime.timezone`, whatever class its `tzinfo` had."""
    for time in (dt.datetime(2024, 7, 1, 12, tzinfo=zone), dt.time(12, tzinfo=zone)):
        kept = decode(encode(time))
        assert kept == time and type(kept.tzinfo) is dt.timezone and kept.utcoffset() == time.utcoffset()
        assert decode_key(encode_key((time,))) == (time,)


# Values that are refused.


class Colour(IntEnum):
    RED = 1


class Text(str):
    __slots__ = ()


class Zone(Offset):
    """Has no offset."""

    def utcoffset(self, when: dt.datetime | None, /) -> Any:
        return None


class Seasons(Offset):
    """Has the same offset without a time and in winter, but another one in summer."""

    def utcoffset(self, when: dt.datetime | None, /) -> dt.timedelta:
        return self.offset * (2 if when is not None and 3 < when.month < 11 else 1)


Point = namedtuple("Point", "x y")


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (Colour.RED, ["test_codec.Colour", ".value"]),
        (Text("a"), ["test_codec.Text", "subclass of str"]),
        (Point(1, 2), ["Point", "subclass of tuple"]),
        ({"a": [1, 2, 3, OrderedDict()]}, ["at ['a'][3]", "collections.OrderedDict", "subclass of dict", "convert"]),
        ([{1: {Point(1, 2)}}], ["at [0][1][0]", "Point"]),
        ({"a": {(1, Colour.RED): 2}}, ["at ['a']<key 0>[1]", "Colour"]),
        ({7**20_000: object()}, ["at [<an int of 56,148 bits>]", "object"]),
        (object(), ["object is not among the supported types", "codec of your own"]),
        (1j, ["complex"]),
        (memoryview(b""), ["memoryview"]),
        (range(3), ["range"]),
        (Path(), ["Path"]),
        (int, ["type"]),
        (dt.datetime(2024, 1, 1, tzinfo=Zone()), [".tzinfo", "test_codec.Zone", "use datetime.timezone"]),
        (dt.datetime(2024, 1, 1, tzinfo=Seasons()), [".tzinfo", "test_codec.Seasons"]),
        (pytz.timezone("Europe/Paris").localize(dt.datetime(2024, 1, 1)), [".tzinfo", "pytz", "zoneinfo.ZoneInfo"]),
        ([dt.time(tzinfo=ZoneInfo.no_cache("Europe/Paris"))], ["at [0].tzinfo", "use ZoneInfo(key)"]),
    ],
)
def test_refused(value: Any, words: list[str]) -> None:
    """A value that can't be kept is refused, and the error says what it is, where, and what to do
    (guarantee: Type-preserving)."""
    with pytest.raises(EncodingError) as caught:
        encode(value)
    for word in words:
        assert word in str(caught.value)
    with pytest.raises(EncodingError):
        encode_all([value])


def test_zone_from_a_file_is_refused() -> None:
    """A `ZoneInfo` from a file is refused: other machines may not know its key, or may have other rules for it."""
    files = [path for root in zoneinfo.TZPATH if (path := Path(root, "Asia", "Tokyo")).exists()]
    if not files:
        pytest.skip("this machine has no time zone files")
    for key in (None, "Europe/Paris", "No/Such"):
        with files[0].open("rb") as file, pytest.raises(EncodingError, match=r"at \.tzinfo.*use ZoneInfo"):
            encode(dt.datetime(2024, 1, 1, tzinfo=ZoneInfo.from_file(file, key=key)))


def nest(depth: int, wrap: Callable[[Any], Any]) -> Any:
    value: Any = 1
    for _ in range(depth):
        value = wrap(value)
    return value


WRAPS: list[Callable[[Any], Any]] = [
    lambda v: [v],
    lambda v: (v,),
    lambda v: {1: v},
    lambda v: {v: 1} if isinstance(v, int) else {(): v},
    lambda v: frozenset([v]),
    lambda v: frozendict(a=v),
]


@pytest.mark.parametrize("wrap", WRAPS)
def test_depth_limit(wrap: Callable[[Any], Any]) -> None:
    """Values can be nested up to `MAX_DEPTH`, even if the caller's stack is deep. Deeper ones raise `EncodingError`,
    never `RecursionError`."""

    def down(frames: int, call: Callable[[], Any]) -> Any:
        """Make the call from `frames` levels deeper in the stack."""
        return down(frames - 1, call) if frames else call()

    value = nest(MAX_DEPTH, wrap)
    assert down(500, lambda: decode(encode(value))) == value
    with pytest.raises(EncodingError, match=r"at .*\.\.\.: it is nested more than 64 containers deep"):
        encode(nest(MAX_DEPTH + 1, wrap))
    with pytest.raises(EncodingError):
        encode(nest(5_000, wrap))


def test_recursive_structures_are_refused() -> None:
    """A value that contains itself is refused, without a hang or a `RecursionError`."""
    loop: list[Any] = [1]
    loop += [loop, loop]
    around: dict[str, Any] = {}
    around["self"] = (around,)
    for value in (loop, around, {"x": loop}):
        with pytest.raises(EncodingError, match="contains itself"):
            encode(value)


def test_a_stack_without_room_is_an_encoding_error() -> None:
    """When the stack is nearly used up, the codec still returns the right result or raises `EncodingError`."""
    value = nest(MAX_DEPTH, lambda v: (v,))
    data = encode(value)

    def down(call: Callable[[], Any]) -> Any:
        """Recurse until the stack is used up, then make the call at the deepest level where it raises no
        `RecursionError`.
        """
        try:
            return down(call)
        except RecursionError:
            return call()

    for call, right in ((lambda: encode(value), data), (lambda: decode(data), value)):
        try:
            found = down(call)
        except EncodingError:
            continue
        assert found == right


@pytest.mark.parametrize(
    ("key", "word"),
    [
        (math.nan, "NaN"),
        (Decimal("NaN"), "NaN"),
        (Decimal("sNaN"), "NaN"),
        ((1, frozenset([math.nan])), "NaN"),
        ([1], "list"),
        ({}, "dict"),
        (set(), "set"),
        (bytearray(), "bytearray"),
        ((1, ([],)), "list"),
        (frozendict(a=[]), "list"),
        (frozendict({math.nan: 1}), "NaN"),
        (dt.datetime(2024, 1, 1, tzinfo=ZoneInfo("Europe/Paris")), "timezone.utc"),
        ((dt.time(tzinfo=ZoneInfo("Europe/Paris")),), "timezone.utc"),
    ],
)
def test_refused_keys(key: Any, word: str) -> None:
    """`encode_key` and `decode_key` refuse unhashable keys, NaN, and keys whose equality depends on zone files."""
    with pytest.raises(EncodingError, match=word):
        encode_key(key)
    with pytest.raises(EncodingError, match=word):
        decode_key(encode(key))


def test_a_refused_key_is_said_to_be_the_key() -> None:
    """The error for a refused key says that it is about the key, and suggests nothing that only works for values."""
    for key, where in ((object(), "this key: "), ((1, object()), r"this key: the part at \[1\]")):
        with pytest.raises(EncodingError, match=where) as refused:
            encode_key(key)
        assert "codec of your own" not in str(refused.value) and "bytearray" not in str(refused.value)
        with pytest.raises(EncodingError, match="codec of your own"):
            encode(key)


# The format on disk.

UTC_NOON = dt.datetime(2024, 2, 29, 12, 30, 15, 999999, dt.UTC)
PARIS_FOLD = dt.datetime(2024, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Paris"), fold=1)
GOLDEN: list[tuple[Any, str]] = [
    (None, "c0"),
    (True, "c3"),
    (False, "c2"),
    (0, "00"),
    (-1, "ff"),
    (127, "7f"),
    (2**64 - 1, "cfffffffffffffffff"),
    (-(2**63), "d38000000000000000"),
    (2**64, "c70901010000000000000000"),
    (-(2**63) - 1, "c70901ff7fffffffffffffff"),
    (1.5, "cb3ff8000000000000"),
    (-0.0, "cb8000000000000000"),
    (math.inf, "cb7ff0000000000000"),
    (math.nan, "cb7ff8000000000000"),
    ("hé", "a368c3a9"),
    ("a\ud800", "d60261eda080"),
    (b"\x00\xff", "c40200ff"),
    (bytearray(b"ab"), "d50d6162"),
    ([1, [2]], "92019102"),
    ((1, "a", ()), "c707039301a161d40390"),
    ({"b": 1, "a": None}, "82a16201a161c0"),
    ({2: 1, b"k": 2}, "820201c4016b02"),
    ({(1,): 1, "a": 2}, "c7090694d503910101a16102"),
    ({2**70: 1}, "c70e0692c7090140000000000000000001"),
    (frozendict(b=1, a=[]), "c7070e94a16201a16190"),
    (frozendict(), "d40e90"),
    ({3, 1, "a"}, "c70504930103a161"),
    (frozenset([(2,), 1]), "c706059201d5039102"),
    (Decimal("-1.50E+9"), "d7072d312e3530452b39"),
    (Decimal("sNaN7"), "c70507534e414e37"),
    (Decimal("-Infinity"), "c709072d494e46494e495459"),
    (dt.datetime(2024, 2, 29), "c70c0899cd07e8021d0000000000c0"),
    (UTC_NOON, "c7110899cd07e8021d0c1e0fce000f423f009100"),
    (PARIS_FOLD, "c7180899cd07e80a1b021e000001ac4575726f70652f5061726973"),
    (dt.datetime(1, 1, 1, tzinfo=dt.timezone(dt.timedelta(hours=-3))), "c7130899010101000000000091d3fffffffd7c451400"),
    (dt.time(1, 2, 3, 4, dt.timezone(dt.timedelta(seconds=90), "Mean")), "c7110a96010203040092ce055d4a80a44d65616e"),
    (dt.date(9999, 12, 31), "c7060993cd270f0c1f"),
    (dt.timedelta(-1, 86399, 999999), "c70c0b93ffce0001517fce000f423f"),
    (UUID(int=1), "d80c00000000000000000000000000000001"),
    (UUID(int=1, is_safe=SafeUUID.safe), "c7110c0000000000000000000000000000000173"),
    (UUID(int=1, is_safe=SafeUUID.unsafe), "c7110c0000000000000000000000000000000175"),
]


@pytest.mark.parametrize(("value", "data"), GOLDEN)
def test_golden_bytes(value: Any, data: str) -> None:
    """Each value is encoded as exactly these bytes, and decoded from them. Existing nodes have them on disk, so any
    change to the format would lose their data (rule 4).
    """
    assert encode(value).hex() == data
    assert exactly_equal(decode(bytes.fromhex(data)), value)


# Hostile bytes.


def extension(code: int, payload: bytes) -> bytes:
    return b"\xc9" + struct.pack(">Ib", len(payload), code) + payload


def decode_hostile(data: bytes) -> None:
    """Fail unless `data` raises `EncodingError` or decodes to a value that survives a round trip."""
    try:
        value = decode(data)
        assert exactly_equal(decode(encode(value)), value)
        decode_key(data)
    except EncodingError:
        pass


@given(st.binary())
def test_random_bytes(data: bytes) -> None:
    """Decoding any bytes returns a value or raises `EncodingError` (rule 3)."""
    decode_hostile(data)


@pytest.mark.slow
@given(st.integers(-2, 15), st.one_of(st.binary(), values.map(encode), st.lists(values).map(encode)))
def test_hostile_extensions(code: int, payload: bytes) -> None:
    """An extension with any payload, bare or as a key, decodes to a value or raises `EncodingError`."""
    decode_hostile(extension(code, payload))
    decode_hostile(b"\x81" + extension(code, payload) + b"\x01")


@pytest.mark.exhaustive
@given(values, st.randoms(use_true_random=False))
@settings(max_examples=200)
def test_mutated_encodings(value: Any, rng: random.Random) -> None:
    """An encoding with changed, missing or repeated bytes decodes to a value or raises `EncodingError`."""
    for _ in range(5):
        data = bytearray(encode(value))
        for _ in range(rng.randint(1, 3)):
            at = rng.randrange(len(data) + 1)
            data[at : at + rng.randint(0, 3)] = rng.choice([b"", rng.randbytes(1), bytes(data[at : at + 4]) * 2])
        decode_hostile(bytes(data))


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        b"\x01\x01",
        b"\xd4\x63\x00",  # an unknown extension
        b"\xd4\x04\x01",  # a set without items
        b"\xc7\x03\x04\x92\x01\x01",  # a set that holds an element twice
        b"\xc7\x05\x06\x94\x01\x01\x01\x02",  # a dict that holds a key twice
        b"\xd5\x06\x91\x01",  # a dict with a key and no item
        b"\xd6\x04\x91\x91\x01\x01",  # trailing bytes
        b"\xd5\x04\x91\x90",  # an unhashable element
        b"\x91" * 100_000,
        b"\x81\x01" * 100_000,
        b"\x81\x91" * 100_000,
        encode(nest(60, lambda v: (v,))).replace(b"\x01", b"\xc7"),
        nest(3_000, lambda v: extension(3, b"\x91" + (b"\x01" if v == 1 else v))),
    ],
    ids=lambda data: data[:12].hex(),
)
def test_malformed(data: bytes) -> None:
    """Malformed bytes are refused, however deeply they are nested."""
    with pytest.raises(EncodingError):
        decode(data)
    with pytest.raises(EncodingError):
        decode_key(data)


@pytest.mark.parametrize(
    "head", ["dd7fffffff", "df7fffffff", "81dd7fffffff", "c67fffffff", "db7fffffff", "c97fffffff03"]
)
def test_a_false_length_allocates_nothing(head: str) -> None:
    """A few bytes that claim to be gigabytes are refused before memory is allocated."""
    tracemalloc.start()
    try:
        with pytest.raises(EncodingError):
            decode(bytes.fromhex(head) + b"\x00" * 10)
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "key",
    [
        "../../etc/passwd", "/etc/passwd", "..", ".", "", "Europe", "Europe/../Europe/Paris", "a\0b", "x" * 10_000,
        "\ud800", "No/Such", "tzdata.zi", "zone.tab", "__init__.py",
    ],
)  # fmt: skip
def test_hostile_zone_keys(key: str) -> None:
    """The key of a time zone can't lead out of the time zone database, and an unknown one raises `EncodingError`."""
    payload = encode([1, 2, 3, 0, 0, None])[:-1] + encode(key)
    with pytest.raises(EncodingError):
        decode(extension(10, payload))


def _names_a_zone(value: Any) -> bool:
    if isinstance(value, dt.datetime | dt.time):
        return isinstance(value.tzinfo, ZoneInfo)
    if isinstance(value, dict):
        return any(map(_names_a_zone, [*value, *value.values()]))
    return isinstance(value, list | tuple | set | frozenset) and any(map(_names_a_zone, value))


@pytest.mark.slow
@given(values)
def test_what_names_a_zone_is_not_portable(value: Any) -> None:
    """A value that contains a `ZoneInfo` at any depth is never considered portable."""
    assert not (_names_a_zone(value) and is_portable(encode(value)))


@pytest.mark.parametrize("value", [None, 17, 10**30, "text", b"bytes", {"x": [1, (2, 3)]}, Decimal("1.5"), {1, 2}])
def test_usual_values_are_portable(value: Any) -> None:
    """Values that contain no times are portable."""
    assert is_portable(encode(value))


@pytest.mark.parametrize("kind", [bytes, bytearray])
def test_errors_show_only_the_ends_of_many_bytes(kind: type[bytes | bytearray]) -> None:
    """Showing a large value in an error doesn't copy the part that is left out."""
    many = kind(b"\0\xff" * 5_000_000)
    few = kind(b"\0\xff" * 100)
    tracemalloc.start()
    try:
        assert brief(many) == brief(few) and len(brief(many)) == 60
        assert tracemalloc.get_traced_memory()[1] < 100_000
    finally:
        tracemalloc.stop()


def test_a_zone_makes_a_time_or_a_container_unportable() -> None:
    """So `pop` doesn't remove a value that its caller may be unable to decode."""
    for name in ("UTC", "Etc/UTC", "Asia/Baku", "Asia/Tokyo", "Europe/Paris", "America/Argentina/Buenos_Aires"):
        moment = dt.datetime(2024, 1, 1, tzinfo=ZoneInfo(name))
        for value in (moment, moment.timetz(), {"at": [(1, moment)]}):
            assert not is_portable(encode(value)), value


@pytest.mark.parametrize(
    ("value", "count"),
    [
        (frozendict(), 1),
        (["x" * 40, 1.5, 2**70, b"\xc1", {(1, frozenset([frozendict(a=frozendict())])): None}], 2),
        ([dt.date(2020, 1, 1), frozendict(a="x" * 300), frozendict(a=bytes(70_000))], 2),
        ([encode(frozendict()), bytearray(encode(frozendict())), 0xD40E90], 0),
    ],
)
def test_frozendicts_are_counted_without_decoding(value: Any, count: int) -> None:
    """They are found at any depth. Bytes and numbers that look like one don't count, nor do a custom codec's."""
    data = encode(value)
    assert count_frozendicts(data) == count and count_frozendicts(LABEL + b"\0" + data) == 0
    assert all(count_frozendicts(data[:end]) <= count for end in range(100))


@pytest.mark.parametrize(
    ("value", "factor"), [("a text " * 100_000, 3), ([0xD40E90] + [0.5] * 50_000, 12)], ids=["text", "numbers"]
)
def test_a_large_value_is_searched_for_frozendicts_quickly(value: Any, factor: int) -> None:
    """Every typed write pays for that search, and below level 9 every other write does, too. Among many numbers, some
    look like a frozendict."""
    data = encode(value)

    def seconds(call: Callable[[bytes], object]) -> float:
        return min(timeit.repeat(lambda: call(data), timer=thread_time, number=3, repeat=3))

    assert seconds(count_frozendicts) <= factor * seconds(bytes.swapcase)


@pytest.mark.slow
@given(values)
def test_a_frozendict_is_found_after_any_value(value: Any) -> None:
    """The search skips exactly the bytes of each part."""
    count = count_frozendicts(encode(value))
    assert count_frozendicts(encode([value, frozendict(), encode(frozendict())])) == count + 1
