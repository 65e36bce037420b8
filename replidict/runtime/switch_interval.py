"""Lowers Python's switch interval while nodes need the GIL quickly, and restores it afterwards.

The interval belongs to the whole process, so these rules are strict:

1. It is lowered only from Python's default. A value that the program has set is left alone, even if the program sets it
   while the interval is lowered.
2. If nodes ask for different values, the shortest applies. It is restored when the last node that asked for it lets
   go, and in a forked child.

Only the threads of nodes call these functions, so no signal handler can need the lock.

Code that saves the interval and sets it again later may have saved the lowered value, which then counts as the
program's own. Nothing changes under gevent, or on a free-threaded build. The default of 1 ms is a compromise: 0.2 ms
makes calls faster beside threads that only compute, but a threaded web server then serves about a fifth fewer requests.
"""

from __future__ import annotations

import sys
from threading import Lock

from replidict.runtime.fork_hooks import in_forked_child

DEFAULT = 0.005
"""Python's default switch interval, in seconds."""

_lock = Lock()
_holders: set[object] = set()
_lowered: float | None = None
"""The lowered interval as it was read back, which may differ from what was set. None while it is not lowered."""


def lower(holder: object, seconds: float) -> None:
    """Lower the interval to `seconds` until `holder` calls `restore`."""
    global _lowered
    with _lock:
        _holders.add(holder)
        if seconds < sys.getswitchinterval() and unlowered() == DEFAULT:
            sys.setswitchinterval(seconds)
            _lowered = sys.getswitchinterval()


def restore(holder: object) -> None:
    """Restore the interval, unless another holder still needs it."""
    with _lock:
        _holders.discard(holder)
        if not _holders:
            _restore()


def unlowered() -> float:
    """Return the interval that would be in force if no node had lowered it."""
    current = sys.getswitchinterval()
    return DEFAULT if current == _lowered else current


def _restore() -> None:
    global _lowered
    if sys.getswitchinterval() == _lowered:
        sys.setswitchinterval(DEFAULT)
    _lowered = None


def _after_fork() -> None:
    global _lock
    _lock = Lock()
    _holders.clear()
    _restore()


in_forked_child(_after_fork)
