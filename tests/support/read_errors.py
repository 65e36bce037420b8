"""Makes one look at the file system fail. It needs no permissions, so it works for root, too."""

import builtins
import io
import os
import sqlite3
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from unittest import mock

from replidict.runtime.operating_system import sqlite_uri

CALLS = [
    (os, "stat"), (os, "lstat"), (os, "listdir"), (os, "scandir"), (os, "open"), (io, "open"), (builtins, "open"),
    (sqlite3, "connect"),
]  # fmt: skip


class ReadError:
    """The failure of one `stat`, listing or opening below a folder, in any thread. They are numbered from 0."""

    def __init__(self, folder: Path, number: int, code: int) -> None:
        self._prefixes = (str(folder), sqlite_uri(folder))
        self._number = number
        self._code = code
        self._numbers = count()
        self.cause = ""
        """The text of the error, once it was raised."""
        self.where = ""
        """The call that has failed, with its stack."""

    @contextmanager
    def armed(self) -> Iterator[None]:
        """Count the calls in this block, and make the chosen one fail."""
        with ExitStack() as patches:
            for module, name in CALLS:
                patches.enter_context(mock.patch.object(module, name, self._failing(getattr(module, name))))
            yield

    def _failing(self, call):
        def failing(path=".", *arguments, **named):
            if str(path).startswith(self._prefixes) and next(self._numbers) == self._number:
                self.where = f"{''.join(traceback.format_stack(limit=7)[:-1])}{call.__name__}({path}) has failed"
                error = OSError(self._code, os.strerror(self._code), str(path))
                self.cause = error.strerror
                if call.__name__ == "connect":  # SQLite doesn't say why
                    self.cause = "unable to open database file"
                    error = sqlite3.OperationalError(self.cause)
                    error.sqlite_errorcode = sqlite3.SQLITE_CANTOPEN
                raise error
            return call(path, *arguments, **named)

        return failing
