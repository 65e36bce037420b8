"""Threading tools that signal handlers can use safely: a latch, threads, pending calls and a thread pool."""

import _thread
import sys
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from operator import call
from queue import Empty, SimpleQueue
from threading import Lock, get_ident
from time import sleep  # by name, so that closing a dict still works if gevent patches `time` later
from typing import Any, NoReturn, Protocol, cast

from replidict.errors import ReplidictError, StorageError, raise_copy
from replidict.options import Seconds, as_seconds
from replidict.runtime import operating_system
from replidict.runtime.fork_hooks import in_forked_child, leave_signals_to_others
from replidict.runtime.operating_system import clock as clock
from replidict.runtime.stack_size import StackSize
from replidict.signals import from_signal, reraise_if_from_signal


class _QuietLock:
    """A lock whose waiting threads sleep. Without the GIL, `Lock.acquire` first spins, checking the lock 40 times, so
    many waiting threads would keep the CPU busy."""

    def __init__(self) -> None:
        self._free: SimpleQueue[None] = SimpleQueue()
        self.release()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Like `Lock.acquire`."""
        try:
            self._free.get(blocking, None if timeout < 0 else timeout)
        except Empty:
            return False
        return True

    def release(self) -> None:
        """Like `Lock.release`."""
        if not self._free.empty():
            raise RuntimeError("release unlocked lock")
        self._free.put(None)


WaitLock = Lock if sys._is_gil_enabled() else cast(type[Lock], _QuietLock)
"""Creates the locks on which threads wait for a node."""

acquire: Callable[[Lock, bool, float], bool] = (
    operating_system.acquire if WaitLock is Lock or sys.platform == "win32" else cast(Any, _QuietLock.acquire)
)
"""Acquires a lock that `WaitLock` created. Takes the same arguments as `Lock.acquire`. Ctrl-C can interrupt it."""


# -- latch ------------------------------------------------------------------------------------------------------------
#
# An `Event` contains a lock, which `wait` and `set` hold for a moment. If a signal handler or finalizer interrupts the
# thread at that moment and uses the same event, it deadlocks. `Latch` holds no lock that another caller needs, and each
# of its steps is a single call into C, which can't be interrupted.
#
# `Lock` is imported by name, so that all latches use the same kind of lock even if gevent patches `threading` later.


class Latch:
    """A flag that is set once. Safe in any thread, signal handler or finalizer."""

    __slots__ = ("_waiting", "is_set")

    def __init__(self) -> None:
        self.is_set = False
        self._waiting: list[Lock] = []  # one for each waiting thread, released by `set`

    def set(self) -> None:
        """Set the flag and wake all waiting threads. Idempotent."""
        self.is_set = True  # set this first, so that threads that call `wait` from now on return at once
        while True:
            try:
                self._waiting.pop(0).release()
            except IndexError:
                return

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the flag is set, for `timeout` seconds at most. Returns whether it is set."""
        if self.is_set:
            return True
        lock = WaitLock()
        lock.acquire()
        self._waiting.append(lock)
        try:
            if not self.is_set:  # `set` may have run meanwhile; otherwise block until it releases the lock
                acquire(lock, True, -1 if timeout is None else min(max(timeout, 0.0), operating_system.SECONDS_MAX))
        finally:
            try:
                self._waiting.remove(lock)
            except ValueError:
                reraise_if_from_signal()  # already removed by `set`
        return self.is_set


class SetOnce(threading.Event):
    """A `threading.Event` that can't be cleared. It uses a `Latch`, so signal handlers can set it and wait for it."""

    def __init__(self) -> None:
        # Don't call `Event.__init__`: it takes a long time to create a `Condition`, which no method here uses.
        self._latch = Latch()

    def is_set(self) -> bool:
        """Whether the event is set."""
        return self._latch.is_set

    def set(self) -> None:
        """Set the event and wake all waiting threads. Idempotent."""
        self._latch.set()

    def clear(self) -> None:
        """Raise `RuntimeError`, because this event can't be cleared."""
        raise RuntimeError("this event is set once and for all: it can't be cleared")

    def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until the event is set, for `timeout` seconds at most. Returns whether it is set."""
        return self._latch.wait(as_seconds(timeout))

    def __reduce__(self) -> NoReturn:
        raise TypeError("this event can't be copied, pickled or sent to another process: the copy would never be set")

    def __repr__(self) -> str:
        return f"<{type(self).__name__}, {'set' if self.is_set() else 'not set'}>"


# -- own threads ------------------------------------------------------------------------------------------------------
#
# Rules:
#
# 1. The threads are daemon threads, and the package stops them itself. `concurrent.futures` can't be used, because its
#    executors refuse work once the main thread has ended.
# 2. A thread must not start or join another thread while holding a lock that signal handlers or finalizers acquire. A
#    handler or finalizer could interrupt it at that point and deadlock.
# 3. A node's thread never acquires the `threading` module's internal locks. It would deadlock if another thread held
#    one in `Thread.start` and was interrupted by a signal handler that waits for the node.


OWN_THREADS = "replidict "
"""Prefix of the names of this package's threads."""

_FIRST_STEPS = 0.1
"""How long to wait for a new thread to start running after `Thread.start` was interrupted, in seconds."""

_LAST_STEPS = 1.0
"""How long `join` waits for `is_alive` to become false after the thread's function has returned, in seconds."""

_names: dict[int, str] = {}
_node_threads: set[int] = set()  # the threads that run nodes
in_forked_child(_names.clear)
in_forked_child(_node_threads.clear)


def in_own_thread() -> bool:
    """Whether the calling thread belongs to this package."""
    return get_ident() in _names


def own_thread_name() -> str | None:
    """Return the name of the calling thread if it belongs to this package, otherwise None.

    Use this instead of `threading.current_thread`. For a thread that was started without `threading`, that
    function takes one of that module's locks.
    """
    return _names.get(get_ident())


def in_node_thread() -> bool:
    """Whether the calling thread runs a node. It must never wait for any node, because that node may need this thread
    to make progress."""
    return get_ident() in _node_threads


def running_loop() -> object:
    """Return the event loop that the calling thread is running, or None. This doesn't import asyncio."""
    get_running_loop = getattr(sys.modules.get("asyncio"), "_get_running_loop", None)
    return None if get_running_loop is None else get_running_loop()


@contextmanager
def node_thread() -> Iterator[None]:
    """A context manager that marks the calling thread as one that runs a node."""
    ident = get_ident()
    is_nested = ident in _node_threads  # a finalizer in one node's thread may end another, which was never started
    _node_threads.add(ident)
    try:
        yield
    finally:
        if not is_nested:
            _node_threads.discard(ident)


def start_program_thread(run: Callable[[], None], name: str, *, daemon: bool) -> None:
    """Run one of the program's functions in a new `threading.Thread`. Any thread may call this, even a node's.
    Raises `RuntimeError` if no thread can be started."""

    def begin() -> None:
        try:
            threading.Thread(target=run, name=name, daemon=daemon).start()
        except RuntimeError:  # no thread can be started, or the interpreter is exiting, so run it in this thread
            run()

    _thread.start_new_thread(begin, ())


def end_daemons_quietly() -> None:
    """If the interpreter is exiting, stop daemon threads from printing a traceback when their calls fail because the
    dict is closed. Python also terminates blocked daemon threads silently."""
    if threading.main_thread().is_alive() or getattr(threading.excepthook, "func", None) is _unless_daemon:
        return
    threading.excepthook = partial(_unless_daemon, threading.excepthook)


def _unless_daemon(previous_hook: Callable[[Any], object], failure: threading.ExceptHookArgs) -> None:
    """A `threading.excepthook` that ignores a daemon thread's `ReplidictError`, and passes on anything else."""
    is_daemon = failure.thread is not None and failure.thread.daemon
    if not (is_daemon and issubclass(failure.exc_type, ReplidictError)):
        previous_hook(failure)


def _has_begun_anyway(thread: threading.Thread) -> bool:
    """Wait up to `_FIRST_STEPS` seconds for a thread whose `Thread.start` was interrupted by an exception. Returns
    whether the thread has begun to run."""
    deadline = clock() + _FIRST_STEPS
    while thread.ident is None and clock() < deadline:
        sleep(0.001)
    return thread.ident is not None


class OwnThread:
    """One thread of this package."""

    def __init__(self, target: Callable[[], object], name: str, *, calls_program: bool = False) -> None:
        """`calls_program` says that the thread runs a function of the program, which may have a breakpoint."""
        self._target = target
        self._calls_program = calls_program
        # The thread serves all callers, so it must not inherit the context variables of the one that starts it.
        self._thread = threading.Thread(target=self._run, name=name, daemon=True, context=Context())
        self._mark_for_debuggers(self._thread)
        self._to_start = deque([self._thread])  # emptied by the caller that starts the thread
        self._over = Latch()

    def _mark_for_debuggers(self, thread: threading.Thread) -> None:
        """At a breakpoint, the debugger pydevd, which VS Code uses, suspends all threads that lack this mark. But it
        also ignores the breakpoints in a thread that has it."""
        if not self._calls_program:
            thread.pydev_do_not_trace = True  # type: ignore[attr-defined]

    def start(self) -> None:
        """Start the thread, unless it has already been started. Raises `RuntimeError` if no thread can be started. The
        caller may then try again."""
        if not self._to_start:
            return
        claimed: deque[threading.Thread] = deque()
        stack_size = StackSize()
        try:
            # This is `claimed.append(self._to_start.pop())` as one call into C, which no signal can interrupt.
            claimed.extend(map(call, [self._to_start.pop]))
            try:
                stack_size.override()
                if in_node_thread():
                    _thread.start_new_thread(self._run, ())  # `Thread.start` takes locks, which could deadlock
                    vars(self._thread).pop("_target", None)  # breaks a reference cycle, as `Thread.run` would
                else:
                    stack_size.restore_early_if_larger(claimed[0])
                    claimed[0].start()
            finally:
                stack_size.restore()
        except IndexError:
            return  # it has already been started
        except BaseException as error:  # including one raised by a signal handler
            has_failed = isinstance(error, RuntimeError) and not from_signal(error)
            if claimed and (has_failed or not _has_begun_anyway(claimed[0])):
                self._to_start.extend(claimed)  # so that a later call can start it
            raise

    @property
    def begun(self) -> bool:
        """Whether the thread was started."""
        return not self._to_start

    def _run(self) -> None:
        leave_signals_to_others()
        ident = get_ident()
        _names[ident] = self._thread.name
        # If `start` has bypassed `threading`, a debugger may have made another `Thread` object. Mark that one.
        self._mark_for_debuggers(getattr(threading, "_active", {}).get(ident, self._thread))
        try:
            self._target()
        finally:
            _names.pop(ident, None)
            self._over.set()

    def join(self, timeout: float | None = None) -> bool:
        """Wait until the thread has ended, for `timeout` seconds at most. Returns False if it is still running, or True
        if it has ended or was never started."""
        if self._to_start:
            return True
        if not self._over.wait(timeout):
            return False
        await_exit(self._thread)
        return True


class HelperThread(OwnThread):
    """A thread that works beside a node until it is told to stop. It pauses by waiting for `_stopping`."""

    def __init__(self, target: Callable[[], object], name: str) -> None:
        super().__init__(target, f"{OWN_THREADS}{name}")
        self._stopping = Latch()

    def stop(self) -> None:
        """Tell the thread to exit, without waiting for it."""
        self._stopping.set()


class RegularWork(HelperThread):
    """A thread that calls a function every `seconds`."""

    def __init__(self, name: str, function: Callable[[], object], seconds: float) -> None:
        super().__init__(self._repeat, name)
        self._function = function
        self._seconds = seconds

    def _repeat(self) -> None:
        while not self._stopping.wait(self._seconds):
            self._function()


def await_exit(thread: threading.Thread) -> None:
    """Wait for a thread to exit completely after its function has returned."""
    # Poll `is_alive`, because `Thread.join` calls `current_thread`, which a node's thread must not (rule 3).
    deadline = clock() + _LAST_STEPS
    while thread.is_alive() and clock() < deadline:
        sleep(0.0001)


# -- pending call -----------------------------------------------------------------------------------------------------


class Call[Returned]:
    """A function that another thread will run, and its outcome. It is like a `concurrent.futures.Future` without a
    lock, so signal handlers can use it."""

    __slots__ = ("_begun", "_done", "_error", "_function", "_over", "_returned", "_withdrawn")

    def __init__(self, function: Callable[[], Returned], done: Callable[[], object] | None = None) -> None:
        """`done` is called in the thread that finishes the call. It must not block or raise."""
        self._function = function
        self._done = done
        self._over = Latch()
        self._begun = False
        self._withdrawn = False
        self._error: BaseException | None = None
        self._returned: Any = None

    def run(self) -> BaseException | None:
        """Run the function, unless the call was withdrawn. Returns the exception that it raised, or None."""
        # Set this first, then read `_withdrawn`. `withdraw` does the opposite, so at least one thread sees the other.
        self._begun = True
        if not self._withdrawn:
            try:
                self._returned = self._function()
            except Exception as error:  # noqa: BLE001 -- `result` raises it in the caller's thread
                self._error = error
            except BaseException as error:  # noqa: BLE001 -- such as SystemExit, which `run` returns to its caller
                self._error = StorageError(f"this node has stopped: {type(error).__name__}: {error}".removesuffix(": "))
                self._end()
                return error
            self._end()
        return self._error

    def _end(self) -> None:
        self._over.set()
        if self._done is not None:
            self._done()

    def refuse(self, error: ReplidictError) -> None:
        """Fail the call with an error, without running its function."""
        self._error = error
        self._end()

    def withdraw(self) -> bool:
        """Cancel the call. Returns False if it may already have started."""
        self._withdrawn = True
        return not self._begun

    def done(self) -> bool:
        """Whether the call has ended."""
        return self._over.is_set

    def wait(self, timeout: float) -> bool:
        """Wait until the call has ended, for `timeout` seconds at most. Returns whether it has."""
        return self._over.wait(timeout)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Return the exception that the function raised, or None. Raises `TimeoutError` after `timeout` seconds."""
        if not self._over.wait(timeout):
            raise TimeoutError
        return self._error

    def result(self, timeout: float | None = None) -> Returned:
        """Return the function's result, or raise its exception. Raises `TimeoutError` after `timeout` seconds."""
        error = self.exception(timeout)
        if error is None:
            return self._returned  # type: ignore[no-any-return]
        if isinstance(error, ReplidictError):
            raise_copy(error)
        raise error


class CallInThread[Returned](Call[Returned]):
    """Runs a call in a dedicated thread, because it may block for a long time."""

    def __init__(self, function: Callable[[], Returned], name: str, *, calls_program: bool = False) -> None:
        """`calls_program` is as for `OwnThread`."""
        super().__init__(function)
        self._thread = OwnThread(self.run, name, calls_program=calls_program)
        try:
            self._thread.start()
        except RuntimeError:
            reraise_if_from_signal()
            self.refuse(ReplidictError("this process can't start another thread"))

    def join(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the thread to end."""
        self._thread.join(timeout)


# -- thread pool ------------------------------------------------------------------------------------------------------
#
# A small pool of threads for work that may block. Threads are started on demand, and exit when idle.


IDLE = 5.0  # how long an idle thread waits for work before it exits, in seconds


class Background(Protocol):
    """Runs jobs one at a time. Implemented by `Workers` with one thread, and by the simulator."""

    def submit[Returned](self, function: Callable[..., Returned], /, *arguments: Any) -> Call[Returned]:
        """Queue a function call."""

    def put(self, key: Hashable, work: Callable[[], object]) -> bool:
        """Queue a job that must not raise, unless one with this key is waiting. Returns False if it is refused."""

    def close(self) -> None:
        """Stop starting new jobs."""

    def join(self, timeout: float | None = None) -> None:
        """Wait until the current job has finished, for at most `timeout` seconds."""


NO_THREAD = "this node can't start another thread: try again"
"""The error message for a request that `Workers.put` has refused."""


class Workers:
    """A limited number of threads for one kind of work. Any thread or signal handler may use it."""

    def __init__(self, name: str, threads: int, *, calls_program: bool = False) -> None:
        """`calls_program` is as for `OwnThread`."""
        self._name = name
        self._calls_program = calls_program
        self._free = list(range(threads))  # the unused thread numbers
        self._work: OrderedDict[Hashable, Callable[[], object]] = OrderedDict()
        self._wakeups: SimpleQueue[None] = SimpleQueue()  # one item for each queued job, to wake a thread
        self._threads: dict[int, OwnThread] = {}
        self._idle: set[int] = set()
        self._closed = False

    def submit[Returned](self, function: Callable[..., Returned], /, *arguments: Any) -> Call[Returned]:
        """Run a function in a thread."""
        call = Call(partial(function, *arguments))
        if not self.put(call, call.run):
            why = "this dict is closed" if self._closed else "this process can't start another thread"
            call.refuse(ReplidictError(why))
        return call

    def put(self, key: Hashable, work: Callable[[], object]) -> bool:
        """Run a function in a thread. The function must not raise. `key` identifies the job in a later call to
        `withdraw`. Returns False if the pool is closed or no thread can be started."""
        if self._closed:
            return False
        self._work[key] = work
        self._wakeups.put(None)
        if self._closed:  # it was closed meanwhile
            return not self.withdraw(key)
        if len(self._idle) < len(self._work):
            has_failed = not self._start_thread()
            if has_failed and not self._threads:  # no thread will ever run the job
                return not self.withdraw(key)
        return True

    def _start_thread(self) -> bool:
        """Start another thread unless the limit is reached. Returns False if the system can't start one."""
        try:
            number = self._free.pop()
        except IndexError:
            return True
        # A daemon thread, so that a blocked job can't keep the program from exiting.
        thread = OwnThread(lambda: self._run(number), self._name, calls_program=self._calls_program)
        self._threads[number] = thread
        try:
            thread.start()
        except BaseException as error:
            if not thread.begun:
                self._release_number(number)
            if isinstance(error, RuntimeError) and not from_signal(error):
                return False
            raise
        return True

    def _release_number(self, number: int) -> None:
        del self._threads[number]
        self._free.append(number)

    @property
    def is_unused(self) -> bool:
        """Whether there is neither a job nor a thread."""
        return not self._work and not self._threads

    def withdraw(self, key: Hashable) -> bool:
        """Withdraw the job with this key. Returns False if the job has already begun."""
        return self._work.pop(key, None) is not None

    def _run(self, number: int) -> None:
        try:
            while (work := self._next_job(number)) is not None:
                work()
                del work  # otherwise this variable would keep the job's objects alive until the next job
        finally:  # also if a job raises SystemExit
            self._release_number(number)
            if self._work and not self._closed:  # `put` may have queued a job while this thread was exiting
                self._start_thread()

    def _next_job(self, number: int) -> Callable[[], object] | None:
        """Wait for a job. Returns None if the thread should exit, because it is idle or the pool is closed."""
        while not self._closed:
            self._idle.add(number)
            try:
                self._wakeups.get(timeout=IDLE)
            except Empty:
                return None
            finally:
                self._idle.discard(number)
            try:
                return self._work.popitem(last=False)[1]
            except KeyError:
                pass  # the job of this wakeup was withdrawn, so wait for another
        return None

    def close(self) -> None:
        """Drop the queued jobs, and don't accept any more."""
        self._closed = True
        self._work.clear()
        for _ in range(len(self._threads)):
            self._wakeups.put(None)

    def join(self, timeout: float | None = None) -> None:
        """Wait until the jobs in progress have finished, for at most `timeout` seconds each."""
        for thread in list(self._threads.values()):
            thread.join(timeout)
