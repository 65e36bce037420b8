"""A transaction has the calls of the dict, with the same results: `edit`, `add`, `expire` and so on."""

from contextlib import suppress
from dataclasses import dataclass

import pytest

from replidict import LostChangeWarning, ReplidictError
from tests.support.clusters import emptied

every_writeback = pytest.mark.parametrize("writeback", [None, False, True])


@dataclass
class Account:
    balance: int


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
