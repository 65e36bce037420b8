"""Workers in threads and in tasks. Tests with the fixture `start` run with both."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue

import pytest

from replidict import AccessDenied, ClosedError, NotCommitted, Options, ReplicatedDict, ReplidictError
from replidict.api.internals import core_of
from replidict.testing import Cluster
from replidict.testing.cluster import free_addresses
from tests.support.aio import in_a_loop, until
from tests.support.clusters import QUICK, standing_still, wait_until
from tests.support.internals import copy_of
from tests.support.wire import SECRET


@pytest.fixture(params=["threads", "tasks"])
def start(request):
    """`with start(d, handler, queue_options, ...)` runs a worker for the queue "jobs/". The handler is a plain
    function."""

    @contextmanager
    def in_threads(d, handler, queue=(), **arguments):
        with d.queue("jobs/", **dict(queue)).worker(handler, **arguments) as worker:
            yield worker

    @contextmanager
    def in_tasks(d, handler, queue=(), **arguments):
        started = SimpleQueue()
        over = threading.Event()

        async def work():
            jobs = d.aio.queue("jobs/", **dict(queue))
            async with jobs.worker(partial(asyncio.to_thread, handler), **arguments) as worker:
                started.put(worker)
                await asyncio.to_thread(over.wait)

        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(asyncio.run, work())
            try:
                yield started.get(timeout=60)
            finally:
                over.set()
                result.result()

    return in_threads if request.param == "threads" else in_tasks


def job_states(d):
    """Return the state and the number of attempts of each job that is still in the queue "jobs/"."""
    return [(job.state, job.attempts) for job in d.queue("jobs/").scan()]


def put(d, *values):
    """Add one job for each value to the queue "jobs/", all in one transaction."""
    with d.transaction() as t:
        for value in values:
            d.queue("jobs/").put(value, t)


def wait_until_no_jobs(d):
    """Wait until every job of the queue "jobs/" is done or has failed for good."""
    wait_until(lambda: not len(d.queue("jobs/")), "no job is left to run")


def wait_for_idle_slots(d, count=1):
    """Wait until exactly `count` threads or tasks of workers are waiting for a job."""
    wait_until(lambda: len(copy_of(d).machine.coordination.queues.waiting) == count, "the worker waits")


# -- running jobs ------------------------------------------------------------------------------------------------------


def test_each_job_runs_as_in_a_with_block(dict_of_module, start, request, caplog):
    """A job is removed if its handler returns. If the handler raises, the error is logged, and the job is retried after
    the backoff until it has used all its attempts."""
    d = dict_of_module.sub(f"{request.node.name}/")
    results = []
    backoff_calls = []

    def handle(job):
        results.append(1 / job.value)

    put(d, 1, 0, 2)  # the second job always fails, because it divides by zero
    with start(d, handle, {"max_attempts": 3, "backoff": lambda attempts: backoff_calls.append(attempts) or 0}):
        wait_until_no_jobs(d)
        put(d, 4)
        wait_until_no_jobs(d)
    assert (results, backoff_calls, job_states(d)) == ([1, 0.5, 0.25], [1, 2], [("failed", 3)])
    (failed,) = d.queue("jobs/").scan()
    assert failed.error.startswith("ZeroDivisionError")
    logged = [each.exc_info[0] for each in caplog.records if f"at job {failed.number} of" in each.message]
    assert logged == [ZeroDivisionError] * 3


@pytest.mark.parametrize("how", ["cancelled", "overwritten", "cancelled, and then failing"])
def test_losing_a_job_on_purpose_is_no_failure(dict_of_module, start, request, caplog, how):
    """No error is logged for a job that is cancelled or overwritten while it runs, unless its handler raises one."""
    d = dict_of_module.sub(f"{request.node.name}/")

    def handle(job):
        if job.value == "new":
            return
        if how == "overwritten":
            d[f"jobs/{job.number:016}"] = "new"
        else:
            d.queue("jobs/").cancel(job.number)
        if how.endswith("failing"):
            raise OSError

    put(d, "old")
    with start(d, handle):
        wait_until_no_jobs(d)
    logged = [each.exc_info[0] for each in caplog.records if each.levelname == "ERROR"]
    assert logged == ([OSError] if how.endswith("failing") else [])


def test_a_handler_may_end_its_job_itself(d):
    """If a handler calls `fail`, `give_back` or `done` itself, the worker leaves that outcome as it is."""

    def handle(job):
        if job.value == "fail":
            job.fail("no")
        elif job.value == "later":
            job.give_back(3600)
        else:
            d.transact(lambda t: (t.increment("results"), job.done(t)))

    put(d, "store", "fail", "later", "store")
    with d.queue("jobs/").worker(handle):
        wait_until(lambda: d.get("results") == 2, "both results are stored")
    assert job_states(d) == [("failed", 1), ("delayed", 1)]


def test_jobs_run_side_by_side(d, start):
    """With `concurrency=3`, three handlers run at the same time: each waits for the other two at a barrier."""
    barrier = threading.Barrier(3, timeout=60)
    put(d, *range(6))
    with start(d, lambda job: barrier.wait(), concurrency=3):
        wait_until_no_jobs(d)
    assert not barrier.broken


@dataclass
class Mail:
    to: str


def test_a_job_that_does_not_fit_the_type_is_skipped(d, start, caplog):
    """A job that can't be decoded as the queue's `type` fails and is logged. The handler gets only the other job."""
    seen = []
    put(d, 7, {"to": "ann"})
    with start(d, lambda job: seen.append(job.value), {"type": Mail, "max_attempts": 1}):
        wait_until_no_jobs(d)
    assert (seen, job_states(d)) == ([Mail("ann")], [("failed", 1)])
    assert "can't decode a job" in caplog.text


def test_a_job_that_does_not_fit_is_passed_to_a_worker_that_it_fits(d, start):
    """If a worker can't decode a job as its `type`, a worker with another type gets it, still as its first attempt."""
    seen = []
    with start(d, seen.append, {"type": int, "max_attempts": 1}, concurrency=2):
        wait_for_idle_slots(d, 2)
        with start(d, seen.append, {"type": Mail, "max_attempts": 1}):
            wait_for_idle_slots(d, 3)
            put(d, {"to": "ann"})
            wait_until_no_jobs(d)
    assert [(job.value, job.attempts) for job in seen] == [(Mail("ann"), 1)]


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize(("limits", "most"), [({}, 1.3), ({"max_attempts": 3}, 1.3), ({"time_limit": 600}, 2.3)])
def test_finishing_and_taking_share_a_log_entry(d, start, limits, most):
    """A worker finishes a job and takes the next in one log entry, so it needs at most `most` entries per job. A time
    limit costs a second entry."""
    put(d, *range(100))
    before = d.status().applied_index
    with start(d, lambda job: None, limits):
        wait_until_no_jobs(d)
    assert d.status().applied_index - before <= 100 * most


def store_result(d, job):
    """Store the job's value and finish the job, in one transaction."""
    with d.transaction() as t:
        t["result"] = job.value
        job.done(t)


@pytest.mark.slow
@pytest.mark.parametrize("finish", [store_result, lambda d, job: job.done()])
def test_they_also_share_an_entry_if_the_handler_finishes_its_job(d, finish):
    """If the handler finishes its job itself, that write and the request for the next job still share a log entry: 100
    jobs take at most 130 entries."""
    put(d, *range(100))
    before = d.status().applied_index
    with d.queue("jobs/", max_attempts=3).worker(partial(finish, d)):
        wait_until_no_jobs(d)
    assert d.status().applied_index - before <= 130


@pytest.mark.slow
def test_a_handler_that_runs_on_after_done_does_not_keep_the_next_job(d, start):
    """A worker requests the next job when its handler calls `done`. If the handler then keeps running, that job is
    given back to the queue without using an attempt, and runs later."""
    stored = threading.Event()
    go_on = threading.Event()
    put(d, 1, 2)
    with start(d, lambda job: (store_result(d, job), stored.set(), go_on.wait(600)), {"max_attempts": 1}):
        try:
            assert stored.wait(60)
            wait_until(lambda: job_states(d) == [("waiting", 0)], "the next job is free")
        finally:
            go_on.set()
        wait_until_no_jobs(d)
    assert d["result"] == 2


# -- wrong handlers and arguments --------------------------------------------------------------------------------------


async def send(job):
    pass


class Sender:
    async def __call__(self, job):
        pass


class Awaitable:
    def __await__(self):
        yield


@pytest.mark.parametrize("handler", [send, partial(send), Sender(), lambda: None, lambda job: (yield)])
def test_threads_refuse_a_handler_that_they_cannot_run(d, handler):
    """`work` and `worker` of a blocking queue raise `TypeError` for a handler that is async, is a generator or takes no
    job."""
    for call in (d.queue("jobs/").work, d.queue("jobs/").worker):
        with pytest.raises(TypeError, match=r"coroutine function|doesn't fit its signature|generator function"):
            call(handler)


@pytest.mark.parametrize("handler", [lambda job: send(job), lambda job: Awaitable(), partial(Sender())])
def test_a_job_whose_handler_returns_an_awaitable_is_not_done(d, handler):
    """If the first job's handler returns an awaitable in a thread, `work` raises `TypeError`, and no job loses an
    attempt."""
    put(d, 1, 2)
    with pytest.raises(TypeError, match=r"d\.aio"):
        d.queue("jobs/", max_attempts=1).work(handler)
    assert job_states(d) == [("waiting", 0)] * 2


@in_a_loop
async def test_tasks_refuse_a_handler_that_is_not_awaited_to_its_end(d):
    """The async `work` raises `TypeError` if a handler forgets to await a coroutine, or returns nothing to await. The
    job loses no attempt."""

    async def forgets_to_await(job):
        return send(job)

    put(d, 1)
    for handler in (forgets_to_await, lambda job: None):
        with pytest.raises(TypeError, match="the handler has returned"):
            await d.aio.queue("jobs/").work(handler)
        assert job_states(d) == [("waiting", 0)]


@pytest.mark.parametrize("wrong", [{"concurrency": 0}, {"concurrency": 1.5}, {"grace": -1}, {"grace": None}])
def test_invalid_arguments(d, wrong):
    """`worker` raises a `ValueError` that names the invalid argument."""
    with pytest.raises(ValueError, match=next(iter(wrong))):
        d.queue("jobs/").worker(print, **wrong)


# -- stopping ----------------------------------------------------------------------------------------------------------


def test_stop_waits_for_running_jobs_and_takes_no_more(d, start):
    """If a worker is stopped during the first of two jobs, it lets that job finish and leaves the second in the
    queue."""
    begun = threading.Event()

    def handle(job):
        begun.set()
        wait_until(lambda: "stopping" in repr(worker), "the worker is stopping")

    with start(d, handle, grace=600) as worker:
        put(d, 1, 2)
        assert begun.wait(60)
    assert job_states(d) == [("waiting", 0)] and "stopped" in repr(worker)


def test_after_the_grace_a_job_is_given_back_without_an_attempt(dict_of_module, start, request):
    """If a handler still runs when a stopping worker's `grace` is over, `job.lost` is set, and the job returns to the
    queue without using an attempt."""
    d = dict_of_module.sub(f"{request.node.name}/")
    running = SimpleQueue()
    put(d, 1)
    with start(d, lambda job: (running.put(job), job.lost.wait(60)), {"max_attempts": 1}, grace=0.01, concurrency=2):
        job = running.get(timeout=60)
    assert job.lost.is_set() and job_states(d) == [("waiting", 0)]


def test_a_job_that_is_taken_as_the_stop_comes_is_not_run(d):
    """If a worker is stopped while its request for the next job is in flight, it doesn't run that job, but gives it
    back without using an attempt."""
    seen = []
    go_on = threading.Event()
    put(d, 1, 2)
    with d.queue("jobs/", max_attempts=1).worker(lambda job: (seen.append(job.value), go_on.wait(60))) as worker:
        wait_until(lambda: seen, "the first job runs")
        with standing_still(d):
            go_on.set()
            # The two open requests are for the first job and for the next one.
            wait_until(lambda: len(copy_of(d).locks.open) == 2, "the next job is requested")
            worker._begin_stop()
    assert (seen, job_states(d)) == ([1], [("waiting", 0)])


def test_a_handler_may_stop_its_worker(d):
    """If a handler calls `worker.stop()`, its own job is finished, and the next one stays in the queue."""
    with d.queue("jobs/").worker(lambda job: worker.stop()) as worker:
        put(d, 1, 2)
        wait_until(lambda: "stopped" in repr(worker), "the worker has stopped")
    assert job_states(d) == [("waiting", 0)]


@in_a_loop
async def test_cancelling_work_stops_it_and_cancelling_again_cancels_the_handlers(d):
    """Cancelling `work` once stops it from taking jobs, but lets the running handler continue. Cancelling it again
    cancels the handler, waits for its cleanup, and gives the job back without using an attempt."""
    running_jobs = []
    lost_at_cleanup = []

    async def handle(job):
        running_jobs.append(job)
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            lost_at_cleanup.append(job.lost.is_set())

    put(d, 1)
    work = asyncio.create_task(d.aio.queue("jobs/").work(handle, concurrency=2, grace=600))
    await until(lambda: running_jobs and len(copy_of(d).locks.open) == 2, "one task runs the job, and the other waits")
    work.cancel()
    await until(lambda: len(copy_of(d).locks.open) == 1, "the idle task has stopped")
    assert not work.done() and job_states(d) == [("running", 1)]
    work.cancel()
    await asyncio.wait([work])
    assert work.cancelled() and lost_at_cleanup == [True] and job_states(d) == [("waiting", 0)]


def test_the_end_of_an_event_loop_uses_no_attempt(d):
    """If the event loop ends while a handler runs, the job returns to the queue without using an attempt."""

    async def main():
        d.aio.queue("jobs/").worker(lambda job: asyncio.Event().wait())
        await until(lambda: job_states(d) == [("running", 1)], "the job runs")

    put(d, 1)
    asyncio.run(main())
    wait_until(lambda: job_states(d) == [("waiting", 0)], "the job is given back")


@in_a_loop
async def test_cancellations_within_a_handler_only_concern_its_job(d):
    """Cancellations inside a handler don't look like a stop of the worker. The first attempt fails after a `TaskGroup`
    has failed, and the second awaits a cancelled task: both count as failed attempts. The third is really cancelled
    when the worker stops, and doesn't count.
    """
    cancelled = asyncio.Event()

    async def fail():
        raise OSError

    async def handle(job):
        if job.attempts != 2:
            with suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail())
        if job.attempts == 1:
            raise OSError
        if job.attempts == 2:
            task = asyncio.create_task(asyncio.sleep(600))
            task.cancel()
            await task
        try:
            await d.aio.set("attempt", job.attempts)
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    put(d, 1)
    async with d.aio.queue("jobs/", backoff=lambda attempts: 0).worker(handle, grace=0):
        await until(lambda: "attempt" in d, "the third attempt runs")
    assert cancelled.is_set() and job_states(d) == [("waiting", 2)]


@in_a_loop
async def test_each_job_has_a_task_of_its_own(d):
    """A handler that cancels its task doesn't stop the worker, and its context variables don't reach the next job."""
    user = ContextVar("user", default=None)
    seen = []

    async def handle(job):
        seen.append(user.get())
        user.set(job.value)
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    put(d, "ann", "bob")
    async with d.aio.queue("jobs/", max_attempts=1).worker(handle) as worker:
        await until(lambda: not len(d.queue("jobs/")) or "stopped" in repr(worker), "both jobs have ended")
    assert (seen, job_states(d)) == ([None, None], [("failed", 1)] * 2)


@in_a_loop
async def test_a_handler_may_cancel_its_task_after_done(d):
    """If a handler cancels its own task after `job.done()`, the job stays done, and the worker runs the next one. The
    handler awaits nothing more, so the cancellation only takes effect when its task ends."""

    async def handle(job):
        await job.done()
        asyncio.current_task().cancel()

    put(d, 1, 2)
    async with d.aio.queue("jobs/").worker(handle) as worker:
        await until(lambda: not len(d.queue("jobs/")) or "stopped" in repr(worker), "both jobs have ended")
    assert job_states(d) == []


# -- bad jobs ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt, BaseException])
def test_no_error_of_a_job_ends_the_worker(d, start, error, caplog):
    """Even a `BaseException` only fails its job, and the worker goes on. The first job raises it while it is decoded,
    and the second in its handler. For `SystemExit`, the log has a hint about click's `standalone_mode`."""

    @dataclass
    class Step:
        number: int

        def __post_init__(self):
            if self.number == 1:
                raise error(0)

    def handle(job):
        if job.value.number == 2:
            raise error(0)

    put(d, *({"number": number} for number in (1, 2, 3)))
    with start(d, handle, {"max_attempts": 1, "type": Step}) as worker:
        wait_until_no_jobs(d)
    assert [job.error for job in d.queue("jobs/").scan()] == [f"{error.__name__}: 0"] * 2 and worker.error is None
    assert ("standalone_mode" in caplog.text) == (error is SystemExit)


def test_an_exit_in_a_task_of_the_handler_only_fails_that_job(d):
    """`sys.exit()` in a task that a handler has started only fails that job, as long as any worker of the event loop
    runs. `sys.exit()` in one of the program's own tasks still ends the program."""

    async def handle(job):
        asyncio.create_task(asyncio.sleep(0)).cancel()  # this must not warn that it was never awaited
        await asyncio.gather(asyncio.to_thread(sys.exit, "job"))

    async def main():
        jobs = d.aio.queue("jobs/", max_attempts=1)
        first_worker = jobs.worker(handle)
        async with jobs.worker(handle):
            await first_worker.stop()
            await jobs.put(1)
            await until(lambda: not len(jobs), "the job has failed")
        assert asyncio.get_running_loop().get_task_factory() is None  # the last worker has removed its task factory
        async with jobs.worker(handle):
            await jobs.put(2, delay=600)
            await asyncio.gather(asyncio.to_thread(sys.exit, "program"))

    with pytest.raises(SystemExit, match="program"):
        asyncio.run(main())
    assert "SystemExit('job')" in d.queue("jobs/").scan("failed")[0].error


def test_an_awaitable_for_one_kind_of_job_only_fails_that_job(d):
    """If a handler has finished an earlier job, and then returns an awaitable for one job, only that job fails."""
    put(d, 1, 2, 3)
    with d.queue("jobs/", max_attempts=1).worker(lambda job: job.value == 2 and send(job)):
        wait_until_no_jobs(d)
    assert job_states(d) == [("failed", 1)]


def test_context_variables_do_not_reach_the_next_job_of_a_thread(d):
    user = ContextVar("user", default=None)
    seen = []
    put(d, "ann", "bob")
    with d.queue("jobs/").worker(lambda job: (seen.append(user.get()), user.set(job.value))):
        wait_until_no_jobs(d)
    assert seen == [None, None]


@pytest.mark.slow
@pytest.mark.parametrize("when", ["running", "done", "stopping", "cut off"])
@in_a_loop
async def test_the_time_limit_cancels_a_task(when):
    """An async handler is cancelled at the queue's `time_limit`, even if its job is already done, its worker is
    stopping, or the node doesn't answer. Unless the job was done, it fails with an error that names the limit."""
    begun = asyncio.Event()
    cancelled = asyncio.Event()

    async def handle(job):
        if when == "done":
            await job.done()
        if when == "stopping":
            await worker.stop()
        try:
            begun.set()
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    with Cluster(1, timeout=600) as cluster:
        put(d := cluster[0], 1)
        async with d.aio.queue("jobs/", ttl=900, time_limit=100, max_attempts=1).worker(handle, grace=900) as worker:
            await begun.wait()
            if when == "cut off":
                cluster.pause(0)
            cluster.clock.advance(101)
            await asyncio.wait_for(cancelled.wait(), 60)
            if when == "cut off":
                cluster.resume(0)
        wait_until_no_jobs(d)
        assert ["time_limit" in job.error for job in d.queue("jobs/").scan()] == [True] * (when != "done")


@in_a_loop
async def test_a_task_that_ignores_its_cancellation_is_reported(caplog, monkeypatch):
    """If an async handler goes on after its time limit, the log says why, and the worker is unhealthy until it ends."""
    monkeypatch.setattr("replidict.api.workers.STUCK_AFTER", 0.01)
    begun = asyncio.Event()
    may_end = asyncio.Event()

    async def handle(job):
        begun.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Future()
        await may_end.wait()

    with Cluster(1, timeout=600) as cluster:
        put(d := cluster[0], 1)
        async with d.aio.queue("jobs/", ttl=900, time_limit=100, max_attempts=1).worker(handle) as worker:
            await begun.wait()
            cluster.clock.advance(101)
            await until(lambda: isinstance(worker.error, TimeoutError), "the worker is unhealthy")
            assert "has caught the CancelledError" in caplog.text
            may_end.set()
            await until(lambda: worker.error is None, "the worker is healthy again")


def test_a_worker_is_unhealthy_while_all_its_threads_are_stuck(caplog, monkeypatch):
    """If a handler runs past its time limit, the log shows where its thread is stuck. While all threads are stuck,
    `worker.error` is a `TimeoutError`. Once they continue, the worker takes jobs again, and the error is gone."""
    monkeypatch.setattr("replidict.api.workers.STUCK_AFTER", 0.01)
    begun = threading.Semaphore(0)
    server = threading.Event()

    def handle(job):
        # Finish the job, and then hang as if a server didn't answer.
        job.done()
        begun.release()
        server.wait(600)

    def overrun_the_limit():
        # Make one more thread run past the time limit of 100 seconds.
        put(d, 1)
        assert begun.acquire(timeout=60)
        cluster.clock.advance(101)

    with Cluster(1, timeout=600) as cluster:
        d = cluster[0]
        with d.queue("jobs/", ttl=900, time_limit=100).worker(handle, concurrency=2) as worker:
            overrun_the_limit()
            wait_until(lambda: "server.wait(600)" in caplog.text, "the thread is reported")
            assert worker.error is None
            overrun_the_limit()
            wait_until(lambda: "takes no jobs" in caplog.text, "the worker is reported")
            assert isinstance(worker.error, TimeoutError)
            server.set()
            put(d, 3)
            wait_until_no_jobs(d)
    assert worker.error is None


# -- signals -----------------------------------------------------------------------------------------------------------


POSIX = pytest.mark.skipif(sys.platform == "win32", reason="a signal would kill the process")


def signal_handlers():
    return signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)


@POSIX
def test_ctrl_c_stops_work_and_a_second_one_ends_the_grace(d, monkeypatch):
    """The first SIGINT stops `work` from taking jobs. The second makes it give the running job back and return, without
    waiting for `grace`. Afterwards, the previous signal handlers are restored."""
    monkeypatch.setattr("replidict.runtime.stop_signals.SAME_REQUEST", 0)  # no signal counts as a duplicate

    def handle(job):
        os.kill(os.getpid(), signal.SIGINT)
        wait_for_idle_slots(d, 0)
        os.kill(os.getpid(), signal.SIGINT)
        job.lost.wait(60)

    before = signal_handlers()
    jobs = d.queue("jobs/")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: (wait_for_idle_slots(d, 2), put(d, 1)))
        jobs.work(handle, concurrency=2, grace=600)
    assert signal_handlers() == before and job_states(d) == [("waiting", 0)]


@in_a_loop
async def test_copies_of_a_signal_do_not_end_the_grace(d, monkeypatch):
    """A duplicate of a signal, as a launcher forwards it, and a cancellation of `work` right after it, count as one
    request to stop. So the running job still finishes."""
    monkeypatch.setattr("replidict.runtime.stop_signals.SAME_REQUEST", 600)

    async def handle(job):
        signal.raise_signal(signal.SIGINT)
        signal.raise_signal(signal.SIGINT)
        work.cancel()
        for number in range(5):
            await d.aio.set("step", number)

    put(d, 1)
    work = asyncio.create_task(d.aio.queue("jobs/").work(handle, grace=600))
    await asyncio.wait([work])
    assert job_states(d) == []


@pytest.mark.parametrize("on_signal", [lambda *_: sys.exit(), signal.default_int_handler])
def test_a_signal_handler_may_still_end_the_program_during_a_job(d, on_signal):
    """If the program's signal handler raises `SystemExit` or `KeyboardInterrupt` inside a job's handler, the exception
    ends the program instead of failing the job. The job is given back without using an attempt."""

    async def handle(job):
        signal.signal(signal.SIGTERM, on_signal)
        signal.raise_signal(signal.SIGTERM)

    async def main():
        async with d.aio.queue("jobs/", max_attempts=1).worker(handle):
            await until(lambda: not len(d.queue("jobs/")), "the job has failed")

    put(d, 1)
    with ExitStack() as stack, pytest.raises((SystemExit, KeyboardInterrupt)):
        stack.callback(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM))
        asyncio.run(main())
    wait_until(lambda: job_states(d) == [("waiting", 0)], "the job is given back")


@pytest.mark.slow
@POSIX
@pytest.mark.parametrize("in_tasks", [False, True])
def test_an_error_after_the_signal_uses_no_attempt(d, in_tasks, caplog):
    """If a handler raises after `work` has received SIGTERM, the error is logged, but the job loses no attempt. The
    signal may be the cause, because systemd and Ctrl-C also signal the programs that a handler has started."""

    def handle(job):
        # The worker's second slot waits for a job. When it stops waiting, `work` has handled the signal.
        wait_for_idle_slots(d)
        os.kill(os.getpid(), signal.SIGTERM)
        wait_for_idle_slots(d, 0)
        raise subprocess.CalledProcessError(-signal.SIGTERM, "ffmpeg")

    put(d, 1)
    if in_tasks:
        asyncio.run(d.aio.queue("jobs/", max_attempts=1).work(partial(asyncio.to_thread, handle), concurrency=2))
    else:
        d.queue("jobs/", max_attempts=1).work(handle, concurrency=2)
    assert job_states(d) == [("waiting", 0)] and "ffmpeg" in caplog.text


@POSIX
def test_a_child_may_die_of_the_signal_before_work_has_handled_it(d, monkeypatch):
    """If a handler fails because SIGTERM has killed its child process, and the signal reaches `work` only a little
    later, the job still loses no attempt."""
    monkeypatch.setattr("replidict.api.workers.SIGNAL_LAG", 60)

    def handle(job):
        threading.Timer(0.05, os.kill, [os.getpid(), signal.SIGTERM]).start()
        raise subprocess.CalledProcessError(-signal.SIGTERM, "ffmpeg")

    put(d, 1)
    d.queue("jobs/", max_attempts=1).work(handle)
    assert job_states(d) == [("waiting", 0)]


@POSIX
def test_ctrl_c_during_stop_gives_the_jobs_back_first(d):
    """If Ctrl-C interrupts `stop` while it waits for a handler, the job is given back before `KeyboardInterrupt` is
    raised."""
    begun = threading.Event()

    def handle(job):
        begun.set()
        wait_until(lambda: worker._ended._waiting, "`stop` waits")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        job.lost.wait(60)

    with pytest.raises(KeyboardInterrupt), d.queue("jobs/").worker(handle, grace=600) as worker:
        put(d, 1)
        assert begun.wait(60)
    assert job_states(d) == [("waiting", 0)]


@in_a_loop
async def test_one_signal_stops_all_calls_of_work(d):
    """One SIGINT stops all running calls of `work`, including one in another thread. Afterwards, the previous signal
    handlers are restored."""
    before = signal_handlers()
    calls = asyncio.gather(
        d.aio.queue("a/").work(send), d.aio.queue("b/").work(send), asyncio.to_thread(d.queue("c/").work, print)
    )
    await asyncio.to_thread(wait_for_idle_slots, d, 3)
    signal.raise_signal(signal.SIGINT)
    await calls
    assert signal_handlers() == before


@in_a_loop
async def test_a_signal_that_another_thread_receives_wakes_an_idle_event_loop(d):
    """An idle async `work` returns on SIGINT even if the signal is delivered to another thread than the event
    loop's."""
    work_returned = threading.Event()

    def interrupt():
        wait_for_idle_slots(d)
        signal.raise_signal(signal.SIGINT)
        return work_returned.wait(60)

    interrupted = asyncio.create_task(asyncio.to_thread(interrupt))
    await d.aio.queue("jobs/").work(send)
    work_returned.set()
    assert await interrupted


PROGRAM = """
import multiprocessing, sys, time, warnings
from replidict import Options, ReplicatedDict

def handle(job):
    warnings.simplefilter("ignore")
    context = multiprocessing.get_context("fork")
    begun = context.Event()
    child = context.Process(target=lambda: (begun.set(), time.sleep(60)))
    child.start()
    begun.wait()
    child.terminate()
    child.join()
    print(child.exitcode, flush=True)
    time.sleep(600)

d = ReplicatedDict(sys.argv[1], options=Options(durability="process"))
d.queue("jobs/").put(1)
d.queue("jobs/", max_attempts=1).work(handle, grace=0.05)
"""


@pytest.mark.slow
@POSIX
def test_sigterm_in_mid_job_uses_no_attempt(tmp_path):
    """On SIGTERM, a process whose handler is still asleep exits with status 0, and the job loses no attempt. A child
    that the handler has forked doesn't inherit that handling, and dies of SIGTERM."""
    with subprocess.Popen([sys.executable, "-c", PROGRAM, tmp_path], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == f"{-signal.SIGTERM}\n"
            process.terminate()
            assert process.wait(60) == 0
        finally:
            process.kill()
    with ReplicatedDict(tmp_path) as d:
        assert job_states(d) == [("waiting", 0)]


FORKING = """
import os, sys, warnings
from replidict import ReplicatedDict

warnings.simplefilter("ignore", DeprecationWarning)
with ReplicatedDict(sys.argv[1]) as d, d.queue("jobs/").worker(print) as worker:
    if os.fork() == 0:
        print(type(worker.error).__name__, flush=True)
        os._exit(0)
    os.wait()
    print(worker.error)
"""


@pytest.mark.slow
@POSIX
def test_a_forked_child_has_no_healthy_worker(tmp_path):
    """The child runs no jobs, so its health check must fail. The parent's worker goes on."""
    printed = subprocess.check_output([sys.executable, "-c", FORKING, tmp_path], text=True, timeout=120)
    assert printed.split() == ["ClosedError", "None"]


# -- faults ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_worker_outlasts_a_minute_without_a_majority_and_a_failover(start):
    """A worker whose node is cut off for a minute runs the job that was added meanwhile. It also keeps working after
    the old leader is killed. Each job needs only one attempt."""
    seen = []
    with Cluster(timeout=60) as cluster:
        old_leader = cluster.leader()
        worker_node = (old_leader + 1) % 3
        third_node = (old_leader + 2) % 3
        d = cluster[worker_node]
        with start(d, lambda job: seen.append((job.value, job.attempts)), {"max_attempts": 1}, concurrency=2) as worker:
            wait_for_idle_slots(d, 2)
            cluster.partition([worker_node], [old_leader, third_node])
            put(cluster[old_leader], "meanwhile")
            for _ in range(6):
                cluster.clock.advance(10)
                # Each of the worker's two slots has an open request for a job.
                wait_until(lambda: len(copy_of(d).locks.open) == 2, "the worker asks again")
            cluster.heal()
            wait_until(lambda: seen or job_states(d) == [("failed", 1)], "the job is taken")
            wait_until_no_jobs(d)

            # The failover.
            cluster.kill(old_leader)
            put(cluster[third_node], "afterwards")
            wait_until_no_jobs(cluster[third_node])
        assert (seen, worker.error) == ([("meanwhile", 1), ("afterwards", 1)], None)


@pytest.mark.slow
def test_a_job_that_ends_during_an_outage_is_finished_afterwards(start):
    """If a handler returns during an outage, its job is finished after the outage, and doesn't run again. The outage is
    longer than the dict's timeout, but shorter than the queue's ttl."""
    seen = []
    with Cluster(timeout=60) as cluster:
        d = cluster[cluster.leader()]

        def handle(job):
            seen.append(job)
            if job.attempts == 1:
                cluster.partition([0], [1], [2])
                wait_until(lambda: d.status().leader is None, "the outage is noticed")
                # With no timeout left, the outage outlasts it at once.
                core_of(d).timeout = 0

        put(d, 1)
        with start(d, handle, {"ttl": 600}):
            # Wait until the worker has tried to finish the job, or has given up on it.
            wait_until(lambda: seen and (seen[0]._request.sent or not seen[0]._has_job), "the job is being finished")
            core_of(d).timeout = 60
            cluster.heal()
            wait_until_no_jobs(d)
    assert len(seen) == 1


def test_a_job_that_was_requested_during_an_outage_keeps_its_attempts(d, start, monkeypatch):
    """If a worker's lease is granted a minute after it was requested, it is already overdue when the job arrives. The
    worker takes the job again, and the handler runs once, as the first attempt."""
    leases = copy_of(d).leases
    delays = iter([60])
    attempts = []
    # Make the first lease look as if it had been requested 60 seconds before it was granted.
    acknowledged = leases.on_acknowledged
    monkeypatch.setattr(leases, "on_acknowledged", lambda lease, sent: acknowledged(lease, sent - next(delays, 0)))
    put(d, 1)
    with ExitStack() as stack:
        with standing_still(d):
            stack.enter_context(start(d, lambda job: attempts.append(job.attempts), {"max_attempts": 1}))
            wait_until(lambda: len(copy_of(d).proposals._queue) >= 2, "the lease and the job are requested")
        wait_until_no_jobs(d)
    assert (attempts, job_states(d)) == ([1], [])


def test_a_worker_outlasts_a_lost_lease(start, caplog):
    """If the lease expires while a handler runs, the worker logs `LeaseLost`, and runs the job again."""
    attempts = []
    with Cluster(1, timeout=600) as cluster:

        def handle(job):
            attempts.append(job.attempts)
            if job.attempts == 1:
                cluster.clock.advance(11)  # past the default ttl of 10 seconds

        put(cluster[0], 1)
        with start(cluster[0], handle):
            wait_until_no_jobs(cluster[0])
    assert attempts == [1, 2] and "LeaseLost" in caplog.text


@pytest.mark.slow
def test_a_worker_tries_again_if_it_gets_no_job(d, start, caplog):
    """While the write that creates the queue fails, a worker keeps retrying, and it runs jobs once writes succeed. It
    logs its start, the failure, the recovery and its stop only once each."""
    caplog.set_level("INFO", "replidict.api.workers")
    proposals = copy_of(d).proposals
    refused = []

    def refuse(write):
        refused.append(write)
        raise NotCommitted("no majority")

    proposals.intercept = refuse
    with start(d, lambda job: None, concurrency=4):
        wait_until(lambda: len(refused) >= 8, "the slots have tried again")
        proposals.intercept = None
        wait_for_idle_slots(d, 4)
        put(d, 1)
        wait_until_no_jobs(d)
    assert [caplog.text.count(text) for text in ("has started", "tries again", "jobs again", "has stopped")] == [1] * 4


def test_a_worker_drains_a_full_dict(tmp_path, start):
    """A worker can take and finish all jobs of a dict that is full, even if a handler's own write is refused."""
    with ReplicatedDict(tmp_path, options=Options(durability="process", max_dict_bytes=2**20), timeout=60) as d:
        with pytest.raises(NotCommitted, match="full"):
            while True:
                put(d, bytes(100_000))
        # Only the first attempt at the first job writes a value, which doesn't fit.
        with start(d, lambda job: job.number == job.attempts == 1 and d.set("more", bytes(500_000))):
            wait_until_no_jobs(d)


def test_work_raises_when_the_dict_is_closed(open_dict, caplog):
    """If the dict is closed, `work` raises `ClosedError`, and logs that once."""
    with ThreadPoolExecutor(1) as pool:
        with open_dict() as d:
            put(d, 1)
            work = pool.submit(d.queue("jobs/").work, lambda job: None, concurrency=2)
            wait_until_no_jobs(d)
        assert isinstance(work.exception(60), ClosedError)
    assert caplog.text.count("the worker of 'jobs/' has ended: ClosedError") == 1


def test_a_worker_for_a_stream_ends(d, start):
    """If the prefix belongs to a stream instead of a queue, the worker stops, and `worker.error` says why."""
    d.stream("jobs/").append(1)
    with start(d, print) as worker:
        wait_until(lambda: "stopped" in repr(worker), "the worker has ended")
    assert isinstance(worker.error, ReplidictError) and "stream" in str(worker.error)


@pytest.mark.slow
@pytest.mark.parametrize("copy", [True, False])
def test_a_worker_runs_until_its_token_is_revoked(tmp_path, start, copy):
    """A worker of a connected process runs jobs with an access token. When the token is revoked, it stops with
    `AccessDenied`."""
    [address] = free_addresses(1)
    with ReplicatedDict(tmp_path, address=address, secret=SECRET, options=QUICK, timeout=60) as node:
        token = node.create_token("worker", write="jobs/")
        with ReplicatedDict.connect(address, token=token, copy=copy, timeout=60) as d:
            with start(d, lambda job: None) as worker:
                put(node, 1, 2)
                wait_until_no_jobs(node)
                node.revoke_token("worker")
                wait_until(lambda: "stopped" in repr(worker), "the worker has ended")
            assert isinstance(worker.error, AccessDenied)


def test_a_worker_that_cannot_start_its_threads_fails(d, monkeypatch):
    """If the process may start no more threads, `work` raises that error instead of waiting forever."""
    start_thread = threading.Thread.start

    def start_unless_slot(thread):
        if thread.name.startswith("worker ") and thread.name.endswith(" 2"):
            raise RuntimeError("can't start new thread")
        start_thread(thread)

    monkeypatch.setattr(threading.Thread, "start", start_unless_slot)
    with pytest.raises(RuntimeError, match="can't start new thread"):
        d.queue("jobs/").work(print, concurrency=2)
