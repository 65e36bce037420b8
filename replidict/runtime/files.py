"""Asks the file system what is there. Only "not found" means absent, and any other error raises `UnknownFileError`.

`Path.exists`, `os.path.isdir`, `glob`, `os.walk` and their like take every error for an absent file. A node would then
take a failing disk for an empty directory, so the package uses these functions instead.
"""

import errno
import os
import stat
from pathlib import Path
from typing import BinaryIO

from replidict.errors import UnknownFileError

_INVALID_NAME = 123
"""The error of Windows for a name that no file can have."""


def status_of(path: str | Path, *, follow_symlinks: bool = True) -> os.stat_result | None:
    """Return what `os.stat` does, or None if there is no such file."""
    try:
        return os.stat(path, follow_symlinks=follow_symlinks)
    except FileNotFoundError, NotADirectoryError, ValueError:  # the last for a name with a null byte
        return None
    except OSError as error:
        if error.errno == errno.ENAMETOOLONG or getattr(error, "winerror", None) == _INVALID_NAME:
            return None
        raise UnknownFileError(f"can't tell whether {path} exists: {error.strerror}") from error


def exists(path: str | Path, *, follow_symlinks: bool = True) -> bool:
    """Whether there is a file or a folder."""
    return status_of(path, follow_symlinks=follow_symlinks) is not None


def surely_exists(path: str | Path) -> bool:
    """Like `exists`, but False if that is unknown. Only for a caller that refuses to go on unless the file exists."""
    try:
        return exists(path)
    except UnknownFileError:
        return False


def is_file(path: str | Path) -> bool:
    """Whether there is a regular file, or a link to one."""
    status = status_of(path)
    return status is not None and stat.S_ISREG(status.st_mode)


def is_folder(path: str | Path, *, follow_symlinks: bool = True) -> bool:
    """Whether there is a folder."""
    status = status_of(path, follow_symlinks=follow_symlinks)
    return status is not None and stat.S_ISDIR(status.st_mode)


def names_in(folder: str | Path) -> list[str]:
    """Return the names in a folder. A missing folder has none."""
    try:
        return os.listdir(folder)
    except FileNotFoundError:
        return []
    except OSError as error:
        raise UnknownFileError(f"can't list {folder}: {error.strerror}") from error


def sizes_in(folder: str | Path) -> dict[str, int]:
    """Return the size of each file by its relative name, including those in subfolders. Links to folders are left
    out."""
    sizes: dict[str, int] = {}
    for name in names_in(folder):
        path = os.path.join(folder, name)
        status = status_of(path)
        if status is None:  # it has just been removed
            continue
        if not stat.S_ISDIR(status.st_mode):
            sizes[name] = status.st_size
        elif is_folder(path, follow_symlinks=False):
            sizes |= {f"{name}/{inner}": size for inner, size in sizes_in(path).items()}
    return sizes


def open_if_found(path: Path) -> BinaryIO | None:
    """Open a file for reading, or return None if there is none."""
    try:
        return path.open("rb")
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise UnknownFileError(f"can't open {path}: {error.strerror}") from error
