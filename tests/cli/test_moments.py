"""The times that `--at` takes, and those that it refuses."""

import datetime as dt
import time

import click
import pytest

from replidict.cli.moments import parse_moment
from replidict.storage.archive.files import format_time, local_time

NOW = dt.datetime(2026, 12, 28, 9, 35, tzinfo=dt.UTC)
THEN = NOW - dt.timedelta(minutes=90)


@pytest.fixture(autouse=True)
def in_new_york():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "EST5EDT,M3.2.0,M11.1.0")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    "text",
    [
        "03:05", " 3:05 AM", "today 03:05", "2026-12-28 3:05", "2026-12-28 08:05 UTC", "08:05z", "Dec 28 03:05:00",
        "1h30m ago", "1 hour and 30 minutes ago", "1.5h ago", "2026-12-28 03:05:00,000", "2026-12-28T09:05:00+01:00",
        "Mon Dec 28 03:05:00 EST 2026", "Mon Dec 28 03:05:00 2026", "Mon, 28 Dec 2026 08:05:00 GMT",
        "12/28/2026, 3:05:00\u202fAM", "28.12.2026, 03:05:00", "28/Dec/2026:08:05:00 +0000", "09:05 Europe/Berlin",
        "2026-12-28 08:05:00.000000000 +0000 UTC", "yesterday 23:05 -09", "Mon Dec 28 03:05:00 2026 -0500",
        "2026-12-28_03-05", "2026-12-28-03-05-00", "20261228_03-05", "2026-12-28T08-05-00Z", "2026-12-28_08-05 UTC",
    ],
)  # fmt: skip
def test_a_time_as_people_type_and_paste_it(text):
    """`--at` understands the formats that people type or paste from logs. A time is local unless it names a zone."""
    assert parse_moment(text, NOW) == THEN


@pytest.mark.parametrize("separator", "T t_-/")
def test_the_iso_forms_that_earlier_releases_took(separator):
    """`--at` still accepts all the ISO 8601 variants that earlier releases did. Scripts make them with commands such as
    `date +%Y%m%d-%H%M%S`."""
    for day in ("2026-12-28", "20261228", "2026-W53-1"):
        for clock in ("03:05", "0305", "030500,0", "03:05:00.0", "0805Z", "0905 +0100", "09:05:30+01:00:30"):
            assert parse_moment(day + separator + clock, NOW) == THEN


def test_a_time_that_a_command_prints():
    """`--at` reads back the times that commands print, even if they are retyped without the UTC offset."""
    seconds = THEN.timestamp()
    printed = [local_time(seconds), local_time(seconds)[:-6], format_time(seconds), THEN.isoformat(), str(seconds)]
    assert {parse_moment(text, NOW) for text in printed} == {THEN}


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("08:05", "in the future: it means 2026-12-28 08:05:00-05:00, and now it is 2026-12-28 04:35:00-05:00"),
        ("Dec 29 03:05", "in the future"),
        ("03.45", "ambiguous"),
        ("2026-12-28 03.45", "ambiguous"),
        ("2026-12-28T03:45.5", "ambiguous"),
        ("2026-12-28T03-05", "03:05 for the time, or 03:00-05:00 for an offset"),
        ("0345", "03:45 for the time, or 345 for the revision"),
        ("30,000", "write the revision as 30000"),
        ("01/02/2026 03:05", "2026-01-02 or 2026-02-01"),
        ("03:05 CST", "ambiguous time zone"),
        ("2026-11-01 01:30", "'2026-11-01 01:30:00-04:00' or '2026-11-01 01:30:00-05:00'"),
        ("2026-03-08 02:30", "doesn't exist"),
        *[(text, "neither a revision") for text in ("", "10m", "25:00", "-1", "99999999999d ago", "1 month ago")],
    ],
)
def test_a_time_is_never_guessed(text, reason):
    """`--at` refuses a time that is ambiguous, in the future or malformed, and the error gives the reason."""
    with pytest.raises(click.BadParameter, match=reason):
        parse_moment(text, NOW)


def test_a_revision_with_leading_zeros():
    """`--at` reads a number with leading zeros, as in the names of snapshots, as a revision if it can't be a time."""
    assert parse_moment("0099") == parse_moment("000000000099") == 99
