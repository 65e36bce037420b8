"""Deletes the outdated files among a cluster's uploads.

Rules:

1. After small segments were merged, readers get some time before the small ones are deleted.
2. Pruning keeps the newest snapshot that is older than `archive_retain`, and everything after it. A member's clock
   may be wrong, so the storage's own must have seen that much time pass until the latest upload (see `retention`).
   That snapshot is checked first, because it replaces everything before it.
"""

from collections.abc import Callable

from replidict.options import Options
from replidict.runtime.threads import clock
from replidict.storage.archive.coverage import expired_names, gaps_in, merged_names, names_at
from replidict.storage.archive.files import SnapshotFile
from replidict.storage.archive.merging import SegmentMerger
from replidict.storage.archive.own_part import OwnPart
from replidict.storage.archive.places import UNFINISHED, ArchivePlace
from replidict.storage.archive.retention import older_than
from replidict.storage.archive.upload_checks import UploadChecker

READERS_GRACE = 120.0  # for how many seconds merged segments are kept


def capped_interval(seconds: float, options: Options) -> float:
    """Return these seconds, or a quarter of `archive_retain` if that is shorter."""
    return min(seconds, options.archive_retain / 4)


class Pruner:
    """Deletes the files of a cluster's part that no restore needs any more."""

    def __init__(
        self, own: OwnPart, checker: UploadChecker, merger: SegmentMerger, options: Options, now: Callable[[], float]
    ) -> None:
        self._own = own
        self._checker = checker
        self._merger = merger
        self._options = options
        self._now = now
        self._kept_snapshot: SnapshotFile | None = None  # the last one that pruning has checked

    def prune(self, part: ArchivePlace, on_timeout: Callable[[], None]) -> None:
        """Delete unfinished, merged and expired files. If that takes too long, leave some, and call `on_timeout`."""
        # These go first, because they don't depend on the check of a snapshot, which may fail.
        needless = [name for name in self._own.sizes if name.endswith(UNFINISHED)]
        needless += merged_names(self._own.files, self._now() - capped_interval(READERS_GRACE, self._options))
        self._remove(part, needless, on_timeout)
        # Whatever comes before the snapshot at this index has expired.
        oldest_needed_index = self._oldest_needed(part)
        # Forget the expired small segments, or merging would upload them again.
        self._merger.keep_only(after=oldest_needed_index)
        self._remove(part, expired_names(self._own.files, oldest_needed_index), on_timeout)

    def _remove(self, part: ArchivePlace, names: list[str], on_timeout: Callable[[], None]) -> None:
        """Delete these files. If that takes too long, leave the rest, and call `on_timeout`."""
        deadline = clock() + max(self._options.archive_interval / 2, 1.0)
        for name in names:
            with self._own.request():
                part.remove(name)
            if clock() >= deadline:
                on_timeout()
                break

    def _oldest_needed(self, part: ArchivePlace) -> int:
        """Return the index of the newest intact snapshot that is older than `archive_retain`, or 0. This node's clock
        may be wrong, so the file times of the storage must confirm that age."""
        retain = self._options.archive_retain
        old_snapshots = [
            file
            for file in older_than(self._own.files, retain, self._now())
            if expired_names(self._own.files, file.index)
        ]
        if not old_snapshots:
            return 0
        with self._own.request():
            last_upload_at = part.written_at(names_at(self._own.files, self._own.files.end)[-1])
        for file in reversed(old_snapshots):
            with self._own.request():
                uploaded_at = part.written_at(file.name)
            is_old = last_upload_at is None or uploaded_at is None or uploaded_at <= last_upload_at - retain
            if is_old and self._can_replace_earlier_files(part, file):
                return file.index
        return 0

    def _can_replace_earlier_files(self, part: ArchivePlace, file: SnapshotFile) -> bool:
        """Whether a snapshot is intact, so that the files before it may be pruned. An intact one is read only once,
        however many rounds the pruning takes."""
        if file != self._kept_snapshot:
            self._checker.check_snapshot(part, file)
        if file.name not in self._checker.damaged:
            self._kept_snapshot = file
            return True
        # If the log leads past the damaged snapshot, delete it now: a replacement may not fit into the archive.
        self._own.place = None  # makes the next upload list the archive again
        self._own.files.snapshots.remove(file)
        if not gaps_in(self._own.files) and self._own.files.end >= file.index:
            self._checker.remove_damaged(part, file.name)
        return False
