"""The command `export`."""

from __future__ import annotations

import json
import os
import select
import shutil
import stat
import sys
from contextlib import suppress
from tempfile import TemporaryFile
from typing import IO

import click

from replidict.client import Client
from replidict.command.formats.exports import BEGIN, END, line_of
from replidict.command.literals import hint_at_prefix, utf8
from replidict.command.options import asking
from replidict.command.output import is_terminal, progress
from replidict.protocol import client_messages as msg
from replidict.runtime.threads import clock

PIPE_TIMEOUT = 3.0
"""How long `write` may block on a full pipe, in seconds. Must be under ten seconds, because after that long a node
disconnects a client that has stopped reading."""


class Output:
    """Writes to standard output. If the reader pauses, as a pager does, the remaining data is buffered in a temporary
    file. Blocking instead would stop this client from reading the node's answers, and the node would disconnect it."""

    def __init__(self) -> None:
        self._out = sys.stdout.buffer
        self._rest: IO[bytes] | None = None
        self._pipe: int | None = None
        with suppress(OSError):  # raised if the stream has no file descriptor
            number = self._out.fileno()
            if not stat.S_ISREG(os.fstat(number).st_mode) and sys.platform != "win32":
                self._pipe = number

    def write(self, data: bytes) -> None:
        """Write data to standard output. If the reader has paused, buffer the data until `finish`."""
        if self._pipe is None or sys.platform == "win32":
            self._out.write(data)
            return
        deadline = clock() + PIPE_TIMEOUT
        for start in range(0, len(data), select.PIPE_BUF):  # a pipe that is ready accepts at least this much
            if self._rest is None and not select.select([], [self._pipe], [], max(deadline - clock(), 0))[1]:
                self._rest = TemporaryFile()  # noqa: SIM115 -- closed by `finish`
            if self._rest is not None:
                self._rest.write(data[start:])
                return
            self._out.write(data[start : start + select.PIPE_BUF])
            self._out.flush()

    def finish(self) -> None:
        """Write any data that `write` has buffered."""
        if self._rest is not None:
            with self._rest:
                self._rest.seek(0)
                shutil.copyfileobj(self._rest, self._out)
        self._out.flush()


@click.command("export")
@click.argument("prefix", type=utf8, default="")
@asking
def export(client: Client, prefix: str) -> None:
    """Export all keys, or those that begin with PREFIX.

    Prints a consistent snapshot as JSON Lines, in insertion order, for `replidict import`. It includes each
    value's type and remaining time to live, and the state of each job.
    """
    hint_at_prefix(prefix, prefix.rstrip("*") or "no PREFIX")
    # `begin` is printed together with the first part, so that nothing is printed if the request fails.
    out = Output()
    begin = json.dumps(BEGIN) + "\n"
    with progress("Export", hidden=is_terminal(sys.stdout)) as show:
        for part in client.stream(msg.ExportRequest, prefix):
            out.write((begin + "".join(map(line_of, part.entries))).encode())
            begin = ""
            show(part.done)
        show(1)
    out.write((begin + json.dumps(END) + "\n").encode())
    out.finish()
