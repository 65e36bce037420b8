"""The checker of the chaos test `soak`, and its shortest run."""

import sys

import pytest

from tests.chaos.soak import growing, run


@pytest.mark.parametrize(
    ("figure", "value", "grows"),
    [
        ("memory_mib", lambda n: 50 + n / 20, True),
        ("memory_mib", lambda n: 50 + min(n, 100), False),
        ("threads", lambda n: 5 + n // 100, True),
        ("descriptors", lambda n: 9 + (n > 200), False),
        ("disk_mib", lambda n: n % 20, False),
        ("cpu_ms", lambda n: 100 + n, True),
    ],
)
def test_only_lasting_growth_is_a_violation(figure, value, grows):
    """The soak test's checker reports a figure that keeps growing, but not a cache that fills up, a single step or a
    sawtooth."""
    assert bool(growing({("node", figure): [value(n) for n in range(400)]})) is grows


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_shortest_run(tmp_path):
    """The shortest soak run, in which all programs make all calls before and after a change of the members, finds no
    violation."""
    assert run(tmp_path, seconds=0, pause=0)["violations"] == []
