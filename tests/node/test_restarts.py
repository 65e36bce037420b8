"""What a node concludes from being reopened: how long it was down, and that its previous process is dead."""

import shutil
import subprocess
import sys

import pytest

from replidict import ReplicatedDict
from replidict.node.lifecycle import node_runner
from replidict.runtime import operating_system
from replidict.storage import last_run
from tests.support.clusters import node_of
from tests.support.concurrency import run_script
from tests.support.platforms import needs_linux

pytestmark = pytest.mark.skipif(operating_system.boot_id() is None, reason="this system has no boot id")

HOUR = 3600


@pytest.fixture
def shift_clock(monkeypatch):
    """Shifts the boot clock of the nodes that are opened from now on."""
    return lambda seconds: monkeypatch.setattr(node_runner, "clock", lambda: operating_system.clock() + seconds)


@pytest.fixture
def path(tmp_path):
    """A directory with one key that has less than an hour to live, and one that has ten hours."""
    with ReplicatedDict(tmp_path / "d") as d:
        d.set("brief", 1, ttl=HOUR - 1)
        d.set("long", 1, ttl=10 * HOUR)
        d.backup(tmp_path / "backup")
    return tmp_path / "d"


def hours_counted(path):
    """Open the dict, and return by how many hours the ttl of the key "long" has run down."""
    with ReplicatedDict(path) as d:
        return round(10 - d.ttl("long") / HOUR)


def test_downtime_counts(path, shift_clock):
    """The time for which a node was closed counts towards ttls, so a key that has expired in the meantime is gone at
    the first read. Several outages add up."""
    shift_clock(HOUR)
    with ReplicatedDict(path) as d:
        assert list(d) == ["long"]
    shift_clock(3 * HOUR)
    assert hours_counted(path) == 3


@pytest.mark.parametrize("boot_id", ["another", None])
def test_the_boot_clock_does_not_count_after_a_reboot(path, shift_clock, monkeypatch, boot_id):
    """If the boot id has changed or is unknown, the boot clock may be that of another machine."""
    shift_clock(HOUR)
    monkeypatch.setattr(node_runner, "boot_id", lambda: boot_id)
    assert hours_counted(path) == 0


def test_short_runs_add_up_without_a_boot_id(path, monkeypatch):
    """Without a boot id, the time for which a node was open counts towards ttls, even if the runs were too short to log
    a `Tick`. The boot clock's time between runs doesn't."""
    shift = 0
    monkeypatch.setattr(node_runner, "boot_id", lambda: None)
    monkeypatch.setattr(node_runner, "clock", lambda: operating_system.clock() + shift)
    for _ in range(3):
        with ReplicatedDict(path):
            shift += 2
        shift += HOUR
    with ReplicatedDict(path) as d:
        assert 6 <= 10 * HOUR - d.ttl("long") < HOUR


def test_nothing_counts_after_a_restore(path, shift_clock):
    """Downtime doesn't count towards the ttls of a restored dict, even if the old node's record of its last run is
    copied into the new directory."""
    ReplicatedDict.restore(path.with_name("backup"), path.with_name("restored"))
    shutil.copy(path / last_run.NAME, path.with_name("restored"))
    shift_clock(HOUR)
    assert hours_counted(path.with_name("restored")) == 0


@pytest.mark.parametrize("damage", [lambda data: b"", lambda data: data.replace(b'"offset":-', b'"offset": ')])
def test_nothing_counts_if_the_record_is_damaged(path, shift_clock, damage):
    """If the record of the last run is damaged, the node still opens, and its downtime doesn't count towards ttls."""
    record = path / last_run.NAME
    record.write_bytes(damage(record.read_bytes()))
    shift_clock(HOUR)
    assert hours_counted(path) == 0


@pytest.mark.parametrize("replaced", [False, True])
def test_a_directory_that_was_taken_away_is_left_alone(d, tmp_path, replaced):
    """If a running node's directory is emptied or replaced, the node neither recreates its record of the last run, nor
    overwrites that of another node."""
    directory = tmp_path / "records"
    directory.mkdir()
    record = last_run.LastRun(node_of(d).store, directory, "boot", operating_system.clock)
    record.note_offset(1, 0)
    if replaced:
        directory.rename(tmp_path / "moved")
        directory.mkdir()
        (directory / last_run.NAME).write_bytes(b"theirs")
    else:
        (directory / last_run.NAME).unlink()
    record.note_offset(2, 0)
    assert [each.read_bytes() for each in directory.iterdir()] == [b"theirs"] * replaced


def test_the_wall_clock_does_not_count(path, monkeypatch):
    """Without a reboot, setting the date changes no ttl."""
    monkeypatch.setattr("time.time", lambda: 4e9)
    assert hours_counted(path) == 0


@pytest.mark.slow
@needs_linux("time namespaces")
def test_a_time_namespace_has_a_boot_id_of_its_own():
    """`boot_id()` is the same in another process, but differs in another time namespace, which has its own
    boot clock."""
    program = [sys.executable, "-c", "from replidict.runtime.operating_system import boot_id; print(boot_id())"]
    assert subprocess.check_output(program, text=True).strip() == operating_system.boot_id()
    unshare = ["unshare", "--user", "--map-root-user", "--time", "--boottime", str(HOUR), "--fork"]
    if not shutil.which("unshare") or subprocess.run([*unshare, "true"], capture_output=True).returncode:
        pytest.skip("time namespaces can't be made here")
    assert subprocess.check_output([*unshare, *program], text=True).strip() != operating_system.boot_id()


WITHOUT_PRIVILEGES = """
import ctypes, os
from replidict.runtime.operating_system import boot_id
if os.geteuid() == 0:
    os.setuid(65534)
else:
    ctypes.CDLL(None).prctl(4, 0, 0, 0, 0)  # PR_SET_DUMPABLE, which `setuid` also clears
print(boot_id())
"""


@pytest.mark.slow
@needs_linux("/proc")
def test_a_process_that_has_dropped_its_privileges_knows_its_boot_id():
    """Otherwise each restart would count as a reboot. Such a process can't list some of its own folders in /proc."""
    assert run_script(WITHOUT_PRIVILEGES).stdout.strip() == operating_system.boot_id()


KILLED_WORKER = """
import os, sys, threading, time
from replidict import ReplicatedDict
from tests.support.clusters import node_of
d = ReplicatedDict(sys.argv[1])
jobs, lease, lock = d.queue("jobs/", ttl=900), d.lease(ttl=900), d.lock("x", ttl=900)
d.set("worker", 1, lease=lease)
lock.acquire()
threading.Thread(target=jobs.get).start()
while not node_of(d).machine.coordination.queues.waiting:
    time.sleep(0.01)
os.kill(os.getpid(), 9)
"""


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
def test_the_leases_of_the_previous_process_end_at_once(tmp_path):
    """When a dict is reopened after a kill -9, the dead process's leased keys and locks are gone, and a new job doesn't
    go to its waiting request. In a copy of the directory they stay, because the process might still be running on the
    original."""
    assert run_script(KILLED_WORKER, str(tmp_path / "d")).returncode == -9
    shutil.copytree(tmp_path / "d", tmp_path / "copy")
    with ReplicatedDict(tmp_path / "copy") as d:
        d["flush"] = 1
        assert "worker" in d and len(d.locks()) == 1
    with ReplicatedDict(tmp_path / "d") as d:
        assert "worker" not in d and not d.locks()
        jobs = d.queue("jobs/")
        jobs.put("new")
        assert jobs.get(timeout=60).attempts == 1
