"""Keeps credentials out of error reports.

Sentry, loguru and Django's debug page record the variables of every frame in a traceback. loguru also records the
attributes that a frame's current line names.
"""

import re
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from traceback import walk_tb
from types import FrameType
from typing import Any

from replidict.text import without_contents

_IN_URL = re.compile(
    r"""
    (?<=://) ([^/?:@]*:) .* (?=@)  # a password, even one whose / or ? is not escaped
    | (?<=://) ((?:secret|token):) .+  # the same without its @
    | (?<=replidict://) [^/?]+ (?=@)  # a token without its name
    | (?<=[?&;/]) ((?:secret|token|password)=) [^&]+
    | (?<=[?&]) (archive=) [^&]* (?:@|%40|\?|%3F) [^&]*
    """,
    re.VERBOSE | re.IGNORECASE | re.DOTALL,
)
"""The credentials in a URL, which may be invalid. The groups have their names, which may be shown."""


def masked(text: str, url: str | None = None) -> str:
    """Return a text with ** for the credentials of a URL. By default, the text is that URL."""
    for match in _IN_URL.finditer(text if url is None else url):
        text = text.replace(match[0], "".join(match.groups("")) + "**")
    return text


class HiddenArguments(dict[str, Any]):
    """Arguments that include credentials, and that an object keeps for later. Their `repr` shows none of them."""

    __repr__ = without_contents
    __sentry_repr__ = without_contents


def hiding_credentials[**P, Returned](function: Callable[P, Returned]) -> Callable[P, Returned]:
    """Decorate a function that is given credentials. If it fails, the variables of its frames are removed from the
    traceback. The program's own frames keep theirs."""

    @wraps(function)
    def hiding(*arguments: P.args, **named: P.kwargs) -> Returned:
        earlier_error = sys.exception()
        try:
            return function(*arguments, **named)
        except BaseException as error:
            del arguments, named
            _clear_frames(error, {id(earlier_error)})
            _clear_generic_call(sys._getframe().f_back)
            raise

    return hiding


def _clear_frames(error: BaseException | None, skipped: set[int]) -> None:
    """Clear the frames of this package and of the standard library, in an error and in those that led to it."""
    if error is None or id(error) in skipped:
        return
    skipped.add(id(error))
    for frame, _ in walk_tb(error.__traceback__):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package == "replidict" or package in sys.stdlib_module_names:
            with suppress(RuntimeError):  # the frame is still running
                frame.clear()
    _clear_frames(error.__cause__, skipped)
    _clear_frames(error.__context__, skipped)


def _clear_generic_call(caller: FrameType | None) -> None:
    """Remove the keyword arguments, which may be credentials, from the caller's frame if that belongs to `typing`. It
    keeps a copy of them when it forwards a call such as `ReplicatedDict[str, int](...)`."""
    if caller is not None and caller.f_globals.get("__name__") == "typing":
        caller.f_locals.get("kwargs", {}).clear()
