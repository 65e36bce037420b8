"""Nodes with `peers=` replace lost directories and take old ones back, whatever goes wrong meanwhile."""

from collections import Counter

import pytest

from replidict.testing.simulator.loop import Violation
from tests.simulator.mutants import without
from tests.simulator.peer_lists import simulate


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("seeds", [range(6), range(6, 60)], ids=["few", "many"])
def test_no_directory_votes_for_another_and_no_write_is_lost(seeds: range) -> None:
    """`simulate` raises if an invariant breaks, and the assertion checks that the seeds cover the interesting cases."""
    counts = sum(map(simulate, seeds), Counter())
    assert all(counts[what] for what in ("wiped disks", "displaced directories", "partitions", "acknowledged writes"))


@pytest.mark.exhaustive
@pytest.mark.parametrize("mutant", ["a-replacement-has-no-vote", "a-displaced-node-is-refused"])
def test_the_seeds_find_a_mutant(mutant: str) -> None:
    """The random faults, too, notice if a new or a returning directory counts as the member that it is not."""
    with without(mutant), pytest.raises(Violation, match=r"identity|one vote|votes|match index"):
        for seed in range(30):
            simulate(seed)
