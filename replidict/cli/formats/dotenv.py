"""Reads `.env` files. Every value is a string.

The format has no specification. This reader takes what shells, Docker Compose and python-dotenv have in common: `#`
comments, `export`, and values that are bare, in single quotes (literal) or in double quotes (with escapes). Quoted
values may span lines. Unlike python-dotenv, it refuses a line that it can't read, and never uses the environment.
"""

import re
from collections.abc import Iterator

from replidict.cli.formats.source import FileEntry, InvalidFile
from replidict.text import brief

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
    """Read the entries of a `.env` file. Raises `InvalidFile`."""
    earlier_names: set[str] = set()
    position = 0
    line = 1
    while position < len(text):
        if ignored := _IGNORED.match(text, position):  # comments and blank lines
            end = ignored.end()
        else:
            key, value, end = _assignment_at(text, position, line)
            yield FileEntry(line, key, _unquote(value, key, line, earlier_names))
            earlier_names.add(key)
        line += text.count("\n", position, end)
        position = end


def _assignment_at(text: str, position: int, line: int) -> tuple[str, re.Match[str], int]:
    """Parse `NAME=value`. Returns the name, the match of `_VALUE`, and where the next line begins."""
    if not (name := _NAME.match(text, position)):
        raise InvalidFile("a line of a .env file must have the form NAME=value", line)
    key = name[1]
    if not (value := _VALUE.match(text, name.end())):
        raise InvalidFile(f"the value of {brief(key)} has no closing quote", line)
    if not (end_of_line := _END_OF_LINE.match(text, value.end())):
        raise InvalidFile(f"the value of {brief(key)} continues after its closing quote", line)
    return key, value, end_of_line.end()


def _unquote(value: re.Match[str], key: str, line: int, earlier_names: set[str]) -> str:
    """Return the string that a value stands for. Raises `InvalidFile` if it refers to a variable: either as `${NAME}`,
    or as `$NAME` with one of the `earlier_names` above it. Any other `$` is text, as in a password."""
    if value["single"] is not None:
        return value["single"]
    is_bare = value["double"] is None
    text = value["bare"].strip(" \t") if is_bare else value["double"]
    after_dollars = (match[1] for match in _VARIABLE.finditer(text))
    if any(word == "{" or word in earlier_names for word in after_dollars):
        raise InvalidFile(
            f"the value of {brief(key)} refers to a variable, and variables are not expanded: write the value out, or "
            "put it in single quotes to store it as it is",
            line,
        )
    if is_bare:
        return text
    return _ESCAPE.sub(lambda match: _ESCAPED.get(match[1], match[1]), text)
