"""Reads CSV and TSV files, as spreadsheets and people save them.

The header is found by the name of the key's column, within the first `HEADER_WITHIN` lines. The separator is the one
with which a row has that name, unless Excel's line `sep=` names it. The first case that fits a row counts. The
examples are for `--key sku`:

| Row                                                           | Example           | It is                 |
|---------------------------------------------------------------|-------------------|-----------------------|
| The first that has the name, and other cells                  | `sku,price`       | the header            |
| Has only the name, and no row has it with other cells         | `sku`             | the header            |
| Above the header: narrower, or set apart by an empty row      | `Prices`          | a title: left out     |
| Above the header: any other                                   | `id,kind`         | perhaps data: refused |
| Right below the header: only dashes, with three in a row      | `---,-----`       | left out              |
| Below a header that has only the name                         | `sku`             | data                  |
| Is the header again                                           | `sku,price`       | left out              |
| Has the header's names in another order or case               | `Price,SKU`       | a second header       |
| Has the name, and more or fewer cells than the header         | `sku,a,b`         | a second header       |
| Has the name in another column, among the header's names      | `price,sku,stock` | a second header       |
| Has the name in another column, set apart from a title        | `name,sku`        | a second header       |
| Has the name in another column, between a title and a number  | `sku,price`       | a second header       |
| Has the name in another column                                | `tea,sku`         | data, with a hint     |
| Has the name, and another of the header's names               | `sku,price,stock` | a second header       |
| Has the name, after an empty row and right above a filled one | `sku,2026`        | a second header       |
| Has the name and a number                                     | `sku,3`           | data, with a hint     |
| Has the name, below a header with a number                    | `sku,name`        | a second header       |
| Has the name, or the key `Total`                              | `Total,7`         | data, with a hint     |
| Any other                                                     | `tea,3`           | data                  |

A second header is refused. Either the first was a title or a preamble, or the file has two tables, and only its author
knows which.

Rules for the data:

1. Empty rows and empty columns without a name are left out. pandas and R write their index as a first column without a
   name. If that begins with 0 or 1, it must have only whole numbers, and is left out. Any other index is kept under
   the empty name.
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
from replidict.text import brief, counted

SEPARATORS = ",;\t|"

HEADER_WITHIN = 100
"""The header must be within this many lines."""

_DECLARATION = re.compile(r'"?sep=([^\w"])"?[,;\t ]*', re.IGNORECASE)
"""A first line that declares the delimiter, such as `sep=;`."""

_QUOTED = re.compile(r'"[^"]*"')
"""Matches a part of a line that is in double quotes."""

_NUMBER = re.compile(r"[-+$€£]?[.,]?\d[\d\s.,:/%+TZeE-]*")
"""Matches a number, a date or a time."""

_DASHES = re.compile(r":?-+:?")
"""Matches a cell of a line that underlines the header, as in Markdown and the output of sqlcmd."""

_SUMS = {"total", "totals", "grand total", "sum"}

_QUOTE_QUOTES = 'put a cell that has quotes in quotes, and double those inside it, as in "a 12"" record"'

_Hint = Callable[[str], object]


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
    def next_line(self) -> int:
        """The line below the row."""
        return self.line + len(self.lines)

    @property
    def filled(self) -> list[str]:
        """The cells that are not empty, without spaces around them."""
        return [stripped for cell in self.cells if (stripped := cell.strip())]


def read_csv(chunks: Iterable[str], longest: int, key: str, hint: _Hint) -> Iterator[FileEntry]:
    """Yield an entry for each row. `key` is the name of the column with the keys. `hint` gets remarks for the user,
    such as that a title was left out. Raises `InvalidFile`."""
    csv.field_size_limit(longest)
    key = key.strip()
    lines = split_lines(chunks, longest)
    first_lines = [*islice(lines, HEADER_WITHIN)]
    separators = SEPARATORS
    if first_lines and (declared := _DECLARATION.fullmatch(first_lines[0].rstrip("\r\n"))):
        separators = declared[1]
        first_lines[0] = "\n"
    *above, header = _up_to_header([_first_rows(first_lines, separator) for separator in separators], key)
    _check_header(header, above)
    key_column = name_among(header.filled, key) or key
    if any(row.filled for row in above):
        hint(f"the header is on line {header.line}, so the text above it is not imported")
    rows = _rows_below(header, chain(first_lines[header.next_line - 1 :], lines))
    yield from _entries(_data_rows(rows, header, {key, key_column}, hint), header, key_column, hint)


def _rows(lines: Iterable[str], first_line: int, separator: str, **dialect: Any) -> Iterator[_Row]:
    """Yield the rows of these lines. Raises `InvalidFile` if one can't be parsed."""
    line = first_line
    lines_of_row: list[str] = []

    def remembered(text: str) -> str:
        if not lines_of_row:
            text = text.removeprefix("\ufeff")  # files that were joined may each have a byte order mark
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
    # Each candidate is a list of rows, the last of which has the name of the key's column.
    candidates: list[list[_Row]] = []
    for rows in readings:
        candidates += [rows[: index + 1] for index, row in enumerate(rows) if name_among(row.filled, key)]
    if not candidates:
        raise _without_header(readings, key)
    # A row that has nothing but this name is a title, unless there is no other column.
    multi_column = [rows for rows in candidates if len(rows[-1].filled) > 1]
    earliest = min(multi_column or candidates, key=lambda rows: rows[-1].line)
    header = earliest[-1]
    separators = [rows[-1].separator for rows in multi_column if rows[-1].line == header.line]
    if len(separators) > 1:
        choices = " or ".join(map(repr, separators))
        raise InvalidFile(
            f"the separator could be {choices}: add a first line such as sep={separators[0]}", header.line
        )
    return earliest


def _without_header(readings: list[list[_Row]], key: str) -> InvalidFile:
    rows = [row for reading in readings for row in reading if row.text.strip(f"{SEPARATORS} \r\n") and row.filled]
    if not rows:
        return InvalidFile("it is empty")
    if rows[0].text.lstrip().startswith("{"):
        return InvalidFile("this looks like JSON: leave out --key, or put the records into one array, as `jq -s` does")
    # The header is probably the first of the rows with the most common shape.
    shapes = Counter((row.separator, len(row.filled)) for row in rows if len(row.filled) > 1)
    likely_header = max(rows, key=lambda row: (shapes[row.separator, len(row.filled)] > 1, len(row.filled)))
    if len(likely_header.filled) == 1 and key in likely_header.text.split():
        return InvalidFile("spaces can't separate its columns: use commas, semicolons or tabs", likely_header.line)
    return no_such("column", key, likely_header.filled)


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


def _data_rows(rows: Iterator[_Row], header: _Row, spellings: set[str], hint: _Hint) -> Iterator[_Row]:
    """Yield the rows that have data. `spellings` has the name of the key's column, as the user and the header write it.
    Raises `InvalidFile` at a second header."""
    key_name = min(spellings).casefold()  # the spellings differ only in case
    above = header
    has_hinted = False
    end_of_file = _Row(header.separator, line=0, cells=[], lines=[])
    for row, below in pairwise(chain(rows, [end_of_file])):
        if above is header and _is_underline(row):
            hint(f"line {row.line} has only dashes, so it is not imported")
            continue
        may_be_header = key_name in row.text.casefold() and len(header.filled) > 1  # a quick test, which most rows fail
        if may_be_header:
            if _names_in(row) == _names_in(header):  # the header is repeated, as in files that were joined
                continue
            if _is_second_header(row, above, below, header, spellings):
                raise InvalidFile(
                    f"this line looks like a header, but so does line {header.line}. Remove the lines above the real "
                    "header, or split the file. If this line is data, give the key's column another name",
                    row.line,
                )
            if not has_hinted and key_name in map(str.casefold, row.filled):
                hint(f"line {row.line:,} is imported as data, although it has the name of the key's column")
                has_hinted = True
        yield row
        above = row


def _is_underline(row: _Row) -> bool:
    return "---" in row.text and all(map(_DASHES.fullmatch, row.filled))


def _names_in(row: _Row) -> list[str]:
    """Return the cells up to the last one that is not empty, without spaces around them."""
    names = [cell.strip() for cell in row.cells]
    while not names[-1]:
        names.pop()
    return names


def _is_second_header(row: _Row, above: _Row, below: _Row, header: _Row, spellings: set[str]) -> bool:
    """Whether a row looks like a header rather than data. `spellings` has the ways to write the name of the key's
    column. `above` and `below` are the nearest rows that are not empty. The module's docstring has examples."""
    # The header's names in another order or case.
    if sorted(map(str.casefold, row.filled)) == sorted(map(str.casefold, header.filled)):
        return True
    names = _names_in(row)
    header_names = _names_in(header)
    if spellings.isdisjoint(names):  # every other kind of header has the name of the key's column
        return False
    if len(names) > len(header_names) or len(row.cells) < len(header_names):
        return True
    key_column = next(index for index, name in enumerate(header_names) if name in spellings)
    key = row.cells[key_column].strip()
    shared_names = set(row.filled).intersection(header.filled)
    begins_block = above.next_line < row.line and row.next_line == below.line  # an empty row is only above it
    if key in spellings:
        has_data_above = _has_number(header) and not _has_number(row)
        return bool(shared_names - spellings) or begins_block or has_data_above

    # Another column has the name. That is common in data, such as the role "user" in a table of users.
    if key in shared_names or 2 * len(shared_names) > len(header.filled):  # the columns are swapped
        return True
    may_be_title = key_column > 0 and " " in header_names[0]  # such as "Prices by region, sku"
    key_below = below.cells[key_column].strip() if key_column < len(below.cells) else ""
    if may_be_title and not _has_number(row) and _NUMBER.fullmatch(key_below):  # such as "price" above "3"
        return True
    if above is not header:
        return may_be_title and begins_block
    spaced = f"{header.separator} "
    is_set_apart = header.next_line < row.line or (spaced in header.text and spaced not in row.text)
    return begins_block or (may_be_title and is_set_apart)


def _has_number(row: _Row) -> bool:
    return any(map(_NUMBER.fullmatch, row.filled))


# -- the data ---------------------------------------------------------------------------------------------------------


def _rows_below(header: _Row, lines: Iterator[str]) -> Iterator[_Row]:
    """Yield the rows below the header that are not empty. Raises `InvalidFile` if a quote may have joined several
    rows into one cell, because databases write tabs and bars without quoting."""
    separator = header.separator
    has_quoted_name = any(cell.startswith('"') for cell in header.text.split(separator))
    may_lack_quoting = separator in "\t|" and len(header.filled) > 1 and not has_quoted_name
    has_spaces = _has_spaces(header, f"{separator} ")
    for row in _rows(lines, header.next_line, separator, skipinitialspace=has_spaces, strict=True):
        if may_lack_quoting and len(row.lines) > 1 and all(_is_whole_row(line, header) for line in row.lines):
            raise InvalidFile(
                f"a quote opens a cell that ends on line {row.next_line - 1:,}, but each of these lines looks like a "
                f"row. If they are rows, {_QUOTE_QUOTES}. If they are one cell, save the file with commas",
                row.line,
            )
        if "".join(row.cells).strip():
            yield row


def _is_whole_row(line: str, header: _Row) -> bool:
    """Whether a line is empty, or has a cell for each name if its quotes are taken for text."""
    cells = line.split(header.separator)
    width = len(_names_in(header))
    return not line.strip() or (len(cells) >= width and not "".join(cells[width:]).strip())


def _has_spaces(header: _Row, spaced: str) -> bool:
    """Whether each separator is written as `spaced`, which has a space on one side of it."""
    spaces = _QUOTED.sub("name", header.text).count(spaced)
    return header.separator != " " and 0 < len(header.filled) - 1 <= spaces


def _entries(rows: Iterator[_Row], header: _Row, key: str, hint: _Hint) -> Iterator[FileEntry]:
    """Yield an entry for each row of data. Its key is the cell in the column `key`, and its value is a dict of the
    other cells. Raises `InvalidFile` if a row doesn't fit the header."""
    if (first_row := next(rows, None)) is None:
        return
    columns = _Columns(header, first_row)
    if columns.has_row_numbers:
        hint("the first column has no name, and seems to have row numbers, so it is not imported")
    for row in chain([first_row], rows):
        columns.check(row)
        values = columns.values_of(row)
        row_key = values.pop(key)
        if not row_key.strip():
            raise InvalidFile(f"the key is missing: the column {brief(key)} is empty", row.line)
        if row_key.casefold() in _SUMS:
            hint(f"line {row.line:,} may be a sum of other rows, but is imported under the key {brief(row_key)}")
        yield FileEntry(row.line, row_key, values)


class _Columns:
    """The columns of a table, as its header and its first row of data show them."""

    def __init__(self, header: _Row, first_row: _Row) -> None:
        names = _names_in(header)
        self._header_line = header.line
        self._header_width = len(names)
        self._row_width = len(first_row.cells)
        self._is_padded = _has_spaces(header, f" {header.separator}")  # the columns are aligned with spaces
        # pandas and R write their index as a first column without a name. It is imported unless it is empty or has row
        # numbers. Other columns without a name are skipped, and must be empty.
        first_index_cell = "" if names[0] else first_row.cells[0].strip()
        self.has_row_numbers = first_index_cell in ("0", "1")
        self._skipped = [column for column, name in enumerate(names) if not name]
        if first_index_cell and not self.has_row_numbers:
            self._skipped.remove(0)
        self._by_name = {name: column for column, name in enumerate(names) if column not in self._skipped}

    def check(self, row: _Row) -> None:
        """Raise `InvalidFile` if a row has another width, or a value in a column that is skipped."""
        cells = row.cells
        text_beyond_header = "".join(cells[self._header_width :]).strip()
        if len(cells) < self._header_width or text_beyond_header:
            raise _wrong_width(row, f"the header on line {self._header_line} names {self._header_width}")
        if len(cells) != self._row_width:
            raise _wrong_width(row, f"the rows above have {self._row_width}")
        for column in self._skipped:
            cell = cells[column].strip()
            is_row_number = column == 0 and self.has_row_numbers and cell.isdecimal()
            if cell and not is_row_number:
                why = f"column {column + 1} has a value, but no name: give it one on line {self._header_line}"
                raise InvalidFile(why, row.line)

    def values_of(self, row: _Row) -> dict[str, str]:
        """Return the cells of a row by the names of their columns."""
        cells = [cell.rstrip(" ") for cell in row.cells] if self._is_padded else row.cells
        return {name: cells[column] for name, column in self._by_name.items()}


def _wrong_width(row: _Row, expected: str) -> InvalidFile:
    return InvalidFile(
        f"this row has {counted(len(row.cells), 'cell')}, but {expected}: give it one for each column, and put quotes "
        f"around any that contains {row.separator!r}",
        row.line,
    )
