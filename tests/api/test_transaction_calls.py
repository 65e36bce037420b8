"""A transaction has the calls of the dict, with the same results: `edit`, `add`, `expire` and so on."""

import pickle
import re
from contextlib import ExitStack, nullcontext, suppress
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from itertools import product
from random import Random
from typing import Annotated

import pytest
from msgspec import Meta

from replidict import (
    DecodingError,
    EncodingError,
    LostChangeWarning,
    ReplicatedDict,
    ReplidictError,
    Transaction,
    TransactionConflict,
)
from tests.support.aio import in_a_loop
from tests.support.clusters import QUICK, emptied
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of
from tests.support.tiers import EFFORT

every_writeback = pytest.mark.parametrize("writeback", [None, False, True])


@dataclass
class Account:
    balance: int


class Pickled:
    encode = staticmethod(pickle.dumps)
    decode = staticmethod(pickle.loads)


@pytest.fixture
def d(dict_of_module):
    return emptied(dict_of_module)


# -- edit --------------------------------------------------------------------------------------------------------------


def transfer(t, source, target):
    with t.edit(source) as payer, t.edit(target) as payee:
        payer.balance -= 10
        payee.balance += 10


@every_writeback
def test_an_edit_keeps_the_ttl_and_unknown_fields(d, writeback):
    """A transfer changes only the balances. One to oneself creates no money, even if the body catches the error."""
    accounts = d.sub("b/", type=Account)
    d.set_many({"b/ann": {"balance": 50, "note": "new"}, "b/bob": {"balance": 0}}, ttl=60)
    with accounts.transaction(writeback=writeback) as t:
        with pytest.raises(ReplidictError, match="'b/ann' can't be written or edited during its own edit"):
            transfer(t, "ann", "ann")
        transfer(t, "ann", "bob")
    assert d == {"b/ann": {"balance": 40, "note": "new"}, "b/bob": {"balance": 10}} and d.ttl("b/ann") > 0


def test_a_key_is_not_written_during_its_edit(d):
    """Each such write is refused through any view, because the end of the block would undo it."""
    d["a/list"] = []
    with d.transaction() as t, t.edit("a/list") as items:
        view = t.sub("a/")
        for write in (
            lambda: view.set("list", [0]),
            lambda: view.pop("list"),
            lambda: view.transform("list", list),
            view.clear,
        ):
            with pytest.raises(ReplidictError, match="during its own edit"):
                write()
        items.append(1)
    assert d["a/list"] == [1]


def test_a_body_does_not_commit_during_an_edit(d):
    """An `ExitStack` that was entered before the transaction would end the edit too late."""
    d.update(ann={"balance": 50}, takings=0)
    with pytest.raises(ReplidictError, match="edit of 'ann' has not ended"), ExitStack() as stack, d.transaction() as t:
        stack.enter_context(t.edit("ann"))["balance"] -= 10
        t["takings"] += 10
    assert d == {"ann": {"balance": 50}, "takings": 0}


def assign_to_the_variable(t):
    with t.edit("list") as items:
        items = [*items, 2]


@every_writeback
def test_an_edit_that_fails_or_changes_nothing_stores_nothing(d, writeback):
    """An assignment to the block's variable is not dropped in silence."""
    revision = d.set("list", [1])
    with d.transaction(writeback=writeback) as t:
        with suppress(IndexError), t.edit("list") as items:
            items.clear()
            items.pop()
        with t.edit("absent", default=[]):
            pass
        with pytest.raises(LostChangeWarning, match="only assigns to `items`"):
            assign_to_the_variable(t)
    assert t.revision == revision


def test_an_edit_loses_no_change_of_writeback(d):
    """It sees the earlier changes in place. Changing an object that the edit has made outdated is refused."""
    d["list"] = []
    with d.transaction(writeback=True) as t:
        t["list"].append(1)
        with t.edit("list") as items:
            items.append(2)
        t["list"].append(3)
    with pytest.raises(ReplidictError, match="read the key again"), d.transaction(writeback=True) as t:
        outdated = t["list"]
        with t.edit("list") as items:
            items.append(4)
        outdated.append(5)
    assert d["list"] == [1, 2, 3]


def test_repeated_edits_send_the_value_once(d):
    """Otherwise, these would be too large for one command."""
    d["list"] = [bytes(100_000)]
    with d.transaction() as t:
        for number in range(20):
            with t.edit("list") as items:
                items.append(number)
    assert d["list"][1:] == [*range(20)]


def withdraw(account):
    (account if isinstance(account, dict) else vars(account))["balance"] -= 10


@pytest.mark.parametrize("begins_on", [None, "b/", "a/"])
@pytest.mark.parametrize("options", [{}, {"type": Account}, {"type": Account, "keep_unknown": True}])
def test_the_advice_for_a_changed_copy_ends_in_a_correct_program(d, options, begins_on):
    """Both pieces of code in the error keep the ttl and the unknown fields. If `set` would drop a field, it is refused,
    and that error leads to `edit`."""
    accounts = d.sub("b/", **options)
    start = {None: d, "b/": accounts, "a/": d.sub("a/")}[begins_on]
    d.set("b/ann", {"balance": 50, "note": "new"}, ttl=60)
    with pytest.raises(LostChangeWarning) as caught:
        start.transact(lambda t: withdraw(t.sub(accounts)["ann"]))
    edit, store = re.findall("`(.*?)`", str(caught.value))

    def follow(code):
        start.transact(lambda t: exec(code, globals(), {"t": t, "d": d, "accounts": accounts}))

    follow(f"{edit} withdraw(value)")
    drops_a_field = options == {"type": Account}
    with pytest.raises(EncodingError, match=r"edit\(\)") if drops_a_field else nullcontext():
        follow(f"value = t.sub(accounts)['ann']; withdraw(value); {store}")
    assert d["b/ann"] == {"balance": 40 if drops_a_field else 30, "note": "new"} and d.ttl("b/ann") > 0


# -- the same results as on the dict -----------------------------------------------------------------------------------


def append(m, key, number, ttl):
    with m.edit(key, [], ttl=ttl) as items:
        if number:
            items.append(number)


def count(m, key, number, ttl):
    """Increment a key that only ever holds numbers, because a transaction would notice anything else too late."""
    options = {"returning": False} if isinstance(m, Transaction) else {}
    m.increment(key.upper(), number, default=5, ttl=ttl, **options)


def hours(ttl):
    return None if ttl is None else round(ttl / 3600)


CALLS = [
    append,
    count,
    count,
    lambda m, key, number, ttl: m.set(key, [number], ttl=ttl) and None,
    lambda m, key, number, ttl: m.set(key.upper(), number, ttl=ttl) and None,
    lambda m, key, number, ttl: m.set(key, number, keep_ttl=True) and None,
    lambda m, key, number, ttl: m.add(key, [number], ttl=ttl),
    lambda m, key, number, ttl: m.transform(key, lambda value: value * number, ttl=ttl),
    lambda m, key, number, ttl: m.transform(key.upper(), lambda value: value - number, 7),
    lambda m, key, number, ttl: m.increment(key, number, ttl=ttl),
    lambda m, key, number, ttl: m.delete(key if number else key.upper()),
    lambda m, key, number, ttl: m.expire(key if number else key.upper(), ttl),
    lambda m, key, number, ttl: hours(m.ttl(key if number else key.upper())),
    lambda m, key, number, ttl: [*m.get_many([key, "absent", key.upper()]).items()],
    lambda m, key, number, ttl: m.scan(limit=number),
    lambda m, key, number, ttl: m.popitem() if number else len(m),
]


def results_of(m, calls):
    results = []
    for call, *arguments in calls:
        try:
            results.append(call(m, *arguments))
        except (KeyError, TypeError) as error:
            results.append(type(error))
    return results


def contents(view):
    return [(key, value, hours(view.ttl(key))) for key, value in view.items()]


@pytest.mark.parametrize("seed", range(2 * EFFORT))
def test_random_calls_do_what_they_do_on_the_dict(d, seed):
    """The results, the values, their order and their ttls are equal. A transaction that fails leaves nothing."""
    random = Random(seed)
    direct = d.sub("a/direct/")
    in_one_step = d.sub("a/one/" if seed % 2 else "b/one/")  # a partial copy lacks the latter
    for _ in range(8):
        calls = [
            (random.choice(CALLS), random.choice("xy"), random.randrange(3), random.choice([None, None, 3600, 7200]))
            for _ in range(random.randrange(1, 12))
        ]
        writeback = random.choice([None, False, True])
        with pytest.raises(ZeroDivisionError), in_one_step.transaction(writeback=writeback) as t:
            results_of(t, calls)
            raise ZeroDivisionError
        assert contents(in_one_step) == contents(direct)
        assert in_one_step.transact(results_of, calls, writeback=writeback) == results_of(direct, calls)
        assert contents(in_one_step) == contents(direct)


@pytest.mark.parametrize(
    "call",
    [
        lambda m, key: m.delete(key),
        lambda m, key: m.pop(key, None),
        lambda m, key: m.expire(key, 60),
        lambda m, key: m.transform(key, abs, 0),
        lambda m, key: append(m, key, 0, None),
    ],
)
def test_an_unhashable_key_is_refused_as_on_the_dict(d, call):
    """That error is an `EncodingError`, which says what to use instead."""
    for view, key in product([d, d.sub("a/")], [[1], ("a", [1])]):
        for run in (partial(call, view), partial(view.transact, call)):
            with pytest.raises(EncodingError):
                run(key)


def test_delete_may_depend_on_a_revision(d):
    """A value that the transaction has written itself is at no earlier revision."""
    revision = d.set_many({"a": 1, "b": 1})
    with d.transaction() as t:
        t["b"] = 2
        assert not t.delete("a", revision=revision + 1) and not t.delete("b", revision=revision)
        assert t.delete("a", revision=revision)
    assert d == {"b": 2}


@pytest.mark.parametrize(
    ("read", "write"),
    [
        (lambda t: t.add("b/k", 2), "set"),
        (lambda t: t.delete("b/k"), "set"),
        (lambda t: t.get_many(["b/k", "b/absent"]), "set"),
        (lambda t: t.expire("b/k", 60), "set"),
        (lambda t: t.transform("b/k", abs), "set"),
        (lambda t: t.ttl("b/k"), "expire"),
    ],
)
def test_what_a_call_has_read_is_checked(d, read, write):
    """So the transaction conflicts with a concurrent write to that key, or to its ttl."""
    d["b/k"] = 1
    with pytest.raises(TransactionConflict), d.transaction() as t:
        read(t)
        t["other"] = 1
        write_concurrently(getattr(d, write), "b/k", 60)


def test_expire_keeps_a_lease_or_refuses(d):
    """Without a full copy, a process doesn't know which lease a stored key has. It never drops that lease."""
    with d.lease(600) as lease:
        d.set_many({"stored": 1, "detached": 1}, lease=lease)
        with d.transaction() as t:
            t.add("new", 1, lease=lease)
            assert 300 < t.ttl("new") <= 601
            assert t.expire("new", 60) and round(t.ttl("new")) == 60 and t.expire("detached", None)
            if copy_of(d).prefixes is None:
                assert t.expire("stored", 3600) and t.ttl("stored") <= 601
            else:
                with pytest.raises(ReplidictError, match="attached to a lease"):
                    t.expire("stored", 3600)
    assert d == {"detached": 1}


def add_a_note(t):
    with t.edit("order") as order:
        order["note"] = "window"


@pytest.mark.parametrize("changes_first", [True, False])
@pytest.mark.parametrize("write", [add_a_note, lambda t: t.transform("order", dict), lambda t: t.expire("order", 60)])
def test_a_write_that_builds_on_the_stored_value_hides_no_lost_change(d, write, changes_first):
    """It writes the key, but not the copy that the body has changed."""
    d["order"] = {"paid": False}
    with pytest.raises(LostChangeWarning), d.transaction() as t:
        order = t["order"]
        order["paid"] = changes_first
        write(t)
        order["paid"] = True


@pytest.mark.parametrize(
    "store",
    [
        lambda copy, stored: copy,
        lambda copy, stored: {**stored, "seats": copy["seats"], "note": "window"},
        lambda copy, stored: {"seats": [*copy["seats"]]},
    ],
)
def test_an_edit_may_store_a_changed_copy(d, store):
    """It may store the copy, the changed part, or an equal value. A copy that is only outdated is no error either."""
    d["order"] = {"seats": []}
    with d.transaction() as t:
        before, order = t["order"], t["order"]
        order["seats"].append("7A")
        t.transform("order", partial(store, order))
    assert before["seats"] == [] and d["order"]["seats"] == ["7A"]


@pytest.mark.parametrize(
    ("body", "result"),
    [
        pytest.param(lambda t, keys: [*t.get_many(["b/absent", *keys]).values()], [*range(10)], id="get_many"),
        pytest.param(lambda t, keys: t.delete_many(["b/absent", *keys]), 10, id="delete_many"),
        pytest.param(
            lambda t, keys: [t.pop(key) for key, _ in t.scan("b/", limit=10)], [*range(10)], id="scanned keys"
        ),
        pytest.param(lambda t, keys: t.update((f"{key}/new", 0) for key in keys) or len(t) >= 20, True, id="len"),
    ],
)
@in_a_loop
async def test_keys_that_are_known_together_need_no_query_each(d, body, result):
    """A coroutine's function runs again for each answer that it needs. `len` needs one more, for the count."""
    pairs = {f"b/{number}": number for number in range(10)}
    await d.aio.update(pairs)
    runs = []
    assert await d.aio.transact(lambda t: runs.append(t) or body(t, pairs)) == result
    assert len(runs) <= 3


@pytest.mark.parametrize("call", ["get_many", "delete_many"])
@in_a_loop
async def test_a_transaction_that_has_ended_fetches_no_keys(d, call):
    """Without a copy, the query would raise the `BaseException` that aborts a coroutine's function."""
    t = await d.aio.transact(lambda t: t)
    with pytest.raises(ReplidictError, match="has ended"):
        getattr(t, call)(["b/k"])


def test_a_scanned_key_that_is_read_again_is_checked(d):
    """The read has the value of the scan, and the conflict names the key."""
    d["b/k"] = 1
    with pytest.raises(TransactionConflict) as raised, d.transaction() as t:
        assert t.scan("b/") == [("b/k", 1)]
        assert t.pop("b/k") == 1
        write_concurrently(d.set, "b/k", 2)
    assert raised.value.keys == ("b/k",) and d["b/k"] == 2


# -- counters ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ttl", [None, 60])
@pytest.mark.parametrize("kind", [None, int, float, Decimal, Annotated[int, Meta(ge=0)]])
def test_a_shared_counter_causes_no_conflict(d, kind, ttl):
    """That holds for every type, and beside a scan of other keys. Only the increment that creates a key gives a ttl."""
    counters = d.sub("b/", type=kind)
    with d.transaction() as t:
        assert t.sub(counters).increment("shared", 2, ttl=ttl, returning=False) is None
        t.sub(counters).increment("shared", 3, returning=False)
        t.sub(counters).increment("new", default=1, ttl=ttl, returning=False)
        assert not t.scan("a/")
        write_concurrently(counters.increment, "shared", 10)
    assert counters == {"shared": 15, "new": 2}
    assert counters.ttl("shared") is None and (counters.ttl("new") is None) == (ttl is None)


@pytest.mark.parametrize("read", [lambda t: t["n"], lambda t: t.scan()[0][1], lambda t: sum(t.values())])
def test_a_later_read_includes_the_increments_and_is_checked(d, read):
    """The body may act on that number, so it must not have changed."""
    d["b/n"] = 10
    with pytest.raises(TransactionConflict), d.sub("b/").transaction() as t:
        t.increment("n", 2, returning=False)
        assert read(t) == 12
        write_concurrently(d.increment, "b/n")
    assert d["b/n"] == 11


def test_an_increment_that_fails_at_the_commit_writes_nothing(d):
    """Only then is it known that the value is no number, or that the sum doesn't fit the view's type."""
    d.update({"b/text": "many", "b/stock": 0})
    for key, kind, error in [("text", None, TypeError), ("stock", Annotated[int, Meta(ge=0)], EncodingError)]:
        with pytest.raises(error, match=f"b/{key}"), d.transaction() as t:
            t["order"] = 1
            t.sub("b/", type=kind).increment(key, -1, returning=False)
    assert d == {"b/text": "many", "b/stock": 0}


@pytest.mark.parametrize("has_codec", [True, False], ids=["custom codec", "ttl"])
def test_a_sum_that_the_commit_computes_is_checked_against_the_type(tmp_path, has_codec):
    """That also holds for the type int, whose other sums the nodes compute."""
    with ReplicatedDict(tmp_path, options=QUICK, **({"codec": Pickled()} if has_codec else {})) as d:
        d["b/n"] = 1.5
        with pytest.raises(DecodingError, match="b/n"), d.transaction() as t:
            t.sub("b/", type=int).increment("n", ttl=None if has_codec else 60, returning=False)
        assert d["b/n"] == 1.5


def test_a_counter_of_a_custom_codec_causes_no_conflict(tmp_path):
    """The state machine can't add such numbers, so the commit does."""
    with ReplicatedDict(tmp_path, codec=Pickled(), options=QUICK) as d:
        with d.transaction() as t:
            t.increment("n", 2, returning=False)
            write_concurrently(d.increment, "n", 10)
        assert d["n"] == 12
