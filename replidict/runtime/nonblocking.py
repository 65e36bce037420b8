"""Reads and writes non-blocking sockets and pipes. In a busy program, it does so without releasing the GIL.

Python releases the GIL around every system call, even one that can't block. If another thread is computing, it takes
the GIL and keeps it for a whole switch interval, a thousand times longer than the call took. So while the program is
busy, these functions call the C library through `ctypes.PyDLL`, which keeps the GIL. Otherwise they use Python's own
functions, which are faster and let the thread that they wake run at once. Both ways raise the same `OSError`.

Don't use files this way: a slow disk would stop the whole program.
"""

import os
import socket
import sys
from contextlib import suppress
from typing import Any

from replidict.runtime.fork_hooks import in_forked_child

SMALL_BYTES = 64 * 1024
"""Sending more than this takes long enough to let other threads run meanwhile."""

NO_SIGPIPE: int = getattr(socket, "MSG_NOSIGNAL", 0)
"""The flag for every send on a socket. Without it, a lost connection kills a program that has restored the default
action of SIGPIPE."""

_library: Any = None
with suppress(ImportError, OSError, AttributeError):  # Python was built without `ctypes`, or linked statically
    import ctypes

    if sys.platform != "win32":
        _loaded = ctypes.PyDLL(None, use_errno=True)
        # `recv` with no flags is `read`, so that function serves both sockets and pipes.
        for _function in _loaded.read, _loaded.write, _loaded.send:
            _function.argtypes = ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t
            _function.restype = ctypes.c_ssize_t
        _loaded.send.argtypes = *_loaded.write.argtypes, ctypes.c_int
        _library = _loaded

_busy: set[object] = set()
in_forked_child(_busy.clear)


def keep_gil(observer: object, is_busy: bool) -> None:
    """Record whether an observer finds the program busy. The GIL is kept as long as any observer does."""
    if is_busy and _library is not None:
        _busy.add(observer)
    else:
        _busy.discard(observer)


def _checked(count: int) -> int:
    if count < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return count


def write(descriptor: int, data: bytes) -> int:
    """Like `os.write`, for a non-blocking pipe."""
    return _checked(_library.write(descriptor, data, len(data))) if _busy else os.write(descriptor, data)


def send(sock: socket.socket, data: bytes | memoryview) -> int:
    """Like `sock.send`, for a non-blocking socket."""
    if _busy and len(data) <= SMALL_BYTES:
        return _checked(_library.send(sock.fileno(), bytes(data), len(data), NO_SIGPIPE))
    return sock.send(data, NO_SIGPIPE)


class Buffer:
    """A buffer to read into. Each read overwrites what the previous one returned."""

    def __init__(self, size: int) -> None:
        self._view = memoryview(bytearray(size))
        self._array = None if _library is None else (ctypes.c_char * size).from_buffer(self._view)

    def read(self, descriptor: int, size: int) -> bytes | memoryview:
        """Like `os.read`, for a non-blocking pipe."""
        if not _busy:
            return os.read(descriptor, size)
        return self._view[: _checked(_library.read(descriptor, self._array, min(size, len(self._view))))]

    def receive(self, sock: socket.socket, size: int) -> bytes | memoryview:
        """Like `sock.recv`, for a non-blocking socket."""
        return self.read(sock.fileno(), size) if _busy else self._view[: sock.recv_into(self._view, size)]
