"""Tests the simulator itself: it notices if any guard is removed from the package."""

from __future__ import annotations

import pytest

from tests.simulator.__main__ import find
from tests.simulator.mutants import GUARDS, STORY_OPTIONS, Guard
from tests.simulator.run_under_faults import new_cluster

pytestmark = pytest.mark.slow

STORIES = [guard for guard in GUARDS.values() if guard.scenario is not None]
BY_SEEDS = [guard for guard in GUARDS.values() if guard.scenario is None]
FOUND_BY = {
    "acknowledge-what-was-verified": 4, "apply-a-batch-once": 2, "change-in-a-term-of-ones-own": 1,
    "check-a-snapshot": 9, "commit-only-what-was-verified": 4, "delete-only-from-a-conflict": 1,
    "fences-are-compared": 2, "forget-the-clock-of-a-last-life": 3, "fresh-by-own-term-only": 2,
    "granted-to-one": 1, "hand-over-before-leaving": 1, "in-force-after-a-restart": 2, "learners-do-not-count": 1,
    "learners-first": 1, "never-go-back-to-older-members": 1, "one-change-at-a-time": 1, "one-vote-a-term": 2,
    "refuse-before-it-is-proposed": 2, "state-and-index-in-one-transaction": 3, "tell-who-the-members-are": 1,
    "wait-for-the-read-index": 4, "who-is-gone-leaves-the-line": 2,
}  # fmt: skip
"""The seeds that detect the removal of these guards. They are tried first, which saves minutes. Seed 0 detects the
others. If a seed no longer detects anything, because the package has changed, the remaining seeds are tried."""


@pytest.mark.parametrize("guard", STORIES, ids=lambda guard: guard.name)
def test_a_story_ends_well(guard: Guard) -> None:
    """With all guards in place, each scenario passes."""
    assert guard.scenario is not None
    with new_cluster(1, guard.nodes, STORY_OPTIONS) as cluster:
        guard.scenario(cluster)


@pytest.mark.parametrize("guard", STORIES, ids=lambda guard: guard.name)
def test_a_story_finds_a_missing_guard(guard: Guard) -> None:
    """Without the guard, its scenario violates an invariant."""
    assert find(guard)[1] is not None, guard.prevents


@pytest.mark.parametrize("guard", BY_SEEDS, ids=lambda guard: guard.name)
def test_the_simulator_finds_a_missing_guard(guard: Guard) -> None:
    """Without the guard, one of the first `guard.within` seeds violates an invariant."""
    assert find(guard, FOUND_BY.get(guard.name))[1] is not None, guard.prevents
