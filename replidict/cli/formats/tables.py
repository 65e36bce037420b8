"""What CSV files, JSON records and SQLite tables have in common: one of their columns has the keys."""

from collections.abc import Collection
from typing import Any

from replidict.cli.formats.source import FileEntry, InvalidFile
from replidict.text import brief


def name_among(present: Collection[str], name: str) -> str | None:
    """Return the name of a column or a table as the file spells it, or None. As in SQL, case doesn't matter."""
    if name in present:
        return name
    return next((each for each in present if each.casefold() == name.casefold()), None)


def existing_name(what: str, name: str, present: Collection[str]) -> str:
    """Like `name_among`, but raises `InvalidFile` if there is no such name."""
    if (found := name_among(present, name)) is None:
        listed = ", ".join(map(brief, present)) or "none"
        raise InvalidFile(f"it has no {what} {brief(name)}. It has {listed}")
    return found


def entry_of_row(row: dict[str, Any], column: str, text_keys: bool, line: int | None = None) -> FileEntry:
    """Take the key out of a row. With `text_keys`, an integer becomes a string. Raises `InvalidFile` without one."""
    key = row.pop(column, None)
    if key is None or (isinstance(key, str) and not key.strip()):
        raise InvalidFile(f"the key is missing: the column {brief(column)} is empty", line)
    return FileEntry(line, str(key) if text_keys and isinstance(key, int) else key, row)
