"""Handles the errors of an adapter's calls: keeps keys out of their messages, and retries if a token is revoked.

Keys may be secrets, such as session ids, and frameworks write every error to their logs.
"""

import asyncio
import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any, Protocol, cast

from replidict import AccessDenied, DecodingError, EncodingError, NotCommitted, OutcomeUnknown
from replidict.api.for_adapters.settings import redacted
from replidict.contrib.entries import without_key
from replidict.contrib.opened import Opener, token_has_ended
from replidict.errors import MissingRight, TooLarge


class _Adapter(Protocol):
    _opener: Opener


def guarded[Method: Callable[..., Any]](method: Method) -> Method:
    """Decorate a method of an adapter, which may be a coroutine function, so that its errors show no keys.

    If the token is revoked or narrowed during the call, the method runs once more on a new connection. So it must not
    raise `AccessDenied` after a write that can't be repeated.
    """

    @wraps(method)
    def call(self: _Adapter, /, *args: Any, **named: Any) -> Any:
        d = self._opener.current
        try:
            try:
                return method(self, *args, **named)
            except AccessDenied:
                if not token_has_ended(d):
                    raise
            return method(self, *args, **named)
        except Exception as error:
            _reword(error, self._opener)
            raise

    @wraps(method)
    async def acall(self: _Adapter, /, *args: Any, **named: Any) -> Any:
        d = self._opener.current
        try:
            try:
                return await method(self, *args, **named)
            except AccessDenied:
                if not await asyncio.to_thread(token_has_ended, d):
                    raise
            await asyncio.to_thread(self._opener)
            return await method(self, *args, **named)
        except Exception as error:
            _reword(error, self._opener)
            raise

    return cast("Method", acall if inspect.iscoroutinefunction(method) else call)


def _reword(error: Exception, opener: Opener) -> None:
    """Shorten the keys in an error and its causes. If the token lacks a right, name the prefixes that it needs."""
    each: BaseException | None = error
    while each is not None:
        if isinstance(each, NotCommitted | OutcomeUnknown | TypeError | OverflowError):
            each.args = (redacted(str(each)),)
        each = each.__cause__
    if isinstance(error, MissingRight):
        error.args = (f"{error}: this adapter needs write access to {' and '.join(opener.needed_prefixes())}",)


class ErrorsWithoutKeys:
    """A context manager that re-raises each `EncodingError` with a message that doesn't name the key.

    Args:
        pickle: The setting that enables pickling, as the user would write it. The error message suggests this setting
            if it could help. An empty string disables the hint.
    """

    def __init__(self, pickle: str = "") -> None:
        self._pickle = pickle

    def __enter__(self) -> None: ...

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, DecodingError):
            raise DecodingError(f"a value can't be decoded on this machine: {error.__cause__}") from None
        if isinstance(error, EncodingError):
            text = without_key(error)
            if self._pickle and not isinstance(error, TooLarge):  # a pickle would not be smaller
                text += f". Or allow pickles: {self._pickle}"
            raise type(error)(text) from None
