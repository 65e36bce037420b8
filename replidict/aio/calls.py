"""How coroutines submit requests to a node and wait for the results."""

from __future__ import annotations

import asyncio
import sys
import threading
from asyncio import AbstractEventLoop, CancelledError
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from typing import Any, Generic, TypeVar
from weakref import WeakKeyDictionary, ref

from replidict.api.internals import Internals, K, V
from replidict.api.locks import Held, check_given_back, send_release
from replidict.api.replicated_dict import ReplicatedDict
from replidict.errors import NotCommitted, ReplidictError, raise_copy
from replidict.logging_thread import Logger
from replidict.machine import commands as cmd
from replidict.node.attached_copy import AttachedCopy
from replidict.node.calls import Returned, Steps, given_up, is_current, is_recent, not_current, submit_read
from replidict.node.local_node import LocalNode, StepEnd
from replidict.node.proposals import Write, result_of
from replidict.threads import OWN_THREADS, clock

# -- loop wakeups -----------------------------------------------------------------------------------------------------
#
# Wakes the coroutines whose requests a node has answered. Each step of the node wakes an event loop only once, however
# many answers there are.
#
# Rules:
#
# 1. No extra thread is needed. When a request is answered, the node's thread puts the `Bell` of the waiting coroutine
#    into the `Inbox` of its event loop.
# 2. At the end of a step, one `call_soon_threadsafe` per event loop delivers all answers.
# 3. An event loop handles a limited number of answers per iteration, so that other tasks can run in between.
# 4. An inbox has only a weak reference to its event loop. Answers for a closed loop are dropped.
# 5. No locks are used, so `Bell.ring` may be called in signal handlers and finalizers.


logger = Logger(__name__)

AT_ONCE = 64
"""The maximum number of coroutines to wake in one iteration of the event loop."""


class Inbox:
    """Delivers answers from one node to one event loop."""

    def __init__(self, loop: AbstractEventLoop, step_end: StepEnd) -> None:
        self.loop = ref(loop)
        self._step_end = step_end
        self._rung: deque[Bell] = deque()
        self._scheduled = False  # whether `_empty` is scheduled or about to be

    def put(self, bell: Bell) -> None:
        """Queue a bell that has rung, and schedule `_empty` in the event loop. Thread-safe."""
        self._rung.append(bell)
        # Check `_scheduled` only after appending the bell. `_empty` resets `_scheduled` first and then looks for
        # more bells, so none is missed.
        if not self._scheduled:
            self._scheduled = True
            self._step_end.call(self._wake)

    def _wake(self) -> None:
        loop = self.loop()
        try:
            if loop is not None:
                loop.call_soon_threadsafe(self._empty)
        except RuntimeError:  # the event loop is closed
            while self._rung:
                self._rung.popleft().forget()
            self._scheduled = False
        except Exception:  # an error in a custom event loop must not stop the node
            logger.exception("an event loop can't be woken")

    def _empty(self) -> None:
        """Wake the coroutines whose bells have rung. Runs in the event loop."""
        for _ in range(AT_ONCE):
            if not self._rung:
                break
            self._rung.popleft().hear()
        if not self._rung:
            self._scheduled = False
            if not self._rung:
                return
            self._scheduled = True  # `put` has added a bell in the meantime
        asyncio.get_running_loop().call_soon(self._empty)


class Bell:
    """Lets a coroutine wait until another thread calls `ring`. Reusable."""

    __slots__ = ("_inbox", "_waiting", "rung")

    def __init__(self, inbox: Inbox) -> None:
        self._inbox = inbox
        self._waiting: asyncio.Future[None] | None = None
        self.rung = False
        """Whether `ring` has been called since the last wait."""

    def ring(self) -> None:
        """Wake the waiting coroutine. Thread-safe; neither blocks nor raises."""
        self.rung = True
        self._inbox.put(self)

    def hear(self) -> None:
        """Wake the waiting coroutine, unless it has already consumed the notification. Runs in the event loop."""
        if self.rung and self._waiting is not None:
            _wake(self._waiting)

    def forget(self) -> None:
        """Drop the reference to the waiting coroutine, because its event loop is closed.

        The coroutine will never run again. Its requests are withdrawn when it is garbage-collected, so this reference
        must not keep it alive.
        """
        self._waiting = None

    async def wait(self, seconds: float | None = None) -> bool:
        """Wait until `ring` is called, for at most `seconds`. Returns False after a timeout. Only one task at a time
        may wait."""
        if self._waiting is not None and not self._waiting.done():
            raise RuntimeError("another task waits for this: one at a time may use it")
        if not self.rung:
            loop = asyncio.get_running_loop()
            if self._inbox.loop() is not loop:
                raise RuntimeError("this belongs to another event loop: use it where it was made")
            self._waiting = waiting = loop.create_future()
            timer = None if seconds is None else loop.call_later(seconds, _wake, waiting)
            try:
                await waiting
            finally:
                if self._waiting is waiting:  # otherwise this call was cancelled, and a newer call is waiting
                    self._waiting = None
                if timer is not None:
                    timer.cancel()
        if self.rung:
            self.rung = False  # Reset before the caller checks for results, so that no wakeup is lost.
            return True
        return False


def _wake(waiting: asyncio.Future[None]) -> None:
    if not waiting.done():
        waiting.set_result(None)


# -- calls ------------------------------------------------------------------------------------------------------------
#
# `Calls` submits writes and linearizable reads, and waits for them. It is the asyncio counterpart of
# `node.calls`.
#
# Rules:
#
# 1. A cancelled call stops waiting at once and raises `CancelledError`. Rule 3 is the exception.
# 2. Cancelling a call does not cancel its write. The write stays pending until it is applied or times out.
# 3. A call that runs in a thread waits until that thread has finished, even if the call is cancelled.


class Calls:
    """Submits requests from coroutines to one dict's node. The coroutines may run in different event loops."""

    def __init__(self, d: Internals[Any, Any]) -> None:
        self.dict, self._host, self.timeout = d, d._host, d._timeout
        self._inboxes: WeakKeyDictionary[AbstractEventLoop, Inbox] = WeakKeyDictionary()

    @property
    def failure(self) -> ReplidictError | None:
        """The error that stopped the node, or None."""
        return self._host.bare_node.failure

    async def copied(self, seconds: float | None = None) -> LocalNode:
        """Return the node. In an attached process, first wait until its copy is loaded, without blocking the event
        loop. `seconds` is the timeout, which defaults to that of plain reads."""
        node = self._host.bare_node
        if isinstance(node, AttachedCopy):
            return await self.shown(node.patience if seconds is None else seconds)
        return self._host.node

    async def shown(self, seconds: float) -> LocalNode:
        """Wait until the node's copy can be read, and return the node."""
        node = self._host.bare_node
        if not node.copied:
            bell = self.bell()
            node.call(lambda: None, bell.ring, reads=True)
            if not await bell.wait(seconds):
                raise node.copy_timeout(seconds)
        return self._host.node

    def bell(self) -> Bell:
        """Return a new `Bell` for the running event loop."""
        loop = asyncio.get_running_loop()
        inbox = self._inboxes.get(loop)
        if inbox is None:
            inbox = self._inboxes.setdefault(loop, Inbox(loop, self._host.bare_node.step_end))
        return Bell(inbox)

    async def make(self, steps: Steps[Returned]) -> Returned:
        """Run a generator that yields writes (see `node.calls`), and return its result."""
        try:
            prepared, seconds = next(steps)
            while True:
                try:
                    result = await self.write(prepared.operation, prepared.size, seconds, prepared.before)
                except ReplidictError as error:
                    prepared, seconds = steps.throw(error)
                else:
                    prepared, seconds = steps.send(result)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        finally:
            steps.close()  # lets the generator clean up if the call was cancelled

    async def write(
        self, operation: cmd.Operation, size: int, seconds: float, before: cmd.Operation | None = None
    ) -> cmd.Result:
        """Submit an operation of about `size` bytes and return its result."""
        node = self._host.bare_node
        if node.failure is not None:
            raise_copy(node.failure)
        bell = self.bell()
        write = Write(operation, size, bell.ring, before)
        node.proposals.submit(write)
        try:
            answered = await bell.wait(seconds)
        except BaseException:
            node.proposals.detach(write, seconds)  # rule 2
            raise
        if not answered:
            error = given_up(node, write, seconds)
            if isinstance(error, NotCommitted) or not bell.rung:
                raise error
            # otherwise the answer has just arrived
        return result_of(write)

    async def make_current(self, seconds: float, applied: bool = False) -> None:
        """Wait until this node's copy includes every write that was acknowledged before the call. Raises `ReadTimeout`
        if that takes longer than `seconds`. `applied` has the same meaning as for `Read`."""
        node = await self.copied(seconds)
        if is_current(node):
            return
        bell = self.bell()
        read = submit_read(node, bell.ring, seconds, applied)
        try:
            if not await bell.wait(seconds):
                raise not_current(node, seconds)
        except BaseException:
            read.abandoned = True
            raise
        if read.error is not None:
            raise_copy(read.error)

    async def make_recent(self, max_staleness: float, seconds: float) -> None:
        """Wait until this node's copy includes every write that was acknowledged at least `max_staleness` seconds ago.
        Raises `ReadTimeout` if that takes longer than `seconds`."""
        if not is_recent(await self.copied(seconds), max_staleness):
            await self.make_current(seconds)

    async def give_back(self, held: Held) -> None:
        """Release a lock. Raises `LockLost` if the lock had already been lost. Cancelling the call does not cancel the
        release."""
        bell = self.bell()
        write = send_release(held, bell.ring)
        if write is None:
            return
        if await bell.wait(self.timeout):
            check_given_back(held, write)
        else:
            held._node.locks.log_unreleased(held._request)


async def in_thread(function: Callable[[], Returned]) -> Returned:
    """Run a blocking function in a dedicated thread, and return its result (rule 3)."""
    outcome: Future[Returned] = Future()

    def run() -> None:
        try:
            outcome.set_result(function())
        except BaseException as error:  # noqa: BLE001 -- the caller of `in_thread` handles it
            outcome.set_exception(error)

    # Don't use an `OwnThread` here: `function` may be `ReplicatedDict.close`, which doesn't wait for anything when an
    # `OwnThread` calls it.
    threading.Thread(target=run, name=f"{OWN_THREADS}aio", daemon=True).start()
    over: asyncio.Future[Returned] = asyncio.wrap_future(outcome)
    try:
        await ended(over)
    except CancelledError:
        over.exception()  # otherwise asyncio logs that the exception was never retrieved
        raise
    return over.result()


async def ended(future: asyncio.Future[Any], seconds: float | None = None) -> None:
    """Wait until a future is done, for at most `seconds`. Cancelling the caller does not end the wait.

    If the caller was cancelled, `CancelledError` is raised after the wait, so that the work does not outlive its
    caller.
    """
    deadline = None if seconds is None else clock() + seconds
    cancelled: CancelledError | None = None
    while not future.done():
        left = None if deadline is None else deadline - clock()
        if left is not None and left <= 0:
            break
        try:
            with nullcontext() if cancelled is None else _shielded():
                await asyncio.wait([future], timeout=left)
        except CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled


def _shielded() -> AbstractContextManager[object]:
    """Return a context that shields the task from anyio's cancellation. Otherwise, anyio would cancel the task in every
    iteration of the event loop, causing a busy loop."""
    anyio: Any = sys.modules.get("anyio")
    return nullcontext() if anyio is None else anyio.CancelScope(shield=True)


# -- awaitables -------------------------------------------------------------------------------------------------------


Taken = TypeVar("Taken", bound=AbstractAsyncContextManager[Any])


class Taking(Generic[Taken]):
    """A request for a lease or a job. Both `await` and `async with` send the request and return the lease or job. At
    the end of the block, `async with` also revokes the lease or finishes the job."""

    def __init__(self, take: Callable[[], Coroutine[Any, Any, Taken]]) -> None:
        self._take = take

    def __await__(self) -> Generator[Any, Any, Taken]:
        return self._take().__await__()

    async def __aenter__(self) -> Taken:
        self._taken = await self
        return self._taken

    async def __aexit__(self, *exception: Any) -> None:
        await self._taken.__aexit__(*exception)


class AsyncInternals(Internals[K, V]):
    """The attributes that the methods of an `AsyncDict` share."""

    sync: ReplicatedDict[K, V]
    """The underlying `ReplicatedDict`, whose methods block the calling thread."""
    _calls: Calls
