"""Reads and writes non-blocking sockets and pipes without releasing the GIL.

Python releases the GIL around every system call, even one that can't block. If another thread is computing, it takes
the GIL and keeps it for a whole switch interval, a thousand times longer than the call took. So these functions call
the C library through `ctypes.PyDLL`, which keeps the GIL. Where that is impossible or pointless, they use Python's own
functions. Either way, they raise the same `OSError`.

Don't use files this way: a slow disk would stop the whole program.
"""

from __future__ import annotations

import os
import socket
import sys
from typing import Any

SMALL_BYTES = 64 * 1024
"""Sending more than this takes long enough to let other threads run meanwhile."""

_library: Any = None
if sys.platform != "win32" and getattr(sys, "_is_gil_enabled", lambda: True)():
    try:
        import ctypes

        _library = ctypes.PyDLL(None, use_errno=True)
        # `recv` with no flags is `read`, and `send` is `write`, so these two functions serve both sockets and pipes.
        for _function in _library.read, _library.write:
            _function.argtypes = ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t
            _function.restype = ctypes.c_ssize_t
    except (ImportError, OSError, AttributeError):  # Python was built without `ctypes`, or linked statically
        _library = None


def _last_error() -> OSError:
    code = ctypes.get_errno()
    return OSError(code, os.strerror(code))


def write(descriptor: int, data: bytes) -> int:
    """Like `os.write`, for a non-blocking pipe."""
    if _library is None:
        return os.write(descriptor, data)
    count: int = _library.write(descriptor, data, len(data))
    if count < 0:
        raise _last_error()
    return count


def send(sock: socket.socket, data: bytes | memoryview) -> int:
    """Like `sock.send`, for a non-blocking socket."""
    if _library is None or len(data) > SMALL_BYTES:
        return sock.send(data)
    return write(sock.fileno(), bytes(data))


class Buffer:
    """A buffer to read into. Each read overwrites what the previous one returned."""

    def __init__(self, size: int) -> None:
        self._view = memoryview(bytearray(size))
        self._array = None if _library is None else (ctypes.c_char * size).from_buffer(self._view)

    def read(self, descriptor: int, size: int) -> bytes | memoryview:
        """Like `os.read`, for a non-blocking pipe."""
        if _library is None:
            return os.read(descriptor, size)
        count = _library.read(descriptor, self._array, min(size, len(self._view)))
        if count < 0:
            raise _last_error()
        return self._view[:count]

    def receive(self, sock: socket.socket, size: int) -> bytes | memoryview:
        """Like `sock.recv`, for a non-blocking socket."""
        if _library is None:
            return self._view[: sock.recv_into(self._view, size)]
        return self.read(sock.fileno(), size)
