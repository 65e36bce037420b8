"""Recognizes the exceptions of signal handlers.

A signal handler may raise an exception in the middle of any call, as Celery's soft time limit does. It may have any
class, so only its traceback distinguishes it from the error of a codec or a socket. Code in a caller's thread uses
these functions before it drops or wraps an exception.
"""

import signal
import sys
from contextlib import suppress
from inspect import CO_VARARGS
from itertools import pairwise
from traceback import walk_tb
from types import FrameType
from typing import Any, override


def from_signal(error: BaseException | None) -> BaseException | None:
    """Return the exception that a signal handler has raised, if that is `error` or one of its causes."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        frames = [frame for frame, _ in walk_tb(error.__traceback__)]
        if any(is_handler(frame, caller) for caller, frame in pairwise(frames)):
            return error
        error = error.__cause__
    return None


def is_handler(frame: FrameType, caller: FrameType) -> bool:
    """Whether `frame` belongs to a signal handler that has interrupted `caller`.

    The handler may no longer be installed, so it is recognized by its arguments: a number, followed by `caller`.
    """
    arguments = arguments_of(frame)
    if arguments is None:
        installed_handlers = map(signal.getsignal, signal.valid_signals())
        return any(getattr(handler, "__code__", None) is frame.f_code for handler in installed_handlers)
    return any(second is caller and isinstance(first, int) for first, second in pairwise(arguments))


def arguments_of(frame: FrameType) -> list[Any] | None:
    """Return the positional arguments of a frame, or None if it has deleted those that it doesn't use."""
    code = frame.f_code
    has_varargs = bool(code.co_flags & CO_VARARGS)
    argument_count = code.co_argcount + 1 if has_varargs else code.co_argcount
    variables = frame.f_locals if argument_count else {}
    names = code.co_varnames[:argument_count]
    if any(name not in variables for name in names):
        return None
    arguments = [variables[name] for name in names]
    if has_varargs and type(arguments[-1]) is tuple:
        varargs = arguments.pop()
        arguments.extend(varargs)
    return arguments


def reraise_if_from_signal() -> None:
    """If the exception that is being handled comes from a signal handler, raise what the handler has raised."""
    if (error := from_signal(sys.exception())) is not None:
        try:
            raise error
        finally:
            del error  # a reference cycle would keep the interrupted frames alive, and their files open


class ignoring(suppress):
    """Like `contextlib.suppress`, but never suppresses an exception that a signal handler has raised."""

    @override
    def __exit__(self, kind: Any, error: Any, trace: Any) -> bool:
        if not super().__exit__(kind, error, trace):
            return False
        reraise_if_from_signal()
        return True
