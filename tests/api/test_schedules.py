"""`Queue.schedule` on a real dict, with a wall clock that the test sets."""

import asyncio
import json
import os
import sys
import threading
from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest

from replidict import (
    ClosedError,
    DictFull,
    EncodingError,
    NotCommitted,
    Options,
    OutcomeUnknown,
    ReplicatedDict,
    ReplidictError,
)
from replidict.api.scheduling import loop
from replidict.api.scheduling.listing import is_hidden
from replidict.local_copy.dict_copy import DictCopy
from replidict.testing import Cluster, fail_next, simulate
from tests.support.aio import in_a_loop, until
from tests.support.clusters import QUICK, alone, cluster, wait_until
from tests.support.schedules import MINUTE, START, jobs_in, minute_of
from tests.support.wire import SECRET


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """The wall clock, which shows `clock.minute` minutes after `START`."""
    clock = SimpleNamespace(minute=0)
    monkeypatch.setattr(DictCopy, "wall_clock", staticmethod(lambda: START.timestamp() + 60 * clock.minute))
    monkeypatch.setattr(loop, "NAP", 0.005)
    monkeypatch.setattr(loop, "LONGEST_PAUSE", 0.02)
    return clock


def schedule_every_minute(d, value=minute_of):
    """Open the schedule "tick" on the queue "q/". By default, each job's value is the minute at which it was due."""
    return d.queue("q/").schedule("tick", value, every=60)


def wait_for_jobs(d, *expected):
    """Wait for this many jobs, and check that they have these values."""
    wait_until(lambda: len(jobs_in(d)) >= len(expected), f"the jobs are {expected}")
    assert jobs_in(d) == list(expected)


def test_a_schedule_is_shared_continued_and_removed(any_dict, clock):
    """Two open schedules with the same name put only one job for each due time. A schedule that is opened later puts a
    job for the latest missed time, unless `unschedule` was called in between."""
    d = any_dict
    jobs = any_dict.queue("q/")
    with schedule_every_minute(d) as schedule, schedule_every_minute(d):
        assert (schedule.next_run, list(d), len(jobs)) == (START + MINUTE, ["q/.schedules/tick"], 0)
        clock.minute = 1
        wait_for_jobs(d, 1)
    assert schedule.next_run is None

    # Minutes 2 to 5 were missed.
    clock.minute = 5
    with schedule_every_minute(d):
        wait_for_jobs(d, 1, 5)

    # After `unschedule`, the missed minutes 6 to 8 get no job.
    assert jobs.unschedule("tick") and not jobs.unschedule("tick")
    clock.minute = 8
    with schedule_every_minute(d):
        clock.minute = 9
        wait_for_jobs(d, 1, 5, 9)
    jobs.destroy()
    assert list(d) == []


def test_with_asyncio(any_dict, clock):
    """With asyncio, a schedule's value may come from a coroutine function, which closing the schedule cancels. If
    anything else cancels that function, or it raises an error, it is tried again."""
    waiting = asyncio.Event()
    errors = [asyncio.CancelledError, SystemExit]
    cancelled = []

    async def value(due):
        # The first call is cancelled from outside, the next two raise errors, and the fourth succeeds.
        if not cancelled:
            cancelled.append(asyncio.current_task().cancel())
            await asyncio.sleep(60)
        if errors:
            raise errors.pop()
        # The call for the second minute hangs until the schedule is closed.
        if minute_of(due) == 2:
            waiting.set()
            await asyncio.Event().wait()
        return minute_of(due)

    async def main():
        jobs = any_dict.aio.queue("q/")
        async with jobs.schedule("tick", value, every=60) as schedule:
            clock.minute = 1
            async with jobs.get() as job:
                assert job.value == 1
            clock.minute = 2
            await waiting.wait()
        assert schedule.next_run is None and await jobs.unschedule("tick")

    asyncio.run(main())
    assert list(any_dict) == []


def test_a_unique_schedule_skips_times_while_its_job_is_unfinished(any_dict, clock):
    """With `unique=True`, a schedule skips a due time while its previous job is unfinished. Its jobs get the schedule's
    priority."""
    d = any_dict
    jobs = any_dict.queue("q/")
    with jobs.schedule("tick", minute_of, every=60, priority=-3, unique=True):
        clock.minute = 1
        with jobs.get():
            clock.minute = 2
            wait_until(lambda: "00:02:00" in d["q/.schedules/tick"]["last"], "the time has passed")
        clock.minute = 3
        wait_for_jobs(d, 3)
    assert jobs.scan()[0].priority == -3


def test_one_name_for_two_jobs_is_refused(d):
    """A schedule with the name of an open one, but another value, raises `ValueError`, also through `aio`. The name is
    free in another queue, and once all schedules with that name are closed."""

    async def open_in_a_task():
        await schedule_every_minute(d.aio, "bob")

    first = schedule_every_minute(d, "ann")
    with schedule_every_minute(d, "ann"), schedule_every_minute(d.sub("other/"), "bob"):
        first.close()
        with pytest.raises(ValueError, match="'tick' of 'q/' is already open") as refused:
            schedule_every_minute(d, "bob")
        with pytest.raises(ValueError, match="already open"):
            asyncio.run(open_in_a_task())
        schedule_every_minute(d, "ann").close()  # the refused one doesn't count, although `refused` keeps it alive
        del refused
    schedule_every_minute(d, "bob").close()


def test_a_forgotten_await_is_warned_of(d):
    """If a program forgets to await `schedule`, `get`, `lease` or `register`, it gets a `RuntimeWarning` at its own
    line."""
    for call in (
        lambda: schedule_every_minute(d.aio),
        d.aio.queue("q/").get,
        d.aio.lease,
        lambda: d.aio.register("k", 1),
    ):
        with pytest.warns(RuntimeWarning, match="never awaited") as caught:
            call()
        assert caught[0].filename == __file__


def test_a_schedule_follows_the_clock_of_a_test_cluster():
    """When a test cluster's clock advances by three minutes, a schedule for every minute puts one job, for the latest
    time."""
    with Cluster(1, timeout=600) as nodes, schedule_every_minute(nodes[0]):
        nodes.clock.advance(180)
        wait_for_jobs(nodes[0], 3)


@dataclass
class Mail:
    due: str


def test_a_typed_view_leaves_out_the_records(any_dict):
    """A view with `type=` hides the keys in which schedules record their state from listings, counts and watches. A key
    of the program is listed even if its name looks similar."""
    view = any_dict.sub("app/", type=Mail)
    program_items = {"z.schedules/own": Mail("now")}
    with view.watch() as watch:
        schedule_every_minute(view, Mail("all")).close()
        view.update(program_items)
        assert [event.key for event in watch.next(60).events] == list(program_items)
    with view.watch(snapshot=True) as watch:
        assert [event.key for event in watch.next(60).events] == list(program_items)
    with view.transaction() as t:
        for each in (view, t):
            assert dict(each) == dict(each.items()) == dict(each.scan("", limit=1)) == program_items
    assert (
        view.snapshot() == asyncio.run(view.aio.snapshot()) == program_items and len(view.scan("", versioned=True)) == 1
    )
    assert len(view) == 1


def test_a_typed_watch_that_falls_behind_at_a_record_continues_with_a_snapshot(tmp_path, monkeypatch):
    """If the history is lost just after a watch has skipped the record of a schedule, `resync=True` returns a snapshot
    next, and no change without events."""
    with ReplicatedDict(tmp_path, options=Options(history_entries=10), timeout=60) as d:
        view = d.sub("app/", type=Mail)

        def fall_behind(codec, key, data):
            monkeypatch.setattr("replidict.api.watch.is_hidden", is_hidden)
            for number in range(25):
                view["mail"] = Mail(str(number))
            assert is_hidden(codec, key, data)
            return True

        with view.watch(resync=True) as watch:
            schedule_every_minute(view, Mail("all")).close()
            monkeypatch.setattr("replidict.api.watch.is_hidden", fall_behind)
            change = watch.next(60)
        assert change.kind == "snapshot"
        assert [(event.key, event.value) for event in change.events] == [("mail", Mail("24"))]


def test_a_typed_view_is_drained_around_the_records(any_dict):
    """`popitem` on a view with `type=` skips the keys in which schedules record their state, although they were
    inserted last. Those keys stay when the view is empty."""
    view = any_dict.sub("app/", type=Mail)
    view.update(b=Mail("first"), a=Mail("second"))
    assert len(view) == 2
    schedule_every_minute(view, Mail("all")).close()
    schedule_every_minute(view.sub("more/"), Mail("all")).close()
    assert [view.popitem()[0], view.popitem()[0]] == ["a", "b"]
    assert not view and not view.transact(len) and len(any_dict) == 2
    with pytest.raises(KeyError):
        view.popitem()


def test_a_typed_queue_in_a_sub_dict(d, clock):
    """A schedule works on a typed queue in a sub-dict, and its function gets the due time in the schedule's time zone.
    The schedule's own record is not a job, and need not fit the type."""
    jobs = d.sub("app/").queue("q/", type=Mail, exact=True)
    with jobs.schedule("digest", lambda due: Mail(str(due)), cron="0 3 * * *", timezone="Europe/Berlin") as schedule:
        assert str(schedule.next_run) == "2027-01-01 03:00:00+01:00"
        clock.minute = 120
        with jobs.get() as job:
            assert job.value == Mail("2027-01-01 03:00:00+01:00")
    assert (jobs.scan(), len(jobs), list(d)) == ([], 0, ["app/q/.schedules/digest"])


@pytest.mark.parametrize(
    "codec",
    [
        SimpleNamespace(encode=lambda value: json.dumps(value).encode(), decode=json.loads),
        SimpleNamespace(encode=str.encode, decode=bytes.decode),
    ],
    ids=["JSON", "only text"],
)
def test_the_programs_codec_can_read_the_record(tmp_path, clock, codec):
    """A schedule stores its record in a form that the program's custom codec can decode, so the program can still read
    all values of its dict."""
    with ReplicatedDict(tmp_path, codec=codec, options=QUICK, timeout=60) as d:
        schedule_every_minute(d, "job").close()
        clock.minute = 1
        with schedule_every_minute(d, "job"):
            wait_for_jobs(d, "job")
        assert len(dict(d)) == 2


def test_a_codec_that_cannot_store_the_record_is_refused(tmp_path):
    """If the custom codec can't store a schedule's record, `schedule` raises `EncodingError` and writes nothing. A
    record in another format would make every export fail."""
    with ReplicatedDict(tmp_path, codec=SimpleNamespace(encode=lambda value: b"%d" % value, decode=int)) as d:
        with pytest.raises(EncodingError, match="neither a dict, a str nor bytes"):
            schedule_every_minute(d)
        assert list(d) == []


def test_bad_arguments_are_refused_at_once(d):
    """`schedule` raises an error at once for an invalid name, time, option or value, or for the prefix of a stream, and
    writes nothing."""
    d.stream("s/").append(1)
    for error, call in [
        (ValueError, lambda: d.queue("q/").schedule("", 1, every=1)),
        (ValueError, lambda: d.queue("q/").schedule("0000000000000001", 1, every=1)),
        (ValueError, lambda: d.queue("q/").schedule("tick", 1, cron="nightly")),
        (ValueError, lambda: d.queue("q/").schedule("tick", 1, every=1, priority=0.5)),
        (ValueError, lambda: d.queue("q/").schedule("tick", 1, every=1, unique="name")),
        (EncodingError, lambda: schedule_every_minute(d, object())),
        (TypeError, lambda: schedule_every_minute(d, lambda: 1)),
        (TypeError, lambda: schedule_every_minute(d, asyncio.sleep)),
        (ReplidictError, lambda: d.queue("s/").schedule("tick", 1, every=1)),
    ]:
        with pytest.raises(error):
            call()
    assert len(d) == 1


def test_an_error_of_the_function_is_logged_and_loses_no_time(d, clock, caplog):
    """If a schedule's function raises an error, even `SystemExit`, or returns a value that can't be stored, that is
    logged. The function is called again until the job is put."""
    # The function exits twice, then returns an object that can't be stored, and finally a valid value.
    results = iter([sys.exit, sys.exit, object, lambda: "job"])
    with schedule_every_minute(d, lambda due: next(results)()):
        clock.minute = 1
        wait_for_jobs(d, "job")
    assert [each.exc_info[0] for each in caplog.records if each.exc_info] == [SystemExit, EncodingError]
    assert "To end it, call close()" in caplog.text


def test_failed_writes_are_retried_without_a_duplicate(d, clock, caplog):
    """If putting a scheduled job fails or has an unknown outcome, the schedule tries again, and each due time gets
    exactly one job."""
    with schedule_every_minute(d):
        for minute, (error, applied) in enumerate(
            [(NotCommitted, False), (OutcomeUnknown, False), (OutcomeUnknown, True)], 1
        ):
            fail_next(d, error, applied=applied)
            clock.minute = minute
            wait_for_jobs(d, *range(1, minute + 1))
        clock.minute = 4
        wait_for_jobs(d, 1, 2, 3, 4)
    assert "the schedule 'tick' of 'q/' can't write now" in caplog.text


@pytest.mark.slow
def test_an_outage_puts_one_job_for_the_latest_time(clock):
    """A schedule can be opened while its node is cut off. After the outage, it puts one job, for the latest missed
    time."""
    with Cluster(timeout=0.3) as nodes:
        nodes.partition([0], [1, 2])
        with schedule_every_minute(nodes[0]):
            clock.minute = 3
            nodes.heal()
            wait_for_jobs(nodes[0], 3)


@pytest.mark.slow
def test_a_rollback_on_a_stale_copy_begins_with_its_next_time(clock):
    """A node that was cut off while a schedule's interval changed reopens the schedule with the old interval. Although
    its stale copy still shows that interval, it starts with the next due time, and puts no job for missed ones."""

    def recorded_interval_is(when):
        return nodes[1].get("q/.schedules/tick", {}).get("when") == when

    with Cluster(timeout=60) as nodes:
        schedule_every_minute(nodes[0]).close()
        nodes.partition([0], [1, 2])
        with nodes[1].queue("q/").schedule("tick", minute_of, every=3600):
            wait_until(lambda: recorded_interval_is("every 3600 s"), "the deploy has changed the record")
        clock.minute = 5
        with schedule_every_minute(nodes[0]):
            nodes.heal()
            wait_until(lambda: recorded_interval_is("every 60 s") or jobs_in(nodes[0]), "the rollback has written")
            clock.minute = 6
            wait_for_jobs(nodes[0], 6)


@pytest.mark.parametrize(
    "damage",
    [
        {"last": "9999-12-31T23:59:59Z"},
        {"last": "2026-01-01T00:00:00Z", "skipped": ["2027-01-01T00:00:00Z", "2027-01-01T00:00:01Z"]},
        {"when": 1},
    ],
)
def test_a_malformed_record_is_replaced(d, clock, damage):
    """If a schedule's stored record is malformed, opening the schedule replaces the record and starts afresh."""
    schedule_every_minute(d).close()
    d["q/.schedules/tick"] = (valid_record := d["q/.schedules/tick"]) | damage
    with schedule_every_minute(d):
        assert d["q/.schedules/tick"] == valid_record
        clock.minute = 1
        wait_for_jobs(d, 1)


def test_a_full_dict_delays_the_job(tmp_path, clock, caplog):
    """If the dict is full when a job is due, the schedule logs that, and puts the job as soon as there is room."""
    value = "x" * 100_000
    options = replace(QUICK, max_dict_bytes=2**20)
    with ReplicatedDict(tmp_path, options=options, timeout=60) as d, schedule_every_minute(d, value):
        with pytest.raises(DictFull):
            for number in range(100):
                d[f"ballast/{number}"] = value
        clock.minute = 1
        wait_until(lambda: "can't write now" in caplog.text, "the refusal is logged")
        d.sub("ballast/").clear()
        wait_for_jobs(d, value)


@pytest.mark.parametrize("copy", [True, False])
def test_a_token_for_the_queue_is_enough(tmp_path, clock, copy):
    """A client whose token may only write the queue's prefix can run a schedule. The schedule ends when the token is
    revoked."""
    with cluster(tmp_path, 1, secret=SECRET, options=QUICK, timeout=60) as (node,):
        token = node.create_token("app", write="q/")
        with (
            ReplicatedDict.connect(node.status().address, token=token, copy=copy, timeout=60) as d,
            schedule_every_minute(d) as schedule,
        ):
            clock.minute = 1
            wait_for_jobs(d, 1)
            node.revoke_token("app")
            wait_until(lambda: schedule.next_run is None, "the schedule has ended")


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_in_a_simulation_with_faults(seed):
    """In a simulation with faults, a schedule follows simulated time, and puts its jobs in order and without
    duplicates."""

    async def program(a, node, random):
        async with a.queue("q/").schedule("tick", lambda due: due.timestamp(), every=2):
            await asyncio.sleep(30)

    def check(dicts):
        assert len(jobs := jobs_in(dicts[0])) > 3 and jobs == sorted(set(jobs))

    simulate(program, seed=seed, seconds=20, check=check)


def test_a_schedule_outlasts_clear_and_ends_with_its_dict(d, clock):
    """A schedule keeps putting jobs after `clear` has removed its record. Closing the dict ends the schedule and its
    thread."""
    schedule = schedule_every_minute(d)
    d.clear()
    clock.minute = 1
    wait_for_jobs(d, 1)
    d.close()
    assert schedule.next_run is None
    wait_until(lambda: all(each.name != "schedule tick" for each in threading.enumerate()), "the thread has ended")
    with pytest.raises(ClosedError):
        schedule_every_minute(d)


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_inherit_a_schedule(d, clock):
    """A schedule doesn't run in a forked child, and closing it there doesn't affect the parent."""
    with schedule_every_minute(d) as schedule:
        if (child := os.fork()) == 0:
            status = 1
            try:
                status = int(schedule.next_run is not None)
                schedule.close()
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
        clock.minute = 1
        wait_for_jobs(d, 1)


def test_a_clock_that_was_ahead_gets_a_warning(d, clock, caplog):
    """If a job was put for a time far in the future, the log says so once the clock is corrected. Jobs are put again
    without waiting for that time."""
    with schedule_every_minute(d) as schedule:
        wait_until(lambda: schedule.next_run is not None, "the schedule has begun")
        clock.minute = 10_000
        wait_for_jobs(d, 10_000)
    assert repr(schedule) == "<Schedule 'tick', closed>"
    clock.minute = 1
    with schedule_every_minute(d):
        wait_for_jobs(d, 10_000, 1)
    assert "a clock is or was wrong" in caplog.text


@in_a_loop
async def test_async_with_ends_the_schedule(d, clock):
    """Jobs are put within the block, and the schedule is closed at its end."""
    async with await d.aio.queue("q/").schedule("tick", minute_of, every=60) as schedule:
        await until(lambda: schedule.next_run is not None, "the schedule has begun")
        clock.minute = 1
        await until(lambda: jobs_in(d) == [1], "the job is put")
    assert schedule.next_run is None


def test_a_typed_view_without_a_copy_counts_no_schedules(tmp_path):
    """`len` leaves out the record of a schedule, with no queue, with one and with several."""
    with alone(tmp_path / "n", "connected-none", options=QUICK, timeout=60) as d:
        view = d.sub("q/", type=int)
        assert len(view) == 0
        for count, prefix in enumerate(["q/a/", "q/b/"], 1):
            d.queue(prefix).put(1)
            d.queue(prefix).schedule("tick", 1, every=60).close()
            assert len(view) == count < len(d.sub("q/"))
