"""Finds the damaged files among a cluster's uploads.

Rules:

1. Each upload is read back, and counts only then. If it comes back damaged, it has failed. A process may end between
   the two, so the segments that other processes have uploaded are read once, the latest first. So is the newest
   snapshot.
2. A file whose size has changed is read again. A damaged file counts as missing, and is deleted once the latest state
   can be restored again.
3. The node remembers across restarts which files were intact, so that short runs don't each download them. It keeps a
   *fingerprint* of each file's location, size and modification time, and reads the file again if that has changed.
4. A lost segment may be uploaded again under the same name. So segments are not remembered if the storage tells no
   modification times. The name of a snapshot includes its time.
"""

import hashlib
from contextlib import suppress

from replidict.errors import StorageError
from replidict.runtime.logging_thread import Logger
from replidict.storage.archive.coverage import since_snapshot
from replidict.storage.archive.files import SegmentFile, SnapshotFile, is_intact, listing
from replidict.storage.archive.origin import UploadOrigin
from replidict.storage.archive.own_part import OwnPart
from replidict.storage.archive.places import ArchivePlace
from replidict.storage.damage import is_damage
from replidict.storage.snapshot import Snapshot, check

logger = Logger(__name__)

CHECK_AT_ONCE = 16  # how many segments of other processes one `tidy` reads


class UploadChecker:
    """Knows which files of a cluster's part are intact, and which are damaged."""

    def __init__(self, own: OwnPart, origin: UploadOrigin) -> None:
        self._own = own
        self._origin = origin
        self._intact_sizes: dict[str, int] = {}  # of the files that this uploader has written or read
        self._fingerprints = dict(origin.checked_files)  # by name, of the files that were intact in any run
        self._has_file_times = True  # False once the storage has not told a file's modification time
        self.unverified: set[str] = set()  # the uploads that have begun, but have not been read back
        self.damaged: set[str] = set()

    def comes_back_whole(self, part: ArchivePlace, name: str, content: bytes | Snapshot) -> bool:
        """Read an upload back. A snapshot is only hashed, which doesn't take the GIL from the node."""
        if isinstance(content, bytes):
            return is_intact(part.read(name))
        content.path.unlink()  # make room for the download
        with part.local(name, self._origin.temporary_file(content.size)) as path, path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").digest() == content.sha256

    def find_damage(self, part: ArchivePlace) -> None:
        """Read the files that may be damaged, add those that are to `damaged`, and forget those that are gone."""
        self._intact_sizes = {name: size for name, size in self._intact_sizes.items() if name in self._own.sizes}
        self.damaged.intersection_update(self._own.sizes)
        self.unverified.intersection_update(self._own.sizes)
        snapshots, segments = listing(self._own.sizes)
        for segment in segments:
            if segment.name in self.damaged or self._is_suspect(segment.name):  # another member may have replaced it
                self._check_segment(part, segment)
        for snapshot in snapshots:
            if snapshot.name not in self.damaged and self._is_suspect(snapshot.name):
                self.check_snapshot(part, snapshot)

    def _is_suspect(self, name: str) -> bool:
        """Whether a file has not been read back, has changed its size, or is unknown and empty."""
        size = self._own.sizes[name]
        has_wrong_size = size != self._intact_sizes[name] if name in self._intact_sizes else not size
        return has_wrong_size or name in self.unverified

    def _check_segment(self, part: ArchivePlace, file: SegmentFile) -> None:
        with self._own.request(self._own.sizes[file.name]):
            content = part.read(file.name)
        self.note_checked(file.name, is_intact(content))

    def check_snapshot(self, part: ArchivePlace, file: SnapshotFile) -> None:
        """Download a snapshot, and record whether it is intact."""
        size = self._own.sizes[file.name]
        with self._own.request(size), part.local(file.name, self._origin.temporary_file(size)) as path:
            try:
                check(path, self._own.raise_if_stopped)
            except StorageError as error:
                if error.__cause__ is not None and not is_damage(error.__cause__):
                    raise  # this machine may lack memory or descriptors, and the file must not be deleted for that
                self.note_checked(file.name, is_whole=False)
            else:
                self.note_checked(file.name, is_whole=True)

    def note_checked(self, name: str, is_whole: bool) -> None:
        """Record the outcome of reading a file."""
        self.unverified.discard(name)
        self._fingerprints.pop(name, None)  # `remember` takes a new one
        if is_whole:
            self._intact_sizes[name] = self._own.sizes[name]
            self.damaged.discard(name)
        else:
            self.damaged.add(name)

    def check_inherited_segments(self, part: ArchivePlace) -> None:
        """Read the latest segments that other processes have uploaded, unless an earlier run has checked them."""
        unread = [file for file in since_snapshot(self._own.files) if file.name not in self._intact_sizes]
        for file in unread[-CHECK_AT_ONCE:]:
            if self.needs_check(part, file):
                self._check_segment(part, file)

    def needs_check(self, part: ArchivePlace, file: SegmentFile | SnapshotFile) -> bool:
        """Whether a file must be downloaded to know that it is intact. If an earlier run has found it intact, and it
        has not changed since, it counts as checked from now on."""
        if file.name in self._intact_sizes:
            return False
        remembered = self._fingerprints.get(file.name)
        if remembered is None or remembered != self._fingerprint(part, file):
            return True
        self._intact_sizes[file.name] = self._own.sizes[file.name]
        return False

    def remember(self, part: ArchivePlace) -> None:
        """Tell the next run which files are intact, among those that the latest state needs."""
        needed: list[SnapshotFile | SegmentFile] = [*self._own.files.snapshots[-1:], *since_snapshot(self._own.files)]
        fingerprints = {}
        for file in needed:
            fingerprint = self._fingerprints.get(file.name)
            if fingerprint is None and file.name in self._intact_sizes and file.name not in self.damaged:
                fingerprint = self._fingerprint(part, file)
            if fingerprint is not None:
                fingerprints[file.name] = fingerprint
        self._fingerprints = dict(fingerprints)
        if fingerprints != self._origin.checked_files:
            self._origin.note_checked(fingerprints)

    def _fingerprint(self, part: ArchivePlace, file: SegmentFile | SnapshotFile) -> str | None:
        """Return a hash that changes if the file is replaced or moved, or None if that can't be noticed (rule 4)."""
        written_at = None
        with self._own.request():
            folder = part.real_folder() or str(part)
            if self._has_file_times:
                with suppress(OSError):  # some SFTP accounts may not examine files
                    written_at = part.written_at(file.name)
        self._has_file_times = written_at is not None
        if written_at is None and isinstance(file, SegmentFile):
            return None
        identity = ascii((folder, self._own.sizes[file.name], written_at))
        return hashlib.sha256(identity.encode()).hexdigest()[:16]

    def remove_damaged(self, part: ArchivePlace, name: str) -> None:
        """Delete a damaged file, with a warning."""
        logger.warning("%s/%s is damaged, and is deleted. The latest state no longer needs it", part, name)
        with self._own.request():
            part.remove(name)
