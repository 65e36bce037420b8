"""Reads TOML files."""

import re
import tomllib
from collections.abc import Iterator

from replidict.cli.formats.input_limits import MAX_DIGITS, MAX_TOKENS, TOO_DEEP, TOO_MANY_DIGITS, why_unreadable
from replidict.cli.formats.source import FileEntry, InvalidFile, line_at
from replidict.fsm.values.decoding import MAX_DEPTH
from replidict.fsm.values.strict_parsing import InvalidNumber, exact_float

_PART = r"""(?:[\w-]++|"(?>[^"\\\n]++|\\.)*+"|'[^'\n]*+')"""
_DEEP_KEY = re.compile(rf"(?:^|[\[{{,])(?>[ \t]*+{_PART}[ \t]*+\.){{{MAX_DEPTH + 1}}}", re.MULTILINE)
"""A dotted key with too many parts. `tomllib` needs quadratic time and memory for it."""

_LONG_NUMBER = re.compile(rf"(?:^|[=:,(\[{{])[ \t]*+[+-]?\d[\w.]{{{MAX_DIGITS}}}", re.MULTILINE)


def read_toml(text: str) -> Iterator[FileEntry]:
    """Read the top-level keys of a TOML file. Raises `InvalidFile`."""
    if text.count(",") > MAX_TOKENS:  # `tomllib` would need minutes for the largest arrays
        raise InvalidFile(f"it has more than {MAX_TOKENS:,} commas: split it, or convert it to JSON")
    for pattern, why in ((_DEEP_KEY, TOO_DEEP), (_LONG_NUMBER, TOO_MANY_DIGITS)):
        if found := pattern.search(text):
            raise InvalidFile(why, line_at(text, found.start()))
    try:
        table = tomllib.loads(text, parse_float=exact_float)
    except tomllib.TOMLDecodeError as error:
        raise InvalidFile(f"it is not valid TOML: {error}") from error
    except InvalidNumber as error:
        raise InvalidFile(str(error), line_at(text, text.find(error.text))) from None
    except (ValueError, RecursionError) as error:
        raise InvalidFile(why_unreadable(error)) from None
    return (FileEntry(None, key, value) for key, value in table.items())
