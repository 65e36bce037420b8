"""Nodes with `discover=` create one cluster and maintain it, whatever goes wrong. Each bootstrap rule is needed."""

from collections import Counter

import pytest

from replidict.testing.simulator.loop import Violation
from tests.simulator.discovery import simulate
from tests.simulator.mutants.founding import FOUNDING_MUTANTS

pytestmark = pytest.mark.exhaustive

SEEDS = 1000
"""Within this many seeds, each mutant must be detected. Most take fewer than 50."""


def test_lists_that_overlap_never_create_two_clusters():
    """Over 200 seeds with faults, nodes whose address lists overlap never create two clusters. `simulate` raises if
    they do, and the assertion checks that the seeds cover the interesting cases.
    """
    counts = sum((simulate(seed, engine=False) for seed in range(200)), Counter())
    assert all(counts[what] for what in ("wiped disks", "duplicated addresses", "seeds with several clusters"))


def test_nodes_create_a_cluster_and_lose_no_write():
    """Under faults, nodes with `discover=` create a cluster and lose no acknowledged write. `simulate` raises
    otherwise, and the assertion checks that the seeds cover the interesting cases.
    """
    counts = sum((simulate(seed) for seed in range(15)), Counter())
    assert all(counts[what] for what in ("created under faults", "wiped disks", "acknowledged writes"))


@pytest.mark.parametrize("name", FOUNDING_MUTANTS)
def test_the_simulator_finds_a_mutant(name, monkeypatch):
    """If one rule for creating a cluster is removed, the simulator finds a violation within `SEEDS` seeds."""
    for owner, attribute, replacement in FOUNDING_MUTANTS[name]():
        monkeypatch.setattr(owner, attribute, replacement)
    with pytest.raises(Violation):
        for seed in range(SEEDS):
            simulate(seed, engine=False)
