"""Helpers for tests of coroutines."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any

from replidict.aio import AsyncDict

Async = AsyncDict[Any, Any]


def in_a_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Let a coroutine function be called like a plain one: it runs in a new event loop, in debug mode."""
    return wraps(test)(lambda *arguments, **named: asyncio.run(test(*arguments, **named), debug=True))


async def until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        await asyncio.sleep(0.001)
