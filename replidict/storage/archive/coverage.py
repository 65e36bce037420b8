"""Works out from a listing which log entries an archive lacks, and which of its files a restore needs."""

from math import inf

from replidict.storage.archive.files import Files, SegmentFile


def since_snapshot(files: Files) -> list[SegmentFile]:
    """Return the segments that a restore of the latest state reads, in order."""
    base = files.snapshots[-1].index if files.snapshots else 0
    merged = set(merged_names(files, inf))
    return sorted(file for file in files.segments if file.last > base and file.name not in merged)


def names_at(files: Files, index: int) -> list[str]:
    """Return the files that end at this index."""
    names = [file.name for file in files.segments if file.last == index]
    return names + [file.name for file in files.snapshots if file.index == index]


def gaps_in(files: Files) -> list[tuple[int, int]]:
    """Return the ranges that the log lacks after the oldest snapshot, each as the index before it and its last."""
    gaps = []
    reached = files.snapshots[0].index if files.snapshots else 0
    if any(file.first == 1 for file in files.segments):
        reached = 0
    end = files.end
    # The final, empty range reveals a gap between the last segment and a later snapshot.
    for first, last in [*sorted((file.first, file.last) for file in files.segments), (end + 1, end)]:
        if first > reached + 1:
            gaps.append((reached, first - 1))
        reached = max(reached, last)
    return gaps


def expired_names(files: Files, base: int) -> list[str]:
    """Return the files that no state from the snapshot with the index `base` on needs, oldest first."""
    # A snapshot is sorted after the segment that ends at its index.
    snapshots = [(file.index + 0.5, file.name) for file in files.snapshots if file.index < base]
    segments = [(file.last, file.name) for file in files.segments if file.last <= base]
    return [name for _, name in sorted([*snapshots, *segments])]


def merged_names(files: Files, before: float) -> list[str]:
    """Return the segments whose entries are all in another one, which ends before the time `before`."""
    names = []
    reached = 0
    for file in sorted(files.segments, key=lambda file: (file.first, -file.last, file.name)):
        if file.last <= reached:
            names.append(file.name)
        elif file.time <= before:
            reached = file.last
    return names
