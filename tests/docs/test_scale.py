"""The code that makes the figures of benchmarks/RESULTS.md still runs, and confirms what the page says."""

from statistics import median

import pytest

from tests.support.serving import ROOT
from tools.scale import ROWS, far, outage, readers, times


def test_a_distant_leader_is_replaced() -> None:
    """A write on the leader takes the given round trip. If the leader fails, it is replaced."""
    with far(3, round_trip=0.08) as world:
        assert median(times(world, world.settle(), 3)) == pytest.approx(0.08, rel=0.1)
        assert 0 < outage(world, silently=True) < 60


@pytest.mark.exhaustive
def test_readers_keep_up() -> None:
    """Members without a vote receive every entry, and writes don't wait for them."""
    with far(3) as world:
        alone = median(times(world, world.settle(), 1))
    with far(3, readers=4) as world:
        assert median(times(world, world.settle(), 1)) < 1.5 * alone
    *_, behind = readers(4, 0.2)
    assert behind == 0


def test_every_table_is_on_the_page() -> None:
    """benchmarks/RESULTS.md contains each table that `python -m tools.scale` makes, with the same column
    titles."""
    page = (ROOT / "benchmarks/RESULTS.md").read_text()
    assert [name for name, (titles, _) in ROWS.items() if f"| {titles.replace('; ', ' | ')} |" not in page] == []
