"""Decides which snapshots are older than `archive_retain`, although clocks may have been wrong. It reads no clock.

Rules:

1. A snapshot is no older than the files before it. If its time says otherwise, or comes from a clock that was not set,
   it counts as being as old as the next file whose time is in order. Times in the future are ignored.
2. The storage's own clock must agree. But a folder has the member's clock, and a clock that has jumped ahead looks like
   a long pause in the writes. So a long pause counts only once two snapshots have been written after it.
"""

from __future__ import annotations

from replidict.archive.files import Files, SegmentFile, SnapshotFile
from replidict.archive.timeline import SKEW
from replidict.runtime.wall_times import is_impossible

LONG_PAUSE = 3
"""A busy dict has written its last two snapshots within this many intervals between snapshots."""


def older_than(files: Files, seconds: float, now: float) -> list[SnapshotFile]:
    """Return the snapshots that were complete at least this many seconds ago, oldest first (rule 1)."""
    old: list[SnapshotFile] = []
    undated: list[SnapshotFile] = []
    latest = 0
    both: list[SegmentFile | SnapshotFile] = [*files.segments, *files.snapshots]
    for file in sorted(both, key=lambda each: each.index if isinstance(each, SnapshotFile) else each.last):
        if isinstance(file, SnapshotFile):
            undated.append(file)
        if is_impossible(file.time, now) or file.time <= latest - SKEW:
            continue
        latest = max(latest, file.time)
        if file.time + 1 <= now - seconds:
            old += undated
        undated = []
    return old


def confirmed_time(latest: float | None, earlier: float | None, interval: float) -> float | None:
    """Return the time that the storage's clock has surely reached (rule 2), or None if it has no clock. It showed
    `latest` at the last upload, and `earlier` at the last snapshot but one. `interval` is that between snapshots."""
    if latest is None or earlier is None or latest - earlier <= LONG_PAUSE * interval:
        return latest
    return earlier
