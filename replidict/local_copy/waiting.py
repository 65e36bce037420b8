"""How callers wait for a node. Each wait is written once, as a generator that threads and coroutines both run.

Rules:

1. A generator gets a `Waiter`, and passes the waiter's `wake` to the node as a callback. To wait, the generator yields
   a timeout in seconds, or None for no limit. It then receives True if `wake` was called in time, and otherwise False.
2. A wake-up may be left over from an earlier wait. So a generator checks its own condition whenever it is woken.
3. If a caller is interrupted or cancelled, its generator is closed, and withdraws its requests. Writes are special:
   Ctrl-C drops a write that has not been sent yet, but cancelling a task leaves the write pending.
4. A node's thread never waits, because it might wait for itself.
5. After Ctrl-C or a cancellation, a call that only cleans up stops waiting once there is no leader. Its request stays
   queued.

`ThreadWaiter` runs a generator in a thread, and `aio.waiting.TaskWaiter` runs it in a coroutine.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator
from contextlib import closing
from contextvars import ContextVar
from math import inf
from typing import TypeAlias, TypeVar, TypeVarTuple

from typing_extensions import override

from replidict.errors import NotCommitted, ReadTimeout, ReplidictError, raise_copy, reraise_signal, waits_for_itself
from replidict.fsm import commands as cmd
from replidict.fsm.values.equality import canonical_keys
from replidict.local_copy.calls import (
    Prepared,
    given_up,
    is_current,
    not_answered,
    not_current,
    still_expiring,
    submit_read,
)
from replidict.local_copy.dict_copy import FALLBACK_TIME, DictCopy
from replidict.local_copy.proposals import Write
from replidict.local_copy.reads import QueryRead, Read
from replidict.messages.effects import Answer
from replidict.messages.queries import Find, Query
from replidict.runtime.cancellation import is_interrupted
from replidict.runtime.threads import WaitLock, in_node_thread

Returned = TypeVar("Returned")
Arguments = TypeVarTuple("Arguments")

Steps: TypeAlias = Generator[float | None, bool, Returned]
"""A generator that yields timeouts, and learns whether it was woken (rule 1)."""

ANSWER_TIME = 1.0
"""A node or a cluster that works may need this many seconds to answer a request."""

LEADER_POLL = 0.05
"""How often an interrupted caller checks whether there still is a leader, in seconds (rule 5)."""

on_write: ContextVar[Callable[[DictCopy, Prepared], object] | None] = ContextVar("replidict.on_write", default=None)
"""A function that is called before each write that this thread or task waits for. A transaction's body sets it, to
notice writes that bypass the transaction."""

acting_for: ContextVar[str | None] = ContextVar("replidict.acting_for", default=None)
"""The id of an access token while this thread or task handles a request of its holder. The state machine applies the
writes of such a request only if the token allows them, and is still valid."""


def _as_token(prepared: Prepared, token_id: str) -> Prepared:
    def wrapped(operation: cmd.Operation) -> cmd.AsToken:
        assert not isinstance(operation, cmd.AsToken)
        return cmd.AsToken(token_id, operation)

    before = None if prepared.before is None else wrapped(prepared.before)
    return Prepared(wrapped(prepared.operation), prepared.size + len(token_id), before)


class Waiter(ABC):
    """One caller that waits for a node. The generator methods are the basic waits, which all others build on."""

    __slots__ = ("copy",)

    copy: DictCopy

    @abstractmethod
    def wake(self) -> None:
        """Wake the caller. Safe in any thread, signal handler or finalizer. Neither blocks nor raises."""

    @abstractmethod
    def _interrupted(self, write: Write, seconds: float) -> None:
        """Handle a write whose caller was interrupted or cancelled (rule 3). `seconds` is the write's timeout."""

    def write(self, prepared: Prepared, seconds: float) -> Steps[cmd.Result]:
        """Submit a write, and return its result. Raises `NotCommitted` or `OutcomeUnknown` if there is no result within
        `seconds`."""
        copy = self.copy
        if copy.failure is not None:
            raise_copy(copy.failure)
        if in_node_thread():
            raise waits_for_itself(NotCommitted, "this write was not sent and will not be applied")
        if (notice := on_write.get()) is not None:
            notice(copy, prepared)
        if (token_id := acting_for.get()) is not None:
            prepared = _as_token(prepared, token_id)
        write = Write(prepared.operation, prepared.size, self.wake, prepared.before, seconds)
        deadline = copy.clock() + seconds
        try:
            copy.proposals.submit(write)
            woken = yield seconds
            while woken and not write.answered:
                woken = yield max(deadline - copy.clock(), 0.0)
        except BaseException:
            self._interrupted(write, seconds)
            raise
        if not woken:
            error = given_up(copy, write, seconds)
            if isinstance(error, NotCommitted) or not write.answered:
                raise error
            # The answer arrived at the last moment, so return it after all.
        return copy.leases.result_of(write)

    def read_barrier(self, seconds: float, applied: bool = False) -> Steps[None]:
        """Wait until the node's copy can be read, and includes every write that was acknowledged before the call.
        Raises `ReadTimeout` if that takes longer than `seconds`. `applied` has the same meaning as for `Read`."""
        copy = self.copy
        deadline = copy.clock() + seconds
        if not is_current(copy):
            if in_node_thread():
                raise waits_for_itself(ReplidictError, "this read can't be confirmed to be up to date")
            read = Read(self.wake, applied)
            submit_read(copy, read, seconds)
            try:
                woken = yield seconds
                while woken and not read.answered:
                    woken = yield max(deadline - copy.clock(), 0.0)
                if not read.answered:
                    if read.cluster_ms:
                        raise still_expiring(seconds)
                    if copy.is_readable or copy.is_unconfirmed or not seconds:
                        raise not_current(copy, seconds)
                    raise copy.copy_timeout(seconds)
            finally:
                read.abandoned = True
            if read.error is not None:
                raise_copy(read.error)
        if not copy.is_readable:
            yield from self.until_readable(max(deadline - copy.clock(), 0.0))

    def ask(self, query: Query, seconds: float, linearizable: bool = False) -> Steps[Answer]:
        """Send a query to the node of a partial copy, and return the answer. A full copy needs no time for a plain
        read, so without any time, a node that seems to work still gets `ANSWER_TIME`."""
        if in_node_thread():
            raise waits_for_itself(ReplidictError, "this process doesn't copy what was to be read")
        if (reads := self.copy.unconfirmed_reads) is not None and isinstance(query, Find):
            for key in canonical_keys(query.keys):
                reads.note_key(key)
        read = QueryRead(self.wake, query, linearizable)
        if linearizable:
            submit_read(self.copy, read, seconds)
        else:
            self.copy.reads.submit(read)
            if not seconds and self.copy.reads.is_served:
                seconds = ANSWER_TIME
        return (yield from answer_of(self.copy, read, seconds))

    def until_readable(self, seconds: float) -> Steps[None]:
        """Wait until the node's copy can be read, for at most `seconds`. Raises the same errors as
        `DictCopy.await_copy`, with which plain reads block."""
        copy = self.copy
        if not copy.is_readable:
            if in_node_thread():
                copy.check_readable_in_node_thread()
                return
            shown = Pending(self)
            with copy.awaiting_copy(shown.finish):
                is_shown = yield from shown.wait(seconds)
                if not is_shown and seconds < inf and copy.request_fallback():
                    is_shown = yield from shown.wait(FALLBACK_TIME)
                if not is_shown:
                    raise copy.copy_timeout(seconds)
        if copy.failure is not None:
            raise_copy(copy.failure)

    def before_read(self, seconds: float, linearizable: bool) -> Steps[None]:
        """Like `until_readable`, but the copy never falls back for a linearizable read, which could not use it."""
        if linearizable and not self.copy.is_readable:
            return self.read_barrier(seconds)
        return self.until_readable(seconds)

    def until_loaded(self, seconds: float) -> Steps[None]:
        """Like `until_readable`, but wait only if the copy `is_loading`."""
        if self.copy.is_loading:
            yield from self.until_readable(seconds)

    def until_it_has_data(self, seconds: float) -> Steps[None]:
        """Wait until a new member has caught up with its cluster. Raises `ReadTimeout` after `seconds`."""
        try:
            yield from self.read_barrier(seconds)
        except ReadTimeout as error:
            raise ReadTimeout(
                f"this node is new, and has not received the cluster's data within {seconds:.3g} s, so its copy would "
                f"be empty or incomplete. If the dict is large, call wait_ready() with more time. Otherwise check "
                f"{self.copy.needed}"
            ) from error


def answer_of(copy: DictCopy, read: QueryRead, seconds: float) -> Steps[Answer]:
    """Wait for the answer to a query. Raises `ReadTimeout` if nothing of it arrives for `seconds`."""
    deadline = copy.clock() + seconds
    rows = 0
    try:
        while not read.answered:
            if (yield max(deadline - copy.clock(), 0.0)) or read.answered:
                continue
            if len(read.rows) == rows:
                raise (not_current if read.linearizable else not_answered)(copy, seconds)
            deadline = copy.clock() + seconds
            rows = len(read.rows)
    finally:
        read.abandoned = True
    return read.take()


def while_led(copy: DictCopy, steps: Steps[Returned]) -> Steps[Returned]:
    """Run a generator, but let each of its waits time out as soon as there is no leader (rule 5)."""
    with closing(steps):
        try:
            seconds = next(steps)
            while True:
                deadline = inf if seconds is None else copy.clock() + seconds
                woken = False
                while not woken and copy.has_leader and (left := deadline - copy.clock()) > 0:
                    woken = yield min(left, LEADER_POLL)
                seconds = steps.send(woken)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]


class Pending:
    """Something that a waiter expects to happen once. Pass `finish` to the node as a callback."""

    __slots__ = ("_finished", "_waiter")

    def __init__(self, waiter: Waiter) -> None:
        self._waiter = waiter
        self._finished = False

    def finish(self) -> None:
        """Wake the waiter."""
        self._finished = True
        self._waiter.wake()

    def wait(self, seconds: float) -> Steps[bool]:
        """Wait until `finish` is called, and return True. Returns False after `seconds`, which may be infinite."""
        clock = self._waiter.copy.clock
        deadline = clock() + seconds
        while (yield None if seconds == inf else seconds) and not self._finished:
            seconds = max(deadline - clock(), 0.0)
        return self._finished

    def wait_for_cleanup(self, seconds: float) -> Steps[bool]:
        """Like `wait`, for the release of a lock or the like (rule 5)."""
        steps = self.wait(seconds)
        return while_led(self._waiter.copy, steps) if is_interrupted() else steps


class ThreadWaiter(Waiter):
    """Waits by blocking the calling thread."""

    __slots__ = ("_ended", "_lock")

    def __init__(self, copy: DictCopy) -> None:
        self.copy = copy
        self._lock = WaitLock()
        self._ended = False
        self._lock.acquire()

    @override
    def wake(self) -> None:
        try:
            self._lock.release()
        except RuntimeError:
            reraise_signal()  # `wake` has already been called

    @override
    def _interrupted(self, write: Write, seconds: float) -> None:
        self.copy.proposals.give_up(write)

    def end(self) -> None:
        """Wake the thread, and make all its further waits time out at once. Thread-safe."""
        self._ended = True
        self.wake()

    def run(self, steps: Steps[Returned]) -> Returned:
        """Run a generator that was given this waiter, and return its result."""
        try:
            seconds = next(steps)
            while True:
                woken = not self._ended and self.copy.wait(self._lock, True, -1 if seconds is None else seconds)
                seconds = steps.send(woken)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        except BaseException:  # perhaps raised by a signal handler, such as `KeyboardInterrupt`
            steps.close()
            raise


def run(copy: DictCopy, steps: Callable[[Waiter, *Arguments], Steps[Returned]], *arguments: *Arguments) -> Returned:
    """Run the generator `steps(waiter, *arguments)` in this thread, and return its result."""
    waiter = ThreadWaiter(copy)
    return waiter.run(steps(waiter, *arguments))
