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
    sender, receiver = socket.socketpair()
    with sender, receiver:
        sender.setblocking(False)
        receiver.setblocking(False)
        yield sender, receiver


def test_bytes_arrive_whole_and_in_order(pair):
    """Bytes arrive unchanged, including zero bytes and slices. `receive` returns no more than was asked for, and b""
    once the sender has closed.
    """
    sender, receiver = pair
    buffer = nonblocking.Buffer(8)
    assert nonblocking.send(sender, b"a\0b") == 3
    assert nonblocking.send(sender, memoryview(b"xcdefg")[1:]) == 5
    sender.close()
    assert [bytes(buffer.receive(receiver, size)) for size in (2, 8, 8)] == [b"a\0", b"bcdefg", b""]


def test_errors_are_those_of_the_socket(pair):
    """An empty or full socket raises `BlockingIOError`, and a closed one another `OSError`."""
    sender, receiver = pair
    with pytest.raises(BlockingIOError):
        nonblocking.Buffer(8).receive(receiver, 8)
    with pytest.raises(BlockingIOError):
        for _ in range(100_000):
            nonblocking.send(sender, bytes(10_000))
    sender.close()
    with pytest.raises(OSError) as raised:
        nonblocking.send(sender, b"late")
    assert raised.value.errno in (errno.EBADF, getattr(errno, "WSAENOTSOCK", None))


@pytest.mark.skipif(not hasattr(socket, "MSG_NOSIGNAL"), reason="this system can't suppress SIGPIPE for a send")
def test_a_lost_connection_causes_no_sigpipe(pair):
    """Sending on a lost connection raises `BrokenPipeError` without a SIGPIPE, which would kill a program that has
    restored the signal's default action.
    """
    sender, receiver = pair
    receiver.close()
    signals = []
    previous = signal.signal(signal.SIGPIPE, lambda number, _: signals.append(number))
    try:
        with pytest.raises(BrokenPipeError):
            nonblocking.send(sender, b"late")
        with pytest.raises(BrokenPipeError):
            unix.ask(sender, b"late", 60)
    finally:
        signal.signal(signal.SIGPIPE, previous)
    assert not signals


def test_every_sendall_has_the_flag_against_sigpipe():
    """Every `sendall` in the package passes `NO_SIGPIPE`, except in the node process, where no program's code runs.
    A channel of paramiko is no socket, and takes no flags."""
    exceptions = ("node_process.py", "sftp_pipeline.py")
    files = [each for each in Path(replidict.__file__).parent.rglob("*.py") if each.name not in exceptions]
    lines = [line for each in files for line in each.read_text("utf-8").splitlines() if ".sendall(" in line]
    assert lines and [line for line in lines if "NO_SIGPIPE" not in line] == []


@pytest.mark.slow
@pytest.mark.skipif(nonblocking._library is None or not HAS_GIL, reason="this Python releases the GIL, or has none")
def test_no_other_thread_runs_meanwhile(busy):
    """In a busy program, non-blocking reads and writes never release the GIL. With a very long switch interval, the
    other thread could run only if they did.
    """
    sender, receiver = socket.socketpair()
    reader, writer = pipe()
    buffer = nonblocking.Buffer(8)
    go = threading.Event()
    ran = []
    thread = threading.Thread(target=lambda: go.wait() and ran.append(True))
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1000)  # first, because a thread that already waits for the GIL keeps the old interval
    try:
        thread.start()
        go.set()
        for _ in range(20_000):
            nonblocking.send(sender, b"!")
            buffer.receive(receiver, 8)
            writer.write()
            reader.read()
        assert not ran
    finally:
        sys.setswitchinterval(interval)
        thread.join()
        sender.close()
        receiver.close()
