"""The files that a repair uses. They are separate from the database, which may be unreadable.

`member` says who a node is, and where the other members are. `repair` records how far the latest repair has come. Both
are synced, and have a checksum. The folder `damaged` keeps what a repair has replaced.
"""

import os
import stat
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from replidict.errors import StorageError
from replidict.runtime.files import exists, is_folder
from replidict.runtime.operating_system import sync
from replidict.runtime.paths import FILE_NAME
from replidict.storage import high_water_mark, last_run
from replidict.storage.archive.node_files import DAMAGED, HISTORY, SNAPSHOTS
from replidict.storage.atomic_files import read_small_file, write_atomically
from replidict.storage.damage import file_advice
from replidict.storage.database import UNSYNCED
from replidict.storage.directory import MEMBER as MEMBER

REPAIR = "repair"

NODE_FILES = (
    FILE_NAME,
    f"{FILE_NAME}-wal",
    f"{FILE_NAME}-shm",
    high_water_mark.NAME,
    UNSYNCED,
    last_run.NAME,
    MEMBER,
    SNAPSHOTS,
    HISTORY,
)
"""What a repair moves. The database goes first, because without its log and its mark it may look intact."""


class MemberFacts(msgspec.Struct, frozen=True):
    """The content of the file `member`."""

    cluster_id: str
    origin: str
    """See `DictCopy.origin`. It tells apart two clusters that were created at the same addresses."""
    node_id: str
    address: str
    peers: list[str]
    """The addresses of the other members."""


class RepairRecord(msgspec.Struct, frozen=True):
    """The content of the file `repair`."""

    stage: Literal["asking", "moving", "joining", "admitted"]
    """Nothing is written while the node is still `asking` for a leader's approval."""
    old: MemberFacts
    new_id: str
    at: float
    """When the repair began, in seconds since the epoch."""
    finding: str
    """What was damaged."""
    applied: int
    """The old node had applied the log at least up to this index."""
    applied_term: int
    """See `HighWaterMark.applied_term`."""
    folder: str
    """Where the old node's files go, relative to the directory."""
    voter: bool = False
    """Whether the old node was allowed to get a vote, according to the leader."""


def read_record[Record: (MemberFacts, RepairRecord)](path: Path, kind: type[Record]) -> Record | None:
    """Return the record in a file, or None if the file is missing or damaged. Raises `StorageError`."""
    checksum, _, data = read_small_file(path).partition(b" ")
    return msgspec.json.decode(data, type=kind) if checksum == b"%08x" % zlib.crc32(data) else None


def write_record(path: Path, record: MemberFacts | RepairRecord) -> None:
    """Replace a file, and return once that is on disk. Raises `StorageError`."""
    data = msgspec.json.encode(record)
    write_atomically(path, f"{zlib.crc32(data):08x} {data.decode()}")


def unused_folder(directory: Path, new_id: str) -> str:
    """Return where a repair can put the files without replacing those of an earlier one."""
    is_used = any(exists(directory / DAMAGED / name) for name in NODE_FILES)
    return f"{DAMAGED}/before-{new_id}" if is_used else DAMAGED


def _is_elsewhere(folder: Path) -> bool:
    """Whether a folder is a link or a mount point."""
    status = folder.lstat()
    return stat.S_ISLNK(status.st_mode) or status.st_dev != folder.parent.stat().st_dev


def set_aside(path: Path, folder: Path) -> None:
    """Move a file or folder into `folder` if it exists, and sync that. Raises `StorageError`.

    Snapshots and history stay if they are on another volume. A new node doesn't mistake them for its own.
    """
    target = folder / path.name
    try:
        must_stay = is_folder(path) and (_is_elsewhere(path) or exists(target))
        if must_stay or not exists(path, follow_symlinks=False):
            return
        if not is_folder(folder):
            folder.mkdir(mode=0o700, parents=True)
        sync(folder.parent)
        # Without a journal, a power cut during a rename between two folders may leave both names, or neither.
        with suppress(OSError):  # folders have no hard links, and neither have some file systems
            os.link(path, target)
        sync(folder)
        path.replace(target)
        sync(folder)
        path.unlink(missing_ok=True)  # renaming a file to another link of itself does nothing
        sync(path.parent)
    except OSError as error:
        raise StorageError(f"{path}: could not be moved to {folder}: {error}. {file_advice()}") from error
