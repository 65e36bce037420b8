"""`ReplicatedDict` behaves like `dict`, with the same results, exceptions and order, and its writes are atomic."""

import asyncio
import copy
import datetime as dt
import inspect
import math
import operator
import pickle
from collections.abc import Callable, Iterator
from decimal import Decimal
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replidict import (
    ClosedError,
    DiskFull,
    EncodingError,
    LeaseLost,
    LockLost,
    NotCommitted,
    Options,
    OutcomeUnknown,
    ReplicatedDict,
    ReplidictError,
    StorageError,
)
from replidict.calls.keyspace import Keyspace
from replidict.calls.operations import PLAIN, Operations
from replidict.calls.value_codec import ValueCodec
from replidict.fsm import commands as cmd
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC, Codec, encode_key
from tests.support.clusters import QUICK, Dict, wait_until
from tests.support.concurrency import in_threads
from tests.support.internals import copy_of


@pytest.fixture
def d(any_dict: Dict) -> Dict:
    return any_dict


def exact(value: Any) -> Any:
    """Convert `value` so that only values with the same types at every level are equal."""
    if isinstance(value, list | tuple):
        return type(value).__name__, [exact(each) for each in value]
    if isinstance(value, set | frozenset):
        return type(value).__name__, sorted(repr(exact(each)) for each in value)
    if isinstance(value, dict):
        return "dict", [(exact(key), exact(each)) for key, each in value.items()]
    return type(value).__name__, repr(value)


# -- against dict ---------------------------------------------------------------------------------------------------

_keys = st.sampled_from(
    [1, True, 1.0, Decimal(1), 0, False, -0.0, None, "", "a", "b", b"a", (), (1, "a"), (True, "a"), frozenset({1}),
     frozenset({True}), "é\ud800", 2**70, dt.date(2024, 2, 29), UUID(int=7)]
)  # fmt: skip
_unhashable: st.SearchStrategy[Any] = st.sampled_from([[], {}, set(), (1, [2]), bytearray(b"a")])
_any_keys = st.one_of(_keys, _keys, _keys, _keys, _keys, _unhashable)
_scalars = st.one_of(
    st.none(), st.booleans(), st.integers(), st.floats(allow_nan=False), st.text(max_size=5), st.binary(max_size=5),
    st.decimals(allow_nan=False), st.dates(), st.uuids(), st.timedeltas(),
)  # fmt: skip
_values = st.one_of(
    st.integers(0, 3),
    st.recursive(
        _scalars,
        lambda inner: st.one_of(
            st.lists(inner, max_size=3),
            st.tuples(inner, inner),
            st.dictionaries(_keys, inner, max_size=3),
            st.frozensets(_scalars, max_size=3),
            st.sets(_scalars, max_size=3),
        ),
        max_leaves=6,
    ),
)
_pairs = st.lists(st.tuples(_keys, _values), max_size=5)
_dicts = st.dictionaries(_keys, _values, max_size=4)
_named = st.dictionaries(st.sampled_from(["a", "b", "self", "other"]), _values)


def _call(call: Callable[..., Any], *arguments: st.SearchStrategy[Any]) -> st.SearchStrategy[tuple[Any, ...]]:
    """A call that both a `ReplicatedDict` and a `Model` support, with its arguments."""
    return st.tuples(st.just(call), *arguments)


_calls = st.one_of(
    _call(operator.setitem, _any_keys, _values),
    _call(operator.setitem, _keys, _values),
    _call(operator.delitem, _any_keys),
    _call(operator.getitem, _any_keys),
    _call(operator.contains, _any_keys),
    _call(lambda m, key, value: m.add(key, value), _any_keys, _values),
    _call(lambda m, key, expected, value: m.compare_and_set(key, expected, value), _keys, _values, _values),
    _call(lambda m, key: (hash(key), m.pop(key)), _any_keys),  # an empty dict doesn't hash the key
    _call(lambda m, key, default: (hash(key), m.pop(key, default)), _any_keys, _values),
    _call(lambda m: m.popitem()),
    _call(lambda m, key: m.setdefault(key), _any_keys),
    _call(lambda m, key, default: m.setdefault(key, default), _any_keys, _values),
    _call(lambda m, other: m.update(other), _pairs | _dicts),
    _call(lambda m, names: m.update({"a": 0}, **names), _named),
    _call(lambda m, pairs: m.__ior__(pairs) is m, _pairs),
    _call(lambda m, other: [m | other, other | m], _dicts),
    _call(lambda m: m.clear()),
    _call(lambda m, key, default: [m.get(key), m.get(key, default)], _any_keys, _values),
    _call(lambda m, key: key in m.keys(), _any_keys),  # noqa: SIM118 -- the view is what is tested
    _call(lambda m, value: value in m.values(), _values),
    _call(lambda m, key, value: (key, value) in m.items(), _any_keys, _values),
)


class Model(dict[Any, Any]):
    """A dict with some methods that only `ReplicatedDict` has."""

    def add(self, key: Any, value: Any) -> bool:
        absent = key not in self
        self.setdefault(key, value)
        return absent

    def compare_and_set(self, key: Any, expected: Any, value: Any) -> bool:
        if key not in self or self[key] != expected:
            return False
        self[key] = value
        return True


def outcome(mapping: Any, call: Callable[..., Any], *arguments: Any) -> Any:
    """What the call returned or raised. The messages of a `TypeError` may differ."""
    try:
        return "returned", exact(call(mapping, *arguments))
    except KeyError as error:
        return "raised", "KeyError", exact(error.args)
    except TypeError:
        return "raised", "TypeError"


def assert_same(d: Dict, model: dict[Any, Any]) -> None:
    """Compare everything that can be read from a dict."""
    assert exact(list(d.items())) == exact(list(model.items()))
    assert exact(list(d)) == exact(list(model)) == exact(list(d.keys())) == exact(list(reversed(d.keys()))[::-1])
    assert exact(list(d.values())) == exact(list(model.values()))
    assert exact(list(reversed(d))) == exact(list(reversed(model)))
    assert exact(list(reversed(d.items()))) == exact(list(reversed(model.items())))
    assert exact(list(reversed(d.values()))) == exact(list(reversed(model.values())))
    assert exact(d.snapshot()) == exact(d.copy()) == exact(copy.copy(d)) == exact(dict(d)) == exact(model)
    assert {type(d.copy()), type(copy.copy(d)), type(d.snapshot())} == {dict}
    assert len(d) == len(d.keys()) == len(d.items()) == len(d.values()) == len(model)
    assert bool(d) is bool(model)
    assert d == model and model == d and (d != model) is False
    no_mapping: Any = list(model.items())
    assert d != {**model, "one more": 1} and d != no_mapping


def test_like_dict(tmp_path: Path) -> None:
    """After any calls, results, exceptions and content are those of `dict`, also after reopening
    (guarantees: Atomic, Type-preserving, Identical everywhere)."""
    # The list lets `check` replace the dict, which it reopens after each example.
    current_dict = [ReplicatedDict[Any, Any](tmp_path / "d", options=QUICK)]

    @settings(max_examples=120)
    @given(st.lists(_calls, max_size=25))
    def check(calls: list[tuple[Any, ...]]) -> None:
        d = current_dict[0]
        d.clear()
        model = Model()
        for call in calls:
            assert outcome(d, *call) == outcome(model, *call), call
        assert_same(d, model)
        revision = d.revision
        d.close()
        d = ReplicatedDict[Any, Any](tmp_path / "d", options=QUICK)
        current_dict[0] = d
        assert d.revision == revision
        assert_same(d, model)

    try:
        check()
    finally:
        current_dict[0].close()


def test_or_with_what_is_no_mapping(d: Dict) -> None:
    """`|` needs a mapping on both sides, as with `dict`."""
    non_mappings: list[Any] = [[("b", 2)], 5, None]
    for wrong in non_mappings:
        with pytest.raises(TypeError):
            d | wrong
        with pytest.raises(TypeError):
            wrong | d


def test_update_with_what_is_no_mapping(d: Dict) -> None:
    """`update` refuses what `dict.update` refuses, with the same exceptions, and changes nothing."""
    wrongs: list[Any] = [5, None, [5], [(1, 2, 3)], [(1,)]]
    for wrong in wrongs:
        with pytest.raises((TypeError, ValueError)) as expected:
            {}.update(wrong)
        with pytest.raises(expected.type):
            d.update(wrong)
    assert d.revision == 0


def test_update_takes_what_has_keys(d: Dict) -> None:
    """`update` accepts anything with `keys()`, pairs, keyword arguments, another replicated dict, or nothing."""

    class Keyed:
        def keys(self) -> list[str]:
            return ["x", "y"]

        def __getitem__(self, key: str) -> str:
            return key * 2

    d.update(Keyed())
    d.update(iter([("p", 1)]), self=2, other=3)
    d.update()
    d.update(d)
    assert list(d.items()) == [("x", "xx"), ("y", "yy"), ("p", 1), ("self", 2), ("other", 3)]


@pytest.mark.parametrize("name", ["ttl", "lease", "keep_ttl", "fence", "timeout"])
def test_update_refuses_an_option_beside_its_items(d: Dict, name: str) -> None:
    """`update(items, ttl=60)` stores nothing, and says how to write the option and how to write the key. The same is
    true for the other options of `set`, and for every kind of mapping. Keywords alone are keys, as in a `dict`."""
    named: Any = {name: 60}
    updates: list[Callable[..., object]] = [
        d.update,
        d.sub("a/").update,
        d.with_consistency(linearizable=True).update,
        lambda *items, **keywords: asyncio.run(d.aio.update(*items, **keywords)),
        lambda *items, **keywords: d.transact(lambda t: t.update(*items, **keywords)),
    ]
    for update in updates:
        d.clear()
        for items in ({"a": 1}, {}):
            with pytest.raises(TypeError, match=rf"write set.*, {name}=.* write update\(\{{\*\*items, '{name}': "):
                update(items, **named)
        assert not d
        update(**named)
        assert list(d.values()) == [60]


def test_set_many_has_the_options_of_set(d: Dict) -> None:
    """`set_many` stores all items in one revision, and has the options `ttl`, `lease` and `fence` of `set`."""
    assert d.set_many({"a": 1, "b": 2}) == d.revision == 1
    assert d.set_many([("b", 3), ("c", 4)], ttl=1000) == d.revision == 2
    assert d.snapshot() == {"a": 1, "b": 3, "c": 4}
    assert [d.ttl(key) is not None for key in "abc"] == [False, True, True]
    with d.lease() as lease:
        d.set_many({"x": 1, "y": 2}, lease=lease)
        assert {"x", "y"} <= d.keys()
    assert not {"x", "y"} & d.keys()
    with pytest.raises(LeaseLost):
        d.set_many({"x": 1}, lease=lease)
    with d.lock("l") as held:
        assert d.set_many({"x": 1}, fence=held) == d.revision
    for pairs in ({"x": 2}, {}):
        with pytest.raises(LockLost):
            d.set_many(pairs, fence=held)
    assert d["x"] == 1
    before = d.revision
    assert d.set_many({}) == d.revision == before
    for wrong in ({"ttl": 0}, {"lease": 5}, {"fence": 5}, {"timeout": -1}):
        with pytest.raises(ValueError, match=next(iter(wrong))):
            d.set_many({"x": 2}, **wrong)  # type: ignore[arg-type]


def test_an_unknown_option_is_refused(d: Dict) -> None:
    """`expire=`, `ex=` and the like raise `TypeError`. Errors name the public class, not an internal one."""
    wrong: Any = {"expire": 5}
    extra: Any = [5]
    calls: list[Callable[[], object]] = [
        lambda: d.set("a", 1, **wrong),
        lambda: d.add("a", 1, **wrong),
        lambda: d.submit("a", 1, **wrong),
        lambda: d.replace("a", 1, revision=1, **wrong),
        lambda: d.compare_and_set("a", 1, 2, **wrong),
        lambda: d.set_many({"a": 1}, **wrong),
        lambda: d.transact(lambda t: t.set("a", 1, **wrong)),
        lambda: asyncio.run(d.aio.set("a", 1, **wrong)),
    ]
    for call in calls:
        with pytest.raises(TypeError, match=r"unexpected keyword argument 'expire'"):
            call()

    # The errors name the public classes.
    with pytest.raises(TypeError, match=r"^ReplicatedDict\.set\(\)"):
        d.set("a", 1, *extra)
    with pytest.raises(TypeError, match=r"^AsyncDict\.delete\(\)"):
        asyncio.run(d.aio.delete("a", **wrong))
    assert d == {}
    # The parameter that catches unknown options is hidden from the signature.
    assert "unknown" not in inspect.signature(d.set).parameters


def test_delete_many(d: Dict) -> None:
    """`delete_many` removes all keys in one revision, and returns how many of them existed. Invalid arguments remove
    nothing. The method also works in a transaction."""
    d.update({"a": 1, "b": 2, 3: 3, "d": 4})
    assert d.delete_many(["a", "a", 3, 3.0, "missing", object()]) == 2
    assert (d.revision, d.snapshot()) == (2, {"b": 2, "d": 4})
    assert d.delete_many(["a", "missing"]) == d.delete_many([]) == 0
    with pytest.raises(TypeError, match=r"\['bd'\]"):  # not the keys "b" and "d"
        d.delete_many("bd")
    with pytest.raises(EncodingError):
        d.delete_many(["b", []])
    assert (d.revision, len(d)) == (2, 2)
    with d.transaction() as t:
        t["c"] = 5
        assert t.delete_many(["b", "c", "missing"]) == 2
        t.set_many({"e": 6}, ttl=1000)
    assert d == {"d": 4, "e": 6} and d.ttl("e") is not None


def test_delete_many_refuses_pairs(d: Dict) -> None:
    """`delete_many` refuses the (key, value) pairs that `scan` and `items` return, instead of ignoring them as absent
    keys. It does so even if one of the values has changed since."""
    d.update({"p/1": 1, "p/2": "two"})
    outdated = d.scan("p/")
    d["p/1"] = 2
    calls: list[Callable[[], object]] = [
        lambda: d.delete_many(outdated),
        lambda: d.delete_many(d.items()),
        lambda: d.delete_many(iter(d.snapshot().items())),
        lambda: asyncio.run(d.aio.delete_many(d.scan("p/"))),
        lambda: d.transact(lambda t: t.delete_many(t.scan("p/"))),
        lambda: d.transact(lambda t: t.delete_many(t.items())),
    ]
    for call in calls:
        with pytest.raises(TypeError, match=r"is a key with its value.*\[key for key, _ in pairs\]"):
            call()
    assert d == {"p/1": 2, "p/2": "two"}


REMOVALS: dict[str, Callable[[Any, Any], object]] = {
    "delete": lambda d, key: d.delete(key),
    "del": operator.delitem,
    "pop": lambda d, key: d.pop(key, None),
    "expire": lambda d, key: d.expire(key, 60),
    "coroutine": lambda d, key: asyncio.run(d.aio.delete(key)),
    "del in a transaction": lambda d, key: d.transact(operator.delitem, key),
    "pop in a transaction": lambda d, key: d.transact(lambda t: t.pop(key, None)),
}


def test_a_scanned_pair_is_no_key(any_dict: Dict) -> None:
    """`for key in d.scan(): d.delete(key)` raises `TypeError`, and so does every other way to remove one key."""
    any_dict.update({"a/1": "ann", "b/1": "bob"})
    for view in (any_dict, any_dict.sub("a/"), any_dict.sub("b/")):
        for remove in REMOVALS.values():
            for pair in view.scan():
                with pytest.raises(TypeError, match=r"is a key with its value.*`for key, _ in pairs:`"):
                    remove(view, pair)
    assert any_dict == {"a/1": "ann", "b/1": "bob"}


def test_a_key_that_looks_like_a_pair_can_be_removed(d: Dict) -> None:
    """A tuple that is a key is removed, even if it also equals a (key, value) pair of the dict."""
    for name, remove in REMOVALS.items():
        d.update({"a": 1, ("a", 1): 0})
        assert not d.delete(("a", 1), revision=d.revision + 1) and not d.delete(("a", 2))
        remove(d, ("a", 1))
        assert d.ttl(("a", 1)) if name == "expire" else d == {"a": 1}


def test_delete_many_removes_keys_that_look_like_pairs(d: Dict) -> None:
    """`delete_many` removes a tuple that is a key, even if the tuple also equals a (key, value) pair of the dict.
    Absent tuples that are not such pairs are ignored."""
    for delete in (d.delete_many, lambda keys: d.transact(lambda t: t.delete_many(keys))):
        d.update({"a": 1, ("a", 1): 0})
        assert delete([("a", 2), ("a", object()), ("b", 1), ("a", 1, 2)]) == 0
        assert delete([("a", 1)]) == 1 and d == {"a": 1}


@pytest.mark.slow
def test_delete_many_counts_what_it_removes(d: Dict) -> None:
    """If several calls remove the same keys while another thread stores them, each removal is counted once."""
    removed: list[int] = []
    stored = 0

    def remove() -> None:
        removed.extend(d.delete_many(range(20)) for _ in range(15))

    def store() -> None:
        nonlocal stored
        stored = sum(d.add(key, 0) for _ in range(10) for key in range(20))

    in_threads(store, remove, remove)
    assert sum(removed) + len(d) == stored


def test_large_results_are_not_kept(d: Dict) -> None:
    """The large result of a `pop` or `setdefault` is soon dropped from the session table, even if no other write
    follows."""
    sessions = copy_of(d).machine.sessions
    large = b"v" * 70_000
    assert d.setdefault("a", large) == d.pop("a") == large
    wait_until(lambda: len(repr(sessions)) < len(large), "they are deleted")


def test_large_results_are_not_kept_after_closing(tmp_path: Path) -> None:
    """The large result of a `pop` is dropped from the session table even if the dict is closed right after the call."""
    large = b"v" * 70_000
    with ReplicatedDict[str, bytes](tmp_path / "d", options=QUICK) as d:
        d["a"] = large
        assert d.pop("a") == large
    with ReplicatedDict[str, bytes](tmp_path / "d", options=QUICK) as d:
        assert len(repr(copy_of(d).machine.sessions)) < len(large)


def test_many_keys_go_in_order(tmp_path: Path) -> None:
    """A write of many keys that exceeds `max_command_bytes` is split into several commands, which are applied in order.
    A smaller write is one command (guarantee: Atomic)."""
    options = Options(durability="process", max_command_bytes=1000)
    with ReplicatedDict[Any, Any](tmp_path / "d", options=options) as d:
        # Ten of these entries fit into a command, and each command makes one revision.
        d.update((number, b"v" * 97) for number in range(9))
        assert d.revision == 1
        d.update((number, b"v" * 97) for number in range(100, 125))
        found = [d.versioned(key) for key in d]
        revisions = [each.revision for each in found if each]
        assert list(d) == [*range(9), *range(100, 125)]
        assert revisions == sorted(revisions)
        assert [revisions.count(each) for each in (1, 2, 3, 4)] == [9, 10, 10, 5]

        # A single value may exceed the limit.
        d["large"] = b"v" * 5000
        d.update({"larger": b"v" * 6000, "small": 1})
        assert (len(d["large"]), len(d["larger"]), d["small"]) == (5000, 6000, 1)

        # `set_many` and `delete_many` are split, too.
        d.clear()
        before = d.revision
        assert d.set_many(dict.fromkeys(range(25), b"v" * 67), ttl=1000) == d.revision == before + 3
        assert d.delete_many(d) == 25 and d.revision == before + 4
        d.update(dict.fromkeys(range(100)))
        assert d.delete_many(range(200)) == 100 and d.revision == before + 9


def test_what_belongs_to_a_node_cannot_be_copied(d: Dict) -> None:
    """A running node can't be pickled or deep-copied. Its locks, leases, watches and so on can't be copied in any way.
    The error says what to do instead."""
    copiers: list[Callable[[Any], object]] = [copy.deepcopy, pickle.dumps, copy.copy]
    for copier in copiers[:2]:
        with pytest.raises(TypeError, match=r"running node.*snapshot\(\)"):
            copier({"d": d})

    async def coroutines() -> list[Any]:
        async with d.aio.watch() as watch, d.aio.lease() as lease:
            return [watch, lease, d.aio.lock("m")]

    with d.lock("l") as held, d.lease() as lease, d.watch() as watch, d.transaction() as t:
        leadership = d.run_as_leader("x", lambda held: held.lost.wait())
        objects = [d.lock("l"), d.semaphore("s", 2), held, lease, watch, t, leadership, d.aio]
        for each in [*objects, *asyncio.run(coroutines())]:
            for copier in copiers:
                with pytest.raises(TypeError, match=f"this {type(each).__name__} belongs to .*: .*"):
                    copier(each)
        leadership.stop()


@pytest.mark.needs_copy("repr never asks the node")
def test_repr_shows_the_content(d: Dict) -> None:
    """`repr` shows the content, as with `dict`, and so do the views."""
    d.update({"a": 1, "b": [1, 2]})
    assert "2 keys: {'a': 1, 'b': [1, 2]}" in str(d)
    assert str(d.keys()) == "Keys(['a', 'b'])"
    assert str(d.values()) == "Values([1, [1, 2]])"
    assert str(d.items()) == "Items([('a', 1), ('b', [1, 2])])"


@pytest.mark.slow
@pytest.mark.needs_copy("str never asks the node")
def test_str_is_short(d: Dict) -> None:
    """`str` stays short, however many and large the values are, and works with ints of any size."""
    d.update({("k" * 1000, number): ["x" * 50_000, 10**5000, {"a": b"y" * 1000}] * 10 for number in range(20)})
    d[10**5000] = 10**5000
    for each in (d, d.keys(), d.values(), d.items()):
        assert 100 < len(str(each)) < 10_000 and "..." in str(each)
    assert "21 keys" in repr(d)


def test_notebooks_complete_keys(d: Dict) -> None:
    """IPython can complete keys after `d[`."""
    d.update({"a": 1, 2: 3})
    assert d._ipython_key_completions_() == ["a", 2]


def test_operators_have_docstrings() -> None:
    """`help` explains `[]`, `in`, `len` and `del`, too."""
    for name in ("getitem", "setitem", "delitem", "contains", "len", "iter", "reversed"):
        assert vars(ReplicatedDict)[f"__{name}__"].__doc__, name


def test_not_hashable(d: Dict) -> None:
    """Like a `dict`, a `ReplicatedDict` has no hash, because it is compared by its content."""
    with pytest.raises(TypeError, match="unhashable"):
        hash(d)


def test_views_show_what_is_there_now(d: Dict) -> None:
    """The views `keys()`, `values()` and `items()` show later changes, as with `dict`. Testing whether a non-pair is in
    `items()` returns false and raises nothing."""
    keys = d.keys()
    values = d.values()
    items = d.items()
    d["a"] = 1
    assert (list(keys), list(values), list(items)) == (["a"], [1], [("a", 1)])
    assert "a" in keys and 1 in values and ("a", 1) in items
    others: list[Any] = [5, None, "ab", "a", (), ("a",), ("a", 1, 2), ["a", 1]]
    assert not any(other in items for other in others)
    del d["a"]
    assert (len(keys), len(values), len(items)) == (0, 0, 0)


@pytest.fixture(scope="module")
def twins(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Dict, dict[int, int]]]:
    """A replicated dict and a dict with the same content."""
    model = {0: 0, 1: 2, 3: 1}
    with ReplicatedDict[Any, Any](tmp_path_factory.mktemp("views")) as d:
        d.update(model)
        yield d, model


@pytest.mark.slow
@given(st.sets(st.tuples(st.integers(0, 3), st.integers(0, 3)) | st.sampled_from([0, True, 2.0, 3]), max_size=6))
def test_views_are_sets(twins: tuple[Dict, dict[int, int]], other: set[Any]) -> None:
    """`keys()` has all operations of a set, and so has `items()` if the values are hashable, as with `dict`."""
    d, model = twins
    views: list[tuple[Any, Any]] = [(d.items(), model.items()), (d.keys(), model.keys())]
    for view, expected in views:
        assert (view & other, view | other) == (expected & other, expected | other)
        assert (view - other, view ^ other) == (expected - other, expected ^ other)
        assert (other & view, other | view, other - view) == (other & expected, other | expected, other - expected)
        assert [view <= other, view < other, view == other] == [expected <= other, expected < other, expected == other]
        assert [view >= other, view > other, view != other] == [expected >= other, expected > other, expected != other]
        assert view.isdisjoint(other) == expected.isdisjoint(other)


# -- faithful -------------------------------------------------------------------------------------------------------


def test_reads_return_fresh_copies(d: Dict) -> None:
    """Changing a value after it was read or written doesn't change the dict (guarantee: Type-preserving)."""
    value = {"list": [1], "set": {1}, "dict": {"a": [2]}}
    original = {"list": [1], "set": {1}, "dict": {"a": [2]}}
    d["v"] = value

    def mutate(each: Any) -> None:
        each["list"].append(9)
        each["set"].clear()
        each["dict"]["a"].append(9)

    found = d.versioned("v")
    assert found is not None
    for read in (
        value, d["v"], d.get("v"), d.snapshot()["v"], d.copy()["v"], next(iter(d.values())), next(iter(d.items()))[1],
        d.setdefault("v", None), found.value, d.get("v", linearizable=True), (d | {})["v"], copy.copy(d)["v"],
    ):  # fmt: skip
        mutate(read)
        assert exact(d["v"]) == exact(original)
    mutate(d.pop("v", None))
    fresh = d.setdefault("w", original)
    mutate(fresh)
    assert exact(d["w"]) == exact(original)


def test_what_cannot_be_kept_is_refused(d: Dict) -> None:
    """Every method that writes raises `EncodingError` for a value that can't be kept exactly, and changes nothing."""
    value = object()
    d["a"] = 1
    before = (d.revision, d.snapshot())
    writes: list[Callable[[], object]] = [
        lambda: d.set("b", value), lambda: d.__setitem__("a", value), lambda: d.setdefault("b", value),
        lambda: d.add("b", value), lambda: d.update({"b": 1, "c": value}), lambda: d.update(b=1, c=value),
        lambda: d.compare_and_set("a", 1, value), lambda: d.compare_and_set("a", value, 1),
        lambda: d.replace("a", value, revision=1), lambda: d.submit("b", value),
    ]  # fmt: skip
    for write in writes:
        with pytest.raises(EncodingError):
            write()
    assert (d.revision, d.snapshot()) == before


# -- methods that dict doesn't have ---------------------------------------------------------------------------------


def test_set_returns_the_revision(d: Dict) -> None:
    """Every write has its own revision, higher than the one before, which `versioned` and `revision` return."""
    assert d.revision == 0
    revisions = [d.set("a", 1), d.set("a", 1), d.set("b", 2)]
    assert revisions == sorted(set(revisions))
    assert d.revision == revisions[-1]
    assert d.versioned("a") == (1, revisions[1])
    found = d.versioned("b", linearizable=True)
    assert found is not None
    assert (found.value, found.revision) == (2, revisions[2])
    assert d.versioned("absent") is None


def test_replace_with_what_is_no_revision(d: Dict) -> None:
    """`replace` raises a `ValueError` that names the argument if `revision=` can't be a revision."""
    wrongs: list[Any] = [True, -1, 1.0, "1", None, 2**63]
    for revision in wrongs:
        with pytest.raises(ValueError, match="revision="):
            d.replace("a", 1, revision=revision)


def test_wrong_times(d: Dict) -> None:
    """An invalid `timeout=` or `max_staleness=` raises a `ValueError` that names the argument, and nothing is
    written."""
    calls: list[Callable[[Any], object]] = [
        lambda t: d.set("a", 1, timeout=t), lambda t: d.add("a", 1, timeout=t), lambda t: d.pop("a", timeout=t),
        lambda t: d.popitem(timeout=t), lambda t: d.setdefault("a", timeout=t), lambda t: d.clear(timeout=t),
        lambda t: d.barrier(timeout=t), lambda t: d.wait_ready(t), lambda t: d.replace("a", 1, revision=1, timeout=t),
        lambda t: d.compare_and_set("a", 1, 2, timeout=t), lambda t: d.get("a", timeout=t),
        lambda t: d.get("a", linearizable=True, timeout=t), lambda t: d.get("a", max_staleness=1000, timeout=t),
        lambda t: d.versioned("a", timeout=t), lambda t: d.versioned("a", linearizable=True, timeout=t),
    ]  # fmt: skip
    wrongs: list[Any] = [-1, math.nan, math.inf, "1", True]
    for wrong in wrongs:
        for call in calls:
            with pytest.raises(ValueError, match="timeout="):
                call(wrong)
        with pytest.raises(ValueError, match="max_staleness="):
            d.get("a", max_staleness=wrong)
    assert d.revision == 0


# -- limits ---------------------------------------------------------------------------------------------------------


def test_too_large(tmp_path: Path) -> None:
    """A key or value above its limit raises an `EncodingError` that names the limit, and nothing is changed."""
    options = Options(durability="process", max_key_bytes=50, max_value_bytes=100)
    with ReplicatedDict[Any, Any](tmp_path / "d", options=options) as d:
        d["k" * 48] = b"v" * 98
        before = (d.revision, d.snapshot())
        with pytest.raises(EncodingError, match="max_value_bytes=100"):
            d["a"] = b"v" * 100
        with pytest.raises(EncodingError, match="max_key_bytes=50"):
            d["k" * 50] = 1
        with pytest.raises(EncodingError, match="max_key_bytes=50"):
            d.pop("k" * 50, None)
        with pytest.raises(EncodingError, match="max_value_bytes=100"):
            d.update({"a": 1, "b": b"v" * 100, "c": 3})
        with pytest.raises(EncodingError, match="max_value_bytes=100"):
            d.compare_and_set("a", b"v" * 100, 1)
        assert (d.revision, d.snapshot()) == before


@pytest.mark.parametrize("others", [{}, {1: "a number"}])
def test_update_names_the_key(d: Dict, others: dict[Any, Any]) -> None:
    """If one value of an `update` can't be encoded or is too large, the error names its key, and nothing is changed.
    The same is true in a transaction."""
    for value in ([print], print, "x" * (5 << 20)):
        entries = {**others, "good": 1, "bad": value, "last": 2}
        with pytest.raises(EncodingError, match=r"^'bad': "):
            d.update(entries)
        with pytest.raises(EncodingError, match=r"^'bad': "):
            d.transact(lambda t, entries=entries: t.update(entries))
    assert not d


def test_operators_read_one_moment(d: Dict, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`|`, `|=` and `!=` read a replicated dict as one snapshot, not key by key as `dict(d)` does."""
    with ReplicatedDict[Any, Any](tmp_path / "other") as other:
        d["a"] = 1
        other["b"] = 2
        monkeypatch.setattr(ReplicatedDict, "__getitem__", lambda self, key: pytest.fail("it reads one key"))
        assert d | other == {"a": 1, "b": 2} and {"b": 3} | d == {"b": 3, "a": 1}
        d |= other
        assert d == {"a": 1, "b": 2} and d != other


SO_FAR = "the first 2 of the 3 entries of this call are stored"


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (NotCommitted("no leader"), f"{SO_FAR}, and the others are not"),
        (OutcomeUnknown("no answer"), f"{SO_FAR}, and some of the others may be"),
        (DiskFull("the disk is full"), f"the disk is full; {SO_FAR}"),
        (ClosedError("closed"), f"closed; {SO_FAR}"),
        (StorageError("the disk is full"), f"the disk is full; {SO_FAR}"),
    ],
    ids=["not committed", "unknown", "disk full", "closed", "disk"],
)
def test_a_large_update_in_part(error: ReplidictError, message: str) -> None:
    """If only some commands of a large update were applied, the error says how many entries are certainly stored. If
    none were, the error is unchanged (guarantee: Exactly once)."""
    # With this limit, each entry needs its own command. The test plays the node: `update` yields each command, and is
    # sent its result or thrown its error.
    operations = operations_of(Options(max_command_bytes=6))
    # The first command fails.
    steps = operations.update({"a": 1, "b": 2, "c": 3}, {}, 5.0)
    next(steps)
    with pytest.raises(type(error)) as raised:
        steps.throw(error)
    assert raised.value is error

    # The first command is applied, and the second fails.
    steps = operations.update({"a": 1, "b": 2, "c": 3}, {}, 5.0)
    next(steps)
    steps.send(1)
    # A plain `NotCommitted` would now be untrue, so it becomes `OutcomeUnknown`.
    keeps_its_type = not isinstance(error, NotCommitted) or isinstance(error, DiskFull)
    with pytest.raises(type(error) if keeps_its_type else OutcomeUnknown, match=message):
        steps.throw(error)


def operations_of(
    options: Options, clock: Callable[[], float] = lambda: 0.0, codec: Codec = DEFAULT_CODEC, **attributes: Any
) -> Any:
    """The operations of a node that has this clock and these attributes. Instead of submitting a write, they yield it
    with its timeout, and the test sends them the result."""

    def write(prepared, seconds):
        return (yield prepared, seconds)

    node: Any = SimpleNamespace(consensus=SimpleNamespace(clock=clock), clock=clock, **{"machine": None} | attributes)
    node.time_left = lambda deadline, seconds: deadline - clock()
    node.prefixes = None
    node.stale_reads = None
    node.has_registered = False
    node.access = None
    node.copies = lambda key: True
    node.proposals = SimpleNamespace(has_token=False)
    node.locks = SimpleNamespace(checks={})
    node.lock_names = ()
    operations = Operations[str, int](node, Keyspace(node, options), ValueCodec(codec, options))
    waiter = SimpleNamespace(copy=node, write=write)
    names = ("update", "pop", "popitem", "increment", "compare_and_set", "delete_many")
    return SimpleNamespace(**{name: partial(getattr(operations, name), waiter) for name in names})


def test_pop_has_one_timeout() -> None:
    """`pop` doesn't take longer than its timeout, even if it has to read the value before it removes it."""
    now = [0.0]
    # Build a local copy that contains the key "a".
    machine = StateMachine(DEFAULT_CODEC)
    machine.apply(1, cmd.encode(cmd.OpenSession(b"")))
    machine.apply(2, cmd.encode(cmd.Batch(1, 1, 0, [cmd.Put(encode_key("a"), encode_key(1))])))
    for call in ("pop", "popitem"):
        operations = operations_of(QUICK, lambda: now[0], machine=machine, is_readable=True)
        steps = operations.pop("a", 5.0) if call == "pop" else operations.popitem(5.0)
        # Each step yields a write and its timeout. The first write fails after three of the five seconds.
        assert next(steps)[1] == 5.0
        now[0] += 3
        assert steps.send(False)[1] == 2.0


def test_a_copy_that_can_not_be_read_holds_up_no_write() -> None:
    """With a custom codec, a write such as `pop` doesn't block until the node's local copy is readable, which would
    stall an event loop. It sends a command at once, with the caller's timeout."""
    custom_codec: Any = SimpleNamespace(encode=DEFAULT_CODEC.encode, decode=lambda data: DEFAULT_CODEC.decode(data))
    operations = operations_of(QUICK, codec=custom_codec, is_readable=False)
    calls: list[Any] = [
        operations.pop("a", 5.0),
        operations.popitem(5.0),
        operations.increment("a", 1, 0, 5.0),
        operations.compare_and_set("a", 1, 2, PLAIN, 5.0),
    ]
    # Each call is a generator that yields a write and its timeout.
    for steps in calls:
        assert next(steps)[1] == 5.0


def test_the_size_of_a_removal() -> None:
    """A command that removes keys is not larger than `max_command_bytes`, although it contains each key twice, because
    nodes accept only a little more (guarantee: Atomic)."""
    operations = operations_of(Options(max_command_bytes=100_000))
    # Each key has 9,999 characters. A command lists it in a condition, `before`, and again in the removal.
    steps = operations.delete_many([f"{number:09999}" for number in range(7)], 5.0)
    first, _ = next(steps)
    second, _ = steps.send((0, 0))
    for prepared in (first, second):
        assert len(cmd.encode(cmd.Batch(1, 1, 0, [prepared.before, prepared.operation]))) <= 100_000


def test_the_time_of_an_update_begins_when_it_is_encoded() -> None:
    """The timeout of `update` doesn't include the time in which the pairs are generated."""
    now = [0.0]

    def slow() -> Iterator[tuple[str, int]]:
        yield "a", 1
        now[0] += 100
        yield "b", 2

    steps = operations_of(Options(max_command_bytes=1), lambda: now[0]).update(slow(), {}, 5.0)
    # Each step yields a write and its timeout. Both writes get the full five seconds.
    assert (next(steps)[1], steps.send(1)[1]) == (5.0, 5.0)


# -- atomic, while others write -------------------------------------------------------------------------------------


def test_iteration_sees_one_moment(d: Dict) -> None:
    """An iterator returns what the dict contained when it was created, whatever is written meanwhile, and even if the
    dict is closed (guarantee: Identical everywhere)."""
    before = {number: [number] for number in range(10)}
    d.update(before)
    keys = iter(d)
    values = iter(d.values())
    items = iter(d.items())
    backwards = reversed(d)
    assert next(keys) == 0
    d.clear()
    d.update({"new": 1})
    assert list(d) == ["new"]
    d.close()
    assert list(keys) == list(range(1, 10))
    assert list(values) == list(before.values())
    assert dict(items) == before
    assert list(backwards) == list(range(9, -1, -1))


def test_a_codec_that_gives_no_bytes_is_refused(tmp_path: Path) -> None:
    """If a custom codec returns something other than bytes, the write raises `EncodingError` and stores nothing."""
    text: Any = SimpleNamespace(encode=str, decode=bytes)
    with ReplicatedDict[Any, Any](tmp_path / "d", codec=text, options=QUICK) as d:
        with pytest.raises(EncodingError, match="must return bytes"):
            d["a"] = 1
        assert len(d) == 0
