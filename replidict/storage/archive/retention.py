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
    old: list[SnapshotFile] = []
    pause = 0  # the longest later pause between two files; it may be a jump of the clock, so it doesn't count
    following: int | None = None
    for time, snapshots in reversed(_dated(files, now)):
        if following is not None:
            pause = max(pause, following - time)
        following = time
        if time + 1 + pause <= now - seconds:
            old[:0] = snapshots
    return old


def _dated(files: Files, now: float) -> list[tuple[int, list[SnapshotFile]]]:
    """Return each plausible file time in the order of the log, with the snapshots that count as that old. A snapshot
    with an implausible time gets the next plausible one."""
    dated: list[tuple[int, list[SnapshotFile]]] = []
    undated: list[SnapshotFile] = []
    latest = 0
    both: list[SegmentFile | SnapshotFile] = [*files.segments, *files.snapshots]
    for file in sorted(both, key=lambda each: each.index if isinstance(each, SnapshotFile) else each.last):
        if isinstance(file, SnapshotFile):
            undated.append(file)
        if is_impossible(file.time, now) or file.time <= latest - SKEW:
            continue
        latest = max(latest, file.time)
        dated.append((latest, undated))
        undated = []
    return dated
