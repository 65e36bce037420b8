"""`Planner`: decides from a schedule's record and the current time whether a job is due, and how to update the record.
It reads no clock, and does no I/O. A *definition* is a cron expression with its zone, or an interval.

Rules:

1. A job is put only for a due time that is later than the record's `last`, which is then set to that time. If several
   such times have passed, a job is put only for the latest.
2. A definition has no due times before it was first opened. The record stores that moment as `since`.
3. During a deploy, jobs are put for both the old and the new definition, under rule 1. A process writes its definition
   into the record once, on opening. It does so again only if no process follows the stored definition any more.
4. A clock that was far ahead leaves `last` in the future, which would stop the schedule. So the record also stores the
   period that was skipped. A process whose clock is in that period uses the period's start in place of `last`.
5. If the record is removed or reverted, a running process writes back the one that it saw last, unless that one
   came from a wrong clock. So removing the record repairs the schedule.
6. If `since` comes from a clock that had not been set, the time of any clock that has been set replaces it.
"""

from datetime import datetime, timedelta
from typing import NamedTuple

from msgspec.structs import replace

from replidict.api.scheduling.due_times import EPOCH, DueTimes
from replidict.api.scheduling.records import ScheduleRecord
from replidict.runtime.wall_times import SCHEDULE_TOLERANCE, is_impossible, is_unset

SKEW = timedelta(seconds=SCHEDULE_TOLERANCE)
"""If two clocks differ by more than this, one of them is taken to be wrong."""

ABANDONED = timedelta(minutes=1)
"""If the next time of a definition is overdue by this much, nobody follows it any more."""


class Plan(NamedTuple):
    """What a process should do now."""

    record: ScheduleRecord
    """What the record should be. If it differs from the stored one, it must be written."""
    due: datetime | None
    """The due time whose job must be put together with the record, if any."""
    next: datetime
    """The due time after that."""


class _Gap(NamedTuple):
    """The `skipped` period of a record."""

    start: datetime
    end: datetime


class Planner:
    """Plans for one process that has a schedule open."""

    def __init__(self, times: DueTimes, opened: datetime) -> None:
        self._times = times
        self._since = opened
        self._last_record: ScheduleRecord | None = None
        self._is_announced = False  # whether the record has had this process's definition

    def note(self, stored: ScheduleRecord) -> None:
        """Remember a record that was read or written, and when its definition was first opened."""
        if self._last_record is None or (stored.last or EPOCH) >= (self._last_record.last or EPOCH):
            self._last_record = stored
        if stored.when == self._times.text:
            # Keep the earlier of the two times, unless it comes from a clock that had not been set.
            if _is_unset(self._since, stored.since):
                self._since = stored.since
            elif not _is_unset(stored.since, self._since):
                self._since = min(self._since, stored.since)
            self._is_announced = True

    def plan(self, stored: ScheduleRecord | None, now: datetime, *, may_put: bool = True) -> Plan:
        """Return what to do, given the stored record. Without `may_put`, a job that is due is left for later.

        A record has `last`, the latest due time that got a job, and `skipped`, the start and end of the latest long
        period before it that got none. If a clock was ahead and has been corrected, the present lies in that period.
        """
        times = self._times
        self._notice_reset(stored, now)
        if stored is not None:
            self.note(stored)
        if _is_wrong(self._since, now):
            self._since = now
        # Without a record, begin with one that is overdue, so that it gets written.
        record = self._last_record or ScheduleRecord(times.text, self._since, next=EPOCH)

        gap = _gap_at(record, now)
        last_handled = gap.start if gap else record.last
        handled_until = max(self._since, last_handled or EPOCH)  # no job is put for a time up to this one
        due = times.latest(handled_until, now) if may_put else None
        if due is not None:
            record = self._with_job(record, due, gap)

        next_due = times.after(due or handled_until)
        if gap and record.last and next_due >= gap.end:  # the gap is used up
            next_due = times.after(record.last)
        if self._should_write_definition(record, now, handled_until, due):
            record = replace(record, when=times.text, since=self._since, next=next_due)
        return Plan(record, due, next_due)

    def _with_job(self, record: ScheduleRecord, due: datetime, gap: _Gap | None) -> ScheduleRecord:
        """Return the record after the job for this due time has been put."""
        if gap:
            return replace(record, skipped=(due, gap.end))  # progress is recorded by shortening the gap
        last = record.last or EPOCH
        has_skipped_times = self._times.after(last) < due - SKEW
        if has_skipped_times:
            return replace(record, last=due, skipped=(last, due - SKEW))
        return replace(record, last=due)

    def _notice_reset(self, stored: ScheduleRecord | None, now: datetime) -> None:
        """If a record from a wrong clock was removed, forget it instead of writing it back. The schedule then continues
        after the times that were really handled."""
        seen = self._last_record
        # The last record seen was in the future, and the stored one is gone or no longer is: the schedule was reset.
        if seen is not None and is_ahead(seen, now) and (stored is None or not is_ahead(stored, now)):
            self._last_record = None
            self._since = max(self._since, now if seen.skipped is None else min(now, seen.skipped[0]))

    def _should_write_definition(
        self, record: ScheduleRecord, now: datetime, handled_until: datetime, due: datetime | None
    ) -> bool:
        """Whether this process should write its definition and its next time into the record."""
        if record.when == self._times.text:
            return due is not None or record.next <= handled_until or _is_wrong(record.since, now)
        return not self._is_announced or record.next < now - ABANDONED


def _gap_at(record: ScheduleRecord, now: datetime) -> _Gap | None:
    """Return the skipped period if the present is in it. `last` then came from a clock that was ahead."""
    if record.skipped is None:
        return None
    gap = _Gap(*record.skipped)
    return gap if gap.start <= now < gap.end else None


def _is_unset(stored: datetime, now: datetime) -> bool:
    return is_unset(stored.timestamp(), now.timestamp())


def _is_wrong(since: datetime, now: datetime) -> bool:
    """Whether `since` can't be right, because it is in the future or comes from a clock that had not been set."""
    return is_impossible(since.timestamp(), now.timestamp(), SCHEDULE_TOLERANCE)


def is_ahead(record: ScheduleRecord, now: datetime) -> bool:
    """Whether the record has a time that only a wrong clock can explain, in this process or in another."""
    return record.last is not None and record.last > now + SKEW
