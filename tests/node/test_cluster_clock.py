"""When a follower adopts the leader's time, what it records for its next run, and how it goes on as the leader."""

import shutil
from types import SimpleNamespace
from unittest import mock

import pytest

from replidict.fsm import commands as cmd
from replidict.node.cluster_clock import ClockKeeper
from replidict.storage.last_run import LastRun
from tests.support.state_machine import new_state_machine


class Follower:
    """The clock of a follower in term 2, and the few parts of a node that it reads."""

    def __init__(self, directory):
        self.directory = directory
        self.seconds = 1000.0
        self.log = SimpleNamespace(last_index=0, last_term=2)
        self.restart()

    def restart(self):
        member = SimpleNamespace(identity=SimpleNamespace(cluster_id="c", node_id="n"), term=2)
        file = SimpleNamespace(wal=None)
        store = SimpleNamespace(member=member, log=self.log, file=file, applied=SimpleNamespace(index=0))
        self.engine = SimpleNamespace(clock=lambda: self.seconds, log=self.log, state=SimpleNamespace(term=2))
        self.last_run = LastRun(store, self.directory, "boot", self.engine.clock)
        self.clock = ClockKeeper(self.engine, new_state_machine(), self.last_run)


@pytest.fixture
def follower(tmp_path):
    return Follower(tmp_path)


def test_a_later_time_waits_for_the_leader_s_entries(follower):
    """While a follower's log may have entries that the leader lacks, the follower adopts the leader's time only if that
    is earlier than its own."""
    follower.clock.set_from_leader(5000)
    follower.log.last_term = 1  # the log has no entry of the current term, which is 2
    for reported, adopted in ((900_000, 5000), (0, 0)):
        follower.clock.set_from_leader(reported)
        assert follower.clock.now() == adopted


def test_a_snapshot_sets_the_time_back(follower):
    """Installing a snapshot resets a follower's clock, because the deadlines in it may have been set by a leader whose
    clock was behind."""
    follower.clock.set_from_leader(900_000)
    follower.clock.on_snapshot_installed()
    assert follower.clock.now() == 0


def test_jitter_causes_no_writes(follower):
    """A follower records the leader's time once, not at every heartbeat with a slightly different delay. After a
    restart, its time is close to the leader's, and never later."""
    with mock.patch.object(LastRun, "_write", autospec=True, side_effect=LastRun._write) as write:
        for beat in range(100):
            follower.seconds += 0.125
            follower.clock.set_from_leader(reported := 5000 + 125 * beat - beat % 7 * 10)
    assert write.call_count == 1
    follower.restart()
    assert reported - 200 <= follower.clock.now() <= reported


def test_nothing_counts_if_the_boot_clock_has_gone_back(follower):
    """If the boot clock has gone back at a restart, the follower discards its recorded time. The record must be from
    another clock, whatever the boot id says."""
    follower.clock.set_from_leader(900_000)
    follower.seconds -= 1
    follower.restart()
    assert follower.clock.now() == 0


@pytest.mark.parametrize("back", [150, 800_000])
def test_an_earlier_time_outlasts_a_restart(follower, back):
    """A follower whose clock was ahead of the leader's doesn't return to its own time."""
    follower.clock.set_from_leader(900_000)
    follower.clock.set_from_leader(900_000 - back)
    follower.restart()
    assert 0 < follower.clock.now() <= 900_000 - back


def test_nothing_counts_if_the_log_has_a_later_term(follower):
    """The leader of that term may have set deadlines by a clock that was behind the recorded time."""
    follower.clock.set_from_leader(900_000)
    follower.log.last_term = 3
    follower.restart()
    assert follower.clock.now() == 0


def test_a_copy_of_the_directory_ends_no_leases(tmp_path):
    """Only the original directory's lock proves that the earlier processes are dead."""
    (tmp_path / "original").mkdir()
    follower = Follower(tmp_path / "original")
    for ids in (range(10), range(20, 30)):
        follower.last_run.note_leases(ids)
        follower.restart()
    assert follower.last_run.dead_leases == [range(10), range(20, 30)]
    assert Follower(shutil.copytree(follower.directory, tmp_path / "copy")).last_run.dead_leases == []


@pytest.mark.parametrize(("ticks", "expected"), [([], 7000), ([6000], 7000), ([9000], 9000), ([8000, 9000], 9000)])
def test_an_election_neither_shortens_nor_restarts_a_ttl(follower, ticks, expected):
    """A new leader goes on from the last reported time plus what has passed since, or from a later `Tick` in its log.
    It logs its time before each entry that needs it."""
    commands = [cmd.encode(cmd.Tick(each)) for each in ticks]
    entries = [SimpleNamespace(index=index, command=command) for index, command in enumerate(commands, 1)]
    follower.log.entries_from = lambda first, size: entries[first - 1 :]
    follower.log.last_index = len(entries)
    follower.engine.replicated_log = commands
    follower.clock.set_from_leader(5000)
    follower.seconds += 2
    follower.engine.state = SimpleNamespace(term=3, last_applied=0)
    assert follower.clock.time_for_followers() == expected
    for milliseconds in range(3):
        follower.clock.note_time()
        assert cmd.decode(commands[-1]) == cmd.Tick(expected + milliseconds)
        follower.seconds += 0.0011


@pytest.mark.parametrize(("kind", "ticks"), [(cmd.TimedBatch, [cmd.Tick(4000)]), (cmd.Batch, [])])
def test_a_new_leader_begins_with_a_tick_if_its_log_may_set_deadlines(follower, kind, ticks):
    """A key of an unapplied entry may have expired during the outage, and a waiting write must not find it."""
    unapplied = SimpleNamespace(index=1, command=cmd.encode(kind(1, 1, 0, [])))
    follower.log.entries_from = lambda first, size: [unapplied]
    follower.log.last_index = 1
    appended = []
    follower.engine.replicated_log = appended
    follower.engine.transfer = SimpleNamespace(target=None)
    follower.engine.state = SimpleNamespace(term=3, last_applied=0, is_leader=True)
    follower.seconds += 4
    for _ in range(2):
        follower.clock.step()
    assert [*map(cmd.decode, appended)] == ticks
