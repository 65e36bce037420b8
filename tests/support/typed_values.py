"""A type of each kind that `type=` supports, with a strategy for its values."""

import datetime as dt
import enum
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import PurePosixPath
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, Optional, TypedDict
from uuid import UUID

import attrs
import msgspec
import pydantic
from hypothesis import strategies as st
from pydantic.alias_generators import to_camel


class Role(enum.Enum):
    ADMIN = "admin"
    GUEST = "guest"


@dataclass(frozen=True)
class User:
    name: str
    role: Role = Role.GUEST


class Point(NamedTuple):
    x: int
    y: int = 0


@dataclass
class Scalars:
    when: dt.datetime
    day: dt.date
    span: dt.timedelta
    price: Decimal
    id: UUID
    data: bytes


@attrs.define
class Account:
    owner: User
    _balance: int = attrs.field(default=0, validator=attrs.validators.ge(0))


class Login(msgspec.Struct, tag=True, rename="camel"):
    user_name: str
    place: Point | None = None


class Logout(msgspec.Struct, tag=True, rename="camel"):
    user_name: str


class Row(msgspec.Struct, array_like=True, tag=True):
    place: Point


class Options(TypedDict):
    role: Role
    corners: NotRequired[list[Point]]


@dataclass
class Tree:
    place: Point
    children: list[Tree] = field(default_factory=list)


@dataclass
class Box[T]:
    content: T


class Order(pydantic.BaseModel, strict=True, frozen=True, alias_generator=to_camel):
    item_count: int = pydantic.Field(gt=0)
    buyer: User = User("nobody")
    place: Point = Point(0)


class Connection(pydantic.BaseModel):
    password: pydantic.SecretStr
    url: pydantic.HttpUrl
    path: PurePosixPath
    token: pydantic.Base64Bytes


class Swapped(pydantic.BaseModel):
    a: int = pydantic.Field(alias="b")
    b: int = pydantic.Field(alias="a")


class Batch(pydantic.BaseModel):
    orders: frozenset[Order]


@pydantic.dataclasses.dataclass
class Limit:
    most: pydantic.PositiveInt


@dataclass
class Shipment:
    order: Order
    role: Role


class Parcel(msgspec.Struct):
    order: Order
    place: Point


@dataclass
class Paid:
    order: int
    kind: Literal["paid"] = "paid"


@dataclass
class Sent:
    order: int
    kind: Literal["sent"] = "sent"


texts = st.text(max_size=5)
numbers = st.integers()
roles = st.sampled_from(Role)
positive = st.integers(min_value=1)
users = st.builds(User, texts, roles)
points = st.builds(Point, numbers, numbers)
orders = st.builds(Order, itemCount=positive, buyer=users, place=points)

KINDS: dict[str, tuple[Any, st.SearchStrategy[Any]]] = {
    "dataclass": (User, users),
    "enum": (Role, roles),
    "NamedTuple": (Point, points),
    "scalars": (
        Scalars,
        st.builds(
            Scalars, when=st.datetimes(timezones=st.sampled_from([None, dt.UTC])), price=st.decimals(allow_nan=False)
        ),
    ),
    "attrs": (Account, st.builds(Account, users, positive)),
    "tagged Structs": (Login | Logout, st.builds(Login, texts, st.none() | points) | st.builds(Logout, texts)),
    "array-like Struct": (Row | None, st.builds(Row, points) | st.none()),
    "TypedDict": (Options, st.fixed_dictionaries({"role": roles}, optional={"corners": st.lists(points, max_size=2)})),
    "recursive": (Tree, st.builds(Tree, points, st.lists(st.builds(Tree, points), max_size=2))),
    "generic": (Box[Point], st.builds(Box, points)),
    "containers": (
        dict[Role, tuple[frozenset[User], set[Point], set[int]]],
        st.dictionaries(roles, st.tuples(st.frozensets(users), st.sets(points), st.sets(numbers))),
    ),
    "tuples as keys": (dict[Point, User], st.dictionaries(points, users, max_size=2)),
    "optional": (Optional[User], st.none() | users),  # noqa: UP045 -- both spellings must work
    "constraint": (Annotated[int, msgspec.Meta(gt=0)], positive),
    "model": (Order, orders),
    "pydantic's own types": (
        Connection,
        st.builds(
            Connection,
            password=texts,
            url=st.just("https://example.com/a"),
            path=st.just("/a/b"),
            token=st.just(b"YWJj"),
        ),
    ),
    "swapped aliases": (Swapped, st.builds(Swapped, a=numbers, b=numbers)),
    "root model": (pydantic.RootModel[list[Point]], st.lists(points, max_size=2).map(pydantic.RootModel[list[Point]])),
    "set of models": (Batch, st.builds(Batch, orders=st.frozensets(orders, max_size=2))),
    "pydantic dataclass": (list[Limit], st.lists(st.builds(Limit, positive), max_size=2)),
    "model in a dataclass": (Shipment, st.builds(Shipment, orders, roles)),
    "model in a Struct": (Parcel, st.builds(Parcel, orders, points)),
    "union of dataclasses": (Paid | Sent | Point, st.builds(Paid, numbers) | st.builds(Sent, numbers) | points),
}
