"""The thread that runs a node, and how other threads wake it.

Rules:

1. Only this thread runs the node's steps, and everything that they call. Other threads queue writes and reads, and
   call `wake`.
2. An error that stops the node is logged once, reported to every waiting call, and raised by every later call.
3. `FilesLostError` does not stop the node, but makes it read-only.
"""

import time
from collections.abc import Callable
from contextlib import ExitStack, nullcontext, suppress
from math import inf
from typing import override

from replidict.errors import AccessDenied, ClosedError, RemovedError, ReplidictError, StorageError
from replidict.local_copy.dict_copy import DictCopy
from replidict.runtime.fork_hooks import pause_for_fork, using_sqlite
from replidict.runtime.gil import throttled_interval
from replidict.runtime.logging_thread import Logger
from replidict.runtime.long_work import on_long_work
from replidict.runtime.node_watchdog import Sample, sampler
from replidict.runtime.operating_system import PipeEnd, pipe
from replidict.runtime.poller import POLL_EVENT_TYPE, Poller
from replidict.runtime.threads import OWN_THREADS, OwnThread, clock, node_thread
from replidict.storage.lost_files import FilesLostError

logger = Logger(__name__)

LONGEST_PAUSE = 1.0
"""The longest time that the node's thread sleeps, in seconds."""

CHECK_EVERY = 1.0
"""How often the node checks that it still owns its directory, in seconds. Slow checks are throttled."""


class Waker:
    """A pipe through which any thread can wake the node's thread."""

    def __init__(self) -> None:
        self.sleeping = False
        """Whether the node's thread is in `poll`, or about to enter it. Only then must `wake` write to the pipe."""
        self.woken = False
        """Whether the last `poll` has found the pipe readable."""
        self._ends: tuple[PipeEnd, PipeEnd] | None = None  # the reading end and the writing end

    def listen(self, poller: Poller) -> None:
        """Open the pipe, and register it with the poller."""
        self._ends = pipe()
        poller.subscribe(self._ends[0].number, self._on_readable, POLL_EVENT_TYPE.READ)

    def _on_readable(self, descriptor: int, events: int) -> None:
        self.woken = True

    def drain(self) -> None:
        """Empty the pipe. Call this after the step for which the thread was woken, so that the system call delays no
        write."""
        self.woken = False
        if self._ends is not None:
            self._ends[0].read()

    def wake(self) -> None:
        """Wake the node's thread if it is waiting."""
        if self.sleeping:
            self.sleeping = False
            ends = self._ends
            try:
                if ends is not None:  # None while the pipe is not open
                    ends[1].write()  # the pipe's writing end
            except BlockingIOError:
                pass  # the pipe is full, so the thread wakes up anyway

    def close(self) -> None:
        """Release the pipe. It is closed as soon as no thread is writing to it. Idempotent."""
        self._ends = None

    def abandon(self) -> None:
        """Close the pipe in a forked child, where no other thread can write to it."""
        ends = self._ends
        self._ends = None
        for end in ends or ():
            end.close()


class CopyThread(OwnThread):
    """The thread that runs a node until `stop` is called or the node fails. Call `stop` before `join`."""

    def __init__(
        self,
        copy: DictCopy,
        waker: Waker,
        before_stop: Callable[[ReplidictError], None],
        release: Callable[[], None],
        check: Callable[[], None],
    ) -> None:
        """`check` is called periodically and may raise `StorageError`. `before_stop` gets the reason for the stop."""
        super().__init__(self._run_node, f"{OWN_THREADS}{copy.consensus.address}")
        self._copy = copy
        self._waker = waker
        self._before_stop = before_stop
        self._release = release
        self._check = check
        self.stopping = False
        self._abandoned = False
        self.turns = 0
        """How often the thread has gone round its loop. It does so at least once a second, unless it is stuck."""
        self.sample: Callable[[], Sample | None] = lambda: None
        """Lets the watchdog look at the thread."""

    @override
    def start(self) -> None:
        """Start the thread. If this fails or is interrupted, and the thread has not `begun`, call `end_unstarted`."""
        self._waker.listen(self._copy.consensus.poller)
        super().start()

    def end_unstarted(self) -> None:
        """Stop a node whose thread was never started."""
        self.stopping = True
        self._run_node()

    def stop(self) -> None:
        """Stop the node. Idempotent."""
        self.stopping = True
        self._waker.sleeping = True  # makes the next `wake` write to the pipe
        self._waker.wake()

    def abandon(self) -> None:
        """Disable the node in a forked child. This matters only with gevent, where the node's thread continues in the
        child."""
        self._abandoned = True

    def _run_node(self) -> None:
        """The thread's main function: run the node's steps until it is closed or fails, and then clean up."""
        self.sample = sampler()  # lets the watchdog inspect this thread
        on_long_work.set(self._copy.keep_alive)  # called now and then during long work in this thread
        fork_guard = using_sqlite(self._waker.wake) if self._copy.uses_sqlite else nullcontext()
        with node_thread(), fork_guard:
            try:
                failure = self._step_until_it_ends()
            except BaseException as error:  # noqa: BLE001 -- including SystemExit, or the thread would end unnoticed
                failure = _internal_error(error)
            while self._abandoned:  # never end this thread in a forked child, where `threading` doesn't know about it
                time.sleep(3600)
            self._waker.sleeping = False
            self._copy.gil.close()
            self._clean_up(failure)

    def _clean_up(self, failure: ReplidictError) -> None:
        """Call `before_stop`, stop the copy, and call `release`. Each happens even if an earlier one raises."""
        try:
            with ExitStack() as cleanup:
                cleanup.callback(self._copy.stop, failure)
                self._before_stop(failure)
        except BaseException:
            logger.exception(
                "%s: an error occurred while this dict was releasing its files and sockets",
                self._copy.consensus.address,
            )
        finally:
            self._release()

    def _step_until_it_ends(self) -> ReplidictError:
        """Run the node's steps until it is closed or fails. Returns the error that all calls raise from then on."""
        consensus = self._copy.consensus
        try:
            while not (self.stopping or self._abandoned):
                try:
                    self._step_until_stopped()
                except FilesLostError as error:
                    self._copy.become_read_only(str(error))
        except (StorageError, RemovedError, AccessDenied) as error:
            failure = self._root_cause(error)
            logger.error("%s: this dict has stopped: %s", consensus.address, failure)
            return failure
        except BaseException as error:
            if not self._abandoned:
                logger.exception("%s: this dict has stopped because of an internal error", consensus.address)
            return _internal_error(error)
        return ClosedError("this ReplicatedDict is closed: open another one")

    def _step_until_stopped(self) -> None:
        """The node's event loop: sleep until a message arrives, a caller wakes the thread or a timer is due, and then
        run a step. Between steps, let the `GilMonitor` do its work, and check the node's directory."""
        copy = self._copy
        waker = self._waker
        gil = copy.gil
        reads = copy.reads
        poll = copy.consensus.poller.poll
        next_directory_check = -inf
        while not self.stopping:
            self.turns += 1

            # 1. Sleep until the copy's next timer, or until the periodic work must be done.
            waker.sleeping = True  # before looking for work, so that work that is queued later wakes this thread
            pause_for_fork()  # waits if another thread is about to fork
            step_due = copy.idle_until()
            seconds_left = min(step_due, gil.restore_at, next_directory_check) - clock()
            poll(max(min(seconds_left, LONGEST_PAUSE), 0.0))  # also handles incoming messages
            if self._abandoned:  # this is a forked child, which must not run the parent's node
                break
            waker.sleeping = False

            # 2. Run a step, if a caller, a message or a timer needs one.
            if waker.woken or copy.is_due(step_due):
                if gil.is_busy:  # other threads hog the GIL, so report new calls before this step has to wait for it
                    self._note_calls()
                copy.step()
                if waker.woken:
                    waker.drain()  # only now, so that the system call delays no write
            elif reads.new or reads.confirmed:
                copy.step_reads()

            # 3. Do the periodic work.
            now = clock()
            if gil.is_busy or now >= gil.due:
                self._note_calls()  # first, so that calls from before the program got busy don't count
                gil.tick(now)
            if now >= next_directory_check:
                next_directory_check = self._check_directory()

    def _check_directory(self) -> float:
        """Check that the node still owns its directory, and return when to check again."""
        began = clock()
        self._check()
        return began + throttled_interval(CHECK_EVERY, clock() - began)

    def _note_calls(self) -> None:
        """Report to the `GilMonitor` if the program has made a write or a linearizable read since the last time."""
        if self._copy.has_new_calls():
            self._copy.gil.on_call(clock())

    def _root_cause(self, error: ReplidictError) -> ReplidictError:
        """Return the root cause of the node's failure. An apparent disk error may have been caused by another process
        that uses the same files."""
        try:
            for _ in range(2):  # if another process has taken over the lock file, only the second call raises an error
                with suppress(FilesLostError):  # its message says that the node keeps running
                    self._check()
        except StorageError as directory_error:
            directory_error.__cause__ = error
            return directory_error
        return error


def _internal_error(error: BaseException) -> StorageError:
    text = f"this dict has stopped because of an internal error: {type(error).__name__}: {error}"
    return StorageError(text.removesuffix(": "))  # the exception may have no message
