"""Long work lets other threads have the GIL, but gets its own share of it."""

import sys
from types import SimpleNamespace

import pytest

from replidict.runtime import gil


@pytest.mark.parametrize(("wait", "computed", "expected"), [(0.5, 0.5, 100), (1.2, 1.2, 10), (1.2, 0.1, 100)])
def test_how_often_long_work_yields(monkeypatch, wait, computed, expected):
    """It yields after every piece to threads that soon give the GIL back, even on a loaded machine. Beside a thread
    that computes for a whole switch interval, it works for an interval, too. Times are in switch intervals."""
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
