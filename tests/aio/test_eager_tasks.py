"""The package's tasks also work in an event loop whose tasks begin at once, as with `asyncio.eager_task_factory`."""

import asyncio
import signal
import sys

import pytest

from tests.support.aio import in_a_loop, until


def make_tasks_eager() -> None:
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)


@in_a_loop
async def test_a_listener_survives_an_error_in_its_first_call(d, caplog):
    """The error is logged, and the next call can use the listener, because it comes after `on_change` has returned."""
    make_tasks_eager()
    d.update({"a": "many", "b": "2"})
    seen = []
    listener = await d.aio.on_change(lambda event: seen.append((int(event.value), listener)), snapshot=True)
    async with listener:
        assert await listener.catch_up()
    assert seen == [(2, listener)]
    assert [type(record.exc_info[1]) for record in caplog.records] == [ValueError]


@in_a_loop
async def test_a_leader_can_stop_itself_at_once(d):
    """`stop` returns to the work that calls it, even before that has awaited anything."""
    make_tasks_eager()
    stopped = []

    async def work(held):
        await candidate.stop()
        stopped.append(True)

    candidate = d.aio.run_as_leader("boss", work)
    await candidate.wait()
    assert stopped == [True]


@in_a_loop
async def test_a_handler_can_stop_its_worker_at_once(d):
    """The first job is handled after `worker` has returned."""
    make_tasks_eager()
    jobs = d.aio.queue("jobs/")
    await jobs.put("first")
    handled = []

    async def handle(job):
        await worker.stop()
        handled.append(job.value)

    async with jobs.worker(handle) as worker:
        await until(lambda: handled == ["first"], "the job is handled")


def test_a_signal_ends_the_program_during_the_first_step_of_a_job(d):
    """What the signal's handler raises reaches the event loop, and doesn't only end the worker."""

    async def handle(job):
        signal.raise_signal(signal.SIGTERM)

    async def main():
        make_tasks_eager()
        jobs = d.aio.queue("jobs/")
        await jobs.put("first")
        async with jobs.worker(handle) as worker:
            await until(lambda: worker._task.done(), "the worker has ended")

    previous = signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        with pytest.raises(SystemExit):
            asyncio.run(main())
    finally:
        signal.signal(signal.SIGTERM, previous)


@pytest.mark.slow
@in_a_loop
async def test_the_function_of_a_schedule_can_close_it_at_once(d):
    """`close` returns to the value's function, even before that has awaited anything."""
    make_tasks_eager()
    closed = []

    async def value(due):
        await schedule.close()
        closed.append(True)

    async with d.aio.queue("jobs/").schedule("once", value, every=1) as schedule:
        await until(lambda: schedule.next_run is None, "the schedule is closed")
        assert closed == [True]
