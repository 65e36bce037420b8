"""A cluster that uses `discover` looks after itself over real connections, and shows what it has done."""

import json
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from functools import partial

import pytest
from prometheus_client import CollectorRegistry

from replidict import Options, RemovedError, ReplicatedDict
from replidict.contrib.prometheus import Collector
from tests.support.clusters import free_addresses, leader_of, node_of, wait_until, wire_of
from tests.support.command import inspect, stdout_of
from tests.support.storage import delete_directory

pytestmark = pytest.mark.slow


class Machines:
    """The nodes of a test, by address. All are opened with the same arguments."""

    def __init__(self, root, stack):
        self._root = root
        self._stack = stack
        self.addresses = []
        self.nodes = {}

    def path(self, address):
        return self._root / address.rpartition(":")[2]

    def open(self, address, **arguments):
        options = Options(replace_after=3, forget_after=4, durability="process")
        d = ReplicatedDict(
            self.path(address), address=address, discover=lambda: list(self.addresses), voter_count=3,
            options=options, timeout=60, **arguments,
        )  # fmt: skip
        self.nodes[address] = self._stack.enter_context(d)
        return d

    def add(self, count):
        new = free_addresses(count)
        self.addresses += new
        for d in [self.open(address) for address in new]:
            assert d.wait_ready(60)
        return new

    def close(self, address):
        self.nodes.pop(address).close()

    def isolate(self, *addresses):
        """Cut these nodes off, and no others. Both ends of a link must know, or they would keep connecting briefly."""
        for address, d in self.nodes.items():
            unreachable = self.addresses if address in addresses else addresses
            with suppress(RemovedError):  # `discover` isn't cut, so a node can learn of its removal at any time
                node_of(d).call_and_wait(partial(wire_of(d).cut, unreachable))

    def a_follower(self):
        """Return the leader's dict, and the address of another voter."""
        leader = leader_of(list(self.nodes.values()))
        return leader, next(each.address for each in leader.members() if each.voter and not each.is_leader)


@pytest.fixture
def machines(tmp_path):
    with ExitStack() as stack:
        machines = Machines(tmp_path, stack)
        machines.add(3)
        yield machines


def wait_for_actions(d, address, *expected):
    """Wait until the status lists exactly these membership changes for the member at `address`."""

    def actions():
        return tuple(change.action for change in d.status().member_changes if change.address == address)

    wait_until(lambda: actions() == expected, f"{address} is {', '.join(expected)}", 60)


def test_a_voter_is_replaced_forgotten_and_taken_back(machines, caplog):
    """When a voter stops, the standby gets its vote, and the stopped node is later forgotten. The status, the command
    and the log show these changes. When the node returns, it becomes a standby."""
    caplog.set_level("INFO", "replidict")
    (standby,) = machines.add(1)
    d, lost = machines.a_follower()
    assert [each.address for each in d.members() if each.standby] == [standby]
    assert (d.status().voter_count, d.status().standbys) == (3, (standby,))
    assert f"{standby}  standby" in stdout_of(d, "members") and f"standbys     {standby}" in stdout_of(d, "status")

    # A voter stops, and the standby replaces it.
    node_id = machines.nodes[lost].status().node_id
    began = time.time()
    machines.close(lost)
    wait_for_actions(d, lost, "demoted", "forgotten")
    assert {each.address: each.voter for each in d.members()} == dict.fromkeys(machines.nodes, True)
    promotion = next(each.last_change for each in d.members() if each.address == standby)
    assert promotion.reason == f"{standby} became a voter, because {lost} was closing"
    assert began < promotion.at < time.time()
    for change in d.status().member_changes:
        assert change.reason in stdout_of(d, "members")
        wait_until(lambda line=f"{standby}: {change.reason}": line in caplog.text, "other members log it, too")
    assert json.loads(stdout_of(d, "members", "--json"))["member_changes"][-1]["action"] == "forgotten"

    # The forgotten node returns with its old directory.
    d["meanwhile"] = 1
    returned = machines.open(lost)
    assert returned.get("meanwhile", linearizable=True) == 1
    assert (returned.status().node_id, returned.status().standbys) == (node_id, (lost,))
    wait_for_actions(returned, lost, "demoted", "forgotten", "returned")
    assert f"'{lost}' is no member" not in caplog.text


@pytest.mark.parametrize("share", [False, True])
def test_the_vote_has_moved_when_close_returns(tmp_path, share):
    """When the only voter is closed, `close` waits until the standby has taken over its vote, so the cluster keeps
    working."""
    old, new = free_addresses(2)
    arguments = {"discover": old, "voter_count": 1, "timeout": 60}
    with ExitStack() as stack:
        first = stack.enter_context(ReplicatedDict(tmp_path / "old", address=old, share=share, zone="a", **arguments))
        first["k"] = 1
        d = stack.enter_context(ReplicatedDict(tmp_path / "new", address=new, **arguments))
        assert d.wait_ready()
        first.close()
        assert d.increment("k") == 2
        assert {each.address: (each.voter, each.zone) for each in d.members()} == {old: (False, "a"), new: (True, None)}


EXITS_ON_SIGTERM = """
import signal, sys
from replidict import ReplicatedDict
d = ReplicatedDict(sys.argv[1], address=sys.argv[2], discover=sys.argv[2], voter_count=1, timeout=60)
assert signal.signal(signal.SIGTERM, lambda *_: sys.exit()) is signal.SIG_DFL
d["k"] = 1
sys.stdin.read()
"""


@pytest.mark.skipif(sys.platform == "win32", reason="there is no SIGTERM to handle")
def test_the_vote_moves_when_a_program_exits_on_sigterm(tmp_path):
    """The package installs no SIGTERM handler. If the program's own handler calls `sys.exit()`, the only voter hands
    its vote over before the process ends."""
    old, new = free_addresses(2)
    with (
        subprocess.Popen(
            [sys.executable, "-c", EXITS_ON_SIGTERM, tmp_path / "old", old], stdin=subprocess.PIPE
        ) as first,
        ReplicatedDict(tmp_path / "new", address=new, discover=old, voter_count=1, timeout=60) as d,
    ):
        wait_until(lambda: "k" in d and d.wait_ready(), "the new node is ready", 60)
        first.terminate()
        assert first.wait(60) == 0
        assert d.increment("k") == 2


def test_the_founders_are_spread_over_the_zones_which_are_shown(tmp_path):
    """A new cluster of five nodes in three zones chooses one voter in each zone from the start. The zones appear in the
    status, the commands and the metrics."""
    with ExitStack() as stack:
        machines = Machines(tmp_path, stack)
        machines.addresses = free_addresses(5)
        zones = dict(zip(machines.addresses, ("rack-a", "rack-a", "rack-a", "rack-b", "rack-c"), strict=True))
        d, *_ = [machines.open(address, zone=zone) for address, zone in zones.items()]
        wait_until(lambda: {each.address: each.zone for each in d.members()} == zones, "all zones are known", 60)
        assert (d.status().zone, d.status().voter_zones) == ("rack-a", ("rack-a", "rack-b", "rack-c"))
        assert not d.status().member_changes
        assert stdout_of(d, "members").count("rack-a") == 3 and "rack-a, rack-b, rack-c" in stdout_of(d, "status")
        registry = CollectorRegistry()
        registry.register(Collector(d))
        assert registry.get_sample_value("replidict_zone_voters", {"zone": "rack-b"}) == 1


@pytest.mark.parametrize("zone", ["", "a\nb", "x" * 101, 1])
def test_a_zone_is_a_short_printable_str(tmp_path, zone):
    with pytest.raises(ValueError, match=r"zone=.*: must be None, or a str of 1 to 100 printable characters"):
        ReplicatedDict(tmp_path, zone=zone)


def test_a_forgotten_member_reconnects_unless_it_was_removed(machines):
    """Two members are cut off until they are forgotten, and one of them is also removed. When the network is back, the
    first one rejoins. The removed one stops, and can only return with an empty directory."""
    d, _ = machines.a_follower()
    cut_off, removed = machines.add(2)
    machines.isolate(cut_off, removed)
    for address in (cut_off, removed):
        wait_for_actions(d, address, "forgotten")
    d.remove_peer(removed)
    machines.isolate()  # reconnects all nodes

    machines.nodes[cut_off]["back"] = 1
    wait_until(lambda: machines.nodes[removed].status().role == "removed", "it has stopped")
    machines.close(removed)
    with pytest.raises(RemovedError):
        machines.open(removed)
    assert inspect(machines.path(removed)).exit_code == 8  # the exit status for a removed node
    shutil.rmtree(machines.path(removed))
    assert machines.open(removed).get("back", linearizable=True) == 1


def test_a_forgotten_member_returns_after_all_others_were_replaced(machines):
    """A member that was forgotten while it was down rejoins and gets the data, even if all the members that it knew
    have been replaced since."""
    old = list(machines.addresses)
    (absent,) = machines.add(1)
    machines.nodes[absent]["k"] = 1
    machines.close(absent)
    wait_for_actions(machines.nodes[old[0]], absent, "forgotten")
    d = machines.nodes[machines.add(3)[0]]
    for address in old:
        d.remove_peer(address)
        machines.close(address)
        machines.addresses.remove(address)
    assert machines.open(absent).increment("k") == 2


def test_a_node_with_an_empty_directory_replaces_its_predecessor(machines, caplog):
    """A node that restarts with an empty directory replaces the old member at its address, gets the data, and becomes a
    voter. It doesn't log the removal of its predecessor, which happened before it joined."""
    caplog.set_level("INFO", "replidict")
    d, address = machines.a_follower()
    d["k"] = 1
    machines.close(address)
    shutil.rmtree(machines.path(address))
    assert machines.open(address).get("k", linearizable=True) == 1
    wait_for_actions(machines.nodes[address], address, "replaced", "promoted")
    removal = f"{address} was forgotten, because a node with an empty directory has taken over its address"
    wait_until(lambda: f"{address}: {address} became a voter" in caplog.text, "the new node logs what happens now")
    assert f"{d.status().address}: {removal}" in caplog.text and f"{address}: {removal}" not in caplog.text


@pytest.mark.skipif(sys.platform == "win32", reason="open files can't be removed")
def test_a_voter_that_is_restarted_without_a_vote_says_that_it_keeps_it(machines, caplog):
    _, address = machines.a_follower()
    machines.close(address)
    machines.open(address, voter=False)
    wait_until(lambda: "it already has a vote, and keeps it" in caplog.text, "it warns", 60)


def test_a_running_node_without_files_is_replaced(machines, caplog):
    """If the directory of a running voter is deleted, the node refuses its peers, saying that it has left the cluster.
    They demote it and then forget it."""
    machines.add(1)
    d, address = machines.a_follower()
    delete_directory(machines.path(address))
    wait_for_actions(d, address, "demoted", "forgotten")
    assert f"no connection to {address}: it refuses this node: {address} has left the cluster" in caplog.text
    assert f"is no member of the cluster that {address} is in" not in caplog.text
