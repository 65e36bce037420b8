"""Non-blocking sockets and pipes are read and written without giving the GIL to a thread that computes."""

import errno
import signal
import socket
import sys
import threading
from pathlib import Path

import pytest

import replidict
from replidict.runtime import nonblocking
from replidict.runtime.gil import HAS_GIL
from replidict.runtime.operating_system import pipe
from replidict.transport import unix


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


@pytest.mark.skipif(not hasattr(socket, "MSG_NOSIGNAL"), reason="this system can't suppress SIGPIPE for a send")
def test_a_lost_connection_causes_no_sigpipe(pair):
    """That signal would kill a program that has restored its default action."""
    one, other = pair
    other.close()
    signals = []
    previous = signal.signal(signal.SIGPIPE, lambda number, _: signals.append(number))
    try:
        with pytest.raises(BrokenPipeError):
            nonblocking.send(one, b"late")
        with pytest.raises(BrokenPipeError):
            unix.ask(one, b"late", 60)
    finally:
        signal.signal(signal.SIGPIPE, previous)
    assert not signals


def test_every_sendall_has_the_flag_against_sigpipe():
    """Only the node process is exempt, because no program's code runs there."""
    files = [each for each in Path(replidict.__file__).parent.rglob("*.py") if each.name != "node_process.py"]
    lines = [line for each in files for line in each.read_text("utf-8").splitlines() if ".sendall(" in line]
    assert lines and [line for line in lines if "NO_SIGPIPE" not in line] == []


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
