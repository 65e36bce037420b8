"""Decides which snapshots are older than `archive_retain`, even if some file times come from a wrong clock.

Rules:

1. A snapshot is no older than the files before it. If its time says otherwise, or comes from a clock that was not set,
   it counts as being as old as the next file whose time is in order. Times in the future are ignored.
2. A clock that has jumped ahead looks like a pause in the writes, and a folder has no other clock than the member's.
   So the longest pause between two files after a snapshot doesn't count towards its age.
"""

from __future__ import annotations

from replidict.runtime.wall_times import is_impossible
from replidict.storage.archive.files import Files, SegmentFile, SnapshotFile
from replidict.storage.archive.timeline import SKEW


def older_than(files: Files, seconds: float, now: float) -> list[SnapshotFile]:
    """Return the snapshots that were complete at least this many seconds ago, oldest first."""
    old_snapshots: list[SnapshotFile] = []
    longest_pause = 0  # between two later files; it may be a jump of the clock, so it doesn't count as age
    next_time: int | None = None
    for time, snapshots in reversed(_dated(files, now)):
        if next_time is not None:
            longest_pause = max(longest_pause, next_time - time)
        next_time = time
        if time + 1 + longest_pause <= now - seconds:
            old_snapshots = snapshots + old_snapshots
    return old_snapshots


def _dated(files: Files, now: float) -> list[tuple[int, list[SnapshotFile]]]:
    """Return each plausible file time in the order of the log, with the snapshots that count as that old. A snapshot
    with an implausible time gets the next plausible one."""
    dated: list[tuple[int, list[SnapshotFile]]] = []
    undated: list[SnapshotFile] = []
    latest_time = 0
    all_files: list[SegmentFile | SnapshotFile] = [*files.segments, *files.snapshots]
    for file in sorted(all_files, key=lambda each: each.index if isinstance(each, SnapshotFile) else each.last):
        if isinstance(file, SnapshotFile):
            undated.append(file)
        if is_impossible(file.time, now) or file.time <= latest_time - SKEW:
            continue
        latest_time = max(latest_time, file.time)
        dated.append((latest_time, undated))
        undated = []
    return dated
