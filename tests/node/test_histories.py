"""What the messages about members advise can be done, with real nodes. The cluster then has its data, and survives the
loss of a machine. `tests/simulator/test_histories.py` shows that histories never mix. Only the releases before 2.0
could begin a second one."""

import logging
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from replidict import NotCommitted, RemovedError, ReplicatedDict
from tests.support.clusters import QUICK, Dict, founding_as_before_2, free_addresses, leader_of, node_of, wait_until
from tests.support.command import recover

pytestmark = pytest.mark.slow

CHOOSE_ONE = "delete no directory.*stop all nodes, and run `replidict recover` on its directories.*the same peers="


class Site:
    """Machines with names of one letter, of which the first three are founders."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self.addresses = dict(zip("abcde", free_addresses(5), strict=True))
        self.nodes: dict[str, Dict] = {}

    def path(self, name: str) -> Path:
        return self._root / name

    def start(self, names: str, peers: str = "abc") -> None:
        for name in names:
            self._open(name, peers=[self.addresses[each] for each in peers])

    def _open(self, name: str, **how: Any) -> None:
        address = self.addresses[name]
        self.nodes[name] = ReplicatedDict(self.path(name), address=address, options=QUICK, timeout=60, **how)

    def stop(self, names: str) -> None:
        for name in names:
            self.nodes.pop(name).close()

    def write(self, value: str) -> None:
        """Write a value, and wait until all running nodes have it."""
        next(iter(self.nodes.values()))["key"] = value
        for d in self.nodes.values():
            d.barrier()

    def run(self, names: str, value: str, peers: str = "abc") -> None:
        """Start these nodes, write a value, and stop them."""
        self.start(names, peers)
        self.write(value)
        self.stop(names)

    def set_aside(self, names: str, label: str = "old") -> None:
        for name in names:
            self.path(name).rename(self.path(f"{name}-{label}"))

    def says(self, name: str, advice: str) -> None:
        """Wait until a node's status has this advice."""
        d = self.nodes[name]
        wait_until(lambda: bool(re.search(advice, d.status().waiting_for or "")), f"{name} says {advice}")

    def recover_from(self, name: str) -> None:
        """Stop all nodes, recover one, and start all as before, but the others with new directories."""
        self.stop("".join(self.nodes))
        assert recover(self.path(name), "--yes").exit_code == 0
        self.start(name)
        others = "abc".replace(name, "")
        self.set_aside(others, "kept")
        self.start(others)

    def survives_with(self, value: str | None) -> None:
        """Check that the running nodes are the voters, have this value, and go on without their leader."""
        nodes = list(self.nodes.values())
        assert [d.get("key", linearizable=True) for d in nodes] == [value] * len(nodes)
        for d in nodes:
            wait_until(lambda d=d: [member.voter for member in d.members()] == [True] * len(nodes), "all vote")
        wait_until(lambda: not any(d.status().other_cluster for d in nodes), "no other history is reported")
        leader = leader_of(nodes)
        self.stop(next(name for name, d in self.nodes.items() if d is leader))
        self.write("goes on")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    site.stop("".join(site.nodes))


def test_a_majority_that_returns_after_a_restore_is_reported(site: Site) -> None:
    """The restored node could not see the old cluster, so both run. All three nodes report that, until the old ones
    get empty directories."""
    site.run("abc", "value")
    site.set_aside("a")
    ReplicatedDict.restore(site.path("a-old"), site.path("a"), address=site.addresses["a"])
    site.start("abc")
    wait_until(lambda: all(d.status().other_cluster for d in site.nodes.values()), "all report the other cluster", 60)
    site.stop("bc")
    site.set_aside("bc")
    site.start("bc")
    site.survives_with("value")


def test_an_old_directory_that_returns_after_a_recovery_stops(site: Site) -> None:
    """It does so although a member of the new cluster had its address meanwhile."""
    site.run("abc", "value")
    site.start("a")
    site.recover_from("a")
    site.survives_with("value")
    site.stop("".join(site.nodes))
    site.set_aside("b", "new")
    site.path("b-kept").rename(site.path("b"))
    site.start("acb")
    wait_until(lambda: site.nodes["b"].status().role == "removed", "the old directory has stopped", 60)


def write_beside_the_data(site: Site) -> None:
    """Before 2.0, write "first" on three founders, and "second" on two of them without their volumes. Then upgrade
    and start all three."""
    with founding_as_before_2():
        site.run("abc", "first")
        site.set_aside("bc")
        site.run("bc", "second")
    site.start("abc")
    for name in "bc":
        wait_until(lambda name=name: bool(node_of(site.nodes[name]).engine.roster.witnesses), "it stands aside")


def test_missing_volumes_are_mounted(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    """Two founders started without their volumes, and began a second history. When the node with the data is back, they
    refuse writes, and both sides report the conflict. Mounting the volumes restores the first history."""
    write_beside_the_data(site)
    for name, others in {"a": "bc", "b": "a", "c": "a"}.items():
        expected = {site.addresses[each] for each in others}
        wait_until(lambda d=site.nodes[name], e=expected: set(d.status().other_cluster) == e, "it is reported")
        site.says(name, "delete no directory. If a volume is not mounted, stop its node, move its directory")
    with pytest.raises(NotCommitted, match="another history"):
        site.nodes["b"].set("key", "third", timeout=0.1)

    def reporters() -> set[str]:
        return {each.getMessage().partition(": ")[0] for each in caplog.records if each.levelno == logging.ERROR}

    wait_until(lambda: reporters() >= {site.addresses[name] for name in "abc"}, "all have logged an error")
    site.stop("bc")
    site.set_aside("bc", "empty")
    for name in "bc":
        site.path(f"{name}-old").rename(site.path(name))
    site.start("bc")
    site.survives_with("first")


def test_the_witness_is_gone_for_good(site: Site) -> None:
    """Two founders have begun a second history, and have learned of the first one from a node that is now gone. After a
    restart they still say what to do, and `recover` can keep their history."""
    write_beside_the_data(site)
    site.stop("abc")
    site.start("bc")
    site.says("b", CHOOSE_ONE)
    site.recover_from("b")
    site.survives_with("second")


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("before", "holder"), [(["ab"], "b"), (["bc", "ac"], "c")], ids=["a second history", "a forked history"]
)
def test_one_of_two_histories_is_chosen(site: Site, before: list[str], holder: str) -> None:
    """Node `a` loses its disk, and continues with a founder that has never met it, so there are two histories. The
    nodes say to choose one. `recover` refuses to choose, but keeps the one that it is given."""
    with founding_as_before_2():
        for names in before:
            site.run(names, f"written by {names}")
        site.set_aside("a")
        site.run("abc".replace(holder, ""), "other")
    site.start("bc")
    for name in "bc":
        site.says(name, CHOOSE_ONE)
    site.stop("bc")
    assert "has another history" in recover(site.path("b"), site.path("c"), "--yes").output
    site.recover_from(holder)
    site.survives_with(f"written by {before[-1]}")


def test_one_disk_is_lost(site: Site) -> None:
    """A node that has lost its disk needs no advice: with the same arguments, it gets the data and its vote back."""
    site.run("abc", "first")
    site.set_aside("c")
    site.start("abc")
    site.survives_with("first")


def test_a_volume_is_mounted_late(site: Site) -> None:
    """An empty directory has taken a node's place. The old one says what it is waiting for, and gets the place back as
    soon as the other voters are a majority."""
    site.run("abc", "first")
    site.set_aside("c")
    site.start("abc")
    wait_until(lambda: all(d.status().failure_tolerance for d in site.nodes.values()), "the empty node votes")
    site.write("second")
    site.stop("bc")
    site.set_aside("c", "mount point")
    site.path("c-old").rename(site.path("c"))
    site.start("c")
    site.says("c", "the leader to give it its place back.*needs a majority of the other voters")
    assert site.nodes["c"].status().role == "learner"
    site.start("b")
    site.survives_with("second")


def test_two_disks_are_lost(site: Site) -> None:
    """If two of three nodes have lost their disks, no majority is left to replace them, so every node advises
    `recover`. Following that advice keeps the data."""
    site.run("abc", "first")
    site.set_aside("bc")
    site.start("abc")
    for name in "abc":
        site.says(name, "gone for good, see `replidict recover")
    site.stop("a")
    assert recover(site.path("a"), "--yes").exit_code == 0
    site.start("a")
    site.survives_with("first")


def test_all_disks_are_lost(site: Site) -> None:
    """A backup is restored into one directory, and all nodes start with the same arguments as before."""
    site.start("abc")
    site.write("first")
    site.nodes["a"].backup(site.path("backup"))
    site.stop("abc")
    site.set_aside("abc")
    ReplicatedDict.restore(site.path("backup"), site.path("b"), address=site.addresses["b"])
    site.start("abc")
    site.survives_with("first")


def test_a_node_is_not_restored_beside_its_cluster(site: Site) -> None:
    """With `peers=`, a restored node looks for its dict at the other addresses. It joins with an empty directory."""
    site.start("abc")
    site.write("first")
    site.nodes["a"].backup(site.path("backup"))
    site.stop("c")
    site.write("second")
    site.set_aside("c")
    ReplicatedDict.restore(site.path("backup"), site.path("c"), address=site.addresses["c"])
    with pytest.raises(RemovedError, match=r"its dict was found running.*start this node with an empty directory"):
        site.start("c")
    site.set_aside("c", "restored")
    site.start("c")
    site.survives_with("second")


def test_an_old_member_is_stopped_although_its_address_is_expected(site: Site) -> None:
    """A recovered node has added its peers as learners. It still tells the old member at such an address to stop."""
    site.run("abc", "first")
    assert recover(site.path("a"), "--yes").exit_code == 0
    site.start("a")
    wait_until(lambda: len(site.nodes["a"].members()) == 3, "the peers are expected")
    site.start("b")
    wait_until(lambda: site.nodes["b"].status().role == "removed", "the old member has stopped")


def test_an_entry_of_the_list_is_replaced(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    """If `peers=` is edited to replace a member, the nodes say to add the new one, and to remove the old one. Following
    that advice keeps the data."""
    site.run("abc", "first")
    site.start("abd", peers="abd")
    site.says("d", f"`replidict add {site.addresses['d']} --node ")
    wait_until(lambda: "until you remove it with remove_peer()" in caplog.text, "the members say so, too")
    site.nodes["a"].add_peer(site.addresses["d"])
    site.nodes["a"].remove_peer(site.addresses["c"])
    site.survives_with("first")


def test_the_list_shrinks_from_five_to_three(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    """If two of five members are dropped from `peers=`, the others log that they must be removed with `remove_peer`.
    Following that advice keeps the data."""
    site.run("abcde", "first", peers="abcde")
    site.start("abc")
    wait_until(lambda: "until you remove it with remove_peer()" in caplog.text, "the members say what to do")
    for name in "de":
        site.nodes["a"].remove_peer(site.addresses[name])
    site.survives_with("first")
