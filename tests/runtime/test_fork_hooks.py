"""A forked child closes the locks and sockets that it inherits, so nobody mistakes it for its parent."""

from __future__ import annotations

import errno
import os
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from replidict.runtime import fork_hooks
from replidict.runtime.fork_hooks import open_closed_in_child
from replidict.storage.directory import Directory
from replidict.transport import sockets as transport_sockets
from replidict.transport import unix
from tests.support.clusters import free_addresses


@contextmanager
def child() -> Iterator[None]:
    """Fork a child, which runs until the block ends."""
    begun, say = os.pipe()
    over, end = os.pipe()
    pid = os.fork()
    if not pid:
        os.close(end)
        os.write(say, b"!")
        os.read(over, 1)
        os._exit(0)
    os.read(begun, 1)
    try:
        yield
    finally:
        os.close(end)
        os.waitpid(pid, 0)
        for descriptor in (begun, say, over):
            os.close(descriptor)


def test_lock_of_a_directory(tmp_path: Path) -> None:
    """When a node is closed, its directory can be opened again, even if a child that was forked meanwhile still
    runs."""
    directory = Directory(tmp_path / "d")
    with child():
        directory.close()
        Directory(tmp_path / "d").close()


@pytest.mark.parametrize("closed_already", [0, 30])  # many, because a child closes descriptors in any order
def test_address(closed_already: int) -> None:
    """When a node is closed, its address can be used again, even if a child that was forked meanwhile still runs. That
    is also true if the child can't close other descriptors, because the program has already closed them."""
    fail = Mock(side_effect=OSError(errno.EBADF, "Bad file descriptor"))
    _kept = [open_closed_in_child(lambda: Mock(close=fail)) for _ in range(closed_already)]
    (address,) = free_addresses(1)
    sockets = transport_sockets.listening(address)
    with child():
        for sock in sockets:
            sock.close()
        for sock in transport_sockets.listening(address):
            sock.close()


def test_socket_for_processes(tmp_path: Path) -> None:
    """A child does not keep its parent's Unix socket open: clients see the connection close, and new ones are
    refused."""
    listener = unix.listen(tmp_path)
    caller = unix.call(tmp_path)
    taken = unix.accept(listener)
    with child():
        taken.close()
        caller.settimeout(10.0)
        assert caller.recv(1) == b""
        listener.close()
        with pytest.raises(ConnectionRefusedError):
            unix.call(tmp_path)
    caller.close()


def test_accepting_waits_for_no_other_thread(tmp_path: Path) -> None:
    """The node's thread does not wait for a thread that is forking or opening a file, because a signal handler in that
    thread may be waiting for the node. It accepts the connection later."""
    listener = unix.listen(tmp_path)
    caller = unix.call(tmp_path)
    begun = threading.Event()
    over = threading.Event()

    def open_slowly() -> socket.socket:
        begun.set()
        assert over.wait(10)
        return socket.socket()

    with ThreadPoolExecutor(1) as pool:
        opening = pool.submit(open_closed_in_child, open_slowly)
        assert begun.wait(60)
        with pytest.raises(BlockingIOError):
            unix.accept(listener)
        over.set()
    for sock in (opening.result(), unix.accept(listener), caller, listener):
        sock.close()


def test_a_child_that_is_forked_while_a_file_is_opened_can_end() -> None:
    """A signal handler may fork at any time. Its child gets its own `SystemExit`, not an error of a lock."""
    pid = 0

    def open_and_fork() -> socket.socket:
        nonlocal pid
        pid = os.fork()
        if pid == 0:
            raise SystemExit
        return socket.socket()

    try:
        open_closed_in_child(open_and_fork).close()
    except BaseException as error:  # noqa: BLE001 -- the child must end here
        os._exit(0 if isinstance(error, SystemExit) else 1)
    assert os.waitpid(pid, 0)[1] == 0


def test_the_end_of_a_child_comes_after_its_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Before Python 3.14, `multiprocessing` calls the finalizers before it waits for threads, so a thread closes the
    dicts. Later releases call them afterwards, and would not wait for this thread."""
    end = Mock()
    fork_hooks._begin_end(end)
    assert end.method_calls == [call.start()]
    monkeypatch.setattr(threading, "main_thread", lambda: Mock(is_alive=lambda: False))
    fork_hooks._begin_end(end)
    assert end.method_calls == [call.start(), call.run()]
