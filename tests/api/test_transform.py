"""`transform` replaces a value with the result of a function. The errors about frozen values lead to it."""

import asyncio
import re
from dataclasses import dataclass, replace
from functools import partial
from operator import neg

import pytest

from replidict import EncodingError, LostChangeWarning, ReplidictError, TransactionConflict
from tests.support.aio import in_a_loop, never_blocks_a_loop
from tests.support.clusters import emptied
from tests.support.concurrency import in_threads, write_concurrently


@dataclass(frozen=True)
class Booking:
    state: str


@dataclass(frozen=True)
class Trip:
    state: str
    seats: list[str]


@pytest.fixture
def d(dict_of_module):
    return emptied(dict_of_module)


def on_the_dict(view, *arguments, **options):
    return view.transform(*arguments, **options)


def through_aio(view, *arguments, **options):
    return asyncio.run(view.aio.transform(*arguments, **options))


def in_a_transaction(view, *arguments, **options):
    return view.transact(lambda t: t.transform(*arguments, **options))


@pytest.fixture(params=[on_the_dict, through_aio, in_a_transaction])
def transform(request):
    return request.param


def test_the_result_is_stored_and_the_rest_stays(d, transform):
    """A frozen record keeps its ttl, its lease, and the fields that its class doesn't know."""
    bookings = d.sub("b/", type=Booking)
    with d.lease(600) as lease:
        d.set("b/7", {"state": "open", "note": "window"}, ttl=60, lease=lease)
        assert transform(bookings, "7", partial(replace, state="paid")) == Booking("paid")
        assert d["b/7"] == {"state": "paid", "note": "window"} and 0 < d.ttl("b/7") <= 61
    assert "b/7" not in d


def test_an_absent_key_needs_a_default(d, transform):
    """The function gets a copy of the default. Its result is stored even if it is the same, and `ttl=` applies."""
    with pytest.raises(KeyError, match="absent"):
        transform(d, "absent", neg)
    default = []
    assert transform(d, "list", lambda items: items.append(1) or items, default) == [1]
    assert transform(d, "n", neg, default=0, ttl=60) == 0
    assert d == {"list": [1], "n": 0} and default == [] and d.ttl("n") > 0


def test_a_function_that_fails_or_forgets_its_result_stores_nothing(d, transform):
    """`list.sort` returns None, which must not replace the list. Nor must the None of a path without `return`."""
    d["list"] = [2, 1]
    with pytest.raises(TypeError, match="unary"):
        transform(d, "list", neg)
    for function in (list.sort, lambda items: None):
        with pytest.raises(TypeError, match="Have it return a value on every path"):
            transform(d, "list", function)
    with pytest.raises(EncodingError):
        transform(d, "list", iter)
    assert d["list"] == [2, 1]


@pytest.mark.parametrize(("ttl", "expected"), [(None, 600), (60, 60)])
def test_the_advice_for_storing_none_gives_the_ttl_that_transform_would(d, transform, ttl, expected):
    """The call in the error message can be run as it is."""
    owners = d.sub("owners/")
    owners.set("7", "ann", ttl=600)
    with pytest.raises(TypeError) as raised:
        transform(owners, "7", lambda owner: None, ttl=ttl)
    advice = re.search(r"call (set\(.*\)) instead", str(raised.value))[1]
    eval(f"owners.{advice}")
    assert owners["7"] is None and expected / 2 < owners.ttl("7") <= expected + 1
    assert ("Leave out keep_ttl if the key is absent" in str(raised.value)) == ("keep_ttl" in advice)


@pytest.mark.parametrize("transform", [on_the_dict, in_a_transaction])
def test_a_blocking_call_refuses_a_coroutine(d, transform):
    """Nothing would await it."""
    for function in (asyncio.sleep, partial(asyncio.sleep), lambda value: asyncio.sleep(value)):
        with pytest.raises(TypeError, match="await"):
            transform(d, "n", function, 0)
    assert not d


def test_transforms_and_edits_take_turns(d):
    """So each function runs once, and no change is lost."""
    lengths = []

    def longer(items):
        lengths.append(len(items))
        return [*items, 0]

    def edit():
        with d.edit("list", []) as items:
            items[:] = longer(items)

    in_threads(*[edit, partial(d.transform, "list", longer, [])] * 3)
    assert lengths == [*range(6)] and len(d["list"]) == 6


@in_a_loop
async def test_tasks_may_await_in_the_function(d, monkeypatch):
    """They take turns, and never block the event loop."""
    never_blocks_a_loop(d, monkeypatch)
    add_one = lambda n: asyncio.sleep(0, n + 1)  # noqa: E731
    assert sorted(await asyncio.gather(*(d.aio.transform("b/n", add_one, 0) for _ in range(3)))) == [1, 2, 3]


def test_another_kind_of_write_is_not_overwritten(d):
    """As with `edit`, the call raises `TransactionConflict`, and the other write stays."""
    with pytest.raises(TransactionConflict, match="repeat the transform"):
        d.transform("n", lambda n: write_concurrently(d.set, "n", 10), 0)
    assert d["n"] == 10


def assign(view):
    view["7"] = replace(view["7"], state="paid")


def edit(view):
    with view.edit("7"):
        pass


def edit_and_assign(view):
    with view.edit("7") as record:
        record = replace(record, state="paid")


@pytest.mark.parametrize(("kind", "mistake"), [(Booking, assign), (Booking, edit), (Trip, edit_and_assign)])
def test_the_advice_for_a_frozen_record_ends_in_a_correct_program(d, kind, mistake):
    """Each error names `transform`. In a body, that call names the one of `t`. The ttl and the unknown fields stay."""
    view = d.sub("a/", type=kind)
    refused = partial(pytest.raises, (EncodingError, TypeError, LostChangeWarning), match=r"transform\(")
    d.set("a/7", {"state": "open", "seats": [], "note": "window"}, ttl=60)
    with refused():
        mistake(view)
    view.transform("7", partial(replace, state="paid"))
    assert d["a/7"] == {"state": "paid", "seats": [], "note": "window"}
    with d.transaction() as t:
        with refused():
            mistake(t.sub(view))
        with pytest.raises(ReplidictError, match=r"t\.sub\(view\)\.transform\("):
            view.transform("7", partial(replace, state="used"))
        t.sub(view).transform("7", partial(replace, state="used"))
    assert d["a/7"] == {"state": "used", "seats": [], "note": "window"} and d.ttl("a/7") > 0
