"""What a time means in a log, and which snapshots are old, after a clock was ahead, behind or in 1970."""

import pytest

from replidict.archive.files import Files, SegmentFile, SnapshotFile
from replidict.archive.retention import confirmed_time, older_than
from replidict.archive.stamps import Stamp
from replidict.archive.timeline import Stamped, ends_at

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


AGES = {
    "right": ([100, 200, 900], [1, 2]),
    "in 1970, lately": ([100, 800, UNSET, 900], [1]),
    "in 1970, after a pause": ([100, UNSET, 900], [1]),
    "in 1970, long ago": ([100, UNSET, 200, 900], [1, 2, 3]),
    "in 1970 from the start": ([UNSET, UNSET, 900], []),
    "behind": ([100, 800, 300, 900], [1]),
    "in the future": ([100, FUTURE, 200, 900], [1, 2, 3]),
    "ahead": ([100, 800, 200, 300], [1]),
}


@pytest.mark.parametrize(("times", "expected"), AGES.values(), ids=AGES)
def test_which_snapshots_are_old(times, expected):
    """Here, it is 1000, and those from before 500 are old."""
    snapshots = [SnapshotFile("", index, index, START + at) for index, at in enumerate(times, 1)]
    assert [file.index for file in older_than(Files(snapshots, []), 500, START + 1000)] == expected


def test_snapshots_get_old_if_the_uploader_is_always_behind_the_leader():
    """Each one is dated by the segment after it."""
    segments = [SegmentFile("", index, index, START + 200 * index) for index in (1, 2, 3)]
    snapshots = [SnapshotFile("", file.last, 0, file.time - 50) for file in segments]
    assert older_than(Files(snapshots, segments), 500, START + 1000) == snapshots[:1]


@pytest.mark.parametrize(("latest", "expected"), [(120, 120), (FUTURE, 100), (UNSET, UNSET), (None, None)])
def test_a_jump_of_the_storage_clock_does_not_count_yet(latest, expected):
    """The last snapshot but one was written at 100."""
    assert confirmed_time(latest, 100, 10) == expected
