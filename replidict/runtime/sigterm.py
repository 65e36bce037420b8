"""Does some last work when SIGTERM is about to kill a process that has no handler for it.

Rules:

1. The process is still killed by the signal, and runs no `atexit` function. A second SIGTERM kills it at once.
2. A handler of the program is never replaced, nor is one that was installed from C. If the program installs one later,
   it is in charge of shutting down, even if it calls the previous handler.
3. The default is restored when there is no work left, and in a forked child.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from contextlib import suppress

from replidict.runtime.fork_hooks import in_forked_child

_functions: list[Callable[[], object]] = []


def before_kill(function: Callable[[], object]) -> None:
    """Have the main thread call a function before SIGTERM kills this process. Only the main thread can install the
    handler for that."""
    _functions.append(function)
    if _has_default_action():
        with suppress(ValueError):  # not the main thread
            signal.signal(signal.SIGTERM, _handle)


def cancel(function: Callable[[], object]) -> None:
    """Undo `before_kill`. Idempotent."""
    with suppress(ValueError):  # it is not registered, or this is not the main thread
        _functions.remove(function)
        if not _functions and signal.getsignal(signal.SIGTERM) is _handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _has_default_action() -> bool:
    """`signal.getsignal` doesn't know of a handler that a server such as uWSGI has installed from C (rule 2)."""
    try:
        import ctypes

        get_handler = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))
    except (ImportError, AttributeError):
        return False
    return get_handler(signal.SIGTERM) is None


def _handle(number: int, frame: object) -> None:
    if signal.getsignal(number) is not _handle:
        return
    signal.signal(number, signal.SIG_DFL)
    try:
        for function in _functions.copy():
            function()
    finally:
        os.kill(os.getpid(), number)


def _cancel_all() -> None:
    for function in _functions.copy():
        cancel(function)


in_forked_child(_cancel_all)
