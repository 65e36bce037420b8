"""Keys expire on real nodes, and never early, even if leaders and processes fail (guarantee: Safe expiry and locks).
Leases are renewed by the node, and their keys end with them."""

import asyncio
import pickle
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from replidict import (
    ClosedError,
    LeaseLost,
    NotCommitted,
    OutcomeUnknown,
    ReadTimeout,
    ReplicatedDict,
    Transaction,
    TransactionConflict,
)
from replidict.api.internals import let_attach
from replidict.fsm import commands as cmd
from replidict.local_copy.leases import HeldLease
from replidict.local_copy.proposals import Write
from replidict.local_copy.reads import Read, Reads, confirm
from replidict.testing.cluster import QUICK
from tests.support.clusters import (
    Dict,
    cluster,
    leader_of,
    node_of,
    standing_still,
    steady_leader,
    wait_for_leader,
    wait_until,
    wire_of,
)
from tests.support.concurrency import in_child
from tests.support.internals import copy_of, runner_of
from tests.support.state_machine import new_state_machine


@pytest.fixture
def d(any_dict: Dict) -> Dict:
    return any_dict


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Dict]]:
    with cluster(tmp_path_factory.mktemp("cluster")) as nodes:
        steady_leader(nodes)  # some tests count log entries, or read the leader's clock
        for node in nodes:
            node.submit("thread", 0).result()  # starts the thread for futures, which runs as long as the node
        yield nodes


def seconds_until_gone(d: Dict, key: str, begun: float) -> float:
    """Wait until this node no longer has the key. Returns how many seconds that was after `begun`."""
    wait_until(lambda: key not in d, f"{key} is gone")
    return time.monotonic() - begun


def advance_clock(leader: Dict, seconds: int) -> None:
    """Move the cluster's clock forward."""
    node = node_of(leader)
    node.call_and_wait(lambda: node.cluster_clock.skip_to(node.cluster_clock.now() + 1000 * seconds))


def ticks(d: Dict) -> list[int]:
    """The times in the `Tick` entries of a node's log."""
    log = node_of(d).engine.log
    entries = node_of(d).call_and_wait(lambda: log.entries_from(log.start.index + 1, 1 << 20))
    assert entries[-1].index == log.last_index
    return [tick.milliseconds for entry in entries if isinstance(tick := cmd.decode(entry.command), cmd.Tick)]


@pytest.mark.slow
def test_a_key_goes_when_its_time_is_over(nodes: list[Dict]) -> None:
    """Whichever method sets a ttl, on whichever node, the key exists until then, and on no node afterwards."""
    first_node, second_node, third_node = nodes
    revisions = {key: first_node.set(key, 1) for key in ("set", "replace", "compare_and_set", "submit", "expire")}
    begun = time.monotonic()
    first_node.set("set", 2, ttl=0.4)
    assert second_node.add("add", 2, ttl=0.4)
    assert third_node.replace("replace", 2, revision=revisions["replace"], ttl=0.4)
    assert first_node.compare_and_set("compare_and_set", 1, 2, ttl=0.4)
    third_node.submit("submit", 2, ttl=0.4).result()
    assert second_node.expire("expire", 0.4)
    found = second_node.versioned("expire")
    assert found is None or (found.revision == revisions["expire"] and (found.ttl or 0) <= 0.42)
    for node in nodes:
        node.barrier()  # otherwise, a node that doesn't have the key yet would seem to have lost it
        for key in ("add", *revisions):
            assert seconds_until_gone(node, key, begun) >= 0.4
    with pytest.raises(KeyError):
        first_node.ttl("expire")
    assert not first_node.expire("expire", 1)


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
    assert d.increment("hits", ttl=600) == 1
    assert nodes[2].increment("hits", 2, ttl=900) == 3
    assert d.transact(lambda t: t.increment("hits", ttl=900)) == 4
    assert asyncio.run(d.aio.increment("hits", ttl=900)) == 5
    assert 500 < (d.ttl("hits") or 0) <= 600.1
    d.expire("hits", 0.01)
    wait_until(lambda: "hits" not in d, "it has expired")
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
    unpickled = pickle.loads(pickle.dumps(found))  # noqa: S301 -- it is our own
    assert (unpickled, unpickled.ttl) == (found, found.ttl)
    in_a_task = asyncio.run(d.aio.versioned("session"))
    assert in_a_task is not None and 800 < (in_a_task.ttl or 0) <= 900.1
    d["session"] = "bob"
    permanent = d.versioned("session")
    assert permanent is not None and permanent.ttl is None and repr(permanent).endswith(f"revision={revision + 1})")


@pytest.mark.slow
@pytest.mark.needs_copy("it is about reads from memory", part_will_do=True)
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
    """A ttl that isn't a positive finite number raises a `ValueError` and changes nothing, even if a transaction
    catches the error and commits. So does passing such a value as `lease=` or `fence=`."""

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


@pytest.mark.slow
def test_what_is_over_is_hidden_before_it_is_removed(tmp_path: Path) -> None:
    """A leader that is cut off from its followers can't remove an expired key, but hides it from its own readers and
    from attached processes. The followers still show the key. Once they are reconnected, it is removed everywhere."""
    with cluster(tmp_path, options=QUICK) as nodes:
        leader = steady_leader(nodes)
        others = [node for node in nodes if node is not leader]
        wait_for_leader(nodes)  # nobody may stand for election while the leader is cut off
        let_attach(leader)
        with ReplicatedDict[Any, Any](runner_of(leader).path, share=True) as attached:
            leader.update(a=1, z=2)
            leader.set("k", 1, ttl=600)
            for node in (*others, attached):
                node.barrier()
            with pytest.raises(TransactionConflict), leader.transaction() as t:
                assert t["k"] == 1
                _cut(leader, others)
                advance_clock(leader, 601)
                for d in (leader, attached):
                    wait_until(lambda d=d: "k" not in d, "it is hidden")  # type: ignore[misc]
                    assert (d.get("k"), d.versioned("k"), len(d), list(d)) == (None, None, 2, ["a", "z"])
                    assert d.scan(after="a", limit=1) == [("z", 2)]
                assert "k" in node_of(leader).machine.items
                assert all("k" in node for node in others)
                t["b"] = t["a"]  # based on a state that still had the key

            # Reconnect the leader.
            _cut(leader, [])
            for node in nodes:
                wait_until(lambda node=node: "k" not in node_of(node).machine.items, "it is removed")  # type: ignore[misc]


def _cut(d: Dict, others: list[Dict]) -> None:
    """Cut the network between the node of `d` and these other nodes. An empty list heals it."""
    addresses = [node_of(other).engine.address for other in others]
    node_of(d).call(lambda: wire_of(d).cut(addresses)).result()


@pytest.mark.slow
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


@pytest.mark.needs_copy("it reads a ttl while the node stands still")
def test_a_linearizable_read_of_what_is_over_waits_for_the_node(d: Dict) -> None:
    """A linearizable read returns no expired key, even while the node's thread is busy and can't remove the key."""

    def pause_node_before_expiry() -> bool:
        # Resume the node if an earlier try was too slow and the key expired before the pause.
        pause.close()
        d.set("brief", 1, ttl=0.1)
        found = d.get("brief", linearizable=True)
        pause.enter_context(standing_still(d))
        return found == 1 and "brief" in d

    with ExitStack() as pause:
        wait_until(pause_node_before_expiry, "the node stands still before the key has expired")
        wait_until(lambda: d.ttl("brief") == 0, "its time is over")
        with pytest.raises(ReadTimeout):
            d.get("brief", linearizable=True, timeout=0.05)
    assert d.get("brief", linearizable=True) is None


@pytest.mark.needs_copy("only the node knows what the read waits for")
def test_a_read_that_times_out_behind_a_backlog_says_so(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a linearizable read times out because thousands of expired keys are still being removed, the error says so."""
    # Keep the leader from removing the rest of the expired keys after the first batch.
    monkeypatch.setattr("replidict.fsm.coordination.CoordinationState.needs_tick", False)
    d.set_many(dict.fromkeys(range(5000), 1), ttl=0.01)
    wait_until(lambda: d.status().expired > 0, "the first piece is removed")

    def explains() -> bool:
        with pytest.raises(ReadTimeout) as raised:
            d.get(4999, linearizable=True, timeout=0.1)
        return "have expired at once" in str(raised.value)

    wait_until(explains, "a read is confirmed before it times out")


def reads_of_a_follower() -> tuple[Reads, SimpleNamespace, list[Callable[[int | None], None]]]:
    """Return the reads of a node that has applied entry 7, its state, and the callbacks that wait for a read index."""
    asked: list[Callable[[int | None], None]] = []
    state = SimpleNamespace(term=1, last_applied=7, is_leader=False)
    engine: Any = SimpleNamespace(clock=lambda: 0.0, state=state, read_index=SimpleNamespace(ask=asked.append))
    return Reads(engine, new_state_machine().coordination, lambda: None), state, asked


def test_a_read_asks_again_if_its_leader_is_lost() -> None:
    """If the leader is lost, so may be the `Tick` that a linearizable read waits for. The read then asks for another
    index. An entry whose effect readers already see counts as applied."""
    reads, state, asked = reads_of_a_follower()
    released: list[str] = []
    reads.submit(Read(lambda: released.append("first")))
    reads.step()
    # The leader answers with read index 9, which this node has not applied yet.
    asked.pop()(9)
    reads.step()
    assert not asked

    # A new term begins, so the read asks again, and gets index 8.
    state.term = 2
    reads.step()
    asked.pop()(8)
    reads.release()
    assert released == []

    # Readers now see the effect of entry 8, although it has not been applied.
    reads.ahead = True
    reads.release()
    assert released == ["first"]


def test_what_needs_more_than_keys_waits_for_the_tick() -> None:
    """Expired keys are hidden before a `Tick` entry removes them, but the revision and the locks don't change until
    then. So a `get` may return early, while `barrier` and `confirm` wait until the entry is applied."""
    # The follower has applied entry 7. `asked` collects the callbacks that wait for the leader's read index.
    reads, state, asked = reads_of_a_follower()
    released: list[str] = []
    # `confirm` calls its second function only if the condition still holds once the read index is applied.
    confirm(reads, lambda: state.last_applied < 8, lambda: released.append("a wrong alarm"))
    reads.submit(Read(lambda: released.append("barrier"), applied=True))
    reads.submit(Read(lambda: released.append("get")))
    reads.step()
    # The read index is entry 8, whose effect readers see before it is applied.
    asked.pop()(8)
    reads.ahead = True
    reads.release()
    assert released == ["get"]

    # Entry 8 is applied.
    state.last_applied = 8
    reads.ahead = False
    reads.release()
    assert released == ["get", "barrier"] and not reads.confirmed


def test_without_deadlines_nothing_ticks(tmp_path: Path) -> None:
    """While no key has a ttl, the log contains only the program's writes, and no `Tick` entries. After the only key
    with a ttl has expired, the ticks stop again."""
    with ReplicatedDict[str, int](tmp_path / "n") as d:
        d["first"] = 0
        before = d.status().commit_index
        for number in range(20):
            d[f"k{number}"] = number
        assert d.status().commit_index == before + 20
        assert ticks(d) == []
        d.set("k", 1, ttl=0.1)
        seconds_until_gone(d, "k", 0)
        count = len(ticks(d))
        assert count == 2  # one before the write, and one that removes the key
        for number in range(20):
            d[f"k{number}"] = number
        assert len(ticks(d)) == count
        assert copy_of(d).cluster_clock.next_deadline() == float("inf")


# -- leases ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_lease_costs_the_same_beside_many(nodes: list[Dict], monkeypatch: pytest.MonkeyPatch) -> None:
    """Granting a lease or taking a lock does not look at unrelated leases. The test records every lease whose deadline,
    `until`, is read."""
    d = nodes[0]
    looked_at = set()

    def counted(lease: HeldLease, name: str) -> Any:
        # The watchdog looks at all leases regularly, whatever the program does.
        if name == "until" and not threading.current_thread().name.endswith("watchdog"):
            looked_at.add(lease.id)
        return object.__getattribute__(lease, name)

    leases = [d.lease(900) for _ in range(50)]
    with d.lock("before", ttl=900):
        d.barrier()
        monkeypatch.setattr(HeldLease, "__getattribute__", counted)
        leases.append(d.lease(900))
        with d.lock("after", ttl=900):
            pass
        copy_of(d).call(lambda: None).result()
        assert 0 < len(looked_at) < 5
    for lease in leases:
        lease.revoke()


def test_renewing_is_one_command_for_all(nodes: list[Dict]) -> None:
    """All leases are renewed by one command, with a `Tick` before it. The revision stays the same."""
    d = nodes[1]
    leases = [d.lease(60 + number) for number in range(20)]
    revision = d.revision
    node = copy_of(d)

    def renew() -> None:
        held = list(node.leases._held.values())
        assert len(held) == 20
        node.leases._renew(held, node.engine.clock())

    d.barrier()
    before = node.engine.state.last_applied
    node.call(renew).result()
    wait_until(lambda: not node.leases._renewing, "it is acknowledged")
    assert node.engine.state.last_applied <= before + 2
    assert d.revision == revision
    for lease in leases:
        lease.revoke()


def test_a_renewal_overtakes_other_writes(nodes: list[Dict]) -> None:
    """The renewal of a lease is answered before a write that was queued earlier."""
    node = copy_of(nodes[1])
    renewed = list[bool]()

    def submit() -> None:
        # Queue a write that changes nothing. When it is answered, it records whether the renewal was answered already.
        waiting = Write(cmd.EndLeases([0]), 64, lambda: renewed.append(not node.leases._renewing))
        node.proposals.submit(waiting)
        node.leases._renew(list(node.leases._held.values()), node.engine.clock())

    with nodes[1].lease(60):
        node.call(submit).result()
        wait_until(lambda: renewed == [True], "it is answered first")


def test_leaving_a_lease_takes_its_keys_along(nodes: list[Dict]) -> None:
    """At the end of a `with` block, or with `revoke`, all keys of the lease are removed in one change. Then `check`
    raises, and writes with the lease are refused as `NotCommitted`. That includes whole transactions, which are not
    tried again."""
    d = nodes[0]
    runs = list[int]()
    with d.lease() as lease:
        for number in range(5):
            d.set(f"leased {number}", number, lease=lease)
        d.set("leased 0", 0)  # now the key is independent of the lease
        before = d.revision
    assert [key for key in d if str(key).startswith("leased")] == ["leased 0"]
    assert d.revision == before + 1
    assert lease.lost.is_set()
    assert lease.remaining == 0
    with pytest.raises(LeaseLost, match="revoked"):
        lease.check()

    def write(t: Transaction[Any, Any]) -> None:
        runs.append(1)
        t["late"] = 1
        t.set("leased 1", 1, lease=lease)

    for call in (lambda: d.set("late", 1, lease=lease), lambda: d.transact(write)):
        with pytest.raises(LeaseLost, match="has ended") as caught:
            call()
        assert isinstance(caught.value, NotCommitted)
    assert "late" not in d and runs == [1]
    lease.revoke()  # revoking it again does nothing


@pytest.mark.slow
def test_closing_the_dict_gives_leases_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`close` ends the leases of this process at once, whatever their ttl is. Their holders see them as lost."""
    # `close` waits only briefly for the leases to end, and not at all during an election.
    monkeypatch.setattr("replidict.local_copy.runner.REVOKE_TIMEOUT", 5.0)
    with cluster(tmp_path, 3) as nodes:
        steady_leader(nodes)
        closing_node, other_node, _ = nodes
        lease = closing_node.lease(600)
        closing_node.set("service", 1, lease=lease)
        with pytest.raises(LeaseLost, match="closed"), closing_node.lock("x", ttl=600) as held:
            closing_node.close()
            assert lease.lost.is_set() and held.lost.is_set()
        other_node.barrier()
        assert "service" not in other_node and other_node.locks() == () and other_node.status().leases == 0
        with pytest.raises(LeaseLost, match="closed"):
            lease.check()
        with pytest.raises(ClosedError):
            closing_node.lease()


def test_closing_ends_leases_though_an_answer_is_lost(tmp_path: Path) -> None:
    """`close` ends the leases even if the first command for that fails, because the cluster has closed this node's
    session."""
    with ReplicatedDict[str, int](tmp_path / "n") as d:
        d.set("service", 1, lease=d.lease(600))
        proposals = copy_of(d).proposals

        def lose(write: Write) -> bool:
            proposals.intercept = None
            # Fail this one command without sending it.
            write.error = OutcomeUnknown("this write may or may not have been applied")
            write.done()
            return True

        # The next command is the one with which `close` ends the leases.
        proposals.intercept = lose
    with ReplicatedDict[str, int](tmp_path / "n") as d:
        assert "service" not in d


@pytest.mark.slow
def test_after_a_fork_leases_are_the_parents(d: Dict) -> None:
    """A forked child holds none of its parent's leases and locks: `check` raises there, and the parent keeps them."""
    with d.lease() as lease, d.lock("x") as held:

        def check_in_child() -> object:
            for each in (lease, held):
                with pytest.raises(LeaseLost, match="forked"):
                    each.check()
            return lease.lost.is_set(), held.lost.is_set()

        assert in_child(check_in_child) == "(True, True)"
        lease.check()
        held.check()


def test_keep_ttl_must_be_a_bool(d):
    """`keep_ttl=60`, meant as `ttl=60`, is refused, and the key stays as it is."""
    d["k"] = "old"
    with pytest.raises(ValueError, match="keep_ttl=60: must be True or False"):
        d.set("k", "new", keep_ttl=60)
    assert d["k"] == "old"
