"""Reads the text of a file, and defines what the readers of all formats return and raise.

A file may have any Unicode encoding, with or without a byte order mark, or the encoding that the user names. It may
have any line endings.
"""

import codecs
import io
import json
import re
from collections.abc import Iterable, Iterator
from typing import IO, Any, NamedTuple

from replidict.messages.client_messages import JobDetails
from replidict.text import printable

CHUNK = 64 * 1024
"""How many bytes to read at a time."""

_NAME_ENCODING = (
    "save the file as UTF-8, or pass --encoding NAME. Excel on Windows saves cp1252 in Western Europe and the Americas"
)

_LINE = re.compile(r"[^\r\n]*+(?:\r\n?|\n|\Z)")

_UNDECODED = re.compile(r"[\ud800-\udfff]")


class FileEntry(NamedTuple):
    """An entry in a file. `line` is None if the parser doesn't tell on which line the entry is."""

    line: int | None
    key: Any
    value: Any
    ttl: float | None = None
    job: JobDetails | None = None
    wall_ms: int = 0
    exported_at: float | None = None
    """The Unix time from which `ttl` and the job's delay count, if the file has it."""


class InvalidFile(Exception):
    """The file can't be imported. The reason never quotes a value, which may be a secret. It may quote a key or a
    name, so it is shortened and made safe for a terminal."""

    def __init__(self, why: str, line: int | None = None) -> None:
        why = printable(why, 500)
        super().__init__(why if line is None else f"line {line:,}: {why}")


def line_at(text: str, position: int) -> int:
    """Return the number of the line that contains this position."""
    return text.count("\n", 0, position) + 1


def _with_unix_line_endings(text: str) -> str:
    """Return the text with LF in place of CR LF and CR."""
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_chunks(file: IO[bytes], encoding: str | None = None) -> Iterator[str]:
    """Yield the text of a file in chunks, which never end between CR and LF. `encoding` counts unless the file's first
    bytes show a Unicode encoding. Raises `InvalidFile` if the file is not text in that encoding."""
    data = file.read(CHUNK)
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
        unix_text = _with_unix_line_endings(text)
        _check_text(unix_text, encoding, line_count)
        line_count += unix_text.count("\n")
        yield text
        if at_end:
            return
        data = file.read(CHUNK)
        at_end = len(data) < CHUNK


def _check_text(text: str, encoding: str, lines_before: int) -> None:
    """Raise `InvalidFile` if a chunk has a null byte, or bytes that could not be decoded."""
    if (position := text.find("\0")) >= 0:
        why = "it has a null byte, so the file is binary or damaged. Unpack an archive, and save a spreadsheet as CSV"
        raise InvalidFile(why, lines_before + line_at(text, position))
    if not text.isascii() and (bad_character := _UNDECODED.search(text)):
        line = lines_before + line_at(text, bad_character.start())
        raise InvalidFile(f"it is not {encoding}: {_NAME_ENCODING}", line)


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
            raise InvalidFile(f"it has more than {limit:,} characters, which is too much for one entry", number)
    if length:
        yield "".join(parts)


def join_chunks(chunks: Iterable[str], limit: int) -> str:
    """Return the whole text, with LF as its line ending. Raises `InvalidFile` if it is empty, or as soon as it is known
    to be longer than `limit`."""
    parts = []
    length = 0
    for chunk in chunks:
        length += len(chunk)
        if length > limit:
            raise InvalidFile(f"it has more than {limit:,} characters, which is too much for its format: split it")
        parts.append(_with_unix_line_endings(chunk))
    if not any(part.strip() for part in parts):
        raise InvalidFile("it is empty")
    return "".join(parts)
