"""A short run of the chaos test `full`: members with little memory are filled with large values."""

import sys
from pathlib import Path

import pytest

from tests.chaos.full import run

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's limit on memory")]


@pytest.mark.exhaustive
def test_a_short_run(tmp_path: Path) -> None:
    """`DictFull` comes before any member runs out of memory, also one that gets a snapshot of the full dict."""
    found = run(tmp_path, kinds="large", memory=256, rounds=0)
    assert found["violations"] == []

    # MiB, for members with 256 MiB of memory
    assert found["large"]["limit"] == 46
