"""Non-blocking sockets and pipes are read and written without giving the GIL to a thread that computes."""

import errno
import socket
import sys
import threading

import pytest

from replidict.runtime import nonblocking
from replidict.runtime.gil import HAS_GIL
from replidict.runtime.operating_system import pipe


@pytest.fixture
def busy():
    """The program counts as busy."""
    nonblocking.keep_gil("test", True)
    yield
    nonblocking.keep_gil("test", False)


@pytest.fixture(params=["busy", "idle"])
def pair(request):
    """Two connected non-blocking sockets, in each kind of program."""
    if request.param == "busy":
        request.getfixturevalue("busy")
    one, other = socket.socketpair()
    with one, other:
        one.setblocking(False)
        other.setblocking(False)
        yield one, other


def test_bytes_arrive_whole_and_in_order(pair):
    """That includes zero bytes and slices. A read returns no more than was asked for, and nothing at the end."""
    one, other = pair
    buffer = nonblocking.Buffer(8)
    assert nonblocking.send(one, b"a\0b") == 3
    assert nonblocking.send(one, memoryview(b"xcdefg")[1:]) == 5
    one.close()
    assert [bytes(buffer.receive(other, size)) for size in (2, 8, 8)] == [b"a\0", b"bcdefg", b""]


def test_errors_are_those_of_the_socket(pair):
    """An empty or full socket raises `BlockingIOError`, and a closed one another `OSError`."""
    one, other = pair
    with pytest.raises(BlockingIOError):
        nonblocking.Buffer(8).receive(other, 8)
    with pytest.raises(BlockingIOError):
        for _ in range(100_000):
            nonblocking.send(one, bytes(10_000))
    one.close()
    with pytest.raises(OSError) as raised:
        nonblocking.send(one, b"late")
    assert raised.value.errno in (errno.EBADF, getattr(errno, "WSAENOTSOCK", None))


@pytest.mark.skipif(nonblocking._library is None or not HAS_GIL, reason="this Python releases the GIL, or has none")
def test_no_other_thread_runs_meanwhile(busy):
    """With a very long switch interval, another thread runs only if this one releases the GIL."""
    one, other = socket.socketpair()
    reader, writer = pipe()
    buffer = nonblocking.Buffer(8)
    go = threading.Event()
    ran = []
    thread = threading.Thread(target=lambda: go.wait() and ran.append(True))
    thread.start()
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1000)
    try:
        go.set()
        for _ in range(20_000):
            nonblocking.send(one, b"!")
            buffer.receive(other, 8)
            writer.write()
            reader.read()
        assert not ran
    finally:
        sys.setswitchinterval(interval)
        thread.join()
        one.close()
        other.close()
