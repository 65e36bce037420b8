"""Damaged members repair themselves. For 1,000 seeds, run `python -m tests.simulator.repairs --seeds 1000`."""

from __future__ import annotations

from collections import Counter
from itertools import count

import pytest

from replidict import Options
from replidict.repair.files import NODE_FILES
from tests.simulator.damaged_machine import start
from tests.simulator.repair_scenarios import repaired
from tests.simulator.repairs import simulate
from tests.simulator.run_under_faults import new_cluster

pytestmark = pytest.mark.simulated


def test_repairs_under_faults_lose_no_write():
    """One of three disks is damaged, or two of five."""
    counts = sum((simulate(seed) for seed in range(4)), Counter())
    assert all(counts[what] for what in ("repairs crashed", "leaders crashed", "snapshots", "acknowledged writes"))


def test_a_repair_continues_after_a_crash_at_every_step():
    """The process dies before each change to a file in turn."""
    for step in count(1):
        with new_cluster(step, 3, Options()) as cluster:
            _, (other, _) = start(cluster)
            if not repaired(cluster, other, crash_at=step).crashes:
                break
    assert step > len(NODE_FILES)
