"""The commands `export` and `import`. Exports are JSON Lines. `import` also reads settings files in JSON or TOML."""

from __future__ import annotations

import datetime as dt
import io
import json
import math
import os
import re
import select
import shutil
import sqlite3
import stat
import sys
import tomllib
from base64 import b64decode, b64encode
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import closing, suppress
from decimal import Decimal
from functools import partial
from itertools import islice
from tempfile import TemporaryFile
from typing import IO, Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import click
import msgspec

from replidict.client import Client
from replidict.command.options import as_json_option, asking, check_sizes, reaching, unknown_if_interrupted
from replidict.command.output import (
    Failure,
    counted,
    hint_at_prefix,
    ints_of_any_size,
    is_terminal,
    print_result,
    progress,
    utf8,
)
from replidict.errors import MAX_INT_BITS, DiskFull, EncodingError, OutcomeUnknown, ReplidictError, brief
from replidict.machine.codec import decode, encode, encode_key
from replidict.machine.equality import place
from replidict.machine.queues import is_numbered
from replidict.protocol import client_messages as msg
from replidict.threads import clock

# -- values as JSON ---------------------------------------------------------------------------------------------------
#
# Writes stored values as JSON, and reads them back with their types.
#
# Rules:
#
# 1. Values that JSON supports are written as they are. Any other value becomes an object with one member, whose name is
#    a "$" followed by the type: {"$date": "2026-12-24"}.
# 2. A dict that would look like such an object, or has keys that are not strings, is written as {"$dict": [[key,
#    value], ...]}.
# 3. If a value can't be represented exactly as text, such as a time whose UTC offset has a name, its MessagePack
#    encoding is written in Base64: {"$msgpack": "..."}.


def _from_iso(kind: type[dt.datetime] | type[dt.time], text: str) -> dt.datetime | dt.time:
    text, _, zone = text.partition("[")
    made = kind.fromisoformat(text)
    return made.replace(tzinfo=ZoneInfo(zone.removesuffix("]"))) if zone else made


def _text_of(value: Any) -> str:
    """Return the text form of a value that has no JSON type. The name of a `ZoneInfo` follows in brackets, as in RFC
    9557."""
    if isinstance(value, dt.datetime | dt.time):
        return value.isoformat() + (f"[{value.tzinfo.key}]" if isinstance(value.tzinfo, ZoneInfo) else "")
    return repr(value) if isinstance(value, float) else msgspec.to_builtins(value)


_SIMPLE = (bytes, bytearray, Decimal, dt.date, dt.timedelta, UUID)
_READERS: dict[str, Callable[[Any], Any]] = {
    "msgpack": lambda text: decode(b64decode(text, validate=True)),
    "datetime": partial(_from_iso, dt.datetime),
    "time": partial(_from_iso, dt.time),
    **{kind.__name__: kind for kind in (float, tuple, set, frozenset, dict)},
    **{kind.__name__: partial(msgspec.convert, type=kind) for kind in _SIMPLE},
}
"""For each name that may follow a "$", the function that converts the content back to a value."""


def to_tagged(value: Any) -> Any:
    """Convert a stored value to a form that `json` can serialize."""
    kind = type(value)
    if kind is bool or value is None or (kind is int and value.bit_length() <= MAX_INT_BITS):
        return value
    if (kind is str and _is_unicode(value)) or (kind is float and math.isfinite(value)):
        return value
    if kind is list:
        return [*map(to_tagged, value)]
    if kind is dict:
        if all(type(key) is str and _is_unicode(key) for key in value) and not _is_tag(value):
            return {key: to_tagged(item) for key, item in value.items()}
        return {"$dict": [[to_tagged(key), to_tagged(item)] for key, item in value.items()]}
    name = kind.__name__
    if kind in (tuple, set, frozenset):
        return {f"${name}": [*map(to_tagged, value if kind is tuple else sorted(value, key=encode))]}
    if name in _READERS:
        text = _text_of(value)
        with suppress(ValueError, OverflowError):
            if encode(_READERS[name](text)) == encode(value):
                return {f"${name}": text}
    return {"$msgpack": b64encode(encode(value)).decode()}


def _is_unicode(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:  # it has lone surrogates
        return False
    return True


def _is_tag(value: dict[str, Any]) -> bool:
    return len(value) == 1 and next(iter(value)).startswith("$")


def _from_tag(value: dict[str, Any]) -> Any:
    """Convert an object such as {"$date": ...} back to the value it stands for. Any other object is returned unchanged.
    Raises `ValueError` if the type after the "$" is unknown or the content is invalid."""
    if not _is_tag(value):
        return value
    ((name, content),) = value.items()
    if (read := _READERS.get(name[1:])) is None:
        raise ValueError(f"unknown type {name}")
    try:
        return read(content)
    except Exception as error:  # each type raises errors of its own, such as `ZoneInfoNotFoundError`
        raise ValueError(f"{brief(content)} is not a valid {name[1:]}: {error}") from error


# -- reading files ----------------------------------------------------------------------------------------------------
#
# Reads exports, and settings files in JSON or TOML. A settings file may have been written by hand.
#
# Rules:
#
# 1. A file may have any Unicode encoding, with or without a byte order mark, and any line endings.
# 2. Anything ambiguous or inexact is refused, such as a duplicate key, or a number that is too large for a float. The
#    error gives the line number.
# 3. An export is read line by line, because it may be large. It must end with the line `END`, so that truncation is
#    detected, even if another export follows in the same file.


MARK = "replidict_export"
BEGIN, END = {MARK: 1}, {MARK: "end"}
"""The first and the last line of an export."""


class FileEntry(NamedTuple):
    """An entry in a file, and its line number."""

    line: int
    key: Any
    value: Any
    ttl: float | None = None


class InvalidFile(Exception):
    """The file can't be imported."""

    def __init__(self, why: str, line: int | None = None) -> None:
        super().__init__(why if line is None else f"line {line:,}: {why}")


class _Repeated(ValueError):
    """An object has a duplicate member."""


class _Inexact(ValueError):
    """A number can't be stored exactly as a float: it is out of range, or has too many digits before the decimal
    point."""

    def __init__(self, number: str) -> None:
        super().__init__(f"{number} can't be stored exactly as a float: write it as an integer or a string")
        self.number = number


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) < len(pairs):
        raise _Repeated("an object has a duplicate member")
    return found


def _exact(text: str) -> float:
    number = float(text)
    if number == 0 and any(digit in "123456789" for digit in text.lower().partition("e")[0]):
        raise _Inexact(text)
    if abs(number) >= 2**53 and "inf" not in text and Decimal(text) != Decimal(repr(number)):  # TOML allows `inf`
        raise _Inexact(text)
    return number


_settings = json.JSONDecoder(object_pairs_hook=_unique, parse_float=_exact)
_exported = json.JSONDecoder(object_pairs_hook=lambda pairs: _from_tag(_unique(pairs)), parse_float=_exact)


def entries_of(file: IO[bytes]) -> Iterator[FileEntry]:
    """Read the entries of a file. Raises `InvalidFile`."""
    lines = enumerate(_lines(file), 1)
    number, first = next(((number, line) for number, line in lines if line.strip()), (0, ""))
    if not first:
        raise InvalidFile("it is empty")
    with suppress(ValueError):
        if MARK in first and from_line(first) == BEGIN:
            return _entries(number, lines)
    text = "".join(["\n" * (number - 1), first, *(line for _, line in lines)])
    if text.lstrip().startswith(("[{", "[\n", "[ ")):
        with suppress(ValueError):
            if type(json.loads(text)) is list:
                raise InvalidFile("it is a JSON list: write one object with keys and values, or one on each line")
    if first.lstrip().startswith(("//", "/*")):
        raise InvalidFile(f"{brief(first.strip())} is a comment, and JSON has none: remove it", number)
    return _objects(text) if text.lstrip().startswith("{") else _toml(text)


_BINARY = {
    b"SQLite format 3": "an SQLite database",
    b"\x80": "a pickle",
    b"\x1f\x8b": "a file compressed with gzip",
    b"PK\x03\x04": "a ZIP file or a spreadsheet",
}
"""Binary files that users may try to import by mistake. Maps the first bytes of such a file to a description."""


def _lines(file: IO[bytes]) -> Iterator[str]:
    data = io.BufferedReader(file)  # type: ignore[type-var]  # every binary stream has the methods that are used
    beginning = data.peek(16)
    for first, what in _BINARY.items():
        if beginning.startswith(first):
            raise InvalidFile(f"this is {what}: save what is in it as JSON or TOML")
    encoding = json.detect_encoding(beginning[:4])
    # Invalid UTF-8 becomes lone surrogates, so that the error can name the line.
    text = io.TextIOWrapper(data, encoding, errors="surrogateescape")
    number = 0
    try:
        for number, line in enumerate(text, 1):
            if not _is_unicode(line):
                raise InvalidFile(f"{brief(line.strip())} is not UTF-8: save the file as UTF-8", number)
            yield line
    except UnicodeDecodeError as error:
        raise InvalidFile(f"not {encoding}, unlike the lines before: save the file as UTF-8", number + 1) from error
    finally:
        with suppress(ValueError):  # raised if the file is already closed
            text.detach()
            data.detach()  # otherwise `text` and `data` would close the file when they are deleted


def from_line(line: str) -> Any:
    """Return the content of one line of an export. Raises `ValueError` if the line is invalid."""
    try:
        return _exported.decode(line)
    except json.JSONDecodeError as error:
        raise ValueError(error.msg) from error  # str(error) would add a wrong line number
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def _entries(number: int, lines: Iterable[tuple[int, str]]) -> Iterator[FileEntry]:
    """Read the lines of an export that begins on line `number`."""
    last: Any = BEGIN
    for number, line in lines:
        if line.isspace():
            continue
        try:
            before, last = last, from_line(line.strip())
            if type(last) is not dict:
                raise ValueError("it is not a JSON object")
            if last == BEGIN and before != END:
                raise InvalidFile("the end of the export before this line is missing. Export it again", number)
            if last in (BEGIN, END):  # a file may contain several exports in a row
                continue
            if not {"key", "value"} <= last.keys() <= {"key", "value", "ttl"}:
                raise ValueError("an entry must have a key and a value, and may have a ttl")
            entry = FileEntry(number, **last)
            if entry.ttl is not None and not (type(entry.ttl) in (int, float) and 0 < entry.ttl < math.inf):
                raise ValueError("ttl must be a number of seconds above 0")
        except ValueError as error:
            raise InvalidFile(f"{error}: {brief(line.strip())}", number) from error
        yield entry
    if last != END:
        raise InvalidFile(
            f"the end of the export is missing: its last line should be {json.dumps(END)}. Export it again", number
        )


_SPACE = re.compile(r"[\s\ufeff]*")
# Possessive quantifiers (`++`, `*+`) avoid per-character backtracking state in long strings.
_LAST_COMMA = re.compile(r'"(?:[^"\\]++|\\.)*+"|,(?=\s*[}\]])', re.DOTALL)
_MEMBER = re.compile(r'("(?:[^"\\]++|\\.)*+")\s*(:?)|[{}]', re.DOTALL)


def _objects(text: str) -> Iterator[FileEntry]:
    """Read one or more JSON objects. A comma after the last member or element is ignored."""
    text = _LAST_COMMA.sub(lambda found: " " if found[0] == "," else found[0], text)
    at = start = _end_of_space(text, 0)
    line = _line(text, at)
    while at < len(text):
        try:
            found, end = _settings.raw_decode(text, at)
        except _Repeated:
            raise _twice(text, at) from None
        except _Inexact as error:
            raise _inexact(text, at, error) from None
        except json.JSONDecodeError as error:
            raise InvalidFile(f"{error.msg}: {brief(text[error.pos : error.pos + 40])}", error.lineno) from error
        except RecursionError:
            raise InvalidFile("it is nested too deeply", line) from None
        if type(found) is not dict:
            raise InvalidFile(f"{brief(found)} is not a JSON object with keys and values", line)
        if found.keys() == {MARK}:
            if at > start or found == END:
                raise InvalidFile(
                    "the lines of this export are in another order, perhaps sorted: export it again", line
                )
            split = "each entry of an export needs a line of its own, as `jq -c` writes them"
            raise InvalidFile(split if found == BEGIN else "a later release wrote this export: upgrade replidict", line)
        if at == start and {"key", "value"} <= found.keys() <= {"key", "value", "ttl"}:
            hint = f'"key" is stored as a key. For an exported entry, put the line {json.dumps(BEGIN)} before it'
            click.echo(f"Hint: {hint}", err=True)
        yield from (FileEntry(line, key, value) for key, value in found.items())
        end = _end_of_space(text, end)
        line += text.count("\n", at, end)
        at = end


def _end_of_space(text: str, at: int) -> int:
    return _SPACE.match(text, at).end()  # type: ignore[union-attr]  # the pattern always matches


def _line(text: str, at: int) -> int:
    return text.count("\n", 0, at) + 1


def _inexact(text: str, at: int, error: _Inexact) -> InvalidFile:
    return InvalidFile(str(error), _line(text, text.find(error.number, at)))


def _twice(text: str, at: int) -> InvalidFile:
    """Return the error for the first object after `at` that has a duplicate member."""
    opened: list[dict[str, int]] = []
    for token in _MEMBER.finditer(text, at):
        if token[0] == "{":
            opened.append({})
        elif token[0] == "}":
            opened.pop()
        elif token[2]:
            name = json.loads(token[1])
            first = opened[-1].setdefault(name, token.start())
            if first != token.start():
                return _again(name, _line(text, token.start()), _line(text, first))
    raise AssertionError("no object has a duplicate member")


def _again(key: Any, line: int, first: int) -> InvalidFile:
    hint = f". If these are exported entries, put the line {json.dumps(BEGIN)} before them" if key == "key" else ""
    return InvalidFile(f"duplicate key {brief(key)}, first used on line {first:,}{hint}", line)


def _toml(text: str) -> Iterator[FileEntry]:
    try:
        found = tomllib.loads(text, parse_float=_exact)
    except _Inexact as error:
        raise _inexact(text, 0, error) from None
    except (ValueError, RecursionError) as error:
        raise InvalidFile(f"neither a JSON object nor TOML: {error}") from error
    return (FileEntry(1, key, value) for key, value in found.items())


# -- checked entries --------------------------------------------------------------------------------------------------
#
# Holds the entries of a file until all of them have been read and checked. Nothing is written to the dict before that.


ROWS = 1000
"""How many entries to check at a time."""
BATCH = 2000
BATCH_BYTES = 256 * 1024
"""The maximum number of entries, and of bytes, in one command. Larger commands would delay other clients' writes."""


class Checked:
    """Entries that are ready to be written, in order. If there are many, they spill to a temporary file."""

    def __init__(self) -> None:
        # If the name is empty, SQLite creates a private temporary file, and deletes it when the connection is closed.
        self._db = sqlite3.connect("", isolation_level=None)
        self._db.execute("PRAGMA journal_mode = OFF")
        self._db.execute("CREATE TABLE entry(line INTEGER, hash INTEGER, key BLOB, value BLOB, ttl REAL, numbered)")
        self.count = 0

    def close(self) -> None:
        """Remove the temporary file."""
        self._db.close()

    def add(self, entries: Iterator[FileEntry], prefix: str, limits: msg.LimitsAnswer) -> Iterator[None]:
        """Add all entries, prepending `prefix` to their keys. Yields periodically, so that the caller can show
        progress. Raises `InvalidFile`."""
        self._db.execute("BEGIN")
        while some := [*islice(entries, ROWS)]:
            rows = []
            for entry in some:
                key, value = _encoded(entry, prefix, limits)
                where = place(key)
                rows.append((entry.line, hash(where), key, value, entry.ttl, is_numbered(where)))
            self._db.executemany("INSERT INTO entry VALUES (?, ?, ?, ?, ?, ?)", rows)
            self.count += len(rows)
            yield
        self._db.execute("COMMIT")
        self._refuse_repeated()

    def _refuse_repeated(self) -> None:
        """Raise `InvalidFile` if a key occurs twice."""
        alike = "SELECT hash FROM entry GROUP BY hash HAVING count(*) > 1 ORDER BY min(rowid)"
        for (number,) in self._db.execute(alike):
            first: dict[Hashable, int] = {}
            for line, key in self._db.execute("SELECT line, key FROM entry WHERE hash = ? ORDER BY rowid", (number,)):
                where = place(key)
                if where in first:
                    raise _again(decode(key), line, first[where])
                first[where] = line

    def batches(self, *, numbered: bool = False) -> Iterator[list[msg.EncodedEntry]]:
        """Yield the entries in batches, one per command. If `numbered` is true, yield only entries that may belong
        to a stream or a queue."""
        where = "WHERE numbered" if numbered else ""
        batch: list[msg.EncodedEntry] = []
        size = 0
        for row in self._db.execute(f"SELECT key, value, ttl FROM entry {where} ORDER BY rowid"):
            entry = msg.EncodedEntry(*row)
            length = len(entry.key) + len(entry.value or b"")
            if batch and (len(batch) == BATCH or size + length > BATCH_BYTES):
                yield batch
                batch, size = [], 0
            batch.append(entry)
            size += length
        if batch:
            yield batch


def _encoded(entry: FileEntry, prefix: str, limits: msg.LimitsAnswer) -> tuple[bytes, bytes]:
    """Encode a key and its value. Raises `InvalidFile` if the node could not store them."""
    if prefix and type(entry.key) is not str:
        raise InvalidFile(f"the key {brief(entry.key)} is not a str, so it can't have a prefix", entry.line)
    key = prefix + entry.key if prefix else entry.key
    try:
        encoded, value = encode_key(key), encode(entry.value)
        check_sizes(encoded, value, limits)
    except EncodingError as error:
        raise InvalidFile(f"{brief(key)}: {error}", entry.line) from error
    return encoded, value


# -- export -----------------------------------------------------------------------------------------------------------


PIPE_TIMEOUT = 3.0
"""How long `write` may block on a full pipe, in seconds. Must be under ten seconds, because after that long a node
disconnects a client that has stopped reading."""


class Output:
    """Writes to standard output. If the reader pauses, as a pager does, the remaining data is buffered in a temporary
    file. Blocking instead would stop this client from reading the node's answers, and the node would disconnect it."""

    def __init__(self) -> None:
        self._out = sys.stdout.buffer
        self._rest: IO[bytes] | None = None
        self._pipe: int | None = None
        with suppress(OSError):  # raised if the stream has no file descriptor
            number = self._out.fileno()
            if not stat.S_ISREG(os.fstat(number).st_mode) and sys.platform != "win32":
                self._pipe = number

    def write(self, data: bytes) -> None:
        """Write data to standard output. If the reader has paused, buffer the data until `finish`."""
        if self._pipe is None or sys.platform == "win32":
            self._out.write(data)
            return
        deadline = clock() + PIPE_TIMEOUT
        for start in range(0, len(data), select.PIPE_BUF):  # a pipe that is ready accepts at least this much
            if self._rest is None and not select.select([], [self._pipe], [], max(deadline - clock(), 0))[1]:
                self._rest = TemporaryFile()  # noqa: SIM115 -- closed by `finish`
            if self._rest is not None:
                self._rest.write(data[start:])
                return
            self._out.write(data[start : start + select.PIPE_BUF])
            self._out.flush()

    def finish(self) -> None:
        """Write any data that `write` has buffered."""
        if self._rest is not None:
            with self._rest:
                self._rest.seek(0)
                shutil.copyfileobj(self._rest, self._out)
        self._out.flush()


_write_json = json.JSONEncoder(allow_nan=False).encode


def line_of(entry: msg.EncodedEntry) -> str:
    """Return this entry as a line of an export."""
    try:
        key, value = (to_tagged(decode(data)) for data in (entry.key, entry.value or b""))
    except EncodingError:  # this machine lacks a time zone, or a later release wrote the value
        key, value = ({"$msgpack": b64encode(data or b"").decode()} for data in (entry.key, entry.value))
    said = {"key": key, "value": value}
    return _write_json(said if entry.ttl is None else said | {"ttl": entry.ttl}) + "\n"


@click.command("export")
@click.argument("prefix", type=utf8, default="")
@asking
def export(client: Client, prefix: str) -> None:
    """Print the entries whose keys begin with PREFIX, for `import`.

    The output is a consistent snapshot in insertion order, one line of JSON per
    entry. It includes types and remaining times to live.
    """
    hint_at_prefix(prefix, prefix.rstrip("*") or "no PREFIX")
    # `begin` is printed together with the first part, so that nothing is printed if the request fails.
    out, begin = Output(), json.dumps(BEGIN) + "\n"
    with progress("Export", hidden=is_terminal(sys.stdout)) as show:
        for part in client.stream(lambda i, t: msg.ExportRequest(i, t, prefix), msg.EntriesAnswer):
            out.write((begin + "".join(map(line_of, part.entries))).encode())
            begin = ""
            show(part.done)
        show(1)
    out.write((begin + json.dumps(END) + "\n").encode())
    out.finish()


# -- import -----------------------------------------------------------------------------------------------------------


@click.command("import")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, allow_dash=True))
@click.option("--prefix", type=utf8, default="", metavar="P", help="Put P before each key.")
@as_json_option
@reaching
def import_file(connect: Callable[[], Client], file: str, prefix: str, as_json: bool) -> None:
    """Store what is in FILE: an export, or settings in JSON or TOML.

    FILE may be - for standard input. Nothing is written until the whole file has been
    read and checked. Existing keys are overwritten, but jobs and entries of streams are
    not: a file that has other values for them is refused.
    """
    name = "standard input" if file == "-" else click.format_filename(file)
    if file == "-" and sys.stdin is None:
        raise click.UsageError("standard input is closed: give a file")
    with connect() as client:
        limits = client.request(msg.GetLimitsRequest, msg.LimitsAnswer)
    with closing(Checked()) as checked:
        try:
            with click.open_file(file, "rb") as opened, ints_of_any_size():
                _check(opened, checked, prefix, limits)
        except InvalidFile as error:
            raise Failure(f"{name}: {error}. Nothing was changed") from error
        except sqlite3.Error as error:
            raise Failure(f"{name}: can't check it in TMPDIR: {error}. Nothing was changed") from error
        with connect() as client, unknown_if_interrupted(client):
            for data in map(msg.encode_entries, checked.batches(numbered=True)):
                client.request(lambda i, t: msg.CheckEntriesRequest(i, t, data), msg.DoneAnswer)  # noqa: B023
            revision = _write(client, checked)
            result: dict[str, object] = {"keys": checked.count, "revision": revision}
            print_result(as_json, result, f"{name}: {counted(checked.count)}, revision {revision}")


def _check(file: IO[bytes], checked: Checked, prefix: str, limits: msg.LimitsAnswer) -> None:
    """Read a file, check its entries, and add them to `checked`. Raises `InvalidFile` if something is wrong with the
    file, or `sqlite3.Error` if the entries can't be stored in a temporary file."""
    size = 0
    with suppress(OSError):  # raised if the stream has no file descriptor
        size = os.fstat(file.fileno()).st_size  # 0 for a pipe
    with progress("Checking", hidden=not size) as show:
        for _ in checked.add(entries_of(file), prefix, limits):
            if size:
                show(file.tell() / size)


def _write(client: Client, checked: Checked) -> int:
    """Write all entries, and return the revision of the last write. If a write fails, the error says how many entries
    were written before it."""
    revision = written = 0
    try:
        with progress("Writing") as show:
            for batch in checked.batches():
                data = msg.encode_entries(batch)
                revision = client.request(lambda i, t: msg.SetManyRequest(i, t, data), msg.RevisionAnswer).revision  # noqa: B023
                written += len(batch)
                show(written / checked.count)
    except (ReplidictError, KeyboardInterrupt) as error:
        unsure = isinstance(error, OutcomeUnknown) or (isinstance(error, KeyboardInterrupt) and client.wrote)
        if not written and not unsure:
            raise
        kind = DiskFull if isinstance(error, DiskFull) else OutcomeUnknown
        raise kind(
            f"{written:,} of {checked.count:,} keys are written, and {'perhaps some' if unsure else 'none'} of "
            f"the others: {str(error) or 'interrupted'}. It is safe to import the file again"
        ) from error
    return revision
