"""No procedure of the manual leaves a trap for the next incident.

`test_runbook` pastes the steps into shells. Here the nodes run in this process, which is much cheaper, and each
procedure quotes the instructions that it depends on.
"""

import json
import shutil
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from secrets import token_hex

import pytest

from replidict import ReplicatedDict, ReplidictError
from replidict.raft.policy import autopilot
from tests.support.clusters import QUICK, founding_as_before_2, free_addresses, wait_until
from tests.support.command import inspect, stdout_of
from tests.support.restores import ALL, Machines
from tests.support.serving import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.exhaustive]

OPTIONS = replace(QUICK, archive_interval=0.1, heartbeat=0.02, election_timeout=0.2)


def as_told(instruction, page="operations/runbook.md"):
    """Check that the manual gives this instruction."""
    text = (ROOT / "docs" / page).read_text().replace("\n>", "\n")
    assert instruction in " ".join(text.split())


class Cluster(Machines):
    """Machines that keep their arguments from one start to the next, as a unit file does.

    `setup` is "discover", "peers" or "bootstrap". With `--bootstrap`, `serve` opens a node with only `address=`.
    """

    def __init__(self, root, setup):
        super().__init__(root)
        self.setup = setup
        self.archive = root / "archive"
        self.arguments = {"archive": self.archive, "options": OPTIONS, "timeout": 60}
        self.units = {}

    def start(self, number, **arguments):
        return super().start(number, **self.units[number], **arguments)

    def command(self, *words):
        return stdout_of(self.addresses[0], *map(str, words))

    def wait_for_voters(self):
        wait_until(lambda: all(d.status().failure_tolerance for d in self.nodes.values()), "all three vote")

    def restart(self, number):
        self.stop(number)
        self.start(number)
        self.wait_for_voters()

    def write(self, number, key):
        """Write a key, and wait until it is in the archive."""
        self.nodes[number][key] = True
        wait_until(lambda: self.nodes[number].status().archive_lag == 0, "the write is uploaded")

    def create(self):
        if self.setup == "bootstrap":
            self.bootstrap()
            return
        for number in ALL:
            self.units[number] = {self.setup: self.addresses}
            self.start(number)
        self.wait_for_voters()

    def bootstrap(self):
        for number in ALL:
            self.units[number] = {"join": self.addresses[0]} if number else {}
            self.start(number)
        self.wait_for_voters()
        as_told("Once others have joined it, list all members in `peers=` on every node", "operations/members.md")
        self.list_peers()

    def list_peers(self):
        """Restart the nodes one by one with the present addresses."""
        for number in ALL:
            self.units[number] = {"peers": self.addresses}
            self.restart(number)

    def grow_from(self, first):
        """Start one node, and then the others with empty directories. All keep their arguments."""
        self.start(first)
        for number in ALL:
            if number != first:
                self.wipe(number)
                self.start(number)
        self.wait_for_voters()

    def replace_member(self, number):
        """Follow "Replace a dead machine" for a node that has stopped."""
        self.wipe(number)
        as_told("Start the node with its usual arguments.")
        self.start(number)
        self.wait_for_voters()

    def restore_from(self, source, *options):
        self.wipe(0)
        self.command("restore", source, self.path(0), "--address", self.addresses[0], *options)
        self.grow_from(0)

    def move_abandoned_folder(self):
        as_told("another cluster id than `replidict status`, move the folder in the line `archive`")
        done = inspect(self.archive, "--json")
        assert done.exit_code == 0 or "two histories overlap" in done.stderr, done.output  # once this cluster uploads
        newest = json.loads(done.stdout)
        assert newest["cluster_id"] != self.nodes[0].status().cluster_id
        Path(newest["archive"]).rename(self.root / "abandoned")

    def accepts_write_when_empty(self, number, key):
        """Whether a stopped machine acknowledges a write if it starts with an empty directory. It gets no archive,
        because that would keep it from creating a cluster, and not every user has one."""
        path = self.root / "empty"
        shutil.rmtree(path, ignore_errors=True)
        arguments = {"address": self.addresses[number], "options": OPTIONS, "timeout": 0.3, **self.units[number]}
        with suppress(ReplidictError), ReplicatedDict(path, secret=self.arguments.get("secret"), **arguments) as d:
            # A node without peers is sure to lead, however slow this machine is.
            d.set(key, True, timeout=0.3 if self.units[number] else 60)
            return True
        return False


# -- the procedures ---------------------------------------------------------------------------------------------------


def only_set_up(cluster):
    """Change nothing, to test the recipe of the set-up itself."""


def replace_a_machine(cluster):
    cluster.stop(0)
    cluster.replace_member(0)


def move_a_node(cluster):
    old_address = cluster.addresses[0]
    cluster.addresses = [*free_addresses(1), *cluster.addresses[1:]]
    if cluster.setup == "discover":
        switch_to_discover(cluster)
        return
    with cluster.nodes.pop(0):
        cluster.nodes[1].add_peer(cluster.addresses[0])
        cluster.units[0] = {"peers": cluster.addresses}
        with ReplicatedDict(cluster.root / "new", address=cluster.addresses[0], options=OPTIONS, **cluster.units[0]):
            wait_until(lambda: sum(member.voter for member in cluster.nodes[1].members()) == 4, "the new node votes")
            cluster.nodes[1].remove_peer(old_address)
    cluster.wipe(0)
    (cluster.root / "new").rename(cluster.path(0))
    cluster.start(0)
    cluster.wait_for_voters()
    as_told("Then give every node the list of the members as they are now.", "operations/members.md")
    cluster.list_peers()


def switch_to_discover(cluster):
    cluster.setup = "discover"
    for number in ALL:
        cluster.units[number] = {"discover": cluster.addresses}
        cluster.restart(number)


def change_the_voter_count(cluster):
    """The lowest count is the riskiest, because one empty node is then a majority."""
    switch_to_discover(cluster)
    for number in ALL:
        cluster.units[number]["voter_count"] = 1
        cluster.restart(number)
    cluster.close()
    assert not cluster.accepts_write_when_empty(0, "alone")
    for number in ALL:
        cluster.units[number]["voter_count"] = 3
        cluster.start(number)
    cluster.wait_for_voters()


def rotate_the_secret(cluster):
    old, new = token_hex(), token_hex()
    cluster.close()
    cluster.arguments["secret"] = old
    for number in ALL:
        cluster.start(number)
    for secrets in ([old, new], [new, old], [new]):
        cluster.arguments["secret"] = secrets
        for number in ALL:
            cluster.restart(number)


def recover(cluster):
    """The survivor is not the node that had `--bootstrap`."""
    cluster.close()
    cluster.recover(1)
    cluster.grow_from(1)


def shrink_and_grow(cluster):
    for number in (2, 1):
        cluster.nodes[0].remove_peer(cluster.addresses[number])
        cluster.stop(number)
    cluster.stop(0)
    cluster.recover(0)
    cluster.grow_from(0)


def undo_a_recovery(cluster):
    cluster.close()
    for number in (1, 2):
        cluster.path(number).rename(cluster.root / f"{number}.old")
    cluster.recover(0)
    cluster.grow_from(0)
    cluster.write(0, "abandoned")
    cluster.close()
    for number in (1, 2):
        cluster.wipe(number)
        (cluster.root / f"{number}.old").rename(cluster.path(number))
        cluster.start(number)
    cluster.replace_member(0)
    cluster.move_abandoned_folder()


def keep_the_older_of_two_clusters(cluster):
    """The mistaken node runs without `peers=` or `discover=`, as if it couldn't reach the others."""
    cluster.stop(0)
    cluster.recover(0)
    wait_until(lambda: any(d.status().is_leader for d in cluster.nodes.values()), "the old cluster has a leader")
    with ReplicatedDict(cluster.path(0), address=cluster.addresses[0], **cluster.arguments) as d:
        d["abandoned"] = True
    cluster.replace_member(0)
    cluster.move_abandoned_folder()


def restore_the_archive(cluster):
    cluster.close()
    cluster.restore_from(cluster.archive)


def restore_before_an_entry(cluster):
    cluster.close()
    stopped = cluster.path(0).rename(cluster.root / "stopped")
    cluster.restore_from(stopped, "--at", 1)


def copy_the_keys_to_a_new_cluster(cluster):
    cluster.close()
    stopped = cluster.path(0).rename(cluster.root / "stopped")
    as_told("with empty directories and, if you use one, an empty archive")
    shutil.rmtree(cluster.archive)
    for number in ALL:
        cluster.wipe(number)
    cluster.create()
    cluster.command("revert", stopped, "--at", 1, "--other-cluster", "--node", cluster.addresses[0])


def purge_deleted_values(cluster):
    cluster.nodes[0].backup(cluster.backup)
    cluster.close()
    [old_folder] = cluster.archive.iterdir()
    cluster.restore_from(cluster.backup)
    shutil.rmtree(old_folder)


PROCEDURES = [
    only_set_up, replace_a_machine, move_a_node, switch_to_discover, recover, shrink_and_grow, undo_a_recovery,
    keep_the_older_of_two_clusters, restore_the_archive, restore_before_an_entry, copy_the_keys_to_a_new_cluster,
    purge_deleted_values, change_the_voter_count, rotate_the_secret,
]  # fmt: skip


@pytest.mark.parametrize("setup", ["discover", "peers", "bootstrap"])
@pytest.mark.parametrize("procedure", PROCEDURES)
def test_a_procedure_leaves_no_trap(tmp_path, monkeypatch, procedure, setup):
    """Afterwards, no node with an empty directory creates a second cluster, whether or not the others are running, and
    a restore of the archive has the latest writes."""
    monkeypatch.setattr(autopilot, "RECONNECT", 0.5)  # each replacement with `discover=` waits this long
    with closing(Cluster(tmp_path, setup)) as cluster:
        cluster.create()
        cluster.write(0, "old")
        cluster.assert_one_cluster("old")
        procedure(cluster)
        cluster.assert_one_cluster("old")
        units = cluster.units.copy()

        acknowledged = {"old"}
        for number in ALL:
            cluster.stop(number)
            cluster.replace_member(number)
            cluster.write(number, f"replaced {number}")
            acknowledged.add(f"replaced {number}")
        latest = cluster.nodes[0].snapshot(linearizable=True)
        assert acknowledged <= set(latest)

        cluster.close()
        cluster.units = units
        assert [number for number in ALL if cluster.accepts_write_when_empty(number, "alone")] == []

    ReplicatedDict.restore(cluster.archive, tmp_path / "restored")
    with ReplicatedDict(tmp_path / "restored") as d:
        assert d.snapshot() == latest


def test_the_data_outlives_a_second_cluster_of_empty_founders(tmp_path):
    """A release before 2.0 has created both clusters, with the same id. The one with the data has no majority."""
    with closing(Cluster(tmp_path, "peers")) as cluster:
        with founding_as_before_2():
            cluster.create()
            cluster.write(0, "old")
            cluster.close()
            for number in (1, 2):
                cluster.wipe(number)
                cluster.start(number, archive=None)
        cluster.nodes[1]["stray"] = True
        cluster.start(0)
        wait_until(lambda: cluster.nodes[0].status().other_cluster, "the clusters meet")
        cluster.close()

        as_told("run `replidict restore node.other saved` and `replidict export --node ./saved`")
        cluster.command("restore", cluster.path(1), tmp_path / "saved")
        assert "stray" in cluster.command("export", "--node", tmp_path / "saved")
        as_told("from its own directories only")
        cluster.recover(0)
        cluster.grow_from(0)
        cluster.assert_one_cluster("old")
