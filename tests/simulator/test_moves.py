"""Members keep their identity at any address. For 1,000 seeds, run `python -m tests.simulator.moves --seeds 1000`."""

import pytest

from replidict.testing.simulator.loop import Violation
from tests.simulator.moves import simulate
from tests.simulator.mutants.addresses import BY_SEEDS

pytestmark = pytest.mark.slow

SEEDS = 100
"""Within this many seeds, each mutant must be detected. Most take one or two."""


def test_members_move_under_faults_and_lose_no_write():
    """No acknowledged write is lost while members change their addresses under faults. At least five seeds run, and
    more until each kind of move has happened.
    """
    unseen = {"swaps", "moves of all", "addresses taken", "clones", "acknowledged writes"}
    for seed in range(SEEDS):
        unseen -= {what for what, count in simulate(seed).items() if count}
        if seed >= 4 and not unseen:
            break
    assert not unseen


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", BY_SEEDS)
def test_the_simulator_finds_a_mutant(name, monkeypatch):
    """If one rule about addresses is removed, the simulator finds a violation within `SEEDS` seeds."""
    for owner, attribute, replacement in BY_SEEDS[name]():
        monkeypatch.setattr(owner, attribute, replacement)
    with pytest.raises(Violation):
        for seed in range(SEEDS):
            simulate(seed)
