"""Nodes with `discover=` found one cluster and look after it, whatever goes wrong. Each rule of founding is needed."""

from __future__ import annotations

from collections import Counter

import pytest

from replidict.testing.simulator.loop import Violation
from tests.simulator.discovery import simulate
from tests.simulator.mutants.founding import FOUNDING_MUTANTS

pytestmark = pytest.mark.simulated

SEEDS = 1000
"""Within this many seeds, each mutant must be detected. Most take fewer than 50."""


@pytest.mark.slow
def test_lists_that_overlap_never_found_two_clusters():
    counts = sum((simulate(seed, engine=False) for seed in range(200)), Counter())
    assert all(counts[what] for what in ("wiped disks", "duplicated addresses", "seeds with several clusters"))


@pytest.mark.slow
def test_a_cluster_founds_itself_and_loses_no_write():
    counts = sum((simulate(seed) for seed in range(15)), Counter())
    assert all(counts[what] for what in ("founded under faults", "wiped disks", "acknowledged writes"))


@pytest.mark.slow
@pytest.mark.parametrize("name", FOUNDING_MUTANTS)
def test_the_simulator_finds_a_mutant(name, monkeypatch):
    for owner, attribute, replacement in FOUNDING_MUTANTS[name]():
        monkeypatch.setattr(owner, attribute, replacement)
    with pytest.raises(Violation):
        for seed in range(SEEDS):
            simulate(seed, engine=False)
