"""The output and exit statuses of the commands."""

from __future__ import annotations

import ast
import datetime as dt
import errno
import io
import json
import math
import os
import re
import sys
import unicodedata
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from decimal import Decimal
from typing import Any, TextIO
from uuid import UUID
from zoneinfo import ZoneInfo

import click
from typing_extensions import Buffer, override

from replidict.client import UnreachableError
from replidict.errors import (
    DiskFull,
    NotCommitted,
    OutcomeUnknown,
    ReadTimeout,
    RemovedError,
    ReplidictError,
    SecurityError,
    StorageError,
    brief,
)
from replidict.machine.codec import Json, literal, to_json

# -- exit status ------------------------------------------------------------------------------------------------------
#
# Scripts rely on these numbers, so their meaning never changes.
#
#     0    done
#     1    not done: there is no such key, a condition did not hold, or the request was refused or failed
#     2    the command line is wrong
#     3    definitely not done: no leader could be reached, or another change was in progress; try again
#     4    outcome unknown: the change may have taken effect, or may still do so; check before trying again
#     5    a file is damaged or in use, or the disk is full
#     6    no answer in time: the node can't be reached, or no majority confirmed a read
#     7    refused: the secret or the certificates don't match, or are missing
#     8    not done, and never will be: the node was removed, or its cluster was recovered without it; don't start the
#          node again
#     130  interrupted by Ctrl-C before any write was sent (once a write has been sent, the status is 4)


NOT_DONE = 1
UNKNOWN = 4
NO_ANSWER = 6
INTERRUPTED = 130

_STATUS: list[tuple[type[ReplidictError], int]] = [
    (RemovedError, 8),  # must come before its base class NotCommitted, whose status means "try again"
    (DiskFull, 5),
    (NotCommitted, 3),
    (OutcomeUnknown, UNKNOWN),
    (StorageError, 5),
    (ReadTimeout, NO_ANSWER),
    (UnreachableError, NO_ANSWER),
    (SecurityError, 7),
]


CHANGING = {
    "set",
    "increment",
    "delete",
    "import",
    "break-lock",
    "add",
    "remove",
    "transfer",
    "backup",
    "restore",
    "recover",
}
"""Commands that change something before they print the result. If the result can't be printed, the error says that the
change may have been made."""


class Failure(click.ClickException):
    """Ends the command with a message and an exit status."""

    def __init__(self, message: str, exit_code: int = NOT_DONE) -> None:
        super().__init__(message)
        self.exit_code = exit_code  # type: ignore[misc]  # click's own exceptions override it, too


@contextmanager
def errors_as_messages() -> Iterator[None]:
    """A context manager that turns errors into click exceptions, so that the user sees a message without a
    traceback."""
    try:
        yield
    except ReplidictError as error:
        status = next((status for kind, status in _STATUS if isinstance(error, kind)), NOT_DONE)
        raise Failure(_with_flags(str(error)), status) from error
    except OSError as error:
        context = click.get_current_context(silent=True)
        changing = context is not None and context.info_name in CHANGING
        if error.errno == errno.EPIPE and not changing:  # click exits silently
            raise
        why = f"{error.filename or 'standard output'}: {error.strerror or error}"
        lost = error.filename is None and error.errno in (errno.EPIPE, errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
        if lost:
            _discard_output()
        if lost and changing:
            raise Failure(f"{why}. The answer is lost, but the command may have been carried out", UNKNOWN) from error
        raise Failure(why) from error
    except KeyboardInterrupt as error:
        raise Failure("interrupted", INTERRUPTED) from error
    except ValueError as error:  # an invalid argument
        raise click.UsageError(_with_flags(str(error))) from error


_FLAGS = {
    "address=": "--addr", "listen=": "--listen", "peers=": "--peer", "join=": "--join", "voter=False": "--no-vote",
    "heartbeat=": "--heartbeat", "election_timeout=": "--election-timeout", "secret=": "--secret-file",
    "tls=": "--cert", "cert=": "--cert", "key=": "--cert-key", "ca=": "--ca", "names=": "--cert-name",
}  # fmt: skip
"""Maps the Python arguments that appear in error messages to the equivalent command-line flags."""

_CALL = re.compile(rf"^(?:TLS|Options)\(((?:{'|'.join(_FLAGS)}).*?)\): ")
# Quoted text, such as a key, is matched first, so that nothing in it is mistaken for an argument.
_ARGUMENT = re.compile(rf"""(?<![^\s(])(?:'[^']*'|"[^"]*"|({"|".join(_FLAGS)})(?=([^\s,.:]?)))""")


def _with_flags(message: str) -> str:
    """Replace the Python arguments in an error message with flags: `TLS(key='k')` becomes `--cert-key 'k'`."""
    if "On the command line" in message:  # the message already names the flags, too
        return message

    def flag(found: re.Match[str]) -> str:
        argument, value = found.groups()
        return found[0] if argument is None else _FLAGS[argument] + (" " if value else "")

    return _ARGUMENT.sub(flag, _CALL.sub(r"\1: ", message))


# -- output -----------------------------------------------------------------------------------------------------------
#
# Prints human-readable tables, and JSON for scripts.


def require_stdout() -> None:
    """Raise `Failure` if standard output is closed. Call this before the command does anything."""
    if sys.stdout is None:
        raise Failure("standard output is closed, so the answer can't be printed: redirect it, if only to /dev/null")


def _discard_output() -> None:
    """Discard what standard output has buffered. Otherwise Python would try to write it again at exit, fail, and change
    the exit status to 120."""
    if sys.stdout is not None and sys.stdout is sys.__stdout__:
        with open(os.devnull, "wb") as nothing:
            os.dup2(nothing.fileno(), 1)


class _StandardError(io.FileIO):
    """Standard error that ignores write errors, such as a full disk. The text is dropped, and the command continues
    with its exit status unaffected."""

    @override
    def write(self, data: Buffer, /) -> int:
        with suppress(OSError):
            if (written := super().write(data)) is not None:  # None: the stream is non-blocking, and full
                return written
        return memoryview(data).nbytes


def prepare_streams() -> None:
    """Make standard output UTF-8 in any locale, and replace standard error with a stream that never fails."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(encoding="utf-8", errors="surrogateescape")  # file names might not be UTF-8
    if sys.stderr is None:  # closed before Python started; click would then print errors on standard output
        sys.stderr = open(os.devnull, "w")  # noqa: SIM115 -- stays open, like the original
    elif sys.stderr is sys.__stderr__:
        raw = _StandardError(2, "w", closefd=False)
        sys.stderr = io.TextIOWrapper(io.BufferedWriter(raw), "utf-8", "backslashreplace", line_buffering=True)


def is_terminal(stream: TextIO | None) -> bool:
    """Whether this stream is a terminal. `stream` is None if a standard stream was closed before Python started."""
    return stream is not None and stream.isatty()


@contextmanager
def progress(label: str, *, hidden: bool = False) -> Iterator[Callable[[float], None]]:
    """Show a progress bar if standard error is a terminal. Yields a function that takes the fraction of the work done,
    from 0 to 1."""
    hidden = hidden or not is_terminal(sys.stderr)
    with click.progressbar(length=1000, label=label, file=sys.stderr, hidden=hidden) as bar:
        yield lambda done: bar.update(int(1000 * done) - bar.pos)


def print_json(value: Any) -> None:
    """Print one line of JSON."""
    click.echo(to_json(value))


def print_result(as_json: bool, result: dict[str, object], words: str) -> None:
    """Print `result` as JSON or, if `as_json` is false, print `words`."""
    click.echo(to_json(result) if as_json else words)


def print_table(head: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a table with column names. Columns of numbers are aligned to the right."""
    texts = [["-" if cell is None else str(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(head, *texts, strict=True)]
    right = [bool(rows) and all(isinstance(row[column], int | None) for row in rows) for column in range(len(head))]
    for line in [[name.upper() for name in head], *texts]:
        cells = [
            cell.rjust(width) if to_right else cell.ljust(width)
            for cell, width, to_right in zip(line, widths, right, strict=True)
        ]
        click.echo("  ".join(cells).rstrip())


def print_facts(facts: Sequence[tuple[str, object]]) -> None:
    """Print names and values, one pair on each line."""
    width = max(len(name) for name, _ in facts)
    for name, fact in facts:
        click.echo(f"{name.ljust(width)}  {'-' if fact is None else fact}")


def size(count: int) -> str:
    """Format a byte count as human-readable text."""
    for unit, factor in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if count >= factor:
            return f"{count / factor:.1f} {unit}"
    return f"{count} bytes"


def counted(keys: int) -> str:
    """Format a key count as human-readable text."""
    return "1 key" if keys == 1 else f"{keys:,} keys"


def age(seconds: float) -> str:
    """Format a duration as human-readable text."""
    for unit, factor in (("days", 86400), ("hours", 3600), ("minutes", 60)):
        if seconds >= 2 * factor:
            return f"{seconds / factor:.0f} {unit}"
    return f"{max(seconds, 0):.0f} seconds"


def moment(seconds: float) -> str:
    """Format a Unix timestamp as human-readable text, in UTC."""
    return dt.datetime.fromtimestamp(seconds, dt.UTC).isoformat(" ", "seconds")


def shortened(text: str, length: int = 60) -> str:
    """Truncate `text` to at most `length` characters. If anything was cut off, the result ends in "..."."""
    return text if len(text) <= length else text[: length - 3] + "..."


# -- literals ---------------------------------------------------------------------------------------------------------
#
# Parses keys and values from the command line, and formats them for output.
#
# Rules:
#
# 1. By default, arguments are text, and text is printed unchanged. Other types are printed as Python literals, such as
#    b'...'. Text that contains control characters is printed as a literal, too, except in these cases: `get` prints a
#    value unchanged if the output is not a terminal, or if tabs and newlines are its only control characters. `watch`
#    prints a value unchanged if the output is not a terminal and tabs are its only control characters.
# 2. With `--literal`, a given value is parsed as JSON or as a Python literal, and all output consists of Python
#    literals, so that a str looks different from other types. With `--literal-key`, a given key is parsed in the same
#    way. Printed literals are valid input: `get --literal | set --literal` copies a value.
# 3. A value from standard input is text if it is UTF-8 and bytes otherwise, as over HTTP. With `--literal` it is parsed
#    as a literal, too.


def utf8(text: str) -> str:
    """Decode an argument as UTF-8, whatever the locale. This function can be the `type` of a click parameter."""
    try:
        return os.fsencode(text).decode()
    except UnicodeError:
        raise click.BadParameter(f"{text!a} is not UTF-8: give it as a Python literal with escapes") from None


literal_key_option = click.option("-k", "--literal-key", is_flag=True, help="KEY is JSON or a Python literal.")
printed_option = click.option("-l", "--literal", is_flag=True, help="Print text as Python literals, too.")


def read(text: str, literal: bool, where: str = "") -> Any:
    """Return the key or value that was given as `text`. If `literal` is true, the text is parsed as JSON or as a Python
    literal; otherwise it is returned as it is.

    Raises `click.UsageError` if the text can't be parsed. The error message names `where` as the source of the text, or
    quotes the text if `where` is empty.
    """
    if not literal:
        return text
    try:
        return _literal_of(text)
    except ValueError:
        raise click.UsageError(
            f"{where or text} is neither JSON nor a Python literal: a str needs its own quotes"
        ) from None


def _literal_of(text: str) -> Any:
    with ints_of_any_size():
        try:
            return json.loads(text, object_pairs_hook=_unique, parse_float=_finite)
        except (ValueError, RecursionError):
            pass
        try:
            return _evaluated(ast.parse(text.strip(), mode="eval").body)
        except click.UsageError:
            raise
        except Exception as error:  # the constructors raise errors of many types, such as AttributeError for UUID(5)
            raise ValueError(text) from error


def _unique(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        raise click.UsageError(f"a key occurs twice in {brief(found)}, or two keys are equal")
    return found


def _finite(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise click.UsageError(f"{text} is too large for a float")
    return number


_CONSTRUCTORS: dict[str, Callable[..., Any]] = {
    **{kind.__name__: kind for kind in (set, frozenset, bytearray, Decimal, UUID)},
    **{f"datetime.{kind.__name__}": kind for kind in (dt.datetime, dt.date, dt.time, dt.timedelta, dt.timezone)},
    "zoneinfo.ZoneInfo": ZoneInfo,
}
_CONSTANTS = {"nan": math.nan, "inf": math.inf, "datetime.timezone.utc": dt.UTC}
"""Names that may appear in the `repr` of stored values, in addition to Python literals."""


def _evaluated(node: ast.expr) -> Any:
    """Like `ast.literal_eval`, but for all types that a dict can store. Also raises whatever the constructors of these
    types raise."""
    match node:
        case ast.Tuple():
            return tuple(map(_evaluated, node.elts))
        case ast.List():
            return list(map(_evaluated, node.elts))
        case ast.Set():
            return set(map(_evaluated, node.elts))
        case ast.Dict() if None not in node.keys:
            return _unique(
                [(_evaluated(key), _evaluated(value)) for key, value in zip(node.keys, node.values, strict=True) if key]
            )
        case ast.Name() | ast.Attribute():
            return _CONSTANTS[ast.unparse(node)]
        case ast.UnaryOp(op=ast.USub(), operand=ast.Name()):
            return -_evaluated(node.operand)
        case ast.Call():
            named = {each.arg or "": _evaluated(each.value) for each in node.keywords}
            return _CONSTRUCTORS[ast.unparse(node.func)](*map(_evaluated, node.args), **named)
        case ast.Constant(value=float() as number) if math.isinf(number):
            return _finite(ast.unparse(node))
        case _:
            return ast.literal_eval(node)


@contextmanager
def ints_of_any_size() -> Iterator[None]:
    """A context manager that disables Python's digit limit for conversions between int and str."""
    limit = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(0)
    try:
        yield
    finally:
        sys.set_int_max_str_digits(limit)


def hint_at_literal(text: str) -> None:
    """Print a hint on standard error if a value was stored as text but looks like a literal of another type."""
    try:
        kind = type(_literal_of(text)).__name__
    except (ValueError, click.UsageError):
        return
    click.echo(f"Hint: {brief(text)} was stored as a str; with --literal, it would be of type {kind}.", err=True)


def hint_at_prefix(text: str | None, instead: str) -> None:
    """Print a hint on standard error if a key or prefix ends in `*`, because patterns are not supported."""
    if text is not None and text.endswith("*"):
        click.echo(f"Hint: {brief(text)} is not a pattern: for all keys with this prefix, give {instead}", err=True)


def from_input(data: bytes, literal: bool) -> Any:
    """Convert data from standard input to a value (rule 3). Raises `click.UsageError` if `literal` is true and the data
    is not a valid literal."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        if literal:
            raise click.UsageError("standard input is not UTF-8, so not a literal: leave out --literal") from None
        return data
    return read(text, literal, "standard input")


def shown(value: Any, as_literal: bool = False, but: str | None = "") -> str:
    """Format a key or value as human-readable text (rules 1 and 2).

    Control characters are escaped, because they could confuse a terminal or a line-based program. `but` lists the
    exceptions; None allows them all.
    """
    if type(value) is str and not as_literal:
        odd = but is not None and any(unicodedata.category(each) == "Cc" and each not in but for each in value)
        with suppress(UnicodeEncodeError):  # raised if the text has lone surrogates, which can't be printed
            value.encode()
            if not odd:
                return value
    return literal(value)


def for_scripts(value: Any) -> Json:
    """Return a key or value as JSON. Raises `Failure` if that is impossible."""
    try:
        return Json(to_json(value))
    except (TypeError, ValueError, RecursionError, NotImplementedError) as error:
        raise Failure(f"JSON can't represent {brief(value)}: {error}; leave out --json") from None
