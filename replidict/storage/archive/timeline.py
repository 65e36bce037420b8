"""Finds the log index that belongs to a wall time, even if some of the log's time stamps come from a wrong clock.

This module reads no clock, and does no I/O. See `stamps` for what a stamp contains.

Rules:

1. A stamp from the future, or from a clock that was not set, is never trusted.
2. If the clock was set back, then either it was ahead before, or it was behind afterwards. The log can't tell which, so
   it is read both ways. Each reading distrusts the stamps that contradict it.
3. A distrusted stamp is dated by the trusted ones around it, and by the cluster's clock. That is exact within a term.
   Between two terms, the cluster's clock may have stood still, so it only gives bounds. A stamp that misses them
   by no more than clocks ordinarily differ is taken to be that close to the truth.
4. A time is ambiguous if the readings or the bounds disagree about which writes came before it.
5. Any later stamp may show that a clock was wrong, but a long log is too costly to read. So it is read only a little
   beyond the time, and beyond the last segment whose name shows a wrong clock.
"""

from collections.abc import Iterable, Iterator
from math import floor, inf
from typing import NamedTuple

from replidict.runtime.wall_times import EARLIEST, TOLERANCE, is_impossible
from replidict.storage.archive.files import SegmentFile
from replidict.storage.archive.stamps import Stamp

SKEW = 2.0
"""Times that are out of order by fewer seconds than this don't contradict each other."""

LOOK_AHEAD = 32
"""How many further segments are read. A segment's name has only its latest time, so it can hide a clock's jump."""


class Stamped(NamedTuple):
    """The stamp of a log entry, with that entry's index and term."""

    entry: int
    term: int
    stamp: Stamp

    def time_of(self, other: Stamped) -> float:
        """Return when another entry was appended, by this one's time and the cluster's clock."""
        return self.stamp.time + (other.stamp.cluster_ms - self.stamp.cluster_ms) / 1000


def segments_around(segments: list[SegmentFile], seconds: float, now: float) -> list[SegmentFile]:
    """Return the segments whose time stamps `ends_at` needs for the Unix time `seconds`, in order. They may overlap."""
    # Leave out the segments that have no time, or whose entries are all in another segment.
    stamped: list[SegmentFile] = []
    for file in sorted(segments, key=lambda file: (file.first, -file.last)):
        is_covered = bool(stamped) and file.last <= stamped[-1].last
        if file.time and not is_covered:
            stamped.append(file)

    # Begin with the latest segment before that time. Of several with the same time, take the last.
    first = 0
    for position, file in enumerate(stamped):
        if file.time > seconds:
            break
        if file.time >= stamped[first].time:
            first = position

    # End `LOOK_AHEAD` segments after the last one that may be from before that time, or that shows a wrong clock.
    last = first
    latest_time = 0
    for position, file in enumerate(stamped):
        latest_time = max(latest_time, file.time)
        has_wrong_clock = file.time < latest_time - TOLERANCE or is_impossible(file.time, now)
        if file.time <= seconds + TOLERANCE or has_wrong_clock:
            last = position
    return stamped[first : last + 1 + LOOK_AHEAD]


def ends_at(log: Iterable[Stamped], seconds: float, now: float, last: int) -> list[int]:
    """Return the indexes at which the log may have ended at the Unix time `seconds`, in order. `log` has its entries
    with time stamps, and `last` is the index at which it ends now.

    The list is empty if no wrong clock affects that time, so that the stamps can be taken as they are.
    """
    if seconds < EARLIEST:  # whoever asks for such a time means it by a clock that was not set
        return []
    if seconds > now + TOLERANCE:  # the reader's own clock may be behind
        now = inf
    entries = list(_with_unadjusted(log))
    plausible = [at for at, entry in enumerate(entries) if not is_impossible(entry.stamp.time, now)]
    # A cut is the position of the first stamp after the time. If a clock was set back, it was either behind afterwards
    # or ahead before. The log can't tell which, so try both.
    cuts = _cuts(entries, _trusted_if_behind(entries, plausible), seconds, now)
    cuts |= _cuts(entries, _trusted_if_ahead(entries, plausible), seconds, now)
    cut_by_stamps = next((at for at, entry in enumerate(entries) if entry.stamp.time > seconds), len(entries))
    if cuts == {cut_by_stamps}:
        return []
    return sorted({_end_before(entries, cut, seconds, last) for cut in cuts})


def _with_unadjusted(log: Iterable[Stamped]) -> Iterator[Stamped]:
    """Yield the stamps. The first one after the clock was set back has a time by each setting, and comes twice."""
    for entry in log:
        if entry.stamp.unadjusted:
            yield entry._replace(stamp=entry.stamp._replace(time=entry.stamp.unadjusted))
        yield entry


def _trusted_if_behind(stamps: list[Stamped], plausible: list[int]) -> set[int]:
    """Return the positions of the stamps to trust if each clock was right until it was set back."""
    trusted = set()
    latest = -inf
    for at in plausible:
        latest = max(latest, stamps[at].stamp.time)
        if stamps[at].stamp.time > latest - SKEW:
            trusted.add(at)
    return trusted


def _trusted_if_ahead(stamps: list[Stamped], plausible: list[int]) -> set[int]:
    """Return the positions in `stamps` of the time stamps to trust, assuming that a clock that was set back had been
    ahead before. A stamp is then wrong if it shows a later time than one that follows it in the log.

    Only the positions in `plausible` are considered.
    """
    trusted = set()
    earliest_following = inf
    next_trusted: Stamped | None = None
    for position in reversed(plausible):
        entry = stamps[position]
        earliest_following = min(earliest_following, entry.stamp.time)
        # Within a term, the cluster's clock shows when the entry was really appended.
        if next_trusted is not None and next_trusted.term == entry.term:
            true_time = next_trusted.time_of(entry)
            if entry.stamp.time > true_time + TOLERANCE:
                continue
        if entry.stamp.time < earliest_following + SKEW:
            trusted.add(position)
            next_trusted = entry
    return trusted


def _cuts(stamps: list[Stamped], trusted: set[int], seconds: float, now: float) -> set[int]:
    """Return the position of the first stamp that may be later than a time, and that of the first one that is."""
    bounds = list(_bounds(stamps, trusted, now))
    first_possible = next((at for at, (_, latest) in enumerate(bounds) if latest > seconds), len(stamps))
    first_certain = next((at for at, (earliest, _) in enumerate(bounds) if earliest > seconds), len(stamps))
    return {first_possible, first_certain}


def _bounds(stamps: list[Stamped], trusted: set[int], now: float) -> Iterator[tuple[float, float]]:
    """Yield the earliest and the latest true time of each stamped log entry in `stamps`. `trusted` has the positions of
    those whose wall clock was right.

    Any other entry is dated from the trusted ones before and after it, by how far the cluster's clock has advanced in
    between. That is exact within a term. Between terms, that clock may have stood still, so it gives only bounds.
    """
    trusted_entries = (stamps[position] for position in sorted(trusted))
    trusted_before: Stamped | None = None
    trusted_after = next(trusted_entries, None)
    for position, entry in enumerate(stamps):
        if position in trusted:
            trusted_before = entry
            trusted_after = next(trusted_entries, None)
            yield entry.stamp.time, entry.stamp.time
            continue
        earliest = -inf if trusted_before is None else trusted_before.time_of(entry)
        latest = now if trusted_after is None else trusted_after.time_of(entry)
        if trusted_after is not None and trusted_after.term == entry.term:
            earliest = latest
        elif trusted_before is not None and trusted_before.term == entry.term:
            latest = earliest
        elif 0 <= earliest - entry.stamp.time <= TOLERANCE:  # its clock was only slightly behind
            latest = min(latest, entry.stamp.time + TOLERANCE)
        elif 0 <= entry.stamp.time - latest <= TOLERANCE:  # its clock was only slightly ahead
            earliest = max(earliest, entry.stamp.time - TOLERANCE)
        yield min(earliest, latest), latest


def _end_before(stamps: list[Stamped], cut: int, seconds: float, last_index: int) -> int:
    """Return the log index before the stamp at the position `cut`, or `last_index` if there is none. The writes of the
    previous stamp are left out as well if they were made in the same second as the time, and may be later."""
    following = stamps[cut] if cut < len(stamps) else None
    is_same_second = cut > 0 and floor(stamps[cut - 1].stamp.time) == floor(seconds)
    last_write_is_in_time = following is not None and 0 < following.stamp.previous <= seconds
    if is_same_second and not last_write_is_in_time:
        return stamps[cut - 1].entry - 1
    return last_index if following is None else following.entry - 1
