"""Uploads small segments again as one file. `pruning` deletes the small ones later.

Every 60 small segments become one, so a week has about a thousand files, which is one listing on S3.
"""

from collections.abc import Callable
from math import inf

from replidict.messages.peer_messages import Entry
from replidict.options import MiB
from replidict.storage.archive.coverage import since_snapshot
from replidict.storage.archive.files import SegmentFile, read_segment
from replidict.storage.archive.origin import UploadOrigin, read_entries
from replidict.storage.archive.own_part import OwnPart
from replidict.storage.archive.places import ArchivePlace

SEGMENT_BYTES = 4 * MiB  # a segment ends after about this many bytes of commands
MERGE_AFTER = 60  # how many small segments are merged
SMALL_FILE_BYTES = 64 * 1024  # the segments of other processes are merged if their files are smaller than this


class SegmentMerger:
    """Collects the small segments of a cluster's part, and has them uploaded again as one."""

    def __init__(self, own: OwnPart, origin: UploadOrigin, write_segment: Callable[[list[Entry]], object]) -> None:
        self._own = own
        self._origin = origin
        self._write_segment = write_segment
        self._small_segments: list[tuple[SegmentFile, int]] = []  # yet to be merged, with their commands' sizes

    def needs_log_after(self, end: int) -> int:
        """Return the index after which the node must keep its entries, if the part ends at `end`. That includes the
        entries of the small segments, because merging uploads them again."""
        return self._small_segments[0][0].first - 1 if self._small_segments else end

    def keep_only(self, after: int = 0, until: float = inf) -> None:
        """Forget the small segments that don't end in this range of the log."""
        self._small_segments = [(file, size) for file, size in self._small_segments if after < file.last <= until]

    def start_over(self) -> None:
        """Leave the small segments so far unmerged."""
        self._small_segments = []

    def note_appended(self, file: SegmentFile, size: int) -> None:
        """Update the list of small segments with one that was just appended. Only consecutive ones can be merged."""
        follows_small = bool(self._small_segments) and self._small_segments[-1][0].last == file.first - 1
        if size >= SEGMENT_BYTES / 2:
            self._small_segments = []
        elif follows_small:
            self._small_segments.append((file, size))
        else:
            self._small_segments = [(file, size)]

    def merge_own_segments(self) -> None:
        """Upload this uploader's small segments again as one file, once there are enough."""
        total_size = sum(size for _, size in self._small_segments)
        if len(self._small_segments) < MERGE_AFTER and total_size < SEGMENT_BYTES:
            return
        files = [file for file, _ in self._small_segments]
        if entries := read_entries(self._origin, files[0].first - 1, files[-1].last, inf):
            self._write_segment(entries)
        self._small_segments = []

    def _inherited_small_segments(self) -> list[SegmentFile]:
        """Return the latest `MERGE_AFTER` consecutive small segments of other processes, newest first. The list is
        empty if there are not that many."""
        run: list[SegmentFile] = []
        for file in reversed(since_snapshot(self._own.files)):
            if file.name in self._own.written_names or self._own.sizes[file.name] >= SMALL_FILE_BYTES:
                run = []
                continue
            run.append(file)
            if len(run) == MERGE_AFTER:
                return run
        return []

    def merge_inherited_segments(self, part: ArchivePlace) -> None:
        """Merge the small segments that earlier processes have left, because each ran only briefly."""
        small_files = self._inherited_small_segments()
        if not small_files:
            return
        entries: list[Entry] = []
        for file in small_files:  # newest first
            file_entries = read_entries(self._origin, file.first - 1, file.last, inf)
            if len(file_entries) <= file.last - file.first:  # this node no longer has all of them, so download them
                with self._own.request(SMALL_FILE_BYTES):
                    file_entries = read_segment(part, file)
            if entries:
                file_entries = file_entries[: entries[0].index - file.first]  # segments may overlap
            entries = file_entries + entries
            if sum(len(entry.command) for entry in entries) >= SEGMENT_BYTES:
                break
        self._write_segment(entries)
