"""How a caller waits for a write or a read: by blocking its thread, with a future, or in a generator."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator
from concurrent.futures import Future
from queue import Empty, SimpleQueue
from typing import Any, TypeAlias, TypeVar

import msgspec
from typing_extensions import override

from replidict.errors import NotCommitted, OutcomeUnknown, ReadTimeout, ReplidictError, raise_copy, waits_for_itself
from replidict.fork_hooks import process_id
from replidict.logging_thread import Logger, LogThrottle
from replidict.machine import commands as cmd
from replidict.machine.codec import encode_key
from replidict.node.local_node import LocalNode
from replidict.node.proposals import Write, result_of
from replidict.node.reads import Read
from replidict.threads import Latch, OwnThread, WaitLock, clock, in_node_thread

# -- blocking calls ---------------------------------------------------------------------------------------------------
#
# How a thread waits for a write or a read, and which error it gets if the wait times out.


def rounded(seconds: float) -> str:
    """Format a number of seconds for an error message."""
    return f"{float(f'{seconds:.3g}'):g}"


def is_current(node: LocalNode) -> bool:
    """Whether this node already knows, without asking others, that its copy includes every acknowledged write and no
    key that has expired."""
    if node.failure is not None:
        raise_copy(node.failure)
    if node.proposals.doubt is not node.proposals.settled:
        return False
    replicated = node.machine.coordination.clock
    if replicated.deadlines and replicated.none_before <= node.cluster_clock.now():
        return False
    engine = node.engine
    commit_index = engine.state.commit_index
    return engine.clock() < engine.read_index.lease_until and engine.state.last_applied >= commit_index


def is_recent(node: LocalNode, max_staleness: float) -> bool:
    """Whether the node's copy is known to include every write acknowledged at least `max_staleness` seconds ago."""
    return node.engine.clock() - node.engine.read_index.fresh_as_of <= max_staleness


def not_current(node: LocalNode, seconds: float) -> ReadTimeout:
    """Return the error for a read that was not confirmed by a majority in time."""
    if not seconds:  # for instance, because `transact` has spent its whole timeout on retries
        return ReadTimeout("no time was left to ask a majority whether this node is up to date: allow more time")
    return ReadTimeout(
        f"no majority of the cluster confirmed within {rounded(seconds)} s that this node is up to date: check "
        f"{node.needed}, or read this node's own copy"
    )


def submit_read(node: LocalNode, done: Callable[[], object], seconds: float, applied: bool = False) -> Read:
    """Submit a linearizable read whose caller waits for up to `seconds`. `applied` has the same meaning as for
    `Read`.

    If callers in this process have given up on writes that may still be applied, the read first waits for a write that
    changes nothing. The writes of a process are applied in order, so by then each abandoned write either has been
    applied or never will be.
    """
    read, proposals = Read(done, applied), node.proposals
    doubt = proposals.doubt
    if doubt is proposals.settled:
        node.reads.submit(read)
        return read

    def answered() -> None:
        if isinstance(nothing.error, NotCommitted):
            read.error = nothing.error
            done()
        else:
            proposals.settled = doubt
            node.reads.submit(read)

    nothing = Write(NOTHING.operation, NOTHING.size, answered)
    proposals.submit(nothing)
    proposals.expire(nothing, seconds)
    return read


def make_current(node: LocalNode, seconds: float, applied: bool = False) -> None:
    """Wait until the node's copy includes every write that was acknowledged before the call. Raises `ReadTimeout` if
    that takes longer than `seconds`. `applied` has the same meaning as for `Read`."""
    if is_current(node):
        return
    if in_node_thread():
        raise waits_for_itself(ReplidictError, "this read can't be confirmed to be up to date")
    done = WaitLock()
    done.acquire()
    read = submit_read(node, done.release, seconds, applied)
    try:
        if not node.wait(done, True, seconds):
            raise not_current(node, seconds)
    finally:  # also if a signal handler has raised an error, such as `KeyboardInterrupt`
        read.abandoned = True
    if read.error is not None:
        raise_copy(read.error)


def make_recent(node: LocalNode, max_staleness: float, seconds: float) -> None:
    """Wait until the node's copy includes every write that was acknowledged at least `max_staleness` seconds ago.
    Raises `ReadTimeout` if that takes longer than `seconds`."""
    if not is_recent(node, max_staleness):
        make_current(node, seconds)


def write(
    node: LocalNode, operation: cmd.Operation, size: int, seconds: float, before: cmd.Operation | None = None
) -> cmd.Result:
    """Submit an operation of about `size` bytes, wait for its result and return it. Raises `NotCommitted` or
    `OutcomeUnknown` if there is no result within `seconds`. For `before`, see `Write`."""
    if node.failure is not None:
        raise_copy(node.failure)
    if in_node_thread():
        raise waits_for_itself(NotCommitted, "this write was not sent and will not be applied")
    done = WaitLock()
    done.acquire()
    submitted = Write(operation, size, done.release, before)
    try:
        node.proposals.submit(submitted)
        answered = node.wait(done, True, seconds)
    except BaseException:  # raised by a signal handler, such as `KeyboardInterrupt`
        node.proposals.give_up(submitted)
        raise
    if not answered:
        error = given_up(node, submitted, seconds)
        if isinstance(error, NotCommitted) or not done.acquire(blocking=False):
            raise error
        # The answer arrived at the last moment, so return it after all.
    return result_of(submitted)


def given_up(node: LocalNode, submitted: Write, seconds: float) -> ReplidictError:
    """Give up on a write that was not answered within `seconds`, and return the error for its caller."""
    if node.proposals.give_up(submitted):
        if submitted.level > node.feature_level.current and node.engine.state.leader is not None:
            return NotCommitted(node.feature_level.why_not(submitted.level))
        return NotCommitted(
            f"no leader could be reached within {rounded(seconds)} s, so this write was not sent to anyone: it is not "
            f"applied and never will be. Check {node.needed}, and see in the log of this node whether others refuse it"
        )
    return OutcomeUnknown(
        f"this write was sent, but no majority confirmed it within {rounded(seconds)} s: it may or may not be "
        "applied. To find out, read from the same dict with linearizable=True, before you close it"
    )


# -- multi write calls ------------------------------------------------------------------------------------------------
#
# Calls that submit several writes, one after another.
#
# Each of these calls is written as a generator, so that `ReplicatedDict` and `AsyncDict` can share its code.
# The generator yields one write at a time, and then receives the result or the error of that write.


Returned = TypeVar("Returned")


class Prepared(msgspec.Struct, frozen=True, gc=False):
    """An operation, its approximate size in bytes, and an operation to apply right before it (see `Write`)."""

    operation: cmd.Operation
    size: int
    before: cmd.Operation | None = None


NO_REVISION = 0
"""No value ever has this revision, because revisions start at 1."""

NOTHING = Prepared(cmd.Remove(encode_key(None), NO_REVISION), 1)
"""A write that changes nothing."""

Steps: TypeAlias = Generator[tuple[Prepared, float], cmd.Result, Returned]
"""A generator that yields operations, each with its timeout in seconds, and receives their results."""


def run(node: LocalNode, steps: Steps[Returned]) -> Returned:
    """Run the generator, wait for each of its writes in this thread, and return what the generator returns."""
    try:
        prepared, seconds = next(steps)
        while True:
            try:
                result = write(node, prepared.operation, prepared.size, seconds, prepared.before)
            except ReplidictError as error:
                prepared, seconds = steps.throw(error)
            else:
                prepared, seconds = steps.send(result)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    finally:
        steps.close()  # lets the generator clean up if the call was interrupted


# -- futures ----------------------------------------------------------------------------------------------------------
#
# Writes that return a future, so that one thread can have many of them in flight.
#
# Rules:
#
# 1. Callbacks run one at a time, in a separate thread. A slow callback delays only other callbacks, never the node or a
#    thread that waits for a future.
# 2. Every future is resolved, even if the node stops or no answer arrives. All futures have the same timeout, so they
#    expire in the order in which they were submitted.


logger = Logger(__name__)


CALLBACKS_WITHIN = 10.0
"""How long `join` waits for callbacks to finish, in seconds. There must be a limit, because a callback may itself be
waiting for something that the caller of `close` holds, such as a lock."""


class _WriteFuture(Future[Any]):
    """The future of one write.

    `result` waits for the write itself. It needs neither the lock that every `Future` contains nor the thread that runs
    callbacks, so a signal handler or a callback can call it.
    """

    def __init__(self, futures: Futures, operation: cmd.Operation, size: int, seconds: float, d: object) -> None:
        super().__init__()
        self._futures, self._asked = futures, False
        self.set_running_or_notify_cancel()
        self.deadline = clock() + seconds
        self._seconds, self._process = seconds, process_id()
        self._dict = d  # keeps the dict open until the write is done
        self._answered = Latch()
        self.write: Write | None = Write(operation, size, self._on_answer)
        self._outcomes: dict[str, object] = {}
        self.told = False  # set right before the callbacks run

    def _on_answer(self) -> None:
        self._answered.set()
        self._futures.answered.put(self)

    @override
    def done(self) -> bool:
        return bool(self._outcomes)

    @override
    def running(self) -> bool:
        return not self.done()

    @override
    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        self._asked = True
        super().add_done_callback(fn)

    @override
    def exception(self, timeout: float | None = None) -> BaseException | None:
        outcome = self._wait(timeout)
        return outcome if isinstance(outcome, ReplidictError) else None

    @override
    def result(self, timeout: float | None = None) -> Any:
        outcome = self._wait(timeout)
        if isinstance(outcome, ReplidictError):
            raise_copy(outcome)
        return outcome

    def _wait(self, timeout: float | None) -> object:
        self._asked = True
        left = max(self.deadline - clock(), 0.0)
        if not self._outcomes and not self._answered.is_set:
            if self._process != process_id():
                return OutcomeUnknown("the process that this one was forked from made this write, and gets its result")
            if in_node_thread():
                raise waits_for_itself(ReplidictError, "this future is not done")
            if not self._answered.wait(left if timeout is None else min(left, timeout)) and clock() < self.deadline:
                raise TimeoutError
        return self.settle()

    def settle(self) -> object:
        """Return the write's result or error. If there is no answer yet, the first call gives up on the write, and
        later calls return the same error."""
        write = self.write
        if write is None:
            return self._outcomes["it"]
        if self._answered.is_set:
            try:
                outcome: object = result_of(write)
            except ReplidictError as error:
                outcome = error
        else:
            outcome = given_up(self._futures.node, write, self._seconds)
        outcome = self._outcomes.setdefault("it", outcome)
        write.done = lambda: None
        self.write = None  # this line and the next one break reference cycles
        self._dict = None
        return outcome

    def tell(self) -> None:
        """Resolve the future. This also runs its callbacks."""
        outcome = self.settle()
        if isinstance(outcome, ReplidictError):
            self.set_exception(outcome)
        else:
            self.set_result(outcome)

    def __del__(self) -> None:
        outcome = getattr(self, "_outcomes", {}).get("it")  # missing if `__init__` raised
        if isinstance(outcome, ReplidictError) and not self._asked:
            self._futures.unheard.append(outcome)
            self._futures.answered.put(None)


class Futures:
    """The futures of one node. The first future starts the thread that runs their callbacks. None of the methods holds
    a lock."""

    def __init__(self, node: LocalNode, thread_name: str) -> None:
        self.node = node
        self.answered: SimpleQueue[_WriteFuture | None] = SimpleQueue()
        """Futures whose writes have been answered. A None in the queue just wakes the thread."""
        self.unheard: deque[ReplidictError] = deque()
        """The errors of failed writes whose futures were dropped before anyone retrieved the result."""
        self._under_way: deque[_WriteFuture] = deque()
        self._log_throttle = LogThrottle(node.engine.address)
        self._idle = False  # whether the thread is waiting without a timeout
        self._over = False
        self._thread = OwnThread(self._run, thread_name)

    def submit(self, operation: cmd.Operation, size: int, seconds: float, d: object) -> Future[Any]:
        """Submit an operation of about `size` bytes, and return its future. `seconds` is the timeout, which must be the
        same in all calls (rule 2). The dict `d` stays open until the future is done.

        The future can't be cancelled. It gets the result, or the error that `write` would raise. This method itself
        raises `NotCommitted` if no thread can be started, or the node's `failure` if the node has stopped.
        """
        if self.node.failure is not None:
            raise_copy(self.node.failure)
        try:
            self._thread.start()
        except RecursionError:
            raise
        except RuntimeError as error:
            raise NotCommitted(f"this write was not sent: no thread can be started for futures: {error}") from error
        future = _WriteFuture(self, operation, size, seconds, d)
        assert future.write is not None
        self.node.proposals.submit(future.write)
        self._under_way.append(future)
        # Check `_idle` only after adding the future, because `_patience` sets it before it looks for futures.
        if self._idle:
            self.answered.put(None)  # wake the thread: there is a deadline now
        return future

    def await_answers(self) -> None:
        """Wait until all submitted writes are answered or have timed out. Called when the dict is being closed."""
        failures = [future.exception() for future in self._under_way.copy() if not future.told]
        failures = [failure for failure in failures if failure is not None]
        if failures:
            logger.warning(
                "%s: %d submitted writes had failed when this dict was closed, the first with %r",
                *(self.node.engine.address, len(failures), failures[0]),
            )

    def finish(self) -> None:
        """Let the thread exit once all futures are resolved. Called when the node has stopped."""
        self._over = True
        self.answered.put(None)

    def join(self) -> None:
        """Wait up to `CALLBACKS_WITHIN` seconds for the thread to exit. Call `finish` first."""
        if not self._thread.join(CALLBACKS_WITHIN):
            logger.warning("%s: a callback of a future is not done yet", self.node.engine.address)

    def _log_unchecked_errors(self) -> None:
        while self.unheard:
            text = f"a submitted write has failed, and nobody asked for its result: {self.unheard.popleft()}"
            self._log_throttle.log("submitted writes", clock(), text)
        self._log_throttle.tick(clock())

    def _run(self) -> None:
        while True:
            self._log_unchecked_errors()
            try:
                future = self.answered.get(timeout=self._patience())
            except Empty:
                self._expire()
                continue
            if future is not None:
                self._resolve(future)
            elif self._over and self.answered.empty():
                break
            del future  # otherwise its result would stay in memory until the next future is done
        self._log_unchecked_errors()

    def _patience(self) -> float | None:
        """Return how long to wait for the next answer, or None if no write is in flight."""
        self._idle = True
        under_way = self._under_way
        while under_way and under_way[0].told:
            under_way.popleft()
        if not under_way:
            return None
        self._idle = False
        return max(under_way[0].deadline - clock(), 0.0)

    def _expire(self) -> None:
        """Resolve the futures whose timeout has expired."""
        now = clock()
        while self._under_way and self._under_way[0].deadline <= now:
            self._resolve(self._under_way.popleft())

    def _resolve(self, future: _WriteFuture) -> None:
        """Resolve a future. If one of its callbacks raises, the error is logged."""
        if future.told:
            return
        future.told = True
        try:
            future.tell()
        except BaseException:
            logger.exception("%s: a callback of a future failed", self.node.engine.address)
