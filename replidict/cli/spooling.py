"""Prints the long answer of a node without ever making the node wait for a slow reader."""

import os
import select
import shutil
import stat
import sys
from contextlib import suppress
from tempfile import TemporaryFile
from typing import IO

from replidict.runtime.threads import clock

PIPE_TIMEOUT = 3.0
"""How long `write` may block on a full pipe, in seconds. Must be under ten seconds, because after that long a node
disconnects a client that has stopped reading."""


class Output:
    """Writes to standard output. If the reader pauses, as a pager does, the remaining data is buffered in a temporary
    file. Blocking instead would stop this client from reading the node's answers, and the node would disconnect it."""

    def __init__(self) -> None:
        self._out = sys.stdout.buffer
        self._overflow: IO[bytes] | None = None  # the temporary file, once the reader has paused
        self._pipe: int | None = None  # the descriptor of standard output, unless it is a regular file
        with suppress(OSError):  # raised if the stream has no file descriptor
            descriptor = self._out.fileno()
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                self._pipe = descriptor

    def write(self, data: bytes) -> None:
        """Write data to standard output. If the reader has paused, buffer the data until `finish`."""
        if self._overflow is None:
            written = self._write_in_time(data)
            data = data[written:]
        if data:
            self._overflow = self._overflow or TemporaryFile()  # noqa: SIM115 -- closed by `finish`
            self._overflow.write(data)

    def _write_in_time(self, data: bytes) -> int:
        """Write as much as the reader takes within `PIPE_TIMEOUT`, and return the number of bytes."""
        if self._pipe is None:
            return self._out.write(data)
        if sys.platform == "win32":  # it can't tell whether a write would block
            return 0
        deadline = clock() + PIPE_TIMEOUT
        for start in range(0, len(data), select.PIPE_BUF):  # a pipe that is ready accepts at least this much
            _, writable, _ = select.select([], [self._pipe], [], max(deadline - clock(), 0))
            if not writable:
                return start
            self._out.write(data[start : start + select.PIPE_BUF])
            self._out.flush()
        return len(data)

    def finish(self) -> None:
        """Write any data that `write` has buffered."""
        if self._overflow is not None:
            with self._overflow:
                self._overflow.seek(0)
                shutil.copyfileobj(self._overflow, self._out)
        self._out.flush()
