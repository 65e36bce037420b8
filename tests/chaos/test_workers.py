"""A short run of `tests.chaos.workers`."""

from pathlib import Path

import pytest

from tests.chaos.workers import Kill, run, served_again

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive
def test_a_short_run(tmp_path: Path) -> None:
    """On each of three hosts, a gunicorn worker or the node process is killed under load. No acknowledged write is
    lost or applied twice, each worker reads its own writes and never an older state, and no process or lock remains."""
    found = run(tmp_path, seconds=6.0, workers=2, every=3.0, within=float("inf"), clients=4, pause=0.05)
    assert found["violations"] == []
    assert found["kills"] >= 3
    assert found["added and kept"] and all(each["value"] for each in found["counters"].values())


def test_a_worker_that_is_killed_next() -> None:
    """In the measurement of outages, a worker that is killed before it has served again counts as down only until that
    kill."""
    served = [(1, 0.0, 0.5), (2, 0.0, 0.5), (3, 0.0, 0.5), (4, 0.0, 0.5), (2, 1.5, 4.0)]
    kills = [Kill(0, 1, 1.0), Kill(0, 3, 6.0)]
    assert sorted(served_again(served, kills[0], kills, 5.0)) == [3.0, 5.0, float("inf")]
