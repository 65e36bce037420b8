"""Tests the simulator itself: it detects every mutant."""

from __future__ import annotations

import pytest

from tests.simulator.__main__ import find
from tests.simulator.mutants import MUTANTS, STORY_OPTIONS, Mutant
from tests.simulator.run_under_faults import new_cluster

pytestmark = [pytest.mark.simulated, pytest.mark.slow]

STORIES = [mutant for mutant in MUTANTS.values() if mutant.scenario is not None]
ONE_PER_STORY = list({(mutant.scenario, mutant.nodes): mutant for mutant in STORIES}.values())
BY_SEEDS = [mutant for mutant in MUTANTS.values() if mutant.scenario is None]
FOUND_BY = {
    "a-counter-keeps-its-time": 1, "change-in-a-term-of-ones-own": 1, "check-a-snapshot": 9,
    "delete-only-from-a-conflict": 1, "fences-are-compared": 6, "forget-the-clock-of-a-last-life": 13,
    "granted-to-one": 1, "hand-over-before-leaving": 1, "in-force-after-a-restart": 1, "in-force-when-appended": 1,
    "keys-before-answers": 5, "learners-do-not-count": 1, "learners-first": 1, "never-go-back-to-older-members": 2,
    "no-updates-from-a-node-that-is-behind": 2, "one-change-at-a-time": 1, "one-vote-a-term": 2,
    "operations-never-raise": 1, "queries-wait-for-the-read-index": 2, "refuse-before-it-is-proposed": 4,
    "refuse-only-what-was-not-sent": 2, "remember-what-was-dropped": 2, "resumed-copies-follow-their-leases": 1,
    "resumed-copies-get-new-deadlines": 1, "send-again-what-may-be-lost": 3, "state-and-index-in-one-transaction": 3,
    "votes-of-this-election-only": 1, "who-gives-up-gives-back": 1,
}  # fmt: skip
"""The seeds that detect these mutants. They are tried first, which saves minutes. Seed 0 detects the
others. If a seed no longer detects anything, because the package has changed, the remaining seeds are tried, and
the run ends with the entry to put here."""


@pytest.mark.parametrize("mutant", ONE_PER_STORY, ids=lambda mutant: mutant.name)
def test_a_story_ends_well(mutant: Mutant) -> None:
    """Without the mutant, each scenario passes."""
    assert mutant.scenario is not None
    with new_cluster(1, mutant.nodes, STORY_OPTIONS) as cluster:
        mutant.scenario(cluster)


@pytest.mark.parametrize("mutant", STORIES, ids=lambda mutant: mutant.name)
def test_a_story_finds_a_mutant(mutant: Mutant) -> None:
    """With the mutant, its scenario violates an invariant."""
    assert find(mutant)[1] is not None, mutant.prevents


@pytest.mark.parametrize("mutant", BY_SEEDS, ids=lambda mutant: mutant.name)
def test_the_simulator_finds_a_mutant(mutant: Mutant, request: pytest.FixtureRequest) -> None:
    """With the mutant, one of the first `mutant.within` seeds violates an invariant."""
    _, seeds = find(mutant, FOUND_BY.get(mutant.name))
    assert seeds is not None, mutant.prevents
    if seeds - 1 != FOUND_BY.get(mutant.name, 0):
        request.node.user_properties.append(("hint", f'to save time, put "{mutant.name}": {seeds - 1} in FOUND_BY'))
