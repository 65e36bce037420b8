"""Reads CSV and TSV files, as spreadsheets and people save them.

The header is found by the name of the key's column, within the first `HEADER_WITHIN` lines. The separator is the one
with which a row has that name, unless Excel's line `sep=` names it. These are the cases, with `--key sku`:

| Row                                                            | Example           | It is                      |
|----------------------------------------------------------------|-------------------|----------------------------|
| The first that has the name, and other cells                   | `sku,price`       | the header                 |
| Has only the name, and no row has it with other cells          | `sku`             | the header                 |
| Above the header: narrower, or set apart by an empty row       | `Prices`          | a title, which is left out |
| Above the header: any other                                    | `id,kind`         | refused, as it may be data |
| Has only dashes, right below the header                        | `---,-----`       | left out                   |
| Has the header's names again, in the same order                | `SKU,Price`       | left out                   |
| Has the name again, and another width than the header          | `sku,price,stock` | refused as a second header |
| Has the name again, after an empty row and above a filled one  | `sku,2026`        | refused as a second header |
| Has the name again, and another of the header's names          | `price,sku`       | refused as a second header |
| Has the name again and no number, although the header has one  | `sku,name`        | refused as a second header |
| Has the name in another column and no number, as the first row | `name,sku`        | refused as a second header |
| Any other. A key that is the name, or `Total`, gets a hint.    | `sku,3`           | data                       |

A second header means that the first was a title or a preamble, or that the file has two tables. Only its author knows.

Rules for the data:

1. Empty rows and empty columns without a name are left out. So is a first column without a name that has row numbers,
   as pandas and R write it.
2. All rows must have the same number of cells. Otherwise a separator without quotes may have shifted some of them.
3. Cells stay as they are. But if the header has a space after or before each separator, such spaces are not part of
   any cell.
4. Databases write tabs and bars without quoting. So with those, a quoted cell is refused if each of its lines is a
   whole row.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice, pairwise
from typing import Any, NamedTuple

from replidict.cli.formats.source import FileEntry, InvalidFile, split_lines
from replidict.cli.formats.tables import name_among, no_such
from replidict.errors import brief, counted

SEPARATORS = ",;\t|"

HEADER_WITHIN = 100
"""The header must be within this many lines."""

_DECLARATION = re.compile(r'"?sep=([^\w"])"?[,;\t ]*', re.IGNORECASE)
"""A first line that declares the delimiter, such as `sep=;`."""

_QUOTED = re.compile(r'"[^"]*"')
"""Matches a part of a line that is in double quotes."""

_NUMBER = re.compile(r"[-+$€£]?[.,]?\d[\d\s.,:/%+TZeE-]*")
"""Matches a number, a date or a time."""

_DASHES = re.compile(r"[:-]*--[:-]*")
"""Matches the joined cells of a line that underlines the header, as in Markdown and the output of sqlcmd."""

_QUOTE_QUOTES = 'put a cell that has quotes in quotes, and double those inside it, as in "a 12"" record"'


class _Row(NamedTuple):
    """A row of a file, as it is read with one separator."""

    separator: str
    line: int
    cells: list[str]
    lines: list[str]
    """The row as it is written. A cell may contain line breaks."""

    @property
    def text(self) -> str:
        """All of `lines`."""
        return "".join(self.lines)

    @property
    def filled(self) -> list[str]:
        """The cells that are not empty, without spaces around them."""
        return [stripped for cell in self.cells if (stripped := cell.strip())]


def read_csv(chunks: Iterable[str], longest: int, key: str, hint: Callable[[str], object]) -> Iterator[FileEntry]:
    """Yield an entry for each row. `key` is the name of the column with the keys. `hint` gets remarks for the user,
    such as that a title was left out. Raises `InvalidFile`."""
    csv.field_size_limit(longest)
    key = key.strip()
    lines = split_lines(chunks, longest)
    beginning = [*islice(lines, HEADER_WITHIN)]
    separators = SEPARATORS
    if beginning and (declared := _DECLARATION.fullmatch(beginning[0].rstrip("\r\n"))):
        separators = declared[1]
        beginning[0] = "\n"
    *above, header = _up_to_header([_first_rows(beginning, separator) for separator in separators], key)
    _check_header(header, above)
    key = name_among(header.filled, key) or key
    if any(row.filled for row in above):
        hint(f"the header is on line {header.line}, so the text above it is not imported")
    end_of_header = header.line + len(header.lines) - 1
    rows = _rows_below(header, chain(beginning[end_of_header:], lines))
    yield from _entries(_data_rows(rows, header, key), header, key, hint)


def _rows(lines: Iterable[str], first_line: int, separator: str, **dialect: Any) -> Iterator[_Row]:
    """Yield the rows of these lines. Raises `InvalidFile` if one can't be parsed."""
    line = first_line
    lines_of_row: list[str] = []

    def remembered(text: str) -> str:
        lines_of_row.append(text)
        return text

    try:
        for cells in csv.reader(map(remembered, lines), delimiter=separator, **dialect):
            yield _Row(separator, line, cells, lines_of_row.copy())
            line += len(lines_of_row)
            lines_of_row.clear()
    except csv.Error as error:
        causes = "a quote is not closed, something other than the separator follows it, or a cell is too long"
        raise InvalidFile(f"{causes} ({error}): {_QUOTE_QUOTES}", line) from error


# -- the header -------------------------------------------------------------------------------------------------------


def _first_rows(lines: list[str], separator: str) -> list[_Row]:
    """Read some lines leniently, because this may be the wrong separator. The cells get no spaces around them."""
    rows: list[_Row] = []
    with suppress(InvalidFile):  # a cell is too long, which is reported if it comes after the header
        rows.extend(_rows(lines, 1, separator, skipinitialspace=separator != " "))
    return [row._replace(cells=[cell.strip() for cell in row.cells]) for row in rows]


def _up_to_header(readings: list[list[_Row]], key: str) -> list[_Row]:
    """Return the header and the rows above it. `readings` has the first rows for each separator."""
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
    rows = [row for reading in readings for row in reading if row.text.strip(f"{SEPARATORS} \r\n") and row.filled]
    if not rows:
        return InvalidFile("it is empty")
    # The header is probably the first of the rows with the most common shape.
    shapes = Counter((row.separator, len(row.filled)) for row in rows if len(row.filled) > 1)
    likely = max(rows, key=lambda row: (shapes[row.separator, len(row.filled)] > 1, len(row.filled)))
    if len(likely.filled) == 1 and key in likely.text.split():
        return InvalidFile("spaces can't separate its columns: use commas, semicolons or tabs", likely.line)
    return no_such("column", key, likely.filled)


def _check_header(header: _Row, above: list[_Row]) -> None:
    """Raise `InvalidFile` if a name is repeated, or a row above the header may be data."""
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


def _data_rows(rows: Iterator[_Row], header: _Row, key: str) -> Iterator[_Row]:
    """Yield the rows below the header that have data. Raises `InvalidFile` at a second header."""
    folded_key = key.casefold()
    above = header
    end = _Row(header.separator, 0, [], [])
    for row, below in pairwise(chain(rows, [end])):
        text = "".join(row.cells).replace(" ", "")
        is_left_out = not text.strip() or (above is header and _DASHES.fullmatch(text))
        may_name_key = folded_key in "".join(row.cells).casefold()  # a quick test, which most rows fail
        if may_name_key and len(header.filled) > 1 and folded_key in _names_in(row):
            is_left_out = _names_in(row) == _names_in(header)
            if not is_left_out and _is_second_header(row, above, below, header, folded_key):
                raise InvalidFile(
                    f"this line looks like a header, but line {header.line} names the column {brief(key)}, too. Remove "
                    "the lines above the real header, or split the file. If this line is data, rename that column",
                    row.line,
                )
        if not is_left_out:
            yield row
        above = row


def _names_in(row: _Row) -> list[str]:
    """Return the cells as they are compared with a header. Files that were joined may each have a byte order mark."""
    names = [cell.removeprefix("\ufeff").strip().casefold() for cell in row.cells]
    while not names[-1]:
        names.pop()
    return names


def _is_second_header(row: _Row, above: _Row, below: _Row, header: _Row, key: str) -> bool:
    """Whether a row that has the name of the key's column is not data (see the table of cases)."""
    names = _names_in(row)
    header_names = _names_in(header)
    has_other_width = not len(names) <= len(header_names) <= len(row.cells)
    begins_block = not above.filled and bool(below.filled)
    shared_names = set(filter(None, names)) & set(header_names)
    if has_other_width or begins_block or len(shared_names) > 1:
        return True
    is_in_other_column = names.index(key) != header_names.index(key)
    return not _has_number(row) and (_has_number(header) or (above is header and is_in_other_column))


def _has_number(row: _Row) -> bool:
    return any(map(_NUMBER.fullmatch, row.filled))


# -- the data ---------------------------------------------------------------------------------------------------------


def _rows_below(header: _Row, lines: Iterator[str]) -> Iterator[_Row]:
    """Yield all rows below the header. Raises `InvalidFile` if quotes may have merged some (rule 4)."""
    separator = header.separator
    may_lack_quoting = separator in "\t|" and '"' not in header.text
    has_spaces = _has_spaces(header, f"{separator} ")
    for row in _rows(lines, header.line + len(header.lines), separator, skipinitialspace=has_spaces, strict=True):
        if may_lack_quoting and len(row.lines) > 1 and _are_whole_rows(row.lines, header):
            last_line = row.line + len(row.lines) - 1
            raise InvalidFile(
                f"a quote opens a cell that ends on line {last_line:,}, but each of these lines looks like a row. If "
                f"they are rows, {_QUOTE_QUOTES}. If they are one cell, save the file with commas",
                row.line,
            )
        yield row


def _are_whole_rows(lines: list[str], header: _Row) -> bool:
    widths = {line.count(header.separator) + 1 for line in lines if line.strip("\r\n")}
    return widths == {len(header.cells)} and len(header.cells) > 1


def _has_spaces(header: _Row, spaced: str) -> bool:
    """Whether each separator is written as `spaced`, which has a space on one side of it (rule 3)."""
    spaces = _QUOTED.sub("name", header.text).count(spaced)
    return header.separator != " " and 0 < len(header.filled) - 1 <= spaces


def _entries(rows: Iterator[_Row], header: _Row, key: str, hint: Callable[[str], object]) -> Iterator[FileEntry]:
    names = header.cells[: len(_names_in(header))]
    unnamed = [index for index, name in enumerate(names) if not name]
    is_padded = _has_spaces(header, f" {header.separator}")
    doubtful_keys = {key.casefold(), "total", "totals", "grand total", "sum"}
    width = 0
    for row in rows:
        cells = row.cells
        if len(cells) < len(names) or "".join(cells[len(names) :]).strip():
            raise _wrong_width(row, f"the header on line {header.line} names {len(names)}")
        if not width and unnamed[:1] == [0] and cells[0].strip().isdecimal():
            hint("the first column has no name, so its row numbers are not imported")
        if width and len(cells) != width:
            raise _wrong_width(row, f"the rows above have {width}")
        width = len(cells)
        for index in unnamed:
            cell = cells[index].strip()
            if cell and not (index == 0 and cell.isdecimal()):
                why = f"column {index + 1} has a value, but no name: give it one on line {header.line}"
                raise InvalidFile(why, row.line)
        if is_padded:
            cells = [cell.rstrip(" ") for cell in cells]
        values = dict(zip(names, cells, strict=False))
        values.pop("", None)
        if not values[key].strip():
            raise InvalidFile(f"the key is missing: the column {brief(key)} is empty", row.line)
        if values[key].casefold() in doubtful_keys:
            hint(f"line {row.line:,} may be a header or a sum, but is imported under the key {brief(values[key])}")
        yield FileEntry(row.line, values.pop(key), values)


def _wrong_width(row: _Row, expected: str) -> InvalidFile:
    return InvalidFile(
        f"this row has {counted(len(row.cells), 'cell')}, but {expected}: give it one for each column, and put quotes "
        f"around any that contains {row.separator!r}",
        row.line,
    )
