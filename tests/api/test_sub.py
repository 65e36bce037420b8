"""`sub`: the keys under a prefix as a dict."""

import asyncio
import warnings
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict import EncodingError, ReplicatedDict, ReplidictError, SubDict, TransactionConflict
from tests.api.transaction_model import CALLS, Model, outcome
from tests.support.clusters import Dict
from tests.support.concurrency import write_concurrently


@pytest.fixture(scope="module")
def whole(dict_of_module: Dict) -> Dict:
    return dict_of_module


@pytest.fixture
def d(whole: Dict) -> Dict:
    """A dict that also has keys outside the prefix "u/"."""
    whole.clear()
    whole.update({"u": 0, "u0": 0, 5: 0, ("u/", 1): 0})
    return whole


KEYS = st.sampled_from(["a", "b", "c/d", "", "\U0010ffff"])


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@settings(max_examples=100)
@given(calls=st.lists(st.tuples(st.sampled_from(sorted(CALLS)), KEYS, st.integers(0, 9)), max_size=12))
def test_it_behaves_as_a_dict(whole: Dict, calls: list[tuple[str, str, int]]) -> None:
    """For random calls, a sub-dict gives the same results, errors and order as a `dict`, and never changes keys outside
    its prefix."""
    whole.clear()
    others = {"u": 0, "u0": 0, 5: 0}
    whole.update(others)
    under = whole.sub("u/")
    model = Model()
    for call in calls:
        assert outcome(under, *call) == outcome(model, *call), call
        assert list(under.items()) == list(model.items())
    assert whole.snapshot() == others | {f"u/{key}": value for key, value in model.items()}


def test_all_other_methods_take_and_return_short_keys(tmp_path: Path) -> None:
    """The methods of a sub-dict that `dict` lacks also take and return keys without the prefix."""
    with ReplicatedDict[Any, Any](tmp_path / "n", timeout=60) as d:
        users = d.sub("u/")
        assert users.add("a", 1) and not users.add("a", 2)
        assert users.compare_and_set("a", 1, 2)
        found = users.versioned("a")
        assert found is not None and users.replace("a", 3, revision=found.revision)
        assert users.increment("a", 4) == d["u/a"] == 7
        assert users.increment("n", ttl=60) == 1 and 0 < (d.ttl("u/n") or 0) <= 61
        assert users.expire("a", 60) and 0 < (users.ttl("a") or 0) <= 61
        users.set_many({"x/1": 1, "x/2": 2, "y": 3}, ttl=60)
        assert users.scan("x/", limit=1) == [("x/1", 1)]
        assert users.scan(after="x/1") == [("x/2", 2), ("y", 3)]
        assert users.sub("x/").snapshot() == {"1": 1, "2": 2}
        assert users.delete_many(["y", "z"]) == 1
        assert users.submit("z", 9).result(60) == d.revision
        assert asyncio.run(users.aio.get("z", linearizable=True)) == 9
        assert asyncio.run(d.aio.sub("u/").increment("z")) == 10


def test_a_watch_of_it_sees_its_keys_only(d: Dict) -> None:
    """A watch on a sub-dict gets only events for keys under the prefix, and shows them without the prefix, also in its
    snapshot."""
    users = d.sub("u/")
    users["a"] = 1
    with users.watch(snapshot=True) as changes, users.watch("b") as of_one, users.watch(prefix="b") as of_some:
        d["other"] = 1
        users["b"] = 2
        assert [[(event.key, event.value) for event in next(changes).events] for _ in "12"] == [
            [("a", 1)],
            [("b", 2)],
        ]
        for watch in (of_one, of_some):
            assert next(watch).events[0].key == "b"


def test_a_transaction_of_it_has_short_keys(d: Dict) -> None:
    """A transaction of a sub-dict uses keys without the prefix, and conflicts if others change them."""
    users = d.sub("u/")
    users.update(a=1, b=2)
    with users.transaction() as t:
        assert (dict(t), len(t), "u" in t) == ({"a": 1, "b": 2}, 2, False)
        t["c"] = t.pop("a") + t.increment("b")
        assert (list(t), len(t), t.scan("c")) == (["b", "c"], 2, [("c", 4)])
    assert users.snapshot() == {"b": 3, "c": 4}
    with pytest.raises(TransactionConflict) as refused, users.transaction() as t:
        t["c"] += 1
        write_concurrently(d.set, "u/c", 9)
    assert refused.value.keys == ("u/c",)
    users.transact(lambda t: t.set("b", t["b"] + 1))
    assert d["u/b"] == 4


def test_misuse_is_refused(d: Dict) -> None:
    """A sub-dict refuses keys that are not str, an empty prefix, and being closed."""
    users: Any = d.sub("u/")
    with pytest.raises(TypeError, match="5 can't be a key under 'u/'"):
        users[5] = 1
    with pytest.raises(ValueError, match="prefix=''"):
        d.sub("")
    with pytest.raises(ReplidictError, match="close the dict"), users:
        pass
    assert d["u"] == 0


def test_a_backup_is_of_the_whole_dict(d: Dict, tmp_path: Path) -> None:
    """A sub-dict refuses to make a backup, because the file would also contain all other keys."""
    with pytest.raises(ReplidictError, match="a backup contains the whole dict: call backup"):
        d.sub("u/").backup(tmp_path / "b")
    assert not (tmp_path / "b").exists()


def test_a_key_of_the_wrong_type_warns_once(d):
    """Looking up a key that is not a string in a sub-dict gives a warning at the caller's line, because it would
    otherwise look like a missing key. Each sub-dict warns only once."""
    lookups = [SubDict.get, SubDict.__contains__, SubDict.versioned, SubDict.delete]
    for number, lookup in enumerate([*lookups, lambda view, key: view.transact(lambda t: t.get(key))]):
        with pytest.warns(UserWarning, match=r"so the UUID .* is never found: convert it") as caught:
            assert not lookup(d.sub(f"users {number}/"), UUID(int=1))
        assert [each.filename for each in caught] == [__file__]
        assert not lookup(d.sub(f"users {number}/"), UUID(int=2))


def test_a_key_that_can_not_be_there_is_absent(d):
    """On a sub-dict, calls that add no key treat a key that is not a string as absent. An unhashable key is still an
    error."""
    users = d.sub("u/")
    assert type(users) is SubDict
    with pytest.warns(UserWarning, match="all keys under 'u/' are str, so the int 5 is never found"):
        assert users.pop(5, "default") == "default"
    assert 5 not in users and users.get(5) is None
    with pytest.raises(KeyError):
        del users[5]
    assert not users.delete(5) and not users.delete_many([5]) and not users.expire(5, 60)
    assert not users.compare_and_set(5, 0, 1) and not users.replace(5, 1, revision=d.revision)
    assert users.transact(lambda t: (5 in t, t.pop(5, None))) == (False, None)
    with pytest.raises(EncodingError):
        users.delete([])
    assert d[5] == 0


@pytest.mark.parametrize(
    "call",
    [
        lambda d: d.scan("a*"),
        lambda d: d.watch("a*").close(),
        lambda d: d.watch(prefix="a*").close(),
        lambda d: asyncio.run(open_and_close_watch(d.aio, "a*")),
    ],
    ids=["scan", "watch", "watch a prefix", "aio"],
)
@pytest.mark.needs_copy("aio.watch can't ask the node for the key")
def test_warnings_about_patterns_look_at_the_own_keys(d, call):
    """On a sub-dict, `scan` and `watch` warn about an argument such as "a*" only if the sub-dict has no such key. A key
    of that name outside the sub-dict doesn't count."""
    users = d.sub("u/")
    d["a*"] = 1
    with pytest.warns(UserWarning, match="pattern|only that key"):
        call(users)
    del d["a*"]
    users["a*"] = 1
    with warnings.catch_warnings(action="error"):
        call(users)


async def open_and_close_watch(a, key):
    a.watch(key).close()
