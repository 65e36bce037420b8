"""Notices when this process does not run, so that errors can name that as the cause instead of blaming the cluster.

A process does not run while it is stopped, suspended or swapped out, or while one thread holds the GIL in a long native
call. In each case, a thread that sleeps for a short time wakes up late. While any dict is open, the logging thread
sleeps in this way between log lines. The node's own thread can't tell, because a slow disk delays it, too.

Any thread may ask for the recent pauses. There is no lock.
"""

from collections import deque
from math import inf
from queue import Empty, SimpleQueue
from threading import get_ident

from replidict.runtime.fork_hooks import in_forked_child
from replidict.runtime.gil_monitor import starvation_check
from replidict.runtime.threads import clock

SLEEP = 0.1
"""The longest time that a thread may sleep between `sleeping` and `awake`, in seconds."""

SHORTEST = 0.3
"""Shorter pauses are ignored, in seconds. They are normal on a busy machine."""

_asleep_since: dict[int, float | None] = {}  # for each observing thread; None while it is awake
_pauses: deque[tuple[float, float]] = deque(maxlen=256)  # when each began and ended; several threads may report one
in_forked_child(_asleep_since.clear)


def observe_while_waiting[Item](items: SimpleQueue[Item]) -> Item:
    """Return the next item of a queue. Until it arrives, look for pauses, and for starvation (see `gil_monitor`)."""
    while True:
        sleeping()
        check_starvation = starvation_check(SLEEP)
        try:
            return items.get(timeout=SLEEP)
        except Empty:
            check_starvation()
        finally:
            awake()


def sleeping() -> None:
    """Record that the calling thread is about to sleep for at most `SLEEP` seconds."""
    _asleep_since[get_ident()] = clock()


def awake() -> None:
    """Record that the calling thread has woken up."""
    _pauses.extend(_pause_since(_asleep_since.get(get_ident()), clock()))
    _asleep_since[get_ident()] = None


def stop_observing() -> None:
    """Record that the calling thread is ending."""
    _asleep_since.pop(get_ident(), None)


def _pause_since(asleep: float | None, now: float) -> list[tuple[float, float]]:
    """Return the pause of a thread that has slept from `asleep` until `now`, if that was too long."""
    began = now if asleep is None else asleep + SLEEP / 2  # it began at some time during the sleep
    return [(began, now)] if now - began >= SHORTEST else []


def seconds_paused(within: float) -> float:
    """Return the total length of the pauses that have ended within the last `within` seconds."""
    now = clock()
    observers = _asleep_since.copy()
    if not observers:  # no dict is open, so the caller is a simulated node
        return 0.0
    # After a pause, the caller may run before the observers have recorded it.
    unrecorded = [pause for asleep in observers.values() for pause in _pause_since(asleep, now)]
    total = 0.0
    counted_until = -inf
    for began, ended in sorted([*_pauses.copy(), *unrecorded]):
        if ended > max(now - within, counted_until):  # several threads may report the same pause
            total = total + ended - max(began, counted_until)
            counted_until = ended
    return total


def blame_pause(limit: float, option: str, within: float | None = None) -> str | None:
    """Explain why a time limit has just run out, if pauses have used at least half of it. Otherwise, return None.

    Args:
        limit: The limit, in seconds.
        option: The argument that sets the limit, as the user would write it.
        within: How recently a pause must have ended, in seconds. The default excludes pauses from before the limit
            began to run.
    """
    seconds = seconds_paused(0.75 * limit if within is None else within)
    if not seconds or seconds < limit / 2:
        return None
    length = f"{seconds:.1f}" if seconds < 10 else f"{seconds:.0f}"
    return (
        f"this process was paused, or one of its threads held the GIL, for {length} s in total. If that can happen "
        f"again, use a longer {option} than {limit:.3g} s"
    )
