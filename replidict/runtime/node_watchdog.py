"""Notices that a node's thread is stuck, usually because its disk hangs.

A stuck thread can't report anything, and the node's last known role may have been wrong for a long time. So another
thread looks at it regularly.

Shutdown does not wait for a stuck node. `close()` logs an error and returns, and the directory stays locked until the
process ends or the disk responds. `replidict serve` exits with status 5. If anything else blocks its shutdown for 20
seconds, it exits with status 1. Neither loses an acknowledged write.

Rules:

1. The thread is stuck if it stays at one place of this package, in one turn of its loop, for `stuck_after` seconds.
2. Only time during which the watchdog itself ran punctually counts. Otherwise the process was paused or another thread
   kept the GIL, and the node's thread had no chance to run.
3. A single call into SQLite may take long, for instance when a large snapshot is installed. In the storage layer, a
   thread that uses the processor is therefore not stuck.
4. Outside Linux, only the whole process's use of the processor is known, so a busy program hides a hanging disk. But a
   thread that is stuck there stays so until it moves. Otherwise the work of a health check would end the report.
"""

import sys
import time
from collections.abc import Callable
from functools import partial
from threading import get_ident, get_native_id
from types import FrameType
from typing import Literal, NamedTuple

from replidict.options import Options
from replidict.runtime.logging_thread import Logger

logger = Logger(__name__)

INTERVAL = 0.5
"""How often `Watchdog.check` must be called, in seconds."""

LATE = 0.2
"""A check that comes this many seconds late does not count, because the whole process may have been paused."""

LOOK_AFTER = 2.0
"""The thread's stack is not examined until a turn has lasted this many seconds. An idle turn lasts up to one."""

STUCK_AFTER = 5.0
"""A node is stuck after this many seconds, or after `STUCK_ELECTIONS` if that is longer."""

STUCK_ELECTIONS = 4
"""The same limit, in election timeouts."""

LOG_EVERY = 60.0
"""How often a node that stays stuck logs that again, in seconds."""

_FILE_MODULES = ("replidict.storage.", "replidict.raft.install_snapshot", "replidict.runtime.operating_system")


def stuck_after(options: Options) -> float:
    """Return after how many seconds without progress a node counts as stuck."""
    return max(STUCK_AFTER, STUCK_ELECTIONS * options.election_timeout)


class Stuck(NamedTuple):
    """What a node is stuck on, and for how many seconds so far. See `Status.stuck_on`."""

    on: Literal["disk", "code", "process"]
    seconds: float


class Sample(NamedTuple):
    """Where a thread is, and how much processor time has been used, in seconds."""

    place: object
    """Equal in two samples if the thread is at the same instruction of the same call."""
    description: str
    uses_files: bool
    thread_time: float
    process_time: float


def sampler() -> Callable[[], Sample | None]:
    """Return a function with which another thread can look at the calling one. It returns None once that has ended."""
    cpu_time: Callable[[], float] = time.process_time
    if sys.platform == "linux":
        # The same as `time.pthread_getcpuclockid`, which would crash on the id that `get_ident` returns with gevent.
        cpu_time = partial(time.clock_gettime, ~get_native_id() << 3 | 6)
    return partial(_sample, get_ident(), cpu_time)


def _sample(thread: int, cpu_time: Callable[[], float]) -> Sample | None:
    """Look at the innermost function of this package that a thread is running."""
    top_frame: FrameType | None = sys._current_frames().get(thread)
    frame = top_frame
    while frame is not None and not frame.f_globals.get("__name__", "").startswith("replidict."):
        frame = frame.f_back
    if top_frame is None or frame is None:
        return None
    try:
        thread_time = cpu_time()
        process_time = time.process_time()
    except OSError:
        return None
    description = f"{top_frame.f_code.co_qualname} ({top_frame.f_code.co_filename}, line {top_frame.f_lineno})"
    uses_files = frame.f_globals["__name__"].startswith(_FILE_MODULES)
    # The place refers to the frame itself, because a later call's frame could get the same id.
    return Sample((frame, frame.f_lasti), description, uses_files, thread_time, process_time)


class Watchdog:
    """Watches the thread of one node. Only one other thread may call `check`."""

    def __init__(self, name: str, limit: float, sample: Callable[[], Sample | None], now: float) -> None:
        """`limit` is the result of `stuck_after`, and `sample` looks at the node's thread."""
        self._name = name
        self._limit = limit
        self._sample = sample
        self._turn = -1
        self._checked_at = now
        self._last_sample: Sample | None = None
        self._stalled_for = 0.0  # how long the thread has made no progress
        self._log_at = limit

    def check(self, turn: int, now: float) -> Stuck | None:
        """Return where and for how long the thread has been stuck, or None if it isn't. A stuck thread is also logged
        regularly. `turn` counts the turns of the thread's loop."""
        elapsed = now - self._checked_at
        self._checked_at = now
        if turn != self._turn:  # the loop has turned since the last check
            self._turn = turn
            self._note_progress(stalled_for=0.0, sample=None)
            return None
        if elapsed <= INTERVAL + LATE:  # after a late check, the whole process may have been paused
            self._stalled_for += elapsed
        if self._stalled_for < LOOK_AFTER:
            return None

        # The loop has not turned for a while. Sample the thread, to tell long work from being blocked.
        previous = self._last_sample
        sample = self._sample()
        self._last_sample = sample
        was_reported = self._log_at > self._limit
        # A thread that can't be sampled gets the benefit of the doubt.
        if sample is None or (previous is not None and _has_progressed(previous, sample, elapsed, was_reported)):
            self._note_progress(stalled_for=LOOK_AFTER, sample=sample)  # so that the next check samples again
            return None
        if self._stalled_for < self._limit:
            return None
        if self._stalled_for >= self._log_at:
            self._log_at += LOG_EVERY
            self._log_stuck(sample)
        return Stuck("disk" if sample.uses_files else "code", self._stalled_for)

    def _log_stuck(self, sample: Sample) -> None:
        if sample.uses_files:
            cause = "its disk does not respond. Check the disk, and the kernel's log"
        else:
            cause = "its thread is blocked. A finalizer or a codec that runs in this thread must not wait for anything"
        logger.error(
            "%s: this node has been stuck for %.0f s in %s, and can't write, vote or lead: %s",
            self._name, self._stalled_for, sample.description, cause,
        )  # fmt: skip

    def _note_progress(self, stalled_for: float, sample: Sample | None) -> None:
        """Record that the thread has made progress, and log that if it was stuck. The time without progress starts over
        at `stalled_for`, and the next sample is compared with `sample`."""
        if self._stalled_for >= self._limit:
            logger.warning("%s: this node runs again, after it was stuck for %.0f s", self._name, self._stalled_for)
        self._stalled_for = stalled_for
        self._last_sample = sample
        self._log_at = self._limit


def _has_progressed(before: Sample, after: Sample, elapsed: float, was_reported: bool) -> bool:
    """Whether a thread has moved between two samples, or is computing in the storage layer, as in a long SQLite call.
    `was_reported` says that it has been logged as stuck."""
    if before.place != after.place:
        return True
    if was_reported and sys.platform != "linux":
        return False  # only the whole process's CPU time is known, which a health check would increase
    thread_cpu = after.thread_time - before.thread_time
    process_cpu = after.process_time - before.process_time
    # A thread that shares the GIL with busy ones gets very little time, but one that waits for a disk gets none.
    is_computing = thread_cpu > 0.05 * elapsed or (thread_cpu > 0.0005 * elapsed and process_cpu > 0.05 * elapsed)
    return after.uses_files and is_computing
