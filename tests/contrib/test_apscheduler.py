"""The job store for APScheduler: APScheduler's own tests, and what the store promises beyond them."""

import asyncio
import datetime as dt
import logging
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from enum import Enum, StrEnum
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from apscheduler.events import EVENT_JOB_EXECUTED, EVENT_JOB_MISSED
from apscheduler.job import Job
from apscheduler.jobstores.base import JobLookupError
from apscheduler.schedulers.asyncio import AsyncIOScheduler
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.base import BaseTrigger
from apscheduler.triggers.calendarinterval import CalendarIntervalTrigger
from apscheduler.triggers.combining import AndTrigger, OrTrigger
from apscheduler.triggers.cron import CronTrigger
from apscheduler.triggers.date import DateTrigger
from apscheduler.triggers.interval import IntervalTrigger

from replidict import (
    ClosedError,
    DecodingError,
    DiskFull,
    EncodingError,
    NotCommitted,
    OutcomeUnknown,
    ReadTimeout,
    ReplicatedDict,
)
from replidict.contrib.apscheduler import ReplidictJobStore
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.testing import Cluster, fail_next
from tests.contrib.foreign_suites import results_of
from tests.support.clusters import in_an_outage, wait_until
from tests.support.internals import copy_of

pytestmark = pytest.mark.slow

Dict = ReplicatedDict[str, Any]

WITHIN = 30.0
BERLIN = ZoneInfo("Europe/Berlin")
NOW = dt.datetime(2026, 2, 27, 13, 30, 7, tzinfo=BERLIN)
PAST = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)


class Thing:
    """An object that can't be encoded."""

    def method(self) -> None:
        """A method that a job may call."""


def nothing(*arguments: object, **named: object) -> None:
    """The function of most jobs here."""


class Older:
    """The codec of a machine that can't decode jobs with "unknown here" in them, until `updated` is set."""

    updated = False
    encode = staticmethod(DEFAULT_CODEC.encode)

    def decode(self, data: bytes) -> Any:
        if b"unknown here" in data and not self.updated:
            raise ValueError("no such time zone")
        return DEFAULT_CODEC.decode(data)


def job(name: str, **options: Any) -> Job:
    """Return a job that is in no store. By default, it runs every hour and is overdue."""
    hourly = IntervalTrigger(hours=1, timezone="UTC")
    defaults: dict[str, Any] = {"func": nothing, "trigger": hourly, "next_run_time": PAST, "misfire_grace_time": None}
    stopped = BackgroundScheduler(timezone="UTC")
    return stopped.add_job(id=name, name=name, coalesce=True, max_instances=1, **defaults | options)


@contextmanager
def scheduler_with(store, paused=False):
    """A running scheduler, and the ids of the jobs that it has run."""
    scheduler = BackgroundScheduler(timezone="UTC")
    ran = queue.Queue[str]()
    scheduler.add_listener(lambda event: ran.put(event.job_id), EVENT_JOB_EXECUTED)
    scheduler.add_jobstore(store)
    scheduler.start(paused)
    try:
        yield scheduler, ran
    finally:
        if scheduler.running:
            shut_down(scheduler)


def shut_down(scheduler):
    """Let the scheduler remove the one-off jobs that it has started, and then shut it down. With any store, its thread
    dies of `JobLookupError` if the shutdown comes first."""
    with scheduler._jobstores_lock:
        pass
    scheduler.shutdown()


@pytest.mark.exhaustive
def test_the_tests_of_apscheduler(tmp_path: Path) -> None:
    """APScheduler's tests of job stores pass, with pickle and without it, except that bound methods need pickle."""
    cases = results_of("apscheduler", tmp_path)
    bad = {name: text for name, text in cases if text}
    need_pickle = {f"test_add_callable_instance_method_job[plain-{zone}]" for zone in ("pytz", "zoneinfo")}
    assert set(bad) == need_pickle and all("pickle=True" in text for text in bad.values()), bad
    assert len(cases) >= 96


HOUR = dt.timedelta(hours=1)
AHEAD = NOW + 48 * HOUR
UNSET = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
HOURLY = CronTrigger(minute=30, second=8, timezone="UTC")
SECOND = dt.timedelta(seconds=1)


@pytest.mark.parametrize(
    ("clock", "trigger", "planned", "expected"),
    [
        (AHEAD, HOURLY, AHEAD + SECOND, NOW + SECOND),
        (AHEAD, IntervalTrigger(hours=1, start_date=AHEAD + HOUR), AHEAD + HOUR, NOW + HOUR),
        (AHEAD, IntervalTrigger(hours=1, start_date=NOW - HOUR / 2), AHEAD + HOUR / 2, NOW + HOUR / 2),
        (AHEAD, IntervalTrigger(hours=1, start_date=AHEAD + 9 * HOUR), AHEAD + 9 * HOUR, AHEAD + 9 * HOUR),
        (AHEAD, HOURLY, AHEAD + 9 * HOUR, AHEAD + 9 * HOUR),
        (AHEAD, DateTrigger(AHEAD + HOUR), AHEAD + HOUR, AHEAD + HOUR),
        (AHEAD, HOURLY, None, None),
        (NOW + HOUR / 2, HOURLY, NOW + HOUR + SECOND, NOW + HOUR + SECOND),
        (UNSET, HOURLY, UNSET + HOUR, NOW + SECOND),
        (UNSET, HOURLY, AHEAD, AHEAD),
    ],
)
def test_a_run_time_from_a_wrong_clock_is_corrected(replidict_dict, monkeypatch, clock, trigger, planned, expected):
    """If a job was stored while the clock was days ahead or unset, the store recomputes its next run time. A time that
    the program chose is kept, and so is one from a clock that was only minutes ahead."""
    store = ReplidictJobStore(replidict_dict)
    monkeypatch.setattr("replidict.contrib.apscheduler.time", SimpleNamespace(time=clock.timestamp))
    store.add_job(job("it", trigger=trigger, next_run_time=planned))
    monkeypatch.setattr("replidict.contrib.apscheduler.time", SimpleNamespace(time=NOW.timestamp))
    assert store.get_due_jobs(NOW) == [] and store.get_next_run_time() == expected


TRIGGERS: list[BaseTrigger] = [
    DateTrigger(NOW),
    IntervalTrigger(minutes=7, start_date=NOW, end_date=NOW + dt.timedelta(days=1), jitter=None),
    IntervalTrigger(days=1, timezone=dt.timezone(dt.timedelta(hours=5, minutes=30)), start_date=NOW),
    CronTrigger(timezone=BERLIN),
    CronTrigger(day="last", hour="*/7", minute="5-40/9,55", timezone=BERLIN),
    CronTrigger(day="1st mon,3rd fri", month="feb-apr", timezone=BERLIN, end_date=NOW + dt.timedelta(days=900)),
    CronTrigger(year="2027", week="9", day_of_week="mon-fri", second="*/30", timezone="UTC"),
    CalendarIntervalTrigger(months=1, hour=3, minute=30, start_date=dt.date(2026, 1, 31), timezone=BERLIN),
    AndTrigger([CronTrigger(hour=9, timezone=BERLIN), OrTrigger([CronTrigger(hour=9, minute=0, timezone=BERLIN)])]),
    OrTrigger([CronTrigger(hour=9, timezone=BERLIN), DateTrigger(NOW + dt.timedelta(hours=3))]),
]


@pytest.mark.parametrize("trigger", TRIGGERS, ids=str)
def test_triggers_need_no_pickle(replidict_dict: Dict, trigger: BaseTrigger) -> None:
    """Each of APScheduler's triggers is stored without pickle, and the restored one fires at the same times."""
    store = ReplidictJobStore(replidict_dict)
    store.add_job(job("it", trigger=trigger, args=(1, "a"), kwargs={"b": [2]}))
    found = store.lookup_job("it")
    assert found is not None and (found.args, found.kwargs) == ((1, "a"), {"b": [2]})
    restored = found.trigger
    assert type(restored) is type(trigger) and str(restored) == str(trigger)
    last: dt.datetime | None = None
    for _ in range(12):
        fires = trigger.get_next_fire_time(last, last or NOW)
        assert restored.get_next_fire_time(last, last or NOW) == fires
        if fires is None:
            break
        last = fires
    assert last is not None


def test_jitter_is_kept(replidict_dict: Dict) -> None:
    """Triggers keep their `jitter`, also within other triggers."""
    store = ReplidictJobStore(replidict_dict)
    store.add_job(job("it", trigger=OrTrigger([IntervalTrigger(hours=1, timezone="UTC", jitter=7)], jitter=9)))
    found: Any = store.lookup_job("it")
    assert (found.trigger.jitter, found.trigger.triggers[0].jitter) == (9, 7)


def test_pickle_is_asked_for(replidict_dict: Dict) -> None:
    """A job that needs pickle is refused unless the store has `pickle=True`. Other stores neither read pickled jobs nor
    delete them."""
    plain = ReplidictJobStore(replidict_dict)
    pickling = ReplidictJobStore(replidict_dict, pickle=True)

    class Own(DateTrigger):
        """A trigger that the application defines."""

    for refused in (job("it", args=(Thing(),)), job("it", func=Thing().method), job("it", trigger=Own())):
        with pytest.raises(EncodingError, match=r"the job 'it' can't be stored: .* ReplidictJobStore\(pickle=True\)"):
            plain.add_job(refused)
        assert len(replidict_dict) == 0
    pickling.add_job(job("it", func=Thing().method))
    pickling.add_job(job("other"))
    with pytest.raises(DecodingError, match=r"'apscheduler/it' is stored as a pickle"):
        plain.lookup_job("it")
    assert plain.get_all_jobs() == [] and len(pickling.get_all_jobs()) == 2
    plain.add_job(job("third"))
    assert [each.id for each in pickling.get_all_jobs()] == ["it", "other", "third"]


def test_what_can_not_be_restored_here_stays(replidict_dict: Dict, caplog: pytest.LogCaptureFixture) -> None:
    """A job whose function doesn't exist in this process is left for other processes, and logged once."""
    store = ReplidictJobStore(replidict_dict)
    store.add_job(job("newer"))
    store.add_job(job("known", next_run_time=NOW))
    stored = replidict_dict["apscheduler/newer"]
    stored["job"]["func"] = "a_later_release:function"
    replidict_dict["apscheduler/newer"] = stored
    for _ in range(3):
        assert [each.id for each in store.get_all_jobs()] == ["known"] and store.get_next_run_time() == NOW
    assert len(replidict_dict) == 2
    assert [record.getMessage() for record in caplog.records] == [
        'Unable to restore job "apscheduler/newer" here -- leaving it'
    ]


def test_a_job_that_can_not_be_decoded_stops_no_other(caplog: pytest.LogCaptureFixture) -> None:
    """If this machine can't decode one job, the scheduler logs that once, runs the others, and still notices at once
    when another process adds one. All jobs can be removed."""
    with Cluster(1, codec=Older()) as cluster:
        d = cluster[0]
        other = ReplidictJobStore(d)
        with scheduler_with(ReplidictJobStore(d, leader="jobs")) as (_, ran):
            other.add_job(job("unknown here", next_run_time=None))
            for name in ("one", "two"):
                other.add_job(job(name, trigger=DateTrigger(PAST)))
                assert ran.get(timeout=WITHIN) == name
            assert "unknown here" not in [each.id for each in other.get_all_jobs()]
        errors = [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]
        assert (
            errors == ['Unable to restore job "apscheduler/unknown here" here -- leaving it'] * 2
        )  # one for each store
        other.remove_all_jobs()
        assert len(d) == 0


def test_a_job_that_can_not_be_decoded_is_tried_again() -> None:
    """While there is a job that can't be decoded, the scheduler looks for due jobs every minute."""
    codec = Older()
    later = dt.datetime(2100, 1, 1, tzinfo=dt.UTC)
    with Cluster(1, codec=codec) as cluster:
        store = ReplidictJobStore(cluster[0])
        store.add_job(job("unknown here", next_run_time=later))

        def is_tried_again() -> bool:
            at = store.get_next_run_time()
            return at is not None and at < dt.datetime.now(dt.UTC) + dt.timedelta(minutes=1)

        assert is_tried_again()
        store.add_job(job("known", next_run_time=later))
        assert is_tried_again()

        # Once the job can be decoded, or has been removed, the scheduler sleeps until the next real run time.
        codec.updated = True
        assert len(store.get_all_jobs()) == 2 and store.get_next_run_time() == later
        codec.updated = False
        assert is_tried_again()
        store.remove_job("unknown here")
        assert store.get_next_run_time() == later


@pytest.mark.parametrize("fails", [False, True])
def test_a_job_that_can_no_longer_be_decoded_stops_no_other(fails: bool) -> None:
    """While a job runs, another process changes it so that it can't be decoded here. The other jobs still run, even if
    the next run time of this one could not be stored before the change."""
    with Cluster(1, codec=Older()) as cluster:
        store = ReplidictJobStore(cluster[0])
        store.add_job(job("first"))
        (due,) = store.get_due_jobs(NOW)
        due.next_run_time = NOW
        if fails:
            fail_next(cluster[0], NotCommitted)
            store.update_job(due)
        ReplidictJobStore(cluster[0]).update_job(job("first", args=("unknown here",)))
        if not fails:
            store.update_job(due)
        store.add_job(job("second"))
        assert [each.id for each in store.get_due_jobs(NOW)] == ["second"]


def test_what_others_have_changed_is_not_undone(replidict_dict: Dict) -> None:
    """A scheduler that has run a job changes its run time only if nobody else has, and restores no removed job."""
    runner = ReplidictJobStore(replidict_dict)
    other = ReplidictJobStore(replidict_dict)
    for name in ("moved", "removed", "changed", "done", "as it was"):
        runner.add_job(job(name))
    due = {each.id: each for each in runner.get_due_jobs(NOW)}
    assert len(due) == 5

    # While the jobs run, another process changes two of them and removes two.
    moved = other.lookup_job("moved")
    changed = other.lookup_job("changed")
    assert moved is not None and changed is not None
    moved.next_run_time = NOW
    changed.args = ("new",)
    other.update_job(moved)
    other.update_job(changed)
    other.remove_job("removed")
    other.remove_job("done")

    # The scheduler then stores the next run times.
    for name in ("moved", "removed", "changed", "as it was"):
        due[name].next_run_time = PAST + dt.timedelta(hours=1)
        runner.update_job(due[name])
    runner.remove_job("done")  # after its last run: in the scheduler's loop, a missing job is no error
    found = {each.id: each for each in other.get_all_jobs()}
    assert {name: each.next_run_time for name, each in found.items()} == {
        "moved": NOW, "changed": PAST + dt.timedelta(hours=1), "as it was": PAST + dt.timedelta(hours=1)
    }  # fmt: skip
    assert found["changed"].args == ("new",)
    with pytest.raises(JobLookupError):
        runner.remove_job("done")


def test_a_change_does_not_bring_back_a_time(replidict_dict: Dict) -> None:
    """If a job runs while another process modifies it, the run time that the scheduler has stored is kept, unless the
    modification sets another one."""
    leader = ReplidictJobStore(replidict_dict)
    other = ReplidictJobStore(replidict_dict)
    leader.add_job(job("it"))

    # `other` reads the job before the scheduler stores its next run time, and writes it back afterwards.
    (due,) = leader.get_due_jobs(NOW)
    changed = other.lookup_job("it")
    due.next_run_time = NOW
    leader.update_job(due)
    assert changed is not None
    changed.args = ("new",)
    other.update_job(changed)
    found = leader.lookup_job("it")
    assert found is not None and (found.args, found.next_run_time) == (("new",), NOW)

    # This modification does set the run time.
    changed.next_run_time = None
    other.update_job(changed)
    found = leader.lookup_job("it")
    assert found is not None and found.next_run_time is None


def test_a_job_that_has_run_is_not_due_again(replidict_dict: Dict) -> None:
    """If a job's next run time can't be stored because the disk is full, `get_due_jobs` raises the error until the
    write succeeds. The job is not due a second time."""
    store = ReplidictJobStore(replidict_dict)
    store.add_job(job("hourly"))
    store.add_job(job("once"))
    hourly, _ = store.get_due_jobs(NOW)
    hourly.next_run_time = NOW

    # Both jobs have run, but the writes that record this fail. The store remembers them.
    fail_next(replidict_dict, DiskFull("no room"))
    store.update_job(hourly)
    fail_next(replidict_dict, OutcomeUnknown)
    store.remove_job("once")

    # `get_due_jobs` repeats those writes first. They fail once more, and then succeed.
    fail_next(replidict_dict, DiskFull("no room"))
    with pytest.raises(DiskFull, match="no room"):
        store.get_due_jobs(PAST)
    assert store.get_due_jobs(PAST) == []
    assert store.get_next_run_time() == NOW and list(replidict_dict) == ["apscheduler/hourly"]


def test_a_node_that_stops_does_not_end_the_scheduler(replidict_dict: Dict) -> None:
    """If the node stops while a job is handled, only `get_due_jobs` raises an exception. An exception from the other
    methods would end APScheduler's thread, and with it the jobs of all other stores."""
    store = ReplidictJobStore(replidict_dict)
    store.add_job(job("hourly"))
    (due,) = store.get_due_jobs(NOW)
    replidict_dict.close()
    due.next_run_time = NOW
    store.update_job(due)
    next_run_time = store.get_next_run_time()
    assert next_run_time is not None and next_run_time > dt.datetime.now(dt.UTC)
    with pytest.raises(ClosedError):
        store.get_due_jobs(NOW)


def test_nothing_is_due_without_a_majority() -> None:
    """Without a majority, `get_due_jobs` raises an error, so nothing runs, and APScheduler tries again."""
    with Cluster(3, timeout=3.0) as cluster:
        store = ReplidictJobStore(cluster[0])
        store.add_job(job("it"))
        assert store.get_due_jobs(NOW)
        cluster.partition({0}, {1, 2})
        with pytest.raises(ReadTimeout):
            store.get_due_jobs(NOW)


def test_a_shutdown_does_not_wait_for_a_majority(tmp_path):
    """The scheduler's thread is waiting for one, to find the due jobs. The test hangs if `shutdown` waits for that, or
    for the election."""
    with in_an_outage(tmp_path, "own", timeout=36_000) as d:
        store = ReplidictJobStore(d)
        store._leads = lambda: True
        scheduler = BackgroundScheduler(jobstores={"default": store}, timezone="UTC")
        scheduler.start()
        wait_until(lambda: copy_of(d).reads.new, "the scheduler waits")
        scheduler.shutdown()
        assert not scheduler.running


def run_batch(store, after_first):
    """Do what APScheduler's loop does with one-off jobs, and call `after_first` once the first job has been started.
    Returns the ids of the jobs that were started."""
    started = []
    for due in store.get_due_jobs(NOW):
        started.append(due.id)
        if len(started) == 1:
            after_first()
        store.remove_job(due.id)
    store.get_next_run_time()
    return started


@pytest.mark.parametrize(("error", "batch"), [(NotCommitted, "a"), (OutcomeUnknown, "a"), (DiskFull, "abc")])
def test_a_batch_ends_if_the_majority_is_in_doubt(replidict_dict, error, batch):
    """If no majority confirms the write after a job, the other due jobs wait for the next batch. After a refusal, they
    run at once. Either way, each job runs once."""
    store = ReplidictJobStore(replidict_dict)
    for name in "abc":
        store.add_job(job(name))
    started = run_batch(store, lambda: fail_next(replidict_dict, error))
    assert started == [*batch]
    started += run_batch(store, nothing)
    assert started == [*"abc"] and len(replidict_dict) == 0


@pytest.fixture
def leading(replidict_dict):
    """A store that leads and has three due jobs, and a function that ends its leadership."""
    store = ReplidictJobStore(replidict_dict, leader="jobs")
    leadership = SimpleNamespace(is_leader=True)
    store._scheduler = BackgroundScheduler(timezone="UTC")
    store._leadership = leadership
    for name in "abc":
        store.add_job(job(name))
    return store, lambda: setattr(leadership, "is_leader", False)


def test_a_batch_ends_with_the_leadership(replidict_dict, leading):
    """A scheduler that is deposed starts no further job. The jobs that it has left are ordinary ones again, so removing
    one that is gone is an error."""
    store, depose = leading
    assert run_batch(store, depose) == ["a"]
    assert list(replidict_dict) == ["apscheduler/b", "apscheduler/c"]
    ReplidictJobStore(replidict_dict).remove_job("b")
    with pytest.raises(JobLookupError):
        store.remove_job("b")


def test_no_batch_begins_after_the_leadership(leading, monkeypatch):
    """A scheduler that is deposed while it waits for a majority starts no job."""
    store, depose = leading
    monkeypatch.setattr("replidict.contrib.apscheduler.barrier_unless_stopping", lambda *_: depose())
    assert store.get_due_jobs(NOW) == []


def test_only_the_leader_runs_jobs(replidict_cluster: Cluster) -> None:
    """Jobs run only in the leader's scheduler, wherever they were added. When it shuts down, another one takes over."""
    a, b = (ReplidictJobStore(replidict_cluster[i]) for i in (0, 1))

    # Each `ran_...` queue receives the ids of the jobs that this scheduler has run.
    with scheduler_with(a) as (first, ran_first):
        first.add_job(nothing, "date", run_date=PAST, id="one", misfire_grace_time=None)
        assert ran_first.get(timeout=WITHIN) == "one"
        with scheduler_with(b) as (second, ran_second):
            second.add_job(nothing, "date", run_date=PAST, id="two", misfire_grace_time=None)
            assert ran_first.get(timeout=WITHIN) == "two"

            # The first scheduler shuts down. The second one runs the jobs, including those that the first has stored.
            first.add_job(nothing, "interval", hours=1, id="three")
            shut_down(first)
            second.add_job(nothing, "date", run_date=PAST, id="four", misfire_grace_time=None)
            assert ran_second.get(timeout=WITHIN) == "four"
            assert ran_first.empty() and ran_second.empty()
            assert second.get_job("three") is not None
            holder = replidict_cluster[2].leader("apscheduler/leader")
            assert holder is None or holder.info == "default"


@pytest.mark.parametrize(("leader", "lock"), [(None, "app/apscheduler/leader"), ("jobs", "jobs")])
def test_the_name_of_the_leaders_lock(replidict_dict, leader, lock) -> None:
    """By default, the lock is under the store's full prefix. A given name gets no prefix, as in 1.3.3, so that both
    releases exclude each other."""
    with scheduler_with(ReplidictJobStore(replidict_dict.sub("app/"), leader=leader)):
        wait_until(replidict_dict.locks, "it leads")
        assert [each.name for each in replidict_dict.locks()] == [lock]


def test_the_wait_for_the_leadership_does_not_count_against_the_default_grace_time(replidict_dict):
    """Runs that fall due during the wait happen afterwards, even if they must then wait for a thread. A run is still
    missed if its grace time was chosen, or had ended before the scheduler started. No stored grace time changes."""
    scheduler = BackgroundScheduler(timezone="UTC", jobstores={"default": ReplidictJobStore(replidict_dict)})
    scheduler.add_executor("threadpool", max_workers=1)
    has_run = {}

    def note(event):
        has_run[event.job_id] = event.code == EVENT_JOB_EXECUTED

    scheduler.add_listener(note, EVENT_JOB_EXECUTED | EVENT_JOB_MISSED)
    try:
        with replidict_dict.lock("apscheduler/leader"):
            scheduler.start()
            now = dt.datetime.now(dt.UTC)
            scheduler.add_job(nothing, id="before", next_run_time=now - HOUR)
            scheduler.add_job(nothing, "interval", hours=1, id="goes on", start_date=now + SECOND / 2 - 3 * HOUR)
            scheduler.modify_job("goes on", next_run_time=now + SECOND / 2 - 3 * HOUR)
            scheduler.add_job(nothing, id="chosen", next_run_time=now, misfire_grace_time=2)
            scheduler.add_job("time:sleep", args=[2], id="slow", next_run_time=now + SECOND)
            scheduler.add_job(nothing, id="queued", next_run_time=now + 2 * SECOND)
            time.sleep(3)  # so that all are too late
        wait_until(lambda: len(has_run) == 5, "all jobs are handled")
        assert has_run == {"before": False, "goes on": True, "chosen": False, "slow": True, "queued": True}
        assert scheduler.get_job("goes on").misfire_grace_time == 1
    finally:
        shut_down(scheduler)


@pytest.fixture
def clocked(leading, monkeypatch):
    """An empty store that has led for an hour at `NOW`, and its clock, which stands until `clock.now` is changed."""
    store, _ = leading
    store.remove_all_jobs()
    store._running_since = (NOW - HOUR).timestamp()
    store._elected_at = store._running_since
    clock = SimpleNamespace(now=NOW, time=lambda: clock.now.timestamp())
    monkeypatch.setattr("replidict.contrib.apscheduler.time", clock)
    return store, clock


def grace_times(store, clock):
    """Return the grace time with which each due job would be started."""
    return {each.id: each.misfire_grace_time for each in store.get_due_jobs(clock.now)}


def test_a_job_that_is_added_too_late_gets_no_extra_time(clocked):
    """Otherwise a one-off job that each worker adds at its start would run again after every restart."""
    store, clock = clocked
    store.add_job(job("it", next_run_time=NOW - 5 * SECOND, misfire_grace_time=1))
    assert grace_times(store, clock) == {"it": 1}


@pytest.mark.parametrize(
    "call",
    [
        lambda store: store.add_job(job("first", next_run_time=None)),
        lambda store: store.get_due_jobs(NOW),
        lambda store: store.get_next_run_time(),
        lambda store: store.get_all_jobs(),
    ],
    ids=["add_job", "get_due_jobs", "get_next_run_time", "get_all_jobs"],
)
def test_a_job_whose_adding_waited_for_an_outage_is_not_too_late(clocked, monkeypatch, call):
    """APScheduler fixes a job's time, and then waits for its lock, which other calls hold while they wait for the
    cluster. A job whose time was over before the outage is still too late."""
    store, clock = clocked

    def time_out(*arguments):
        clock.now += 3 * SECOND
        raise TimeoutError

    with monkeypatch.context() as outage:
        outage.setattr(store, "_stored", time_out)
        outage.setattr(store, "_stored_jobs", time_out)
        for _ in range(2):
            with pytest.raises(TimeoutError):
                call(store)
    store.add_job(job("waited", next_run_time=NOW + SECOND, misfire_grace_time=1))
    store.add_job(job("too late", next_run_time=NOW - 5 * SECOND, misfire_grace_time=1))
    assert grace_times(store, clock) == {"waited": None, "too late": 1}


def test_runs_that_an_outage_has_delayed_may_wait_for_a_thread(clocked):
    """They have no limit, even if the leader is still the same. A run that is on time keeps its limit."""
    store, clock = clocked
    store.add_job(job("delayed", next_run_time=NOW + SECOND, misfire_grace_time=1))
    store.add_job(job("on time", next_run_time=NOW + 6 * SECOND, misfire_grace_time=1))
    clock.now += 6.1 * SECOND
    assert grace_times(store, clock) == {"delayed": None, "on time": 1}


@pytest.mark.parametrize("wake_up", ["get_next_run_time", "_wake"])
def test_a_run_that_the_scheduler_has_overslept_gets_no_extra_time(clocked, wake_up):
    """A blocked event loop or a suspended process is no outage, so its runs are missed, as with any store."""
    store, clock = clocked
    store.add_job(job("it", next_run_time=NOW + SECOND, misfire_grace_time=1))
    getattr(store, wake_up)()
    clock.now += 4 * SECOND
    assert grace_times(store, clock) == {"it": 1}


@pytest.mark.parametrize("cause", ["slow call", "failed fetch", "election", "late arrival"])
def test_a_run_that_the_cluster_has_delayed_is_not_overslept(replidict_dict, clocked, monkeypatch, cause):
    """The scheduler was told when to wake up, but had to wait, or learned of the job only after it was due."""
    store, clock = clocked
    it = job("it", next_run_time=NOW + SECOND, misfire_grace_time=1)
    store.add_job(job("other", next_run_time=NOW + HOUR))
    if cause != "late arrival":
        store.add_job(it)
    store.get_next_run_time()

    def time_out():
        clock.now += (4 if cause == "slow call" else 0) * SECOND
        raise TimeoutError

    if cause in ("slow call", "failed fetch"):
        with monkeypatch.context() as outage, pytest.raises(TimeoutError):
            outage.setattr(store, "_stored_jobs", time_out)
            store.get_all_jobs() if cause == "slow call" else store.get_due_jobs(NOW)
    elif cause == "late arrival":
        ReplidictJobStore(replidict_dict).add_job(it)
    clock.now = NOW + 4 * SECOND
    if cause == "election":
        store._elected_at = clock.time()
    store._wake()
    assert grace_times(store, clock) == {"it": None}


def test_a_delayed_run_survives_being_added_again(clocked):
    """A worker that restarts during a takeover replaces its jobs. One that is still waiting has not come too late."""
    store, clock = clocked
    store.add_job(job("it", next_run_time=NOW + SECOND, misfire_grace_time=1))
    clock.now += 6 * SECOND
    store.update_job(job("it", next_run_time=NOW + SECOND, misfire_grace_time=1))
    assert grace_times(store, clock) == {"it": None}


@pytest.mark.parametrize("is_retried", [False, True])
def test_a_next_run_that_an_outage_kept_from_being_stored_is_not_too_late(replidict_dict, clocked, is_retried):
    """If the leader can store a job's next run time only after that time, the run still happens."""
    store, clock = clocked
    store.add_job(job("it", next_run_time=NOW, misfire_grace_time=1))
    (due,) = store.get_due_jobs(NOW)
    due.next_run_time = NOW + 5 * SECOND
    clock.now += 8 * SECOND
    if is_retried:
        fail_next(replidict_dict, NotCommitted)
    store.update_job(due)
    assert grace_times(store, clock) == {"it": None}


FIRST_HALF_PAST_TWO = dt.datetime(2099, 10, 25, 2, 30, tzinfo=BERLIN)
SECOND_HALF_PAST_TWO = FIRST_HALF_PAST_TWO.replace(fold=1)


def test_jobs_are_in_order_when_daylight_saving_ends(replidict_dict):
    """In the hour that repeats, the first 02:30 comes before the second 02:10."""
    store = ReplidictJobStore(replidict_dict)
    later = SECOND_HALF_PAST_TWO.replace(minute=10)
    store.add_job(job("later", next_run_time=later))
    store.add_job(job("sooner", next_run_time=FIRST_HALF_PAST_TWO))
    assert store.get_next_run_time().timestamp() == FIRST_HALF_PAST_TWO.timestamp()
    assert [each.id for each in store.get_due_jobs(FIRST_HALF_PAST_TWO)] == ["sooner"]
    assert [each.id for each in store.get_due_jobs(later)] == ["sooner", "later"]


def test_a_job_can_be_moved_within_the_hour_that_repeats(replidict_dict):
    """A move to the same local time counts as a change, so neither that process nor the leader undoes it."""
    leader = ReplidictJobStore(replidict_dict)
    other = ReplidictJobStore(replidict_dict)
    leader.add_job(job("it", next_run_time=FIRST_HALF_PAST_TWO))
    leader.get_due_jobs(FIRST_HALF_PAST_TWO)
    moved = other.lookup_job("it")
    moved.next_run_time = SECOND_HALF_PAST_TWO
    other.update_job(moved)
    leader.remove_job("it")  # after its last run
    assert other.lookup_job("it").next_run_time.timestamp() == SECOND_HALF_PAST_TWO.timestamp()


@pytest.mark.parametrize("pickle", [False, True])
@pytest.mark.parametrize(("prefix", "rest"), [("apscheduler/", "reports/"), ("cron", "2")])
def test_a_store_leaves_other_keys_under_its_prefix_alone(replidict_dict, caplog, prefix, rest, pickle):
    """It neither lists, runs, changes nor removes the jobs of a store with a longer prefix, or any other value. Its own
    jobs may have any id."""
    neighbour = ReplidictJobStore(replidict_dict, prefix=prefix + rest, pickle=pickle)
    neighbour.add_job(job("theirs"))
    replidict_dict[f"{prefix}{rest}setting"] = {"job": "none"}
    before = dict(replidict_dict)

    store = ReplidictJobStore(replidict_dict, prefix=prefix, pickle=pickle)
    own_ids = sorted(["id", "version", f"{rest}mine"])
    for name in own_ids:
        store.add_job(job(name))
    assert [each.id for each in store.get_all_jobs()] == own_ids
    assert store.lookup_job(f"{rest}theirs") is None
    with pytest.raises(JobLookupError):
        store.update_job(job(f"{rest}theirs"))
    with pytest.raises(JobLookupError):
        store.remove_job(f"{rest}theirs")
    store.remove_all_jobs()

    without_pickle = ReplidictJobStore(replidict_dict, prefix=prefix)
    assert without_pickle.get_due_jobs(NOW) == []
    without_pickle.remove_all_jobs()
    assert dict(replidict_dict) == before and not caplog.records


class Report(StrEnum):
    """Ids whose keys have their values."""

    DAILY = "daily"
    WEEKLY = "reports/weekly"


class Chore(str, Enum):  # noqa: UP042 -- its members are formatted differently from those of a `StrEnum`
    """An id whose key has its class and name."""

    SWEEP = "sweep"


@pytest.mark.parametrize("name", [*Report, *Chore])
@pytest.mark.parametrize(("prefix", "longer"), [("apscheduler/", "apscheduler/reports/"), ("cron", "cron2")])
def test_the_id_of_a_pickled_job_may_be_an_enum(replidict_dict, prefix, longer, name):
    """Such a job is listed, due and removed, but only by its own store."""
    neighbour = ReplidictJobStore(replidict_dict, prefix=longer, pickle=True)
    neighbour.add_job(job(name))
    store = ReplidictJobStore(replidict_dict, prefix=prefix, pickle=True)
    store.add_job(job(name))
    assert [each.id for each in store.get_all_jobs()] == [name]
    assert run_batch(store, nothing) == [name]
    store.remove_all_jobs()
    assert list(replidict_dict) == [f"{longer}{name}"]


@pytest.mark.parametrize("pickle", [False, True])
def test_a_job_whose_id_can_not_be_loaded_is_reported(replidict_dict, monkeypatch, caplog, pickle):
    """If the enum is missing here, or pickle is off, the job is logged and can be removed. A neighbour's job stays."""
    for prefix in ("apscheduler/", "apscheduler/reports/"):
        ReplidictJobStore(replidict_dict, prefix=prefix, pickle=True).add_job(job(Report.DAILY))
    monkeypatch.delitem(globals(), "Report")
    store = ReplidictJobStore(replidict_dict, pickle=pickle)
    assert store.get_all_jobs() == []
    assert [record.args for record in caplog.records] == [("apscheduler/daily",)]
    store.remove_all_jobs()
    assert list(replidict_dict) == ["apscheduler/reports/daily"]


def test_a_scheduler_whose_event_loop_is_closed_does_not_lead(replidict_dict, caplog):
    """If an `AsyncIOScheduler` is never shut down, another scheduler takes over when its loop has ended."""
    store = ReplidictJobStore(replidict_dict)

    async def main():
        AsyncIOScheduler(timezone="UTC", jobstores={"default": store}).start()
        await asyncio.to_thread(wait_until, replidict_dict.locks, "it leads")

    try:
        asyncio.run(main())
        with scheduler_with(ReplidictJobStore(replidict_dict)) as (second, ran):
            second.add_job(nothing, id="one", misfire_grace_time=None)
            assert ran.get(timeout=WITHIN) == "one"
    finally:
        store.shutdown()
    assert not caplog.records


def test_only_a_running_scheduler_leads(replidict_dict):
    """A scheduler that starts paused, or is paused while it leads, leaves the jobs to a running one. It leads again
    after it is resumed."""
    with scheduler_with(ReplidictJobStore(replidict_dict, leader="jobs"), paused=True) as (first, ran_first):
        with scheduler_with(ReplidictJobStore(replidict_dict, leader="jobs")) as (second, ran_second):
            first.add_job(nothing, "date", run_date=PAST, id="one", misfire_grace_time=None)
            assert ran_second.get(timeout=WITHIN) == "one"
            first.resume()
            second.pause()
            second.add_job(nothing, "date", run_date=PAST, id="two", misfire_grace_time=None)
            assert ran_first.get(timeout=WITHIN) == "two"
            first.pause()
            assert replidict_dict.leader("jobs") is None
        assert ran_first.empty() and ran_second.empty()


def test_a_scheduler_that_shuts_down_does_not_lead(replidict_dict):
    """While a scheduler waits for its last job to finish, another one runs the jobs."""
    with ThreadPoolExecutor(1) as pool, scheduler_with(ReplidictJobStore(replidict_dict, leader="jobs")) as (first, _):
        started = threading.Event()
        finish = threading.Event()
        first.add_jobstore("memory", "local")
        first.add_job(lambda: (started.set(), finish.wait()), jobstore="local", misfire_grace_time=None)
        try:
            wait_until(lambda: started.is_set() and replidict_dict.leader("jobs"), "the first scheduler leads")
            stopped = pool.submit(shut_down, first)
            wait_until(lambda: not first.running, "it is shutting down")
            with scheduler_with(ReplidictJobStore(replidict_dict, leader="jobs")) as (second, ran):
                second.add_job(nothing, "date", run_date=PAST, id="one", misfire_grace_time=None)
                assert ran.get(timeout=WITHIN) == "one"
        finally:
            finish.set()
        stopped.result()


def test_a_store_may_open_its_dict(tmp_path: Path) -> None:
    """If a store is given the arguments of a dict, it opens and closes that dict each time its scheduler runs. Giving
    both a dict and arguments, or neither, is refused."""
    store = ReplidictJobStore(path=tmp_path / "jobs", leader="jobs", pickle=True)
    for _ in range(2):
        store.start(BackgroundScheduler(timezone="UTC"), "default")
        store.shutdown()
    wrong_arguments: list[dict[str, Any]] = [{}, {"d": store._d, "path": tmp_path}]
    for wrong in wrong_arguments:
        with pytest.raises(ValueError, match="either a ReplicatedDict, or the arguments"):
            ReplidictJobStore(**wrong)


def test_the_dict_may_be_one_for_coroutines(replidict_dict: Dict) -> None:
    """A store accepts a dict from `replidict.aio.open`, and refuses what is not a dict."""
    given: Any = replidict_dict.aio
    ReplidictJobStore(given).add_job(job("it"))
    assert list(replidict_dict) == ["apscheduler/it"]
    wrong: Any
    for wrong in ("data/jobs", {}):
        with pytest.raises(TypeError, match=r"is not a ReplicatedDict: give one, .* path="):
            ReplidictJobStore(wrong)


def test_an_interval_goes_on(replidict_dict: Dict) -> None:
    """A job with an interval runs repeatedly, and its next run time is in the dict."""
    with scheduler_with(ReplidictJobStore(replidict_dict, leader="jobs")) as (scheduler, ran):
        scheduler.add_job(nothing, "interval", seconds=0.05, id="often", coalesce=True, misfire_grace_time=None)
        assert [ran.get(timeout=WITHIN) for _ in range(3)] == ["often"] * 3
    assert replidict_dict["apscheduler/often"]["next_run_time"] > NOW
