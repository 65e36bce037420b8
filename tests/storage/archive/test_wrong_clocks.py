"""What a time means in a log, and which snapshots are old, after a clock was ahead, behind or in 1970."""

import pytest

from replidict.storage.archive.files import Files, SegmentFile, SnapshotFile
from replidict.storage.archive.retention import older_than
from replidict.storage.archive.stamps import Stamp
from replidict.storage.archive.timeline import LOOK_AHEAD, Stamped, ends_at, segments_around

START = 1_800_000_000
UNSET = -START
NOW = 100_000
FUTURE = 10 * NOW


def log_of(*terms):
    """Each term lists its writes, as the true time and the clock's error. The cluster's clock stops between terms."""
    log = []
    cluster = 0
    for term, writes in enumerate(terms):
        for (before, was_off), (at, off) in zip([writes[0], *writes], writes, strict=False):
            cluster += at - before
            unadjusted = START + at + was_off if off < was_off else 0
            log.append(Stamped(len(log) + 1, term, Stamp(START + at + off, 0, unadjusted, 1000 * cluster)))
    return log


def with_a_start_that_is_off_by(seconds):
    """The third of five writes is made before the clock is corrected."""
    return log_of([(100, 0), (200, 0)], [(300, seconds), (400, 0), (500, 0)])


AS_STAMPED = []

TIMES = {
    "right": (with_a_start_that_is_off_by(0), {150: AS_STAMPED, 350: AS_STAMPED, NOW: AS_STAMPED}),
    "in the future": (with_a_start_that_is_off_by(FUTURE), {150: AS_STAMPED, 250: AS_STAMPED, 350: [3], 450: [4]}),
    "hours ahead": (with_a_start_that_is_off_by(7200), {150: AS_STAMPED, 350: [2, 3], 450: [2, 4], 9000: AS_STAMPED}),
    "hours behind": (with_a_start_that_is_off_by(-7200), {150: [1, 3], 250: [2, 3], 350: AS_STAMPED}),
    "in 1970": (with_a_start_that_is_off_by(UNSET), {150: AS_STAMPED, 250: [2], 350: AS_STAMPED}),
    "in 1970 for a whole term": (log_of([(100, 0)], [(200, UNSET)], [(300, 0)]), {150: [1, 2], 350: AS_STAMPED}),
    "in the future to the end": (log_of([(100, 0)], [(200, FUTURE), (300, FUTURE)]), {50: AS_STAMPED, 250: [1, 3]}),
    "ahead before a pause": (log_of([(100, 0)], [(200, 7200), (20_000, 0)]), {3600: [1, 2]}),
    "a second behind": (log_of([(100, 0)], [(100.5, -1), (200, -1)]), {99.7: AS_STAMPED, 150: AS_STAMPED}),
    "seconds behind, then idle": (log_of([(100, 0)], [(101, -5)], [(9000, 0)]), {98: [0, 2], 5000: AS_STAMPED}),
    "idle, then seconds ahead": (log_of([(100, 0)], [(9000, 5)], [(9001, 0)]), {5000: AS_STAMPED, 9003: [1, 3]}),
    "within the second of a write": (with_a_start_that_is_off_by(FUTURE), {400.5: [3]}),
}


@pytest.mark.parametrize(("log", "expected"), TIMES.values(), ids=TIMES)
def test_where_the_log_ended_at_a_time(log, expected):
    """Several indexes mean that the time is ambiguous."""
    assert {at: ends_at(log, START + at, START + NOW, len(log)) for at in expected} == expected


@pytest.mark.parametrize("now", [START - NOW, 60])
def test_a_reader_whose_clock_is_behind_takes_the_stamps_as_they_are(now):
    """They are all in its future."""
    assert ends_at(with_a_start_that_is_off_by(0), START + 250, now, 5) == AS_STAMPED


@pytest.mark.parametrize(("off", "last"), [(0, 10), (-5, 10), (-7200, 500), (UNSET, 500)])
def test_a_long_log_is_read_only_as_far_as_a_wrong_clock_shows(off, last):
    """There is a segment every 100 s, and the clock was off for number 500."""
    segments = [SegmentFile("", at, at, START + 100 * at + off * (at == 500)) for at in range(1, 900)]
    assert segments_around(segments, START + 1010, START + NOW) == segments[9 : last + LOOK_AHEAD]


AGES = {
    "right": ([100, 200, 300, 400, 500, 600], [1, 2, 3]),
    "in 1970, lately": ([100, 200, 300, 400, UNSET, 500], [1, 2, 3]),
    "in 1970, after a pause": ([100, UNSET, 450, 550], [1]),
    "in 1970, long ago": ([100, UNSET, 200, 300], [1, 2, 3, 4]),
    "in 1970 from the start": ([UNSET, UNSET, 900], []),
    "behind": ([100, 300, 500, 50, 700], [1]),
    "in the future": ([100, FUTURE, 200, 400], [1, 2, 3, 4]),
    "ahead": ([100, 450, 200, 300, 550], [1]),
    "ahead ever since a jump": ([100, 110, 120, 900, 910, 920, 930], []),
    "long after a pause": ([-9000, 100, 110], [1, 2, 3]),
}


@pytest.mark.parametrize(("times", "expected"), AGES.values(), ids=AGES)
def test_which_snapshots_are_old(times, expected):
    """Here, it is 1000, and those from before 500 are old. The longest pause after each doesn't count."""
    snapshots = [SnapshotFile("", index, index, START + at) for index, at in enumerate(times, 1)]
    assert [file.index for file in older_than(Files(snapshots, []), 500, START + 1000)] == expected


def test_snapshots_get_old_if_the_uploader_is_always_behind_the_leader():
    """Each one is dated by the segment after it."""
    segments = [SegmentFile("", index, index, START + 200 * index) for index in (1, 2, 3)]
    snapshots = [SnapshotFile("", file.last, 0, file.time - 50) for file in segments]
    assert older_than(Files(snapshots, segments), 500, START + 1200) == snapshots[:2]
