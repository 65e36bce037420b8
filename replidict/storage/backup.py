"""Creates the file of a backup, and describes it for the caller of `ReplicatedDict.backup`."""

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from replidict.errors import ReplidictError
from replidict.storage.atomic_files import new_file
from replidict.storage.damage import descriptors_advice
from replidict.storage.snapshot import Snapshot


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


def make_backup(path: str | os.PathLike[str], write: Callable[[Path, Path], Snapshot]) -> Backup:
    """Create the file of a backup. `write` gets a temporary path to write to, and the final path for its errors.

    Raises `FileExistsError` if the file exists, or `ReplidictError` if it can't be written.
    """
    try:
        with new_file(path) as (temporary, target):
            snapshot = write(temporary, target)
    except FileExistsError:
        raise
    except OSError as error:
        raise not_made(Path(path), error) from error
    return Backup(target, snapshot.revision, snapshot.index, snapshot.keys, snapshot.size)


def not_made(target: Path, error: BaseException | str) -> ReplidictError:
    """Return the error for a backup that could not be made."""
    return ReplidictError(f"{target}: no backup was made: {error}. {descriptors_advice() or 'The node keeps running'}")
