"""What attached and connected processes have in common: how their copy starts, closes and survives a fork.

Rules:

1. The thread starts when the copy is first used.
2. A forked child makes its own connection and copy. Locks and leases stay with the parent.
"""

from __future__ import annotations

import atexit
import weakref
from collections.abc import Callable
from functools import partial

from replidict.copy.futures import Futures
from replidict.copy.loop import CopyThread, Waker
from replidict.copy.runner import REVOKE_TIMEOUT, RegularWork, StopCallbacks, close_all, warn_unclosed
from replidict.errors import ClosedError, ReplidictError
from replidict.machine.codec import Codec
from replidict.machine.state_machine import StateMachine
from replidict.options import Options
from replidict.remote.link import NodeLink
from replidict.remote.remote_copy import RemoteCopy
from replidict.runtime.fork_hooks import at_end_of_child, before_threads, in_forked_child
from replidict.runtime.logging_thread import LogWriter
from replidict.runtime.threads import OWN_THREADS, in_own_thread
from replidict.status import Status


class RemoteRunner:
    """Runs an `RemoteCopy` in a thread."""

    def __init__(
        self, name: str, codec: Codec, options: Options, timeout: float, link: Callable[[StateMachine], NodeLink]
    ) -> None:
        """`name` identifies the dict in errors and warnings."""
        self.stop_callbacks = StopCallbacks()
        self._name, self._timeout, self._closing = name, timeout, False
        self.copy = RemoteCopy(codec, options, self._wake, link)
        """The copy of the dict, which is loaded when it is first used."""
        self._begin()
        _open_nodes.add(self)

    def _begin(self) -> None:
        """Create everything that a forked child needs anew."""
        self._waker: Waker | None = None
        self._ticker: CopyThread | None = None
        self._log_writer = LogWriter()
        self._helpers: list[RegularWork] = []  # further threads, which run as long as the copy does
        self._to_start = {"thread": True}  # popped once: by `_start` to start the thread, or by `close` to prevent that
        self.futures = Futures(self.copy, f"{OWN_THREADS}futures")

    # -- for `ReplicatedDict` -----------------------------------------------------------------------------------------

    @property
    def address(self) -> str:
        """The last known address of the node."""
        return self.copy.link.address

    def status(self) -> Status:
        """Return the last status that the node reported. Waits for the first report if there is none yet."""
        if self.copy.link.last_status is None:
            self.copy.await_report()
        return self.copy.status()

    # -- the copy's thread --------------------------------------------------------------------------------------------

    def _wake(self) -> None:
        if self._to_start:
            self._start()
        if self._waker is not None:
            self._waker.wake()

    def _start(self) -> None:
        before_threads(self._name)
        if not self._to_start.pop("thread", False):
            return
        at_end_of_child(_close_open_nodes)
        self._waker = waker = Waker()
        self._ticker = CopyThread(self.copy, waker, lambda error: None, self._release_resources, lambda: None)
        try:
            self._log_writer.start()
            self._ticker.start()
            for helper in self._helpers:
                helper.start()
        except RuntimeError as error:
            self.close()
            raise ReplidictError(f"{self._name}: no thread can be started: {error}") from error

    def _release_resources(self) -> None:
        """Release what the thread used. Called when the thread exits."""
        self.futures.finish()
        for helper in self._helpers:
            helper.stop()
        if self._waker is not None:
            self._waker.close()
        if self.copy.failure is not None:
            self.stop_callbacks.tell(self.copy.failure)

    # -- closing ------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Disconnect and release everything. Idempotent. Any thread or signal handler may call this."""
        self._closing = True
        can_wait = not in_own_thread()
        if self._to_start.pop("thread", False):
            self.copy.stop(ClosedError("this ReplicatedDict is closed: open another one"))
            self.futures.finish()
        ticker = self._ticker
        if ticker is not None:
            if can_wait:
                self.futures.await_answers()
                self.copy.leases.end_all(REVOKE_TIMEOUT if self.copy.link.accepted else 0.0)
            ticker.stop()
        if can_wait:
            if ticker is not None:
                ticker.join()
                for helper in self._helpers:
                    helper.join()
            self.futures.join()
        self._log_writer.finish()
        self._disconnect(can_wait)
        if can_wait:
            self._log_writer.join()
            _open_nodes.discard(self)

    def _disconnect(self, can_wait: bool) -> None:
        """Release whatever else this kind of process uses. Called by `close`, after it has stopped the copy."""

    def close_unreferenced(self) -> None:
        """Close the dict if the program has not done so. Called when the dict is no longer referenced, or when the
        interpreter exits."""
        if self._closing:
            return
        try:
            if self._ticker is not None:
                warn_unclosed(self._name)
        finally:
            self.close()

    def restart_after_fork(self) -> None:
        """Drop the parent's connection and copy in a forked child, and prepare new ones (rule 2)."""
        if self._ticker is not None:
            self._ticker.abandon()
        if self._waker is not None:
            self._waker.abandon()
        self.copy.restart_after_fork(self._wake)
        if not self._closing:
            self._begin()


_open_nodes: weakref.WeakSet[RemoteRunner] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for copy in list(_open_nodes):
        copy.restart_after_fork()


in_forked_child(_after_fork_in_child)


_close_open_nodes = partial(close_all, _open_nodes)
atexit.register(_close_open_nodes)  # this runs before `open_node` closes its nodes, because it is registered later
