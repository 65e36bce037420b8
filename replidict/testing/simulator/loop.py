"""Simulated time, and the trace of a simulation."""

import hashlib
import heapq
import struct
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

# -- loop -------------------------------------------------------------------------------------------------------------
#
# Rules:
#
# 1. Events that are due at the same time run in the order in which they were scheduled, so that a run can be
#    reproduced.
# 2. The digest covers all messages, all faults and the results of all programs. If two runs have the same digest, they
#    were identical.


_pack_time = struct.Struct("d").pack


@dataclass(slots=True, eq=False)
class Timer:
    """A scheduled event. `action` is None once it has run, or was cancelled."""

    time: float
    action: Callable[[], object] | None

    def cancel(self) -> None:
        """Cancel the event."""
        self.action = None


class Loop:
    """The event loop of a simulation. `now` is the true time, which nodes can't see because each has its own clock."""

    def __init__(self) -> None:
        self.now = 0.0
        self.events = 0
        self._order = 0
        self._heap: list[tuple[float, int, Timer]] = []

    def at(self, time: float, action: Callable[[], object]) -> Timer:
        """Call `action` at this time, or as soon as possible if the time has passed."""
        timer = Timer(max(time, self.now), action)
        self._order += 1
        heapq.heappush(self._heap, (timer.time, self._order, timer))
        return timer

    def after(self, delay: float, action: Callable[[], object]) -> Timer:
        """Call `action` after `delay` seconds."""
        return self.at(self.now + delay, action)

    def run_until(self, end: float, enough: Callable[[], bool] | None = None) -> None:
        """Run events until the time `end`, or until `enough` returns True after an event."""
        heap = self._heap
        while heap and heap[0][0] <= end:
            time, _, timer = heapq.heappop(heap)
            action = timer.action
            timer.action = None
            if action is not None:
                self.now = time
                self.events += 1
                action()
                if enough is not None and enough():
                    return
        self.now = max(self.now, end)


class Trace:
    """The trace of a run: a digest of all events, and the most recent events, which can be shown as text."""

    def __init__(self, loop: Loop, keep: int | None = 400, *, shows_messages: bool = True) -> None:
        self._loop = loop
        self._hash = hashlib.blake2b(digest_size=16)
        self._lines: deque[tuple[float, str, str, object]] = deque(maxlen=keep)
        self._shows_messages = shows_messages

    def note(self, who: str, what: str, detail: object = "") -> None:
        """Add an event. Don't mutate `detail` afterwards, because `lines` converts it to text later."""
        now = self._loop.now
        self._hash.update(b"%b %b %b %b\n" % (_pack_time(now), who.encode(), what.encode(), str(detail).encode()))
        self._lines.append((now, who, what, detail))

    def message(self, who: str, what: str, data: bytes, detail: object) -> None:
        """Add a message. `data` is the encoded message, for the digest, and `detail` is what `lines` shows."""
        now = self._loop.now
        self._hash.update(b"%b %b %b " % (_pack_time(now), who.encode(), what.encode()))
        self._hash.update(data)
        if self._shows_messages:
            self._lines.append((now, who, what, detail))

    def digest(self) -> str:
        """Return the digest of all events so far."""
        return self._hash.hexdigest()

    def lines(self) -> list[str]:
        """Return the most recent events as text."""
        shown = []
        for time, who, what, detail in self._lines:
            text = str(detail)
            shown.append(f"{time:10.5f} {who:<12} {what:<10} {text if len(text) < 300 else text[:300] + '...'}")
        return shown


# -- violation --------------------------------------------------------------------------------------------------------


class Violation(BaseException):
    """Raised when an invariant is violated. Not a subclass of `Exception`, so that no `except Exception` in the package
    catches it."""

    def __init__(self, invariant: str, what: str) -> None:
        super().__init__(invariant, what)  # unpickling passes these arguments to `__init__`
        self.invariant = invariant
        self.what = what

    def __str__(self) -> str:
        return f"{self.invariant}: {self.what}"
