"""Logs from a node's threads without running logging handlers in them, and limits repeated lines.

Each record keeps its original time and thread name. If too many pile up behind a slow handler, further ones are
dropped, and a warning says how many. Handlers may use the dict themselves.
"""

import logging
import sys
import threading
import time
from dataclasses import dataclass
from functools import partialmethod
from queue import SimpleQueue
from typing import Any, Literal, NamedTuple

from replidict.runtime.fork_hooks import in_forked_child, leave_signals_to_others
from replidict.runtime.pauses import observe_while_waiting, stop_observing
from replidict.runtime.threads import OWN_THREADS, Latch, await_exit, own_thread_name
from replidict.text import counted

# -- logging thread ---------------------------------------------------------------------------------------------------
#
# A logging handler holds a lock while it runs. If a handler waited for the dict while the node's thread waited for that
# lock, the two threads would deadlock. So a node's threads never call handlers. The program's own threads log as usual.
#
# Rules:
#
# 1. Records are queued with their time, source line and thread, and written in order.
# 2. `LogWriter.join` waits for the thread only for a limited time, because a handler may block.


_JOIN_TIMEOUT = 1.0  # the maximum time that `join` waits, in seconds

LINES_MAX = 10_000
"""The maximum number of queued lines. Further lines are dropped and counted, so that the queue can't use up all memory
if a logging handler blocks."""


class _Line(NamedTuple):
    """A queued log line: time, thread, and the arguments of `logging.Logger.makeRecord`."""

    created: float
    thread: int
    thread_name: str
    record: tuple[Any, ...]


class Logger:
    """The subset of `logging.Logger` that this package uses."""

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)

    def log(self, level: int, text: str, *arguments: object, error: bool = False, name: str = "") -> None:
        """Log a line. If `error` is true, include the traceback of the current exception. `name` selects another
        logger, because a node's thread must not look one up: that takes the lock of `logging`."""
        writer = _writers[-1] if _writers else None  # the `LogWriter` of the dict that was opened last
        thread_name = own_thread_name()
        if writer is None or thread_name is None:  # the program's own threads log directly
            target = logging.getLogger(name) if name else self._logger
            target.log(level, text, *arguments, exc_info=error, stacklevel=2)
        elif writer.lines.qsize() < LINES_MAX:
            frame = sys._getframe(1)
            exc_info = sys.exc_info() if error else None
            code = frame.f_code
            name = name or self._logger.name
            record = name, level, code.co_filename, frame.f_lineno, text, arguments, exc_info, code.co_name
            writer.lines.put(_Line(time.time(), threading.get_ident(), thread_name, record))
        else:
            writer.dropped += 1

    debug = partialmethod(log, logging.DEBUG)
    info = partialmethod(log, logging.INFO)
    warning = partialmethod(log, logging.WARNING)
    error = partialmethod(log, logging.ERROR)
    exception = partialmethod(log, logging.ERROR, error=True)


class LogWriter:
    """The thread that writes the log records of an open dict's threads."""

    def __init__(self) -> None:
        self.lines: SimpleQueue[_Line | Literal["look again"] | None] = SimpleQueue()
        self.dropped = 0
        # This is not an `OwnThread`, because it runs the program's logging handlers. Handlers may wait for a node, and
        # their own log records must not be queued back to this thread.
        self._thread = threading.Thread(target=self._run, name=f"{OWN_THREADS}log", daemon=True)
        self._over = Latch()

    def start(self) -> None:
        """Start the thread. Raises `RuntimeError` if the system can't start one."""
        self._thread.start()
        _writers.append(self)
        self.lines.put("look again")

    def finish(self) -> None:
        """Tell the thread to exit once it has written the queued lines. Idempotent."""
        try:
            _writers.remove(self)
        except ValueError:
            return
        self.lines.put(None)
        for observer in _writers[:1]:  # the oldest remaining writer takes over looking for pauses (see `pauses`)
            observer.lines.put("look again")

    def join(self) -> None:
        """Wait up to a second for the thread to end. Call `finish` first. Does nothing when called from that thread."""
        if self._thread.is_alive() and threading.get_ident() != self._thread.ident and self._over.wait(_JOIN_TIMEOUT):
            await_exit(self._thread)

    def _run(self) -> None:
        """Write the queued lines until `finish` is called, and report any that were dropped."""
        leave_signals_to_others()
        try:
            while (line := self._next_line()) is not None:
                try:
                    _write(line)
                    self._report_dropped()
                except BaseException:  # noqa: BLE001 -- an error in the program's handler must not end this thread
                    sys.excepthook(*sys.exc_info())
                del line  # otherwise this variable would keep the arguments alive until the next line arrives
        finally:
            stop_observing()
            self._over.set()

    def _report_dropped(self) -> None:
        """Log how many lines were dropped, if any, once the queue has drained."""
        if self.dropped and self.lines.qsize() <= 1:  # the last item may be the `None` from `finish`
            dropped = self.dropped
            self.dropped = 0
            logger.warning(
                "%s dropped, because a logging handler took too long", counted(dropped, "line was", "lines were")
            )

    def _next_line(self) -> _Line | None:
        """Wait for the next line. The oldest `LogWriter` lends its thread to `pauses` meanwhile."""
        while True:
            is_oldest = _writers[:1] == [self]
            line = observe_while_waiting(self.lines) if is_oldest else self.lines.get()
            if line != "look again":  # sent when this writer may have become the oldest
                return line


_writers: list[LogWriter] = []
in_forked_child(_writers.clear)


def _write(line: _Line) -> None:
    """Pass a queued line to the logger that it was meant for."""
    name, level, *_ = line.record
    logger = logging.getLogger(name)
    if logger.isEnabledFor(level):
        record = logger.makeRecord(*line.record)
        record.relativeCreated -= (record.created - line.created) * 1000
        record.created = line.created
        record.msecs = float(int(line.created % 1 * 1000))
        record.thread = line.thread
        record.threadName = line.thread_name
        logger.handle(record)


# -- log throttle -----------------------------------------------------------------------------------------------------


logger = Logger(__name__)

INTERVAL = 60.0  # length of the period for which lines are counted, in seconds
KEYS_MAX = 1024  # how many keys get their own counter; any further keys share one


@dataclass
class _Minute:
    """Counts the lines about one key until a minute is over."""

    until: float
    module: str = __name__
    lines: int = 0
    left_out: int = 0


class LogThrottle:
    """Limits how many lines are logged per minute for each key and level. A key is any string that names the subject of
    the lines, such as a peer's address. Each line gets the logger of the module that calls `log`.

    Call `tick` regularly: it logs how many lines were left out.
    """

    def __init__(self, me: str) -> None:
        self._me = me
        self._counts: dict[tuple[str, int], _Minute] = {}  # by key and level

    def log(self, key: str, now: float, text: str, level: int = logging.WARNING, most: int = 1) -> None:
        """Log a line about `key`, unless `most` lines about it have already been logged in the current minute."""
        if (key, level) not in self._counts and len(self._counts) >= KEYS_MAX:
            key = "other hosts"  # all further keys share one counter, which bounds the memory
        subject = key, level
        minute = self._counts.get(subject)
        if minute is None or now >= minute.until:
            self._report(subject)  # logs how many lines were left out in the previous minute
            minute = _Minute(now + INTERVAL)
            self._counts[subject] = minute
        minute.module = sys._getframe(1).f_globals["__name__"]  # the line is logged under the caller's module
        if minute.lines < most:
            minute.lines += 1
            logger.log(level, "%s: %s", self._me, text, name=minute.module)
        else:
            minute.left_out += 1

    def tick(self, now: float) -> None:
        """Log how many lines were left out, for each key whose minute is over."""
        for subject, minute in list(self._counts.items()):
            if now >= minute.until:
                self._report(subject)

    def _report(self, subject: tuple[str, int]) -> None:
        key, level = subject
        minute = self._counts.pop(subject, None)
        if minute is not None and minute.left_out:
            text = "%s: %d more like that about %s within a minute were not logged"
            logger.log(level, text, self._me, minute.left_out, key, name=minute.module)
