"""Shares the GIL: lets other threads run during long work, and spaces out work that has to wait for them."""

from __future__ import annotations

import sys
import time

HAS_GIL: bool = getattr(sys, "_is_gil_enabled", lambda: True)()
"""False on the free-threaded build (Python 3.14t), where threads run in parallel."""


def pause() -> None:
    """Let other threads run."""
    time.sleep(0.0001)


def yield_gil() -> None:
    """Briefly release the GIL. Otherwise, other threads would wait a full switch interval to acquire it, and each write
    has to acquire it several times."""
    if HAS_GIL:
        pause()


def throttled_interval(interval: float, took: float) -> float:
    """Return after how many seconds to repeat a periodic check that has taken `took` seconds.

    Beside long native calls, each access to a file costs a long wait for the GIL. A check could then be due again as
    soon as it ends, and leave no time for heartbeats and leases. So it gets a tenth of the time, but is repeated at
    least every half minute.
    """
    return max(interval, min(10 * took, 30.0))
