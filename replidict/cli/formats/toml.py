"""Reads TOML files."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator

from replidict.cli.formats.input_limits import MAX_DIGITS, TEXT_PER_BYTE, TOO_DEEP, TOO_MANY_DIGITS
from replidict.cli.formats.source import FileEntry, InvalidFile, line_at, too_long
from replidict.cli.formats.strict import InexactNumber, exact_float
from replidict.cli.output import shortened
from replidict.fsm.values.decoding import MAX_DEPTH

# Closing quotes are optional, so that a string that is cut off is scanned only once.
_PART = r"""(?:[\w+-]++|"(?>[^"\\\n]++|\\.)*+"?|'[^'\n]*+'?)"""
"""The pattern of one part of a dotted name: a bare word or a quoted string."""

_TOKEN = re.compile(
    rf"""(?P<comment>\#[^\n]*+) | (?P<open>[\[{{]) | (?P<close>[\]}}])
      | "{{3}}(?>[^"\\]++|\\.|"(?!"{{2}}))*+"{{0,5}}
      | '{{3}}(?>[^']++|'(?!'{{2}}))*+'{{0,5}}
      | {_PART}(?>[ \t]*+\.[ \t]*+{_PART}){{0,{MAX_DEPTH}}}+(?P<too_deep>[ \t]*+\.[ \t]*+{_PART})?""",
    re.VERBOSE | re.DOTALL,
)
"""Matches a comment, a bracket, a multi-line string, or a dotted name. Numbers and other strings count as names."""


class NotToml(InvalidFile):
    """The file is not valid TOML, so it may have another format."""


def read_toml(text: str, longest_entry: int) -> Iterator[FileEntry]:
    """Read the top-level keys of a TOML file. Raises `InvalidFile`."""
    _check_tokens(text, longest_entry)
    try:
        table = tomllib.loads(text, parse_float=exact_float)
    except InexactNumber as error:
        raise error.located(text) from None
    except RecursionError:
        raise InvalidFile(TOO_DEEP) from None
    except ValueError as error:
        why, bracket, where = str(error).rpartition(" (at ")
        raise NotToml(f"not valid TOML: {shortened(why, 200)}{bracket}{where}") from error
    return (FileEntry(None, key, value) for key, value in table.items())


def _check_tokens(text: str, longest_entry: int) -> None:
    """Refuse what `tomllib` can't handle. Its time and memory are quadratic in the parts of a dotted key. It needs
    over a hundred bytes for each digit of a number, and minutes for an array that is far too large for a node."""
    depth = 0
    item_count = 0
    for token in _TOKEN.finditer(text):
        start, end = token.span()
        if token.lastgroup == "open":
            depth += 1
        elif token.lastgroup == "close":
            depth -= 1
        if not depth:
            item_count = 0
        elif token.lastgroup not in ("comment", "close"):
            item_count += 1
        if item_count > longest_entry // TEXT_PER_BYTE:
            raise InvalidFile("this array or table has more items than a value can hold", line_at(text, start))
        if token["too_deep"]:
            raise InvalidFile(TOO_DEEP, line_at(text, start))
        if end - start > MAX_DIGITS and text[start] in "+-0123456789":
            raise InvalidFile(TOO_MANY_DIGITS, line_at(text, start))
        if end - start > longest_entry:
            raise too_long(longest_entry, line_at(text, start))
