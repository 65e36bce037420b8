"""Processes share a dict while something is wrong with the machine."""

import asyncio
import os
import signal
import socket
import struct
import threading
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from itertools import count
from operator import methodcaller
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from pysyncobj.poller import createPoller

from replidict import DiskFull, NotCommitted, ReadTimeout, ReplidictError
from replidict.api.internals import let_attach
from replidict.client.link import NodeLink
from replidict.fsm import outcomes
from replidict.messages import copy_messages as msg
from replidict.node.raft_node import RaftNode
from replidict.node.serving import copy_feed
from replidict.storage import disk_space
from replidict.storage.directory_lock import is_locked
from replidict.transport import unix
from replidict.transport.framing import frame
from replidict.version import LEVEL, OLDEST, __version__
from tests.support.clusters import (
    QUICK,
    Dict,
    free_addresses,
    no_descriptor_left,
    node_of,
    set_timeout,
    standing_still,
    wait_until,
)
from tests.support.concurrency import raised_by
from tests.support.internals import copy_of, runner_of
from tests.support.processes import stop
from tests.support.share import WITHIN, increment_and_check, kept, node_pid, open_attachable, open_shared, worker

pytestmark = pytest.mark.slow

SHORT_LOG = replace(QUICK, log_retain=10)
LARGE = bytes(4_000_000)


@contextmanager
def suspended_process(pid: int) -> Iterator[None]:
    """Suspend a process."""
    stop(pid)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def test_a_host_that_does_not_answer(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """While the process that runs the node is suspended, calls of the other processes end in time, and the errors say
    why. `close` returns, too."""
    with worker(tmp_path / "d", share=False) as host:
        host.do(let_attach)
        with open_shared(tmp_path / "d") as d:
            d["a"] = 1
            set_timeout(d, 0.5)
            runner_of(d).cluster._timeout = 0.5
            with suspended_process(host.pid):
                with pytest.raises(ReadTimeout):
                    d.get("a", linearizable=True)
                with pytest.raises(ReplidictError, match="not answered within"):
                    d.members()
                with pytest.raises(ReplidictError, match="does not answer"):
                    d.backup(tmp_path / "backup")
                with pytest.raises(ReplidictError, match="no program could attach"):
                    open_shared(tmp_path / "d", timeout=0.5)
                d.close()
        assert "while this dict was releasing" not in caplog.text
        assert host.do(methodcaller("set", "a", 2))


@pytest.mark.exhaustive
def test_a_suspended_process_takes_no_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The node queues only a limited amount for a process that reads nothing."""
    monkeypatch.setattr(unix, "FULL_BYTES", 10_000)
    monkeypatch.setattr(copy_feed, "STATUS_INTERVAL", 0.0)
    with open_attachable(tmp_path / "d") as host, unix.call(tmp_path / "d") as suspended:
        suspended.setblocking(True)
        suspended.sendall(frame(msg.encode(msg.Attach(msg.VERSION, __version__, os.getpid(), level=LEVEL))))
        serving = node_of(host).after_step[0].__self__  # type: ignore[attr-defined]
        wait_until(lambda: bool(serving.status().attached), "it is attached")
        (process,) = serving._processes.values()
        for number in range(3_000):
            host["k"] = number
        assert 10_000 < process.connection.queued < 25_000


@pytest.fixture
def nearly_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Dict]:
    """A node that serves other processes, with a simulated disk of 30 MiB, which must never become full."""
    path = tmp_path / "d"

    def small_disk(_: Path) -> tuple[int, int]:
        free = 30 * 2**20 - sum(each.stat().st_size for each in path.iterdir() if each.name != disk_space.BALLAST)
        least.append(free)
        return free, 4 * 2**20

    least: list[int] = []
    monkeypatch.setattr(disk_space, "reserve_of", small_disk)
    with open_attachable(path, timeout=120) as host:
        yield host
    assert min(least) > 0


@pytest.fixture
def crowd(nearly_full: Dict) -> Iterator[list[Dict]]:
    """Ten dicts that are attached to that node. Their copies share one GIL, so large values take long to reach them."""
    with ExitStack() as stack:
        yield [stack.enter_context(open_shared(runner_of(nearly_full).path, timeout=120)) for _ in range(10)]


def fill(d: Dict) -> None:
    """Write large values until one is refused."""
    with pytest.raises(DiskFull, match="disk of this node is full"):
        for number in range(10):
            d[f"large {number}"] = LARGE


def test_a_value_that_does_not_fit_on_the_disk(nearly_full: Dict) -> None:
    """A large value is refused while there is still room for small ones. After deletes, large ones fit again."""
    with open_shared(runner_of(nearly_full).path, timeout=120) as d:
        fill(d)
        d["small"] = 1
        for key in [each for each in d if each != "small"]:
            del d[key]
        wait_until(lambda: raised_by(lambda: d.set("again", LARGE)) is not DiskFull, "there is room again")
        assert d["again"] == LARGE


def test_a_value_that_is_only_returned_needs_no_room(nearly_full: Dict) -> None:
    """`setdefault` returns a large value although there is no room for another one."""
    fill(nearly_full)
    assert nearly_full.setdefault("large 0", b"") == LARGE


@pytest.mark.exhaustive
def test_values_that_do_not_fit_on_the_disk_together(crowd: list[Dict]) -> None:
    """If several processes write at once, and the disk has room for each value but not for all, some are refused."""
    for d in crowd:
        d["small"] = 1
    written = [d.submit(number, LARGE) for number, d in enumerate(crowd)]
    assert {type(each.exception()) for each in written} == {type(None), DiskFull}
    crowd[0]["small"] = 2  # small values still fit


@pytest.mark.exhaustive
def test_a_full_disk_keeps_no_lock(crowd: list[Dict]) -> None:
    """On a full disk, a lock is released even if a value in the same batch is refused because it does not fit."""
    fill(crowd[0])
    with ExitStack() as stack, ThreadPoolExecutor(10) as threads, ExitStack() as held_up:
        # Ten dicts hold a lock each, and their threads are paused.
        locks = [d.lock(f"lock {number}", ttl=600) for number, d in enumerate(crowd)]
        for d, lock in zip(crowd, locks, strict=True):
            lock.acquire()
            # This keeps alive the lease with which `lock` would end.
            stack.enter_context(d.lock(f"held by {lock.name}", ttl=600))
            held_up.enter_context(standing_still(d))

        # Each queues a large write and a release, which are sent in one batch when its thread continues.
        written = [d.submit(number, bytes(900_000)) for number, d in enumerate(crowd)]
        released = [threads.submit(lock.release) for lock in locks]
        wait_until(lambda: all(len(copy_of(d).proposals._queue) == 2 for d in crowd), "both are queued")
        held_up.close()
        assert {type(each.exception()) for each in written} == {type(None), DiskFull}
        assert [each.result() for each in released] == [None] * 10
        crowd[0].barrier()
        assert len(crowd[0].locks()) == 10  # only the "held by" locks are left


def test_nobody_runs_the_node(tmp_path: Path) -> None:
    """If no process runs the node any more, the errors of a process that can only attach say so, and don't blame
    missing peers."""
    (address,) = free_addresses(1)
    with worker(tmp_path / "d", address=address, share=False) as host:
        host.do(let_attach)
        with open_shared(tmp_path / "d") as d:
            d["a"] = 1
            set_timeout(d, 0.5)
            host.kill()
            wait_until(lambda: d.status().leader is None, "it has noticed")
            with pytest.raises(NotCommitted, match="a process on this machine runs the node"):
                d["a"] = 2
            with pytest.raises(ReadTimeout, match="a process on this machine runs the node"):
                d.get("a", linearizable=True)


def test_a_program_of_an_earlier_release(tmp_path: Path) -> None:
    """Once the level has risen, a program of the previous release is refused, because it would misread the log."""
    with open_attachable(tmp_path / "d") as host:
        wait_until(lambda: node_of(host).machine.level == LEVEL, "the level has risen")
        with unix.call(tmp_path / "d") as old:
            attach = msg.Attach(msg.VERSION, OLDEST.version, os.getpid(), level=OLDEST.level)
            reply = unix.ask(old, msg.encode(attach), 60)
    assert f"release {OLDEST.version}".encode() in reply and b"upgrade it" in reply


def test_a_node_without_a_leader_after_a_crash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that was killed needs a leader to know whether its copy is as recent as what it has shown before. Until
    then, the processes that share it can't read, but they see its status and can make a backup."""
    with open_attachable(tmp_path / "d") as host:
        host["a"] = 1

    # Make the node behave as if it had been killed, and had no leader yet.
    monkeypatch.setattr(RaftNode, "_has_what_readers_saw", lambda self: False)
    with open_attachable(tmp_path / "d"), open_shared(tmp_path / "d") as d:
        wait_until(lambda: d.status().keys == 1, "the node has reported its status")
        assert d.status().sharing == "attached"
        assert d.backup(tmp_path / "backup").keys == 1
        with pytest.raises(ReadTimeout, match="waits for a leader to confirm"):
            d.get("a", timeout=0.1)

        # Writes find no leader either.
        monkeypatch.setattr(NodeLink, "route", lambda self: None)
        with pytest.raises(NotCommitted, match="no leader could be reached"):
            d.set("a", 2, timeout=0.1)
        with pytest.raises(NotCommitted, match="no leader could be reached"):
            asyncio.run(d.aio.set("a", 2, timeout=0.1))


def test_no_descriptor_left(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """If a process can't open any files when the node's process dies, it continues as soon as it can."""
    with open_shared(tmp_path / "d", timeout=30.0) as d:
        increment_and_check(d, "n", 3)
        node = node_pid(tmp_path / "d")
        with no_descriptor_left():
            os.kill(node, signal.SIGKILL)
            waiting = d.submit("a", 1)
            wait_until(lambda: "Too many open files" in caplog.text, "it has noticed")
        assert waiting.result() > 0
        assert d["n"] == 3


def test_a_failed_start_leaves_the_directory_unlocked(tmp_path: Path) -> None:
    """However few file descriptors a program had left when it failed to start the node, it can try again."""
    for left in count():
        try:
            with no_descriptor_left(but=left):
                open_shared(tmp_path, timeout=WITHIN).close()
        except (ReplidictError, OSError) as error:
            message = str(error)
        else:
            break
        assert "Too many open files" in message
        wait_until(lambda: not is_locked(tmp_path), "the directory is unlocked", WITHIN)
    assert left > 3


def only_sending(d: Dict) -> AbstractContextManager[None]:
    """Let the copy of this dict fall behind: its writes are sent, but it receives nothing, not even answers."""
    return standing_still(d, copy_of(d).proposals.step)


def forget_the_log(d: Dict) -> None:
    """Write until the node has deleted all entries that are in its log now."""
    log = node_of(d).store.log
    applied = d.status().applied_index
    while log.start.index < applied:
        d["large"] = bytes(2**21)


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("taken_away", [False, True])
def test_a_lock_that_is_granted_while_its_process_lags(tmp_path: Path, taken_away: bool) -> None:
    """A process requests a lock, and then lags so much that it is sent the state instead of the log. From that state,
    it learns whether it has the lock, or whether the lock was granted and then broken."""
    with open_attachable(tmp_path, options=SHORT_LOG) as d, open_shared(tmp_path) as late, ThreadPoolExecutor() as pool:
        late["a"] = 1
        first = d.lock("x", ttl=WITHIN)
        second = late.lock("x", ttl=WITHIN)
        assert first.acquire()
        with only_sending(late):
            d["large"] = bytes(2**21)  # more than the connection can queue
            got = pool.submit(second.acquire, timeout=WITHIN)
            wait_until(lambda: d.locks()[0].waiters == 1, "it stands in line")
            first.release()
            if taken_away:
                assert d.break_lock("x", token=d.locks()[0].token)
                assert first.acquire()
            forget_the_log(d)
        if taken_away:
            wait_until(lambda: d.locks()[0].waiters == 1, "it stands in line again")
            first.release()
        assert got.result(WITHIN)
        assert second.held is not None
        assert [lock.token for lock in d.locks()] == [second.held.token]
        second.release()


def test_a_lock_that_is_released_while_its_process_is_forgotten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a process lags so much that its session was closed, it can still release a lock, even if another lock keeps
    its lease alive."""
    monkeypatch.setattr(outcomes, "MAX_SESSIONS", 2)
    with (
        open_attachable(tmp_path / "d", options=SHORT_LOG) as d,
        open_shared(tmp_path / "d") as late,
        ThreadPoolExecutor() as pool,
        late.lock("other", ttl=WITHIN),
    ):
        lock = late.lock("x", ttl=WITHIN)
        assert lock.acquire()

        # While `late` receives nothing, two newer sessions push its session out, and then it releases the lock.
        with only_sending(late):
            d["large"] = bytes(2**21)  # more than the connection can queue
            for n in range(2):
                with open_shared(tmp_path / "d") as other:
                    other[n] = n
            released = pool.submit(lock.release)
            wait_until(lambda: bool(copy_of(late).proposals._in_flight), "the release is sent")
            forget_the_log(d)
        released.result(WITHIN)
        assert d.lock("x").acquire(timeout=WITHIN)


def take_lease(d: Dict, key: str) -> None:
    """Store a key under a new lease of this process."""
    kept.append(d.lease(ttl=10 * WITHIN))
    d.set(key, 1, lease=kept[-1])


def revoke(_: Dict) -> None:
    """Revoke that lease."""
    kept.pop().revoke()


def test_a_process_dies_while_it_gives_a_lease_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A killed process holds no lease, even if it was just revoking it and the command was lost on the way to the
    leader."""
    with open_attachable(tmp_path / "d") as d, worker(tmp_path / "d") as other:
        other.do(take_lease, "a")
        lost = threading.Event()

        def lose(_: bytes) -> bool:
            monkeypatch.undo()
            lost.set()
            return True

        monkeypatch.setattr(node_of(d).engine.forwarding, "send", lose)
        other.begin(revoke)
        assert lost.wait(WITHIN)
        other.kill()
        wait_until(lambda: "a" not in d, "the key has gone with the lease", WITHIN)


@pytest.mark.exhaustive
def test_a_process_dies_just_before_the_node_ends(tmp_path: Path) -> None:
    """A killed process holds no lease, even if the last other process closes its dict right afterwards."""
    with worker(tmp_path / "d") as host, worker(tmp_path / "d") as other:
        other.do(take_lease, "a")
        other.kill()
        host.close()
    with open_shared(tmp_path / "d") as d:
        assert "a" not in d


@pytest.mark.parametrize("uid", [1000, 2**31, 2**32 - 2])
def test_user_ids_of_any_size(uid: int) -> None:
    """The user id of the process at the other end is read as an unsigned number."""
    sock = Mock(getsockopt=lambda *_: struct.pack("=iII", 17, uid, uid))
    assert unix.peer_of(sock) == (uid, 17)


def test_a_closed_connection_is_forgotten() -> None:
    """When a connection is closed, nothing about its process stays in memory, not even unsent data."""

    class Process:
        def on_message(self, body: bytearray) -> None:
            raise AssertionError(body)

    poller = createPoller("auto")
    ours, other = socket.socketpair()
    with other:
        ours.setblocking(False)
        process = Process()
        connection = unix.UnixConnection(ours, poller, process.on_message)
        process.connection = connection
        connection.send(bytes(10_000_000))
        assert connection.queued > 1_000_000
        left: list[weakref.ref[Any]] = [weakref.ref(process), weakref.ref(connection)]
        connection.close()
        del process, connection
        assert [each() for each in left] == [None, None]
        poller.poll(0.0)


def test_the_last_frames_are_received() -> None:
    """One end sends a frame and closes the connection. The other end still receives the frame, even if it sends
    something in the meantime. That frame may say why the node has stopped."""
    poller = createPoller("auto")
    heard = list[bytes]()
    ours, other = socket.socketpair()
    ours.setblocking(False)
    connection = unix.UnixConnection(ours, poller, lambda body: heard.append(bytes(body)))
    with other:
        other.sendall(frame(b"why"))
    connection.send(b"too late")
    while not connection.dead:
        poller.poll(1.0)
    assert heard == [b"why"]
    connection.close()
