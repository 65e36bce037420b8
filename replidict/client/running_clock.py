"""A clock that stops while its process is paused, so that the process doesn't mistake its own pause for a silent node.

The process takes a step at least once per interval. If a step comes later than that, the process was paused from the
end of the interval until the step.
"""

from collections import deque
from math import inf
from typing import NamedTuple

PAUSES_KEPT = 128
"""Each step that comes a little late is a pause. With two steps per second, this many cover at least a minute."""


class _Pause(NamedTuple):
    ended_at: float  # on the process's clock
    stopped_at: float  # in running time


class RunningClock:
    """Converts times on the process's clock to *running time*, which leaves out the pauses."""

    def __init__(self, now: float) -> None:
        self.now = now
        """The running time of the last step."""
        self.paused = 0.0
        """The length of all pauses so far, in seconds."""
        self._step_due = inf
        self._pauses = deque([_Pause(now, now)], PAUSES_KEPT)  # the start counts as the end of a pause
        self._resumed_at = now

    def step(self, now: float, interval: float) -> float:
        """Note that the process runs, and will again within `interval`. Returns for how long it has been paused."""
        pause = 0.0
        if now > self._step_due:
            pause = now - self._step_due
            self._pauses.append(_Pause(now, self._step_due - self.paused))
            self._resumed_at = now
            self.paused += pause
        self._step_due = now + interval
        self.now = now - self.paused
        return pause

    def at(self, moment: float) -> float:
        """Return the running time of a moment on the process's clock. The moment may be later than the last step."""
        if moment > self._step_due:  # the process has just resumed, and the next step will record the pause
            return self._step_due - self.paused
        if moment >= self._resumed_at:
            return moment - self.paused
        # Find the last pause that ended before the moment. A moment within a pause counts as that pause's beginning.
        next_pause_began = inf
        for pause in reversed(self._pauses):
            if moment >= pause.ended_at:
                return min(pause.stopped_at + moment - pause.ended_at, next_pause_began)
            next_pause_began = pause.stopped_at
        return next_pause_began  # an older moment counts as the oldest one that is known
