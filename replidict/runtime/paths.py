"""Paths that users give: what `~` means."""

from __future__ import annotations

import os
from pathlib import Path

from replidict.runtime.logging_thread import Logger

logger = Logger(__name__)

FILE_NAME = "replidict.db"
"""The name of the database in a node's directory."""


def expand_home(path: str | os.PathLike[str]) -> Path:
    """Replace a leading `~` or `~user` with the home directory, as a shell does. The result never begins with `~`, so
    it is safe to pass it to this function again.

    Releases up to 0.3.0 took `~` for the name of a folder in the working directory. If there is a node or a file at
    that path, it is still used, so that a program does not start over with an empty dict.

    Raises `TypeError` if `path` is not a path, or `ValueError` if the home directory is unknown.
    """
    literal = Path(path)
    text = os.fspath(path)
    if not str(literal).startswith("~"):
        return literal
    expanded = os.path.expanduser(text)
    if os.path.isfile(literal) or os.path.exists(literal / FILE_NAME):
        if expanded != text:
            logger.warning(
                "%s is taken as %s, because that exists. To use the home directory instead, move it to %s",
                text, literal.absolute(), expanded,
            )  # fmt: skip
    elif expanded != text:
        return Path(expanded)
    elif text.startswith("~") and literal.parts[0] == "~":
        raise ValueError(f"{text}: this user has no home directory: set HOME, or give the full path")
    return literal.absolute()
