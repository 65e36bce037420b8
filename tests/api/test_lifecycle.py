"""How a dict ends: closed, garbage-collected, forked, without a majority or with a failing disk. Nothing ever hangs.

A test that opens its dict by a path is about what only a member has: a directory, a disk, a port and peers. So are
most tests of forks, because a child abandons a node, but gets an attached or connected dict of its own.
`tests/client/` and `tests/node/sharing/` show that.
"""

import _thread
import asyncio
import gc
import logging
import os
import queue
import socket
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from replidict import (
    ClosedError,
    Held,
    NotCommitted,
    OutcomeUnknown,
    ReadTimeout,
    ReplicatedDict,
    ReplidictError,
    StorageError,
)
from replidict.fsm.outcomes import Item
from replidict.fsm.overlays import Overlay
from replidict.local_copy.calls import is_current
from replidict.messages.peer_messages import SnapshotChunk
from replidict.node.raft_node import RaftNode
from replidict.raft.install_snapshot import INCOMING, _Incoming
from replidict.raft.peer import Peer
from replidict.runtime import nonblocking
from replidict.runtime.logging_thread import LogWriter
from replidict.storage.store import Store
from replidict.transport import dialing
from tests.support.aio import in_a_loop
from tests.support.clusters import (
    KINDS,
    QUICK,
    STEADY,
    Dict,
    Opener,
    cluster,
    free_addresses,
    in_a_program,
    in_an_outage,
    leader_of,
    open_member,
    opener,
    standing_still,
    steady_leader,
    timeouts_begin_when,
    wait_for_leader,
    wait_until,
)
from tests.support.concurrency import in_child, in_threads, raised_by, run_script
from tests.support.descriptors import open_descriptors
from tests.support.internals import copy_of, runner_of
from tests.support.platforms import needs_full_device

OVERRUN = 0.5
"""How long a call may take beyond its timeout here, in seconds. Other processes may be using the processor. The
benchmarks measure how little it is on an idle machine."""


@pytest.fixture
def d(d: Dict) -> Dict:
    d.update({"a": 1, "b": [2]})
    return d


READS: dict[str, Callable[[Dict], object]] = {
    "getitem": lambda d: d["a"],
    "getitem, absent": lambda d: d["absent"],
    "get": lambda d: d.get("a"),
    "get, linearizable": lambda d: d.get("a", linearizable=True),
    "get, bounded": lambda d: d.get("a", max_staleness=100),
    "get_many": lambda d: d.get_many(["a"]),
    "versioned": lambda d: d.versioned("a"),
    "versioned, linearizable": lambda d: d.versioned("a", linearizable=True),
    "in": lambda d: "a" in d,
    "len": len,
    "bool": bool,
    "iter": iter,
    "list": list,
    "reversed": reversed,
    "items": lambda d: list(d.items()),
    "values": lambda d: list(d.values()),
    "keys": lambda d: list(d.keys()),
    "in items": lambda d: ("a", 1) in d.items(),
    "in values": lambda d: 1 in d.values(),
    "len of a view": lambda d: len(d.values()),
    "==": lambda d: d == {},
    "|": lambda d: d | {},
    "snapshot": lambda d: d.snapshot(),
    "copy": lambda d: d.copy(),
    "barrier": lambda d: d.barrier(),
    "wait_ready": lambda d: d.wait_ready(),
}

WRITES: dict[str, Callable[[Dict], object]] = {
    "set": lambda d: d.set("a", 1),
    "setitem": lambda d: d.__setitem__("a", 1),
    "delitem": lambda d: d.__delitem__("a"),
    "add": lambda d: d.add("a", 1),
    "compare_and_set": lambda d: d.compare_and_set("a", 1, 2),
    "replace": lambda d: d.replace("a", 1, revision=1),
    "pop": lambda d: d.pop("a"),
    "pop with default": lambda d: d.pop("a", None),
    "popitem": lambda d: d.popitem(),
    "setdefault": lambda d: d.setdefault("a"),
    "update": lambda d: d.update(a=1),
    "set_many": lambda d: d.set_many({"a": 1}, ttl=5),
    "set_many of nothing": lambda d: d.set_many({}),
    "delete_many": lambda d: d.delete_many(["a"]),
    "|=": lambda d: d.__ior__({"a": 1}),
    "clear": lambda d: d.clear(),
}

OTHERS: dict[str, Callable[[Dict], object]] = {
    "submit": lambda d: d.submit("a", 1),
    "members": lambda d: d.members(),
    "remove_peer": lambda d: d.remove_peer("127.0.0.1:1"),
    "transfer_leadership": lambda d: d.transfer_leadership(),
    "backup": lambda d: d.backup("never made"),
    "lease": lambda d: d.lease(),
    "lock": lambda d: d.lock("l").acquire(),
    "lock, with a timeout": lambda d: d.lock("l").acquire(timeout=60),
    "lock, without waiting": lambda d: d.lock("l").acquire(blocking=False),
    "put a job": lambda d: d.queue("jobs/").put(1),
    "take a job": lambda d: d.queue("jobs/").get(),
    "take a job, without waiting": lambda d: d.queue("jobs/").get(block=False),
    "append": lambda d: d.stream("audit/").append(1),
    "read a stream": lambda d: d.stream("audit/").read(),
    "transact": lambda d: d.transact(lambda t: t.update(a=1)),
}

EVERYTHING = READS | WRITES | OTHERS


# -- close ----------------------------------------------------------------------------------------------------------


def test_after_close_everything_is_a_closed_error(any_dict: Dict) -> None:
    """After `close`, every operation raises `ClosedError`, which is a `ValueError`, as for files. Each call raises a
    new exception object, so tracebacks don't grow."""
    d = any_dict

    def closed_error_of(call: Callable[[Dict], object]) -> ClosedError:
        with pytest.raises(ClosedError) as info:
            call(d)
        return info.value

    assert issubclass(ClosedError, ValueError)
    views = d.items(), d.values(), d.keys()
    d.close()
    for name, call in EVERYTHING.items():
        first = closed_error_of(call)
        second = closed_error_of(call)
        assert first is not second, name
        assert len(traceback.extract_tb(first.__traceback__)) == len(traceback.extract_tb(second.__traceback__)), name
    for view in views:
        with pytest.raises(ClosedError, match="closed"):
            list(view)


def test_status_after_close(any_dict: Dict) -> None:
    """`status` and `repr` still work on a closed dict, and say that it is closed."""
    d = any_dict
    d.update({"a": 1, "b": [2]})
    wait_until(lambda: d.status().keys == 2, "the status is current")
    assert ("copy=" if copy_of(d).prefixes is not None else "2 keys") in repr(d)
    before = d.status()
    assert (before.role, before.is_leader) == ("leader", True) or not isinstance(copy_of(d), RaftNode)
    d.close()
    status = d.status()
    assert (status.role, status.is_leader, status.leader) == ("stopped", False, None)
    assert (status.node_id, status.revision) == (before.node_id, before.revision)
    assert "closed" in repr(d)


@pytest.mark.slow
def test_close_from_many_threads(open_dict: Opener) -> None:
    """Several threads can call `close` at once. Each call returns when the directory is free."""
    for number in range(5):
        d = open_dict()
        d["a"] = number

        def close(d: Dict = d) -> None:
            d.close()
            assert d.status().role == "stopped"

        in_threads(*[close] * 8)
    open_dict().close()


@pytest.mark.slow
def test_close_inside_a_with_block_that_raises(open_dict: Opener) -> None:
    """If a `with` block raises an error, the dict is closed, and earlier writes are kept."""
    with pytest.raises(ZeroDivisionError), open_dict() as d:
        d["a"] = 1
        raise ZeroDivisionError
    assert raised_by(lambda: d["a"]) is ClosedError
    with open_dict() as d:
        assert d == {"a": 1}


@pytest.mark.skipif(sys.platform == "win32", reason="the waker is a socket there, not a pipe")
def test_the_waker_never_writes_to_a_closed_descriptor(open_dict: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    """`close` doesn't close the pipe that wakes the node's thread while another thread is about to write to it, because
    the descriptor's number could belong to another file by then."""
    d = open_dict()
    d["a"] = 1
    closing = threading.Thread(target=d.close)
    real_write = nonblocking.write
    was_open: list[bool] = []

    def write(descriptor: int, data: bytes) -> int:
        # Start `close` in another thread just before the first write, and record whether the pipe is still open.
        if threading.current_thread() is threading.main_thread() and not was_open:
            closing.start()
            closing.join(0.1)  # if `close` doesn't wait for this thread, it closes the pipe now
            was_open.append(raised_by(lambda: os.fstat(descriptor)) is None)
        return real_write(descriptor, data)

    monkeypatch.setattr(nonblocking, "write", write)
    waker = runner_of(d)._waker
    # The waker writes to its pipe only if it believes that the node's thread is asleep.
    waker.sleeping = True
    try:
        waker.wake()
    finally:
        monkeypatch.undo()
        closing.join(30)
    assert was_open == [True]
    waker.sleeping = True
    waker.wake()  # after `close`, this writes nothing and raises nothing


@pytest.mark.parametrize("left", [0, 1], ids=["none", "one"])
def test_no_thread_to_run_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, left: int) -> None:
    """If the system can start no more threads, or only one, opening a dict fails at once and leaves nothing behind. A
    later attempt succeeds."""
    (address,) = free_addresses(1)
    real_start = threading.Thread.start
    started: list[str] = []

    def start(thread: threading.Thread) -> None:
        if len(started) == left:
            raise RuntimeError("can't start new thread")
        started.append(thread.name)
        real_start(thread)

    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", start)
        with pytest.raises(RuntimeError, match="can't start new thread"):
            ReplicatedDict[Any, Any](tmp_path / "d", address=address)
    assert len(started) == left
    with ReplicatedDict[Any, Any](tmp_path / "d", address=address) as reopened:
        reopened["a"] = 1


@pytest.mark.slow
def test_no_thread_to_look_up_a_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the system can't start a thread to look up a peer's name, the node goes on and tries again."""
    address, nobody = free_addresses(2)
    refuse = Mock(side_effect=RuntimeError("can't start new thread"))
    monkeypatch.setattr(dialing, "look_up", Mock(side_effect=ReplidictError("an unknown name")))
    d: Dict = ReplicatedDict(tmp_path / "d", address=address, peers=[nobody, "a.invalid:1"], secret="s" * 32)
    with d, monkeypatch.context() as patched:
        patched.setattr(_thread, "start_new_thread", refuse)
        wait_until(lambda: refuse.call_count >= 2 or d.status().role == "stopped", "the name is looked up again")
        assert d.status().role != "stopped"


# -- not closed by the program --------------------------------------------------------------------------------------


def held(d: Dict) -> Held:
    """Acquire a lock, and return only its `Held`."""
    lock = d.lock("x")
    assert acquire_in_a_thread(lock)
    return lock.held


def acquire_in_a_thread(lock) -> bool:
    """Acquire a lock in a thread that then ends, because one that runs would keep the lock and its dict."""
    in_threads(lock.acquire)
    return lock.held is not None


IN_USE: dict[str, tuple[Callable[[Dict], Any], Callable[[Any], object]]] = {
    "dict": (lambda d: d, lambda d: d.set("a", 1)),
    "watch": (lambda d: d.watch(), lambda watch: watch.next(timeout=0) is None),
    "lock": (lambda d: d.lock("x"), acquire_in_a_thread),
    "semaphore": (lambda d: d.semaphore("x", 1), acquire_in_a_thread),
    "held lock": (held, lambda held: held.check() is None),
    "lease": (lambda d: d.lease(), lambda lease: lease.check() is None),
    "lock for coroutines": (lambda d: d.aio.lock("x"), lambda lock: asyncio.run(lock.acquire())),
}
"""Objects that a program gets from a dict, each with a call that works only while the dict is open."""


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("name", IN_USE)
def test_what_is_in_use_keeps_its_dict_open(open_dict: Opener, name: str) -> None:
    """Unless the program closes it, a dict stays open while anything refers to it, even if that is only a watch, a lock
    or a lease. Then it is closed, with a `ResourceWarning` that names its directory or its node."""
    # `get` takes an object, such as a watch, from a dict. `works` checks that the object is still usable.
    get, works = IN_USE[name]
    used = [get(open_dict())]
    gc.collect()
    assert works(used[0])
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        used.clear()
        gc.collect()
    name = repr(str(open_dict.args[0]))[1:-1]  # the backslashes of a Windows path are doubled
    assert any(name in str(each.message) and "was not closed" in str(each.message) for each in caught)
    # The directory is free again.
    open_dict().close()


@pytest.mark.slow
def test_what_has_ended_keeps_no_dict_open(open_dict: Opener) -> None:
    """A closed watch or listener, a revoked lease, a stopped candidate and a released lock keep no dict open."""
    d = open_dict()
    with d.lock("x") as released:
        used: list[Any] = [d.watch(), d.lease(), d.run_as_leader("y", lambda held: held.lost.wait())]
    with d.edit("list", []):
        used.append(d.on_change(print))
    for each, how in zip(used, ("close", "revoke", "stop", "close"), strict=True):
        getattr(each, how)()
    with pytest.warns(ResourceWarning, match="a ReplicatedDict in .* was not closed"):
        del d
    # `released` was still alive when the dict was collected.
    assert released.name == "x"


@pytest.mark.slow
def test_a_future_and_a_candidate_keep_their_dict_open(open_dict: Opener) -> None:
    """A pending write, and the work of a leader, are finished even if nothing else refers to the dict. Then the dict is
    closed, and its directory can be opened again at once."""
    led = threading.Event()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        for number in range(5):
            open_dict().submit(number, "written").result()
        open_dict().run_as_leader("x", lambda held: led.set())
        gc.collect()
        assert led.wait(60)
        wait_until(lambda: not any("candidate" in each.name for each in threading.enumerate()), "the work is done")
    with open_dict() as d:
        assert d == dict.fromkeys(range(5), "written")


def test_forgotten_collected_by_its_own_thread(open_dict: Opener, caplog: pytest.LogCaptureFixture) -> None:
    """If a dict is garbage-collected in its own node's thread, it is closed properly, and nothing hangs."""
    d = open_dict()
    d["a"] = 1
    node = copy_of(d)
    thread = runner_of(d)._thread
    # Only a reference cycle will keep the dict alive, so it is freed in whichever thread runs the garbage collector.
    cycle: list[Any] = [d]
    cycle.append(cycle)
    gc.disable()
    try:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            del d, cycle
            node.call(gc.collect)
            assert thread.join(30)
    finally:
        gc.enable()
    assert [each.category for each in caught] == [ResourceWarning]
    assert [each for each in caplog.records if each.levelno >= logging.WARNING] == []
    with open_dict() as d:
        assert d == {"a": 1}


def assert_exits_with_a_warning(opening: str, then: str) -> None:
    """Run a program that opens a dict, executes `then`, and exits without closing the dict."""
    ended = run_script(f"d = {opening}; {then}; print('done', flush=True)", flags=["-W", "always"])
    assert (ended.returncode, ended.stdout) == (0, "done\n")
    assert "ResourceWarning" in ended.stderr and "not closed" in ended.stderr
    assert "Traceback" not in ended.stderr


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
def test_interpreter_exits_when_forgotten(open_dict: Opener) -> None:
    """If the program does not call `close`, the interpreter still exits, with a warning."""
    assert_exits_with_a_warning(in_a_program(open_dict), "d['a'] = 1")


@pytest.mark.slow
def test_interpreter_exits_when_no_peer_is_running(tmp_path: Path) -> None:
    """A program that doesn't close its dict still exits, with a warning, even if none of the node's peers is
    running."""
    address, *peers = free_addresses(3)
    assert_exits_with_a_warning(
        in_a_program(partial(ReplicatedDict, tmp_path, address=address, peers=peers)), "d.status()"
    )


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
def test_forgotten_with_warnings_as_errors(open_dict: Opener) -> None:
    """If warnings are errors, a dict that the program forgot to close is closed anyway, and its directory can be opened
    again."""
    script = f"""
import gc
d = {in_a_program(open_dict)}
d["a"] = 0
del d
gc.collect()
with {in_a_program(open_dict)} as d:
    d["a"] = 1
print("opened again", flush=True)
"""
    ended = run_script(script, flags=["-W", "error"])
    assert (ended.returncode, ended.stdout) == (0, "opened again\n")
    assert "ResourceWarning" in ended.stderr


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("end", ["", "atexit.register(d.close)"])
def test_waiting_daemon_threads_end_silently(open_dict: Opener, end: str) -> None:
    """When the program ends, daemon threads that wait for a dict print no traceback. Other exceptions in them are still
    shown."""
    script = f"""
import atexit, threading
threads = []
atexit.register(lambda: [thread.join(9) for thread in threads])  # the last to be called: so each has its time to speak
d = {in_a_program(open_dict)}
{end}
lock = d.lock("x")
lock.acquire()
stepped = threading.Event()
def follow():
    for change in d.watch():
        stepped.set()
def write():
    while True:
        d["a"] = 1
def fail():
    try:
        d.watch("nothing").next()
    finally:
        raise ValueError("my own")
for waits in (follow, d.watch("nothing").next, d.lock("x").acquire, d.lock("x").__enter__, write, fail):
    threads.append(threading.Thread(target=waits, daemon=True))
    threads[-1].start()
stepped.wait()
"""
    ended = run_script(script)
    assert (ended.returncode, ended.stderr.count("ValueError: my own")) == (0, 1)
    assert ended.stderr.count("Exception in thread") == 1


# -- gevent -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_gevent_patched_first(tmp_path: Path) -> None:
    """A dict works in greenlets, and its directory can be opened again as soon as `close` returns."""
    script = """
from gevent import monkey; monkey.patch_all()
import gevent, sys
from replidict import ReplicatedDict
for time, share in enumerate((False, False, True, True), 1):
    with ReplicatedDict(sys.argv[1], share=share) as d:
        gevent.joinall([gevent.spawn(d.increment, "n") for _ in range(10)], raise_error=True)
        assert d["n"] == 10 * time
print("fine")
"""
    ended = run_script(script, str(tmp_path / "d"))
    assert (ended.returncode, ended.stdout) == (0, "fine\n"), ended.stderr


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("kind", KINDS[2:])  # the test above has the others
def test_gevent_with_a_node_in_another_process(tmp_path: Path, kind: str) -> None:
    """Greenlets can read and write a dict whose node runs in another process."""
    with opener(tmp_path, kind, options=QUICK, timeout=60) as open_dict:
        script = f"""
from gevent import monkey; monkey.patch_all()
import gevent
with {in_a_program(open_dict)} as d:
    gevent.joinall([gevent.spawn(d.increment, "n") for _ in range(10)], raise_error=True)
    print([each.get() for each in [gevent.spawn(d.get, "n") for _ in range(3)]])
"""
        ended = run_script(script)
    assert (ended.returncode, ended.stdout) == (0, "[10, 10, 10]\n"), ended.stderr


@pytest.mark.slow
def test_gevent_patched_late(tmp_path: Path) -> None:
    """If gevent patches the standard library after replidict was imported, open dicts still work. Opening another one
    fails, and the error says to patch first."""
    script = """
import sys
from replidict import ReplicatedDict, ReplidictError
with ReplicatedDict(sys.argv[1]) as d:
    d["a"] = 1
    from gevent import monkey; monkey.patch_all()
    d["a"] = 2
    print(d.get("a", linearizable=True), flush=True)
for share in (False, True):
    try:
        ReplicatedDict(sys.argv[1], share=share)["a"] = 3
    except ReplidictError as error:
        print("patch first" in str(error))
"""
    assert run_script(script, str(tmp_path / "d")).stdout == "2\nTrue\nTrue\n"


# -- fork -----------------------------------------------------------------------------------------------------------


FORKS = pytest.mark.skipif(sys.platform == "win32", reason="there is no fork")


@pytest.mark.slow
@FORKS
def test_fork_child_gets_closed_error(d: Dict) -> None:
    """In a forked child, every operation raises `ClosedError`, `close` does nothing, and `status` and `repr` work. That
    is also true if the parent was applying an update when it forked."""

    def work() -> object:
        kinds = {raised_by(lambda call=call: call(d)) for call in EVERYTHING.values()}  # type: ignore[misc]
        d.close()
        d.close()
        return kinds == {ClosedError}, d.status().address, "closed" in repr(d)

    machine = copy_of(d).machine
    # Put the state machine into the state that it has in the middle of an update.
    machine.readable = Overlay(machine.items, {"a": Item(b"", b"", 1, 1)})
    result = in_child(work)
    machine.readable = machine.items
    assert result == repr((True, None, True)) and d["a"] == 1


@pytest.mark.slow
@FORKS
def test_a_future_of_the_parent(any_dict: Dict) -> None:
    """A forked child can't learn whether a write of its parent was applied, so the future raises `OutcomeUnknown` at
    once."""
    any_dict["a"] = 0
    with standing_still(any_dict):
        future = any_dict.submit("a", 1)
        assert in_child(lambda: raised_by(future.result)) == repr(OutcomeUnknown)


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@FORKS
def test_fork_and_ordinary_exit(open_dict: Opener) -> None:
    """A forked child that exits normally, and so runs the `atexit` functions, disturbs neither its parent's dict nor
    the database file."""
    script = f"""
import os, sys
with {in_a_program(open_dict)} as d:
    d["a"] = 1
    sys.stdout.flush()
    child = os.fork()
    if child == 0:
        sys.exit(7)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    d["b"] = 2
with {in_a_program(open_dict)} as d:
    print(dict(d))
"""
    ended = run_script(script, flags=["-W", "ignore::DeprecationWarning"])  # it warns about `fork`
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "{'a': 1, 'b': 2}\n", "")


@pytest.mark.slow
@FORKS
def test_fork_child_opens_its_own(d: Dict, tmp_path: Path) -> None:
    """A child can open its own dict."""

    def work() -> object:
        with ReplicatedDict[Any, Any](tmp_path / "own") as own:
            own["a"] = "child's"
            return own["a"]

    assert in_child(work) == repr("child's")
    assert d["a"] == 1


def open_sockets() -> set[str]:
    return {path for _, path in open_descriptors() if path.startswith("socket:")}


@pytest.mark.slow
@FORKS
def test_fork_does_not_disturb_the_cluster(tmp_path: Path) -> None:
    """A fork closes no connection, changes no leader and adds no log entry. The child keeps neither ports nor
    connections."""
    before = open_sockets()
    with cluster(tmp_path, options=STEADY) as nodes:
        leader = leader_of(nodes)
        term = leader.status().term
        wait_until(lambda: all(len(node.status().connected) == 2 for node in nodes), "all are connected")
        connections = [[peer.connections for peer in copy_of(node).engine.peers.values()] for node in nodes]
        for number in range(3):
            result = in_child(lambda: (open_sockets() - before, [raised_by(node.close) for node in nodes]))
            assert result == repr((set(), [None] * 3))
            for node in nodes:
                node[number] = number
        assert leader.status().is_leader and leader.status().term == term
        assert connections == [[peer.connections for peer in copy_of(n).engine.peers.values()] for n in nodes]


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@FORKS
def test_fork_while_others_write(any_dict: Dict) -> None:
    """If a process forks while its threads are writing, they go on writing, and the child does not hang."""
    d = any_dict
    stop = threading.Event()
    written: list[Any] = []
    # The child can't use its parent's own node, but it can use an attached or connected dict.
    expected = repr([ClosedError if isinstance(copy_of(d), RaftNode) else None] * 2)

    def write(name: int) -> None:
        number = 0
        while not stop.is_set():
            number += 1
            d.update({(name, number): number, (name, -number): number})
            written.append((name, number))

    with ThreadPoolExecutor(4) as pool:
        writers = [pool.submit(write, name) for name in range(4)]
        try:
            for _ in range(5):
                before = len(written)
                assert in_child(lambda: [raised_by(lambda: len(d)), raised_by(lambda: d.set("x", 1))]) == expected
                wait_until(lambda before=before: len(written) > before + 10, "the parent writes on")  # type: ignore[misc]
        finally:
            stop.set()
    assert [writer.result() for writer in writers] == [None] * 4
    assert set(written) <= set(d)
    assert "x" not in d or not isinstance(copy_of(d), RaftNode)


# -- no majority ----------------------------------------------------------------------------------------------------


def _without_quorum(root: Path, **arguments: Any) -> Dict:
    """Open a member whose peers are not running. It has the key "old"."""
    with cluster(root) as nodes:
        nodes[0]["old"] = 1
        addresses = [d.status().address for d in nodes]
    return open_member(root, addresses, 0, **arguments)


def assert_times_out(error: type[Exception], seconds: float, call: Callable[[], object]) -> None:
    """Check that the call raises this error after `seconds`. A call that ends late is repeated, because a busy machine
    may have paused it."""
    for _ in range(3):
        began = time.monotonic()
        with pytest.raises(error) as raised:
            call()
        duration = time.monotonic() - began
        assert raised.type is error and duration >= seconds
        if duration < seconds + OVERRUN:
            return
    pytest.fail(f"the call took {duration:.2f} s, although its timeout is {seconds} s")


@pytest.mark.slow
def test_without_quorum_nothing_was_sent(tmp_path: Path) -> None:
    """Without a majority, writes raise `NotCommitted` and linearizable reads raise `ReadTimeout`, each within its
    timeout (guarantee: Exactly once)."""
    with _without_quorum(tmp_path, timeout=0.15) as lone:
        for call in WRITES.values():
            assert_times_out(NotCommitted, 0.15, partial(call, lone))
        for name in ("get, linearizable", "versioned, linearizable", "barrier", "get, bounded"):
            assert_times_out(ReadTimeout, 0.15, partial(READS[name], lone))
        assert lone.wait_ready(0.1) is False
        assert (lone.get("a"), "a" in lone, len(lone), lone.snapshot()) == (None, False, 1, {"old": 1})
        assert lone.status().leader is None


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_timeout_of_its_own(tmp_path: Path, kind: str) -> None:
    """The `timeout=` of a call overrides that of the dict. With 0, the call does not wait."""
    with in_an_outage(tmp_path, kind, timeout=300) as lone:
        for timeout in (0, 0.1):
            for write in (partial(lone.set, "a", 1), partial(lone.pop, "a", None), partial(lone.clear)):
                assert_times_out(NotCommitted, timeout, partial(write, timeout=timeout))
            for read in (partial(lone.barrier), partial(lone.get, "a", linearizable=True)):
                assert_times_out(ReadTimeout, timeout, partial(read, timeout=timeout))
        assert lone.wait_ready(0.1) is False
        assert (lone["a"], lone["b"]) == (1, [2])


def test_timeout_zero_where_all_is_well(any_dict: Dict) -> None:
    """A write with `timeout=0` may or may not be applied. If it returns, it was; if it raises `NotCommitted`, it never
    will be."""
    d = any_dict
    for number in range(20):
        error = raised_by(partial(d.set, ("zero", number), 1, timeout=0))
        d.barrier()
        assert error in (None if ("zero", number) in d else NotCommitted, OutcomeUnknown)


def test_sent_without_quorum_is_unknown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the majority is lost after a write was sent, the write raises `OutcomeUnknown`, because it may still be
    committed. It does so within its timeout, or when its node is closed (guarantee: Exactly once)."""
    with cluster(tmp_path) as nodes:
        leader = steady_leader(nodes)
        leader["a"] = 1
        wait_for_leader([leader])  # from now on it leads, although it will be alone
        for node in nodes:
            if node is not leader:
                node.close()
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(raised_by, partial(leader.set, "w", 1, timeout=60))
            wait_until(lambda: len(copy_of(leader).proposals._in_flight) == 1, "it is sent")
            # If `assert_times_out` repeats the write, it must not be held back behind the earlier ones.
            monkeypatch.setattr(copy_of(leader).proposals, "_may_add_batch", lambda: True)
            with timeouts_begin_when(leader, lambda: not copy_of(leader).proposals._queue, "it is sent, too"):
                assert_times_out(OutcomeUnknown, 0.3, partial(leader.set, "b", 2, timeout=0.3))
            assert_times_out(ReadTimeout, 0.3, partial(leader.get, "a", linearizable=True, timeout=0.3))
            leader.close()
            assert waiting.result(30) is OutcomeUnknown


@pytest.mark.slow
@pytest.mark.parametrize("face", ["threads", "coroutines", "cancelled", "interrupted"])
def test_a_linearizable_read_finds_out_whether_a_write_is_applied(
    open_dict: Opener, face: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the caller of a write has given up, a linearizable read of the same process waits until the write is applied,
    or never will be. Here, the disk hangs after the write was sent."""
    disk_hangs = threading.Event()
    disk_resumes = threading.Event()
    commit = Store.commit

    def hang(store: Store, commit_index: int = 0) -> None:
        if store.pending:
            disk_hangs.set()
            disk_resumes.wait(20)
        commit(store, commit_index)

    async def cancel_a_write(d: Dict) -> None:
        task = asyncio.ensure_future(d.aio.set("paid", 1))
        await asyncio.to_thread(disk_hangs.wait, 60)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    def raise_ctrl_c(*_: object) -> bool:
        disk_hangs.wait(60)
        raise KeyboardInterrupt

    with open_dict() as d, ThreadPoolExecutor(1) as pool:
        d["other"] = 1
        monkeypatch.setattr(Store, "commit", hang)
        # The caller gives up on its write: by a cancellation, by Ctrl-C, or at its timeout.
        if face == "cancelled":
            asyncio.run(cancel_a_write(d))
        elif face == "interrupted":
            with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
                patch.setattr(copy_of(d), "wait", raise_ctrl_c)
                d["paid"] = 1
        else:
            with (
                timeouts_begin_when(d, disk_hangs.is_set, "the write is sent"),
                pytest.raises(OutcomeUnknown, match="read from the same dict with linearizable=True"),
            ):
                d.set("paid", 1, timeout=0.2)

        # A read gets no answer while the disk hangs, and sees the write afterwards.
        with pytest.raises(ReadTimeout):
            d.get("paid", linearizable=True, timeout=0.1)
        if face == "threads":
            found = pool.submit(d.get, "paid", linearizable=True)
        else:
            found = pool.submit(lambda: asyncio.run(d.aio.get("paid", linearizable=True)))
        disk_resumes.set()
        assert found.result() == 1
        assert is_current(copy_of(d)) or not isinstance(copy_of(d), RaftNode), "a leader's later reads wait for nothing"


# -- crashes and disks ----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_an_io_error_ends_one_node_and_not_the_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node whose disk fails acknowledges nothing more, and its errors say why. The others go on without it
    (guarantee: Fail-stop)."""
    with cluster(tmp_path) as nodes:
        leader = steady_leader(nodes)
        leader["a"] = 1
        failing_node = copy_of(leader)
        commit = failing_node.store.commit

        def fail_from_the_next_write_on(*arguments: Any) -> bool:
            # An idle node calls `commit`, too, and must not fail before the write is sent.
            if failing_node.proposals._in_flight or failing_node.failure is not None:
                raise StorageError("the disk is gone")
            return commit(*arguments)

        monkeypatch.setattr(failing_node.store, "commit", fail_from_the_next_write_on)
        with pytest.raises(StorageError, match=r"may or may not be applied: the disk is gone"):
            leader["b"] = 2  # other nodes may have the entry (guarantee: Exactly once)
        wait_until(lambda: raised_by(lambda: leader["a"]) is StorageError, "reads end as well")
        with pytest.raises(StorageError, match=r"^the disk is gone"):
            leader["b"] = 3
        others = [node for node in nodes if node is not leader]
        assert leader_of(others) is not leader
        others[0]["c"] = 3
        assert others[1].get("c", linearizable=True) == 3


def test_on_stop_is_called_when_a_node_fails(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """When a node stops by itself, each callback of `on_stop` is called once with the reason, after the directory is
    free. Callbacks that are added later are called at once."""
    reported: queue.Queue[Any] = queue.Queue()
    d = ReplicatedDict[str, int](tmp_path / "d")
    d.wait_ready(30)

    def reopen(error: ReplidictError) -> None:
        d.close()
        with ReplicatedDict[str, int](tmp_path / "d") as reopened:
            reopened["reopened"] = 1
        reported.put((error, threading.current_thread()))

    # Two callbacks that fail must not keep the third from running.
    d.on_stop(Mock(side_effect=ZeroDivisionError))
    d.on_stop(lambda error: sys.exit(1))
    d.on_stop(reopen)
    disk_error = StorageError("the disk is gone")
    with pytest.raises(StorageError):
        copy_of(d).call(Mock(side_effect=disk_error)).result(30)
    error, thread = reported.get(timeout=30)
    assert error is disk_error and thread is not threading.current_thread()
    d.on_stop(reported.put)
    assert reported.get(timeout=30) is disk_error
    assert reported.empty()
    assert [record for record in caplog.records if "on_stop" in record.getMessage() and record.exc_info]
    assert "called sys.exit()" in caplog.text


def test_on_stop_is_not_called_by_close(open_dict: Opener) -> None:
    """`on_stop` callbacks are not called if the program closes the dict itself."""
    reported: list[ReplidictError] = []
    d = open_dict()
    d.on_stop(reported.append)
    d.close()
    d.on_stop(reported.append)
    assert not [each for each in threading.enumerate() if each.name.startswith("on_stop")] and reported == []


@needs_full_device
def test_close_returns_on_a_full_disk(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """If `close` can't remove an incomplete snapshot, because the disk is full, it logs that, returns, and frees the
    directory."""
    d: Dict = ReplicatedDict(tmp_path)
    d["key"] = "value"
    # Fake a snapshot that is being received. Its file has buffered data, which /dev/full refuses when the file is
    # closed. It is far ahead of the log, so that the node doesn't drop it earlier.
    snapshots = copy_of(d).engine.snapshots
    incoming = _Incoming(Peer("a:1"), SnapshotChunk(1, 1000, 1, "a", 1, b"", 0, b""), tmp_path / INCOMING)
    incoming.file.close()
    incoming.file = open("/dev/full", "wb")  # type: ignore[assignment]  # noqa: SIM115
    incoming.file.write(b"what does not fit")
    snapshots._incoming = incoming
    closing = threading.Thread(target=d.close, daemon=True)
    closing.start()
    closing.join(60)
    assert not closing.is_alive(), "close() hangs"
    assert "could not remove a snapshot" in caplog.text
    with ReplicatedDict[Any, Any](tmp_path) as reopened:
        assert reopened == {"key": "value"}
    assert not (tmp_path / INCOMING).exists()


@needs_full_device
def test_a_full_disk_shows_where_a_snapshot_is_written(tmp_path: Path) -> None:
    """If the disk is full, writing an incoming snapshot fails at once, not only when the file is closed."""
    (tmp_path / "full").symlink_to("/dev/full")
    incoming = _Incoming(Peer("a:1"), SnapshotChunk(1, 1, 1, "a", 1, b"", 0, b""), tmp_path / "full")
    with pytest.raises(OSError, match="No space left"):
        incoming.take(b"what does not fit")
    incoming.file.close()


def test_close_ends_waiting_calls_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Calls that wait for a majority raise `ClosedError` as soon as `close` is called, even if `close` itself has to
    wait, here for a name lookup that hangs."""
    lookup_may_end = threading.Event()
    lookup_began = threading.Event()
    real = socket.getaddrinfo

    def lookup(host: str, port: int, **how: Any) -> Any:
        # Make the lookup of the peer's name hang until the test lets it fail.
        if host.endswith(".test") and not how["flags"] & socket.AI_NUMERICHOST:
            lookup_began.set()
            assert lookup_may_end.wait(120)
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return real(host, port, **how)

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    monkeypatch.setattr(dialing, "LOOKUP_JOIN", 120.0)
    address = free_addresses(1)[0].replace("127.0.0.1", "localhost")
    d: Dict = ReplicatedDict(
        tmp_path, address=address, peers=["a.test:7000"], secret="a secret of this test", timeout=120
    )
    assert lookup_began.wait(30)

    # Start two writes and two reads, which all wait for a majority.
    errors: queue.Queue[type[BaseException] | None] = queue.Queue()
    for call in (WRITES["set"], WRITES["popitem"], READS["barrier"], READS["get, linearizable"]):
        threading.Thread(target=lambda call=call: errors.put(raised_by(partial(call, d)))).start()
    wait_until(lambda: len(copy_of(d).proposals._queue) == 2, "the writes wait")
    closing = threading.Thread(target=d.close)
    closing.start()
    try:
        assert [errors.get(timeout=30) for _ in range(4)] == [ClosedError] * 4
    finally:
        lookup_may_end.set()
        closing.join()


def test_no_thread_outlives_close(open_dict: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    """`close` waits for the thread that writes the log, even if that is slow to exit after its last line."""
    run = LogWriter._run

    def slow(self: LogWriter) -> None:
        run(self)
        time.sleep(0.1)

    monkeypatch.setattr(LogWriter, "_run", slow)
    before = set(threading.enumerate())
    with open_dict() as d:
        d["a"] = 1
    assert set(threading.enumerate()) <= before


@in_a_loop
async def test_coroutines_learn_that_the_node_has_stopped(d: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """The callback of `d.aio.on_stop` gets the error. A later `run_as_leader` raises it, instead of waiting forever."""
    reported = queue.SimpleQueue()
    d.aio.on_stop(reported.put)
    await d.aio.set("k", 1)
    monkeypatch.setattr(copy_of(d).store, "commit", Mock(side_effect=StorageError("the disk is gone")))
    with pytest.raises(StorageError):
        await d.aio.set("k", 2)
    error = await asyncio.to_thread(reported.get, timeout=60)
    assert isinstance(error, StorageError) and "the disk is gone" in str(error)
    with pytest.raises(StorageError, match="the disk is gone"):
        d.aio.run_as_leader("work", asyncio.sleep)
