"""`DueTimes`: when a schedule is due.

All times here are in UTC. Python compares two times of the same zone by their local readings, which gives the wrong
order when daylight saving time ends.
"""

import heapq
import re
from collections.abc import Iterator
from datetime import UTC, timedelta
from zoneinfo import ZoneInfo

lazy from cronsim import CronSim, CronSimError  # most programs never need it

from replidict.calls.arguments import seconds_of, text_of
from replidict.fsm.values.real_dates import dt, real_value
from replidict.options import Seconds
from replidict.signals import reraise_if_from_signal
from replidict.text import brief

EPOCH = dt.datetime(1970, 1, 1, tzinfo=UTC)
MINUTE = timedelta(minutes=1)

SHORTEST = 0.001
"""The minimum of `every`, in seconds."""

NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}

type Zone = str | ZoneInfo | dt.timezone


class DueTimes:
    """The times of a cron expression in a time zone, or the multiples of an interval since the epoch."""

    def __init__(self, cron: str | None, every: Seconds | None, timezone: Zone = "UTC") -> None:
        """Raises `ValueError` for invalid arguments. Only `after` finds out whether `cron` is valid."""
        if (cron is None) == (every is None):
            raise ValueError("a schedule needs either cron=, such as '0 3 * * *', or every=, in seconds, but not both")
        self.zone = _zone_of(timezone)
        self._cron = "" if cron is None else _expression_of(cron)
        self._every = None if every is None else _interval_of(every)
        self.text = f"{self._cron} ({self.zone})" if self._every is None else f"every {_seconds_in(self._every)} s"
        """Describes the times for people. Schedules with the same text have the same times."""

    def after(self, time: dt.datetime) -> dt.datetime:
        """Return the first due time that is later than `time`."""
        if self._every is not None:
            return EPOCH + ((time - EPOCH) // self._every + 1) * self._every
        # cronsim handles daylight saving time only with five fields, so the second is found separately.
        fields = self._cron.split()
        seconds = fields.pop(0) if len(fields) == 6 else "0"
        try:
            for minute in _minutes(fields, (time - MINUTE).astimezone(self.zone)):
                due = next(CronSim(f"{seconds} * * * * *", max(time, minute - timedelta.resolution)))
                # This minute may have no due second left, or lie in the first of the two hours that autumn repeats.
                if due < minute + MINUTE:
                    return real_value(due)  # type: ignore[no-any-return]  # it returns a datetime for one
        except CronSimError as error:
            raise ValueError(
                f"cron={brief(self._cron)}: {str(error).lower()}. The fields are minute, hour, day of the month, month "
                "and day of the week, as in '0 3 * * *'"
            ) from None
        raise ValueError(f"cron={brief(self._cron)}: no date matches this expression")

    def latest(self, after: dt.datetime, until: dt.datetime) -> dt.datetime | None:
        """Return the last due time that is later than `after` and not later than `until`, or None if there is none.
        This is a binary search, so years of missed times take only a few dozen steps."""
        latest_due = None
        limit = until  # the result can't be later than this
        while (next_due := self.after(latest_due or after)) <= until:
            middle = next_due + (limit - next_due) / 2
            after_middle = self.after(middle)
            if after_middle <= until:
                latest_due = after_middle
            else:  # nothing is due after the middle
                latest_due = next_due
                limit = middle
        return latest_due


def _minutes(fields: list[str], start: dt.datetime) -> Iterator[dt.datetime]:
    """Return the due times of five fields after the local time `start`, in order. Some earlier ones may come first."""
    expression = " ".join(fields)
    if not any(field.startswith("*") for field in fields[:2]):
        return (each.astimezone(UTC) for each in CronSim(expression, start))

    # With `*`, cronsim loses times unless the clocks change by whole hours, on the hour. So it gets no zone.
    def on_the_clock(fold: int) -> Iterator[dt.datetime]:
        """Yield the matching local times, in UTC. Of a time that occurs twice, `fold` picks the first or the second."""
        repeated = start.replace(fold=fold).astimezone(UTC) - start.astimezone(UTC)
        for reading in CronSim(expression, start.replace(tzinfo=None) - max(repeated, timedelta())):
            if reading.year > start.year + 50:  # the clocks skip every match
                return
            minute = reading.replace(tzinfo=start.tzinfo, fold=fold).astimezone(UTC)
            if minute.astimezone(start.tzinfo).replace(tzinfo=None) == reading:  # the clocks don't skip this time
                yield minute

    return heapq.merge(on_the_clock(fold=0), on_the_clock(fold=1))


def zone_in(text: str) -> dt.tzinfo:
    """Return the time zone that a `DueTimes.text` names, or UTC if it names none that this machine knows."""
    name = text.partition(" (")[2].removesuffix(")") or "UTC"
    try:
        if name.startswith(("UTC+", "UTC-")):
            return dt.datetime.strptime(name, "UTC%z").tzinfo or UTC
        return _zone_of(name)
    except ValueError:
        return UTC


def _expression_of(cron: str) -> str:
    """Normalize the spaces, and refuse a step that doesn't fit its field. Cron would run `*/90 * * * *` every hour."""
    if (text := text_of(cron, "cron", 1).strip()).startswith("@"):
        if text.lower() not in NICKNAMES:
            raise ValueError(f"cron={brief(cron)}: must be five fields, or one of {', '.join(NICKNAMES)}")
        return NICKNAMES[text.lower()]
    fields = text.split()
    # From the right: day of the week, month, day of the month, hour, minute, and the optional second.
    for field, max_step in zip(reversed(fields), (7, 12, 31, 24, 60, 60), strict=False):
        if any(int(step) > max_step for step in re.findall(r"/(\d+)", field)):
            raise ValueError(
                f"cron={brief(cron)}: the step in {brief(field)} must be at most {max_step}, because it counts only "
                "within its field. For a longer interval, use every="
            )
    return " ".join(fields)


def _interval_of(every: Seconds) -> timedelta:
    if (seconds := seconds_of(every, "every")) < SHORTEST:
        raise ValueError(f"every={brief(every)}: must be at least {SHORTEST} seconds")
    return timedelta(seconds=seconds)


def _seconds_in(interval: timedelta) -> str:
    return f"{interval.total_seconds():f}".rstrip("0").rstrip(".")


def _zone_of(timezone: object) -> dt.tzinfo:
    if isinstance(timezone, ZoneInfo | dt.timezone):
        return timezone
    if not isinstance(timezone, str):
        raise ValueError(f"timezone={brief(timezone)}: must be a name such as 'Europe/Berlin', or a ZoneInfo")
    if timezone == "UTC":  # needs no time zone database
        return UTC
    try:
        return ZoneInfo(timezone)
    except Exception:  # noqa: BLE001 -- `ZoneInfo` imports parts of the name from tzdata, which can fail in many ways
        reraise_if_from_signal()
        raise ValueError(
            f"timezone={brief(timezone)}: this machine knows no such time zone. Give a name such as 'Europe/Berlin'. "
            "If the name is right, install the time zone database with `pip install tzdata`"
        ) from None
