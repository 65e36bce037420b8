"""The event loop on which fsspec's asynchronous drivers, such as s3fs, run for archives.

fsspec's own loop looks up host names in a thread pool. Such a pool refuses work once the main thread has ended, so the
last upload of a program would fail. And the interpreter waits for its threads, so a lookup could hold up the exit.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache
from typing import Any, override

from replidict.runtime.fork_hooks import in_forked_child
from replidict.runtime.operating_system import block_sigpipe
from replidict.runtime.threads import OWN_THREADS, OwnThread


class _WithoutThreads(ThreadPoolExecutor):
    """Runs each function at once. An event loop accepts only subclasses of `ThreadPoolExecutor`."""

    @override
    def submit[Returned](self, fn: Callable[..., Returned], /, *args: Any, **kwargs: Any) -> Future[Returned]:
        future: Future[Returned] = Future()
        try:
            future.set_result(fn(*args, **kwargs))
        except Exception as error:  # noqa: BLE001 -- the future raises it
            future.set_exception(error)
        return future


@cache
def driver_loop() -> asyncio.AbstractEventLoop:
    """Return the loop, which runs in a daemon thread for as long as the process does."""
    loop = asyncio.new_event_loop()
    loop.set_default_executor(_WithoutThreads())
    loop.call_soon(block_sigpipe)
    OwnThread(loop.run_forever, f"{OWN_THREADS}fsspec").start()
    return loop


in_forked_child(driver_loop.cache_clear)
