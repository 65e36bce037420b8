"""Cancels a blocking call, such as opening a dict, that a thread is making on behalf of a cancelled coroutine.

The call checks for the cancellation whenever it waits. In any other thread, these checks do nothing. `is_interrupted`
works everywhere, and tells code that cleans up to hurry.
"""

import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar


class Cancelled(BaseException):
    """Ends a call whose caller no longer waits for it. Like `KeyboardInterrupt`, it passes all retry loops."""


class Cancellation:
    """The cancellation of one call."""

    def __init__(self) -> None:
        self.is_requested = False
        self.sockets: list[socket.socket] = []
        self.caller_is_interrupted = is_interrupted()

    def run[Returned](self, function: Callable[[], Returned]) -> Returned:
        """Call a function in this thread. It may raise `Cancelled` once `request` has been called."""
        with _current.set(self):
            return function()

    def request(self) -> None:
        """End the call at its next wait, or at once if it is waiting for a socket."""
        self.is_requested = True
        for sock in self.sockets.copy():
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)


_current: ContextVar[Cancellation | None] = ContextVar("cancellation", default=None)


def is_interrupted() -> bool:
    """Whether the caller is cleaning up after Ctrl-C, or after a cancellation, which is how asyncio reports that."""
    if (cancellation := _current.get()) is not None and cancellation.caller_is_interrupted:
        return True
    error = sys.exception()
    if error is None and not threading.main_thread().is_alive():
        error = getattr(sys, "last_exc", None)  # it has ended the program
    cancelled_class = getattr(sys.modules.get("asyncio"), "CancelledError", KeyboardInterrupt)
    seen_ids = set()
    while error is not None and id(error) not in seen_ids:
        if isinstance(error, KeyboardInterrupt | cancelled_class):
            return True
        seen_ids.add(id(error))
        error = error.__context__
    return False


def give_up_if_cancelled() -> None:
    """Raise `Cancelled` if this thread's call was cancelled."""
    if (cancellation := _current.get()) is not None and cancellation.is_requested:
        raise Cancelled


@contextmanager
def interruptible(sock: socket.socket) -> Iterator[None]:
    """Within this block, a cancellation shuts the socket down, which ends any wait for it as a lost connection does."""
    cancellation = _current.get() or Cancellation()
    cancellation.sockets.append(sock)
    try:
        if cancellation.is_requested:  # check after adding the socket: `request` does the reverse
            raise ConnectionAbortedError("the call was cancelled")
        yield
    finally:
        cancellation.sockets.remove(sock)
