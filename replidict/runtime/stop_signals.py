"""Delivers SIGTERM and Ctrl-C to long-running calls, such as a queue's worker, that run until they are stopped.

Rules:

1. The handlers are installed while at least one such call runs in the main thread. Calls may end in any order, as tasks
   do. The last one restores the earlier handlers.
2. A signal is reported to all calls, including those in other threads, which can't install a handler themselves.
3. A signal that is ignored, or whose handler was not installed by Python, is left alone.
4. A forked child gets the earlier handlers back, so that `Process.terminate` still ends it.
5. One request to stop may arrive twice: systemd and Ctrl-C signal every process of a group, and a launcher in that
   group, such as `timeout`, passes its own signal on. `StopRequests` recognizes such a duplicate.
"""

import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from itertools import pairwise
from traceback import walk_tb
from typing import Any

from replidict.runtime.fork_hooks import in_forked_child
from replidict.runtime.threads import clock

SAME_REQUEST = 1.0
"""Signals that arrive within this many seconds of the first one count as duplicates of it."""

_SIGNALS = signal.SIGTERM, signal.SIGINT
_listeners: dict[object, Callable[[int], object]] = {}
_in_main_thread: set[object] = set()
_earlier: dict[int, Any] = {}


class StopRequests:
    """Distinguishes a second request to stop from a duplicate of the first signal."""

    first: float | None = None
    """When the first request arrived."""

    def note(self) -> bool:
        """Note a request, and return whether it is a second one. Signal handlers may call this."""
        if self.first is None:
            self.first = clock()
            return False
        return clock() - self.first >= SAME_REQUEST


def is_from_signal(error: BaseException) -> bool:
    """Whether a signal handler has raised this error in the code that happened to be running, as one that calls
    `sys.exit` does. The error is then meant for the whole program."""
    if isinstance(error, Exception) or threading.current_thread() is not threading.main_thread():
        return False
    if isinstance(error, KeyboardInterrupt) and signal.default_int_handler in map(signal.getsignal, _SIGNALS):
        return True
    # Python passes a signal handler the frame that it interrupts. The handler may keep that in `*args`.
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    return any(
        argument is caller
        for caller, frame in pairwise(frames)
        for value in frame.f_locals.values()
        for argument in (value if type(value) is tuple else [value])
    )


@contextmanager
def handling(numbers: Iterable[int], handler: Callable[[int], object]) -> Iterator[None]:
    """Handle signals during a `with` block, except those that are ignored, as SIGHUP is under `nohup`."""
    handlers = {number: signal.getsignal(number) for number in numbers}
    previous_handlers = {number: old for number, old in handlers.items() if old != signal.SIG_IGN}
    try:
        for number in previous_handlers:
            signal.signal(number, lambda number, _: handler(number))
        yield
    finally:
        for number, old in previous_handlers.items():
            signal.signal(number, old)


def exiting_on_signals() -> AbstractContextManager[None]:
    """Let SIGTERM and SIGHUP raise `SystemExit` during a `with` block, so that the block cleans up after itself."""
    if threading.current_thread() is not threading.main_thread():
        return nullcontext()
    if sys.platform == "win32":
        numbers = [signal.SIGTERM]
    else:
        numbers = [signal.SIGHUP, signal.SIGTERM]
    return handling(numbers, lambda number: sys.exit(128 + number))


@contextmanager
def on_stop_signal(listener: Callable[[int], object]) -> Iterator[None]:
    """Call `listener` with each SIGTERM or SIGINT during the block. It runs in a signal handler, and must not block."""
    call_id = object()
    try:
        _listeners[call_id] = listener
        with suppress(ValueError):  # raised outside the main thread
            _install()
            _in_main_thread.add(call_id)
        yield
    finally:
        if _in_main_thread == {call_id}:
            _restore()
        _in_main_thread.discard(call_id)
        _listeners.pop(call_id, None)


def _install() -> None:
    for number in _SIGNALS:
        if signal.getsignal(number) not in (None, signal.SIG_IGN):
            earlier = signal.signal(number, _report)
            if earlier is not _report:
                _earlier[number] = earlier


def _restore() -> None:
    while _earlier:
        number, earlier = _earlier.popitem()
        if signal.getsignal(number) is _report:  # otherwise the program has installed a handler since
            signal.signal(number, earlier)


def _report(number: int, frame: object) -> None:
    for listener in list(_listeners.values()):
        listener(number)


def _forget() -> None:
    _listeners.clear()
    _in_main_thread.clear()
    with suppress(ValueError):  # raised after a fork by native code, if another thread than the main one has made it
        _restore()


in_forked_child(_forget)
