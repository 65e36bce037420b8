"""Stops a `sys.exit` in a job handler's subtask from ending the event loop.

asyncio passes a task's `SystemExit` to whoever runs the loop, so the worker can't catch it. Handlers also create tasks
implicitly, as in `gather`. Only a task factory can wrap all of those.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from inspect import iscoroutine
from typing import Any

from replidict.api.workers import EXIT_HINT

type IsContained = Callable[[BaseException], bool]

in_handler: ContextVar[IsContained | None] = ContextVar("replidict.in_handler", default=None)
"""In a handler and its tasks, the function that says whether an error only ends the attempt."""


@contextmanager
def containing_exits() -> Iterator[None]:
    """While the block runs, keep a `sys.exit` in a task that a job's handler creates from ending the event loop.

    This installs a task factory, which all such blocks in the loop share. It has no effect if the program has its own
    factory.
    """
    loop = asyncio.get_running_loop()
    # Some loops, such as that of `simulate`, don't support task factories.
    if type(loop).get_task_factory is asyncio.AbstractEventLoop.get_task_factory:
        yield
        return
    installed: object = loop.get_task_factory()
    factory = installed if isinstance(installed, _TaskFactory) else _TaskFactory()
    if installed is None:
        loop.set_task_factory(factory)
    factory.users += 1
    try:
        yield
    finally:
        factory.users -= 1
        if not factory.users and loop.get_task_factory() is factory:
            loop.set_task_factory(None)


class _TaskFactory:
    """Creates the loop's tasks. In those of a handler, `SystemExit` becomes a `RuntimeError`."""

    users = 0

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> asyncio.Task[Any]:
        is_contained = in_handler.get()  # None outside a handler, or else a test for the exits that become errors
        if is_contained is None or not iscoroutine(coroutine):
            return asyncio.Task(coroutine, loop=loop, **options)
        wrapper: Any = _without_exit(coroutine, is_contained)
        wrapper.__qualname__ = coroutine.__qualname__  # for the task's repr
        task = asyncio.Task(wrapper, loop=loop, **options)
        task.add_done_callback(lambda _: coroutine.close())  # the task may be cancelled before it awaits the coroutine
        return task


async def _without_exit(coroutine: Coroutine[Any, Any, Any], is_contained: IsContained) -> Any:
    try:
        return await coroutine
    except SystemExit as error:
        if not is_contained(error):
            raise
        raise RuntimeError(f"a task of the job has raised {error!r}{EXIT_HINT}") from error
