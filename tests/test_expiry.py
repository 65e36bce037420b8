"""Keys expire on real nodes, and never early, even if leaders and processes fail (promise 11)."""

from __future__ import annotations

import asyncio
import pickle
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from replidict import ReadTimeout, ReplicatedDict, TransactionConflict
from replidict.api.internals import let_attach
from replidict.machine import commands as cmd
from replidict.node.reads import Read, Reads, confirm
from replidict.testing.cluster import QUICK
from tests.clusters import Dict, cluster, host_of, leader_of, node_of, wait_until, wire_of
from tests.test_share_cluster import standing_still


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Dict]]:
    with cluster(tmp_path_factory.mktemp("cluster")) as nodes:
        for node in nodes:
            node.submit("thread", 0).result()  # starts the thread for futures, which runs as long as the node
        yield nodes


@pytest.fixture
def d(tmp_path: Path) -> Iterator[Dict]:
    with ReplicatedDict[Any, Any](tmp_path / "d", options=QUICK) as opened:
        yield opened


def gone_after(d: Dict, key: str, begun: float) -> float:
    """Wait until this node no longer has the key. Returns how many seconds that was after `begun`."""
    wait_until(lambda: key not in d, f"{key} is gone")
    return time.monotonic() - begun


def ticks(d: Dict) -> list[int]:
    """The times in the `Tick` entries of a node's log."""
    log = host_of(d).node.engine.log
    found = []
    index = log.start.index + 1
    while index <= log.last_index:
        for entry in host_of(d).node.call(lambda i=index: log.entries_from(i, 1 << 20)).result():  # type: ignore[misc]
            if isinstance(tick := cmd.decode(entry.command), cmd.Tick):
                found.append(tick.milliseconds)
            index = entry.index + 1
    return found


def test_a_key_goes_when_its_time_is_over(nodes: list[Dict]) -> None:
    """Whichever method sets a ttl, on whichever node, the key exists until then, and on no node afterwards."""
    one, two, three = nodes
    revisions = {key: one.set(key, 1) for key in ("set", "replace", "compare_and_set", "submit", "expire")}
    begun = time.monotonic()
    one.set("set", 2, ttl=0.4)
    assert two.add("add", 2, ttl=0.4)
    assert three.replace("replace", 2, revision=revisions["replace"], ttl=0.4)
    assert one.compare_and_set("compare_and_set", 1, 2, ttl=0.4)
    three.submit("submit", 2, ttl=0.4).result()
    assert two.expire("expire", 0.4)
    found = two.versioned("expire")
    assert found is None or (found.revision == revisions["expire"] and (found.ttl or 0) <= 0.42)
    for node in nodes:
        node.barrier()  # otherwise, a node that doesn't have the key yet would seem to have lost it
        for key in ("add", *revisions):
            assert gone_after(node, key, begun) >= 0.4
    with pytest.raises(KeyError):
        one.ttl("expire")
    assert not one.expire("expire", 1)


def test_what_makes_a_key_permanent(d: Dict) -> None:
    """Assignment, `update` and `expire(key, None)` make a key permanent, and so does storing it again after `pop`.
    `setdefault` and `add` don't change the ttl of an existing key."""
    changes: list[Callable[[], object]] = [
        lambda: d.update({"k": 4}),
        lambda: d.expire("k", None),
        lambda: (d.pop("k"), d.setdefault("k", 5)),
        lambda: d.__setitem__("k", 3),
    ]
    for change in changes:
        d.set("k", 1, ttl=900)
        assert d.setdefault("k", 2) == 1
        assert not d.add("k", 2)
        assert 800 < (d.ttl("k") or 0) <= 900.1
        change()
        assert d.ttl("k") is None


def test_a_counter_keeps_the_time_that_its_first_increment_gave_it(nodes: list[Dict]) -> None:
    """`increment(ttl=)` sets the ttl of a key that it creates, and doesn't change that of an existing one, also in
    transactions and for coroutines. An expired key counts as missing."""
    d = nodes[1]
    begun = time.monotonic()
    assert d.increment("hits", ttl=0.4) == 1
    assert nodes[2].increment("hits", 2, ttl=900) == 3
    assert d.transact(lambda t: t.increment("hits", ttl=900)) == 4
    assert asyncio.run(d.aio.increment("hits", ttl=900)) == 5
    assert gone_after(d, "hits", begun) >= 0.4
    assert d.transact(lambda t: (t.increment("hits", default=4, ttl=900), t.increment("hits", ttl=5))) == (5, 6)
    assert 800 < (d.ttl("hits") or 0) <= 900.1
    d["hits"] = 0
    assert d.increment("hits", ttl=900) == 1 and d.ttl("hits") is None


def test_a_versioned_value_has_its_ttl(d: Dict) -> None:
    """The result of `versioned` has a ttl, but is still a pair, which can be unpacked, compared and pickled."""
    revision = d.set("session", "alice", ttl=900)
    found = d.versioned("session", linearizable=True)
    assert found is not None and tuple(found) == ("alice", revision) and 800 < (found.ttl or 0) <= 900.1
    assert repr(found) == f"Versioned(value='alice', revision={revision}, ttl={found.ttl})"
    again = pickle.loads(pickle.dumps(found))  # noqa: S301 -- it is our own
    assert (again, again.ttl) == (found, found.ttl)
    in_a_task = asyncio.run(d.aio.versioned("session"))
    assert in_a_task is not None and 800 < (in_a_task.ttl or 0) <= 900.1
    d["session"] = "bob"
    lasting = d.versioned("session")
    assert lasting is not None and lasting.ttl is None and repr(lasting).endswith(f"revision={revision + 1})")


def test_value_and_ttl_are_of_one_moment(d: Dict) -> None:
    """While a key is replaced again and again, `versioned` returns each value with the ttl that belongs to it."""
    stop = threading.Event()

    def write() -> None:
        n = 0
        while not stop.is_set():
            n += 1
            d.set("k", n, ttl=1000 if n % 2 else None)

    d["k"] = 0
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            for _ in range(20_000):
                found = d.versioned("k")
                assert found is not None and (found.ttl is not None) is (found.value % 2 == 1)
        finally:
            stop.set()
        writing.result()


@pytest.mark.parametrize("ttl", [0, -1, float("inf"), float("nan"), True, "1"])
def test_what_is_no_ttl(d: Dict, ttl: Any) -> None:
    """A ttl that isn't a positive finite number raises a `ValueError` and changes nothing, even if the body of a
    transaction continues after it. So does a wrong lease or lock."""

    def refused(argument: str, call: Callable[[], object]) -> None:
        with pytest.raises(ValueError, match=argument):
            call()

    refused("ttl=", lambda: d.set("k", 9, ttl=ttl))
    refused("ttl=", lambda: d.expire("k", ttl))
    refused("ttl=", lambda: d.increment("k", ttl=ttl))
    refused("ttl=", lambda: d.lease(ttl))
    refused("ttl=", lambda: d.lock("x", ttl=ttl))
    refused("lease=", lambda: d.set("k", 9, lease=ttl))
    refused("fence=", lambda: d.set("k", 9, fence=ttl))
    refused("fence=", lambda: d.transact(lambda t: pytest.fail("it was called"), fence=ttl))
    refused("fence=", lambda: d.transaction(fence=ttl).__enter__())
    assert d.revision == 0
    with d.transaction() as t:
        t["k"] = 1
        refused("ttl=", lambda: t.set("k", 2, ttl=ttl))
        refused("ttl=", lambda: t.increment("k", ttl=ttl))
        refused("lease=", lambda: t.set("k", 2, lease=ttl))
    assert d == {"k": 1}


def test_what_is_over_is_hidden_before_it_is_removed(tmp_path: Path) -> None:
    """A leader that has lost its followers can't remove keys. Still, neither its readers nor those of an attached
    process see a key that has expired. The followers don't know that it has, and still show it."""
    with cluster(tmp_path, options=QUICK) as nodes:
        leader = leader_of(nodes)
        others = [node for node in nodes if node is not leader]
        for node in nodes:  # nobody may stand for election while the leader is cut off
            state = node_of(node).engine.state
            state.options = replace(state.options, election_timeout=120.0)
        let_attach(leader)
        with ReplicatedDict[Any, Any](host_of(leader).path, share=True) as attached:
            leader.update(a=1, z=2)
            leader.set("k", 1, ttl=0.5)
            for node in (*others, attached):
                node.barrier()
            with pytest.raises(TransactionConflict), leader.transaction() as t:
                assert t["k"] == 1
                _cut(leader, others)
                for d in (leader, attached):
                    wait_until(lambda d=d: "k" not in d, "it is hidden")  # type: ignore[misc]
                    assert (d.get("k"), d.versioned("k"), len(d), list(d)) == (None, None, 2, ["a", "z"])
                    assert d.scan(after="a", limit=1) == [("z", 2)]
                assert "k" in node_of(leader).machine.items
                assert all("k" in node for node in others)
                pytest.fail(f"after k, it is told of a later state: {t['a']}")
            _cut(leader, [])
            for node in nodes:
                wait_until(lambda node=node: "k" not in node_of(node).machine.items, "it is removed")  # type: ignore[misc]


def _cut(d: Dict, others: list[Dict]) -> None:
    addresses = [node_of(other).engine.address for other in others]
    node_of(d).call(lambda: wire_of(d).cut(addresses)).result()


def test_a_linearizable_read_shows_nothing_that_is_over(nodes: list[Dict]) -> None:
    """Once a key has expired by the leader's clock, no linearizable read on any node returns it."""
    leader = node_of(leader_of(nodes))
    for n in range(60):
        d = nodes[n % 3]
        d.set("brief", n, ttl=0.02)
        deadline = leader.call(lambda: leader.machine.coordination.clock.next_deadline).result()
        while deadline is not None and leader.cluster_clock.now() < deadline:
            pass
        assert d.get("brief", linearizable=True) is None


def test_a_linearizable_read_of_what_is_over_waits_for_the_node(d: Dict) -> None:
    """A linearizable read returns no expired key, even while the node's thread is busy and can't remove the key."""
    d.set("brief", 1, ttl=0.1)
    assert d.get("brief", linearizable=True) == 1
    with standing_still(d):
        wait_until(lambda: d.ttl("brief") == 0, "its time is over")
        with pytest.raises(ReadTimeout):
            d.get("brief", linearizable=True, timeout=0.05)
    assert d.get("brief", linearizable=True) is None


def test_a_read_asks_again_if_its_leader_is_lost() -> None:
    """If the leader is lost, so may be the `Tick` that a linearizable read waits for. The read then asks for another
    index. An entry whose effect readers already see counts as applied."""
    asked: list[Callable[[int | None], None]] = []
    state = SimpleNamespace(term=1, last_applied=7, is_leader=False)
    engine: Any = SimpleNamespace(clock=lambda: 0.0, state=state, read_index=SimpleNamespace(ask=asked.append))
    released: list[str] = []
    reads = Reads(engine, lambda: None)
    reads.submit(Read(lambda: released.append("first")))
    reads.step()
    asked.pop()(9)
    reads.step()
    assert not asked
    state.term = 2
    reads.step()
    asked.pop()(8)
    reads.release()
    assert released == []
    reads.ahead = True
    reads.release()
    assert released == ["first"]


def test_what_needs_more_than_keys_waits_for_the_tick() -> None:
    """Expired keys are hidden before they are removed, but the revision and the locks don't change until then. So
    `barrier` and `confirm` wait for the removal. Otherwise a revision from another node could seem to be unknown."""
    asked: list[Callable[[int | None], None]] = []
    state = SimpleNamespace(term=1, last_applied=7, is_leader=False)
    engine: Any = SimpleNamespace(clock=lambda: 0.0, state=state, read_index=SimpleNamespace(ask=asked.append))
    released: list[str] = []
    reads = Reads(engine, lambda: None)
    confirm(reads, lambda: state.last_applied < 8, lambda: released.append("a wrong alarm"))
    reads.submit(Read(lambda: released.append("barrier"), applied=True))
    reads.submit(Read(lambda: released.append("get")))
    reads.step()
    asked.pop()(8)
    reads.ahead = True
    reads.release()
    assert released == ["get"]
    state.last_applied, reads.ahead = 8, False
    reads.release()
    assert released == ["get", "barrier"] and not reads.confirmed


def test_without_deadlines_nothing_ticks(tmp_path: Path) -> None:
    """If nothing expires, the log contains no `Tick`, and no entries except the program's writes."""
    with ReplicatedDict[str, int](tmp_path / "n") as d:
        d["first"] = 0
        before = d.status().commit_index
        for number in range(20):
            d[f"k{number}"] = number
        assert d.status().commit_index == before + 20
        assert ticks(d) == []
        d.set("k", 1, ttl=0.1)
        gone_after(d, "k", 0)
        count = len(ticks(d))
        assert count == 2  # one before the write, and one that removes the key
        for number in range(20):
            d[f"k{number}"] = number
        assert len(ticks(d)) == count
        assert host_of(d).node.cluster_clock.next_deadline() == float("inf")


def test_a_restart_pauses(tmp_path: Path) -> None:
    """While all nodes are down, time stands still for ttls. Keys and locks then have as much left as before."""
    with ReplicatedDict[str, int](tmp_path / "n") as d:
        begun = time.monotonic()
        d.set("k", 1, ttl=1.0)
        d.set("long", 1, ttl=900)
        lock = d.lock("x", ttl=900)
        assert lock.acquire()
        token = d.locks()[0].token
    down = time.monotonic()
    while time.monotonic() < down + 1.2:
        time.sleep(0.05)
    up = time.monotonic()
    with ReplicatedDict[str, int](tmp_path / "n") as d:
        assert "k" in d
        assert 800 < (d.ttl("long") or 0) <= 900.1
        assert gone_after(d, "k", begun) >= 1.0 + (up - down)
        with d.lock("x") as held:
            assert held.token > token
