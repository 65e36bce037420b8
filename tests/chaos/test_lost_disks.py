"""A cluster with `peers=` outlives its disks (see `lost_disks`)."""

from pathlib import Path

import pytest

from tests.chaos import lost_disks

pytestmark = pytest.mark.slow


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("mode", "rounds"), [("tls", 2), ("tls", 20), ("secret", 20)])
def test_an_emptied_node_votes_again(tmp_path: Path, mode: str, rounds: int) -> None:
    """Under load, one node after another is killed and emptied. Each votes again without a command, and no acknowledged
    write is lost."""
    found = lost_disks.run(tmp_path, rounds=rounds, seed=rounds, mode=mode)
    assert found["violations"] == []
    assert found["until an emptied node votes"]["count"] == rounds
    assert found["added and kept"] > 0
