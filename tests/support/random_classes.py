"""Builds classes and their values at random, from the features of pydantic, msgspec, attrs and dataclasses."""

import dataclasses
import datetime as dt
import enum
import ipaddress
import math
import re
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping, Set
from decimal import Decimal
from fractions import Fraction
from hashlib import sha256
from pathlib import PurePosixPath
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
from pydantic import AfterValidator, PlainSerializer
from typing_extensions import TypedDict


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Size(TypedDict):
    width: int


class Pair(NamedTuple):
    left: int
    right: float


BERLIN = ZoneInfo("Europe/Berlin")
REPEATED = dt.datetime(2026, 10, 25, 2, 30, tzinfo=BERLIN, fold=1)

FIELDS = [
    (int, [0, -7, 2**70]),
    (float, [1.5, 1, math.nan, math.inf]),
    (str, ["", "text"]),
    (bytes, [b"\xff"]),
    (bool, [True]),
    (Decimal, [Decimal("1.10"), Decimal("NaN")]),
    (UUID, [UUID(int=7)]),
    (dt.datetime, [dt.datetime(2026, 1, 2), REPEATED, REPEATED.astimezone(dt.UTC)]),
    (dt.time, [dt.time(9, 30, tzinfo=dt.UTC)]),
    (dt.timedelta, [dt.timedelta(days=-1, microseconds=3)]),
    (Color, [Color.BLUE]),
    (Access, [Access.READ | Access.WRITE, Access(0)]),
    (Literal[Color.RED, Color.BLUE], [Color.BLUE]),
    (int | str | None, [1, "1", None]),
    (dt.date | str, [dt.date(2026, 1, 2), "2026-01-02"]),
    (Color | str, [Color.RED, "red"]),
    (Any, [(1, [2]), {1: math.nan}, Color.RED]),
    (tuple[int, ...], [(1, 2), [1, 2]]),
    (set[float], [{1.5, 2.0}, {math.nan}]),
    (frozenset[Pair], [frozenset({Pair(1, 2.0), Pair(3, 4.0)})]),
    (dict[int, str], [{2: "b", 1: "a"}, {1: "a", "1": "b"}]),
    (Size, [{"width": 1}, {"width": 1, "height": 2}]),
    (Pair, [Pair(1, math.nan)]),
    (deque[int], [deque([1, 2]), deque([1, 2], maxlen=2)]),
    (OrderedDict[str, int], [OrderedDict(b=1, a=2)]),
    (defaultdict[str, int], [defaultdict(int, a=1)]),
    (Counter[str], [Counter("aab")]),
    (re.Pattern, [re.compile("a+"), re.compile("a+", re.IGNORECASE), re.compile("(?i)a+")]),
    (PurePosixPath, [PurePosixPath("/a/b")]),
    (ZoneInfo, [BERLIN]),
    (Fraction, [Fraction(1, 3)]),
    (complex, [1 + 2j]),
    (ipaddress.IPv4Address, [ipaddress.IPv4Address("127.0.0.1")]),
    (pydantic.SecretStr, [pydantic.SecretStr("secret")]),
    (pydantic.Base64Bytes, [b"YWJj"]),
    (Annotated[str, PlainSerializer(lambda text: "****" + text[-4:])], ["123456789012"]),
    (Annotated[float, PlainSerializer(lambda number: round(number, 2))], [1.25, 1.23456]),
    (Annotated[dt.datetime, PlainSerializer(lambda when: f"{when:%Y-%m-%d %H:%M}")], [REPEATED]),
    (Annotated[list[int], PlainSerializer(lambda items: items[:1])], [[1], [1, 2]]),
    (Annotated[int, PlainSerializer(lambda count: f"{count} items")], [3]),
    (dict[Annotated[str, PlainSerializer(lambda key: key[:2])], int], [{"abc": 1}]),
    (set[Annotated[str, PlainSerializer(lambda item: item[:2])]], [{"abc"}]),
    (Annotated[str, AfterValidator(str.lower)], ["ann"]),
    (Annotated[str, AfterValidator(lambda text: sha256(text.encode()).hexdigest())], ["password"]),
]
"""Annotations, each with values that a program may give it. None of these is merely tidied when it is read back."""


def random_case(rng, depth=2):
    """Return an annotation and a value for it. Raises an error if the library refuses the class or the value."""
    if not depth or rng.random() < 0.6 - 0.25 * depth:
        kind, values = rng.choice(FIELDS)
        return kind, rng.choice(values)
    fields = {name: random_case(rng, depth - 1) for name in ["first_one", "second_one"][: rng.randint(1, 2)]}
    kind, value = rng.choice([_model, _model, _dataclass, _attrs, _struct])(rng, fields)
    wrapped = [(list[kind], [value]), (dict[str, kind], {"a": value}), (kind | None, value)]
    return rng.choice([(kind, value), (kind, value), *wrapped])


def _split(fields):
    return {name: kind for name, (kind, _) in fields.items()}, {name: value for name, (_, value) in fields.items()}


def _model(rng, fields):
    kinds, values = _split(fields)
    feature = rng.choice(["", "alias", "extra", "exclude", "init", "serializer", "private", "computed", "default"])
    body = {"__annotations__": kinds}
    if feature in ("alias", "init"):
        body |= {"note": pydantic.Field("", alias="Note"), "__annotations__": kinds | {"note": str}}
        values["Note"] = "ring twice"
    if feature == "init":
        body["__init__"] = lambda self, **given: pydantic.BaseModel.__init__(self, **given)
    elif feature == "extra":
        body["model_config"] = {"extra": "allow"}
        values["more"] = rng.choice([1, Color.RED])
    elif feature == "exclude":
        body |= {"hidden": pydantic.Field(0, exclude=True), "__annotations__": kinds | {"hidden": int}}
        values["hidden"] = rng.randint(0, 1)
    elif feature == "serializer":
        body["dump"] = pydantic.model_serializer(mode="wrap")(lambda self, dump: dump(self) | {"count": 0})
        body["__annotations__"] = kinds | {"count": int}
        values["count"] = rng.randint(0, 1)
    elif feature == "private":
        body["_id"] = pydantic.PrivateAttr(default_factory=uuid4)
    elif feature == "computed":
        body["id"] = pydantic.computed_field(property(lambda self: uuid4()), return_type=UUID)
    elif feature == "default":
        body |= {"price": Decimal(0), "__annotations__": kinds | {"price": Decimal}}
    kind = type("Model", (pydantic.BaseModel,), body | {"__module__": __name__})
    return kind, kind(**values)


def _new_code(self):
    self.code = uuid4().hex


def _no_tags(self):
    self.tags = []


def _new_status(self):
    self.status = "new"


def _dataclass(rng, fields):
    kinds, values = _split(fields)
    feature = rng.choice(["", "eq", "code", "tags", "status", "pydantic"])
    listed = list(kinds.items())
    body = {}
    if feature == "code":
        listed = [*listed, ("code", str, dataclasses.field(default="", compare=False))]
        body = {"__post_init__": _new_code}
    elif feature == "tags":
        listed = [*listed, ("tags", list[str], None)]
        body = {"__post_init__": _no_tags}
    elif feature == "status":
        listed = [*listed, ("status", str, "new")]
        body = {"__post_init__": _new_status}
    kind = dataclasses.make_dataclass("Data", listed, namespace=body, eq=feature != "eq")
    kind.__module__ = __name__
    kind = pydantic.dataclasses.dataclass(kind) if feature == "pydantic" else kind
    value = kind(**values)
    if feature == "tags":
        value.tags.append("added later")
    elif feature == "status":
        value.status = "paid"
    return kind, value


def _attrs(rng, fields):
    kinds, values = _split(fields)
    feature = rng.choice(["", "eq", "code", "converter"])
    body = {}
    if feature == "code":
        kinds = kinds | {"code": str}
        body = {"code": attrs.field(init=False), "__attrs_post_init__": _new_code}
    elif feature == "converter":
        kinds = kinds | {"cents": int}
        body = {"cents": attrs.field(default=1, converter=lambda units: units * 100)}
    kind = attrs.define(type("Attrs", (), body | {"__annotations__": kinds}), eq=feature != "eq")
    return kind, kind(**values)


def _struct(rng, fields):
    kinds, values = _split(fields)
    listed = list(kinds.items())
    feature = rng.choice(["", "code", "unset"])
    options = rng.choice([{}, {"tag": True}, {"rename": "camel"}, {"array_like": True}, {"omit_defaults": True}])
    if feature == "code":
        listed = [*listed, ("code", str, "")]
        options = options | {"namespace": {"__post_init__": _new_code}}
    elif feature == "unset":
        listed += [("left_out", int | msgspec.UnsetType, rng.choice([msgspec.UNSET, 0])), ("last", int, 0)]
        values |= {"left_out": msgspec.UNSET, "last": 5}
    kind = msgspec.defstruct("Record", listed, **options)
    return kind, kind(**values)


def content(value):
    """Return all that a value holds, in a form that `==` compares strictly. It shares no code with the package."""
    if isinstance(value, pydantic.BaseModel):
        return type(value), content(dict(value))
    if dataclasses.is_dataclass(value):
        return type(value), content(vars(value))
    if attrs.has(type(value)):
        return type(value), content(attrs.asdict(value, recurse=False))
    if isinstance(value, msgspec.Struct):
        return type(value), content(msgspec.structs.asdict(value))
    if isinstance(value, Mapping):
        return {key: content(item) for key, item in value.items()}
    if isinstance(value, Set):
        return sorted(repr(content(item)) for item in value)
    if isinstance(value, list | tuple | deque):
        return [content(item) for item in value], getattr(value, "maxlen", None)
    if isinstance(value, dt.datetime) and value.tzinfo is not None:
        return value.astimezone(dt.UTC)
    return "NaN" if value != value else value
