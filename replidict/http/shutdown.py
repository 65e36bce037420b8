"""Ends the process of `replidict serve` if its shutdown takes too long.

Any step of a shutdown may block for ever: a write to a hanging disk, or a log line that nobody reads. Python runs
signal handlers only in the main thread, which may be the one that is blocked. So a separate thread learns of signals
from `signal.set_wakeup_fd`. Exiting at any point is safe, because everything that was acknowledged is already on disk.
"""

import os
import signal
import socket
import threading
from collections.abc import Collection
from contextlib import suppress
from typing import Self

from replidict.runtime.threads import OWN_THREADS, Latch

SHUTDOWN_SECONDS = 20.0
"""How long a shutdown may take. systemd's unit in the runbook, Docker Compose and Kubernetes wait for 30 seconds."""

LAST_LINE_SECONDS = 2.0
"""How long a last log line may take."""

FAILURE_STATUS = 1
"""The exit status if the node has failed, or could not be closed in time."""


class ShutdownDeadline:
    """A context manager for the main thread. The process exits if the block is not left within `SHUTDOWN_SECONDS` after
    one of `signals` has arrived, or after `begin`."""

    def __init__(self, name: str, signals: Collection[int]) -> None:
        self._name = name
        self._signals = signals
        self._receiver, self._sender = socket.socketpair()
        self._sender.setblocking(False)
        self._node_is_closed = Latch()
        self._block_is_left = Latch()
        self._exit_status = FAILURE_STATUS

    def __enter__(self) -> Self:
        self._previous = signal.set_wakeup_fd(self._sender.fileno())
        threading.Thread(target=self._watch, name=f"{OWN_THREADS}shutdown", daemon=True).start()
        return self

    def __exit__(self, *exception: object) -> None:
        signal.set_wakeup_fd(self._previous)
        self._block_is_left.set()
        self._node_is_closed.set()
        self._sender.close()

    def begin(self) -> None:
        """Start the countdown without a signal. Any thread may call this."""
        with suppress(OSError):  # the block has been left
            self._sender.send(bytes([signal.SIGTERM]))

    def node_closed(self, exit_status: int) -> None:
        """Note that the node is closed, and only the last log lines remain. If they block, exit with this status."""
        self._exit_status = exit_status
        self.begin()
        self._node_is_closed.set()

    def _watch(self) -> None:
        """In a thread, wait for a stop signal, and end the process if the shutdown then misses its deadline."""
        # Python writes the number of each signal to this socket, as one byte (see `signal.set_wakeup_fd`).
        with self._receiver:
            while (signal_byte := self._receiver.recv(1)) and signal_byte[0] not in self._signals:
                pass
        if not self._node_is_closed.wait(SHUTDOWN_SECONDS):  # the node was not closed in time
            # Use neither `logging` nor `sys.stderr`: a blocked thread may hold their locks.
            line = f"{self._name}: the shutdown has not finished within {SHUTDOWN_SECONDS:g} s: exiting at once\n"
            # The write itself may block, for instance on a full pipe, so it gets its own thread.
            writer = threading.Thread(target=os.write, args=(2, line.encode(errors="replace")), daemon=True)
            writer.start()
            writer.join(LAST_LINE_SECONDS)
            os._exit(FAILURE_STATUS)
        if not self._block_is_left.wait(LAST_LINE_SECONDS):  # the last log lines block the main thread
            os._exit(self._exit_status)
