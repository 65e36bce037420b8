"""Damaged members repair themselves. For 1,000 seeds, run `python -m tests.simulator.repairs --seeds 1000`."""

from collections import Counter
from itertools import count

import pytest

from replidict import Options
from replidict.fsm import commands as cmd
from replidict.node.repair.files import NODE_FILES
from replidict.raft.elections import Elections
from replidict.version import LEVEL, OLDEST
from tests.simulator.damaged_machine import start
from tests.simulator.repairs import simulate
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios import repairs as scenarios
from tests.simulator.scenarios.basics import until, wait_for_leader


@pytest.mark.slow
def test_repairs_under_faults_lose_no_write():
    """While one of three disks is damaged, or two of five, repairs lose no write. `simulate` raises otherwise, and the
    assertion checks that the seeds cover the interesting cases.
    """
    counts = sum((simulate(seed) for seed in range(4)), Counter())
    assert all(counts[what] for what in ("repairs crashed", "leaders crashed", "snapshots", "acknowledged writes"))


@pytest.mark.slow
def test_a_repair_continues_after_a_crash_at_every_step():
    """A repair completes even if the process crashes before any one of its changes to a file."""
    for step in count(1):
        with new_cluster(step, 3, Options()) as cluster:
            _, (other, _) = start(cluster)
            if not scenarios.repaired(cluster, other, crash_at=step).crashes:
                break
    assert step > len(NODE_FILES)  # at least one crash for each file was tried


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "voters"),
    [
        (scenarios.a_voter_returns_to_two_successors, 5),
        (scenarios.a_reader_returns_to_three_successors, 3),
        (scenarios.an_empty_reader_returns_to_three_successors, 3),
        (scenarios.a_reader_returns_to_another_only_voter, 1),
    ],
)
def test_a_member_that_was_away_finds_its_cluster(scenario, voters):
    """A member rejoins its cluster after an absence in which all members that it can reach were replaced."""
    with new_cluster(0, voters, Options()) as cluster:
        scenario(cluster)


def test_the_origin_of_a_cluster_never_changes(monkeypatch):
    """If a new leader raises the feature level before it has applied its predecessor's `RaiseLevel`, the first origin
    stays. With a second origin, a member could mistake a snapshot for that of another cluster.
    """
    lead = Elections._lead

    def inherit_an_entry(self):
        lead(self)
        self._log.append(cmd.encode(cmd.RaiseLevel(OLDEST.level, "first")))

    monkeypatch.setattr(Elections, "_lead", inherit_an_entry)
    with new_cluster(0, 1, Options()) as cluster:
        cluster.start()
        node = wait_for_leader(cluster).node
        until(cluster, lambda: node.machine.level == LEVEL, "the level has risen")
        assert node.origin == "first"
