"""Tests the simulator itself: it detects every mutant."""

from __future__ import annotations

import pytest

from tests.simulator.__main__ import find
from tests.simulator.mutants import MUTANTS, STORY_OPTIONS, Mutant
from tests.simulator.run_under_faults import new_cluster

pytestmark = pytest.mark.slow

STORIES = [mutant for mutant in MUTANTS.values() if mutant.scenario is not None]
ONE_PER_STORY = list({(mutant.scenario, mutant.nodes): mutant for mutant in STORIES}.values())
BY_SEEDS = [mutant for mutant in MUTANTS.values() if mutant.scenario is None]


@pytest.mark.parametrize("mutant", ONE_PER_STORY, ids=lambda mutant: mutant.name)
def test_a_story_ends_well(mutant: Mutant) -> None:
    """Without the mutant, each scenario passes."""
    assert mutant.scenario is not None
    with new_cluster(1, mutant.nodes, STORY_OPTIONS) as cluster:
        mutant.scenario(cluster)


@pytest.mark.exhaustive
@pytest.mark.parametrize("mutant", STORIES, ids=lambda mutant: mutant.name)
def test_a_story_finds_a_mutant(mutant: Mutant) -> None:
    """With the mutant, its scenario violates an invariant."""
    assert find(mutant)[1] is not None, mutant.prevents


@pytest.mark.exhaustive
@pytest.mark.parametrize("mutant", BY_SEEDS, ids=lambda mutant: mutant.name)
def test_the_simulator_finds_a_mutant(mutant: Mutant) -> None:
    """With the mutant, one of the first `mutant.within` seeds violates an invariant."""
    assert find(mutant)[1] is not None, mutant.prevents
