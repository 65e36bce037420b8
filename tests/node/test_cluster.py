"""Three nodes are one dict, whichever of them is asked, and whichever is missing
(guarantees: Durable, Linearizable, Exactly once, Atomic, Identical everywhere)."""

import asyncio
import shutil
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from itertools import pairwise
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from replidict import Options, OutcomeUnknown, ReadTimeout, ReplicatedDict
from replidict.raft import replication
from replidict.runtime.gil import HAS_GIL
from replidict.storage import last_run
from replidict.storage.high_water_mark import HighWaterMark
from tests.support.clusters import (
    Dict,
    cluster,
    free_addresses,
    leader_of,
    node_of,
    open_member,
    set_timeout,
    steady_leader,
    wait_for_leader,
    wait_until,
)
from tests.support.concurrency import raised_by
from tests.support.internals import copy_of


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Dict]]:
    """One cluster for all tests that don't harm it."""
    with cluster(tmp_path_factory.mktemp("cluster"), timeout=60) as opened:
        wait_until(lambda: all(len(node.status().connected) == 2 for node in opened), "all are connected")
        steady_leader(opened)
        yield opened


@pytest.fixture
def nodes(shared: list[Dict]) -> list[Dict]:
    shared[0].clear()
    catch_up(shared)
    return shared


def catch_up(nodes: list[Dict]) -> None:
    """Wait until every node's copy includes all acknowledged writes."""
    for node in nodes:
        node.barrier(timeout=60)


# -- what a write costs -----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_write_is_a_short_path(nodes: list[Dict], monkeypatch: pytest.MonkeyPatch) -> None:
    """A write takes at most 165 Python calls on the leader and 90 on a follower, not counting timers."""
    monkeypatch.setattr(replication, "COMMIT_DELAY", 60.0)
    leader = leader_of(nodes)
    counts = [0] * 4  # for the thread of each node, and for this one
    counts_after_each_write: list[list[int]] = []

    def profile(position: int) -> None:
        """Count the Python calls of the calling thread in `counts[position]`."""

        def count(frame: FrameType, event: str, argument: object) -> None:
            is_emulation = frame.f_code.co_filename.endswith("sitecustomize.py")  # see tools/macos
            counts[position] += event == "call" and not is_emulation

        sys.setprofile(count)

    def in_nodes(do: Callable[[int], None], options: Options) -> None:
        """Give each node these options, and run `do` in its thread."""
        for position, node in enumerate(nodes):
            node_of(node).engine.state.options = options
            node_of(node).call_and_wait(partial(do, position))

    options = node_of(leader).engine.state.options
    in_nodes(profile, replace(options, heartbeat=60.0, election_timeout=180.0))
    try:
        profile(3)
        for number in range(200):
            leader.set("key", number)
            counts_after_each_write.append(counts.copy())
    finally:
        sys.setprofile(None)
        in_nodes(lambda position: sys.setprofile(None), options)

    # Find the calls of each write. The leader's include those of this thread.
    for position, node in enumerate(nodes):
        totals = [each[position] + (each[3] if node is leader else 0) for each in counts_after_each_write]
        calls = sorted(after - before for before, after in pairwise(totals) if after > before)
        # Windows and Python without the GIL need more calls.
        allowance = 10 * (sys.platform == "win32" or not HAS_GIL)
        # On a slow machine, timers fire during most writes.
        assert calls[len(calls) // 10] <= (165 if node is leader else 90) + allowance


# -- one dict -------------------------------------------------------------------------------------------------------


def test_linearizable_reads_see_what_returned_before(nodes: list[Dict]) -> None:
    """Linearizable reads and barriers on any node see all writes that returned on another (guarantee: Linearizable)."""
    for number in range(20):
        writer = nodes[number % 3]
        reader = nodes[(number + 1) % 3]
        other = nodes[(number + 2) % 3]
        revision = writer.set("n", number)
        assert reader.get("n", linearizable=True) == number
        found = other.versioned("n", linearizable=True)
        assert found == (number, revision)
        reader.barrier()
        assert reader["n"] == number
        assert other.get("n", max_staleness=0) == number
        assert other.get("n", max_staleness=60.0) == number


def test_status(nodes: list[Dict]) -> None:
    """`status()` agrees on all nodes: one leader, everybody connected, and equal indices after the last write."""
    leader = leader_of(nodes)
    nodes[0]["a"] = 1
    catch_up(nodes)
    wait_until(lambda: len({node.status().commit_index for node in nodes}) == 1, "all know what is committed")
    addresses = {node.status().address for node in nodes}
    for node in nodes:
        status = node.status()
        assert status.role == ("leader" if node is leader else "follower")
        assert status.is_leader is (node is leader)
        assert status.leader == leader.status().address
        assert status.term == leader.status().term >= 1
        assert status.applied_index == status.commit_index == leader.status().commit_index
        assert (status.revision, status.keys) == (node.revision, 1)
        assert set(status.peers) == set(status.connected) == addresses - {status.address}
        assert status.log_entries > 0 and status.log_bytes > 0
        assert status.cluster_id == leader.status().cluster_id
        with pytest.raises(AttributeError):
            status.term = 5  # type: ignore[misc]
    assert len({node.status().node_id for node in nodes}) == 3
    assert all(node.wait_ready(30) for node in nodes)


def test_members(nodes: list[Dict]) -> None:
    """Every node lists the members and the leader, and how far each member has got."""
    leader = leader_of(nodes).status().address
    for node in nodes:
        members = node.members()
        assert [member.address for member in members] == sorted(str(node.status().address) for node in nodes)
        assert all(member.voter for member in members)
        assert [member.address for member in members if member.is_leader] == [leader]
        assert all(member.match_index and member.last_contact is not None for member in members)


# -- with faults ----------------------------------------------------------------------------------------------------


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as opened:
        yield opened


def open_all(root: Path, addresses: list[str], stack: ExitStack) -> list[Dict]:
    return [stack.enter_context(open_member(root, addresses, number, timeout=60)) for number in range(len(addresses))]


def test_restart_of_all(tmp_path: Path, stack: ExitStack) -> None:
    """A restart of all nodes keeps the values, their order, the revisions and the node ids (guarantee: Durable)."""
    addresses = free_addresses(3)
    nodes = open_all(tmp_path, addresses, stack)
    for number in range(30):
        nodes[number % 3][number] = [number]
    nodes[1].pop(7)
    nodes[2][3] = "again"
    catch_up(nodes)
    before = [(key, nodes[0].versioned(key)) for key in nodes[0]]
    revision = nodes[0].revision
    ids = [node.status().node_id for node in nodes]
    term = nodes[0].status().term
    for _ in range(2):
        for node in nodes:
            node.close()
        nodes = open_all(tmp_path, addresses, stack)
        catch_up(nodes)
        for node in nodes:
            assert [(key, node.versioned(key)) for key in node] == before
            assert node.revision == revision
            assert node.status().term > term
        assert [node.status().node_id for node in nodes] == ids
    assert nodes[0].set("after", 1) == revision + 1


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("share", [False, True])
def test_a_copy_that_may_be_stale_after_a_restart_is_not_read(tmp_path: Path, stack: ExitStack, share: bool) -> None:
    """After a crash, a node that restarts alone can't tell whether the last write in its log was committed, and so
    whether it was ever read. Plain reads time out until there is a leader, and then include the write."""
    from tests.support.http import assert_problem, client_of  # `tools.release` runs other tests of this file without it

    addresses = free_addresses(3)
    nodes = open_all(tmp_path, addresses, stack)
    catch_up(nodes)
    leader = steady_leader(nodes)
    number = [node is leader for node in nodes].index(True)
    leader["a"] = "old"
    wait_for_leader([leader])  # a long election timeout: it keeps leading without the others
    for node in nodes:
        if node is not leader:
            node.close()
    # Repeat the write if it times out before the node has appended it.
    write = partial(leader.set, "a", "new", timeout=0.2)
    wait_until(lambda: raised_by(write) is OutcomeUnknown, "the write is in the leader's log")
    leader.close()
    (tmp_path / f"n{number}" / last_run.NAME).unlink()  # as after a crash, there is no record of a close
    how: dict[str, Any] = {"share": True, "timeout": 60} if share else {"timeout": 0.2}
    reopened = stack.enter_context(open_member(tmp_path, addresses, number, **how))
    if share:  # opening starts a node process, which may take longer than the reads should wait
        reopened = stack.enter_context(ReplicatedDict[Any, Any].attach(tmp_path / f"n{number}", timeout=60))
        wait_until(lambda: not reopened.wait_ready(0) and copy_of(reopened).link.accepted, "it has attached")
        set_timeout(reopened, 1.0)
    reads: list[Callable[[], object]] = [
        lambda: reopened["a"],
        lambda: reopened.get("a"),
        lambda: reopened.get("a", timeout=0.1),
        lambda: "a" in reopened,
        lambda: reopened.versioned("a"),
        lambda: len(reopened),
        lambda: list(reopened),
        lambda: list(reopened.items()),
        reopened.snapshot,
        reopened.scan,
        reopened.locks,
        lambda: reopened.ttl("a"),
        lambda: reopened.revision,
        lambda: reopened.watch(snapshot=True),
        lambda: reopened.transact(lambda t: t["a"]),
        lambda: asyncio.run(reopened.aio.get("a")),
    ]
    reason = r"was killed.*no leader has brought it up to date|waits for a leader to confirm"
    with ThreadPoolExecutor(len(reads)) as threads:  # each read waits until it times out
        for read in [threads.submit(each) for each in reads]:
            with pytest.raises(ReadTimeout, match=reason):
                read.result()

    # The HTTP API reports the timeout, too.
    with client_of(reopened) as client:
        assert_problem(client.get("/kv/a?timeout=0.1"), "read-timeout", 503)
    assert reopened.status().role != "stopped"
    if not share:  # with `share=True`, a node process runs the node, which waits for a leader, too
        reopened.backup(tmp_path / "left")
        ReplicatedDict.restore(tmp_path / "left", tmp_path / "restored")
        with ReplicatedDict[Any, Any](tmp_path / "restored") as restored:
            assert restored == {"a": "old"}, "what it surely has"

    # A second node makes a majority, which commits the write.
    stack.enter_context(open_member(tmp_path, addresses, (number + 1) % 3))
    assert reopened.wait_ready(30)
    set_timeout(reopened, 60)
    assert (reopened["a"], asyncio.run(reopened.aio.get("a")), reopened.transact(lambda t: t["a"])) == (
        "new",
        "new",
        "new",
    )


@pytest.mark.slow
def test_a_killed_member_can_read_its_commits_alone(tmp_path: Path) -> None:
    """Shortly after a write, a node has recorded that it is committed, so it can read it alone after a crash."""
    with cluster(tmp_path) as nodes:
        nodes[0]["a"] = "new"
        catch_up(nodes)
        addresses = [str(each.status().address) for each in nodes]
        log = node_of(nodes[0]).engine.log

        def recorded_index() -> int:
            with closing(HighWaterMark(tmp_path / "n0" / "mark")) as mark:
                return mark.applied

        wait_until(lambda: recorded_index() == log.last_index, "it is noted")
        shutil.copytree(tmp_path / "n0", tmp_path / "killed" / "n0")  # the files as a crash would leave them now
    with open_member(tmp_path / "killed", addresses, 0, timeout=0) as reopened:
        assert reopened == {"a": "new"}
        assert reopened.status().leader is None
