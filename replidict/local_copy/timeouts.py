"""When the timeout of a call ends.

The dict's timeout starts again whenever a copy that was just opened makes progress in catching up. Otherwise a program
whose dict takes long to arrive would fail, and each restart would begin the transfer again. A call's own `timeout=`
never starts again.

Only `Timeouts.end` applies that rule. So code that may wait during a catch-up keeps its deadline together with the
seconds that it came from, and asks `end` or `time_left` instead of comparing the deadline with the time.
"""

from math import inf
from typing import Self


class DictTimeout(float):
    """The seconds that a call may wait, if they come from the dict's timeout, and not from the call's own."""

    __slots__ = ("whole",)

    whole: float
    """The full length of the timeout, with which it starts again."""

    def __new__(cls, seconds: float, whole: float | None = None) -> Self:
        """By default, the whole timeout is left."""
        self = super().__new__(cls, seconds)
        self.whole = seconds if whole is None else whole
        return self


class Timeouts:
    """Decides when the timeouts of one copy end. Any thread may ask."""

    def __init__(self) -> None:
        self.progressed_at = -inf
        """When the copy last made progress in catching up, or in sending the dict to the nodes that its writes wait
        for."""

    def note_progress(self, at: float) -> None:
        """Note that the copy made progress at this time. Only the copy's thread may call this."""
        self.progressed_at = max(self.progressed_at, at)

    def end(self, deadline: float, seconds: float | None) -> float:
        """Return when a timeout of `seconds` ends, as far as is known now. It was to end at `deadline`."""
        if type(seconds) is DictTimeout:
            return max(deadline, self.progressed_at + seconds.whole)
        return deadline

    def time_left(self, deadline: float, seconds: float | None, now: float) -> float:
        """Return what is left of a timeout of `seconds` that was to end at `deadline`, as one of the same kind."""
        seconds_left = max(self.end(deadline, seconds) - now, 0.0)
        return DictTimeout(seconds_left, seconds.whole) if type(seconds) is DictTimeout else seconds_left
