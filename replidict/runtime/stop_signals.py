"""Reports SIGTERM and Ctrl-C to the calls that run until such a signal arrives.

Rules:

1. The handlers are installed while at least one such call runs in the main thread. Calls may end in any order, as tasks
   do. The last one restores the earlier handlers.
2. A signal is reported to all calls, including those in other threads, which can't install a handler themselves.
3. A signal that is ignored, or whose handler was not installed by Python, is left alone.
4. A forked child gets the earlier handlers back, so that `Process.terminate` still ends it.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from replidict.runtime.fork_hooks import in_forked_child

_listeners: dict[object, Callable[[], object]] = {}
_in_main_thread: set[object] = set()
_earlier: dict[int, Any] = {}


@contextmanager
def on_stop_signal(listener: Callable[[], object]) -> Iterator[None]:
    """Call `listener` for each SIGTERM or SIGINT during the block. It runs in a signal handler, and must not block."""
    call = object()
    try:
        _listeners[call] = listener
        with suppress(ValueError):  # raised outside the main thread
            _install()
            _in_main_thread.add(call)
        yield
    finally:
        if _in_main_thread == {call}:
            _restore()
        _in_main_thread.discard(call)
        _listeners.pop(call, None)


def _install() -> None:
    for number in (signal.SIGTERM, signal.SIGINT):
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
        listener()


def _forget() -> None:
    _listeners.clear()
    _in_main_thread.clear()
    with suppress(ValueError):  # raised after a fork by native code, if another thread than the main one has made it
        _restore()


in_forked_child(_forget)
