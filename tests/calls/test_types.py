"""`type=`: views that store a program's own classes as plain data."""

import asyncio
import datetime as dt
import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from replidict import DecodingError, EncodingError, ReplicatedDict, ReplidictError, TransactionConflict
from replidict.calls.typed.conversion import _may_shrink
from tests.api.transaction_model import CALLS, Model, outcome
from tests.support.clusters import QUICK, emptied
from tests.support.concurrency import write_concurrently
from tests.support.typed_values import (
    KINDS,
    Account,
    Box,
    Connection,
    Limit,
    Login,
    Logout,
    Order,
    Paid,
    Parcel,
    Point,
    Role,
    Scalars,
    Sent,
    Shipment,
    Tree,
    User,
)

ANN = User("Ann", Role.ADMIN)
BOB = User("Bob")


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    with ReplicatedDict(tmp_path_factory.mktemp("node") / "n", options=QUICK, timeout=60.0) as opened:
        yield opened


@pytest.fixture
def d(dict_of_module):
    return emptied(dict_of_module)


# -- round trips ------------------------------------------------------------------------------------------------------


def through_a_dict(view, one, other):
    """Write `one` in every way, and yield what every way of reading returns."""
    with view.watch() as watch:
        view["set"] = other
        view.set("set", one)
        assert watch.next(60).events[0].value == other
        yield watch.next(60).events[0].value
    assert view.add("add", one)
    yield view.setdefault("setdefault", one)
    yield view.setdefault("setdefault", other)
    view.submit("submit", one).result()
    view.update({"swap": other, "replace": other}, update=one)
    view.set_many({"set_many": one})
    assert view.compare_and_set("swap", other, one)
    assert view.compare_and_set("swap", other, one) == (one == other)
    assert view.replace("replace", one, revision=view.versioned("replace").revision)
    assert view == dict.fromkeys(view, one) and one in view.values() and ("add", one) in view.items()
    yield from (view["set"], view.get("set"), view.get("set", linearizable=True), view.versioned("set").value)
    yield from (*view.values(), *view.snapshot().values(), *(view | {}).values())
    yield from (value for _, value in [*view.items(), *reversed(view.items()), *view.scan()])
    with view.watch(snapshot=True) as watch:
        yield from (event.value for event in watch.next(60).events)
        yield from (view.pop("set"), view.popitem()[1], watch.next(60).events[0].previous)


def through_a_transaction(view, one):
    with view.transaction() as t:
        t["a"] = one
        t.update(b=one)
        yield from (t["a"], t.get("add"), t.setdefault("c", one), *t.values(), t.pop("b"), t.popitem()[1])
        yield from (value for _, value in [*t.items(), *t.scan()])
    yield view.transact(lambda t: t.sub(view)["a"])


def through_entries(d, kind, one):
    jobs = d.queue("jobs/", type=kind)
    events = d.stream("events/", type=kind)
    jobs.put(one)
    with d.transaction() as t:
        jobs.put(one, t)
        events.append(one, t.sub("other/", type=int))
    yield from (job.value for job in jobs.scan())
    yield events.read()[0].value
    for _ in range(2):
        with jobs.get(timeout=60) as job:
            yield job.value
    with events.follow() as entries:
        number = events.append(one)
        yield from (entries.next(60).value, events.read(after=number - 1)[0].value)


async def through_coroutines(a, kind, one):
    view = a.sub("a/", type=kind)
    jobs = a.queue("jobs/", type=kind)
    events = a.stream("events/", type=kind)
    async with view.watch() as watch, events.follow() as entries:
        await view.set("k", one)
        await events.append(one)
        found = [(await watch.next(60)).events[0].value, (await entries.next(60)).value]
    await jobs.put(one)
    async with jobs.get(timeout=60) as job, a.transaction() as t:
        t.sub(view)["job"] = job.value
        job.done(t)
    return [*found, view.sync["job"], await view.get("k"), *(await view.snapshot()).values(), await view.pop("k")]


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("name", KINDS)
@settings(max_examples=2, deadline=None, phases=[Phase.generate])
@given(data=st.data())
@pytest.mark.filterwarnings("ignore:.*has no tag")
def test_every_way_of_reading_returns_what_was_written(dict_of_module, name, data):
    """A typed value is read back equal and with the same class through every method of dicts, transactions, queues,
    streams and coroutines."""
    kind, values = KINDS[name]
    value = data.draw(values)
    other_value = data.draw(values)
    d = emptied(dict_of_module)
    view = d.sub("v/", type=kind)
    found = [
        *through_a_dict(view, value, other_value),
        *through_a_transaction(view, value),
        *through_entries(d, kind, value),
        *asyncio.run(through_coroutines(d.aio, kind, value)),
    ]
    assert [(type(each), each) for each in found] == [(type(value), value)] * len(found)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("name", KINDS)
@settings(max_examples=25, deadline=None)
@given(data=st.data())
@pytest.mark.filterwarnings("ignore:.*has no tag")
def test_values_survive_conversion(whole, name, data):
    kind, values = KINDS[name]
    value = data.draw(values)
    with whole.transaction() as t:
        t.sub("v/", type=kind, keep_unknown=False)["k"] = value
        assert t.sub("v/", type=kind)["k"] == value


SCALARS = {
    "when": dt.datetime(2026, 1, 2, tzinfo=dt.UTC),
    "day": dt.date(2026, 1, 2),
    "span": dt.timedelta(1),
    "price": Decimal("1.10"),
    "id": UUID(int=7),
    "data": b"\xff",
}
ORDER = {"item_count": 2, "buyer": {"name": "nobody", "role": "guest"}, "place": {"x": 0, "y": 0}}


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (ANN, {"name": "Ann", "role": "admin"}),
        (Role.ADMIN, "admin"),
        (Tree(Point(1, 2)), {"place": {"x": 1, "y": 2}, "children": []}),
        (Scalars(**SCALARS), SCALARS),
        (Login("ann"), {"type": "Login", "userName": "ann", "place": None}),
        (Order(itemCount=2), ORDER),
        (Parcel(Order(itemCount=2), Point(1)), {"order": ORDER, "place": {"x": 1, "y": 0}}),
        (
            Connection(password="secret", url="https://example.com/a", path="/a", token=b"YWJj"),
            {"password": "secret", "url": "https://example.com/a", "path": "/a", "token": b"YWJj"},
        ),
    ],
)
def test_plain_data_is_stored(d, value, stored):
    d.sub("v/", type=type(value))["k"] = value
    assert d["v/k"] == stored


@pytest.mark.parametrize(
    ("stored", "value"),
    [
        ({"name": "Bob", "removed": 1}, BOB),
        ({"x": 1, "z": 3}, Point(1, 0)),
        ({"item_count": 2, "removed": 1}, Order(itemCount=2)),
        ({"itemCount": 2}, Order(itemCount=2)),
        (json.loads(msgspec.json.encode(SCALARS)), Scalars(**SCALARS)),
    ],
)
def test_data_of_other_writers_is_read(d, stored, value):
    """A typed view reads data that another program has written. Missing fields get their defaults, unknown ones are
    ignored, and aliases and JSON's strings for dates and the like are understood."""
    d["v/k"] = stored
    view = d.sub("v/", type=type(value), keep_unknown=False)
    assert view["k"] == value
    assert view.compare_and_set("k", value, value)


# -- values that don't fit --------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Admin(User):
    level: int = 1


@dataclass
class Counted:
    most: pydantic.PositiveInt
    count: int = field(init=False, default=0)


def changed(value, **fields):
    for name, new in fields.items():
        object.__setattr__(value, name, new)
    return value


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("kind", "value", "text"),
    [
        (User, User(5), "$.name"),
        (User, User(object()), "name"),
        (User, User("Ann", "boss"), "$.role"),
        (User, Admin("Ann"), "Admin would be read back as User"),
        (User, type("User", (User,), {})("Ann"), "another class of that name. If the class was defined again"),
        (User, {"name": "Ann"}, "dict would be read back as User"),
        (set[User], {Admin("Ann")}, "Admin would be read back as User"),
        (Box[Any], Box(ANN), "User would be read back as dict - at `$.content`"),
        (Box[Any], Box({Role.ADMIN: 1}), "Role would be read back as str"),
        (Box[bytes], Box("abcd"), "str would be read back as bytes - at `$.content`"),
        (Tree, Tree(Point(1), [Tree(Point(1, "two"))]), "$.children[0].place.y"),
        (Account, changed(Account(ANN), _balance=-1), "_balance"),
        (Login | Logout, Login(5), "$.userName"),
        (Order, changed(Order(itemCount=1), item_count=0), "$.item_count"),
        (Order, changed(Order(itemCount=1), buyer=Admin("Ann")), "Admin would be read back as User - at `$.buyer`"),
        (Shipment, Shipment(Order.model_construct(item_count=0), Role.ADMIN), "$.order.item_count"),
        (Parcel, Parcel(Order.model_construct(item_count=0), Point(1)), "item_count"),
        (list[Limit], [changed(Limit(1), most=0)], "$[0].most"),
        (Box[pydantic.PositiveInt], Box(0), "$.content"),
        (Counted, changed(Counted(1), count=5), "would lose its value - at `$.count`"),
        (Paid | Sent, Paid(1, "sent"), "Paid would be read back as Sent"),
    ],
)
def test_a_value_that_does_not_fit_is_not_written(d, kind, value, text):
    """Every kind of write raises an `EncodingError` for a value that doesn't fit the view's type. The error names the
    key and the problem, and nothing is stored."""
    view = d.sub("v/", type=kind)
    for write in (view.set, view.add, view.submit, view.setdefault, lambda *pair: view.update([pair])):
        with pytest.raises(EncodingError) as refused:
            write("k", value)
        assert "'v/k'" in str(refused.value) and text in str(refused.value)
        assert not isinstance(refused.value, DecodingError)
    with d.transaction() as t, pytest.raises(EncodingError, match="'v/k'"):
        t.sub(view)["k"] = value
    for write in (d.queue("jobs/", type=kind).put, d.stream("jobs/", type=kind).append):
        with pytest.raises(EncodingError, match="'jobs/'"):
            write(value)
    assert not d


@pytest.mark.parametrize(
    ("kind", "stored", "text"),
    [
        (User, {"name": 5}, "$.name"),
        (User, {}, "`name`"),
        (Tree, {"place": {"y": 1}}, "`x` - at `$.place`"),
        (dict[str, Point], {"a": {"x": "1"}}, "$[...].x"),
        (Order, {"item_count": 0}, "$.item_count"),
    ],
)
def test_a_value_that_does_not_fit_is_not_read_or_removed(d, kind, stored, text):
    """Reading or popping a stored value that doesn't fit the view's type raises a `DecodingError` that names the key
    and the field. The value stays, and `delete` can still remove it."""
    d["v/k"] = stored
    view = d.sub("v/", type=kind)
    by_key = (view.__getitem__, view.get, view.versioned, view.pop, lambda key: d.transact(lambda t: t.sub(view)[key]))
    for read in (*by_key, lambda _: view.scan(), lambda _: view.snapshot(), lambda _: view.popitem()):
        with pytest.raises(DecodingError) as refused:
            read("k")
        assert "'v/k'" in str(refused.value) and text in str(refused.value) and refused.value.key == "k"
    assert d["v/k"] == stored
    assert view.delete("k")


def test_an_entry_that_does_not_fit_names_its_key(d):
    d.stream("v/misfits/").append(5)
    with pytest.raises(DecodingError, match="key 'v/misfits/0000000000000001' does not fit User"):
        d.sub("v/", type=User).stream("misfits/").read()


def test_any_error_of_a_validator_is_reported_as_ours(d):
    """Any error of a pydantic validator is wrapped in an `EncodingError` or `DecodingError`. A bare `KeyError` would be
    mistaken for a missing key."""
    view = d.sub("v/", type=Annotated[str, pydantic.AfterValidator({"known": "known"}.__getitem__)])
    with pytest.raises(EncodingError, match="KeyError"):
        view["k"] = "unknown"
    d["v/k"] = "unknown"
    with pytest.raises(DecodingError, match="KeyError"):
        view.pop("k", None)


def test_a_value_that_contains_itself_is_refused(d):
    tree = Tree(Point(1))
    tree.children.append(tree)
    with pytest.raises(EncodingError, match="contains itself"):
        d.sub("v/", type=Tree)["k"] = tree


class Plain:
    pass


@dataclass(frozen=True)
class Twin(User):
    pass


@pytest.mark.parametrize(
    "kind", [Plain, list[Plain], Box[Plain], User | Twin, "User", 5, ANN, [User], Box[Callable[[], int]], len], ids=repr
)
@pytest.mark.slow
def test_an_unsupported_type_is_refused_when_the_view_is_made(d, kind):
    with d.transaction() as t:
        for make in (d.sub, d.queue, d.stream, d.aio.sub, d.aio.queue, d.aio.stream, t.sub):
            with pytest.raises(TypeError, match=r"type=.* is not supported"):
                make("v/", type=kind)


@pytest.mark.parametrize("value", [ANN, Role.ADMIN, Point(1), Order(itemCount=1)])
def test_an_untyped_dict_suggests_a_type(d, value):
    """Storing an object of the program's own class without a typed view raises an error that suggests `type=`. The
    error for using it as a key doesn't, because that wouldn't help."""
    with pytest.raises(EncodingError, match="type="):
        d["k"] = value
    with pytest.raises(EncodingError) as refused:
        d[value] = 1
    assert "type=" not in str(refused.value)


# -- views ------------------------------------------------------------------------------------------------------------


def test_a_view_inherits_the_type_unless_it_has_its_own(d):
    users = d.sub("users/", type=User)
    users.sub("old/")["ann"] = ANN
    users.stream("log/").append(ANN)
    users.queue("new/").put(ANN)
    users.sub("roles/", type=Role)["ann"] = Role.ADMIN
    assert users.sub("old/")["ann"] == asyncio.run(users.aio.sub("old/").get("ann")) == ANN
    assert users.stream("log/").read()[0].value == ANN
    assert users.transact(lambda t: t.sub("old/")["ann"]) == ANN
    assert users.sub("old/", type=Any)["ann"] == {"name": "Ann", "role": "admin"}
    assert d["users/roles/ann"] == "admin"


def test_a_sum_must_fit_the_type(d):
    """On a typed view, `increment` refuses a result that violates the type's constraint, and leaves the key
    unchanged."""
    stock = d.sub("stock/", type=Annotated[int, msgspec.Meta(ge=0)])
    assert stock.increment("k", 2, ttl=600) == 2
    assert stock.transact(lambda t: t.increment("k", -1)) == 1
    for increment in (stock.increment, lambda *args: stock.transact(lambda t: t.increment(*args))):
        with pytest.raises(EncodingError, match="key 'stock/k' does not fit"):
            increment("k", -2)
    assert d["stock/k"] == 1 and stock.ttl("k") is not None


def test_a_number_is_converted_before_it_is_incremented(d):
    """On a view with `type=Decimal`, `increment` converts a stored string to a `Decimal` before it adds."""
    prices = d.sub("prices/", type=Decimal)
    d.update({"prices/a": "1.5", "prices/b": "1.5"})
    with d.transaction() as t:
        t.sub(prices).increment("a")
        t.increment("count")
    assert (prices["a"], prices.increment("b"), d["count"]) == (Decimal("2.5"), Decimal("2.5"), 1)


class Json:
    decode = staticmethod(json.loads)

    def encode(self, value):
        return b"not JSON" if value == "damaged" else json.dumps(value).encode()


def test_a_custom_codec_gets_plain_data(tmp_path):
    with ReplicatedDict(tmp_path / "d", codec=Json(), options=QUICK, timeout=60.0) as d:
        view = d.sub("v/", type=dict[int, tuple[User, Point]])
        value = {1: (ANN, Point(1))}
        view["k"] = value
        assert d["v/k"] == {"1": [{"name": "Ann", "role": "admin"}, {"x": 1, "y": 0}]}
        assert view.compare_and_set("k", value, value) and view.pop("k") == value


@pytest.mark.parametrize("keep_unknown", [None, True, False])
def test_a_value_that_a_custom_codec_cannot_decode_can_be_overwritten(tmp_path, keep_unknown):
    """That is the way to repair it, with or without a type."""
    with ReplicatedDict(tmp_path / "d", codec=Json(), options=QUICK, timeout=60.0) as d:
        view = d.sub("v/", type=Point, keep_unknown=keep_unknown)
        for write in (
            lambda revision: view.set("k", Point(1)),
            lambda revision: view.update(k=Point(1)),
            lambda revision: view.replace("k", Point(1), revision=revision),
            lambda revision: view.transact(lambda t: t.set("k", Point(1))),
        ):
            revision = d.set("v/k", "damaged")
            with pytest.raises(DecodingError):
                view["k"]
            write(revision)
            assert view["k"] == Point(1)


@pytest.mark.slow
def test_pydantic_is_optional():
    """Converting dataclasses doesn't import pydantic. If a type needs pydantic and it is not installed, the error says
    so."""
    program = """if True:
        import dataclasses, sys, typing
        from replidict.calls.typed.conversion import converter_for
        import replidict

        Point = typing.NamedTuple("Point", [("x", int)])
        A, B = dataclasses.make_dataclass("A", [("a", Point)]), dataclasses.make_dataclass("B", [("b", int)])
        print(converter_for(A).load(converter_for(A).dump(A(Point(1)))), "pydantic" in sys.modules)
        sys.modules["pydantic"] = None
        converter_for(A | B)
    """
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout == "A(a=Point(x=1)) False\n"
    assert "TypeError: type=A | B is not supported" in done.stderr and "is not installed" in done.stderr


# -- views of a transaction -------------------------------------------------------------------------------------------


STEPS = st.tuples(st.sampled_from("uv"), st.sampled_from(sorted(CALLS)), st.sampled_from("abc"), st.integers(0, 9))


@settings(max_examples=50, deadline=None)
@given(steps=st.lists(STEPS, max_size=12))
def test_views_of_a_transaction_behave_as_dicts(whole, steps):
    """In a transaction, views of two sub-dicts give the same results as two plain dicts for random calls. The commit
    stores their keys under the right prefixes, and leaves other keys alone."""
    whole.clear()
    whole.update({"u/a": 1, "v/b": 2, 5: 0})
    models = {"u": Model(a=1), "v": Model(b=2)}
    with whole.sub("u/").transaction() as t:
        views = {"u": t, "v": t.sub(whole.sub("v/", type=int))}
        for name, *call in steps:
            assert outcome(views[name], *call) == outcome(models[name], *call), call
        expected = {5: 0} | {f"{name}/{key}": value for name in models for key, value in models[name].items()}
        assert t.sub(whole) == expected
    assert whole.snapshot() == expected


def test_a_read_through_a_view_is_checked(d):
    """A transaction conflicts if a key that it has read through `t.sub(...)` changes. The error names the full key."""
    with pytest.raises(TransactionConflict) as conflict, d.transaction() as t:
        assert "ann" not in t.sub("users/", type=User)
        t.sub("users/", type=User)["bob"] = BOB
        write_concurrently(d.set, "users/ann", 1)
    assert conflict.value.keys == ("users/ann",) and "users/bob" not in d


def test_a_view_ends_with_its_transaction(d):
    with d.transaction() as t:
        users = t.sub("users/", type=User)
    with pytest.raises(ReplidictError, match="has ended"):
        users["ann"] = ANN


def test_a_sub_dict_of_another_dict_is_refused(d, whole):
    with d.transaction() as t, pytest.raises(ReplidictError, match="different dicts"):
        t.sub(whole.sub("users/"))


@dataclass
class Grid:
    rows: list[list[int]]


class GridModel(pydantic.BaseModel):
    rows: list[list[int]]


class CachingModel(pydantic.BaseModel):
    rows: list[list[int]] = pydantic.Field(default=[], exclude=True)


HUGE_ROWS = [[0] * 10_000] * 10_000


def test_an_oversized_value_is_refused_before_it_is_converted(d, monkeypatch):
    """Converting would copy a hundred million numbers."""
    values = {list[list[int]]: HUGE_ROWS, Grid: Grid(HUGE_ROWS), GridModel: GridModel.model_construct(rows=HUGE_ROWS)}
    monkeypatch.delattr("replidict.calls.typed.conversion.Converter.dump")
    for kind, value in values.items():
        with pytest.raises(EncodingError, match="max_value_bytes"):
            d.sub("grids/", type=kind)["a"] = value


def test_what_is_not_stored_does_not_count_towards_the_size(d):
    """A serializer may shorten a value, and a model may exclude a field."""
    shortened = Annotated[GridModel, pydantic.PlainSerializer(lambda grid: {"rows": []})]
    for kind, model in (CachingModel, CachingModel), (shortened, GridModel):
        d.sub("grids/", type=list[kind], exact=False)["a"] = [model.model_construct(rows=HUGE_ROWS)]
        assert d.sub("grids/", type=list[model])["a"] == [model(rows=[])]


def test_the_size_check_reads_a_shared_schema_once():
    """Models that refer to each other share their schemas. Following every path would take 2**100 steps here."""

    class Default:
        def __repr__(self):
            pytest.fail("the schema was turned into text")

    schema = {"type": "default", "default": Default()}
    for _ in range(100):
        schema = {"type": "union", "choices": [schema, (schema, "label")]}
    assert not _may_shrink(schema)


@pytest.mark.parametrize("kind", ["json", "typed-dict"])
def test_the_size_check_finds_what_shrinks_in_a_labelled_union(kind):
    """Such a field may be stored shorter than it is in memory, so its size is no reason to refuse the model."""
    assert _may_shrink({"type": "union", "choices": [({"type": kind}, "label")]})


def test_a_model_is_stored_whose_references_only_its_owner_resolves(d):
    """Measuring the inner model needs no adapter of its own."""

    class Player(pydantic.BaseModel):
        team: "Team | None" = None  # noqa: UP037 -- the reference must stay text

    class Team(pydantic.BaseModel):
        players: list[Player]

    d.sub("teams/", type=Team)["a"] = Team(players=[{}])
    assert d["teams/a"] == {"players": [{"team": None}]}


class Tag(pydantic.BaseModel, frozen=True):
    name: str


def test_a_root_model_with_a_set_of_models_is_stored_as_its_content(d):
    """pydantic alone can't dump such a set. It is stored as plain data, without a field `root`, and read back equal."""
    kind = pydantic.RootModel[set[Tag]]
    view = d.sub("v/", type=kind)
    view["k"] = kind({Tag(name="a")})
    assert view["k"] == kind({Tag(name="a")}) and d["v/k"] == [{"name": "a"}]


def test_a_model_cannot_be_the_key_of_a_stored_dict(d):
    """Its plain data is a dict, which can't be a key. The write is refused."""
    with pytest.raises(EncodingError, match="can't be stored as the key of a dict"):
        d.sub("v/", type=dict[Tag, int])["k"] = {Tag(name="a"): 1}
    assert not d


def test_constraints_are_never_skipped(d):
    """pydantic would ignore `msgspec.Meta`. It is enforced even in a type that also has a model."""
    view = d.sub("v/", type=tuple[Tag, Annotated[int, msgspec.Meta(gt=0)]])
    view["k"] = (Tag(name="a"), 1)
    with pytest.raises(EncodingError, match="Expected `int` >= 1"):
        view["k"] = (Tag(name="a"), -1)
    assert view["k"] == (Tag(name="a"), 1)


def test_an_error_lists_only_the_first_wrong_items(d):
    """A value with a thousand wrong items gives a short error, which counts the rest."""
    d["v/k"] = [{}] * 1000
    with pytest.raises(DecodingError, match=r"and 99\d more"):
        d.sub("v/", type=list[Tag])["k"]


def test_a_field_that_pydantic_would_ignore_is_not_lost(d):
    """pydantic doesn't read a field with `init=False`, so a value that has set one is refused."""

    @pydantic.dataclasses.dataclass
    class Visits:
        count: int = field(default=0, init=False)

    view = d.sub("v/", type=Visits)
    view["k"] = Visits()
    with pytest.raises(EncodingError, match="init=False would lose its value"):
        view["k"] = changed(Visits(), count=5)
    assert view["k"].count == 0


def test_an_alias_may_be_the_name_of_another_field(d):
    """Each field is read back with its own value."""

    class Renamed(pydantic.BaseModel):
        title: str = pydantic.Field(alias="name")
        name: str = pydantic.Field(alias="author")

    view = d.sub("v/", type=Renamed)
    view["k"] = Renamed(name="Emma", author="Austen")
    assert (view["k"].title, view["k"].name) == ("Emma", "Austen")


def test_a_tuple_can_be_the_key_of_a_stored_dict(d):
    """It doesn't become a list, also in a value that pydantic converts."""
    view = d.sub("v/", type=dict[tuple[int, int], set[Tag]])
    view["k"] = {(1, 2): {Tag(name="a")}}
    assert view["k"] == {(1, 2): {Tag(name="a")}}


def test_an_old_pydantic_is_named_as_the_cause(d, monkeypatch):
    """The view is refused, and the error says which version is needed."""

    class Unseen(pydantic.BaseModel):
        name: str

    monkeypatch.setattr(pydantic, "VERSION", "2.10.6")
    with pytest.raises(TypeError, match=r"pydantic 2\.11 or later is needed, but 2\.10\.6 is installed"):
        d.sub("v/", type=Unseen)


type Nested = dict[str, Nested] | list[Nested] | int


def test_an_alias_may_refer_to_itself(d):
    nested = d.sub("n/", type=Nested)

    nested["k"] = {"a": [1, {"b": 2}]}

    assert nested["k"] == {"a": [1, {"b": 2}]}
    with pytest.raises(EncodingError):
        nested["k"] = {"a": [None]}


class Stock(TypedDict, extra_items=Point):
    shop: str


class Outlet(Stock):
    city: str


@pytest.mark.parametrize("kind", [Stock, Outlet])
def test_a_typed_dict_has_its_extra_items(d, kind):
    """The further keys that a `TypedDict` or its base allows are stored, converted and validated."""
    stock = d.sub("stock/", type=list[kind])
    value = dict.fromkeys(kind.__required_keys__, "Oslo") | {"tea": Point(1, 2)}
    stock["k"] = [value]
    assert stock["k"] == [value] and type(stock["k"][0]["tea"]) is Point
    with pytest.raises(EncodingError, match="coffee"):
        stock["k"] = [value | {"coffee": "none"}]


def test_a_type_whose_extra_items_would_be_dropped_is_refused(d):
    """Only pydantic knows `extra_items`, and it can't convert a Struct."""

    class Report(msgspec.Struct):
        stock: Stock

    with pytest.raises(TypeError, match="msgspec would drop the extra_items of Stock"):
        d.sub("reports/", type=Report)


def test_a_frozendict_may_hold_named_tuples(d):
    """A `NamedTuple` is read from its dict in a `frozendict`, as it is in a `dict`."""
    places = d.sub("places/", type=frozendict[str, Point])
    places["k"] = frozendict(home=Point(1, 2))
    assert repr(places["k"]) == repr(frozendict(home=Point(1, 2)))


def test_an_edit_of_a_frozendict_is_refused(d):
    """A block could only assign to its variable, which stores nothing. That holds in a frozen dataclass, too."""

    @dataclass(frozen=True)
    class Plan:
        limits: frozendict[str, int]

    for kind, value in [(frozendict[str, int], frozendict(a=1)), (Plan, Plan(frozendict(a=1)))]:
        with pytest.raises(TypeError, match="changed in place"), d.sub("v/", type=kind).edit("k", default=value):
            pass
