"""`ScheduleLoop`: waits for the due times of a schedule, and puts their jobs. A thread or a task runs its generators.

Rules:

1. The job and the record are written by one transaction, which commits only if the record is unchanged. So any number
   of processes may try, and it is safe to try again after an unknown outcome.
2. Before a job is put, the record is read linearizably, and only then the clock. So a process that waits out an outage
   puts the latest time, not the one at which the outage began.
3. Timers don't notice that the wall clock was set, or that the machine was suspended. So no sleep is longer than `NAP`.
4. The planner keeps no state until the record was read linearizably. A stale copy may still have this process's
   definition although a deploy has replaced it, and the times since then would look like missed ones.
"""

import logging
from copy import copy as duplicate
from typing import NamedTuple

from msgspec.structs import replace

from replidict.api.scheduling.due_times import DueTimes
from replidict.api.scheduling.planner import Plan, Planner, is_ahead
from replidict.api.scheduling.records import ScheduleRecord, decode_record, encode_record, records_of
from replidict.calls.answers import ask_query
from replidict.calls.arguments import text_of
from replidict.calls.encoding import encoded_key
from replidict.calls.queues import ensure_stream_or_queue
from replidict.errors import AccessDenied, ClosedError, NotCommitted, OutcomeUnknown, ReadTimeout, ReplidictError
from replidict.fsm import commands as cmd
from replidict.fsm.access.rights import Touch
from replidict.fsm.queues import DIGITS, is_numbered
from replidict.fsm.values.codec import Codec
from replidict.fsm.values.real_dates import dt
from replidict.local_copy.calls import JOB_OVERHEAD, Prepared
from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.waiting import Steps, Waiter
from replidict.messages.queries import CountJobs, Find, Pairs, pack_text
from replidict.options import Options
from replidict.runtime.logging_thread import INTERVAL
from replidict.text import brief

logger = logging.getLogger(__name__)

NAP = 1.0
"""The longest sleep, in seconds. Timers don't notice if the wall clock is set, so it must be read this often."""

READ_EVERY = 10.0
"""How often the record is read while nothing is due, in seconds."""

TRIES = 3
"""How often `open` tries to write a record that other processes keep changing."""

SHORTEST_PAUSE = 0.1
"""The first backoff after an error, in seconds. It doubles with each error, but ends at the next due time."""

LONGEST_PAUSE = 30.0
"""The longest backoff, in seconds."""

EXIT_HINT = ". Its function has called sys.exit(), which doesn't end the schedule. To end it, call close()"


def record_key(prefix: str, name: str, options: Options) -> bytes:
    """Return the encoded key of a schedule's record. Raises `ValueError` if the name is invalid."""
    key = records_of(prefix) + text_of(name, "name", 1)
    if is_numbered(key):
        raise ValueError(f"name={brief(name)}: must not end with {DIGITS} digits, as the key of a job does")
    return encoded_key(key, options)


def remove_record(waiter: Waiter, key: bytes, seconds: float) -> Steps[bool]:
    """Remove the record of a schedule. Returns whether there was one."""
    return (yield from waiter.write(Prepared(cmd.Delete(key), len(key)), seconds)) is True


def remove_records(waiter: Waiter, prefix: str, seconds: float) -> Steps[None]:
    """Remove the records of all schedules of a queue."""
    under = records_of(prefix)
    if (yield from ask_query(waiter, Pairs(pack_text(under), limit=1, values=False), seconds)).rows:
        yield from waiter.write(Prepared(cmd.DeletePrefix(under), len(under)), seconds)


class _Decision(NamedTuple):
    """A plan, and the record that it was made from."""

    plan: Plan
    revision: int | None
    changes_record: bool


class ScheduleLoop:
    """One schedule in one process. Call `open`, and then `until_due` and `put` in turn."""

    def __init__(
        self,
        copy: DictCopy,
        codec: Codec,
        options: Options,
        seconds: float,
        job: cmd.PutJob,
        name: str,
        times: DueTimes,
    ) -> None:
        """`seconds` is the timeout of each read and write, and `job` lacks only its value. Raises `ValueError` if
        `name` or `times` is invalid, and `EncodingError` if the codec can't store a record."""
        self._job = job
        prefix = job.prefix
        self._copy = copy
        self._codec = codec
        self._seconds = seconds
        self._prefix = prefix
        self._times = times
        self._key = record_key(prefix, name, options)
        self.label = f"the schedule {name!r} of {prefix!r}"
        now = self._now()
        self._next = times.after(now)
        self._planner = Planner(times, now)
        encode_record(ScheduleRecord(times.text, now, self._next), codec)  # fails early if the codec can't store it
        self._decision: _Decision | None = None
        self._pause = 0.0
        self._last_error_kind: type[BaseException] | None = None  # None once things work again
        self._quiet_until: dict[type[BaseException], float] = {}  # for each kind of error of the value's function
        self._record_is_in_future = False
        self._has_caught_up = False  # whether the record has been read linearizably
        self.stopping = False
        """Set this, and end the current wait, to make `until_due` return None."""

    @property
    def next_run(self) -> dt.datetime | None:
        """The next due time in the schedule's zone, or None if the schedule has ended."""
        if self._has_ended:
            return None
        return max(self._next, self._times.after(self._now())).astimezone(self._times.zone)

    @property
    def _has_ended(self) -> bool:
        return self.stopping or self._copy.failure is not None

    def _now(self) -> dt.datetime:
        return dt.datetime.fromtimestamp(self._copy.wall_clock(), dt.UTC)

    def open(self, waiter: Waiter) -> Steps[None]:
        """Create the queue, and write the record if the schedule is new or has changed. If the cluster can't be
        written right now, that is left to `until_due`."""
        try:
            yield from waiter.until_readable(self._seconds)
            self._copy.check_access(Touch("entries", self._prefix))
            yield from ensure_stream_or_queue(waiter, self._prefix, jobs=True, seconds=self._seconds)
            yield from ask_query(waiter, CountJobs(pack_text(self._prefix)), self._seconds)  # fails for a stream
            for _ in range(TRIES):
                decision = yield from self._read(waiter, may_put=False)
                if not decision.changes_record or (yield from self._write(waiter, decision)):
                    return
        except (NotCommitted, OutcomeUnknown, ReadTimeout) as error:
            if isinstance(error, AccessDenied) or self._copy.failure is not None:
                raise
            self._note_error(error)

    def until_due(self, waiter: Waiter) -> Steps[dt.datetime | None]:
        """Wait until a job must be put, and return its due time in the schedule's zone. Returns None if the schedule
        has ended."""
        if self._pause:
            yield from self._sleep_after_error()
        while not self._has_ended:
            try:
                decision = yield from self._decide(waiter)
                if decision.plan.due is not None:
                    return decision.plan.due.astimezone(self._times.zone)
                if decision.changes_record:
                    yield from self._write(waiter, decision)
                else:
                    self._note_success()
                    yield from self._sleep(READ_EVERY, decision.plan.next)
            except (ReplidictError, ValueError) as error:  # a rare cron expression may have no further time
                self._note_error(error)
                yield from self._sleep_after_error()
        if not self.stopping:
            level = logging.INFO if type(self._copy.failure) is ClosedError else logging.WARNING
            logger.log(level, "%s has ended: %s", self.label, self._copy.failure)
        return None

    def _decide(self, waiter: Waiter) -> Steps[_Decision]:
        """Plan what to do now. The copy may be stale, so a plan that writes is made again from a linearizable read."""
        decision = yield from self._read(waiter, linearizable=not self._has_caught_up)
        if decision.changes_record:
            decision = yield from self._read(waiter, linearizable=True)
            self._decision = decision  # for `put`
        return decision

    def put(self, waiter: Waiter, value: bytes) -> Steps[None]:
        """Put the job that `until_due` has asked for, unless another process has done so."""
        assert self._decision is not None
        try:
            if not self._has_ended:
                yield from self._write(waiter, self._decision, value)
        except ReplidictError as error:
            self._note_error(error)

    def note_no_value(self, due: dt.datetime, error: BaseException) -> None:
        """Log that the value of a job could not be made, once a minute for each kind of error. `until_due` will ask
        for it again after a backoff."""
        if (now := self._copy.clock()) >= self._quiet_until.get(type(error), now):
            self._quiet_until[type(error)] = now + INTERVAL
            hint = EXIT_HINT if isinstance(error, SystemExit) else ""
            logger.error(
                "%s could not make the value for %s, and will try again%s", self.label, due, hint, exc_info=error
            )
        self._back_off()

    def _note_error(self, error: Exception) -> None:
        if type(error) is not self._last_error_kind and not self._has_ended:
            logger.warning("%s can't write now, and keeps trying: %s", self.label, error)
        self._last_error_kind = type(error)
        self._back_off()

    def _note_success(self) -> None:
        self._pause = 0.0
        self._last_error_kind = None

    def _back_off(self) -> None:
        self._pause = min(max(2 * self._pause, SHORTEST_PAUSE), LONGEST_PAUSE)

    def _sleep_after_error(self) -> Steps[None]:
        return self._sleep(self._pause, until=self._times.after(self._now()))

    def _sleep(self, seconds: float, until: dt.datetime) -> Steps[None]:
        """Sleep for `seconds`, or until the wall clock shows `until`, whichever comes first."""
        deadline = self._copy.clock() + seconds
        while not self._has_ended:
            seconds_left = min(deadline - self._copy.clock(), (until - self._now()).total_seconds())
            if seconds_left <= 0:
                return
            yield min(seconds_left, NAP)  # sleeps in short steps, because the wall clock may jump

    def _read(self, waiter: Waiter, *, may_put: bool = True, linearizable: bool = False) -> Steps[_Decision]:
        """Read the record, and plan what to do now. Warns once if the record is in the future."""
        answer = yield from ask_query(waiter, Find([self._key]), self._seconds, linearizable)
        row = answer.rows[0] if answer.rows else None
        stored = None if row is None else decode_record(row.value, self._codec)
        now = self._now()
        self._has_caught_up |= linearizable
        # The record may be stale before the first linearizable read, so plan with a throwaway copy of the planner.
        planner = self._planner if self._has_caught_up else duplicate(self._planner)
        plan = planner.plan(stored, now, may_put=may_put)
        self._next = plan.next
        was_ahead = self._record_is_in_future
        self._record_is_in_future = is_ahead(plan.record, now)
        if self._record_is_in_future and not was_ahead:
            logger.warning(
                "%s has put a job for %s, but this machine's time is %s, so a clock is or was wrong. The next job is "
                "due at %s. If that is too late, correct the clocks, and call unschedule() to reset the schedule",
                self.label, plan.record.last, now, plan.next,
            )  # fmt: skip
        return _Decision(plan, None if row is None else row.revision, plan.record != stored)

    def _write(self, waiter: Waiter, decision: _Decision, value: bytes | None = None) -> Steps[bool]:
        """Write the planned record, and in the same transaction put a job if there is a `value`. Returns False if the
        record has changed since it was read."""
        data = encode_record(decision.plan.record, self._codec)
        writes: list[cmd.Write] = [cmd.Put(self._key, data)]
        if value is not None:
            writes.append(cmd.Enqueue(replace(self._job, value=value)))
        yield from ensure_stream_or_queue(waiter, self._prefix, jobs=True, seconds=self._seconds)
        # A generous estimate: the key occurs in the check and in the write, and the job repeats parts of it.
        size = 4 * len(self._key) + len(data) + len(value or b"") + JOB_OVERHEAD
        transaction = cmd.Transact([(self._key, decision.revision)], writes)
        result = yield from waiter.write(Prepared(transaction, size), self._seconds)
        self._note_success()
        is_committed = isinstance(result, int)  # a revision, and not the list of keys in conflict
        if is_committed:
            self._planner.note(decision.plan.record)
        return is_committed
