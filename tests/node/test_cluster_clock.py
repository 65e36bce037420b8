"""When a follower adopts the leader's time, and what it records for its next run."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

import pytest

from replidict.node.cluster_clock import ClockKeeper
from replidict.storage.last_run import LastRun
from tests.support.state_machine import new_state_machine


class Follower:
    """The clock of a follower in term 2, and the few parts of a node that it reads."""

    def __init__(self, directory):
        self.directory = directory
        self.seconds = 1000.0
        self.log = SimpleNamespace(last_term=2)
        self.restart()

    def restart(self):
        member = SimpleNamespace(identity=SimpleNamespace(cluster_id="c", node_id="n"), term=2)
        store = SimpleNamespace(member=member, log=self.log)
        engine = SimpleNamespace(clock=lambda: self.seconds, log=self.log, state=SimpleNamespace(term=2))
        self.clock = ClockKeeper(engine, new_state_machine(), LastRun(store, self.directory, "boot", engine.clock))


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
