"""Reads the text of a file, and defines what the readers of all formats return and raise.

A file may have any Unicode encoding, with or without a byte order mark, or the encoding that the user names. It may
have any line endings.
"""

from __future__ import annotations

import codecs
import io
import json
import re
from collections.abc import Iterable, Iterator
from typing import IO, Any, NamedTuple

from replidict.messages.client_messages import JobDetails
from replidict.text import brief, printable

CHUNK = 64 * 1024
"""How many bytes to read at a time."""

_CONVERT = "save what is in it as JSON, TOML or CSV"
"""The advice for a binary file that can't be imported."""

COPY_STORE = "whose values are pickles: copy it with examples/copy_store.py, from replidict's repository"
"""The advice for a file of shelve, sqlitedict or diskcache."""

SQLITE = b"SQLite format 3"
PICKLES = (b"\x80\x02", b"\x80\x03", b"\x80\x04", b"\x80\x05")

_BINARY = {
    SQLITE: "an SQLite database, which can't be read from a pipe: give its file",
    **dict.fromkeys(PICKLES, f"a pickle: {_CONVERT}. Or it is a part of a shelve, {COPY_STORE}"),
    b"\x1f\x8b": "a file compressed with gzip: unpack it first",
    b"PK\x03\x04": f"a ZIP file or a spreadsheet: {_CONVERT}",
    b"\xd0\xcf\x11\xe0": f"a file of Microsoft Office: {_CONVERT}",
    b"REDIS00": f"a Redis dump: {_CONVERT}",
}
"""Binary files that users may try to import by mistake. Maps the first bytes of such a file to what it is, and
what to do."""

_DBM = re.compile(rb"[\xcd-\xd1]\x9aW\x13|\0\x06\x15a|\0.{11}a\x15\x06\0|'[^\n]*', \(\d+, \d+\)\r?\n", re.DOTALL)
"""How the files of a shelve begin: with GNU dbm, with Berkeley DB on macOS and on Linux, and with `dbm.dumb`."""

_NAME_ENCODING = (
    "save the file as UTF-8, or pass --encoding NAME. Excel on Windows saves cp1252 in Western Europe and the Americas"
)

_LINE = re.compile(r"[^\r\n]*+(?:\r\n?|\n|\Z)")

_NOT_TEXT = re.compile(r"[\0\ud800-\udfff]")


class FileEntry(NamedTuple):
    """An entry in a file. `line` is None if the parser doesn't tell on which line the entry is."""

    line: int | None
    key: Any
    value: Any
    ttl: float | None = None
    job: JobDetails | None = None
    wall_ms: int = 0


class InvalidFile(Exception):
    """The file can't be imported. The reason may quote the file, so it is shortened and made safe for a terminal."""

    def __init__(self, why: str, line: int | None = None) -> None:
        why = printable(why, 500)
        super().__init__(why if line is None else f"line {line:,}: {why}")


def line_at(text: str, position: int) -> int:
    """Return the number of the line that contains this position."""
    return text.count("\n", 0, position) + 1


def too_long(limit: int, line: int) -> InvalidFile:
    """Return the error for an entry whose text is longer than `limit`."""
    return InvalidFile(f"it has more than {limit:,} characters, which is too much for one entry", line)


def with_unix_line_endings(text: str) -> str:
    """Return the text with LF in place of CR LF and CR."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_chunks(file: IO[bytes], encoding: str | None = None) -> Iterator[str]:
    """Yield the text of a file in chunks, which never end between CR and LF. `encoding` counts unless the file's first
    bytes show a Unicode encoding. Raises `InvalidFile` if the file is not text in that encoding."""
    data = file.read(CHUNK)
    _refuse_binary(data)
    detected = json.detect_encoding(data[:4])
    if detected != "utf-8" or not encoding:  # "utf-8" is also the result if nothing was detected
        encoding = detected.removesuffix("-sig").upper()
    # Invalid bytes become lone surrogates, so that the error can show the line.
    decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(encoding)("surrogateescape"), translate=False)
    line_count = 0
    at_end = len(data) < CHUNK
    data = data.removeprefix(codecs.BOM_UTF8)
    while True:
        try:
            text = decoder.decode(data, final=at_end)
        except UnicodeError as error:
            raise InvalidFile(f"it is not valid {encoding}: save the file as UTF-8") from error
        unix_text = with_unix_line_endings(text)
        _check_text(unix_text, encoding, line_count)
        line_count += unix_text.count("\n")
        yield text
        if at_end:
            return
        data = file.read(CHUNK)
        at_end = len(data) < CHUNK


def _refuse_binary(beginning: bytes) -> None:
    for signature, description in _BINARY.items():
        if beginning.startswith(signature):
            raise InvalidFile(f"this is {description}")
    if _DBM.match(beginning):
        raise InvalidFile(f"this is a dbm file, probably of a shelve, {COPY_STORE}")


def _check_text(text: str, encoding: str, lines_before: int) -> None:
    """Raise `InvalidFile` if a chunk has a null byte, or bytes that could not be decoded."""
    # The search is slow, and ASCII text without a null byte doesn't need it.
    if text.isascii() and "\0" not in text:
        return
    if bad_character := _NOT_TEXT.search(text):
        line = line_at(text, bad_character.start())
        if bad_character[0] == "\0":
            raise InvalidFile("it has a null byte, so the file is binary or damaged", lines_before + line)
        quoted = brief(text.split("\n")[line - 1].strip())
        raise InvalidFile(f"{quoted} is not {encoding}: {_NAME_ENCODING}", lines_before + line)


def split_lines(chunks: Iterable[str], limit: int) -> Iterator[str]:
    """Yield each line with its ending. Raises `InvalidFile` as soon as a line is known to be longer than `limit`."""
    number = 1
    length = 0
    parts: list[str] = []
    for chunk in chunks:
        for part in _LINE.findall(chunk):
            parts.append(part)
            length += len(part)
            if part.endswith(("\n", "\r")):
                yield "".join(parts)
                number += 1
                length = 0
                parts = []
        if length > limit:
            raise too_long(limit, number)
    if length:
        yield "".join(parts)


def join_chunks(chunks: Iterable[str], limit: int) -> str:
    """Return the whole text. Raises `InvalidFile` as soon as it is known to be longer than `limit`."""
    parts = []
    length = 0
    for chunk in chunks:
        length += len(chunk)
        if length > limit:
            raise InvalidFile(f"it has more than {limit:,} characters, and is neither an export nor a table: split it")
        parts.append(chunk)
    return "".join(parts)
