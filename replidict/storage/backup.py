"""The file of a backup, as the program that asked for it sees it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from replidict.errors import ReplidictError


@dataclass(frozen=True)
class Backup:
    """Describes a backup file that `ReplicatedDict.backup` has written. `ReplicatedDict.restore` can read the file."""

    path: Path
    """The path of the file."""

    revision: int
    """The revision of the last change in the backup. All earlier changes are in the backup, too."""

    index: int
    """The index of the last log entry that the backup includes."""

    keys: int
    """The number of keys."""

    size: int
    """The size of the file, in bytes."""


def not_made(target: Path, error: BaseException | str) -> ReplidictError:
    """Return the error for a backup that could not be made."""
    return ReplidictError(f"{target}: no backup was made: {error}. The node keeps running")
