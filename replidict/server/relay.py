"""Lets a node process use code that only its programs have: their codec, and their `discover=` function.

The node process never imports a program's code. Instead, each program opens another connection to it, on which a thread
of the program answers requests. This thread needs no copy of the dict, so it also runs in a program that has opened the
dict but never used it.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue

from replidict.errors import ReplidictError
from replidict.protocol import attach_messages as msg
from replidict.threads import OWN_THREADS, OwnThread
from replidict.transport import unix
from replidict.transport.framing import frame


class Relay:
    """The node process's connections to the programs that offer one service. Thread-safe."""

    def __init__(self) -> None:
        self._idle: SimpleQueue[socket.socket] = SimpleQueue()

    def add(self, sock: socket.socket) -> None:
        """Take over the connection of a program, and close those of programs that are gone."""
        with suppress(Empty):
            for _ in range(self._idle.qsize()):
                other = self._idle.get_nowait()
                if _is_open(other):
                    self._idle.put(other)
                else:
                    other.close()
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


class Offer:
    """The thread in a program that answers the requests of one node process. It exits when that process does."""

    def __init__(self, directory: Path, offer: msg.OfferCodec | msg.OfferDiscover, answer: Callable[[bytes], bytes]):
        """Start the thread. Raises `RuntimeError` if that is impossible. `answer` must not raise."""
        self._directory, self._offer, self._answer = directory, offer, answer
        self._stopped = False
        self._sock: socket.socket | None = None
        self.thread = OwnThread(self._run, f"{OWN_THREADS}relay")
        self.thread.start()

    def stop(self) -> None:
        """Make the thread exit, without waiting for it."""
        self._stopped = True  # set this before reading `_sock`; `_serve` does the reverse
        if self._sock is not None:
            with suppress(OSError):
                self._sock.shutdown(socket.SHUT_RDWR)

    def _run(self) -> None:
        with suppress(OSError, ReplidictError):  # raised if the node process is gone
            while self._serve():
                pass

    def _serve(self) -> bool:
        """Answer the requests of one connection. Returns whether to connect again, because the node process has given
        up on an answer that took too long."""
        with unix.call(self._directory) as sock:
            self._sock = sock
            sock.setblocking(True)
            if self._stopped:
                return False
            sock.sendall(frame(msg.encode(self._offer)))
            while body := unix.receive(sock):
                answer = self._answer(body)
                try:
                    sock.sendall(frame(answer))
                except OSError:
                    return not self._stopped
        return False
