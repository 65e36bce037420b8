"""The life cycle of a copy of the dict."""

from __future__ import annotations

import warnings
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from replidict.errors import ClosedError, ReplidictError
from replidict.runtime.logging_thread import Logger
from replidict.runtime.threads import OWN_THREADS, Latch, OwnThread, start_program_thread

logger = Logger(__name__)

Callback = Callable[[ReplidictError], object]


class StopCallbacks:
    """Calls each callback once, in a new thread. This class uses no lock, so a signal handler may call `add`."""

    def __init__(self) -> None:
        self._callbacks: deque[Callback] = deque()
        self._failure: ReplidictError | None = None

    def add(self, callback: Callback) -> None:
        """Add a callback. If an error has already stopped the node, the callback is called at once."""
        self._callbacks.append(callback)
        self._begin()

    def tell(self, failure: ReplidictError) -> None:
        """Call the callbacks with the error that stopped the node. Does nothing if the node was closed."""
        if type(failure) is not ClosedError:
            self._failure = failure
            self._begin()

    def _begin(self) -> None:
        if self._failure is None or not self._callbacks:
            return
        try:
            start_program_thread(partial(self._run, self._failure), "on_stop of a ReplicatedDict", daemon=False)
        except RuntimeError:
            self._run(self._failure)

    def _run(self, failure: ReplidictError) -> None:
        while True:
            try:
                callback = self._callbacks.popleft()
            except IndexError:
                return
            try:
                callback(failure)
            except Exception:
                logger.exception("an on_stop callback raised an exception")


class RegularWork(OwnThread):
    """A thread that calls a function every `seconds`."""

    def __init__(self, name: str, function: Callable[[], object], seconds: float) -> None:
        super().__init__(self._repeat, f"{OWN_THREADS}{name}")
        self._function, self._seconds, self._stopping = function, seconds, Latch()

    def stop(self) -> None:
        """Tell the thread to exit."""
        self._stopping.set()

    def _repeat(self) -> None:
        while not self._stopping.wait(self._seconds):
            self._function()


REVOKE_TIMEOUT = 1.0
"""How long `close` waits for this process's leases to be revoked, in seconds."""


def warn_unclosed(path: Path | str) -> None:
    """Warn that a dict was not closed. `path` is its directory, or the addresses that it is connected to."""
    text = f"a ReplicatedDict in {str(path)!r} was not closed: use `with`, or call close()"
    warnings.warn(text, ResourceWarning, stacklevel=3)


def close_all(runners: weakref.WeakSet[Any]) -> None:
    """Close these nodes, because the interpreter is exiting."""
    for runner in list(runners):
        try:
            runner.close_unreferenced()
        finally:
            runner.close()  # an earlier `close` may have returned before the node had stopped
