"""The files that make a node's directory an archive.

`snapshots/` has the automatic snapshots. `history/ID/` has the segments of the log, and the file `committed`. The
newest entries are only in the node's Raft log. `ID` is the node's first id, so that the history of an earlier node in
the same directory is never continued. The file `archive-location` says where the node uploads to,
`archive-links` where the symbolic links in that path lead, `archive-seen` in which folder the node has seen data, and
`archive-checked` which of the archive's files it has found intact.
"""

import mmap
import os
import re
import struct
from collections.abc import Collection
from functools import partial
from pathlib import Path

from replidict.errors import StorageError, UnknownFileError
from replidict.runtime.files import exists, is_folder, names_in
from replidict.runtime.logging_thread import Logger
from replidict.runtime.progress import Progress, no_progress
from replidict.storage import schema, snapshot
from replidict.storage.archive.files import SegmentFile, SnapshotFile, format_time, listing, parse_time, read_segment
from replidict.storage.archive.places import Folder
from replidict.storage.archive.urls import without_credentials
from replidict.storage.atomic_files import open_database, owner_only_opener, read_small_file, remove
from replidict.storage.damage import FAILURES, is_unreadable
from replidict.storage.write_ahead_log import immutable_uri

logger = Logger(__name__)

SNAPSHOTS = "snapshots"
HISTORY = "history"
COMMITTED = "committed"
DAMAGED = "damaged"

LOCATION = "archive-location"
ROUTES = "archive-links"
SEEN = "archive-seen"
CHECKED = "archive-checked"

EXTRA = "-extra"
"""Marks a snapshot that was taken only for the history, and that may be deleted when the disk gets full."""

UNREADABLE = -1
"""The `index` of a snapshot that can't be read."""

_MARK = struct.Struct("<qq")  # index, term
_OLD_MARK = struct.Struct(">qq")  # as releases before 0.8.0 wrote it on big-endian machines

_NAME = re.compile(rf"(\d{{12,}})-(\d{{8}}T\d{{6}}Z)(?:{EXTRA})?\.db")


def node_ids(identity: schema.Identity, recovered: schema.Recovered | None) -> list[str]:
    """Return the ids that the node in a directory has had, the first one last. Each recovery gives it a new one."""
    return [identity.node_id, *(each.node_id for each in schema.old_clusters(recovered).values())]


def read_note(path: Path) -> str | None:
    """Return the text of one of the files about the archive, or None if there is none. Raises `StorageError`."""
    return os.fsdecode(read_small_file(path)) or None


def note_archive(directory: Path, location: str) -> None:
    """Record a node's `archive=` without credentials, so that `recover` can compare the directory with the archive."""
    if noted_archive(directory) != (public := without_credentials(location)):
        try:
            Folder(directory).write(LOCATION, os.fsencode(public))
        except OSError as error:  # a node must be able to start on a full disk
            logger.warning("%s can't be written, so `recover` will need --archive: %s", directory / LOCATION, error)


def noted_archive(directory: Path) -> str | None:
    """Return what `note_archive` has recorded, or None."""
    return read_note(directory / LOCATION)


def note_routes(directory: Path, location: str, routes: list[Path]) -> None:
    """Record the `FollowedPath.routes` to the archive that was given as `location`. Raises `OSError`."""
    if noted_routes(directory, location) != routes:
        content = "\0".join([location, *map(str, routes)])
        Folder(directory).write(ROUTES, os.fsencode(content))


def noted_routes(directory: Path, location: str) -> list[Path]:
    """Return what `note_routes` has recorded, if that was for this archive."""
    content = read_note(directory / ROUTES) or ""
    noted_location, *routes = content.split("\0")
    is_for_location = noted_location == location and bool(routes) and Path(location).is_relative_to(routes[0])
    return [*map(Path, routes)] if is_for_location else []


def forget_routes(directory: Path, location: str) -> None:
    """Remove what `note_routes` has recorded for this archive."""
    if noted_routes(directory, location):
        remove(directory / ROUTES)


def automatic_name(revision: int, seconds: float, extra: bool) -> str:
    """Return the name for an automatic snapshot that was complete at the time `seconds`."""
    return f"{revision:012d}-{format_time(seconds)}{EXTRA if extra else ''}.db"


def automatic_snapshots(directory: Path) -> list[tuple[SnapshotFile, str]]:
    """Return the automatic snapshots in a node's directory, oldest first, each with the id of the node that took it.
    Raises `StorageError` if it can't tell what a snapshot has, nor that it is damaged."""
    folder = directory / SNAPSHOTS
    snapshots = []
    for name in names_in(folder) if is_folder(folder) else ():
        if match := _NAME.fullmatch(name):
            path = folder / name
            try:
                with open_database(immutable_uri(path)) as db:
                    metadata = schema.load_metadata(db)
                index = metadata["applied"].index
                node_id = metadata["origin"].node_id
            except (KeyError, schema.Damage, *FAILURES) as error:
                if not exists(path):  # it has just been pruned
                    continue
                if not is_unreadable(error):
                    advice = "Check its permissions and the disk, or move it away"
                    raise UnknownFileError(f"can't open the snapshot {path}: {error}. {advice}") from error
                index = UNREADABLE
                node_id = ""
            file = SnapshotFile(f"{SNAPSHOTS}/{name}", index, revision=int(match[1]), time=parse_time(match[2]))
            snapshots.append((file, node_id))
    return sorted(snapshots, key=lambda pair: (pair[0].revision, pair[0].index, pair[0].time))


def snapshots_of(directory: Path, ids: Collection[str]) -> list[SnapshotFile]:
    """Return the `automatic_snapshots` of the node that has had these ids, and those that can't be read."""
    return [file for file, node_id in automatic_snapshots(directory) if not node_id or node_id in ids]


def check_file(
    folder: Folder, file: SnapshotFile | SegmentFile, check_abort: snapshot.AbortCheck = snapshot.never_abort
) -> None:
    """Read a whole snapshot or segment. Raises `StorageError` if it is damaged or can't be read."""
    if isinstance(file, SegmentFile):
        read_segment(folder, file)
    else:
        snapshot.check(folder.path / file.name, check_abort)


def damage_in_history(directory: Path, progress: Progress = no_progress) -> list[str]:
    """Check the snapshots and segments of a stopped node, and describe the damaged ones. Raises `OSError`."""
    files: list[SnapshotFile | SegmentFile] = [file for file, _ in automatic_snapshots(directory)]
    files += listing(f"{HISTORY}/{name}" for name in Folder(directory / HISTORY).names()).segments
    messages = []
    for checked, file in enumerate(files):
        try:
            check_file(Folder(directory), file, partial(progress, checked / len(files)))
        except StorageError as error:
            messages.append(str(error))
    return messages


class CommitMark:
    """The file `committed`: the index and the term of the last entry that a node has begun to apply.

    The Raft log can't say which of its last entries are committed. The file is mapped into memory, so that the node
    needs no system call to update it before it answers a write. It is never synced, so readers compare it with the log.
    """

    def __init__(self, path: Path) -> None:
        """Open or create the file. Raises `OSError`."""
        known = self.read(path)
        with open(path, "r+b" if exists(path) else "w+b", buffering=0, opener=owner_only_opener) as file:
            file.write(_MARK.pack(*known))  # this allocates the space
            self._map = mmap.mmap(file.fileno(), _MARK.size)

    def note(self, index: int, term: int) -> None:
        """Record that this entry is committed."""
        self._map[:] = _MARK.pack(index, term)

    def close(self) -> None:
        """Close the file. Idempotent."""
        self._map.close()

    @staticmethod
    def read(path: Path) -> tuple[int, int]:
        """Return the index and the term that the file records, or zeros if it is missing or the disk can't read it.
        Raises `StorageError` for other failures.

        The file has no checksum, so the caller must check that the log has such an entry. Even damaged numbers fit into
        SQLite's integers.
        """
        previous_content = None
        while True:  # until two reads agree, because the node may be changing a number
            content = read_small_file(path)
            if content == previous_content:
                content = content.ljust(_MARK.size, b"\0")
                # Releases before 0.8.0 may have written big-endian numbers. The wrong byte order gives huge ones.
                readings = _MARK.unpack_from(content), _OLD_MARK.unpack_from(content)
                return min(readings, key=lambda numbers: max(map(abs, numbers)))
            previous_content = content
