"""`usage` adds up the keys by prefix."""

import asyncio
import itertools

import pytest

from replidict import ReplicatedDict
from replidict.fsm import key_map
from replidict.local_copy import usage
from replidict.testing import simulate
from tests.support.clusters import cluster
from tests.support.two_programs import node_and_token


def key_counts(found):
    return [(each.prefix, each.keys) for each in found]


def test_keys_are_grouped_by_their_next_slash(any_dict):
    """`usage` groups keys by their prefix up to the next slash, with the largest group first. Keys without a further
    slash are listed under the given prefix. The sizes add up to the size of the dict."""
    d = any_dict
    assert d.usage() == ()
    d.update({"a/x/1": bytes(9000), "a/x/y/2": 0, "a/": 0, "a/z": 0, "ab/\ud800/": 0, "top": 0, 7: 0, (1, "a/"): 0})
    d.set("timed/1", 0, ttl=600)
    d.queue("jobs/").put("job", unique="name")
    assert key_counts(d.usage()) == [("a/", 4), ("jobs/", 1), ("", 3), ("timed/", 1), ("ab/", 1)]
    assert sum(each.used_bytes for each in d.usage()) == d.status().dict_bytes
    assert key_counts(d.usage("a/")) == [("a/x/", 2), ("a/", 2)]
    assert key_counts(d.usage("a")) == [("a/", 4), ("ab/", 1)]
    assert key_counts(d.usage("ab/")) == [("ab/\ud800/", 1)]
    assert key_counts(d.sub("a/").usage()) == [("x/", 2), ("", 2)]
    assert key_counts(asyncio.run(d.aio.sub("a/").usage("x/"))) == [("x/", 1), ("x/y/", 1)]
    with pytest.raises(TypeError, match="must be a str"):
        d.usage(None)


@pytest.mark.slow
def test_many_groups_arrive_whole_and_in_order(tmp_path):
    """A client without a local copy gets all 5,000 groups of `usage` from the node, sorted by size and then by prefix,
    although they are sent in several pieces."""
    sizes = {f"{number}/": number % 97 for number in range(10_000, 15_000)}
    with cluster(tmp_path, 1) as [node]:
        node.update({prefix + name: bytes(size) for name in "ab" for prefix, size in sizes.items()})
        with ReplicatedDict.connect(node.status().address, copy=False, timeout=60) as d:
            found = asyncio.run(d.aio.usage())
        assert found == node.usage()
    assert key_counts(found) == [(prefix, 2) for prefix in sorted(sizes, key=lambda each: (-sizes[each], each))]


def test_writes_continue_and_are_not_counted(d, monkeypatch):
    """`usage` pauses regularly to let writes through, and still reports the state at which it began. Here it pauses
    after every key, and at each pause one key is removed and another is added."""
    d.update({f"old/{number}": 0 for number in range(40)})
    before = d.usage()
    # Treat the dict as large, and let each look at the clock take a second. The pause itself moves one key.
    monkeypatch.setattr(key_map, "COPY_AT_ONCE", 0)
    monkeypatch.setattr(usage, "perf_counter", itertools.count().__next__)
    monkeypatch.setattr(usage, "yield_gil", lambda: d.set(f"new/{d.revision}", d.pop(next(iter(d)))))
    assert d.usage() == before
    assert len(d.sub("new/")) == 40


def test_a_token_counts_only_what_it_may_read(tmp_path):
    """For a client with a token, `usage` counts only the keys that the token may read, even within a group."""
    with node_and_token(tmp_path) as (node, _):
        node.update({"users/ada/1": 0, "users/bob/1": 0, 7: 0})
        token = node.create_token("ada", read=["users/a"], partial=True)
        with ReplicatedDict.connect(node.status().address, token=token, timeout=60) as d:
            assert key_counts(d.usage()) == [("users/", 1)]
            assert d.usage("users/") == node.usage("users/ada/")


def test_it_works_in_a_simulation():
    """`usage` works in a simulation, because it counts a small dict without a worker thread, which simulated time
    wouldn't wait for."""
    found = []

    async def program(d, node, random):
        await d.set("a/1", 1)
        found.extend(await d.usage())

    simulate(program, nodes=1, faults=())
    assert key_counts(found) == [("a/", 1)]
