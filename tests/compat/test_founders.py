"""Clusters that 1.3.3 has created with `peers=`, during and after their upgrade, in real processes."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from replidict.version import LEVEL
from tests.chaos.faults import voters
from tests.compat import old_release
from tests.support.clusters import wait_until
from tests.support.processes import ROOT, Process, equal_copies, leader, own_addresses, start_all
from tests.support.wire import SECRET

pytestmark = pytest.mark.slow


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Process]]:
    """Three nodes of 1.3.3 with the same `peers=`, which are not started yet."""
    addresses = own_addresses(3)
    nodes = [Process(tmp_path / f"n{number}", address, addresses) for number, address in enumerate(addresses)]
    for node in nodes:
        node.tree = old_release.sources("1.3.3")
        node.protect(SECRET)
    yield nodes
    for node in nodes:
        node.kill()


def upgrade(node: Process) -> None:
    node.close()
    node.tree = ROOT
    node.start()


def waits_for(node: Process, text: str) -> None:
    wait_until(lambda: text in (node.status()["waiting_for"] or ""), f"{node.path.name} waits for {text}")


def all_vote(nodes: list[Process]) -> None:
    def votes(node: Process) -> bool:
        return node.status()["failure_tolerance"] == 1 and len(voters(node)) == 3

    wait_until(lambda: all(map(votes, nodes)), "all three vote")


def are_upgraded_with(nodes: list[Process], content: dict[str, int]) -> None:
    all_vote(nodes)
    wait_until(lambda: all(node.status()["feature_level"] == LEVEL for node in nodes), "the level has risen")
    assert equal_copies(nodes) == content


def test_the_founders_are_upgraded_one_by_one(nodes: list[Process]) -> None:
    """Each upgraded founder writes at once, and keeps its id. Afterwards, one that loses its disk gets its vote
    back."""
    start_all(nodes)
    wait_until(lambda: all(node.status()["feature_level"] == 7 for node in nodes), "all founders have met")
    for number, node in enumerate(nodes):
        node_id = node.status()["node_id"]
        upgrade(node)
        node.do("set", f"key {number}", number, timeout=60)
        assert node.status()["node_id"] == node_id
    nodes[0].kill()
    shutil.rmtree(nodes[0].path)
    nodes[0].start()
    are_upgraded_with(nodes, {f"key {number}": number for number in range(3)})


@pytest.mark.parametrize("has_directory", [False, pytest.param(True, marks=pytest.mark.exhaustive)])
def test_the_third_founder_has_never_taken_part(nodes: list[Process], has_directory: bool) -> None:
    """The two others are upgraded one by one. The third waits for them, and then votes, whether its directory is empty
    or was created by 1.3.3 while the others were down."""
    *founders, third = nodes
    if has_directory:
        third.start().close()
    start_all(founders)
    founders[0].do("set", "old", 1, timeout=60)
    upgrade(third)
    waits_for(third, "replidict 1.3.3 can't admit a node with peers=")
    for node in founders:
        upgrade(node)
    third.do("set", "new", 2, timeout=60)
    are_upgraded_with(nodes, {"old": 1, "new": 2})


def test_an_emptied_node_waits_while_an_old_node_leads(nodes: list[Process]) -> None:
    """An upgraded member tells it why. Once that member leads, the node is admitted, and the old one follows."""
    start_all(nodes)
    old = leader(nodes)
    upgraded, emptied = (node for node in nodes if node is not old)
    old.do("set", "key", 1, timeout=60)
    for node in (upgraded, emptied):
        upgrade(node)
        start_all([node])
    wait_until(lambda: old.call("transfer_leadership", old.address).ok, "the old node leads")
    emptied.kill()
    shutil.rmtree(emptied.path)
    emptied.start()
    waits_for(emptied, f"the leader {old.address} runs replidict 1.3.3")
    old.do("transfer_leadership", upgraded.address, timeout=60)
    all_vote(nodes)
    upgraded.kill()
    emptied.do("set", "with the old node's vote", 2, timeout=60)
    assert equal_copies([old, emptied]) == {"key": 1, "with the old node's vote": 2}


def test_a_first_start_with_both_releases_goes_on_after_the_upgrade(nodes: list[Process]) -> None:
    """An empty founder of 1.3.3 claims to have a cluster. That doesn't keep the others from creating one with it once
    it is upgraded."""
    old, *new = nodes
    old.start()
    for node in new:
        upgrade(node)
    for node in new:
        waits_for(node, f"an upgrade of {old.address}")
    upgrade(old)
    old.do("set", "key", 1, timeout=60)
    are_upgraded_with(nodes, {"key": 1})
