"""Long work lets other threads have the GIL, but gets its own share of it."""

import sys
from types import SimpleNamespace

import pytest

from replidict.runtime import gil


@pytest.mark.parametrize(("wait", "computed", "expected"), [(0.5, 0.5, 100), (1.2, 1.2, 10), (1.2, 0.1, 100)])
def test_how_often_long_work_yields(monkeypatch, wait, computed, expected):
    """`yield_gil` yields after each piece of work if other threads soon give the GIL back, even on a loaded machine. If
    another thread computes for a whole switch interval, it yields only once per interval. Times are in switch
    intervals.
    """
    interval = sys.getswitchinterval()
    pieces = []
    pauses = []
    fake_time = SimpleNamespace(
        perf_counter=lambda: (sum(pieces) + len(pauses) * wait) * interval,
        process_time=lambda: (sum(pieces) + len(pauses) * computed) * interval,
        sleep=pauses.append,
    )
    monkeypatch.setattr(gil, "time", fake_time)
    monkeypatch.setattr(gil, "HAS_GIL", True)
    monkeypatch.setattr(gil, "_next_yield", 0.0)
    for _ in range(100):
        pieces.append(0.105)
        gil.yield_gil()
    assert len(pauses) == expected
