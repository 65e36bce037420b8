"""Reads CSV and TSV files, as spreadsheets and people save them.

Rules:

1. The header is the first row that has the name of the key's column. The separator is the one with which there is such
   a row, unless Excel's line `sep=` names it.
2. Rows above the header are a title. If one of them could also be a row of data, the file is refused.
3. Empty rows, empty columns without a name, and repetitions of the header are left out.
4. All rows must have the same number of cells. Otherwise a separator without quotes may have shifted some of them.
5. Cells stay as they are. But if the header has a space after or before each separator, such spaces are not part of
   any cell.
"""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Any, NamedTuple

from typing_extensions import override

from replidict.cli.formats.source import FileEntry, InvalidFile, split_lines
from replidict.cli.formats.tables import load_sqlite_utils, name_among, no_such
from replidict.errors import brief, counted

SEPARATORS = ",;\t|"

HEADER_WITHIN = 100
"""The header must be within this many lines."""

_DECLARATION = re.compile(r'"?sep=([^\w"])"?[,;\t ]*', re.IGNORECASE)
"""A first line that declares the delimiter, such as `sep=;`."""

_QUOTED = re.compile(r'"[^"]*"')
"""Matches a part of a line that is in double quotes."""

_EXTRA = " extra"
"""Where sqlite-utils puts cells beyond the last column. No name in a `_Row` begins with a space."""


class _Row(NamedTuple):
    """One of the first rows of a file, as it is read with one separator. Its cells have no spaces around them."""

    separator: str
    line: int
    cells: list[str]
    text: str

    @property
    def filled(self) -> list[str]:
        """The cells that are not empty."""
        return [cell for cell in self.cells if cell]

    @property
    def last_line(self) -> int:
        """The line on which the row ends. A cell may contain line breaks."""
        return self.line + self.text.count("\n") - 1


def read_csv(chunks: Iterable[str], longest: int, key: str, hint: Callable[[str], object]) -> Iterator[FileEntry]:
    """Yield an entry for each row. `key` is the name of the column with the keys. `hint` is told if a title was left
    out. Raises `InvalidFile`."""
    csv.field_size_limit(longest)
    key = key.strip()
    lines = (f"{line}\n" for _, line in split_lines(chunks, longest))
    beginning = [*islice(lines, HEADER_WITHIN)]
    separators = SEPARATORS
    if beginning and (declared := _DECLARATION.fullmatch(beginning[0][:-1])):
        separators = declared[1]
        beginning[0] = "\n"
    *above, header = _up_to_header([_rows(beginning, separator) for separator in separators], key)
    _check_header(header, above)
    key = name_among(header.filled, key) or key
    if any(row.filled for row in above):
        hint(f"the header is on line {header.line}, so the text above it is not imported")
    yield from _entries(chain(beginning[header.last_line :], lines), header, key)


# -- the header -------------------------------------------------------------------------------------------------------


def _rows(lines: list[str], separator: str) -> list[_Row]:
    """Read some lines leniently, because this may be the wrong separator."""
    reader = csv.reader(lines, delimiter=separator, skipinitialspace=separator != " ")
    rows = []
    start = 0
    with suppress(csv.Error):  # a cell is too long, which is reported if it comes after the header
        for cells in reader:
            text = "".join(lines[start : reader.line_num])
            rows.append(_Row(separator, start + 1, [cell.strip() for cell in cells], text))
            start = reader.line_num
    return rows


def _up_to_header(readings: list[list[_Row]], key: str) -> list[_Row]:
    """Return the header and the rows above it (rule 1). `readings` has the first rows for each separator."""
    found = [rows[: index + 1] for rows in readings for index, row in enumerate(rows) if name_among(row.filled, key)]
    if not found:
        raise _without_header(readings, key)
    # A row that has nothing but this name is a title, unless there is no other column.
    wide = [rows for rows in found if len(rows[-1].filled) > 1]
    first = min(wide or found, key=lambda rows: rows[-1].line)
    header = first[-1]
    rivals = [rows[-1].separator for rows in wide if rows[-1].line == header.line]
    if len(rivals) > 1:
        choices = " or ".join(map(repr, rivals))
        raise InvalidFile(f"the separator could be {choices}: add a first line such as sep={rivals[0]}", header.line)
    return first


def _without_header(readings: list[list[_Row]], key: str) -> InvalidFile:
    rows = [row for reading in readings for row in reading if row.text.strip(f"{SEPARATORS} \n") and row.filled]
    if not rows:
        return InvalidFile("it is empty")
    # The header is probably the first of the rows with the most common shape.
    shapes = Counter((row.separator, len(row.filled)) for row in rows if len(row.filled) > 1)
    likely = max(rows, key=lambda row: (shapes[row.separator, len(row.filled)] > 1, len(row.filled)))
    if len(likely.filled) == 1 and key in likely.text.split():
        return InvalidFile("spaces can't separate its columns: use commas, semicolons or tabs", likely.line)
    return no_such("column", key, likely.filled)


def _check_header(header: _Row, above: list[_Row]) -> None:
    """Raise `InvalidFile` if a name is repeated, or a row above the header may be data (rule 2)."""
    for name, count in Counter(header.filled).items():
        if count > 1:
            raise InvalidFile(f"{count} columns are named {brief(name)}: give each a name of its own", header.line)
    for row in reversed(above):
        if not row.filled:
            return  # an empty row sets the table apart from its title
        if len(row.filled) >= len(header.filled):
            raise InvalidFile(
                f"the key's column is named only on line {header.line}, but this line looks like a part of the table. "
                "Check --key. If this is a title, remove it or put an empty line below it",
                row.line,
            )


# -- the rows ---------------------------------------------------------------------------------------------------------


class _Lines(io.BufferedIOBase):
    """A file for sqlite-utils that returns one line for each read. So it knows on which line a row begins."""

    def __init__(self, header: str, lines: Iterator[str], last_line: int) -> None:
        self._lines = enumerate(chain([header], lines), last_line)
        self._begins_after = last_line
        self._last_read = last_line
        self.row_line = last_line
        """The line on which the current row begins."""

    @override
    def readable(self) -> bool:
        return True

    @override
    def read1(self, size: int = -1) -> bytes:
        self._last_read, line = next(self._lines, (self._last_read, ""))
        if self.row_line <= self._begins_after and line != "\n":
            self.row_line = self._last_read
        return line.encode()

    def end_row(self) -> None:
        """Note that the lines up to here belong to earlier rows."""
        self._begins_after = self._last_read


def _parsed(lines: Iterator[str], header: _Row, names: list[str]) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield each row below the header with its line. A cell that is missing is None."""
    load_sqlite_utils()
    from sqlite_utils.utils import Format, rows_from_file

    class Dialect(csv.excel):
        delimiter = header.separator
        skipinitialspace = _has_spaces(header, f"{header.separator} ")
        strict = True

    first = io.StringIO()
    csv.writer(first, Dialect, quoting=csv.QUOTE_ALL).writerow(names)
    file: Any = _Lines(first.getvalue(), lines, header.last_line)
    rows, _ = rows_from_file(file, Format.CSV, Dialect, "utf-8", extras_key=_EXTRA)
    try:
        for row in rows:
            yield file.row_line, row
            file.end_row()
    except csv.Error as error:
        causes = "a quote is not closed, something other than the separator follows it, or a cell is too long"
        advice = 'put a cell that has quotes in quotes, and double those inside it, as in "a 12"" record"'
        raise InvalidFile(f"{causes} ({error}): {advice}", file.row_line) from error


def _has_spaces(header: _Row, spaced: str) -> bool:
    """Whether each separator is written as `spaced`, which has a space on one side of it (rule 5)."""
    spaces = _QUOTED.sub("name", header.text).count(spaced)
    return header.separator != " " and 0 < len(header.filled) - 1 <= spaces


def _entries(lines: Iterator[str], header: _Row, key: str) -> Iterator[FileEntry]:
    names = header.cells.copy()
    while not names[-1]:
        names.pop()
    unnamed = {f" {number}": number for number, name in enumerate(names, 1) if not name}
    for name, number in unnamed.items():
        names[number - 1] = name
    is_padded = _has_spaces(header, f" {header.separator}")
    width = 0
    for line, row in _parsed(lines, header, names):
        extra = row.pop(_EXTRA, [])
        cells = [cell for cell in row.values() if cell is not None] + extra
        if not "".join(cells).strip() or _is_repeated(header, cells):
            continue
        if len(cells) < len(names) or "".join(extra).strip():
            raise _wrong_width(len(cells), f"the header names {len(names)}", header, line)
        if width and len(cells) != width:
            raise _wrong_width(len(cells), f"the rows above have {width}", header, line)
        width = len(cells)
        for name, number in unnamed.items():
            if row.pop(name).strip():
                raise InvalidFile(f"column {number} has a value, but no name: give it one on line {header.line}", line)
        if not row[key].strip():
            raise InvalidFile(f"the key is missing: the column {brief(key)} is empty", line)
        values = {name: cell.rstrip(" ") for name, cell in row.items()} if is_padded else row
        yield FileEntry(line, values.pop(key), values)


def _is_repeated(header: _Row, cells: list[str]) -> bool:
    """Whether this row is the header again, as in files that were joined."""
    if len(cells) != len(header.cells) or len(cells) == 1 or cells[1].strip() != header.cells[1]:
        return False
    return [cell.removeprefix("\ufeff").strip() for cell in cells] == header.cells


def _wrong_width(count: int, expected: str, header: _Row, line: int) -> InvalidFile:
    return InvalidFile(
        f"this row has {counted(count, 'cell')}, but {expected}: give it one for each column, and put quotes around "
        f"any that contains {header.separator!r}",
        line,
    )
