"""Decides which snapshots are older than `archive_retain`, even if some file times come from a wrong clock.

Rules:

1. A snapshot is no older than the files before it. If its time says otherwise, or comes from a clock that was not set,
   it counts as being as old as the next file whose time is in order. Times in the future are ignored.
2. A clock that has jumped ahead looks like a pause in the writes, and a folder has no other clock than the member's.
   So the longest pause between two files after a snapshot doesn't count towards its age.
"""

from replidict.runtime.wall_times import is_impossible
from replidict.storage.archive.files import Files, SegmentFile, SnapshotFile
from replidict.storage.archive.timeline import SKEW


def older_than(files: Files, seconds: float, now: float) -> list[SnapshotFile]:
    """Return the snapshots that were complete at least this many seconds ago by the rules above, oldest first."""
    old_snapshots: list[SnapshotFile] = []
    longest_pause = 0
    next_time: int | None = None
    for time, snapshots in reversed(_dated(files, now)):
        if next_time is not None:
            longest_pause = max(longest_pause, next_time - time)
        next_time = time
        if time + 1 + longest_pause <= now - seconds:  # file times are rounded down to whole seconds
            old_snapshots = snapshots + old_snapshots
    return old_snapshots


def _dated(files: Files, now: float) -> list[tuple[int, list[SnapshotFile]]]:
    """Go through the files in the order of the log, and return pairs of a time and the snapshots that count as written
    then. Each file with a plausible time gives one pair, whose list may be empty.

    A snapshot whose own time is not plausible belongs to the next pair.
    """
    dated: list[tuple[int, list[SnapshotFile]]] = []
    pending_snapshots: list[SnapshotFile] = []
    latest_time = 0
    all_files: list[SegmentFile | SnapshotFile] = [*files.segments, *files.snapshots]
    for file in sorted(all_files, key=lambda each: each.index if isinstance(each, SnapshotFile) else each.last):
        if isinstance(file, SnapshotFile):
            pending_snapshots.append(file)
        if is_impossible(file.time, now) or file.time <= latest_time - SKEW:
            continue  # its clock was not set, was ahead, or had been set back
        latest_time = max(latest_time, file.time)
        dated.append((latest_time, pending_snapshots))
        pending_snapshots = []
    return dated
