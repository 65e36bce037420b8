"""Runs the coroutines of a workload on an asyncio event loop in simulated time."""

import asyncio
import random
from asyncio import AbstractEventLoop, Handle, Task, TimerHandle
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Any, NoReturn, cast, override

from replidict.aio.async_dict import AsyncDict
from replidict.aio.waiting import Driver, Inbox, TaskWaiter
from replidict.api.core import DictCore
from replidict.api.replicated_dict import ReplicatedDict
from replidict.calls.keyspace import Keyspace
from replidict.errors import ReplidictError
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import DEFAULT_CODEC, decode_key
from replidict.local_copy.calls import Prepared
from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.proposals import Write
from replidict.local_copy.waiting import Steps, Waiter
from replidict.node.raft_node import RaftNode
from replidict.options import Seconds
from replidict.runtime.threads import running_loop
from replidict.status import Status
from replidict.testing.simulator.loop import Trace, Violation
from replidict.testing.simulator.machine import Machine
from replidict.text import brief, noun_for

# -- program dict -----------------------------------------------------------------------------------------------------


TIMEOUT = 10.0
"""The default timeout of calls, in seconds. It is the same as for `ReplicatedDict`."""


def _not_simulated(*arguments: object, **named: object) -> NoReturn:
    raise RuntimeError("membership calls, backups and close() are not simulated, so a workload can't use them")


class _SimulatedRunner:
    """The `Runner` of a simulated node. It supports only what plain reads and coroutines need."""

    def __init__(self, node: RaftNode) -> None:
        self.copy = node
        self.address = node.engine.address

    def status(self) -> Status:
        """Return the status of the node."""
        return self.copy.status()

    path = property(_not_simulated)
    futures = property(_not_simulated)
    cluster = property(_not_simulated)
    backups = property(_not_simulated)
    stop_callbacks = property(_not_simulated)
    close = _not_simulated
    close_unreferenced = _not_simulated


def _refuse_to_wait(*arguments: object, **named: object) -> NoReturn:
    raise RuntimeError("only coroutines can wait in a simulation: await the methods of the workload's own dict")


def _is_in_workload() -> bool:
    return isinstance(running_loop(), ProgramLoop)


class _SimulatedCore(DictCore[Any, Any]):
    """Outside the workloads, every read is current: `simulate` calls `check` only after all nodes have applied the same
    entries."""

    may_use_threads = False

    @override
    def run[*Arguments, Returned](
        self, steps: Callable[[Waiter, *Arguments], Steps[Returned]], *arguments: *Arguments
    ) -> Returned:
        # `get_many` is the only read that comes here even if it needn't wait.
        if _is_in_workload() or cast(object, steps) != self.get_many:
            _refuse_to_wait()
        return super().run(steps, *arguments)

    @override
    def is_fresh(self, linearizable: bool, max_staleness: Seconds | None) -> bool:
        return super().is_fresh(linearizable, max_staleness) or not _is_in_workload()


class SimulatedDict(ReplicatedDict[Any, Any]):
    """A `ReplicatedDict` on a simulated node. It supports only plain reads; `ProgramDict` supports the other calls.

    A blocking call would never return, because simulated time does not advance while it waits.
    """

    def __init__(self, node: RaftNode) -> None:
        self._use(_SimulatedCore(_SimulatedRunner(node), DEFAULT_CODEC, node.engine.state.options, TIMEOUT))

    set = _refuse_to_wait
    submit = _refuse_to_wait
    transaction = _refuse_to_wait
    transact = _refuse_to_wait
    lease = _refuse_to_wait
    lock = _refuse_to_wait
    semaphore = _refuse_to_wait
    run_as_leader = _refuse_to_wait
    edit = _refuse_to_wait
    transform = _refuse_to_wait
    on_change = _refuse_to_wait
    watch = _refuse_to_wait
    barrier = _refuse_to_wait
    wait_ready = _refuse_to_wait
    members = _refuse_to_wait
    add_peer = _refuse_to_wait
    remove_peer = _refuse_to_wait
    transfer_leadership = _refuse_to_wait
    backup = _refuse_to_wait
    close = _refuse_to_wait

    @override
    def _catch_up(self, linearizable: bool, max_staleness: Seconds | None, timeout: Seconds | None) -> None:
        """Do nothing, because the copy is always recent enough: `ProgramDict` waits before it reads this dict, and
        `simulate` calls `check` only after all nodes have applied the same entries."""

    @override
    def _keyspace_to_read(self, linearizable: bool, max_staleness: Seconds | None, timeout: Seconds | None) -> Keyspace:
        """`ProgramDict` doesn't wait before `scan` and `ttl`. So refuse their options if the copy is not recent."""
        if linearizable or max_staleness is not None:
            super()._catch_up(linearizable, max_staleness, timeout)
        return super()._keyspace_to_read(linearizable, max_staleness, timeout)

    @override
    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {len(self)} {noun_for(len(self), 'key')} on {self._runner.address}>"


class _TracingWaiter(TaskWaiter):
    """Records each write of a program, and its result, in the trace."""

    def __init__(self, node: DictCopy, inbox: Inbox, note: Callable[[str, str], None]) -> None:
        super().__init__(node, inbox)
        self._note = note

    @override
    def write(self, prepared: Prepared, seconds: float, then: Sequence[Write] = ()) -> Steps[cmd.Result]:
        what = _describe_operation(prepared.operation)
        self._note("asks", what)
        try:
            result = yield from super().write(prepared, seconds, then)
        except ReplidictError as error:
            self._note("failed", f"{what}: {type(error).__name__}")
            raise
        self._note("done", what + (f": {result}" if isinstance(result, int | None) else ""))
        return result


class _TracingDriver(Driver):
    def __init__(self, core: DictCore[Any, Any], note: Callable[[str, str], None]) -> None:
        super().__init__(core)
        self._note = note

    @override
    def waiter(self) -> TaskWaiter:
        return _TracingWaiter(self.core.copy, self._inbox(), self._note)


def _describe_operation(operation: Any) -> str:
    """Return an operation's type and key as text."""
    while isinstance(operation, cmd.Expiring | cmd.Fenced):
        operation = operation.operation
    key = getattr(operation, "key", None)
    return type(operation).__name__ + (f" {brief(decode_key(key))}" if isinstance(key, bytes) else "")


class ProgramDict(AsyncDict[Any, Any]):
    """The dict that `simulate` passes to a workload."""

    def __init__(self, node: RaftNode, trace: Trace, name: str) -> None:
        super().__init__(SimulatedDict(node))
        self._driver = _TracingDriver(self._core, partial(trace.note, name))

    members = _not_simulated
    add_peer = _not_simulated
    remove_peer = _not_simulated
    transfer_leadership = _not_simulated
    backup = _not_simulated
    close = _not_simulated

    @override
    async def snapshot(
        self, *, linearizable: bool = False, max_staleness: Seconds | None = None, timeout: Seconds | None = None
    ) -> dict[Any, Any]:
        await self._catch_up(linearizable, max_staleness, timeout)
        return self.sync.snapshot()


# -- program loop -----------------------------------------------------------------------------------------------------
#
# Rules:
#
# 1. All callbacks that are ready run at the same simulated time. So a run does not depend on the number of loop
#    iterations that asyncio needs, which differs between releases of Python.
# 2. No callback runs while the machine is paused, or before the node's step has ended: it would see the step's effects
#    too early. When the process ends, its coroutines are closed. Callbacks that they then schedule are ignored.
# 3. The loop keeps a task only until it is done. So a failed task with no other references is freed at once, and
#    asyncio then reports its error to `call_exception_handler`.
# 4. If a program keeps a reference to a failed task, asyncio never reports the error. So the loop reports failed
#    assertions itself, unless another coroutine retrieves the exception before simulated time advances.


MOST_AT_ONCE = 100_000
"""How many callbacks a program may run before simulated time has to advance. A program that runs more is considered to
be in an endless loop."""


class ProgramLoop(AbstractEventLoop):
    """The event loop of one simulated process."""

    def __init__(self, machine: Machine, on_error: Callable[[BaseException], object]) -> None:
        """`on_error` is called with each error of a task or callback that the program doesn't handle."""
        self._machine = machine
        self._world = machine.cluster.loop
        self._on_error = on_error
        self._ready: deque[Handle] = deque()
        self._is_run_scheduled = False
        self._tasks: list[Task[Any]] = []
        self.over = False
        """Whether the process has ended."""

    def end(self) -> None:
        """End the process: drop all callbacks and close all coroutines."""
        self.over = True
        self._ready.clear()
        outer_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(None)  # makes a coroutine fail if it tries to wait in a `finally` block
        try:
            for task in self._tasks:
                if not task.done():
                    coroutine: Any = task.get_coro()
                    with suppress(BaseException):  # the process has ended, so nobody handles its errors
                        coroutine.close()  # runs its `finally` blocks now rather than at an unpredictable time
        finally:
            asyncio._set_running_loop(outer_loop)
        self._tasks.clear()

    def resume(self) -> None:
        """Continue after the machine was paused."""
        if self._ready:
            self._schedule_run()

    def _schedule_run(self) -> None:
        if not self._is_run_scheduled and not self.over:
            self._is_run_scheduled = True
            self._world.at(self._machine.step_end, self._run_ready)

    def _run_ready(self) -> None:
        """Run the callbacks that are ready, and those that they schedule, unless the machine is paused or still in a
        step."""
        self._is_run_scheduled = False
        if self._machine.paused:
            return
        if self._world.now < self._machine.step_end:
            self._schedule_run()
            return
        outer_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            for _ in range(MOST_AT_ONCE):
                if not self._ready:
                    return
                handle = self._ready.popleft()
                if not handle.cancelled():
                    handle._run()
            raise Violation(
                "progress",
                f"a program ran {MOST_AT_ONCE:,} callbacks without letting time pass: look for an endless loop",
            )
        finally:
            asyncio._set_running_loop(outer_loop)

    def _due(self, handle: Handle) -> None:
        if not handle.cancelled() and not self.over:
            self._ready.append(handle)
            self._schedule_run()

    # -- the interface of asyncio -------------------------------------------------------------------------------------

    @override
    def time(self) -> float:
        return self._world.now

    @override
    def call_soon(  # type: ignore[override]  # typeshed ties the types of `args` to `callback`
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Handle:
        handle = Handle(callback, args, self, context)
        self._due(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    @override
    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    @override
    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> TimerHandle:
        handle = TimerHandle(when, callback, args, self, context)
        self._world.at(when, partial(self._due, handle))
        return handle

    def _timer_handle_cancelled(self, handle: TimerHandle) -> None:
        """Do nothing: `_due` ignores cancelled handles."""

    @override
    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    @override
    def create_task(self, coro: Any, *, name: object = None, context: Context | None = None, **more: Any) -> Task[Any]:
        task: Task[Any] = Task(coro, loop=self, name=None if name is None else str(name), context=context, **more)
        self._tasks.append(task)
        task.add_done_callback(self._finished)
        return task

    def _finished(self, task: Task[Any]) -> None:
        self._tasks.remove(task)  # so that a failed task is freed, which makes asyncio report its error
        if task._log_traceback:  # its exception has not been retrieved yet
            self._world.after(0.0, partial(self._report_assertion, task))

    def _report_assertion(self, task: Task[Any]) -> None:
        """Report a task's unretrieved exception if it is an `AssertionError` or a group that contains one. asyncio
        wouldn't, as long as the program refers to the task."""
        error = task._exception if task._log_traceback else None
        if error is not None and BaseExceptionGroup("", [error]).subgroup(AssertionError) is not None:
            self._on_error(error)

    @override
    def is_running(self) -> bool:
        return not self.over

    @override
    def is_closed(self) -> bool:
        return self.over

    @override
    def get_debug(self) -> bool:
        return False

    @override
    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if error is not None and not self.over:
            self._on_error(error)


# -- programs ---------------------------------------------------------------------------------------------------------


type Workload = Callable[[Any, int, random.Random], Coroutine[Any, Any, object]]


class Program:
    """Runs the workload on one machine."""

    def __init__(self, workload: Workload, machine: Machine, number: int, seed: int) -> None:
        self._workload = workload
        self._machine = machine
        self._number = number
        self._seed = seed
        self._world = machine.cluster
        self._loop: ProgramLoop | None = None
        self._task: asyncio.Task[object] | None = None
        self._runs = 0
        self._again = True
        self.name = f"program {number}"
        self.error: BaseException | None = None
        """The error that makes the simulation fail, or None."""
        machine.on_start.append(self._start)
        machine.on_end.append(self._end)
        machine.on_resume.append(self._resume)

    @property
    def async_dict(self) -> ProgramDict:
        """A new `ProgramDict` on the machine's current node."""
        node = self._machine.node
        assert node is not None
        return ProgramDict(node, self._world.trace, self.name)

    @property
    def done(self) -> bool:
        """Whether the workload has ended. It may start again if its process is restarted."""
        return self._task is not None and self._task.done()

    def run(self, coroutine: Coroutine[Any, Any, object]) -> asyncio.Task[object]:
        """Run another coroutine in this process. The process must be running."""
        assert self._loop is not None
        return self._loop.create_task(coroutine)

    def cancel(self) -> None:
        """Cancel the workload, and do not start it again."""
        self._again = False
        if self._task is not None and not self._task.done():
            self._task.cancel()
            self._resume()

    def _start(self) -> None:
        """Create the event loop of a process that has just started, and begin the workload."""
        node = self._machine.node
        assert node is not None
        node.locks.holder = f"{self.name} on {self._machine.address}"
        self._loop = ProgramLoop(self._machine, self._fail_if_unexpected)  # type: ignore[abstract]  # workloads need no more methods
        begin = partial(self._begin, self._loop)
        if node.is_readable:
            begin()
        else:  # don't start before the copy can be read, because the workload's plain reads can't wait for it
            node.call(lambda: None, done=lambda: self._world.loop.after(0.0, begin), reads=True)

    def _begin(self, loop: ProgramLoop) -> None:
        if loop.over or not self._again:
            return
        self._runs += 1
        self._world.trace.note(self.name, "begin", f"run {self._runs}")
        rng = random.Random(f"{self._seed} workload {self._number} {self._runs}")
        self._task = loop.create_task(self._workload(self.async_dict, self._number, rng))
        self._task.add_done_callback(self._ended)

    def _end(self) -> None:
        if self._loop is not None:
            self._loop.end()

    def _resume(self) -> None:
        if self._loop is not None:
            self._loop.resume()

    def _ended(self, task: asyncio.Task[object]) -> None:
        error = None if task.cancelled() else task.exception()
        self._world.trace.note(self.name, "end", "" if error is None else type(error).__name__)
        if error is not None and not self._fail_if_unexpected(error):  # restart, as a supervisor would
            assert self._loop is not None
            self._world.loop.after(RESTART_AFTER, partial(self._begin, self._loop))

    def _fail_if_unexpected(self, error: BaseException) -> bool:
        """Make the simulation fail, unless the error is a `ReplidictError`, a `TimeoutError` or a group of these.
        Returns True if the error fails the simulation."""
        if BaseExceptionGroup("", [error]).split((ReplidictError, TimeoutError))[1] is None:
            return False
        self.error = self.error or error
        return True


RESTART_AFTER = 0.5
"""The delay before a program is started again after a `ReplidictError` or a `TimeoutError`, in simulated seconds."""
