"""Functions that hide the differences between operating systems. `make windows` runs these tests, too."""

import errno
import os
import select
import socket
from collections.abc import Iterator
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest

from replidict.runtime.operating_system import BINARY, clock, lock, pipe, read_at, socket_error, sync, unlock, write_at
from replidict.transport import sockets


@pytest.fixture
def twice(tmp_path: Path) -> Iterator[tuple[int, int]]:
    """One file, opened twice."""
    descriptors = [os.open(tmp_path / "file", os.O_RDWR | os.O_CREAT | BINARY) for _ in range(2)]
    yield descriptors[0], descriptors[1]
    for each in descriptors:
        os.close(each)


def test_a_lock_is_exclusive(twice: tuple[int, int]) -> None:
    """Locking a file that is already locked fails at once, and works once the first lock is released."""
    first, second = twice
    lock(first)
    with pytest.raises(BlockingIOError):
        lock(second)
    unlock(first)
    lock(second)


def test_bytes_stay_what_they_are(twice: tuple[int, int], tmp_path: Path) -> None:
    """`write_at` and `read_at` use the given offset and don't convert line ends. `sync` accepts a file
    and a directory.
    """
    first, second = twice
    write_at(first, b"\n\r\n\x1a", 10)
    write_at(first, b"begin", 0)
    assert read_at(second, 4, 10) == b"\n\r\n\x1a"
    assert read_at(second, 100, 0) == b"begin" + bytes(5) + b"\n\r\n\x1a"
    sync(tmp_path / "file")
    sync(tmp_path)


def test_a_pipe_wakes_a_poll() -> None:
    """The pipe can be polled together with sockets, and reading from it never blocks."""
    read_end, write_end = pipe()
    assert select.select([read_end.number], [], [], 0)[0] == []
    write_end.write()
    assert select.select([read_end.number], [], [], 10)[0] == [read_end.number]
    read_end.read()
    with pytest.raises(BlockingIOError):
        read_end.read()


def _listener(port: int) -> socket.socket:
    sock = sockets.listener_at(socket.AF_INET, ("127.0.0.1", port))
    sock.setblocking(True)
    return sock


def test_only_one_socket_listens_on_a_port() -> None:
    """Two sockets can't listen on one port, but a port can be used again while old connections to it are in
    TIME_WAIT."""
    with _listener(0) as first:
        port = first.getsockname()[1]
        with pytest.raises(OSError) as refused:
            _listener(port)
        assert refused.value.errno == errno.EADDRINUSE
        with closing(socket.create_connection(("127.0.0.1", port))) as caller:
            first.accept()[0].close()  # this end closes first, so its port is the one in TIME_WAIT
            assert caller.recv(1) == b""
    _listener(port).close()


def test_an_error_of_a_socket_has_a_message() -> None:
    """The error of a socket has a message that explains it in the log."""
    error = socket_error(errno.ECONNREFUSED)
    assert isinstance(error, ConnectionRefusedError)
    assert "refused" in str(error)


def test_the_clock_has_small_steps() -> None:
    """The clock's resolution is better than a millisecond."""
    moments = sorted({clock() for _ in range(100_000)})
    assert min(later - earlier for earlier, later in pairwise(moments)) < 0.001
