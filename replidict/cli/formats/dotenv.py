"""Reads `.env` files. Every value is a string.

The format has no specification. This reader takes what shells, Docker Compose and python-dotenv have in common: `#`
comments, `export`, and values that are bare, in single quotes (literal) or in double quotes (with escapes). Quoted
values may span lines. Unlike python-dotenv, it refuses a line that it can't read, and never uses the environment.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from replidict.cli.formats.source import FileEntry, InvalidFile
from replidict.errors import brief

_IGNORED = re.compile(r"(?>[\s\ufeff]++|#[^\n]*+)++")
_NAME = re.compile(r"(?:export[ \t]++(?!=))?([\w./-]++)[ \t]*+=")
_VALUE = re.compile(
    r"""[ \t]*+'(?P<single>[^']*+)'
      | [ \t]*+"(?P<double>(?>[^"\\]++|\\.)*+)"
      | (?![ \t]*+['"])(?P<bare>(?>[^ \t\n]++|[ \t]++(?![#\n]))*+)""",
    re.VERBOSE | re.DOTALL,
)
_END_OF_LINE = re.compile(r"[ \t]*+(?:#[^\n]*+)?(?:\n|\Z)")
_ESCAPE = re.compile(r"""\\([nrt"'$\\])""")
_ESCAPED = {"n": "\n", "r": "\r", "t": "\t"}
_VARIABLE = re.compile(r"\\.|\$(\{|\w++)", re.DOTALL)


def read_dotenv(text: str) -> Iterator[FileEntry]:
    """Read the entries of a `.env` file. Raises `InvalidFile`, which quotes no values, because they may be secrets."""
    earlier_names: set[str] = set()
    position = 0
    line = 1
    while position < len(text):
        end = _IGNORED.match(text, position)  # comments and blank lines
        if not end:
            if not (name := _NAME.match(text, position)):
                raise InvalidFile("a line of a .env file must have the form NAME=value", line)
            key = name[1]
            if not (value := _VALUE.match(text, name.end())):
                raise InvalidFile(f"the value of {brief(key)} has no closing quote", line)
            if not (end := _END_OF_LINE.match(text, value.end())):
                raise InvalidFile(f"the value of {brief(key)} continues after its closing quote", line)
            yield FileEntry(line, key, _unquote(value, key, line, earlier_names))
            earlier_names.add(key)
        line += text.count("\n", position, end.end())
        position = end.end()


def _unquote(value: re.Match[str], key: str, line: int, earlier_names: set[str]) -> str:
    """Return the string that a value stands for. Raises `InvalidFile` if it refers to a variable: either as `${NAME}`,
    or as `$NAME` with one of the `earlier_names` above it. Any other `$` is text, as in a password."""
    if value["single"] is not None:
        return value["single"]
    text = value["bare"].strip(" \t") if value["double"] is None else value["double"]
    if any(match[1] == "{" or match[1] in earlier_names for match in _VARIABLE.finditer(text)):
        raise InvalidFile(
            f"the value of {brief(key)} refers to a variable, and variables are not expanded: write the value out, or "
            "put it in single quotes to store it as it is",
            line,
        )
    return text if value["double"] is None else _ESCAPE.sub(lambda match: _ESCAPED.get(match[1], match[1]), text)
