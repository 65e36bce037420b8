"""Simulates bounded increments under faults."""

from collections import Counter
from unittest import mock

import pytest

from replidict.fsm import increments
from replidict.testing.simulator.loop import Violation
from tests.simulator.counters import simulate
from tests.support.tiers import EFFORT

pytestmark = pytest.mark.slow


def test_no_counter_passes_its_bound_and_each_confirmed_call_counts_once():
    """That holds through crashes, failing disks, partitions and pauses."""
    counts = sum([simulate(seed) for seed in range(2 * EFFORT)], Counter())
    assert counts["confirmed"] > 100 and counts["refused"] > 0


def test_a_missing_bound_is_found():
    """The simulation notices if the nodes ignore the bounds."""
    with mock.patch.object(increments, "out_of_range", return_value=None), pytest.raises(Violation, match=" 0 is "):
        simulate(0)
