"""Helpers for coroutines: `in_thread` runs a blocking function, and `Taking` is a call that works with both `await` and
`async with`."""

import asyncio
import sys
import threading
import warnings
from asyncio import CancelledError
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext, suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, Self, override

from replidict.runtime.cancellation import Cancellation
from replidict.runtime.threads import OWN_THREADS


async def in_thread[Returned](
    function: Callable[[], Returned], *, cancellable: bool = False, only_reads: bool = False
) -> Returned:
    """Run a blocking function in a dedicated thread, and return its result.

    A cancelled call waits until the thread has finished, unless `only_reads` is set. With `cancellable`, it also asks
    the function to stop early (see `runtime.cancellation`).
    """
    outcome: Future[Returned] = Future()
    outcome.set_running_or_notify_cancel()  # so that the thread can set it even if `loop_future` is cancelled
    cancellation = Cancellation()

    def run() -> None:
        try:
            outcome.set_result(cancellation.run(function))
        except BaseException as error:  # noqa: BLE001 -- the caller of `in_thread` handles it
            outcome.set_exception(error)

    # Don't use an `OwnThread` here: `function` may be `ReplicatedDict.close`, which doesn't wait for anything when an
    # `OwnThread` calls it.
    threading.Thread(target=run, name=f"{OWN_THREADS}aio", daemon=True).start()
    loop_future: asyncio.Future[Returned] = asyncio.wrap_future(outcome)
    if only_reads:
        return await loop_future
    try:
        await ended(loop_future, on_cancel=cancellation.request if cancellable else None)
    except CancelledError:
        loop_future.exception()  # otherwise asyncio logs that the exception was never retrieved
        raise
    return loop_future.result()


async def ended(
    future: asyncio.Future[Any], seconds: float | None = None, *, on_cancel: Callable[[], object] | None = None
) -> None:
    """Wait until a future is done, for at most `seconds`. Cancelling the caller does not end the wait, but
    calls `on_cancel`.

    If the caller was cancelled, `CancelledError` is raised after the wait, so that the work does not outlive its
    caller.
    """
    clock = asyncio.get_running_loop().time
    deadline = None if seconds is None else clock() + seconds
    cancellation: CancelledError | None = None
    while not future.done():
        seconds_left = None if deadline is None else deadline - clock()
        if seconds_left is not None and seconds_left <= 0:
            break
        shield = nullcontext() if cancellation is None else _shielded()
        try:
            with shield:
                await asyncio.wait([future], timeout=seconds_left)
        except CancelledError as error:
            cancellation = error
            if on_cancel is not None:
                on_cancel()
    if future.cancelled():
        with suppress(CancelledError):
            future.result()  # makes a task drop its error, whose traceback is a reference cycle with the task's owner
    if cancellation is not None:
        raise cancellation


def must_end(task: asyncio.Task[Any], error: BaseException) -> bool:
    """Whether an error from the program's coroutine must end the task that awaits it. A `CancelledError` does so only
    if that task itself is being cancelled. Otherwise the coroutine has merely awaited something that was cancelled."""
    return isinstance(error, GeneratorExit) or (isinstance(error, CancelledError) and task.cancelling() > 0)


def _shielded() -> AbstractContextManager[object]:
    """Return a context that shields the task from anyio's cancellation. Otherwise, anyio would cancel the task in every
    iteration of the event loop, causing a busy loop."""
    anyio: Any = sys.modules.get("anyio")
    return nullcontext() if anyio is None else anyio.CancelScope(shield=True)


class AsyncClosing:
    """An asynchronous context manager that awaits `close` at the end of the block."""

    close: Callable[..., Coroutine[Any, Any, None]]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


class Taking[Taken: AbstractAsyncContextManager[Any]](Coroutine[Any, Any, Taken]):
    """A request for a lease, a job or the like. Both `await` and `async with` send the request and return its result.
    At the end of the block, `async with` also revokes the lease or finishes the job. The request is a coroutine, so
    `asyncio.create_task` accepts it, too."""

    def __init__(self, method: str, take: Callable[[], Coroutine[Any, Any, Taken]]) -> None:
        self._method = method
        self._take = take
        self._is_used = False

    def __del__(self) -> None:
        if not self._is_used:
            text = f"{self._method}() was never awaited, so it did nothing: write `await` or `async with` before it"
            warnings.warn(text, RuntimeWarning, stacklevel=2)

    @cached_property
    def _coroutine(self) -> Coroutine[Any, Any, Taken]:
        self._is_used = True
        return self._take()

    @override
    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    @override
    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    @override
    def close(self) -> None:
        self._coroutine.close()

    @override
    def __await__(self) -> Generator[Any, Any, Taken]:
        self._is_used = True
        return self._take().__await__()

    async def __aenter__(self) -> Taken:
        self._taken = await self
        return self._taken

    async def __aexit__(self, *exception: Any) -> None:
        await self._taken.__aexit__(*exception)

    if not TYPE_CHECKING:  # type checkers must still refuse a plain `with`

        def __enter__(self):
            self._is_used = True
            raise TypeError("this is the asyncio interface: write `async with` instead of `with`")

        def __exit__(self, *exception):
            """Python looks this up before it calls `__enter__`."""
