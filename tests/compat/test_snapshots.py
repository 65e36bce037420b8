"""Snapshots flow both ways between an earlier release and the current one, in real processes."""

from pathlib import Path

import pytest

from replidict.testing.cluster import free_addresses
from tests.compat import old_release
from tests.support.processes import ROOT, Process, equal_copies, leader, start_all

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive
@pytest.mark.parametrize("old", ["leader", "follower"])
@pytest.mark.parametrize("release", old_release.PEERS)
def test_a_follower_installs_a_snapshot_of_another_release(tmp_path: Path, release: str, old: str) -> None:
    """A follower that has fallen behind catches up from a snapshot, whether it or its leader runs an earlier
    release."""
    addresses = free_addresses(3)
    nodes = [
        Process(tmp_path / f"n{number}", address, set(addresses) - {address}, options={"log_retain": 2})
        for number, address in enumerate(addresses)
    ]
    *others, behind = nodes
    try:
        for node in nodes:  # a first start needs the same release on all nodes
            node.tree = old_release.sources(release)
        start_all(nodes)
        equal_copies(nodes)
        for node in [behind] if old == "leader" else others:
            node.kill()
            node.tree = ROOT
            start_all(nodes)
        behind.kill()
        writer = leader(others)
        writer.do("set", "large", "x" * 600_000)
        for number in range(600):  # enough for the leader to discard the beginning of its log
            writer.do("set", f"k{number}", number)
        start_all([behind])
        assert len(equal_copies(nodes)) == 601
        assert behind.status()["installed"] == 1
    finally:
        for node in nodes:
            node.kill()
