"""A forked child closes the locks and sockets that it inherits, so nobody mistakes it for its parent."""

import errno
import os
import socket
import sqlite3
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from replidict import ReplicatedDict
from replidict.runtime import fork_hooks
from replidict.runtime.fork_hooks import open_closed_in_child
from replidict.runtime.threads import CallInThread, Latch
from replidict.storage import snapshot
from replidict.storage.atomic_files import open_database
from replidict.storage.directory import Directory
from replidict.transport import sockets as transport_sockets
from replidict.transport import unix
from tests.support.clusters import free_addresses, standing_still, wait_until
from tests.support.concurrency import run_script
from tests.support.internals import copy_of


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


@pytest.mark.slow
def test_lock_of_a_directory(tmp_path: Path) -> None:
    """When a node is closed, its directory can be opened again, even if a child that was forked meanwhile still
    runs."""
    directory = Directory(tmp_path / "d")
    with child():
        directory.close()
        Directory(tmp_path / "d").close()  # raises if the child still holds the lock


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_child_that_is_forked_while_a_file_is_opened_can_end() -> None:
    """If a signal handler forks inside `open_closed_in_child`, the child can exit with `SystemExit`, and gets no error
    from a lock that it has inherited.
    """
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


@pytest.mark.slow
@pytest.mark.parametrize("thread", ["node", "helper"])
def test_a_fork_waits_until_a_thread_has_left_sqlite(
    d: ReplicatedDict, thread: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`os.fork` waits until a thread of replidict has finished its SQLite query. Otherwise the child could inherit one
    of SQLite's global mutexes in a locked state, and hang in its own queries.
    """
    monkeypatch.setattr(fork_hooks, "FORK_WAIT", 60.0)
    entered = Latch()
    left = Latch()

    def query(db: sqlite3.Connection) -> None:
        db.create_function("work", 0, lambda: (entered.set(), time.sleep(0.2))[1])
        db.execute("SELECT work()").fetchall()
        left.set()

    def connect_and_query() -> None:
        with open_database("file::memory:") as db:
            query(db)

    node = copy_of(d)
    work = (
        node.call(lambda: query(node.store.file.db)) if thread == "node" else CallInThread(connect_and_query, "helper")
    )
    assert entered.wait(60)
    if not (pid := os.fork()):
        os._exit(not left.is_set)
    assert os.waitpid(pid, 0)[1] == 0
    work.result(60)
    d["after the fork"] = 1  # the node still works


@pytest.mark.slow
def test_long_work_and_an_idle_node_pause_for_a_fork(d: ReplicatedDict, monkeypatch: pytest.MonkeyPatch) -> None:
    """A fork doesn't have to wait for the end of a long query, such as a snapshot's, or for an idle
    node: both pause.
    """
    monkeypatch.setattr(fork_hooks, "FORK_WAIT", 3600.0)
    begun = Latch()
    forked = Latch()

    def look_up() -> None:
        begun.set()
        if forked.is_set:
            raise InterruptedError

    def count_for_ever() -> None:
        with open_database("file::memory:") as db, snapshot._abortable(db, look_up, 1000):
            db.execute("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n")

    counting = CallInThread(count_for_ever, "helper")
    assert begun.wait(60)
    with child():
        forked.set()
    assert isinstance(counting.exception(60), InterruptedError)


@pytest.mark.slow
def test_a_stuck_node_delays_a_fork_only_for_a_while(d: ReplicatedDict, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the node's thread is stuck, a fork waits only for `FORK_WAIT`. The dict works during and after the fork."""
    monkeypatch.setattr(fork_hooks, "FORK_WAIT", 0.01)
    with standing_still(d), child():
        assert "k" not in d
    d["k"] = 1


@pytest.mark.slow
def test_a_node_keeps_working_while_a_fork_waits_for_another_thread(
    d: ReplicatedDict, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While a fork waits for another thread to leave SQLite, the node still commits writes. Otherwise a backup on a
    slow disk could cost a leader its leadership.
    """
    monkeypatch.setattr(fork_hooks, "FORK_WAIT", 3600.0)
    entered = Latch()

    def write_during_the_wait() -> None:
        with fork_hooks.using_sqlite():
            entered.set()
            wait_until(lambda: len(fork_hooks._paused or ()) > 1, "the node has paused")
            d.set("k", 1, timeout=30)

    writing = CallInThread(write_during_the_wait, "helper")
    assert entered.wait(60)
    with child():
        writing.result(60)


@pytest.mark.slow
def test_a_signal_during_a_fork_leaves_no_lock_held() -> None:
    """If a `KeyboardInterrupt` is raised in the hooks after a fork, other threads can still open sockets afterwards."""
    done = run_script("""
import _thread, os, socket, threading
os.register_at_fork(after_in_parent=_thread.interrupt_main)
from replidict.runtime.fork_hooks import open_closed_in_child
if not os.fork():
    os._exit(0)
threading.Thread(target=lambda: print(open_closed_in_child(socket.socket, wait=False).close())).start()
""")
    assert done.stdout == "None\n", done.stderr
