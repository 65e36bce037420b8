"""Programs that are interrupted or run in unusual ways: signal handlers, finalizers, a main thread that has ended, a
changed working directory, frozen time. All calls are answered, and nothing hangs.

The tests with a single kind of dict are about a member's snapshots and files, or about the threads and the logging
that all kinds share.
"""

import logging
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from replidict import NotCommitted, Options, ReplicatedDict, ReplidictError
from replidict.local_copy import futures, key_ranges
from replidict.runtime import logging_thread
from replidict.runtime.threads import OwnThread, Workers
from tests.support.clusters import (
    KINDS,
    MAIN_KINDS,
    QUICK,
    Dict,
    Opener,
    free_addresses,
    in_a_program,
    in_an_outage,
    opener,
    set_timeout,
    standing_still,
    wait_until,
)
from tests.support.internals import copy_of, runner_of
from tests.support.line_interrupts import interrupt_at_line

pytestmark = pytest.mark.slow

TIMEOUT = 60


def run(program: str, *arguments: object, seconds: float = 100) -> str:
    """Run a program and return its output. If it hangs, the error shows the stacks of all its threads."""
    begin = f"import faulthandler; faulthandler.dump_traceback_later({seconds - 20}, exit=True)\n"
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", begin + program, *map(str, arguments)],
        capture_output=True, text=True, timeout=seconds,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


INTERRUPTED = {
    "writes": "d['w'] = 1; d.update(a=1, b=2); d.pop('a'); d.setdefault('a', 3); d.submit('s', 1).result()",
    "reads": "d['x']; d.get('x', linearizable=True); d.snapshot(); list(d.items()); len(d); d.status(); d.barrier()",
    "lock": "with d.lock('a') as held: d.set('x', 1, fence=held)",
    "lock that is taken": "assert not d.lock('taken').acquire(False)",
    "shared lock": "with d.lock('b', shared=True) as held: held.on_lost(print); held.lost.wait(0); held.check()",
    "semaphore": "with d.semaphore('c', 9): pass",
    "lease": "with d.lease() as lease: lease.lost.wait(0); lease.check()",
    "watch": "with d.watch(snapshot=True) as changes: changes.next()",
    "transact": "d.transact(lambda t: t.set('y', t.get('y', 0)))",
    "others": "d.increment('n'); d.expire('n', 9); d.ttl('n'); d.locks(); d.scan(limit=1); taken.locked()",
}

INTERRUPTING = {
    "writes": "d['v'] = 1; d.update(c=1, e=2); d.delete('c'); d.submit('t', 1)",
    "reads": "d['x']; d.get('x', linearizable=True); d.snapshot(); list(d.items()); d.status(); d.members()",
    "lock": "with d.lock('l', shared=True) as held: held.on_lost(print)",
    "semaphore": "permits.acquire(); permits.held; permits.release()",
    "lease": "d.lease().revoke()",
    "loss": "d.break_lock('l', token=d.leader('l').token) if d.lock('l').acquire() else None",
    "others": "d.increment('m'); d.expire('m', 9); d.locks(); d.scan(limit=1); d.watch(snapshot=True).close()",
}


def for_each_kind(codes: dict[str, str]) -> list[Any]:
    """Return the kinds of dict, each with code to interrupt it. A member gets each piece of code at every line. The
    others run much of the same code, so there the pieces take turns."""
    return [
        *(pytest.param("own", [code], id=name) for name, code in codes.items()),
        *(pytest.param(*kind.values, list(codes.values()), id=kind.values[0]) for kind in MAIN_KINDS[1:]),
    ]


def run_with(program: str, path: Path, kind: str, **values: object) -> str:
    """Run a program in which `open_dict()` opens a dict of this kind, and which has these global variables."""
    with opener(path, kind, options=QUICK, timeout=TIMEOUT) as open_dict:
        return run(f"globals().update({values!r}, open_dict=lambda: {in_a_program(open_dict)})\n{program}")


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("kind", "handlers"), for_each_kind(INTERRUPTING))
def test_an_interruption_between_any_two_lines(tmp_path: Path, kind: str, handlers: list[str]) -> None:
    """A signal handler can interrupt a call between any two lines, also in `threading`, and use the dict. Both calls
    succeed."""
    # The program runs each call under a trace function, which runs one of the handlers at every line that the call
    # reaches for the first time.
    program = """
import sys, threading, replidict
d = open_dict()
d["x"] = 1
taken, permits = d.lock("taken"), d.semaphore("permits", 1000)
taken.acquire()
ours, seen = (replidict.__path__[0], threading.__file__), set()
handlers = [compile(each, "handler", "exec") for each in handlers]
def handle(number, frame):
    exec(handlers[len(seen) % len(handlers)], dict(globals()))
def trace(frame, event, _):
    where = call, frame.f_code.co_filename, frame.f_lineno
    if event == "line" and where not in seen and where[1].startswith(ours):
        seen.add(where)
        handle(1, sys._getframe())
    return trace
for call in calls:
    exec(call)
    sys.settrace(trace)
    try:
        exec(call)
    finally:
        sys.settrace(None)
taken.release()
d.close()
assert len(seen) > 1000, len(seen)
print("fine")
"""
    assert run_with(program, tmp_path, kind, handlers=handlers, calls=[*INTERRUPTED.values()]) == "fine\n"


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("kind", KINDS)
def test_an_interrupted_call_leaves_nothing_queued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    """If Ctrl-C interrupts a write while there is no leader, the write is not sent later, when there is one. A read is
    dropped, too."""

    def interrupt(*_: object) -> bool:
        raise KeyboardInterrupt

    with in_an_outage(tmp_path, kind, timeout=1) as d, monkeypatch.context() as patched:
        node = copy_of(d)
        patched.setattr(node, "wait", interrupt)
        for call in (partial(d.set, "a", 1), d.barrier):
            with pytest.raises(KeyboardInterrupt):
                call()
            assert not node.proposals.busy
            wait_until(lambda: not node.reads.new, "the read is dropped")


IN_THE_NODES_THREAD = {
    "lock": "d.lock('l').acquire()",
    "release": "with_lock.release()",
    "revoke": "with_lease.revoke()",
    "submit": "d.submit('s', 1); copies and d.get('s'); with_lock.held; with_lease.remaining",
}


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(("kind", "finalizers"), for_each_kind(IN_THE_NODES_THREAD))
def test_a_finalizer_at_any_line_of_the_nodes_thread(tmp_path: Path, kind: str, finalizers: list[str]) -> None:
    """A finalizer may run in the node's thread, between any two lines that deal with leases and locks, and nothing
    hangs. Acquiring a lock there is refused, and releasing a lock or revoking a lease doesn't wait."""
    # The program traces the node's thread, and runs one of the finalizers at every line of the listed files that it
    # reaches for the first time.
    program = """
import sys, threading, replidict
seen, locks, leases, errors = set(), [], [], []
is_closing = False
names = ("local_copy/leases.py", "local_copy/locks.py", "replidict/runtime/threads.py", "stack_size.py", "api/locks.py")
def trace(frame, event, _):
    if not frame.f_code.co_filename.endswith(names):
        return trace
    where = frame.f_code.co_filename, frame.f_lineno
    if event == "line" and where not in seen and locks and leases:
        seen.add(where)
        finalizer = finalizers[len(seen) % len(finalizers)]
        try:
            exec(finalizer, {"d": d, "copies": copies, "with_lock": locks.pop(), "with_lease": leases.pop()})
        except replidict.ReplidictError as error:
            if is_closing and isinstance(error, replidict.ClosedError):
                return trace
            if type(error) is not (replidict.NotCommitted if "acquire" in finalizer else replidict.LockLost):
                errors.append(error)
    return trace
threading.settrace(trace)
d = open_dict()
d["s"] = 0
threading.settrace(None)
for number in range(60):
    lock = d.lock(f"n{number}", shared=True)
    assert lock.acquire()
    leases.append(d.lease()), locks.append(lock)
    with d.lock("broken") as held:
        held.on_lost(list)
for number in range(10):
    lock = d.lock("broken")
    lock.acquire()
    d.break_lock("broken", token=lock.held.token)
    assert lock.held.lost.wait(60)
    d.lease().revoke()
is_closing = True
d.close()
assert len(seen) > 30, seen
assert not errors, errors
print("fine")
"""
    assert run_with(program, tmp_path, kind, finalizers=finalizers, copies="none" not in kind) == "fine\n"


# -- the node's own thread ------------------------------------------------------------------------------------------


def in_the_nodes_thread(d: Dict, call: Callable[[], object]) -> object:
    """Call a function in the node's own thread, and return its result or its `ReplidictError`."""

    def attempt() -> object:
        try:
            return call()
        except ReplidictError as error:
            return error

    began = time.monotonic()
    result = copy_of(d).call(attempt).result(TIMEOUT)
    assert time.monotonic() - began < 5, "it waited for itself"
    return result


WAITING: dict[str, tuple[Callable[[Dict], object], type[ReplidictError]]] = {
    "set": (lambda d: d.set("k", 2), NotCommitted),
    "[]=": (lambda d: d.__setitem__("k", 2), NotCommitted),
    "update": (lambda d: d.update({"k": 2, "l": 2}), NotCommitted),
    "pop": (lambda d: d.pop("k"), NotCommitted),
    "clear": (lambda d: d.clear(), NotCommitted),
    "get": (lambda d: d.get("k", linearizable=True), ReplidictError),
    "barrier": (lambda d: d.barrier(), ReplidictError),
    "wait_ready": (lambda d: d.wait_ready(), ReplidictError),
    "members": (lambda d: d.members(), ReplidictError),
    "remove_peer": (lambda d: d.remove_peer("127.0.0.1:9"), NotCommitted),
    "transfer_leadership": (lambda d: d.transfer_leadership(), NotCommitted),
    "backup": (lambda d: d.backup("never-made"), ReplidictError),
    "future": (lambda d: d.submit("s", 1).result(), ReplidictError),
    "lock": (lambda d: d.lock("l").acquire(), NotCommitted),
    "lock, not blocking": (lambda d: d.lock("l").acquire(blocking=False), NotCommitted),
    "with lock": (lambda d: d.lock("l").__enter__(), NotCommitted),
    "semaphore": (lambda d: d.semaphore("s", 2).acquire(), NotCommitted),
    "break_lock": (lambda d: d.break_lock("l", token=1), NotCommitted),
    "lease": (lambda d: d.lease(), NotCommitted),
    "increment": (lambda d: d.increment("k"), NotCommitted),
    "expire": (lambda d: d.expire("k", 1), NotCommitted),
    "transact": (lambda d: d.transact(lambda t: t.__setitem__("k", 2)), NotCommitted),
    "watch": (lambda d: d.watch().next(), ReplidictError),
    "watch, for a while": (lambda d: d.watch().next(timeout=20), ReplidictError),
    "edit": (lambda d: d.edit("list", []).__enter__(), NotCommitted),
    "on_change": (lambda d: d.on_change(print), ReplidictError),
    "index": (lambda d: d.index(pytest.fail).get(1), ReplidictError),  # its function must not run there
    "watch with snapshot": (lambda d: d.watch(snapshot=True), ReplidictError),
}


@pytest.mark.further_cases_exhaustive
@pytest.mark.filterwarnings("ignore:.*was not closed:ResourceWarning")  # the watches whose next() is refused
@pytest.mark.parametrize("kind", KINDS)
def test_the_nodes_own_thread_is_not_kept_waiting(tmp_path: Path, kind: str) -> None:
    """In the node's own thread, calls that would wait for a node are refused at once and change nothing. The node goes
    on."""
    with in_an_outage(tmp_path, kind, timeout=1) as d, ReplicatedDict[Any, Any](tmp_path / "e") as other_dict:
        for name, (call, expected) in WAITING.items():
            # Also try the thread of another node, because the first node may be waiting for that one.
            for thread_owner in (d, other_dict):
                error = in_the_nodes_thread(thread_owner, partial(call, d))
                assert isinstance(error, expected) and "thread of a node" in str(error), name
        runner_of(d).futures.await_answers()  # otherwise the submitted writes get the next timeout, and delay closing
        set_timeout(d, TIMEOUT)  # some kinds ask their node for the keys
        assert dict(d) == {"a": 1, "b": [2]} and not Path("never-made").exists()
        assert in_the_nodes_thread(d, lambda: d.status().is_leader) is False


@pytest.mark.needs_copy("any other read would have to wait for the thread that calls it")
def test_the_nodes_own_thread_may_read_and_submit(any_dict: Dict) -> None:
    """In the node's own thread, plain reads work, and so does `submit`."""
    d = any_dict
    d.update({"k": 1, "l": 2})
    reads = lambda: (d["k"], len(d), list(d), d.snapshot(), d.get("x"), d.status().keys)  # noqa: E731
    assert in_the_nodes_thread(d, reads) == (1, 2, ["k", "l"], {"k": 1, "l": 2}, None, 2)
    future = in_the_nodes_thread(d, lambda: d.submit("m", 3))
    assert isinstance(future, Future) and future.result(TIMEOUT) == d.revision
    assert d["m"] == 3


@pytest.mark.needs_copy("any other read would have to wait for the thread that calls it")
def test_the_nodes_own_thread_does_not_wait_for_keys_in_order(any_dict: Dict) -> None:
    """The node's own thread can read a page of keys while another thread is sorting them."""
    d = any_dict
    d.update({"b": 2, "a": 1})
    with key_ranges._filling:
        assert in_the_nodes_thread(d, lambda: d.scan()) == [("a", 1), ("b", 2)]


# -- logging --------------------------------------------------------------------------------------------------------


def test_a_handler_may_interrupt_the_start_of_a_thread(tmp_path: Path) -> None:
    """A thread that is interrupted in `Thread.start` holds a lock of `threading`. A signal handler there can still
    write while a client makes the node start a thread, and can close a dict whose node has just failed."""
    program = """
import sys, threading
from replidict import ReplicatedDict, StorageError
from replidict.api.internals import core_of
from replidict.client.rpc import Client
from replidict.messages import client_messages as msg
from replidict.security.modes import security_for

def fail():
    raise StorageError("the disk failed")

def ask():
    asked.set()
    client.request(msg.GetRequest, b"\\xa1a", False)

asked, told = threading.Event(), threading.Event()
d = ReplicatedDict(sys.argv[1], address=sys.argv[2])
d.on_stop(lambda error: told.set())
d["a"] = 1
client = Client(sys.argv[2], security=security_for(sys.argv[2], None, None, False))
asking = threading.Thread(target=ask)
asking.start()
asked.wait()
with threading._active_limbo_lock:
    d.set("b", 1)
    core_of(d).copy.call(fail).exception()
    d.close()
told.wait()
print("closed")
"""
    [address] = free_addresses(1)
    assert run(program, tmp_path / "d", address) == "closed\n"


@contextmanager
def handled_by(emit: Callable[[logging.LogRecord], None]) -> Iterator[None]:
    """Handle all log records of the package with this function."""
    logger = logging.getLogger("replidict")
    handler = logging.Handler()
    handler.emit = emit  # type: ignore[assignment, method-assign]
    level = logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    try:
        yield
    finally:
        logger.setLevel(level)
        logger.removeHandler(handler)


def test_a_logging_handler_ends_nothing(tmp_path: Path) -> None:
    """If a logging handler raises anything, even SystemExit, later records are still handled, and the dict can be
    closed."""
    handled: list[str] = []

    def record_and_exit(record: logging.LogRecord) -> None:
        handled.append(record.getMessage())
        raise SystemExit

    logger = logging_thread.Logger("replidict.test")
    # Opening logs in the caller's thread, so the handler is added afterwards.
    with ReplicatedDict[str, int](tmp_path) as d, handled_by(record_and_exit), d:
        for text in ("one", "two"):
            copy_of(d).call(partial(logger.error, text)).result(TIMEOUT)
        wait_until(lambda: {"one", "two"} <= set(handled), "both are handled")


def test_lines_that_are_dropped_are_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a logging handler blocks for so long that records are dropped, the log says how many, even if the dict has
    been closed in the meantime."""
    monkeypatch.setattr(logging_thread, "LINES_MAX", 3)
    unblock = threading.Event()
    handled = list[str]()

    def hang(record: logging.LogRecord) -> None:
        assert unblock.wait(TIMEOUT)
        handled.append(record.getMessage())

    logger = logging_thread.Logger("replidict.test")
    with ReplicatedDict[str, int](tmp_path) as d, handled_by(hang):
        # Close the dict while the handler is still blocked.
        with d:
            for number in range(10):
                copy_of(d).call(partial(logger.error, str(number))).result(TIMEOUT)
        unblock.set()
        wait_until(lambda: "dropped" in "".join(handled), "it is said")
    # Each record is a digit. The last line counts those of the ten that were not handled.
    assert f"{10 - sum(map(str.isdigit, handled))} lines" in handled[-1]


def test_a_thread_whose_start_is_interrupted_can_be_started_again() -> None:
    """If Ctrl-C interrupts `start` at any line, `start` can be called again, and the thread's function runs exactly
    once."""
    for point in range(100):
        runs: list[int] = []
        thread = OwnThread(lambda runs=runs: runs.append(1), "replidict test")  # type: ignore[misc]
        if not interrupt_at_line(point, thread.start):
            assert point > 5
            thread.join()
            return
        thread.start()
        assert thread.join(30) and runs == [1], f"after line {point}"


def test_a_job_that_ends_its_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a job ends its thread, for instance with SystemExit, another thread runs the remaining jobs."""
    monkeypatch.setattr(threading, "excepthook", lambda failed: None)
    may_exit = threading.Event()
    exiting_threads = []

    def exit_thread() -> None:
        exiting_threads.append(threading.current_thread())
        assert may_exit.wait(TIMEOUT)
        raise SystemExit

    workers = Workers("replidict test", 1)
    assert workers.put("first", exit_thread)
    next_job = workers.submit(int, "7")
    may_exit.set()
    assert next_job.result(10) == 7 and workers.submit(int, "8").result(10) == 8
    workers.close()
    workers.join()
    exiting_threads[0].join()  # its successor may have finished before it has called the hook


def test_a_node_does_not_wait_for_a_logging_handler(any_dict: Dict) -> None:
    """While a logging handler blocks, the node keeps working. The node's records are handled later, with their original
    time and thread, so a handler can even store them in the dict."""
    d = any_dict
    unblock = threading.Event()
    kept: dict[str, logging.LogRecord] = {}

    def keep(record: logging.LogRecord) -> None:
        assert unblock.wait(TIMEOUT)
        d["log", record.getMessage()] = record.levelname
        kept[record.getMessage()] = record

    with handled_by(keep):
        logger = logging_thread.Logger("replidict.local_copy.dict_copy")
        before = time.time()
        copy_of(d).call(lambda: logger.info("a line of %s", "the node")).result(TIMEOUT)
        d["k"] = 1
        after = time.time()
        unblock.set()
        logging.getLogger("replidict").warning("a line of the program")
        wait_until(lambda: "a line of the node" in kept, "it is written")
    assert d["log", "a line of the node"] == "INFO" and d["log", "a line of the program"] == "WARNING"
    record = kept["a line of the node"]
    assert before <= record.created <= after
    assert (record.threadName, record.funcName) == (in_the_nodes_thread(d, threading.current_thread).name, "<lambda>")
    assert Path(record.pathname) == Path(__file__)


# -- futures --------------------------------------------------------------------------------------------------------


def test_a_callback_may_wait_for_another_future(any_dict: Dict) -> None:
    """A callback can wait for another future of the same dict."""
    d = any_dict
    found: list[int] = []
    d.submit("a", 1).add_done_callback(lambda _: found.append(d.submit("b", 2).result()))
    wait_until(lambda: found == [2], "the callback has the result")


def test_close_does_not_wait_for_ever_for_a_callback(any_dict: Dict, monkeypatch: pytest.MonkeyPatch) -> None:
    """`close` returns even if a callback waits for a lock that the closing thread holds."""
    d = any_dict
    monkeypatch.setattr(futures, "CALLBACKS_WITHIN", 0.1)
    lock = threading.Lock()
    waiting = threading.Event()

    def wait(_: object) -> None:
        waiting.set()
        with lock:
            pass

    with lock:
        with standing_still(d):  # the callback of a finished future would run in this thread, and deadlock
            d.submit("a", 1).add_done_callback(wait)
        assert waiting.wait(TIMEOUT)
        d.close()
    assert runner_of(d).futures._thread.join(TIMEOUT)


# -- the end of the main thread and of the program ------------------------------------------------------------------


def test_the_end_of_the_main_thread_stops_nothing(tmp_path: Path) -> None:
    """After the main thread has ended, other threads can still let a node join with a snapshot, wait for futures and
    make backups."""
    program = """
import sys, threading
from replidict import Options, ReplicatedDict
path, a, b = sys.argv[1:]
d = ReplicatedDict(path + "/a", address=a, options=Options(log_retain=10))
d.update({n: "x" * 100 for n in range(2000)})
for n in range(400): d[n] = n
def work():
    threading.main_thread().join()
    e = ReplicatedDict(path + "/b", address=b, join=a, timeout=60)
    while len(e) < 2000: e.barrier()
    e["x"] = 1
    d.submit("y", 1).result()
    d.backup(path + "/backup")
    e.close(); d.close()
    print("fine")
threading.Thread(target=work).start()
"""
    assert run(program, tmp_path, *free_addresses(2)) == "fine\n"


@pytest.mark.further_cases_exhaustive
def test_functions_at_exit_find_the_dict_open(open_dict: Opener) -> None:
    """Functions registered with `atexit`, before or after the dict was opened, can still write to it. It is closed
    after them."""
    program = f"""
import atexit, warnings
import replidict
warnings.simplefilter("ignore")
def save(name): d[name] = 1
atexit.register(save, "before")
d = {in_a_program(open_dict)}
atexit.register(save, "after")
atexit.register(lambda: d.submit("future", 1).result())
"""
    run(program)
    with open_dict() as d:
        assert set(d) == {"before", "after", "future"}


# -- the working directory ------------------------------------------------------------------------------------------


def test_another_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A dict that was opened with a relative path still works after the program has changed its working directory. That
    includes sending snapshots and making backups."""
    monkeypatch.chdir(tmp_path)
    address, other_address = free_addresses(2)
    with ReplicatedDict[Any, Any]("data", address=address, options=Options(log_retain=10)) as d:
        d.update(dict.fromkeys(range(2000), "x" * 100))
        for number in range(400):
            d[number] = number
        (tmp_path / "elsewhere").mkdir()
        monkeypatch.chdir(tmp_path / "elsewhere")
        backup = d.backup("backup")
        assert backup.path == tmp_path / "elsewhere" / "backup" and backup.path.exists()
        with ReplicatedDict[Any, Any](
            tmp_path / "b", address=other_address, join=address, timeout=TIMEOUT
        ) as new_member:
            wait_until(lambda: len(new_member) == 2000, "it has the snapshot")
            new_member["x"] = 1
        assert str(tmp_path / "data") in repr(d)
    assert sorted(each.name for each in (tmp_path / "elsewhere").iterdir()) == ["backup"]


# -- frozen time ----------------------------------------------------------------------------------------------------


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", KINDS)
def test_frozen_time_freezes_no_deadline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    """Calls without a majority time out even if the program has frozen `time.monotonic` and `time.time`."""
    calls: list[Callable[[Dict], object]] = [
        lambda d: d.set("k", 1),
        lambda d: d.barrier(),
        lambda d: d.update({"k": 1}),
        lambda d: d.submit("k", 1).result(),
        lambda d: d.remove_peer(*{each.address for each in d.members()} - {d.status().address}),
        lambda d: d.transfer_leadership(),
    ]
    for name in ("monotonic", "time", "perf_counter"):
        frozen = getattr(time, name)()
        monkeypatch.setattr(time, name, lambda frozen=frozen: frozen)
    with in_an_outage(tmp_path, kind, timeout=0.3) as d:
        for call in calls:
            with pytest.raises(ReplidictError):
                call(d)
        # A member can still list the members without a majority.
        assert kind != "own" or d.members()
