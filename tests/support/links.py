"""Symbolic links that the system refuses to follow."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch


@contextmanager
def refusing(link: Path, code: int = errno.ELOOP) -> Iterator[None]:
    """Make `stat` fail for paths through this link, as on a `nosymfollow` mount. The link itself can still be read."""
    real_stat = os.stat

    def stat(path, *, follow_symlinks=True, **options):
        is_through_link = isinstance(path, str | Path) and Path(path).is_relative_to(link)
        if is_through_link and (follow_symlinks or Path(path) != link):
            raise OSError(code, os.strerror(code), str(path))
        return real_stat(path, follow_symlinks=follow_symlinks, **options)

    with patch("os.stat", stat):
        yield
