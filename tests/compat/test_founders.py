"""Clusters that earlier releases have created with `peers=`, during and after their upgrade, in real processes."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from replidict.testing.cluster import free_addresses
from replidict.version import LEVEL
from tests.chaos.faults import voters
from tests.compat import old_release
from tests.support.clusters import wait_until
from tests.support.processes import ROOT, Process, equal_copies, leader, start_all
from tests.support.wire import SECRET

pytestmark = pytest.mark.slow


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Process]]:
    """Three nodes of an earlier release with the same `peers=`, which are not started yet."""
    addresses = free_addresses(3)
    nodes = [Process(tmp_path / f"n{number}", address, addresses) for number, address in enumerate(addresses)]
    for node in nodes:
        node.tree = old_release.sources(old_release.LOWER)
        node.protect(SECRET)
        node.wait_for_programs(0)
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


def wait_until_raised(nodes: list[Process], level: int) -> None:
    wait_until(lambda: all(node.status()["feature_level"] == level for node in nodes), "the level has risen")


def are_upgraded_with(nodes: list[Process], content: dict[str, int]) -> None:
    all_vote(nodes)
    wait_until_raised(nodes, LEVEL)
    assert equal_copies(nodes) == content


def start_with_1_3_3(nodes: list[Process]) -> None:
    """That release made an empty node with `peers=` a member at once."""
    for node in nodes:
        node.tree = old_release.sources("1.3.3")
        node.start()


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("founded_by", ["1.3.3", old_release.LOWER])
def test_the_founders_are_upgraded_one_by_one(nodes: list[Process], founded_by: str) -> None:
    """Each upgraded founder writes at once, and keeps its id. Afterwards, one that loses its disk gets its vote
    back."""
    for release in dict.fromkeys([founded_by, old_release.LOWER]):
        for node in nodes:
            node.kill()
            node.tree = old_release.sources(release)
        start_all(nodes)
        wait_until_raised(nodes, old_release.EARLIER_LEVELS[release])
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
    """The two others are stopped and upgraded from 1.3.3. The third waits for them, and then votes, whether its
    directory is empty or was created by 1.3.3 while the others were down."""
    *founders, third = nodes
    if has_directory:
        start_with_1_3_3([third])
        third.close()
    start_with_1_3_3(founders)
    founders[0].do("set", "old", 1, timeout=60)
    upgrade(third)
    waits_for(third, "runs replidict 1.3.3")
    for node in founders:
        upgrade(node)
    third.do("set", "new", 2, timeout=60)
    are_upgraded_with(nodes, {"old": 1, "new": 2})


@pytest.mark.exhaustive
def test_an_emptied_node_is_admitted_by_an_old_leader(nodes: list[Process]) -> None:
    """A member may lose its disk in the middle of an upgrade."""
    start_all(nodes)
    old = leader(nodes)
    other, emptied = (node for node in nodes if node is not old)
    old.do("set", "key", 1, timeout=60)
    emptied.kill()
    shutil.rmtree(emptied.path)
    upgrade(emptied)
    all_vote(nodes)
    other.kill()
    emptied.do("set", "with the new node's vote", 2, timeout=60)
    assert equal_copies([old, emptied]) == {"key": 1, "with the new node's vote": 2}


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("new_count", [2, 1])
def test_a_first_start_with_both_releases(nodes: list[Process], new_count: int) -> None:
    """The founders create one cluster, whose level rises once all of them are upgraded."""
    for node in nodes[:new_count]:
        node.tree = ROOT
    start_all(nodes)
    nodes[0].do("set", "key", 1, timeout=60)
    for node in nodes[new_count:]:
        upgrade(node)
    are_upgraded_with(nodes, {"key": 1})
