"""When a schedule is due."""

from datetime import UTC, datetime, timedelta

import pytest

from replidict.api.scheduling.due_times import DueTimes, zone_in


def utc(text):
    return datetime.fromisoformat(text).replace(tzinfo=UTC)


@pytest.mark.parametrize(
    ("cron", "start", "expected"),
    [
        ("30 2 * * *", "2027-03-27 00:00", ["03-27 01:30", "03-28 01:00", "03-29 00:30"]),
        ("0,30 2 * * *", "2027-03-28 00:00", ["03-28 01:00", "03-29 00:00"]),
        ("30 * * * *", "2027-03-28 00:00", ["03-28 00:30", "03-28 01:30"]),
        ("30 2 * * *", "2027-10-30 00:00", ["10-30 00:30", "10-31 00:30", "11-01 01:30"]),
        ("30 2 * * *", "2027-10-31 01:10", ["11-01 01:30"]),
        ("30 * * * *", "2027-10-31 00:00", ["10-31 00:30", "10-31 01:30", "10-31 02:30"]),
    ],
)
@pytest.mark.parametrize(("field", "seconds"), [("", [0]), ("0", [0]), ("5,59", [5, 59]), ("*/30", [0, 30])])
def test_daylight_saving_time(cron, start, expected, field, seconds):
    """A fixed time is due once a day, even if it is skipped or repeated. An hourly one is due every hour. A field for
    the second only chooses among the seconds of those minutes."""
    times = DueTimes(f"{field} {cron}", None, "Europe/Berlin")
    time = utc(start) + timedelta(minutes=1)
    expected = [f"{minute}:{second:02}" for minute in expected for second in seconds]
    assert [f"{(time := times.after(time)):%m-%d %H:%M:%S}" for _ in expected] == expected


@pytest.mark.parametrize(
    ("zone", "cron", "start", "expected"),
    [
        ("Australia/Lord_Howe", "0 */2 * * *", "2027-04-03 13:30", ["02:00", "04:00"]),
        ("Australia/Lord_Howe", "45 * * * *", "2027-04-03 14:30", ["01:45", "01:45", "02:45"]),
        ("Australia/Lord_Howe", "*/30 5 * * *", "2027-10-02 12:00", ["05:00", "05:30"]),
        ("Pacific/Chatham", "0 */2 * * *", "2027-09-25 13:00", ["02:00", "04:00", "06:00"]),
    ],
)
def test_a_wildcard_follows_clocks_that_change_within_an_hour(zone, cron, start, expected):
    """On Lord Howe Island they change by 30 minutes, and on the Chatham Islands at 2:45."""
    times = DueTimes(cron, None, zone)
    time = utc(start)
    assert [f"{(time := times.after(time)).astimezone(times.zone):%H:%M}" for _ in expected] == expected


def test_a_wildcard_that_the_clocks_always_skip_is_refused():
    with pytest.raises(ValueError, match="no date matches"):
        DueTimes("*/30 2 * 3 0L", None, "Europe/Berlin").after(utc("2027-01-01"))


@pytest.mark.parametrize("cron", ["30 2 * * *", "*/20 * * * *", "0,1,59 1-3 * * *"])
@pytest.mark.parametrize("start", ["2027-03-27 22:00", "2027-10-30 22:00"])
def test_the_latest_time_is_the_one_that_counting_finds(cron, start):
    """`latest` returns the same due time as stepping through all due times with `after`, on both nights on which the
    clocks change."""
    times = DueTimes(cron, None, "Europe/Berlin")
    start = utc(start)
    counted = None
    for until in (start + timedelta(minutes=10 * step) for step in range(36)):
        while (following := times.after(counted or start)) <= until:
            counted = following
        assert times.latest(start, until) == counted


def test_an_interval_counts_from_the_epoch():
    """It may be a `timedelta`, and decades of missed times are skipped at once."""
    times = DueTimes(None, timedelta(minutes=15), "Asia/Kolkata")
    assert times.text == DueTimes(None, 900.0).text == "every 900 s"
    assert times.after(utc("2027-01-01 10:07")) == times.after(utc("2027-01-01 10:00")) == utc("2027-01-01 10:15")
    assert DueTimes(None, 0.1).latest(utc("1980-01-01"), utc("2027-01-01 10:00:00.35")) == utc("2027-01-01 10:00:00.3")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((None, None), "either cron="),
        (("* * * * *", 1), "not both"),
        (("61 * * * *", None), "bad minute"),
        (("*/90 * * * *", None), "use every="),
        (("0 1,*/36 * * *", None), "use every="),
        (("*/61 * * * * *", None), "use every="),
        (("0 0 */45 * *", None), "use every="),
        (("0 0 1 */18 *", None), "use every="),
        (("0 0 * * */14", None), "use every="),
        (("daily", None), "wrong number of fields"),
        (("@reboot", None), "or one of @hourly"),
        (("0 0 */31 2 1#5", None), "no date matches"),
        ((None, 0), "every=0"),
        ((None, "1"), "every='1'"),
        ((None, 1, "Europe/Nowhere"), "pip install tzdata"),
        ((None, 1, "../zone"), "no such time zone"),
        ((None, 1, 2), "timezone=2"),
    ],
)
def test_a_bad_definition_is_refused(arguments, message):
    """The error names the argument."""
    with pytest.raises(ValueError, match=message):
        DueTimes(*arguments).after(utc("2027-01-01"))


@pytest.mark.parametrize(
    ("cron", "expected"),
    [
        ("@hourly", "2027-01-05 11:00"),
        ("@daily", "2027-01-06"),
        (" @Midnight", "2027-01-06"),
        ("@weekly", "2027-01-10"),
        ("@monthly", "2027-02-01"),
        ("@yearly", "2028-01-01"),
        ("@annually", "2028-01-01"),
        ("*/15 * * * *", "2027-01-05 10:15"),
        ("30 8 * * MON-FRI", "2027-01-06 08:30"),
        ("0 0 L * *", "2027-01-31"),
        ("0 9 1 * MON", "2027-01-11 09:00"),
        ("0 9 * * MON#1", "2027-02-01 09:00"),
        ("*/10 * * * * *", "2027-01-05 10:00:10"),
    ],
)
def test_every_documented_form(cron, expected):
    """The lowest version of cronsim that `pyproject.toml` allows must pass this too."""
    assert DueTimes(cron, None).after(utc("2027-01-05 10:00")) == utc(expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Mars/" * 600 + "Olympus", "__init__/x", "Europe", "\0"], ids=range(4))
def test_a_record_with_an_odd_zone_is_shown_in_utc(name):
    """Any program can overwrite its schedule's record, which must not stop the status page or `replidict jobs`."""
    assert zone_in(f"0 3 * * * ({name})") is UTC
