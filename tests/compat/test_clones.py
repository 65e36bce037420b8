"""Clones in real processes, beside members of release 0.3.0, which have no process id."""

from __future__ import annotations

import shutil
import subprocess
import sys

import pytest

from replidict import ReplicatedDict
from tests.compat import old_release
from tests.support.clusters import wait_until
from tests.support.processes import Process, equal_copies, own_addresses, start_all

pytestmark = pytest.mark.slow

OLD_CLONE = """import sys, replidict
assert replidict.__version__ == "0.3.0"
with replidict.ReplicatedDict(sys.argv[1], address=sys.argv[2], listen=sys.argv[3]) as d:
    print(d.wait_ready(2), d.status().connected)"""


@pytest.fixture
def mixed(tmp_path):
    """Two current nodes and one of 0.3.0, a copy of the old one's directory, and a free address."""
    *addresses, elsewhere = own_addresses(4)
    options = {"election_timeout": 1.5}
    nodes = [Process(tmp_path / f"n{i}", each, addresses, options=options) for i, each in enumerate(addresses)]
    old = nodes[-1]
    old.tree = old_release.sources("0.3.0")
    try:
        start_all(nodes)
        wait_until(lambda: len(old.status()["connected"]) == 2, "all are connected")
        old.do("set", "key", 1)
        old.pause()
        shutil.copytree(old.path, tmp_path / "clone")
        old.resume()
        yield nodes, tmp_path / "clone", elsewhere
    finally:
        for node in nodes:
            node.kill()


def test_no_clone_replaces_a_member_of_an_old_release(mixed):
    """An old clone is refused for as long as it runs. A new one, as in an overlapping upgrade, also stops."""
    nodes, path, elsewhere = mixed
    old = nodes[-1]
    command = [sys.executable, "-c", OLD_CLONE, path, old.address, elsewhere]
    assert subprocess.check_output(command, cwd=old.tree, text=True, timeout=60) == "False ()\n"
    with ReplicatedDict(path, address=old.address, listen=elsewhere) as clone:
        wait_until(lambda: clone.status().role == "stopped", "the clone stops")
    old.do("set", "key", 2)
    assert equal_copies(nodes) == {"key": 2}


def test_a_process_is_let_in_once_the_earlier_one_is_silent(mixed):
    """To its peers, a paused process looks like a machine without power: its connections stay open, and are silent."""
    nodes, path, elsewhere = mixed
    nodes[-1].pause()
    with ReplicatedDict(path, address=nodes[-1].address, listen=elsewhere, timeout=60) as restarted:
        restarted["key"] = 2
    assert equal_copies(nodes[:2]) == {"key": 2}
