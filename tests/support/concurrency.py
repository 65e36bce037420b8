"""Runs a test's code in threads, in a forked child or in a new interpreter."""

import asyncio
import inspect
import os
import select
import signal
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context
from typing import Any


def in_threads(*targets: Callable[[], object]) -> None:
    """Run the targets in parallel, and raise the first exception of any of them."""
    with ThreadPoolExecutor(len(targets)) as pool:
        for running in [pool.submit(target) for target in targets]:
            running.result()


def write_concurrently(write: Callable[..., Any], *arguments: object) -> Any:
    """In the body of a transaction, make a write that counts as somebody else's. Await it if `write` is async."""
    if inspect.iscoroutinefunction(write):
        return asyncio.create_task(write(*arguments), context=Context())
    return Context().run(write, *arguments)


def write_for_body(write: Callable[..., Any], *arguments: object) -> Any:
    """In the body of a transaction, have a thread make a write on its behalf, as `asyncio.to_thread` would."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(copy_context().run, write, *arguments).result()


def raised_by(call: Callable[[], object]) -> type[BaseException] | None:
    """Return the type of the exception that the call raises, or None."""
    try:
        call()
    except Exception as error:  # noqa: BLE001 -- that type is the result
        return type(error)
    return None


def run_script(script: str, *arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run a script, which must end within a minute."""
    return subprocess.run(
        [sys.executable, *options.pop("flags", []), "-c", script, *arguments],
        capture_output=True, text=True, timeout=60, check=False, **options,
    )  # fmt: skip


def in_child(work: Callable[[], object]) -> str:
    """Call a function in a forked child, and return the `repr` of its result or its exception."""
    result, told = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            signal.alarm(20)  # kills the child if it hangs
            try:
                outcome = repr(work())
            except BaseException as error:  # noqa: BLE001 -- reported to the parent
                outcome = f"raised {error!r}"
            os.write(told, outcome.encode())
        finally:
            os._exit(0)
    os.close(told)
    with os.fdopen(result) as pipe:
        if not select.select([pipe], [], [], 60)[0]:  # the child hangs, and has not even set its alarm
            os.kill(pid, signal.SIGKILL)
        outcome = pipe.read()
    assert os.waitpid(pid, 0)[1] == 0
    return outcome
