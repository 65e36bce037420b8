"""Reads the text of a file, and defines what the readers of all formats return and raise.

A file may have any Unicode encoding, with or without a byte order mark, and any line endings.
"""

from __future__ import annotations

import codecs
import io
import json
import re
from collections.abc import Iterable, Iterator
from typing import IO, Any, NamedTuple

from replidict.errors import brief, printable
from replidict.messages.client_messages import JobDetails

CHUNK = 64 * 1024
"""How many bytes to read at a time."""

_CONVERT = "save what is in it as JSON, TOML or CSV"
"""The advice for a binary file that can't be imported."""

_BINARY = {
    b"SQLite format 3": "an SQLite database: pass --table NAME and --key COLUMN",
    **dict.fromkeys([b"\x80\x02", b"\x80\x03", b"\x80\x04", b"\x80\x05"], f"a pickle: {_CONVERT}"),
    b"\x1f\x8b": "a file compressed with gzip: unpack it first",
    b"PK\x03\x04": f"a ZIP file or a spreadsheet: {_CONVERT}",
    b"\xd0\xcf\x11\xe0": f"a file of Microsoft Office: {_CONVERT}",
    b"REDIS00": f"a Redis dump: {_CONVERT}",
}
"""Binary files that users may try to import by mistake. Maps the first bytes of such a file to what it is, and
what to do."""

_SAVE_AS_UTF8 = (
    'save the file as UTF-8, because it does not say which encoding it has. In Excel, choose Save As and the type "CSV '
    'UTF-8". Or convert it, for instance from Western European Windows: iconv -f cp1252 -t utf-8 FILE > NEW_FILE'
)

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


def read_chunks(file: IO[bytes]) -> Iterator[str]:
    """Yield the text of a file in chunks, with Unix line endings. Raises `InvalidFile` if it is not text."""
    data = file.read(CHUNK)
    for signature, description in _BINARY.items():
        if data.startswith(signature):
            raise InvalidFile(f"this is {description}")
    encoding = json.detect_encoding(data[:4])
    # Invalid UTF-8 becomes lone surrogates, so that the error can show the line.
    decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(encoding)("surrogateescape"), translate=True)
    lines = 0
    while True:
        at_end = len(data) < CHUNK
        try:
            text = decoder.decode(data, final=at_end)
        except UnicodeError as error:
            raise InvalidFile(f"it begins as {encoding}, but is not valid: save the file as UTF-8") from error
        if ("\0" in text or not text.isascii()) and (found := _NOT_TEXT.search(text)):
            line = line_at(text, found.start())
            if found[0] == "\0":
                raise InvalidFile("it has a null byte, so the file is binary or damaged", lines + line)
            quoted = brief(text.split("\n")[line - 1].strip())
            raise InvalidFile(f"{quoted} is not UTF-8: {_SAVE_AS_UTF8}", lines + line)
        lines += text.count("\n")
        yield text
        if at_end:
            return
        data = file.read(CHUNK)


def split_lines(chunks: Iterable[str], limit: int) -> Iterator[tuple[int, str]]:
    """Yield each line with its number. Raises `InvalidFile` as soon as a line is known to be longer than `limit`."""
    number = 1
    length = 0
    pieces: list[str] = []
    for chunk in chunks:
        *ends, rest = chunk.split("\n")
        for end in ends:
            line = "".join([*pieces, end])
            pieces = []
            length = 0
            yield number, line
            number += 1
        pieces.append(rest)
        length += len(rest)
        if length > limit:
            raise too_long(limit, number)
    if length:
        yield number, "".join(pieces)


def join_chunks(chunks: Iterable[str], limit: int) -> str:
    """Return the whole text. Raises `InvalidFile` as soon as it is known to be longer than `limit`."""
    pieces = []
    length = 0
    for chunk in chunks:
        length += len(chunk)
        if length > limit:
            raise InvalidFile(f"it has more than {limit:,} characters, and is neither an export nor a table: split it")
        pieces.append(chunk)
    return "".join(pieces)
