"""Members keep their identity at any address. For 1,000 seeds, run `python -m tests.simulator.moves --seeds 1000`."""

from __future__ import annotations

from collections import Counter

import pytest

from replidict.testing.simulator.loop import Violation
from tests.simulator.moves import simulate
from tests.simulator.mutants.addresses import BY_SEEDS

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

SEEDS = 100
"""Within this many seeds, each mutant must be detected. Most take one or two."""


def test_members_move_under_faults_and_lose_no_write():
    counts = sum((simulate(seed) for seed in range(5)), Counter())
    assert all(counts[what] for what in ("swaps", "moves of all", "addresses taken", "clones", "acknowledged writes"))


@pytest.mark.parametrize("name", BY_SEEDS)
def test_the_simulator_finds_a_mutant(name, monkeypatch):
    for owner, attribute, replacement in BY_SEEDS[name]():
        monkeypatch.setattr(owner, attribute, replacement)
    with pytest.raises(Violation):
        for seed in range(SEEDS):
            simulate(seed)
