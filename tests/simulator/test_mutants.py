"""Tests the simulator itself: its scenarios pass, and it detects every mutant."""

from inspect import getmodule

import pytest

from tests.simulator.__main__ import find
from tests.simulator.mutants import MUTANTS, STORY_OPTIONS, Mutant
from tests.simulator.run_under_faults import new_cluster
from tests.simulator.scenarios import connected as connected_scenarios
from tests.simulator.scenarios import connected_returns, connected_twins
from tests.simulator.scenarios import coordination as coordination_scenarios
from tests.simulator.scenarios import expiry as expiry_scenarios
from tests.simulator.scenarios import partial_copies as partial_copy_scenarios
from tests.simulator.scenarios import watches as watch_scenarios

STORIES = [mutant for mutant in MUTANTS.values() if mutant.scenario is not None]
ONE_PER_STORY = list({(mutant.scenario, mutant.nodes): mutant for mutant in STORIES}.values())
BY_SEEDS = [mutant for mutant in MUTANTS.values() if mutant.scenario is None]

OF_ANY_CLIENT = connected_scenarios, connected_twins, connected_returns
IN_THE_QUICK_TIER = (
    connected_scenarios,
    connected_twins,
    partial_copy_scenarios,
    coordination_scenarios,
    expiry_scenarios,
    watch_scenarios,
)
TOO_LONG_FOR_IT = (
    connected_scenarios.large_values_cost_no_lock,
    connected_scenarios.a_node_is_cut_off_behind_a_large_value,
    connected_scenarios.a_process_leaves_a_node_that_falls_behind,
    expiry_scenarios.many_keys_expire_together,
    expiry_scenarios.a_follower_catches_up_with_a_mass_expiry,
)


def stories(*, of_any_client: bool):
    """Return the cases with the scenarios that hold for every kind of copy, or those with the others."""
    cases = []
    for mutant in ONE_PER_STORY:
        module = getmodule(mutant.scenario)
        if (module in OF_ANY_CLIENT) == of_any_client:
            is_quick = module in IN_THE_QUICK_TIER and mutant.scenario not in TOO_LONG_FOR_IT
            marks = () if is_quick else pytest.mark.slow
            cases.append(pytest.param(mutant, id=mutant.name, marks=marks))
    return cases


def run_story_of(mutant: Mutant) -> None:
    with new_cluster(1, mutant.nodes, STORY_OPTIONS) as cluster:
        mutant.scenario(cluster)


@pytest.mark.parametrize("mutant", stories(of_any_client=False))
def test_a_story_ends_well(mutant: Mutant) -> None:
    """Without the mutant, each scenario passes."""
    run_story_of(mutant)


@pytest.mark.slow
@pytest.mark.usefixtures("any_copy")
@pytest.mark.parametrize("mutant", stories(of_any_client=True))
def test_a_story_of_a_client_ends_well(mutant: Mutant) -> None:
    """Each scenario of a connected process passes with a full copy, a partial one and none."""
    run_story_of(mutant)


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
