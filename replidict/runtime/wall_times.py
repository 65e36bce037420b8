"""Tells whether a stored wall time can be right. Times are in seconds since the epoch.

The present time may be wrong as well, so a caller that replaces a stored time must also work if it was the right one.
"""

from __future__ import annotations

EARLIEST = 1e9
"""A machine that doesn't know the time starts in 1970, 1980, 2000 or January 2001, which are all before this."""

TOLERANCE = 60.0
"""By how many seconds the clocks of two machines may differ before one of them counts as wrong."""

SCHEDULE_TOLERANCE = 3600.0
"""The same for a schedule with fixed times. It rather waits this long than run twice for the same time."""


def is_unset(stored: float, now: float) -> bool:
    """Whether a time comes from a clock that had not been set, while the present one has."""
    return stored < EARLIEST <= now


def is_impossible(stored: float, now: float, tolerance: float = TOLERANCE) -> bool:
    """Whether a time is unset, or has not come yet. A clock that has not been set can't tell that of one that has."""
    return is_unset(stored, now) or (stored > now + tolerance and not is_unset(now, stored))
