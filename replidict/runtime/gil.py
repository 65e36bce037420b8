"""Releases the GIL during long work, and spaces out periodic checks that have to wait for the GIL."""

import sys
import time

HAS_GIL = sys._is_gil_enabled()
"""False on the free-threaded build, where threads run in parallel."""

_next_yield = 0.0


def pause() -> None:
    """Let other threads run."""
    time.sleep(0.0001)


def yield_gil() -> None:
    """Briefly release the GIL. Otherwise, other threads would wait a full switch interval to acquire it, and each write
    has to acquire it several times.

    A thread that computes takes the GIL for a whole interval, though. After such a wait, the caller gets a turn of the
    same length, during which this function does nothing.
    """
    global _next_yield
    if HAS_GIL and time.perf_counter() >= _next_yield:
        before = time.process_time()  # unlike the clock, this leaves out waits for a core of a loaded machine
        pause()
        used_by_others = time.process_time() - before
        interval = sys.getswitchinterval()
        if used_by_others >= 0.8 * interval:
            _next_yield = time.perf_counter() + interval


def throttled_interval(interval: float, took: float) -> float:
    """Return after how many seconds to repeat a periodic check that has taken `took` seconds.

    Beside long native calls, each access to a file costs a long wait for the GIL. A check could then be due again as
    soon as it ends, and leave no time for heartbeats and leases. So it gets a tenth of the time, but is repeated at
    least every half minute.
    """
    return max(interval, min(10 * took, 30.0))
