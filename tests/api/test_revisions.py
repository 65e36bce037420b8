"""Writes that depend on a revision, and reads that return one: `set_if`, `delete`, `scan` and `t.versioned`."""

import json
import pickle
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import pytest

from replidict import LeaseLost, LockLost, ReplicatedDict, ReplidictError, TransactionConflict
from replidict.fsm import commands as cmd
from replidict.local_copy import key_ranges
from replidict.local_copy.calls import Prepared
from replidict.local_copy.waiting import Waiter, run
from replidict.testing import simulate
from tests.support.clusters import QUICK, emptied, free_addresses
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of


@dataclass
class User:
    name: str


@pytest.fixture
def d(dict_of_module):
    return emptied(dict_of_module)


def test_set_if_returns_the_new_revision(d):
    """`set_if` stores a value only if the key is at the given revision, or is absent for `revision=None`. It returns
    the new revision, or None if it stored nothing."""
    assert d.set_if("k", "a", revision=1) is None and d.set_if("k", "a", revision=0) is None
    first = d.set_if("k", "a", revision=None, ttl=900)
    assert d.versioned("k") == ("a", first) and 0 < d.ttl("k") <= 901
    d["other"] = 1
    second = d.set_if("k", "b", revision=first)
    assert d.set_if("k", "c", revision=first) is None and d.set_if("k", "c", revision=None) is None
    assert d.versioned("k") == ("b", second) and second == d.revision and d.ttl("k") is None


def test_set_if_takes_a_lease_and_a_fence(d):
    """A key that `set_if` stores with a lease is removed with the lease. With a lost lease or lock, `set_if` raises an
    error and stores nothing."""
    with d.lease() as lease, d.lock("l") as held:
        assert d.set_if("k", 1, revision=None, lease=lease, fence=held)
    with pytest.raises(LeaseLost):
        d.set_if("k", 1, revision=None, lease=lease)
    with pytest.raises(LockLost):
        d.set_if("k", 1, revision=None, fence=held)
    assert d == {}


def test_delete_with_a_revision(d):
    """`delete(revision=)` removes a key only at that revision. A key that was written again stays, even with the same
    value."""
    first = d.set("k", "a")
    second = d.set("k", "a")
    assert d.delete("k", revision=first) is False and d.delete("k", revision=0) is False and "k" in d
    assert d.delete("k", revision=second) is True and "k" not in d
    assert d.delete("k", revision=second) is False


def test_a_failed_set_if_deletes_nothing(d):
    """`delete` refuses `revision=None`, which a failed `set_if` returns. Treating it as no condition would delete
    somebody else's key."""
    d["owner"] = "other"
    failed_result = d.set_if("owner", "me", revision=None)
    with pytest.raises(ValueError, match="revision=None: must be a revision"):
        d.delete("owner", revision=failed_result)
    assert d == {"owner": "other"}


@pytest.mark.parametrize("wrong", [True, False, -1, "1", 1.0, 2**63, ("a", 1)])
def test_an_invalid_revision_is_refused(d, wrong):
    """`delete` and `set_if` raise a `ValueError` for an invalid revision, instead of treating it as 1 or as no
    condition."""
    d["k"] = "a"
    for call in (lambda: d.delete("k", revision=wrong), lambda: d.set_if("k", "b", revision=wrong)):
        with pytest.raises(ValueError, match="must be a revision"):
            call()
    assert d == {"k": "a"}


def test_a_versioned_scan(d):
    """`scan(versioned=True)` returns each value with its revision and its ttl, also for a page in reverse order."""
    revision_a = d.set("p/a", 1)
    revision_b = d.set("p/b", 2, ttl=900)
    d["q"] = 3
    found = d.scan("p/", versioned=True)
    assert found == [("p/a", (1, revision_a)), ("p/b", (2, revision_b))]
    assert not copy_of(d).copies("p/") or d.aio.scan("p/", versioned=True) == found
    assert found[0][1].ttl is None and 0 < found[1][1].ttl <= 901
    assert d.scan(after="q", limit=1, reverse=True, versioned=True) == [("p/b", (2, revision_b))]


@pytest.mark.needs_copy("the node sends each value with its deadline")
def test_a_scan_does_not_mix_a_value_with_a_later_ttl(d, monkeypatch):
    """If a key is written between the reads of its value and of its deadline, the scan starts over."""
    d.set("k", "expiring", ttl=900)
    read = key_ranges.with_deadline

    def write_first(*arguments):
        monkeypatch.undo()
        d["k"] = "permanent"
        return read(*arguments)

    monkeypatch.setattr(key_ranges, "with_deadline", write_first)
    [(_, found)] = d.scan(versioned=True)
    assert (found.value, found.ttl) == ("permanent", None)


def test_versioned_in_a_transaction(d):
    """`t.versioned` returns a key's value, revision and ttl. It raises an error for a key that the transaction itself
    has stored, which has no revision yet."""
    revision = d.set("k", "a", ttl=900)
    with d.transaction() as t:
        assert t.versioned("k") == ("a", revision) and 0 < t.versioned("k").ttl <= 901
        t["new"] = 1
        with pytest.raises(ReplidictError, match="'new' was written by this transaction"):
            t.versioned("new")
        del t["k"]
        assert t.versioned("k") is None

    # Like any other read, it conflicts with a later write, whether or not the key existed.
    for key in ("new", "absent"):
        with pytest.raises(TransactionConflict), d.transaction() as t:
            t.versioned(key)
            write_concurrently(d.set, key, 2)
            t["other"] = 1


@pytest.mark.needs_copy("the node sends each value with its deadline")
def test_a_transaction_does_not_mix_a_value_with_a_later_ttl(d):
    """After iterating, a transaction reads from its own snapshot. If a key has been written since, `t.versioned` raises
    `TransactionConflict`, because the ttl of the old value is no longer known."""
    d.set("k", "a", ttl=900)
    with pytest.raises(TransactionConflict), d.transaction() as t:
        list(t)
        write_concurrently(d.set, "k", "b")
        t.versioned("k")


@pytest.mark.parametrize("custom", [False, True])
def test_typed_views_and_codecs(tmp_path, custom):
    """`set_if`, `delete(revision=)`, `scan(versioned=True)` and `t.versioned` use the prefix and type of a view, and
    the codec of the dict."""
    codec = SimpleNamespace(encode=lambda value: json.dumps(value).encode(), decode=json.loads)
    with ReplicatedDict(tmp_path / "d", options=QUICK, timeout=60, **({"codec": codec} if custom else {})) as d:
        users = d.sub("users/", type=User)
        revision = users.set_if("ann", User("Ann"), revision=None)
        assert d.scan(versioned=True) == [("users/ann", ({"name": "Ann"}, revision))]
        assert users.scan(versioned=True) == [("ann", (User("Ann"), revision))]
        assert d.transact(lambda t: t.sub(users).versioned("ann")) == (User("Ann"), revision)
        assert users.transact(lambda t: t.versioned("absent")) is None
        assert users.set_if("absent", User("Bob"), revision=revision) is None and not users.delete(
            "absent", revision=revision
        )
        assert users.delete("ann", revision=revision) and d == {}


def test_one_of_the_nodes_that_race_wins():
    """When simulated nodes race to create a key with `set_if`, exactly one wins. It can rewrite the key with the
    returned revision, but can't delete it with an older one."""
    results = []

    async def program(d, node, random):
        if revision := await d.set_if("owner", node, revision=None):
            revision = await d.set_if("owner", node, revision=revision)
            results.append(d.scan(versioned=True) == [("owner", (node, revision))])
            results.append(await d.delete("owner", revision=revision - 1))

    simulate(program, seed=1, faults=())
    assert results == [True, False]


TTL_READS = [
    lambda t, view: t.sub(view).versioned("k"),
    lambda t, view: (list(t.sub(view)), t.sub(view).versioned("k")),
    lambda t, view: view.ttl("k"),
    lambda t, view: view.versioned("k"),
    lambda t, view: view.scan(versioned=True),
    lambda t, view: view.transact(lambda inner: inner.versioned("k")),
]


def commits(d, view, read, change):
    """Return whether a transaction commits if it makes a read, and somebody then makes a change."""
    try:
        with d.transaction() as t:
            read(t, view)
            t["result"] = 1
            write_concurrently(change)
    except TransactionConflict as error:
        conflict = error
    else:
        return True
    assert conflict.keys == (view._core.keyspace.full_key("k"),)
    return False


@pytest.mark.parametrize("prefix", ["a/", "b/"])
def test_a_transaction_that_has_read_a_ttl_conflicts_with_expire(d, prefix):
    """Whether the key gets, changes or loses its ttl, and whether it also has a lease. A transaction that has only read
    the value doesn't conflict."""
    view = d.sub(prefix)
    with d.lease(ttl=600) as lease:
        for options, new_ttl in [
            ({}, 60),
            ({"ttl": 60}, 120),
            ({"ttl": 60}, None),
            ({"lease": lease}, None),
            ({"lease": lease, "ttl": 60}, 120),
        ]:
            for read in TTL_READS:
                view.set("k", 1, **options)
                assert commits(d, view, read, partial(d.set, "other", 1))
                assert not commits(d, view, read, partial(view.expire, "k", new_ttl))
            view.set("k", 1, **options)
            assert commits(d, view, lambda t, view: t.sub(view)["k"], partial(view.expire, "k", new_ttl))


@pytest.mark.parametrize("prefix", ["a/", "b/"])
def test_the_renewal_of_a_lease_is_no_conflict(d, prefix):
    """It changes the ttl of the lease's keys all the time, but not what ends them."""
    view = d.sub(prefix)
    with d.lease(ttl=600) as lease:
        view.set("k", 1, lease=lease)
        renewal = Prepared(cmd.RenewLeases([lease.id]), 16)
        assert commits(d, view, TTL_READS[0], partial(run, copy_of(d), Waiter.write, renewal, 60))


@pytest.mark.parametrize("copy", [True, False])
def test_a_token_can_depend_on_the_ttl_of_a_leased_key(tmp_path, copy):
    """It doesn't learn the number of another program's lease, and needs none."""
    [address] = free_addresses(1)
    with ReplicatedDict(tmp_path, address=address, options=QUICK, timeout=60) as node, node.lease(600) as lease:
        node.set("a/k", 1, lease=lease)
        token = node.create_token("app", write=["a/", "result"], partial=True)
        with ReplicatedDict.connect(address, token=token, copy=copy, timeout=60) as d:
            view = d.sub("a/")
            assert commits(d, view, TTL_READS[0], node.barrier)
            assert not commits(d, view, TTL_READS[0], partial(node.expire, "a/k", None))


def test_a_changed_ttl_ends_a_transaction_that_computes_its_sums(tmp_path):
    """With a custom codec, an increment is retried in the commit. That must not go on after a conflict over a ttl."""
    codec = SimpleNamespace(encode=pickle.dumps, decode=pickle.loads)
    with ReplicatedDict(tmp_path, codec=codec, options=QUICK, timeout=60) as d:
        view = d.sub("a/")
        view["k"] = 1
        expire = partial(view.expire, "k", 60)
        assert not commits(d, view, lambda t, view: (t.versioned("a/k"), t.increment("n")), expire)
