"""Processes of one machine share a dict, with the same guarantees for each, whichever runs the node and whichever
dies."""

import asyncio
import os
import select
import shutil
import signal
import socket
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from operator import methodcaller
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from starlette.requests import Request

from replidict import (
    ClosedError,
    EncodingError,
    HistoryLost,
    LeaseLost,
    LockLost,
    Options,
    ReplicatedDict,
    ReplidictError,
    StorageError,
)
from replidict.client.remote_copy import RemoteCopy
from replidict.http import watch_stream
from replidict.http.access import Caller
from replidict.http.values import StoredValues
from replidict.local_copy.dict_copy import DictCopy
from replidict.node.serving import attached_processes
from replidict.node.serving.log_feed import LogFeed
from replidict.storage.backup import Backup, make_backup
from replidict.transport import loopback, unix
from replidict.transport.framing import frame
from tests.support.clusters import Dict, free_addresses, set_timeout, wait_until
from tests.support.concurrency import in_child, run_script
from tests.support.internals import copy_of
from tests.support.processes import stop
from tests.support.share import increment_and_check, kept, kill_node, node_pid, open_attachable, open_shared, worker

pytestmark = pytest.mark.slow


def sharing_role(d: Dict) -> str | None:
    wait_until(lambda: d.status().leader is not None, "the node has reported its status")
    return d.status().sharing


def test_what_is_applied_is_committed(tmp_path: Path) -> None:
    """In the status of an attached process, `applied_index` is never above `commit_index`, not even right after a
    write."""
    with open_shared(tmp_path / "d"), open_shared(tmp_path / "d") as other:
        for number in range(20):
            other["k"] = number
            status = other.status()
            assert status.applied_index <= status.commit_index


def test_a_write_that_is_too_large_for_the_node(tmp_path: Path) -> None:
    """If a program's options allow larger values than the node's, the error says that the write is too large, and the
    program can go on writing."""
    larger = Options(durability="process", max_value_bytes=64 * 2**20)
    with open_shared(tmp_path / "d") as d, open_shared(tmp_path / "d", options=larger) as other:
        with pytest.raises(EncodingError, match=r"not applied: .* more than the node accepts"):
            other["k"] = bytes(20 * 2**20)
        other["l"] = 1
        assert d.get("l", linearizable=True) == 1
        assert "k" not in d


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_processes_share(tmp_path: Path, method: str) -> None:
    """Processes can share a dict however they were started. If the host leaves, another process becomes the host."""
    with worker(tmp_path / "d", method) as first, worker(tmp_path / "d", method) as second:
        assert (first.do(sharing_role), second.do(sharing_role)) == ("host", "attached")
        first.do(methodcaller("set", "k", 1))
        assert second.do(increment_and_check, "n", 3) == [1, 2, 3]
        assert first.do(methodcaller("status")).attached == (second.pid,)
        first.close()
        assert second.do(increment_and_check, "n", 2) == [4, 5]
        assert (second.do(methodcaller("get", "k")), second.do(sharing_role)) == (1, "host")


def test_forked_children_attach(tmp_path: Path) -> None:
    """A forked child can use the dict of its parent as it is: the child attaches on first use, and does not disturb the
    parent."""
    with open_shared(tmp_path / "d") as host, open_shared(tmp_path / "d") as other:
        host["a"] = 1

        def use() -> object:
            other["b"] = 2
            return host["a"], host.get("b", linearizable=True), host.status().sharing, len(other)

        assert in_child(use) == "(1, 2, 'attached', 2)"
        assert other.get("b", linearizable=True) == 2
        assert in_child(lambda: host.revision) == "2"


def before_attaching(root: Path, begin: Callable[[Dict], Awaitable[list[Any]]]) -> str:
    """In a forked child, begin coroutines while the node can't be reached. Returns the types of their results."""
    attach = root / "d" / unix.NAME
    with open_shared(root / "d", timeout=10) as d:
        d["k"] = 1
        moved_socket = attach.rename(root / "away")

        async def use() -> str:
            results = begin(d)
            await asyncio.sleep(0)  # each has begun
            moved_socket.rename(attach)
            return " ".join(type(each).__name__ for each in await results)

        return in_child(lambda: asyncio.run(use()))


def test_coroutines_wait_for_the_copy_without_blocking(tmp_path: Path) -> None:
    """If a forked child can't reach the host yet, its coroutines wait without blocking the event loop."""

    def begin(d: Dict) -> Awaitable[list[Any]]:
        a = d.aio
        reads = a.get("k"), a.versioned("k"), a.barrier(), a.get("k", max_staleness=100.0)
        return asyncio.gather(*reads, a.set("n", 2), a.transact(lambda t: t["k"]), a.lock("x").acquire())

    # The child reports the type of each result.
    assert before_attaching(tmp_path, begin) == "'int Versioned NoneType int int int bool'"


def test_streams_that_wait_for_the_copy_are_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Event streams that are requested before a forked child can reach the host count towards the limit. With a limit
    of one, the second request is refused."""
    monkeypatch.setattr(watch_stream, "MAX_WATCHES", 1)
    monkeypatch.setattr(watch_stream, "caller_of", lambda request: Caller(request.scope["dict"], Mock(), Mock(), None))
    request = Request({"type": "http", "method": "GET", "headers": [], "query_string": b""})

    def begin(d: Dict) -> Awaitable[list[Any]]:
        watches = watch_stream.Watches(StoredValues(d))
        request.scope["dict"] = d
        return asyncio.gather(*(watches.watch(request) for _ in range(2)), return_exceptions=True)

    # The child reports the type of each result: a stream, and then a refusal.
    assert before_attaching(tmp_path, begin) == "'EventStream Problem'"


def test_a_child_inherits_no_lock_lease_or_watch(tmp_path: Path) -> None:
    """A forked child does not inherit locks, leases or watches: there they are lost or closed. It can acquire an unused
    lock object of its parent, under its own name."""
    with open_shared(tmp_path / "d") as d, d.lock("x") as held, d.lease() as lease, d.watch() as watch:
        lock = d.lock("y")

        def use() -> object:
            with pytest.raises(LockLost):
                held.check()
            with pytest.raises(LeaseLost):
                lease.check()
            with pytest.raises(ClosedError):
                watch.next(1.0)
            with lock:
                holder = d.locks()[-1].holder
                return lease.lost.is_set(), held.lost.is_set(), holder.startswith(f"local, process {os.getpid()} on ")

        assert in_child(use) == "(True, True, True)"
        held.check()
        lease.check()
        assert watch.next(0) is None


def test_a_child_stops_the_candidate_of_its_parent(tmp_path: Path) -> None:
    """If a forked child calls `stop` on its parent's candidate, this returns at once, and the parent still leads."""
    with open_shared(tmp_path / "d", timeout=100.0) as d:
        candidate = d.run_as_leader("x", lambda held: held.lost.wait())
        wait_until(lambda: candidate.is_leader, "it leads")
        assert in_child(candidate.stop) == "None"
        assert candidate.is_leader
        candidate.stop()


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("restarted", [False, True])
def test_a_dead_process_holds_no_lease(tmp_path: Path, restarted: bool) -> None:
    """When a process is killed, its lease and its lock end within seconds, although their ttl is a minute. That is also
    true if the node was restarted after it had granted them."""
    with open_shared(tmp_path) as d, worker(tmp_path) as holder:
        holder.do(_hold)
        if restarted:
            kill_node(tmp_path)
            assert holder.do(methodcaller("set", "a", 1))
        assert d.get("mine", linearizable=True) == 1
        assert not d.lock("x").acquire(blocking=False)
        holder.kill()
        begun = time.monotonic()
        with d.lock("x"):
            assert d.get("mine", linearizable=True) is None
        assert time.monotonic() - begun < 5.0, "long before the ttl of a minute"


def _hold(d: Dict) -> None:
    """Take a lease with the key "mine" and the lock "x", and keep both. Runs in a worker process."""
    lease = d.lease(60.0)
    lock = d.lock("x", ttl=60.0)
    assert lock.acquire()
    d.set("mine", 1, lease=lease)
    kept.extend([lease, lock])


def test_what_is_held_outlasts_the_node(tmp_path: Path) -> None:
    """Locks, leases and watches survive when the process that runs the node is killed, and the watch misses no
    change."""
    with worker(tmp_path) as other, open_shared(tmp_path) as d, d.lock("x") as held, d.lease() as lease:
        watch = d.watch(prefix="n")
        other.do(increment_and_check, "n", 3)
        kill_node(tmp_path)
        d["n2"] = 1
        held.check()
        lease.check()
        d.set("fenced", 1, fence=held)
        changes = [watch.next(5.0) for _ in range(4)]
        found = [(event.key, event.value) for change in changes if change for event in change.events]
        assert found == [("n", 1), ("n", 2), ("n", 3), ("n2", 1)]


def test_the_copy_is_the_state(tmp_path: Path) -> None:
    """An attached process has the same state as the node, including sessions, leases and locks."""
    path = tmp_path / "d"
    with (
        open_attachable(path) as host,
        open_shared(path) as early,
        host.lease(),
        early.lock("x"),
        early.semaphore("y", 2),
    ):
        early.update(dict.fromkeys(range(2000), "v" * 1000))
        early.set("t", 1, ttl=1000.0)
        host.clear()
        host.update({("k", key): [key] for key in range(100)})
        del early["k", 7]
        with open_shared(path) as late:
            late.barrier()  # the copy is loaded on first use
            nodes: list[DictCopy] = [copy_of(d) for d in (host, early, late)]
            states: list[tuple[object, ...]] = []

            def read_at_one_index() -> bool:
                """Read the states. Returns False if one lags, or a lease was renewed between two reads."""
                states[:] = [node.call_and_wait(partial(_state, node)) for node in nodes]
                return len({applied_index for applied_index, *_ in states}) == 1

            wait_until(read_at_one_index, "all have applied the same")
            first, *others = states
            assert others == [first, first]


def _state(node: DictCopy) -> tuple[object, ...]:
    machine = node.machine
    counters = machine.applied_index, machine.revision, machine.next_position
    return *counters, list(machine.items.items()), dict(machine.sessions), dict(machine.system_rows.pairs())


def _begin_watch(d: Dict) -> None:
    kept.append(d.watch())


def _changes_watched(d: Dict) -> int | str:
    with kept.pop() as watch:
        try:
            return sum(1 for _ in iter(lambda: watch.next(1.0), None))
        except HistoryLost:
            return "HistoryLost"


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("retain", [10, 20_000])
def test_a_suspended_process_catches_up(tmp_path: Path, retain: int) -> None:
    """A process that was suspended catches up from the log, and its watch misses nothing. If the log no longer goes
    back that far, the process is sent the state, and its watch raises `HistoryLost`."""
    options = Options(durability="process", log_retain=retain)
    with open_shared(tmp_path / "d", options=options) as d, worker(tmp_path / "d", options=options) as late:
        late.do(_begin_watch)
        stop(late.pid)
        for n in range(2500):
            d[f"n{n % 7}"] = "x" * 4000
        os.kill(late.pid, signal.SIGCONT)
        assert late.do(methodcaller("set", "k", 1)) == 2501
        assert late.do(len) == 8
        assert late.do(_changes_watched) == (2501 if retain > 2501 else "HistoryLost")


def test_a_socket_that_was_left_behind(tmp_path: Path) -> None:
    """The next process that runs the node replaces the sockets that a killed one left in the directory."""
    for name in (unix.NAME, f"{unix.NAME}.new"):
        with socket.socket(socket.AF_UNIX) as stale:
            stale.bind(str(tmp_path / name))
    with open_shared(tmp_path) as host, open_shared(tmp_path) as other:
        other["a"] = 1
        assert host.get("a", linearizable=True) == 1
        assert (tmp_path / unix.NAME).stat().st_mode & 0o777 == 0o600
    assert not list(tmp_path.glob(f"{unix.NAME}*"))


def test_a_long_path(tmp_path: Path) -> None:
    """A directory can be shared even if its path is too long for a Unix socket."""
    path = tmp_path / ("x" * 100) / ("y" * 100)
    with open_shared(path) as host, open_shared(path) as other:
        other["a"] = 1
        assert host.get("a", linearizable=True) == 1


@pytest.mark.parametrize("temporary", ["", "t" * 100])
def test_a_long_path_without_proc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, temporary: str) -> None:
    """A dict can be shared even if its path is too long for a Unix socket and there is no /proc, as on macOS. A link in
    a temporary folder shortens the path, even if that folder's own path is long."""
    is_folder = os.path.isdir
    monkeypatch.setattr(os.path, "isdir", lambda path: not str(path).startswith("/proc") and is_folder(path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / temporary) if temporary else None)
    path = tmp_path / ("x" * 100)
    with open_attachable(path) as host, open_shared(path) as other:
        other["a"] = 1
        assert host["a"] == 1
        assert (path / unix.NAME).is_socket()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_another_user_is_refused(tmp_path: Path) -> None:
    """A process of another user is refused, even if the file modes would let it connect."""
    path = tmp_path / "d"
    with open_shared(path) as d:
        d["a"] = 1
        path.chmod(0o777)
        (path / unix.NAME).chmod(0o777)

        def knock() -> object:
            os.chdir(path)  # the other user may not enter the directories above it
            os.setuid(12345)
            with socket.socket(socket.AF_UNIX) as sock:
                sock.settimeout(10.0)
                sock.connect(unix.NAME)
                return sock.recv(1)

        assert in_child(knock) == "b''"
        assert not d.status().attached


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_a_child_that_has_become_another_user(tmp_path: Path) -> None:
    """If a worker gives up root after the dict was opened, the error says that it now runs as another user."""
    with open_shared(tmp_path / "d") as d:

        def use() -> object:
            os.setuid(12345)
            return d["a"]

        assert "runs as user 12345 now" in in_child(use)
        d["a"] = 1


def test_only_one_program_knows_the_address(tmp_path: Path) -> None:
    """Only one program has to know the address and the secret. The others use the same node without them, and can
    restart it."""
    (address,) = free_addresses(1)
    path = tmp_path / "d"
    with open_shared(path, address=address, secret="a secret of theirs") as first, open_shared(path) as other:
        first.close()
        assert other.status().address == address
        kill_node(path)
        other["a"] = 1
        assert other.status().address == address
    with pytest.raises(ReplidictError, match="no process on this machine"):
        open_shared(path, timeout=0.3)


def test_attach(tmp_path: Path) -> None:
    """`attach` waits for a node to use. It creates neither a node nor a directory."""
    path = tmp_path / "d"
    with pytest.raises(ReplidictError, match="no process on this machine"):
        ReplicatedDict[Any, Any].attach(path, timeout=0.1)
    assert not path.exists()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(ReplicatedDict[Any, Any].attach, path, timeout=60.0)
        with open_attachable(path) as d, waiting.result() as other:
            other["a"] = 1
            assert d["a"] == 1


def test_another_node_in_the_directory(tmp_path: Path) -> None:
    """If another node has taken the place of the one in the directory, an attached process stops with an error, and
    never mixes the two."""
    path = tmp_path / "d"
    with open_shared(path) as other:
        other["a"] = 1
        reasons: list[ReplidictError] = []
        other.on_stop(reasons.append)

        # Suspend the node process, and create a new dict in its directory before it continues.
        node = node_pid(path)
        stop(node)  # so it notices late
        shutil.rmtree(path)
        with open_shared(path) as d:
            d["b"] = 2
            os.kill(node, signal.SIGCONT)
            wait_until(lambda: bool(reasons), "it has noticed")
        with pytest.raises(StorageError, match="another node"):
            other["a"]
        assert other.status().role == "stopped"


def test_a_shared_node_may_restart_while_it_waits_for_its_peers(tmp_path: Path) -> None:
    """It gets a new id then, but the attached process has nothing of the old node that could be wrong."""
    own, peer = addresses = free_addresses(2)
    with open_shared(tmp_path / "d", address=own, peers=addresses) as d:
        old_id = d.status().node_id
        os.kill(node_pid(tmp_path / "d"), signal.SIGKILL)
        wait_until(lambda: d.status().node_id != old_id, "it has attached to the restarted node")
        with ReplicatedDict[Any, Any](tmp_path / "peer", address=peer, peers=addresses):
            d["a"] = 1
            assert d["a"] == 1


def test_a_directory_that_is_not_shared(tmp_path: Path) -> None:
    """No other process can attach to a node that is not shared, and the error says what to do."""
    with worker(tmp_path / "d", share=False) as host:
        with pytest.raises(ReplidictError, match="give share=True there, too"):
            open_shared(tmp_path / "d", timeout=0.3)
        with pytest.raises(StorageError, match="in use"):
            open_shared(tmp_path / "d", share=False)
        assert host.do(methodcaller("set", "a", 1))


def test_administration_of_an_attached_process(tmp_path: Path) -> None:
    """An attached process can list and change the members and make backups, with the same errors as the host."""
    (address, other_address) = free_addresses(2)
    with open_shared(tmp_path / "d", address=address) as host, open_shared(tmp_path / "d") as other:
        host.wait_ready()
        assert [member.address for member in other.members()] == [address]
        other.add_peer(other_address)
        assert len(other.members()) == 2
        with pytest.raises(ReplidictError, match="removing"):
            other.remove_peer("127.0.0.1:9")

    # Backups work too, here with a dict that has no address.
    with open_shared(tmp_path / "e") as host, open_shared(tmp_path / "e") as other:
        other["a"] = 1
        backup = other.backup(tmp_path / "backup")
        assert (backup.path, backup.keys) == (tmp_path / "backup", 1)
        with pytest.raises(FileExistsError):
            other.backup(tmp_path / "backup")


def test_the_host_is_a_process_that_uses_the_dict(tmp_path: Path) -> None:
    """A process that has only opened the dict, like the first process of `gunicorn --preload`, does not become the
    host. If it begins to use the dict, the other process remains the host."""
    with open_shared(tmp_path / "d") as first, open_shared(tmp_path / "d") as second:
        assert second.get("a") is None
        assert sharing_role(second) == "host"
        assert first.get("a") is None
        assert (sharing_role(first), sharing_role(second)) == ("attached", "host")


def test_too_many_processes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If too many processes share the dict, the error of the next one says so, whether it opens the dict or inherits
    it. It can attach when another process leaves."""
    monkeypatch.setattr(attached_processes, "MOST", 2)
    with open_attachable(tmp_path / "d"), open_shared(tmp_path / "d") as first:
        first["a"] = 1
        set_timeout(first, 2.5)
        with open_shared(tmp_path / "d") as second:
            assert second["a"] == 1
            with pytest.raises(ReplidictError, match="2 processes have this dict open, and no more can share it"):
                open_shared(tmp_path / "d", timeout=0.3)
            assert "2 processes have this dict open" in in_child(lambda: first["a"])
        with open_shared(tmp_path / "d") as third:
            assert third["a"] == 1


def test_a_busy_node_has_time_to_answer(tmp_path: Path) -> None:
    """A program with `timeout=0` can still attach to a node that is busy for a moment. Otherwise, the error would claim
    that the dict is not shared."""
    with open_attachable(tmp_path / "d") as host:
        copy_of(host).call(partial(time.sleep, 0.2))
        with open_shared(tmp_path / "d", timeout=0) as d:
            assert d.set("a", 1, timeout=60)


def test_a_backup_that_the_program_does_not_see(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the process that runs the node writes the backup to a file system that the program does not see, the error
    says so."""

    def make_elsewhere(path: Path, write: Any) -> Backup:
        return replace(make_backup(tmp_path / "elsewhere", write), path=Path(path))

    monkeypatch.setattr("replidict.node.serving.attached_processes.make_backup", make_elsewhere)
    message = r"backup: .* see different file systems"
    with (
        open_attachable(tmp_path / "d"),
        open_shared(tmp_path / "d") as d,
        pytest.raises(ReplidictError, match=message),
    ):
        d.backup(tmp_path / "backup")


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("other", [False, True])
def test_exit_without_close(tmp_path: Path, other: bool) -> None:
    """A program and its forked child can exit without closing the dict. They leave no socket in the directory."""
    program = f"""
import os
from replidict import ReplicatedDict
first = ReplicatedDict({str(tmp_path / "d")!r}, share=True)
d = ReplicatedDict({str(tmp_path / "d")!r}, share=True) if {other} else first
d["a"] = 1
if not os.fork():
    d["b"] = 2
    raise SystemExit
os.wait()
assert d.get("b", linearizable=True) == 2
"""
    ended = run_script(program)
    assert (ended.returncode, ended.stdout) == (0, ""), ended.stderr
    assert not (tmp_path / "d" / unix.NAME).exists()


def test_a_copy_is_made_under_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that attaches is sent the state only once, however much is written while it loads the state."""
    begun = list[int]()
    loading = threading.Event()
    written = threading.Event()
    begin = LogFeed._begin_state
    load = RemoteCopy._load

    def begin_state(self: LogFeed) -> None:
        begun.append(self._node.machine.applied_index)
        begin(self)

    def load_slowly(self: RemoteCopy) -> None:
        loading.set()
        written.wait(30)
        load(self)

    def read() -> tuple[Any, Any]:
        with open_shared(tmp_path / "d", options=options) as late:
            return late["k"], late.get("n", linearizable=True)

    options = Options(durability="process", log_retain=10)
    with open_attachable(tmp_path / "d", options=options) as d, ThreadPoolExecutor(1) as pool:
        d["k"] = 1
        monkeypatch.setattr(LogFeed, "_begin_state", begin_state)
        monkeypatch.setattr(RemoteCopy, "_load", load_slowly)
        found = pool.submit(read)
        assert loading.wait(30)
        for _ in range(1_000):
            d["n"] = "x" * 15_000
        written.set()
        assert found.result() == (1, "x" * 15_000)
        assert len(begun) == 1


def test_an_answer_may_come_in_parts() -> None:
    """`unix.ask` reassembles an answer that arrives in two pieces."""
    ours, theirs = socket.socketpair()
    answer = frame(b"x" * 1000)
    with ours, theirs, ThreadPoolExecutor(1) as thread:
        theirs.sendall(answer[:300])
        asked = thread.submit(unix.ask, ours, b"question", 60)
        wait_until(lambda: not any(select.select([ours], [], [], 0)), "the first part is read")
        theirs.sendall(answer[300:])
        assert asked.result() == b"x" * 1000


def test_half_an_answer_is_ignored() -> None:
    """If a process dies while it answers, the incomplete answer is ignored."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(frame(b"x" * 1000)[:300])
        theirs.shutdown(socket.SHUT_WR)
        assert unix.ask(ours, b"question", 60) == b""


@pytest.mark.skipif(loopback.IS_USED, reason="needs Unix sockets")
def test_a_node_of_another_user_is_not_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever listens in the directory would get this program's writes. Another user's process is sent nothing."""
    with open_attachable(tmp_path):
        monkeypatch.setattr(unix, "peer_of", lambda sock: (os.geteuid() + 1, None))
        with pytest.raises(StorageError, match="belongs to another user"):
            unix.call(tmp_path)
