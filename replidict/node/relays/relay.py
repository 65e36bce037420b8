"""Lets a node process use code that only its programs have: their codec, and their `discover=` function.

The node process never imports a program's code. Instead, each program opens another connection to it, on which a thread
of the program answers requests. This thread needs no copy of the dict, so it also runs in a program that has opened the
dict but never used it.
"""

import socket
from contextlib import suppress
from queue import Empty, SimpleQueue

from replidict.transport import unix


class Relay:
    """The node process's connections to the programs that offer one service. Thread-safe."""

    def __init__(self) -> None:
        self._idle: SimpleQueue[socket.socket] = SimpleQueue()

    def add(self, sock: socket.socket) -> None:
        """Take over the connection of a program, and close those of programs that are gone."""
        with suppress(Empty):
            for _ in range(self._idle.qsize()):
                idle_sock = self._idle.get_nowait()
                if _is_open(idle_sock):
                    self._idle.put(idle_sock)
                else:
                    idle_sock.close()
        self._idle.put(sock)

    def ask(self, request: bytes, wait: float, timeout: float) -> bytes | None:
        """Return the answer of any program. A program that takes longer than `timeout` seconds is disconnected, and the
        next one is asked. Returns None if no program is available for `wait` seconds."""
        while True:
            try:
                sock = self._idle.get(timeout=wait)
            except Empty:
                return None
            with suppress(OSError):  # raised if the program has exited, or hangs
                if body := unix.ask(sock, request, timeout):
                    self._idle.put(sock)
                    return body
            sock.close()


def _is_open(sock: socket.socket) -> bool:
    """Whether the other end of an idle connection is still there."""
    sock.setblocking(False)
    try:
        return bool(sock.recv(1, socket.MSG_PEEK))
    except OSError as error:
        return isinstance(error, BlockingIOError)
