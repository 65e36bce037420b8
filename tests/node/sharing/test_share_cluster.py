"""Processes that share a node of a cluster go on when another node becomes the leader."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from replidict import ReadTimeout
from replidict.api.internals import let_attach
from replidict.client.link import NodeLink
from replidict.local_copy import proposals
from replidict.node.serving import copy_feed
from replidict.runtime.threads import clock
from tests.support.clusters import (
    QUICK,
    Dict,
    cluster,
    leader_of,
    node_of,
    standing_still,
    steady_leader,
    wait_for_leader,
    wait_until,
)
from tests.support.internals import copy_of, runner_of
from tests.support.share import open_attachable, open_shared

pytestmark = pytest.mark.slow

LONG = 60.0
MIB = 2**20


def attached_to(d: Dict) -> Dict:
    return open_shared(runner_of(d).path, timeout=LONG)


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Dict]]:
    """Run three nodes in this process, so that a test can inspect them, and let other processes attach to them."""
    with cluster(tmp_path, options=QUICK, timeout=LONG) as nodes:
        for node in nodes:
            let_attach(node)
        yield nodes


@pytest.fixture
def no_retry_by_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Never send anything again merely because time has passed."""
    monkeypatch.setattr(proposals, "RETRY_AFTER", 1e9)


@pytest.mark.usefixtures("no_retry_by_time")
def test_sent_again_to_the_next_leader(nodes: list[Dict]) -> None:
    """If a leader never handles a write of an attached process, the write is sent again to the next leader."""
    leader = leader_of(nodes)
    host = next(node for node in nodes if node is not leader)
    with attached_to(host) as d:
        d["a"] = 1
        with standing_still(leader):
            assert d.submit("a", 2).result(LONG) > 0
        assert host.get("a", linearizable=True) == 2


@pytest.mark.usefixtures("no_retry_by_time")
def test_sent_again_to_the_next_host(nodes: list[Dict]) -> None:
    """If the restarted node has no leader yet, a process sends its write as soon as there is one, whatever the previous
    node process had said about the leader."""
    host, *others = nodes
    how = {"address": host.status().address, "peers": host.status().peers}
    with open_shared(runner_of(host).path, timeout=LONG, **how) as d:
        d["a"] = 1
        with standing_still(others[0]), standing_still(others[1]):
            runner_of(host).close(farewell=False)
            waiting = d.submit("a", 2)
            link = copy_of(d).link
            assert isinstance(link, NodeLink)
            wait_until(lambda: d.status().sharing == "host" and link.accepted, "the node runs again")
        assert waiting.result(LONG) > 0


@pytest.mark.exhaustive
@pytest.mark.usefixtures("no_retry_by_time")
def test_sent_when_there_is_room(nodes: list[Dict]) -> None:
    """If the connection to the leader is full, writes are sent when there is room again, and applied once."""
    leader = steady_leader(nodes)
    wait_for_leader(nodes)
    host = next(node for node in nodes if node is not leader)
    with ExitStack() as stack:
        crowd = [stack.enter_context(attached_to(host)) for _ in range(8)]
        for d in crowd:
            d.increment("n")
        forwarding = node_of(host).engine.forwarding
        full = threading.Event()

        def send(command: bytes, send: Any = forwarding.send) -> bool:
            sent = bool(send(command))
            if not sent:
                full.set()
            return sent

        forwarding.send = send  # type: ignore[method-assign]
        # The leader keeps sending heartbeats, or a slow machine might elect another one before the connection is full.
        with standing_still(leader, meanwhile=node_of(leader).engine.replication.send):
            # One large write each, because a process holds further ones back until its first is confirmed.
            waiting = [d.submit("large", "x" * (4 * MIB - 100)) for d in crowd]
            assert full.wait(LONG)
        for each in waiting:
            assert each.result(LONG) > 0
        # Each of the 8 dicts has incremented once before.
        assert [int(d.increment("n")) for d in crowd] == list(range(9, 17))


def test_a_busy_process_hears_of_the_next_leader(nodes: list[Dict], monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that is still receiving large values learns of a new leader as soon as it has received them."""
    monkeypatch.setattr(copy_feed, "STATUS_INTERVAL", 1e9)
    with attached_to(nodes[0]) as d:
        leader = leader_of(nodes)
        d["a"] = 1
        with standing_still(d):
            for number in range(3):
                nodes[0][number] = bytes(4_000_000)
            leader.transfer_leadership()
            wait_until(lambda: nodes[0].status().leader not in (None, leader.status().address), "another one leads")
        wait_until(lambda: d.status().leader == nodes[0].status().leader, "the process knows who leads")


def test_bounded_reads_need_no_message(nodes: list[Dict]) -> None:
    """In an attached process, a read with `max_staleness` is served locally if the node has recently said how fresh the
    copy is. Otherwise the read asks the node."""
    with attached_to(nodes[0]) as d:
        d["a"] = 1
        wait_until(lambda: copy_of(d).link.read_index.fresh_as_of > 0, "the node has said how fresh the copy is")
        with standing_still(nodes[0]):
            assert d.get("a", max_staleness=600) == 1
            with pytest.raises(ReadTimeout):
                d.get("a", max_staleness=0, timeout=0.1)
        nodes[1]["a"] = 2
        assert d.get("a", max_staleness=0) == 2


def test_how_fresh_a_copy_is(tmp_path: Path) -> None:
    """An attached process knows that its copy is complete up to the time that the node has reported. If the copy has
    not yet applied the entries that this report covers, its freshness is unknown."""
    with open_attachable(tmp_path / "d") as host, attached_to(host) as d:
        host["a"] = 1
        assert d["a"] == 1
        link = copy_of(d).link
        assert isinstance(link, NodeLink)
        wait_until(lambda: link.fresh_as_of > 0, "the node has said how fresh the copy is")
        assert link.fresh_as_of <= clock()
        last_status = link.last_status
        assert last_status is not None
        ahead = replace(last_status.status, applied_index=last_status.status.applied_index + 1000)
        with standing_still(d):  # or the node's next report could replace this one
            link.last_status = msgspec.structs.replace(last_status, status=ahead)
            assert link.fresh_as_of == float("-inf")
