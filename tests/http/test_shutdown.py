"""`replidict serve` ends after SIGTERM, whatever is blocked."""

import os
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

from tests.support.platforms import needs_linux
from tests.support.serving import ROOT, environment, free_ports

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform == "win32", reason="needs SIGTERM")]

HANG = """
import ctypes, itertools, operator
from replidict.http import shutdown
from replidict.storage.store import Store
from tests.support.hanging_disk import hurry_watchdog

def hang(*arguments, **named):
    library = ctypes.CDLL(None)
    calls = [(library.write, 2, b"hangs\\n", 6), *[(library.sleep, 1000)] * 100]
    list(itertools.starmap(operator.call, calls))  # like a call into SQLite, this lets no signal handler run
"""


@contextmanager
def serving(tmp_path, preparation, until):
    """Yield the process once it has logged `until`, with both ends of the pipe that it logs to."""
    node, http = free_ports(2)
    program = f"{preparation}\nfrom replidict.cli.main import main\nmain()"
    arguments = f"serve --addr localhost:{node} --http :{http} --bootstrap --data".split()
    reading, writing = os.pipe()
    command = [sys.executable, "-c", program, *arguments, tmp_path / "d"]
    with (
        open(reading, "rb") as log,
        open(writing, "wb", buffering=0) as other_end,
        subprocess.Popen(command, cwd=ROOT, stderr=writing, env=environment({})) as process,
    ):
        try:
            while until not in (line := log.readline()):
                assert b"Traceback" not in line and b"Error" not in line, line
            yield process, log, other_end
        finally:
            process.kill()


@needs_linux("a pipe that is opened again through /proc")
def test_nobody_reads_the_log(tmp_path):
    """If the pipe that `serve` logs to is full, SIGTERM still closes the node cleanly, and the exit status is 0."""
    with serving(tmp_path, "", b"HTTP on") as (process, _, pipe):
        with open(f"/proc/self/fd/{pipe.fileno()}", "wb", buffering=0) as own, suppress(BlockingIOError):
            os.set_blocking(own.fileno(), False)
            while True:
                os.write(own.fileno(), b".")
        process.terminate()
        assert process.wait(60) == 0
    # A clean close removes the write-ahead log.
    assert not (tmp_path / "d" / "replidict.db-wal").exists()


def test_the_disk_hangs_while_the_node_is_closed(tmp_path):
    """If the disk hangs while `serve` closes its node, the process says so and exits with status 5, as for a failed
    disk."""
    # The process runs this code before `serve`, and is ready once it has logged "HTTP on".
    with serving(tmp_path, f"{HANG}\nhurry_watchdog()\nStore.flush = hang", b"HTTP on") as (process, log, pipe):
        process.terminate()
        assert process.wait(60) == 5
        pipe.close()
        assert b"stuck on its disk" in log.read()


def test_the_disk_hangs_while_the_node_is_opened(tmp_path):
    """If the disk hangs while `serve` opens its node, SIGTERM still ends the process after the shutdown timeout,
    although the main thread can't run a signal handler."""
    preparation = f"{HANG}\nshutdown.SHUTDOWN_SECONDS = 0.2\nStore.load_into = hang"
    with serving(tmp_path, preparation, b"hangs") as (process, log, pipe):
        process.terminate()
        assert process.wait(60) == 1
        pipe.close()
        assert b"the shutdown has not finished within" in log.read()
