"""Helpers for tests of coroutines."""

import asyncio
import inspect
import time
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any

import pytest

from replidict.aio import AsyncDict
from tests.support.internals import copy_of

Async = AsyncDict[Any, Any]


def in_a_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Let a coroutine function be called like a plain one: it runs in a new event loop, in debug mode."""
    return wraps(test)(lambda *arguments, **named: asyncio.run(test(*arguments, **named), debug=True))


async def done(value: Any) -> Any:
    """Finish a call of either interface."""
    return await value if inspect.isawaitable(value) else value


async def inside(manager: Any, body: Any = lambda entered: None) -> Any:
    """Call `body` in the block of a context manager of either interface."""
    if hasattr(manager, "__aenter__"):
        async with manager as entered:
            return await done(body(entered))
    with manager as entered:
        return await done(body(entered))


async def until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        await asyncio.sleep(0.001)


def never_blocks_a_loop(d: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail the test if a thread that runs an event loop waits for this dict's node."""
    copy = copy_of(d)
    wait = copy.wait
    await_copy = copy.await_copy

    def check() -> None:
        if asyncio._get_running_loop() is not None:
            pytest.fail("the event loop is blocked")

    monkeypatch.setattr(copy, "wait", lambda *arguments: check() or wait(*arguments))
    monkeypatch.setattr(
        copy, "await_copy", lambda *seconds: (None if copy.is_readable else check()) or await_copy(*seconds)
    )
