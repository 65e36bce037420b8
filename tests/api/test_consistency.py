"""Every read at every level of consistency: with options for one call, and through a `ConsistentView`."""

import asyncio
import copy
import gc
import pickle
import shelve
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from itertools import count, product
from operator import and_, ge

import pytest

from replidict import ClosedError, ReadTimeout, ReplicatedDict
from replidict.local_copy.reads import Reads
from replidict.testing import Cluster
from replidict.testing.cluster import QUICK as QUICK_ELECTIONS
from tests.support.clusters import (
    KINDS,
    QUICK,
    cluster,
    opener_for,
    standing_still,
    steady_leader,
    wait_for_leader,
    wait_until,
)
from tests.support.internals import copy_of
from tests.support.wire import SECRET


def has_ttl(d, key, **how):
    with suppress(KeyError):
        return d.ttl(key, **how) > 0
    return False


def has_item(view, key):
    with suppress(KeyError):
        return bool(view[key])
    return False


def through_view(read):
    return lambda d, key, **how: read(d.with_consistency(**how) if how else d, key)


# Each read returns whether it sees the key, which is the only one of its mapping.
CALLS = {
    "get": lambda d, key, **how: d.get(key, **how),
    "get_many": lambda d, key, **how: d.get_many([key], **how),
    "versioned": lambda d, key, **how: d.versioned(key, **how),
    "snapshot": lambda d, key, **how: d.snapshot(**how),
    "scan": lambda d, key, **how: d.scan(key, **how),
    "scan with revisions": lambda d, key, **how: d.scan(versioned=True, **how),
    "ttl": has_ttl,
    "aio.get": lambda d, key, **how: asyncio.run(d.aio.get(key, **how)),
    "aio.get_many": lambda d, key, **how: asyncio.run(d.aio.get_many([key], **how)),
    "aio.versioned": lambda d, key, **how: asyncio.run(d.aio.versioned(key, **how)),
    "aio.snapshot": lambda d, key, **how: asyncio.run(d.aio.snapshot(**how)),
}
MAPPING_READS = {
    "[]": has_item,
    "get": lambda view, key: view.get(key),
    "in": lambda view, key: key in view,
    "len": lambda view, key: len(view),
    "iter": lambda view, key: key in iter(view),
    "reversed": lambda view, key: key in reversed(view),
    "keys": lambda view, key: key in iter(view.keys()),
    "in keys": lambda view, key: key in view.keys(),  # noqa: SIM118
    "values": lambda view, key: any(reversed(view.values())),
    "items": lambda view, key: any(iter(view.items())),
    "len of items": lambda view, key: len(view.items()),
    "copy": lambda view, key: view.copy(),
    "|": lambda view, key: view | {},
    "| from the right": lambda view, key: {} | view,
    "!=": lambda view, key: view != {},
}
READS = CALLS | {f"view {name}": through_view(read) for name, read in MAPPING_READS.items()}

CURRENT = [{"linearizable": True}, {"max_staleness": 0}]
"""The levels at which a read must see every completed write."""

MAY_BE_OLD = [{}, {"max_staleness": timedelta(hours=1)}]

TIMEOUT = 0.001
"""A read that is cut off times out however long it waits."""


@dataclass
class Session:
    user: str


@pytest.fixture
def nodes(tmp_path):
    """A leader and its follower, which has the directory "follower"."""
    with cluster(tmp_path, 2, options=QUICK_ELECTIONS, timeout=60, secret=SECRET) as both:
        leader = steady_leader(both)
        wait_for_leader(both)
        number = int(leader is both[0])
        (tmp_path / "follower").symlink_to(f"n{number}")
        yield leader, both[number]


QUICK_KINDS = ("own", "connected-part")


@pytest.fixture(
    params=[
        pytest.param(kind, marks=() if kind in QUICK_KINDS else pytest.mark.slow)
        for kind in (*KINDS, "token", "token-none")
    ]
)
def reader(request, nodes, tmp_path):
    """A dict of each kind that reads through the follower. A partial copy has the keys under "a/", but not "b/"."""
    leader, follower = nodes
    kind = request.param
    with ExitStack() as stack:
        if kind == "own":
            yield follower
        elif kind.startswith("token"):
            token = leader.create_token("reader", write=["a/", "b/"])
            how = {"token": token, "copy": kind == "token", "timeout": 60}
            yield stack.enter_context(ReplicatedDict.connect(follower.status().address, **how))
        else:
            secret = {"secret": SECRET} if kind.startswith("connected") else {}
            yield stack.enter_context(opener_for(follower, tmp_path / "follower", kind, timeout=60, **secret)())


def parts_of(d, name):
    """Return a sub-dict that a partial copy has, and a typed view of keys that it lacks, by their prefixes."""
    copied, not_copied = f"a/{name}/", f"b/{name}/"
    return {copied: d.sub(copied), not_copied: d.sub(not_copied, type=Session)}


def test_a_read_sees_a_write_that_has_just_completed_elsewhere(nodes, reader):
    """At the levels that promise it. A follower learns of a commit later than its leader, so a plain read may not."""
    leader, _ = nodes
    numbers = count()
    for (name, read), level in product(READS.items(), CURRENT):
        for prefix, part in parts_of(reader, next(numbers)).items():
            leader.set(f"{prefix}k", {"user": "ann"}, ttl=3600)
            assert read(part, "k", **level), (name, level, part)


def store_each_kind_of_key(leader, reader, prefix):
    """Store a key "k" in each of the ways that decide whether a partial copy holds it, and wait until the reader has
    caught up. Returns a sub-dict for each, and the registrations, which must be kept."""
    kinds = ["written", "registered", "taken over", "no longer registered", "registered again"]
    parts = {kind: reader.sub(f"{prefix}{kind}/") for kind in kinds}

    def register(kind):
        return parts[kind].register("k", {"user": "ann"}, ttl=3600)

    register("no longer registered").close()
    register("registered again").close()
    registrations = [register(kind) for kind in ("registered", "taken over", "registered again")]
    others = ("written", "taken over", "no longer registered")
    leader.set_many({f"{prefix}{kind}/k": {"user": "bob"} for kind in others}, ttl=3600)
    reader.barrier()
    return [*parts.values()], registrations


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["a/", "b/"])
def test_a_read_that_is_cut_off(nodes, reader, prefix):
    """Without a majority, a read that must be current raises `ReadTimeout`. The others are answered. That holds for
    every read, every kind of copy and every kind of key."""
    leader, _ = nodes
    parts, _registrations = store_each_kind_of_key(leader, reader, prefix)
    wait_until(lambda: copy_of(reader).consensus.read_index.fresh_as_of > 0, "the reader knows the age of its copy")
    with standing_still(leader):
        for (name, read), part in product(READS.items(), parts):
            for level in CURRENT:
                with pytest.raises(ReadTimeout):
                    read(part, "k", timeout=TIMEOUT, **level)
                    pytest.fail(f"{name} of {part} was answered with {level}")
            for level in MAY_BE_OLD:
                assert read(part, "k", **level), (name, level, part)


@pytest.mark.slow
@pytest.mark.parametrize("level", CURRENT, ids=str)
def test_a_view_is_current_while_a_key_is_registered_and_given_up(nodes, reader, level):
    """A partial copy holds the key only while it is registered."""
    leader, _ = nodes
    view = reader.with_consistency(**level)
    for number in range(5):
        with reader.register("b/k", "registered", ttl=3600):
            assert view["b/k"] == "registered"
            leader.set("b/k", number, keep_ttl=True)
            assert view["b/k"] == number
        assert "b/k" not in view
        leader["b/k"] = "written"
        assert view.get("b/k") == "written"


def test_a_registered_key_can_be_read_without_a_node_while_it_is_recent_enough(tmp_path):
    """The view needn't ask for a key that the copy holds."""
    with (
        cluster(tmp_path, 1, options=QUICK) as [node],
        ReplicatedDict.connect(node.status().address, copy=False, timeout=60) as d,
        d.register("k", 1, ttl=3600),
    ):
        wait_until(lambda: copy_of(d).consensus.read_index.fresh_as_of > 0, "it knows the age of its copy")
        view = d.with_consistency(max_staleness=3600, timeout=TIMEOUT)
        with standing_still(node):
            assert view["k"] == view.get("k") == 1 and "k" in view


@pytest.mark.slow
def test_in_a_test_cluster():
    """The options work with the partitions of `replidict.testing.Cluster`."""
    with Cluster(timeout=60) as nodes:
        leader = nodes.leader()
        follower = (leader + 1) % 3
        nodes[leader].set("k", 1, ttl=3600)
        assert all(read(nodes[follower], "k", linearizable=True) for read in READS.values())
        nodes.partition({0, 1, 2} - {follower})
        assert all(read(nodes[follower], "k", max_staleness=600) for read in READS.values())
        for read in READS.values():
            with pytest.raises(ReadTimeout):
                read(nodes[follower], "k", max_staleness=0, timeout=TIMEOUT)


def test_a_query_has_the_timeout_of_its_call(tmp_path, monkeypatch):
    """If the copy is recent enough but lacks the keys, a read still waits only for its own timeout. So does a
    view whose copy is still loading."""
    with (
        cluster(tmp_path, 1, options=QUICK) as [node],
        ReplicatedDict.connect(node.status().address, copy=False, timeout=600) as d,
    ):
        d.barrier()
        with standing_still(node):
            for read in READS.values():
                with pytest.raises(ReadTimeout, match="no copy of the requested keys"):
                    read(d, "k", max_staleness=3600, timeout=TIMEOUT)
            with monkeypatch.context() as loading, pytest.raises(ReadTimeout):
                loading.setattr(copy_of(d), "is_readable", False)
                d.with_consistency(linearizable=True, timeout=TIMEOUT)["k"]


@contextmanager
def requests_of(d, monkeypatch):
    """Record the barriers and the queries that a dict makes. Each is one round trip."""
    reads = copy_of(d).reads
    submitted = []
    with monkeypatch.context() as patch:
        patch.setattr(reads, "submit", lambda read: submitted.append(read) or Reads.submit(reads, read))
        yield submitted


@pytest.mark.slow
def test_a_view_makes_no_more_round_trips_than_needed(nodes, reader, monkeypatch):
    """Reading a key takes one, like `get`. An iteration catches up once, and fetches the keys if they aren't copied."""
    leader, _ = nodes
    for prefix, part in parts_of(reader, "trips").items():
        leader.update({f"{prefix}{number}": {"user": "ann"} for number in range(10)})
        view = part.with_consistency(linearizable=True)
        assert len(view) == 10
        with requests_of(reader, monkeypatch) as requests:
            assert view["1"] == view.get("1") == part.get("1", linearizable=True) and "1" in view
        assert len(requests) == 4
        with requests_of(reader, monkeypatch) as requests:
            assert part.with_consistency(max_staleness=0)["1"]
        assert len(requests) == 1
        with requests_of(reader, monkeypatch) as plain_requests:
            pairs = [pair for pair in part.items()]  # noqa: C416 -- `list` would also ask for the length
        with requests_of(reader, monkeypatch) as requests:
            assert [pair for pair in view.items()] == pairs  # noqa: C416
        assert len(requests) == len(plain_requests) + 1


def test_keys_values_and_items_catch_up_whenever_they_are_used(nodes):
    """That includes those that were made before the write."""
    leader, follower = nodes
    view = follower.with_consistency(linearizable=True)
    for number, (held, element) in enumerate([(view.keys(), 0), (view.values(), "v1"), (view.items(), (2, "v2"))]):
        leader[number] = f"v{number}"
        assert element in held
        leader[number + 10] = "later"
        assert len([*iter(held)]) == 2 * (number + 1)


def test_a_set_operation_catches_up_once(nodes, monkeypatch):
    """However large the other operand is."""
    leader, follower = nodes
    leader.update({1: 1, 2: 2})
    view = follower.with_consistency(linearizable=True)
    plain = {1: 1, 2: 2}
    for name, other in [("keys", {2, 3, 4}), ("keys", {1, 2}), ("items", {(2, 2), (3, 3), (4, 4)})]:
        for operation in (and_, ge, lambda a, b: b & a, lambda a, b: b - a, lambda a, b: a.isdisjoint(b)):
            with requests_of(follower, monkeypatch) as requests:
                assert operation(getattr(view, name)(), other) == operation(getattr(plain, name)(), other)
            assert len(requests) == 1


@pytest.mark.slow
def test_the_writes_of_a_view_are_single_commands(nodes, monkeypatch):
    """They don't read first, as those of `MutableMapping` would, and they act on the latest state."""
    leader, follower = nodes
    view = follower.with_consistency(linearizable=True)
    writes = [
        (lambda: view.pop("new"), 1),
        (lambda: view.popitem(), ("new", 1)),
        (lambda: view.setdefault("new", 2), 1),
        (lambda: view.update(a=1, b=2), None),
        (lambda: view.clear(), None),
    ]
    for write, result in writes:
        leader.pop("new", None)
        before = leader.set("new", 1)
        with requests_of(follower, monkeypatch) as requests:
            assert write() == result
        assert not requests and follower.revision <= before + 1
    assert view == {} and view.pop("new", None) is None
    view |= [("a", 1)]
    assert leader.get("a", linearizable=True) == 1


@pytest.mark.parametrize("bad", [{"max_staleness": -1}, {"max_staleness": "2"}, {"max_staleness": 1, "timeout": -1}])
def test_bad_arguments_get_the_errors_of_get(any_dict, bad):
    """`with_consistency` raises them at once."""
    with pytest.raises(ValueError) as of_get:
        any_dict.get("b", **bad)
    for name, read in (CALLS | {"with_consistency": through_view(lambda view, key: None)}).items():
        with pytest.raises(ValueError) as raised:
            read(any_dict, "b", **bad)
        assert str(raised.value) == str(of_get.value), name


@pytest.mark.parametrize("how", [{}, {"linearizable": False}, {"timeout": 1}], ids=str)
def test_a_view_needs_a_level(d, how):
    """The error names both options."""
    with pytest.raises(ValueError, match="linearizable=True, or max_staleness="):
        d.with_consistency(**how)


class Shouting(ReplicatedDict):
    """A subclass for 1.2.1, whose methods lack the new options. It stores its keys in upper case."""

    def __getitem__(self, key):
        return super().__getitem__(key.upper())

    def get(self, key, default=None):
        return super().get(key.upper(), default)

    def versioned(self, key, *, linearizable=False, timeout=None):
        return super().versioned(key.upper(), linearizable=linearizable, timeout=timeout)

    def snapshot(self, *, linearizable=False, timeout=None):
        return super().snapshot(linearizable=linearizable, timeout=timeout) | {"extra": 0}

    def items(self):
        return {key.lower(): value for key, value in super().items()}.items()

    def scan(self, prefix="", *, after=None, limit=None, reverse=False, versioned=False):
        return super().scan(prefix.upper(), after=after, limit=limit, reverse=reverse, versioned=versioned)

    def ttl(self, key):
        return super().ttl(key.upper())


@pytest.mark.parametrize("is_copied", [True, False])
def test_a_subclass_with_the_old_signatures(tmp_path, is_copied):
    """Its methods are still called without the new options, and a view doesn't bypass them."""
    with (
        cluster(tmp_path, 1, options=QUICK) as [node],
        Shouting.connect(node.status().address, copy=is_copied, timeout=60) as d,
    ):
        node["K"] = 1
        view = d.with_consistency(linearizable=True, timeout=60)
        assert view["k"] == view.get("k") == d.versioned("k").value == 1
        assert view.copy() == d.copy() == d | {} == {"K": 1, "extra": 0}
        assert list(view.items()) == [("k", 1)]
        if is_copied:
            assert d.aio.scan("k") == [("K", 1)] and d.aio.ttl("k") is None
            assert asyncio.run(d.aio.versioned("k", max_staleness=1)).value == 1
            assert asyncio.run(d.aio.snapshot(max_staleness=1)) == view.copy()


def test_an_update_through_a_view_uses_the_set_of_a_subclass(tmp_path):
    """That also holds for a key that is not copied."""

    class Expiring(ReplicatedDict):
        def set(self, key, value):
            return super().set(key, value, ttl=3600)

    with (
        cluster(tmp_path, 1, options=QUICK) as [node],
        Expiring.connect(node.status().address, copy=False, timeout=60) as d,
    ):
        node["n"] = 1
        view = d.with_consistency(linearizable=True)
        view["n"] += 1
        assert view["n"] == 2 and d.ttl("n") is not None


def test_repr_never_waits(nodes):
    """A debugger may ask at any time."""
    leader, follower = nodes
    follower["a"] = 1
    view = follower.with_consistency(linearizable=True)
    with standing_still(leader):
        assert repr(view) == f"<ConsistentView with linearizable=True of {follower!r}>"
        assert all("{'a': 1}" in str(each) for each in (view.keys(), view.values(), view.items()))


def test_a_view_keeps_its_dict_open_and_stays_in_its_process(tmp_path):
    """`copy.copy` returns a plain dict, as for the dict itself."""
    view = ReplicatedDict(tmp_path, options=QUICK).with_consistency(max_staleness=1)
    gc.collect()
    view["a"] = 1
    assert type(copy.copy(view)) is dict and copy.copy(view) == {"a": 1}
    for send in (pickle.dumps, copy.deepcopy):
        with pytest.raises(TypeError, match="can't be copied, pickled or sent"):
            send(view)
    with pytest.warns(ResourceWarning):
        del view


def test_a_shelf_leaves_the_dict_open(d):
    """Only closing the dict ends the view."""
    view = d.with_consistency(linearizable=True)
    with shelve.Shelf(view) as shelf:
        shelf["range"] = range(3)
    assert shelve.Shelf(view)["range"] == range(3)
    d.close()
    with pytest.raises(ClosedError):
        len(view)
