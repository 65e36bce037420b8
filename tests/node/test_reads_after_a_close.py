"""A node that was closed is readable when it starts without a majority, and its plain reads never go back."""

import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest import mock

import pytest

from replidict import Options, OutcomeUnknown, ReadTimeout, ReplicatedDict
from replidict.storage import high_water_mark, last_run
from tests.compat.old_release import sources
from tests.support.clusters import (
    free_addresses,
    leader_of,
    node_of,
    open_member,
    opener_for,
    wait_for_leader,
    wait_until,
)
from tests.support.concurrency import raised_by
from tests.support.storage import directory_in_memory
from tests.support.syncs import around_syncs

REFUSED = "ReadTimeout"


class Pair(ExitStack):
    """Two nodes, whose leader keeps leading without the other. The key "k" is "old"."""

    def __init__(self, root):
        super().__init__()
        self.root = root
        self.addresses = free_addresses(2)

    def start(self):
        hurried = Options(heartbeat=0.03, election_timeout=0.1)
        nodes = [self.open(address, options=hurried) for address in self.addresses]
        leader_of(nodes)
        wait_for_leader(nodes, 1.0)
        self.leader = leader_of(nodes)
        wait_for_leader(nodes)
        (self.follower,) = [node for node in nodes if node is not self.leader]
        self.leader["k"] = "old"
        self.follower.barrier()

    def path(self, node):
        return self.root / f"n{self.addresses.index(node.status().address)}"

    def open(self, address, **arguments):
        number = self.addresses.index(address)
        return self.enter_context(open_member(self.root, self.addresses, number, timeout=60, **arguments))

    def read_alone(self, node, path=None):
        """Start a closed node, or a copy of its directory, where it finds no peer, and read "k"."""
        address = node.status().address
        peers = [each for each in self.addresses if each != address]
        with ReplicatedDict(path or self.path(node), address=address, peers=peers) as d:
            try:
                return d.get("k", "gone", timeout=0)
            except ReadTimeout:
                return REFUSED

    def leave_a_write_uncommitted(self):
        self.follower.close()
        write = partial(self.leader.set, "k", "new", timeout=0.02)
        wait_until(lambda: raised_by(write) is OutcomeUnknown, "the write is sent")
        state = node_of(self.leader).engine.state
        wait_until(lambda: state.log.last_index > state.last_applied, "the write is in the log")

    def close_the_follower_before_it_applies_a_write(self):
        """Its next run will show that write, without any change of its log or its term."""
        with mock.patch.object(node_of(self.follower).engine, "apply"):
            self.leader["k"] = "new"
            self.follower.close()


@pytest.fixture
def pair():
    with directory_in_memory() as root, Pair(root) as pair:
        pair.start()
        yield pair


@contextmanager
def noting_syncs(file):
    """Yield a list that gets the file's content at each of its syncs."""
    synced = []

    @contextmanager
    def noting(descriptor):
        yield
        if os.path.samestat(os.fstat(descriptor), file.stat()):
            synced.append(file.read_bytes())

    with around_syncs(noting):
        yield synced


def test_a_close_during_a_write(pair):
    """The node shows what it had shown before, however often it is started alone, and after a reboot."""
    pair.leave_a_write_uncommitted()
    pair.leader.close()
    assert pair.read_alone(pair.leader) == "old"
    with mock.patch("replidict.node.lifecycle.node_runner.boot_id", return_value="another"):
        assert pair.read_alone(pair.leader) == "old"


def test_a_close_does_not_make_up_for_a_crash(pair):
    """A node that could not be read before its close can't be read after it."""
    pair.leave_a_write_uncommitted()
    pair.leader.close()
    (pair.path(pair.leader) / last_run.NAME).unlink()
    assert [pair.read_alone(pair.leader), pair.read_alone(pair.leader)] == [REFUSED, REFUSED]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "attached", "connected", "connected-none"])
def test_a_key_that_a_reader_saw_expire_stays_gone(pair, kind):
    """Without a majority, the key is only hidden. The node's own program need not have looked at it."""
    leader = pair.leader
    reader = leader if kind == "own" else pair.enter_context(opener_for(leader, pair.path(leader), kind, timeout=60)())
    reader.set("k", "old", ttl=3600)
    pair.follower.close()
    node = node_of(leader)
    node.call_and_wait(lambda: node.cluster_clock.skip_to(node.cluster_clock.now() + 3_601_000))
    wait_until(lambda: node.machine.hidden, "the key is hidden")
    if kind != "connected-none":  # a program without a copy waits for the removal
        wait_until(lambda: "k" not in reader, "the reader sees the key expire")
    reader.close()
    leader.close()
    assert [pair.read_alone(leader), pair.read_alone(leader)] == [REFUSED, REFUSED]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["attached", "connected", "connected-none"])
def test_other_programs_read_after_a_close_during_a_write(pair, kind):
    """A program that uses the restarted node sees what an earlier one has seen there."""
    leader = pair.leader
    with opener_for(leader, pair.path(leader), kind, timeout=60)() as program:
        program["k"] = "seen"
    pair.leave_a_write_uncommitted()
    leader.close()
    reopened = pair.open(leader.status().address)
    with opener_for(reopened, pair.path(leader), kind, timeout=60)() as program:
        assert program["k"] == "seen"


def test_an_ordinary_start_syncs_no_record(pair):
    """Without an unapplied write in the log, the node doesn't need the record of its close."""
    pair.follower.close()
    pair.leader.close()
    with noting_syncs(pair.path(pair.leader) / last_run.NAME) as synced:
        assert pair.read_alone(pair.leader) == "old"
    assert not synced


def test_a_record_that_can_not_be_erased_does_not_count(pair):
    """It might come back after a power cut."""
    pair.leave_a_write_uncommitted()
    pair.leader.close()
    with mock.patch.object(last_run, "sync", side_effect=OSError):
        assert pair.read_alone(pair.leader) == REFUSED


def as_unsynced(path):
    """Return a function that puts the files that a node doesn't sync back into their present state, in a directory."""
    contents = {name: (path / name).read_bytes() for name in (last_run.NAME, high_water_mark.NAME)}

    def put_back(directory):
        for name, content in contents.items():
            (directory / name).write_bytes(content)

    return put_back


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="the files of a running node can't be copied")
@pytest.mark.parametrize("has_failed_start", [False, True])
def test_a_power_cut_at_each_step_of_the_next_start(pair, has_failed_start):
    """The power is cut at each sync of the start, and after the node has shown more. A start that fails afterwards
    removes the write-ahead log, so that nothing else tells of the power cut."""
    follower = pair.follower
    path = pair.path(follower)
    pair.close_the_follower_before_it_applies_a_write()
    lose_unsynced = as_unsynced(path)
    disks = []

    def cut_the_power():
        disk = pair.root / f"cut{len(disks)}"
        subprocess.run(["cp", "-R", path, disk], check=True)  # closing the files in this process would drop its locks
        lose_unsynced(disk)
        if synced:
            (disk / last_run.NAME).write_bytes(synced[-1])
        disks.append(disk)

    @contextmanager
    def cutting(descriptor):
        cut_the_power()
        yield
        cut_the_power()

    with noting_syncs(path / last_run.NAME) as synced, around_syncs(cutting):
        reopened = pair.open(follower.status().address)
    assert reopened.wait_ready(60) and reopened["k"] == "new"
    cut_the_power()
    reopened.close()
    pair.leader.close()

    for disk in disks if has_failed_start else []:
        with pytest.raises(ValueError, match="belongs to the node"):
            ReplicatedDict(disk)
    *during_the_start, afterwards = [pair.read_alone(follower, disk) for disk in disks]
    assert set(during_the_start) <= {"old", REFUSED}
    assert afterwards == REFUSED


def test_a_record_that_comes_back_after_the_log_has_grown(pair):
    """A start that didn't need the record hasn't erased it durably. The next run may have shown the new write."""
    leader = pair.leader
    path = pair.path(pair.follower)
    pair.follower.close()
    record = (path / last_run.NAME).read_bytes()
    pair.follower = pair.open(pair.follower.status().address)
    assert pair.follower.wait_ready(60)
    pair.close_the_follower_before_it_applies_a_write()
    leader.close()
    (path / last_run.NAME).write_bytes(record)
    assert pair.read_alone(pair.follower) == REFUSED


EARLIER_RUN = """
import os, sys
from replidict import ReplicatedDict, __version__
path, address, peer, ending = sys.argv[1:]
d = ReplicatedDict(path, address=address, peers=[peer], timeout=60)
assert __version__ == "2.0.0" and d.wait_ready(60) and d["k"] == "new"
if ending == "close":
    d.close()
os._exit(0)
"""


@pytest.fixture
def at_level_8(monkeypatch):
    """Keeps the cluster at the level of 2.0.0."""
    monkeypatch.setattr("replidict.node.feature_level.FeatureLevel._highest_possible", lambda self: 8)


@pytest.mark.slow
@pytest.mark.parametrize(("ending", "expected"), [("close", "new"), ("power cut", REFUSED)])
def test_a_run_of_an_earlier_release_in_between(at_level_8, pair, ending, expected):
    """That run shows more, and its change of the file `last-run` is lost. The record of the close doesn't count."""
    follower = pair.follower
    path = pair.path(follower)
    pair.close_the_follower_before_it_applies_a_write()
    record = (path / last_run.NAME).read_bytes()
    lose_unsynced = as_unsynced(path)
    arguments = [path, follower.status().address, pair.leader.status().address, ending]
    subprocess.run([sys.executable, "-c", EARLIER_RUN, *arguments], cwd=sources("2.0.0"), check=True, timeout=120)
    pair.leader.close()
    (path / last_run.NAME).write_bytes(record)
    if ending == "power cut":
        lose_unsynced(path)
    assert pair.read_alone(follower) == expected
