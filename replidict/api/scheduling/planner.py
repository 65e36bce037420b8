"""`Planner`: decides from a schedule's record and the time whether a job is due, and what the record becomes. It reads
no clock, and does no I/O.

Rules:

1. A due time puts a job only if it is later than the record's `last`, which it then becomes. Of several such times,
   only the latest puts a job.
2. A definition has no due times before it was first opened. The record remembers that moment across restarts.
3. During a deploy, the old and the new definition both put their times, under rule 1. A process writes its definition
   into the record once, on opening. It does so again only if nobody follows the definition that is there.
4. A clock that was far ahead leaves `last` in the future, which would silence the schedule. So the record also has the
   period that was skipped to get there. A process whose clock is in that period applies rule 1 to the period's start.
5. If the record is removed or reverted, a running process writes back the one that it saw last, unless that one
   came from a wrong clock. So removing the record repairs the schedule.
6. A clock that has not been set can't say when a definition was first opened. Any clock that has been set overrules it.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import NamedTuple

from msgspec.structs import replace

from replidict.api.scheduling.due_times import EPOCH, DueTimes
from replidict.api.scheduling.records import ScheduleRecord
from replidict.runtime.wall_times import SCHEDULE_TOLERANCE, is_impossible, is_unset

SKEW = timedelta(seconds=SCHEDULE_TOLERANCE)
"""If two clocks differ by more than this, one of them is taken to be wrong (rule 4)."""

ABANDONED = timedelta(minutes=1)
"""If the next time of a definition is overdue by this much, nobody follows it any more (rule 3)."""


class Plan(NamedTuple):
    """What a process should do now."""

    record: ScheduleRecord
    """What the record should be. If it differs from the stored one, it must be written."""
    due: datetime | None
    """The due time whose job must be put together with the record, if any."""
    next: datetime
    """The due time after that."""


class Planner:
    """Plans for one process that has a schedule open."""

    def __init__(self, times: DueTimes, opened: datetime) -> None:
        self._times = times
        self._since = opened
        self._seen: ScheduleRecord | None = None
        self._is_announced = False  # whether the record has had this process's definition

    def note(self, stored: ScheduleRecord) -> None:
        """Learn from a record that was read or written."""
        if self._seen is None or (stored.last or EPOCH) >= (self._seen.last or EPOCH):
            self._seen = stored
        if stored.when == self._times.text:
            if _is_unset(self._since, stored.since):
                self._since = stored.since
            elif not _is_unset(stored.since, self._since):
                self._since = min(self._since, stored.since)
            self._is_announced = True

    def plan(self, stored: ScheduleRecord | None, now: datetime, *, may_put: bool = True) -> Plan:
        """Return what to do, given the stored record. Without `may_put`, a job that is due is left for later."""
        times = self._times
        self._notice_reset(stored, now)
        if stored is not None:
            self.note(stored)
        if _is_wrong(self._since, now):
            self._since = now
        record = self._seen
        last, skipped = (None, None) if record is None else (record.last, record.skipped)
        period = skipped if skipped is not None and skipped[0] <= now < skipped[1] else None
        done = max(self._since, (last or EPOCH) if period is None else period[0])
        due = times.latest(done, now) if may_put else None
        if due is not None and period is not None:
            skipped = due, period[1]
        elif due is not None:
            if times.after(last or EPOCH) < due - SKEW:
                skipped = last or EPOCH, due - SKEW
            last = due
        following = times.after(due or done)
        if period is not None and last is not None and following >= period[1]:
            following = times.after(last)
        if record is None or self._describes(record, now, done, due):
            return Plan(ScheduleRecord(times.text, self._since, following, last, skipped), due, following)
        return Plan(replace(record, last=last, skipped=skipped), due, following)

    def _notice_reset(self, stored: ScheduleRecord | None, now: datetime) -> None:
        """If a record from a wrong clock was removed, forget it, and begin after the times that are done (rule 5)."""
        seen = self._seen
        if seen is not None and is_ahead(seen, now) and (stored is None or not is_ahead(stored, now)):
            self._seen = None
            self._since = max(self._since, now if seen.skipped is None else min(now, seen.skipped[0]))

    def _describes(self, record: ScheduleRecord, now: datetime, done: datetime, due: datetime | None) -> bool:
        """Whether this process should write its definition and its next time into the record (rule 3)."""
        if record.when == self._times.text:
            return due is not None or record.next <= done or _is_wrong(record.since, now)
        return not self._is_announced or record.next < now - ABANDONED


def _is_unset(stored: datetime, now: datetime) -> bool:
    return is_unset(stored.timestamp(), now.timestamp())


def _is_wrong(since: datetime, now: datetime) -> bool:
    """Whether the moment at which a definition was first opened must be replaced (rule 6)."""
    return is_impossible(since.timestamp(), now.timestamp(), SCHEDULE_TOLERANCE)


def is_ahead(record: ScheduleRecord, now: datetime) -> bool:
    """Whether the record has a time that only a wrong clock can explain, in this process or in another."""
    return record.last is not None and record.last > now + SKEW
