"""What becomes of a value that a transaction's body has changed in place."""

import asyncio
import os
import pickle
from collections import defaultdict
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cached_property
from types import SimpleNamespace
from typing import Annotated, Any, Literal, NamedTuple
from unittest import mock
from uuid import UUID, uuid4

import attrs
import msgspec
import pydantic
import pytest

from replidict import EncodingError, LostChangeWarning, ReplicatedDict, ReplidictError
from replidict.calls import writeback
from replidict.calls.value_codec import ValueCodec
from replidict.calls.writeback import COPIES_PER_KEY
from tests.support.clusters import QUICK, alone
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of


@pytest.fixture
def d(d):
    d.update(ann={"balance": 50}, takings=0)
    return d


def pay(t):
    account = t["ann"]
    account["balance"] -= 10
    t["takings"] += 10


async def pay_in_a_block(a, **how):
    async with a.transaction(**how) as t:
        account = t["ann"]
        account["balance"] -= 10
        t["takings"] += 10


def pay_with(d, **how):
    with d.transaction(**how) as t:
        account = t["ann"]
        account["balance"] -= 10
        t["takings"] += 10


def pay_with_await(d, **how):
    asyncio.run(pay_in_a_block(d.aio, **how))


WAYS = [
    pay_with,
    lambda d, **how: d.transact(pay, **how),
    pay_with_await,
    lambda d, **how: asyncio.run(d.aio.transact(pay, **how)),
]


def test_half_of_a_payment_is_never_committed_in_silence(any_dict):
    """If a transaction changes a value in place without storing it, `LostChangeWarning` is raised before the commit.
    `writeback=True` stores the change, and `False` drops it silently."""
    for way in WAYS:
        if way is pay_with_await and copy_of(any_dict).prefixes is not None:
            continue  # such a block can't read through the node
        any_dict.update(ann={"balance": 50}, takings=0)
        with pytest.raises(LostChangeWarning, match=r"t.edit\('ann'\)"):
            way(any_dict)
        assert any_dict.snapshot() == {"ann": {"balance": 50}, "takings": 0}
        way(any_dict, writeback=True)
        assert any_dict.snapshot() == {"ann": {"balance": 40}, "takings": 10}
        way(any_dict, writeback=False)
        assert any_dict.snapshot() == {"ann": {"balance": 40}, "takings": 20}


def mark_as_seen(t, use):
    value = t["ann"]
    value["seen"] = True
    t["takings"] += 1
    return use(t, value)


def in_a_block(d, function, *arguments):
    with d.transaction() as t:
        return function(t, *arguments)


@pytest.mark.parametrize("run", [ReplicatedDict.transact, in_a_block])
def test_a_changed_copy_must_be_stored_or_replaced(d, run):
    """A body may change a copy if it then writes the copy's key, or stores the copy under any key. It is not enough to
    keep the copy, to return it, or to send it as a job or a stream entry."""
    allowed = [
        lambda t, value: t.set("ann", value),
        lambda t, value: t.set("ann", {"balance": 1}),
        lambda t, value: t.pop("ann"),
        lambda t, value: t.set("bob", value),
        lambda t, value: t.set("all", {"accounts": [value]}),
    ]
    for use in allowed:
        d["ann"] = {"balance": 50}
        run(d, mark_as_seen, use)
    kept = []
    refused = [
        lambda t, value: d.queue("jobs/").put([value], t),
        lambda t, value: d.stream("log/").append(value, t),
        lambda t, value: kept.append(value),
        lambda t, value: value,
        lambda t, value: (1, [value]),
        lambda t, value: t,
    ]
    for use in refused:
        with pytest.raises(LostChangeWarning, match="'ann'"):
            run(d, mark_as_seen, use)
    assert d["takings"] == len(allowed)


@pytest.mark.parametrize("run", [ReplicatedDict.transact, in_a_block])
def test_a_body_that_only_changes_copies_is_refused(d, run):
    """That also holds for values that are still in the list which `t.scan` has returned."""

    def reset(t):
        accounts = t.scan("a")
        for _, account in accounts:
            account["balance"] = 0

    with pytest.raises(LostChangeWarning, match="'ann'"):
        run(d, reset)


def test_a_query_may_change_its_copies(d):
    """A function that writes nothing and returns a result, even a false one, can't be half done."""
    d["prices"] = [3, 0, 2]

    def lowest(t):
        prices = t["prices"]
        prices.sort()
        return prices[0]

    assert d.transact(lowest) == asyncio.run(d.aio.transact(lowest)) == 0
    assert d["prices"] == [3, 0, 2]
    d.transact(lowest, writeback=True)
    assert d["prices"] == [0, 2, 3]


def test_many_templates_take_linear_time(d, monkeypatch):
    """The stored values are searched once, however many copies were changed."""
    count = 200
    d.update({f"old/{number}": {"number": number} for number in range(count)})
    monkeypatch.setattr(writeback, "_parts", parts := mock.Mock(wraps=writeback._parts))
    with d.transaction() as t:
        for key, record in t.sub("old/").items():
            record["version"] = 2
            t[f"new/{key}"] = record
    assert count <= parts.call_count <= 5 * count


def test_an_assignment_before_the_read_stores_no_change(d):
    """Changing the list that `t.setdefault` has stored is refused, because the change comes after the assignment.
    The error mentions `writeback=False` as the way to allow it."""

    def add(t):
        names = t.setdefault("names", [])
        names.append("ann")

    with pytest.raises(LostChangeWarning, match=r"'names'.*writeback=False"):
        d.transact(add)
    assert "names" not in d


def test_a_part_of_a_copy_may_be_a_template(d):
    """A body may change a part of a value, and store that part under another key."""
    d["defaults"] = {"user": {"plan": "free"}, "team": {}}
    with d.transaction() as t:
        user = t["defaults"]["user"]
        user["name"] = "bob"
        t["teams/1"] = {"members": [user]}
    assert d["teams/1"] == {"members": [{"plan": "free", "name": "bob"}]} and "name" not in d["defaults"]["user"]


def test_storing_a_part_excuses_no_other_change(d):
    """An item that a body moves to another key would stay in its list as well."""
    d["inbox"] = [{"id": 1}, {"id": 2}]
    with pytest.raises(LostChangeWarning, match="'inbox'"), d.transaction() as t:
        inbox = t["inbox"]
        t["current"] = inbox.pop(0)


@dataclass
class Stock:
    counts: dict[str, int]

    def __post_init__(self):
        self.counts = defaultdict(int, self.counts)

    @cached_property
    def total(self):
        return sum(self.counts.values())


@dataclass
class Shelf:
    stock: Stock


def test_a_lookup_is_no_change(d, tmp_path):
    """What a `defaultdict` or a `cached_property` adds when it is read needn't be stored. Changing such an entry is
    still refused."""
    codec = SimpleNamespace(encode=pickle.dumps, decode=pickle.loads)

    def order(t, find, amount):
        stock = find(t)
        t["wanted"] = stock.total - stock.counts["jam"]
        stock.counts["jam"] += amount

    with ReplicatedDict(tmp_path / "pickles", codec=codec, options=QUICK, timeout=60) as pickles:
        pickles["shelf"] = Shelf(Stock({"tea": 1}))
        d["stock/main"] = {"counts": {"tea": 1}}
        for each, find in [(pickles, lambda t: t["shelf"].stock), (d, lambda t: t.sub("stock/", type=Stock)["main"])]:
            each.transact(order, find, 0)
            assert each["wanted"] == 1
            with pytest.raises(LostChangeWarning):
                each.transact(order, find, 1)


def test_a_key_may_be_read_any_number_of_times(d):
    """A body that reads a key in a long loop keeps only some of the copies, but notices a change to any of them."""

    def body(t, changed_round):
        for number in range(3 * COPIES_PER_KEY):
            account = t["ann"]
            account["balance"] += number == changed_round
        t["takings"] += 1
        return len(t._state.values._copies["ann"])

    assert d.transact(body, None) == COPIES_PER_KEY
    for changed_round in (0, 2 * COPIES_PER_KEY):
        with pytest.raises(LostChangeWarning):
            d.transact(body, changed_round)


def test_every_read_gives_the_same_object(d):
    """With `writeback=True`, every read of a key returns the same object, also for a value that the body has assigned.
    Changes to these objects are stored."""
    d["a/list"] = []
    with d.transaction(writeback=True) as t:
        value = t["a/list"]
        view = t.sub("a/")
        reads = [view["list"], view.get("list"), view.setdefault("list"), view.versioned("list").value]
        reads += [*view.values(), view.scan()[0][1], dict(view.items())["list"]]
        assert all(each is value for each in reads)
        new = []
        t["new"] = new
        assert t["new"] is new
        new.append(1)
        t.setdefault("other", []).append(2)
        value.append(3)
        assert view.pop("list") == [3]
    assert d.snapshot() == {"ann": {"balance": 50}, "takings": 0, "new": [1], "other": [2]}


def test_only_changes_are_stored(d):
    """With `writeback=True`, only values that were changed are written, and their keys keep their ttl and lease."""
    with d.lease(ttl=600) as lease:
        d.set("leased", [], lease=lease)
        d.set("expiring", [], ttl=600)
        before = d.versioned("ann")
        with d.transaction(writeback=True) as t:
            assert t["ann"] == before.value
            t.set("new", [], ttl=600)
            for key in ("leased", "expiring", "new"):
                t[key].append(1)
        assert d.get_many(["leased", "expiring", "new"]) == {"leased": [1], "expiring": [1], "new": [1]}
        assert d.versioned("ann").revision == before.revision
    assert "leased" not in d and d.ttl("expiring") and d.ttl("new")


def test_a_deleted_key_stays_deleted(d):
    """With `writeback=True`, a key that the body has deleted stays deleted, even if a running loop then changes its
    value."""
    # The fixture has stored "ann" and "takings". The loop deletes "bob" while it is at "ann", and still visits him.
    d["bob"] = {}
    with d.transaction(writeback=True) as t:
        for key, account in t.items():
            if key != "takings":
                t.pop("bob", None)
                account["seen"] = True
    assert d.snapshot() == {"ann": {"balance": 50, "seen": True}, "takings": 0}


def test_a_loop_does_not_bring_back_a_replaced_value(d):
    """With `writeback=True`, a loop over `t.values()` yields the values from before an assignment, but doesn't undo
    it."""
    d["bob"] = {}
    with d.transaction(writeback=True) as t:
        for value in t.values():
            # This is the fixture's first value, so the loop has yet to reach "bob".
            if value == {"balance": 50}:
                t["bob"] = None
        assert t["bob"] is None


def test_a_retry_begins_with_new_objects(d):
    """With `writeback=True`, a retry reads fresh values, so the change from the attempt that conflicted is not applied
    twice."""
    conflicts = [d.set]

    def body(t):
        pay(t)
        if conflicts:
            # Only in the first run, another write sets the takings to 100.
            write_concurrently(conflicts.pop(), "takings", 100)

    d.transact(body, writeback=True)
    assert d.snapshot() == {"ann": {"balance": 40}, "takings": 110}


def add_shipping(t, value):
    t["order"] = value
    t["order"]["prices"].append(5)


def add_shipping_if_poor(t, order):
    t["order"] = order
    if not t["takings"]:
        t["order"]["prices"].append(5)


def reset_and_add_shipping(t, order):
    order["prices"] = [100]
    add_shipping(t, order)


def run_twice(d, function, order):
    """Call `function(t, order)` in a transaction with `writeback=True` whose first attempt conflicts."""

    def body(t):
        function(t, order)
        t["seen"] = t["takings"]
        if not t["seen"]:
            write_concurrently(d.set, "takings", 1)

    d.transact(body, writeback=True)


@pytest.mark.parametrize("function", [add_shipping, add_shipping_if_poor, lambda t, order: add_shipping(t, {**order})])
def test_a_retry_warns_of_what_an_earlier_run_has_changed_in_an_argument(d, function):
    """With `writeback=True`, `transact` warns if a retry assigns an argument, or a part of one, that the earlier run
    has changed in place."""
    with pytest.warns(RuntimeWarning, match="'order' an object that its earlier run had changed"):
        run_twice(d, function, {"prices": [100]})


def test_a_retry_may_repeat_a_harmless_change(d):
    """A function that assigns its argument and then sets a field stores the right value after a conflict, too."""

    def place(t, order):
        t["order"] = order
        t["order"]["status"] = "new"

    with pytest.warns(RuntimeWarning, match="deepcopy"):
        run_twice(d, place, {"item": "tea"})
    assert d["order"] == {"item": "tea", "status": "new"}


@pytest.mark.parametrize(
    "function",
    [
        lambda t, order: add_shipping(t, deepcopy(order)),
        lambda t, order: add_shipping(t, {**order, "prices": [100]}),
        lambda t, order: t.set("order", order.update(prices=[100, 5]) or order),
        reset_and_add_shipping,
    ],
)
def test_a_retry_may_assign_what_no_earlier_run_has_left_changed(d, function):
    """With `writeback=True`, a retry may assign an argument if it copies or resets the parts that the earlier run has
    changed. Unchanged parts may be shared."""
    run_twice(d, function, {"prices": [100], "tags": []})
    assert d["order"] == {"prices": [100, 5], "tags": []}


def test_an_equal_value_under_another_key_does_not_hide_a_reused_part(d):
    """With `writeback=True`, a retry that reuses a list which the earlier run has changed warns, even if the run
    had assigned an equal list to another key."""

    def function(t, tags):
        t["order"] = {"tags": tags}
        t["next order"] = {"tags": []}
        t["order"]["tags"].append("paid")

    with pytest.warns(RuntimeWarning, match="ran again"):
        run_twice(d, function, [])


def number_and_assign(t, order):
    order["number"] = t["takings"]
    t["orders"] = [order]
    t["orders"].append("end")


def append_and_number(t, order):
    t.setdefault("orders", []).append(order)
    order["number"] = t["takings"]


@pytest.mark.parametrize("function", [number_and_assign, append_and_number])
def test_a_retry_may_change_an_argument_that_an_earlier_run_has_only_put_into_a_new_object(d, function):
    """With `writeback=True`, a retry may change an argument that the earlier run has only put into a new list. The
    retry's version is stored."""
    run_twice(d, function, {})
    assert d["orders"][0] == {"number": 1}


def test_a_coroutine_that_runs_again_for_an_answer_warns_of_its_changed_argument(tmp_path):
    """Without a local copy, `aio.transact` interrupts its function to fetch a key, and then runs it again. With
    `writeback=True`, it warns if the interrupted run has changed an argument that is assigned again."""
    with alone(tmp_path / "d", "connected-none", options=QUICK, timeout=60) as d:
        call = d.aio.transact(lambda t, order: (add_shipping(t, order), t.get("k")), {"prices": []}, writeback=True)
        with pytest.warns(RuntimeWarning, match="earlier run had changed"):
            asyncio.run(call)
        assert "order" in d


def test_a_change_that_cant_be_stored_fails_the_transaction(d):
    """With `writeback=True`, a change that can't be encoded fails the whole transaction, and the error names the
    key."""
    with pytest.raises(EncodingError, match="'ann'"), d.transaction(writeback=True) as t:
        t["ann"]["balance"] = object()
        t["takings"] += 10
    assert d["takings"] == 0
    # `writeback=` itself must be a boolean.
    with pytest.raises(ValueError, match="writeback='yes'"):
        d.transact(pay, writeback="yes")


@dataclass
class Account:
    balance: int
    id: UUID = field(default_factory=uuid4)


def test_typed_views(d):
    """On a typed view, a field that a default factory fills in doesn't count as a change, but setting an attribute
    does. With `writeback=True`, a view with another type sees the changes made so far."""
    d["a/ann"] = {"balance": 50}
    accounts = d.sub("a/", type=Account)
    assert accounts.transact(lambda t: t["ann"].balance) == 50
    with pytest.raises(LostChangeWarning):
        accounts.transact(lambda t: setattr(t["ann"], "balance", 0))
    with d.transaction(writeback=True) as t:
        t.sub(accounts)["ann"].balance -= 10
        t.sub("a/", type=Account)["ann"].balance -= 10
        t["a/ann"]["balance"] -= 10
    assert accounts["ann"].balance == 20


def test_a_read_with_another_type_loses_no_change(d):
    """With `writeback=True`, a key may be read with two types if only one of the objects is changed. If both are
    changed, one would overwrite the other, so the transaction fails."""
    accounts = d.sub("a/", type=Account)
    accounts["ann"] = Account(50)

    def withdraw(t, also_without_type):
        account = t.sub(accounts)["ann"]
        fields = t["a/ann"]
        account.balance -= 10
        if also_without_type:
            fields["balance"] -= 5

    d.transact(withdraw, False, writeback=True)
    assert accounts["ann"].balance == 40
    with pytest.raises(ReplidictError, match=r"'a/ann'.*different types"):
        d.transact(withdraw, True, writeback=True)
    assert accounts["ann"].balance == 40


class Plain:
    """Is compared by identity."""

    number = 0


class Pickles:
    def __init__(self, salt):
        self._salt = salt

    def encode(self, value):
        return os.urandom(self._salt) + pickle.dumps(value)

    def decode(self, data):
        return pickle.loads(data[self._salt :])  # noqa: S301 -- it is our own


@pytest.mark.parametrize(
    ("salt", "make", "can_tell"), [(0, Plain, False), (8, lambda: Account(0), True), (8, Plain, False)]
)
def test_in_doubt_writeback_stores_and_the_default_is_silent(tmp_path, salt, make, can_tell):
    """With a custom codec, a lost change is refused only if the class's `==` proves it, because the bytes may vary.
    `writeback=True` stores the change in any case."""

    def change(t):
        value = t["k"]
        value.balance = 1

    # With a salt, the codec never gives the same bytes twice. `Account` has an `==`, and `Plain` has none.
    with ReplicatedDict(tmp_path / "pickles", codec=Pickles(salt), options=QUICK, timeout=60) as d:
        d["k"] = make()
        d.transact(lambda t: bool(t["k"]))
        with pytest.raises(LostChangeWarning) if can_tell else nullcontext():
            d.transact(change)
        d.transact(change, writeback=True)
        assert d["k"].balance == 1


def frozen_records(kind):
    """Return a frozen class of each library, with one field of this type."""

    @dataclass(frozen=True)
    class Plain:
        part: kind

    class Struct(msgspec.Struct, frozen=True):
        part: kind

    class Model(pydantic.BaseModel, frozen=True):
        part: kind

    class Row(NamedTuple):
        part: kind

    @attrs.frozen
    class Attributes:
        part: kind

    return [Plain, Struct, Model, Row, Attributes]


@dataclass(frozen=True)
class Tree:
    children: tuple[Tree, ...]


@pytest.mark.parametrize(
    ("kind", "part", "is_checked"),
    [
        (tuple[Annotated[int, "a note"] | None, ...], (1, None), False),
        (frozendict[str, Literal["a"]], frozendict(k="a"), False),
        (Tree, Tree((Tree(()),)), False),
        (tuple[list[int], ...], ([1],), True),
        (tuple, ([1],), True),
        (Any, [1], True),
    ],
)
def test_only_records_that_can_change_are_checked_for_changes(d, kind, part, is_checked):
    """The check encodes each record again, which takes many times as long as reading it."""
    for record in frozen_records(kind):
        view = d.sub("records/", type=record)
        view["7"] = record(part=part)
        with mock.patch.object(ValueCodec, "has_changed", return_value=False) as has_changed:
            view.transact(lambda t: t.set("8", t["7"]))
        assert has_changed.called == is_checked, record


def test_a_change_is_noticed_if_pydantic_does_not_enforce_frozen(d):
    """That option has no effect on a plain dataclass."""

    @pydantic.with_config(frozen=True)
    @dataclass
    class Count:
        n: pydantic.PositiveInt

    counts = d.sub("counts/", type=Count)
    counts["k"] = Count(1)
    with pytest.raises(LostChangeWarning), counts.transaction() as t:
        count = t["k"]
        count.n = 5


def test_a_field_may_be_called_model_config(d):
    """It is not taken for pydantic's options."""

    @dataclass(frozen=True)
    class Run:
        model_config: str = "small"

    runs = d.sub("runs/", type=Run)
    runs["1"] = Run()
    assert runs.transact(lambda t: t["1"]) == Run()
