"""Checks whether a stored wall time is plausible. Times are in seconds since the epoch.

The present time may be wrong as well, so a caller that replaces a stored time must also work if it was the right one.
"""

EARLIEST = 1e9
"""A machine that doesn't know the time starts in 1970, 1980, 2000 or January 2001, which are all before this."""

TOLERANCE = 60.0
"""By how many seconds the clocks of two machines may differ before one of them counts as wrong."""

SCHEDULE_TOLERANCE = 3600.0
"""The same for a schedule with fixed times. Waiting this long is better than running twice for the same time."""


def is_unset(stored: float, now: float) -> bool:
    """Whether a time comes from a clock that had not been set, while the present one has."""
    return stored < EARLIEST <= now


def is_impossible(stored: float, now: float, tolerance: float = TOLERANCE) -> bool:
    """Whether a stored time is unset, or lies in the future. If the present clock is the one that is unset, a later
    time doesn't count as being in the future."""
    return is_unset(stored, now) or (stored > now + tolerance and not is_unset(now, stored))
