"""Parses the value of `--at`: a revision, or a time in one of the forms that people type or paste from logs.

Libraries such as dateutil guess what `03.45` or `01/02` means. A wrong guess restores the wrong state, so this module
accepts only forms that have one meaning.
"""

import datetime as dt
import re
import time
from contextlib import suppress
from zoneinfo import ZoneInfo

import click

from replidict.options import DURATION, parse_duration
from replidict.storage.archive.files import local_time
from replidict.storage.archive.replay import When

_AGO = re.compile(rf"(?!.*ms)({DURATION}),? ago")  # whoever types "5ms ago" probably means minutes
# File names can't have colons on every system, so they often have 14-05 for 14:05.
_DASHED = re.compile(r"(\d{4}-?\d\d-?\d\d)([^\d+])(\d\d-\d\d(?:-\d\d)?)(?![\d:])(.*)")
_CLOCK = re.compile(
    r"(?:(?P<date>.*?)(?:,? |(?<=\d)[t_]|(?<=\d{4}):))?(?P<hour>\d\d?):(?P<minute>\d\d)"
    r"(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?(?: ?(?P<half>[ap]m)\b)?(?P<early_year> \d{4})?"
    r"(?: ?(?P<zone>[a-z+-].*?))??(?P<year> \d{4})?",
    re.IGNORECASE,
)
_OFFSET = re.compile(r"(?:UTC|GMT)?([+-])(\d\d?)(?::?([0-5]\d))?(?: [A-Z]+|\[.*\])?")
# Only seconds may have a fraction: `fromisoformat` would read 03.45 as 03:00:00.45.
_ISO = re.compile(
    r"\d{4}-?(\d\d-?\d\d|W\d\d(-?\d)?)([^\d+]\d\d(:?\d\d(:?\d\d([.,]\d+)?)?)?( ?(Z|[+-]\d\d(:?[0-5]\d){0,2}))?)?"
)
_WEEKDAY = re.compile(r"^(mon|tue|wed|thu|fri|sat|sun)[a-z]* ")
_DATES = ("%Y-%m-%d", "%Y/%m/%d", "%b %d %Y", "%B %d %Y", "%d %b %Y", "%d %B %Y", "%d/%b/%Y", "%d.%m.%Y")


class _Unclear(Exception):
    """The text looks like a time, but can't be used. The message continues a sentence that begins with the text."""


def parse_moment(text: str, now: dt.datetime | None = None) -> When:
    """Return the revision or the time that a text means. Raises `click.BadParameter` with the reason otherwise."""
    text = " ".join(text.split())
    now = now or dt.datetime.now(dt.UTC)
    try:
        if re.fullmatch(r"0\d[0-5]\d", text):
            raise _Unclear(f"is ambiguous: write {text[:2]}:{text[2:]} for the time, or {int(text)} for the revision")
        if re.fullmatch(r"\d{1,3}(,\d{3})+", text):
            raise _Unclear(f"has commas: write the revision as {text.replace(',', '')}")
        if text.isdecimal():
            return int(text)
        moment = _parse_time(text, now)
        if moment > now:
            raise _Unclear(
                f"is in the future: it means {local_time(moment.timestamp())}, and now it is "
                f"{local_time(now.timestamp())}. Add the day or the time zone, as in 'yesterday 23:50' or '03:05 UTC'"
            )
        local_time(moment.timestamp())  # refuses a year that can't be shown
    except _Unclear as why:
        raise click.BadParameter(f"{text!r} {why}") from None
    except ValueError, OverflowError, OSError:
        raise click.BadParameter(
            f"{text!r} is neither a revision, nor a time such as '14:05', '2026-12-26 14:05 UTC' or '1h30m ago'"
        ) from None
    return moment


def _parse_time(text: str, now: dt.datetime) -> dt.datetime:
    """Parse a relative time, a Unix time, ISO 8601, or a time of day with an optional date and zone."""
    if text.lower() == "now":
        return now
    if ago := _AGO.fullmatch(text.lower()):
        return now - dt.timedelta(seconds=parse_duration(ago[1]))
    text = _with_colons(text)
    if re.fullmatch(r"@\d+(\.\d+)?|\d{10}\.\d+", text):  # a Unix time, as `--json` prints it
        return dt.datetime.fromtimestamp(float(text.lstrip("@")), dt.UTC)
    if _ISO.fullmatch(text):
        return _with_offset(dt.datetime.fromisoformat(re.sub(" (?=[Z+-])", "", text)))
    if match := _CLOCK.fullmatch(text):
        return _moment_of(match, now)
    if re.search(r"(^|[ T])\d\d?(:\d\d)?[.,]\d", text):
        raise _Unclear("is ambiguous: put colons between the hours, minutes and seconds, as in '03:45'")
    raise ValueError(text)


def _time_of_day(match: re.Match[str]) -> dt.time:
    hour = int(match["hour"])
    if am_or_pm := match["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(match[0])
        hour = hour % 12 + (12 if am_or_pm.lower() == "pm" else 0)
    fraction = match["fraction"] or ""
    microseconds = int(fraction[:6].ljust(6, "0"))
    return dt.time(hour, int(match["minute"]), int(match["second"] or 0), microseconds)


def _moment_of(match: re.Match[str], now: dt.datetime) -> dt.datetime:
    """Return the time that a match of `_CLOCK` means. The day defaults to today, and the zone to the local one."""
    clock = _time_of_day(match)
    zone_name = match["zone"] or ""
    zone = _parse_zone(zone_name)
    date_text = (match["date"] or "today") + (match["early_year"] or "") + (match["year"] or "")
    day = _parse_date(date_text, today=now.astimezone(zone).date())
    local_abbreviation = zone_name.upper() if zone is None else ""
    return _with_offset(dt.datetime.combine(day, clock, zone), local_abbreviation)


def _with_colons(text: str) -> str:
    """Turn `2026-12-28_14-05` into `2026-12-28 14:05`. Any other form is returned unchanged."""
    if (match := _DASHED.fullmatch(text)) is None:
        return text
    day, separator, clock, zone = match.groups()
    hour, minute, *second = clock.split("-")
    if separator in "Tt " and not (second or zone):  # in ISO 8601, this is an hour and its offset from UTC
        raise _Unclear(f"is ambiguous: write {hour}:{minute} for the time, or {hour}:00-{minute}:00 for an offset")
    return f"{day} {clock.replace('-', ':')}{zone}"


def _parse_zone(name: str) -> dt.tzinfo | None:
    """Return the time zone with this name or offset, or None for the local one."""
    if name.upper() in ("Z", "UTC", "GMT"):
        return dt.UTC
    if offset := _OFFSET.fullmatch(name.upper()):
        ahead = dt.timedelta(hours=int(offset[2]), minutes=int(offset[3] or 0))
        return dt.timezone(ahead if offset[1] == "+" else -ahead)
    if name.upper() in ("", *time.tzname):
        return None
    if "/" in name:  # an abbreviation such as CST or IST can mean several zones
        with suppress(LookupError):
            return ZoneInfo(name)
    raise _Unclear("has an unknown or ambiguous time zone: give UTC, an offset such as -05:00, or America/New_York")


def _parse_date(text: str, today: dt.date) -> dt.date:
    """Parse a date in any of the known forms. Raises `_Unclear` if they disagree, as for 01/02/2026."""
    text = _WEEKDAY.sub("", text.lower().replace(",", "").removesuffix(" at"))
    if text == "today":
        return today
    if text == "yesterday":
        return today - dt.timedelta(days=1)
    dates = set()
    for form in (*_DATES, "%m/%d/%Y", "%d/%m/%Y"):
        with suppress(ValueError):
            dates.add(dt.datetime.strptime(text, form).date())
        with suppress(ValueError):  # logs often leave out the year
            day = dt.datetime.strptime(f"{text} {today.year}", form).date()
            is_last_year = (day - today).days > 182  # it would be more than half a year ahead
            dates.add(day.replace(year=day.year - 1) if is_last_year else day)
    if len(dates) > 1:
        raise _Unclear(f"is ambiguous: write the date as {min(dates)} or {max(dates)}")
    if not dates:
        raise ValueError(text)
    return dates.pop()


def _with_offset(given: dt.datetime, abbreviation: str = "") -> dt.datetime:
    """Return a time with its offset from UTC. A time without a zone is local, and `abbreviation` may say whether it is
    daylight saving time. Refuses a time that the clocks have shown twice, or never."""
    candidates = {}
    for fold in (0, 1):
        seconds = given.replace(fold=fold).timestamp()
        local = dt.datetime.fromtimestamp(seconds, dt.UTC).astimezone(given.tzinfo)
        was_on_clocks = local.timetuple()[:6] == given.timetuple()[:6]  # from the year to the second
        if was_on_clocks and abbreviation in ("", local.tzname()):
            candidates[seconds] = local
    if not candidates:
        raise _Unclear("doesn't exist in that time zone, because of daylight saving time: add an offset such as +01:00")
    if len(candidates) > 1:
        both = " or ".join(f"'{each}'" for each in candidates.values())
        raise _Unclear(f"is ambiguous, because the clocks were set back: give {both}")
    return candidates.popitem()[1]
