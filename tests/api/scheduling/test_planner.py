"""Several processes share a schedule's record, each with a simulated clock."""

import random
from datetime import UTC, datetime, timedelta

import pytest

from replidict.api.scheduling.due_times import DueTimes
from replidict.api.scheduling.planner import Planner

MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
START = datetime(2027, 1, 1, tzinfo=UTC)


class World:
    """The true time, the record, and the jobs that were put."""

    def __init__(self, now=START):
        self.now = now
        self.record = None
        self.jobs = []
        self.writes = 0
        self.running = []

    def open(self, cron=None, every=None, zone="UTC", error=timedelta()):
        self.running.append(process := Process(self, DueTimes(cron, every, zone), error))
        return process

    def run(self, duration, step=10 * MINUTE):
        for _ in range(duration // step):
            self.now += step
            for process in self.running:
                process.look()

    def hours(self):
        """Return the due times of the jobs, in hours since `START`."""
        return [(job - START) / HOUR for job in self.jobs]


class Process:
    """A process whose clock is wrong by `error`."""

    def __init__(self, world, times, error):
        self.world = world
        self.error = error
        self.planner = Planner(times, world.now + error)
        self.look(may_put=False)

    def look(self, may_put=True):
        world = self.world
        plan = self.planner.plan(world.record, world.now + self.error, may_put=may_put)
        if plan.record != world.record:
            world.record = plan.record
            world.writes = world.writes + 1
            world.jobs += [plan.due] if plan.due else []
            self.planner.note(plan.record)

    def close(self):
        self.world.running.remove(self)


@pytest.mark.slow
@pytest.mark.parametrize("day", [datetime(2027, 3, 27, tzinfo=UTC), datetime(2027, 10, 30, tzinfo=UTC)])
def test_restarts_and_daylight_saving_time_leave_one_job_a_night(day):
    """A nightly schedule puts one job a night when the clocks change. That holds although its process restarts every
    ten minutes, also in the hour that is repeated."""
    world = World(day)
    for _ in range(3 * 24 * 6):
        process = world.open("30 2 * * *", zone="Europe/Berlin")
        world.run(10 * MINUTE)
        process.close()
    assert [job.date() for job in world.jobs] == [(day + number * DAY).date() for number in range(3)]
    # The record is written when it is created, and once for each job.
    assert world.writes == 1 + 3


def test_missed_times_put_one_job_for_the_latest():
    """If an hourly schedule misses several due times, it puts one job, for the latest of them."""
    world = World()
    process = world.open(every=3600)
    # The machine is suspended, and misses hours 1 to 5.
    world.now += 5.5 * HOUR
    world.run(HOUR)

    # No process runs from hour 6.5 to hour 10.5.
    process.close()
    world.run(4 * HOUR)
    world.open(every=3600)
    world.run(HOUR)
    assert world.hours() == [5, 6, 10, 11]


def test_clocks_that_differ_put_each_time_once():
    """Three processes whose clocks differ put one job for each due time. After an outage, the slower clocks don't make
    up for the times that the fastest one has skipped."""
    world = World(START + 30 * MINUTE)
    # One clock is right, one is 25 minutes fast, and one is 25 minutes slow.
    for error in (0, 25, -25):
        world.open(every=3600, error=error * MINUTE)
    world.run(2.5 * HOUR)

    # After an outage of ten hours, the process with the fast clock is the first to check the schedule.
    world.now += 10 * HOUR
    world.running.insert(0, world.running.pop(1))
    world.run(HOUR)
    assert world.hours() == [1, 2, 3, 13, 14]


@pytest.mark.parametrize("back", [30 * MINUTE, 5 * HOUR, 20_000 * DAY])
def test_a_clock_that_jumps_back_repeats_no_time(back):
    """If a process's clock jumps back for a moment, an hourly schedule puts no job twice, and continues when the clock
    is right again."""
    world = World()
    process = world.open(every=3600)
    world.run(3 * HOUR)
    # The process checks its schedule once while its clock is behind.
    process.error = -back
    process.look()
    process.error = timedelta()
    world.run(2 * HOUR)
    assert world.hours() == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("wrong_from_the_start", [False, True])
def test_a_clock_that_was_far_ahead_does_not_silence_the_schedule(restarts, wrong_from_the_start):
    """A clock runs 100 hours ahead, so an hourly schedule puts some jobs early. Once the clock is corrected, the
    schedule continues at the true time, and doesn't repeat the early jobs when their times come."""
    world = World()
    process = world.open(every=3600, error=wrong_from_the_start * 100 * HOUR)
    process.error = 100 * HOUR
    world.run(2 * HOUR)
    early = world.hours()
    world.jobs = []
    assert early[-2:] == [101, 102]

    # The clock is corrected.
    process.error = timedelta()
    if restarts:
        process.close()
        world.open(every=3600)
    world.run(3 * HOUR)
    assert world.hours()[-3:] == [3, 4, 5] and world.record.next == START + 6 * HOUR

    # The true time passes hours 101 and 102, which get no second job.
    world.run(99 * HOUR, HOUR)
    assert world.hours()[-2:] == [103, 104] and len({*early, *world.hours()}) == len(early) + len(world.jobs)


@pytest.mark.parametrize("jumps", [[100], [50, 100]])
def test_removing_the_record_undoes_a_jump_and_repeats_no_time(jumps):
    """After a clock has jumped ahead and back, removing the schedule's stored record makes the running processes
    continue at the true time, without repeating a job. The warning about a wrong clock recommends this remedy."""
    world = World()
    process = world.open(every=3600)
    _ = world.open(every=3600)
    world.run(2.5 * HOUR)

    # At hour 2.5, one clock jumps ahead by this many hours. Each jump puts one job early.
    for hours in jumps:
        process.error = hours * HOUR
        process.look()
    process.error = timedelta()
    world.run(10 * MINUTE)

    # The operator removes the record.
    world.record = None
    world.run(2 * HOUR)
    assert world.hours() == [1, 2, *(hours + 2 for hours in jumps), 3, 4]


@pytest.mark.parametrize(("was_open", "hours"), [(False, [27]), (True, [3, 27])])
def test_a_start_in_1970_neither_adds_a_job_nor_loses_one(was_open, hours):
    """A process starts two hours after a daily job was due at 03:00, and its clock shows 1970 until it is corrected.
    The missed job is put only if the schedule had been opened before it was due."""
    world = World()
    if was_open:
        world.open("0 3 * * *").close()
    world.run(5 * HOUR)
    process = world.open("0 3 * * *", error=datetime(1970, 1, 1, tzinfo=UTC) - world.now)
    world.run(HOUR)
    process.error = timedelta()
    world.run(DAY)
    # Hour 27 is 03:00 on the second day.
    assert world.hours() == hours


def test_a_changed_definition_begins_with_its_next_time():
    """If a schedule is reopened with another cron expression, it begins with that expression's next due time, and puts
    no job for earlier ones."""
    world = World()
    # The expressions are opened at 00:00, 03:30 and 07:00. So the jobs for 01:00 and 04:00 are never put.
    for cron in ("0 3 * * *", "0 1,5 * * *", "0 3,4,9 * * *"):
        process = world.open(cron)
        world.run(3.5 * HOUR)
        process.close()
    assert world.hours() == [3, 5, 9]


def test_two_definitions_side_by_side():
    """While two processes run one schedule with different intervals, each due time gets one job, even if both intervals
    include it. The stored record shows the newer interval until its process closes the schedule."""
    world = World()
    world.open(every=2 * 3600)
    world.run(HOUR)
    new = world.open(every=3 * 3600)
    for _ in range(11):
        world.run(HOUR, MINUTE / 2)
        assert world.record.when == "every 10800 s" and world.record.next > world.now
    # The record is written for each of the two openings and eight jobs, and at most twice more.
    assert world.hours() == [2, 3, 4, 6, 8, 9, 10, 12] and world.writes <= 2 + 8 + 2

    # Only the process with the older interval remains.
    new.close()
    world.run(4 * HOUR)
    assert world.hours()[8:] == [14, 16] and world.record.when == "every 7200 s"


def test_a_running_process_restores_a_record_that_was_removed_or_reverted():
    """If a schedule's stored record is removed, or replaced with an old version, the running process still puts exactly
    one job for each hour."""
    world = World()
    world.open(every=3600)
    # The record is removed at hour 2. At hour 4, it is reset to what it was at the start.
    for earlier in (None, world.record):
        world.run(2 * HOUR)
        world.record = earlier
    world.run(HOUR)
    assert world.hours() == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("seed", range(20))
def test_no_time_is_put_twice_whatever_the_clocks_do(seed):
    """No due time gets two jobs, although processes with different intervals come and go at random, and their clocks
    jump by minutes, hours or days."""
    world = World()
    rng = random.Random(seed)
    for _ in range(100):
        error = rng.choice([0, 0, MINUTE / HOUR, 1, 24]) * rng.uniform(-3, 3) * HOUR
        if len(world.running) < 3:
            world.open(every=rng.choice([1800, 3600]), error=error)
        elif rng.random() < 0.3:
            rng.choice(world.running).close()
        else:
            rng.choice(world.running).error = error
        world.run(HOUR, 20 * MINUTE)
    assert len(set(world.jobs)) == len(world.jobs) > 10
