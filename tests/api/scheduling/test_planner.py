"""Several processes share a schedule's record, each with a simulated clock."""

from __future__ import annotations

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


@pytest.mark.parametrize("day", [datetime(2027, 3, 27, tzinfo=UTC), datetime(2027, 10, 30, tzinfo=UTC)])
def test_restarts_and_daylight_saving_time_leave_one_job_a_night(day):
    """The process restarts every ten minutes, also in the hour that is repeated."""
    world = World(day)
    for _ in range(3 * 24 * 6):
        process = world.open("30 2 * * *", zone="Europe/Berlin")
        world.run(10 * MINUTE)
        process.close()
    assert [job.date() for job in world.jobs] == [(day + number * DAY).date() for number in range(3)]
    assert world.writes == 1 + 3


def test_missed_times_put_one_job_for_the_latest():
    """It is the same whether the machine was suspended or the program was not running."""
    world = World()
    process = world.open(every=3600)
    world.now += 5.5 * HOUR
    world.run(HOUR)
    process.close()
    world.run(4 * HOUR)
    world.open(every=3600)
    world.run(HOUR)
    assert world.hours() == [5, 6, 10, 11]


def test_clocks_that_differ_put_each_time_once():
    """After an outage, the slow clock does not make up for the times that the fast one has skipped."""
    world = World(START + 30 * MINUTE)
    for error in (0, 25, -25):
        world.open(every=3600, error=error * MINUTE)
    world.run(2.5 * HOUR)
    world.now += 10 * HOUR
    world.running.insert(0, world.running.pop(1))
    world.run(HOUR)
    assert world.hours() == [1, 2, 3, 13, 14]


@pytest.mark.parametrize("back", [30 * MINUTE, 5 * HOUR, 20_000 * DAY])
def test_a_clock_that_jumps_back_repeats_no_time(back):
    """The schedule continues when the clock is right again."""
    world = World()
    process = world.open(every=3600)
    world.run(3 * HOUR)
    process.error = -back
    process.look()
    process.error = timedelta()
    world.run(2 * HOUR)
    assert world.hours() == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("wrong_from_the_start", [False, True])
def test_a_clock_that_was_far_ahead_does_not_silence_the_schedule(restarts, wrong_from_the_start):
    """The times that were put early are not put again when they come."""
    world = World()
    process = world.open(every=3600, error=wrong_from_the_start * 100 * HOUR)
    process.error = 100 * HOUR
    world.run(2 * HOUR)
    early = world.hours()
    world.jobs = []
    assert early[-2:] == [101, 102]
    process.error = timedelta()
    if restarts:
        process.close()
        world.open(every=3600)
    world.run(3 * HOUR)
    assert world.hours()[-3:] == [3, 4, 5] and world.record.next == START + 6 * HOUR
    world.run(99 * HOUR, HOUR)
    assert world.hours()[-2:] == [103, 104] and len({*early, *world.hours()}) == len(early) + len(world.jobs)


@pytest.mark.parametrize("jumps", [[100], [50, 100]])
def test_removing_the_record_undoes_a_jump_and_repeats_no_time(jumps):
    """This is what the warning about a wrong clock recommends. The processes keep running."""
    world = World()
    process = world.open(every=3600)
    _ = world.open(every=3600)
    world.run(2.5 * HOUR)
    for hours in jumps:
        process.error = hours * HOUR
        process.look()
    process.error = timedelta()
    world.run(10 * MINUTE)
    world.record = None
    world.run(2 * HOUR)
    assert world.hours() == [1, 2, *(hours + 2 for hours in jumps), 3, 4]


@pytest.mark.parametrize(("was_open", "hours"), [(False, [27]), (True, [3, 27])])
def test_a_start_in_1970_neither_adds_a_job_nor_loses_one(was_open, hours):
    """A time that was missed counts only if the schedule existed then."""
    world = World()
    if was_open:
        world.open("0 3 * * *").close()
    world.run(5 * HOUR)
    process = world.open("0 3 * * *", error=datetime(1970, 1, 1, tzinfo=UTC) - world.now)
    world.run(HOUR)
    process.error = timedelta()
    world.run(DAY)
    assert world.hours() == hours


def test_a_changed_definition_begins_with_its_next_time():
    """So does the old one after a rollback."""
    world = World()
    for cron in ("0 3 * * *", "0 1,5 * * *", "0 3,4,9 * * *"):
        process = world.open(cron)
        world.run(3.5 * HOUR)
        process.close()
    assert world.hours() == [3, 5, 9]


def test_two_definitions_side_by_side():
    """A time that both have is put once, and the record keeps the new definition until nobody follows it."""
    world = World()
    world.open(every=2 * 3600)
    world.run(HOUR)
    new = world.open(every=3 * 3600)
    for _ in range(11):
        world.run(HOUR, MINUTE / 2)
        assert world.record.when == "every 10800 s" and world.record.next > world.now
    assert world.hours() == [2, 3, 4, 6, 8, 9, 10, 12] and world.writes <= 2 + 8 + 2
    new.close()
    world.run(4 * HOUR)
    assert world.hours()[8:] == [14, 16] and world.record.when == "every 7200 s"


def test_a_running_process_restores_a_record_that_was_removed_or_reverted():
    """No time is repeated or lost."""
    world = World()
    world.open(every=3600)
    for earlier in (None, world.record):
        world.run(2 * HOUR)
        world.record = earlier
    world.run(HOUR)
    assert world.hours() == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("seed", range(20))
def test_no_time_is_put_twice_whatever_the_clocks_do(seed):
    """Processes with different definitions come and go, and their clocks jump by minutes or by days."""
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
