"""`Lifetime`: an object that exists for as long as a thread or an asyncio task runs."""

import sys
import threading
from typing import Any
from weakref import WeakKeyDictionary
lazy from asyncio import Task

from replidict.runtime.threads import running_loop


class Lifetime:
    """Is freed when its thread or task ends, so refer to it only weakly."""


_of_threads = threading.local()
_of_tasks: WeakKeyDictionary[Task[Any], Lifetime] = WeakKeyDictionary()


def running_task() -> Task[Any] | None:
    """Return the task that is calling, or None. This doesn't import asyncio."""
    task: Task[Any] | None = None if running_loop() is None else sys.modules["asyncio"].current_task()
    return task


def caller_lifetime() -> Lifetime:
    """Return the lifetime of the calling task or, outside a task, of the calling thread."""
    task = running_task()
    if task is None:
        lifetime: Lifetime = vars(_of_threads).setdefault("lifetime", Lifetime())
        return lifetime
    return lifetime_of(task)


def lifetime_of(task: Task[Any]) -> Lifetime:
    """Return the lifetime of a task. Only the thread of its event loop may call this."""
    if task not in _of_tasks:
        _of_tasks[task] = Lifetime()
        task.add_done_callback(_of_tasks.pop)
    return _of_tasks[task]
