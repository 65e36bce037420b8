"""A short run of the chaos test `growth`: a cluster of processes grows and shrinks, under load and kills."""

from pathlib import Path

import pytest

from tests.chaos.growth import run

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive
def test_a_short_run(tmp_path: Path) -> None:
    """One node becomes three, two are replaced (one of them while it is down), and two remain, with a kill -9 after
    each step. No acknowledged write is lost, no refused write appears, and all nodes are equal."""
    found = run(tmp_path, most=3, replaced=2, left=2, seed=3)
    assert found["violations"] == []
    assert found["added and kept"] > 50
    assert sum(found["kills"].values()) >= 6
