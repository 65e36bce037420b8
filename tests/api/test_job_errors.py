"""What becomes of a job whose attempt ends with an error: its backoff, the error that it shows, and who gets it."""

import asyncio
import sys
from contextlib import suppress
from datetime import timedelta

import pytest

from replidict import DecodingError, TransactionConflict
from tests.support.aio import in_a_loop
from tests.support.clusters import wait_until
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of


@pytest.fixture
def d(dict_of_module, request):
    """An empty part of a dict for each test."""
    return dict_of_module.sub(f"{request.node.name}/")


def test_backoff_says_when_a_job_is_retried(d):
    """`backoff=` is called with the number of attempts after each failure, and sets the delay before the retry. Here it
    returns no delay until the fourth attempt, whereas the default would delay the third."""
    asked = []
    jobs = d.queue("q/", backoff=lambda attempts: asked.append(attempts) or timedelta(hours=attempts // 4))
    jobs.put("x")
    for _ in range(4):
        with pytest.raises(KeyError), jobs.get(block=False):
            raise KeyError
    assert asked == [1, 2, 3, 4] and jobs.counts().delayed == 1


@in_a_loop
async def test_backoff_applies_to_coroutines_but_not_after_the_last_attempt(d):
    """An asyncio queue calls `backoff=` after a failed attempt, but not after the last one, when the job fails for
    good."""
    asked = []
    for attempts in (2, 1):
        jobs = d.aio.queue("q/", max_attempts=attempts, backoff=lambda attempts: asked.append(attempts) or 3600)
        await jobs.put("x")
        with pytest.raises(KeyError):
            async with jobs.get():
                raise KeyError
    assert asked == [1] and [job.state for job in d.queue("q/").scan()] == ["delayed", "failed"]


def test_a_broken_backoff_is_logged_and_the_default_is_used(d, caplog):
    """If `backoff=` raises an error or returns an invalid delay, that is logged and the default delay is used. The
    error of the job's own block is still raised, and stored with the job."""
    results = [-1, float("nan"), float("inf"), 2**5000, None, "1", timedelta.max]
    # The first function raises `OverflowError`. Each of the others returns one of the invalid delays.
    for number, backoff in enumerate([lambda _: 2.0**5000, *(lambda _, each=each: each for each in results)]):
        jobs = d.queue(f"{number}/", backoff=backoff)
        jobs.put("x")
        with pytest.raises(KeyError), jobs.get():
            raise KeyError("k")
        assert [(job.state, job.error) for job in jobs.scan()] == [("waiting", "KeyError: 'k'")]
    wait_until(lambda: caplog.text.count("backoff= has failed for job ") == 8, "each is logged")


def test_an_interrupted_backoff_strands_no_job(d):
    """If `backoff=` raises `SystemExit`, the job returns to the queue, even though the program still refers to the
    `Job`."""
    jobs = d.queue("q/", backoff=sys.exit)
    jobs.put("x")
    with pytest.raises(SystemExit), jobs.get() as job:
        raise KeyError
    assert d.queue("q/").get(timeout=60).number == job.number


def test_backoff_must_be_a_plain_function(d):
    """`queue` refuses a number or a coroutine function as `backoff=` at once, not when the first job fails."""

    async def later(attempts):
        return 1

    for wrong in (5, later):
        with pytest.raises(TypeError, match="must be a plain function"):
            d.queue("q/", backoff=wrong)


def states_and_errors(d):
    return [(job.state, job.error) for job in d.queue("q/").scan()]


def test_a_job_that_is_given_back_shows_the_exception(d):
    """A job that is given back records the exception that was being handled during `give_back`, or was raised after it.
    An exception from before the job was taken, or from an earlier attempt, is not recorded."""
    jobs = d.queue("q/", max_attempts=2)
    for _ in range(4):
        jobs.put("x")
    try:
        raise KeyError("unrelated")
    except KeyError:
        # Job 1 is given back while an error is being handled.
        with jobs.get() as job:
            try:
                raise OSError("handled")
            except OSError:
                job.give_back(delay=3600)
        # Job 2 is given back before an error is raised.
        with pytest.raises(OSError, match="later"), jobs.get() as job:
            job.give_back(delay=3600)
            raise OSError("later")  # noqa: B904 -- the KeyError is to be its context
        # Job 3 is given back while only the unrelated error is being handled.
        jobs.get().give_back(delay=3600)
    # Job 4 fails once, and is given back on its second and last attempt.
    with suppress(OSError), jobs.get():
        raise OSError("of an earlier attempt")
    jobs.get().give_back()
    assert states_and_errors(d) == [
        ("delayed", "OSError: handled"),
        ("delayed", "OSError: later"),
        ("delayed", None),
        ("failed", "the worker gave the job back on its last attempt"),
    ]


@in_a_loop
async def test_a_coroutine_s_job_shows_the_exception(d):
    """With asyncio, a job records the exception that made it fail: one from a task group, one that was being handled
    during `give_back`, or one that was raised after `give_back`."""

    async def send():
        raise OSError("full")

    jobs = d.aio.queue("q/", max_attempts=1)
    for _ in range(3):
        await jobs.put("x")
    with pytest.raises(ExceptionGroup):
        async with jobs.get(), asyncio.TaskGroup() as group:
            group.create_task(send())
    async with jobs.get() as job:
        try:
            await send()
        except OSError:
            await job.give_back(delay=3600)
    with pytest.raises(OSError, match="full"):
        async with jobs.get() as job:
            await job.give_back(delay=3600)
            await send()
    assert [(state, error.partition(";")[0]) for state, error in states_and_errors(d)] == [
        ("failed", "OSError: full")
    ] * 3


def test_a_job_shows_why_its_transaction_failed(d):
    """If a job is marked as done in a transaction that doesn't commit, the job records the transaction's error. That
    works whether the transaction's block is outside the job's block or inside it."""
    jobs = d.queue("q/", max_attempts=1)
    jobs.put("x")
    jobs.put("y")
    with pytest.raises(TransactionConflict), d.transaction() as t, jobs.get() as job:
        t.get("k")
        job.done(t)
        write_concurrently(d.increment, "k")
    with jobs.get() as job, suppress(OSError), d.transaction() as t:
        job.done(t)
        raise OSError("full")
    wait_until(lambda: jobs.counts().failed == 2, "both have failed")
    first, second = (error.partition("did not commit: ")[2] for _, error in states_and_errors(d))
    assert first.startswith("TransactionConflict: ") and second == "OSError: full"


async def waiting_workers(d, kinds):
    """Start a worker for each type, one after the other. Returns their tasks, and the types that have failed."""
    locks = copy_of(d).locks
    tasks = []
    failed = []

    async def work(kind):
        while True:
            try:
                async with d.aio.queue("q/", type=kind, max_attempts=1).get() as job:
                    return job.value, job.attempts
            except DecodingError:
                failed.append(kind)

    for kind in kinds:
        tasks.append(asyncio.create_task(work(kind)))
        await until(lambda: sum(locks.standing_of(*each).waits for each in locks.open) == len(tasks))
    return tasks, failed


async def until(condition):
    await asyncio.to_thread(wait_until, condition, "the workers have got this far")


@in_a_loop
async def test_a_job_reaches_the_waiting_worker_that_can_decode_it(d):
    """A job is passed on from waiting workers whose `type=` can't decode it to one that can, without using up an
    attempt. A job that no worker can decode fails, instead of being passed around for ever."""
    # Four workers wait, in this order. `failed` collects the type of each one that can't decode a job.
    tasks, failed = await waiting_workers(d, [int, int, bool, str])
    jobs = d.queue("q/")
    await d.aio.queue("q/").put("text")
    assert await asyncio.wait_for(tasks.pop(), 60) == ("text", 1) and failed == [int, int, bool]

    # The worker for str has ended. Each of the other three tries this job at most once.
    await d.aio.queue("q/").put("for nobody")
    await until(lambda: jobs.counts().failed)
    assert len(failed) <= 6 and jobs.scan()[0].attempts == 1 and jobs.scan()[0].error.startswith("DecodingError")
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
