"""After a reboot, a cluster's only voter counts the downtime by its wall clock, except for leases."""

import asyncio
import shutil
import time
from itertools import count

import pytest

from replidict import Options, ReplicatedDict
from replidict.fsm.coordination import PER_ENTRY_MAX
from replidict.node.lifecycle import node_runner
from replidict.node.raft_node import RaftNode
from replidict.storage import last_run
from replidict.testing import simulate
from tests.support.clusters import QUICK, free_addresses, opener_for, standing_still, wait_until
from tests.support.command import inspect

HOUR = 3600
YEAR = 365 * 24 * HOUR


@pytest.fixture
def set_clock(monkeypatch):
    """A function that moves the wall clock by some seconds."""
    return lambda seconds: monkeypatch.setattr(time, "time", lambda before=time.time: before() + seconds)


@pytest.fixture
def reboot(monkeypatch, set_clock):
    """A function that reboots the machine. Afterwards, its wall clock is some seconds later."""
    boots = count()

    def reboot(seconds):
        boot_id = f"boot {next(boots)}"
        monkeypatch.setattr(node_runner, "boot_id", lambda: boot_id)
        set_clock(seconds)

    return reboot


def fill(d):
    """Add what ends within an hour, a key with ten hours to live, and a key with a lease of an hour."""
    d.set("brief", 1, ttl=HOUR)
    d.set("long", 1, ttl=10 * HOUR)
    d.create_token("guest", read="reports/", ttl=HOUR)
    d.queue("jobs/").put("reminder", delay=HOUR)
    lease = d.lease(HOUR)
    d.set("leased", 1, lease=lease)
    return lease


def copy_files(source, target):
    """Copy a running node's directory as a kill would leave it."""
    return shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.sock"))


@pytest.fixture
def stopped(tmp_path):
    """The directories of a filled dict that was killed, and of one that was closed."""
    with ReplicatedDict(tmp_path / "closed") as d, fill(d), standing_still(d):
        copy_files(tmp_path / "closed", tmp_path / "killed")
    return {how: tmp_path / how for how in ("killed", "closed")}


def hours_counted(d):
    return round(10 - d.ttl("long") / HOUR)


def hours_counted_at(path):
    with ReplicatedDict(path) as d:
        return hours_counted(d)


def assert_two_hours_have_passed(d):
    assert "brief" not in d and hours_counted(d) == 2
    assert not d.tokens()
    assert d.queue("jobs/").counts().waiting == 1


@pytest.mark.parametrize("how", ["killed", "closed", "without its record"])
def test_the_first_read_sees_nothing_overdue(stopped, reboot, how):
    """Keys and tokens have expired, and delayed jobs are due. The next reboot doesn't count that time again."""
    path = stopped.get(how, stopped["killed"])
    if how == "without its record":  # the file is never synced
        (path / last_run.NAME).unlink()
    reboot(2 * HOUR)
    with ReplicatedDict(path) as d:
        assert_two_hours_have_passed(d)
    reboot(HOUR)
    assert hours_counted_at(path) == 3


def test_more_keys_than_one_entry_removes_are_gone_at_once(tmp_path, reboot):
    """The dict opens only when all of them have expired."""
    with ReplicatedDict(tmp_path) as d:
        d.set_many(dict.fromkeys(range(2 * PER_ENTRY_MAX + 1)), ttl=HOUR)
    reboot(2 * HOUR)
    with ReplicatedDict(tmp_path) as d:
        assert len(d) == 0


def test_a_crash_at_any_step_neither_loses_the_downtime_nor_ends_a_lease(stopped, reboot, tmp_path, monkeypatch):
    """The lease keeps its hour, and the downtime counts once, whenever the first run after the reboot is killed."""
    path = stopped["killed"]
    crashes = []

    def crash_after(function):
        def call(*arguments):
            function(*arguments)
            crashes.append(copy_files(path, tmp_path / f"crash {len(crashes)}"))

        return call

    def recover(node, recover=RaftNode.recover):
        with monkeypatch.context() as patch:
            patch.setattr(node.store, "commit", crash_after(node.store.commit))
            patch.setattr(last_run, "_write", crash_after(last_run._write))
            recover(node)

    reboot(2 * HOUR)
    with monkeypatch.context() as patch:
        patch.setattr(RaftNode, "recover", recover)
        ReplicatedDict(path).close()
    assert len(crashes) >= 3
    for crashed in crashes:
        with ReplicatedDict(crashed) as d:
            assert_two_hours_have_passed(d)
            assert d.ttl("leased") == pytest.approx(HOUR, abs=120)


@pytest.mark.parametrize("clock", ["set back", "unset now", "unset before"])
def test_an_earlier_or_unset_clock_counts_nothing(tmp_path, reboot, set_clock, clock):
    """No ttl becomes shorter or longer."""
    since_1970 = time.time() - YEAR
    if clock == "unset before":
        set_clock(-since_1970)
    with ReplicatedDict(tmp_path) as d:
        fill(d)
    reboot({"set back": -2 * HOUR, "unset now": -since_1970, "unset before": since_1970}[clock])
    assert hours_counted_at(tmp_path) == 0


@pytest.mark.parametrize(("correction", "downtime"), [(YEAR, 0), (-YEAR, YEAR)])
def test_the_lesser_of_the_two_downtimes_counts(tmp_path, reboot, set_clock, correction, downtime):
    """The clock was wrong at the last write, or at the close."""
    with ReplicatedDict(tmp_path) as d:
        d.set("long", 1, ttl=10 * HOUR)
        set_clock(correction)
    reboot(downtime + 2 * HOUR)
    assert hours_counted_at(tmp_path) == 2


def test_nothing_counts_below_level_9(tmp_path, reboot):
    """The previous release could not read the command."""
    options = Options(max_feature_level=8)
    with ReplicatedDict(tmp_path, options=options) as d:
        fill(d)
    reboot(2 * HOUR)
    with ReplicatedDict(tmp_path, options=options) as d:
        assert hours_counted(d) == 0 and d.status().feature_level == 8


@pytest.mark.parametrize("count_downtime", [True, False])
def test_a_reboot_before_the_first_start_of_a_restored_node_counts(stopped, reboot, tmp_path, count_downtime):
    """It doesn't if the restore was told to count no downtime."""
    ReplicatedDict.restore(stopped["closed"], tmp_path / "new", count_downtime=count_downtime)
    reboot(2 * HOUR)
    assert hours_counted_at(tmp_path / "new") == (2 if count_downtime else 0)


def test_the_history_has_the_downtime_once(stopped, reboot, tmp_path):
    """`inspect` shows it, and a restore replays it without adding it again."""
    reboot(2 * HOUR)
    assert hours_counted_at(stopped["killed"]) == 2
    assert "s of downtime" in inspect(stopped["killed"], "--entries", "10").output
    ReplicatedDict.restore(stopped["killed"], tmp_path / "new")
    with ReplicatedDict(tmp_path / "new") as d:
        assert_two_hours_have_passed(d)
        assert d.ttl("leased") == pytest.approx(HOUR, abs=120)


@pytest.mark.slow
def test_several_voters_count_nothing(tmp_path, reboot):
    """A cluster never trusts one clock."""
    peers = free_addresses(2)

    def open_node(number):
        return ReplicatedDict(tmp_path / str(number), address=peers[number], peers=peers, options=QUICK, timeout=60)

    with open_node(0) as d, open_node(1):
        d.set("long", 1, ttl=10 * HOUR)
    reboot(2 * HOUR)
    with open_node(0) as d, open_node(1):
        d.set("tick", 1, ttl=1)
        assert hours_counted(d) == 0


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["replica", "connected", "connected-part", "connected-none"])
def test_other_copies_follow_and_keep_their_locks(tmp_path, reboot, kind):
    """A process that has kept running sees the keys expire, and its lock gets no second holder."""
    address, other = free_addresses(2)

    def open_voter():
        return ReplicatedDict(tmp_path / "voter", address=address, options=QUICK, timeout=60)

    with open_voter() as voter:
        if kind == "replica":
            d = ReplicatedDict(tmp_path / "replica", address=other, join=address, voter=False, timeout=60)
        else:
            d = opener_for(voter, tmp_path / "voter", kind, timeout=60)()
        d.wait_ready(60)
        lease = fill(d)
        lock = d.lock("migration", ttl=HOUR)
        assert lock.acquire()
    reboot(2 * HOUR)
    with open_voter() as voter, d:
        assert not voter.lock("migration").acquire(blocking=False)
        assert d.get("brief", linearizable=True) is None
        wait_until(lambda: hours_counted(d) == 2, "the process has the new time")
        assert d.ttl("leased") == pytest.approx(HOUR, abs=120) and not lease.lost.is_set()


@pytest.mark.slow
def test_a_simulated_power_loss_counts():
    """A lone node that comes back never shows a key whose ttl ran out while it was off."""
    ends = {}
    late = []

    async def program(d, node, random):
        now = asyncio.get_running_loop().time
        late.extend(now() - ends[key] for key in d if key in ends)
        while True:
            key = random.random()
            await d.set(key, 1, ttl=0.3)
            ends[key] = now() + 0.3
            await asyncio.sleep(0.1)

    results = [simulate(program, seed=seed, nodes=1, seconds=20, faults=["crash"]) for seed in range(4)]
    assert any(result.faults["power loss"] for result in results), "choose other seeds"
    assert max(late, default=0) < 0.1
