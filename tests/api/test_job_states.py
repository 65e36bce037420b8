"""Failed jobs, limits, unique names, transactions and destroying, with each kind of dict and with asyncio."""

import asyncio
import queue
from concurrent.futures import ThreadPoolExecutor

import pytest

from replidict import (
    DecodingError,
    HistoryLost,
    JobCounts,
    JobInfo,
    LeaseLost,
    OutcomeUnknown,
    ReplidictError,
)
from replidict.fsm.coordination import PER_ENTRY_MAX
from replidict.testing import fail_next
from tests.support.aio import in_a_loop
from tests.support.clusters import wait_until
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of


@pytest.fixture
def d(dict_of_module, request):
    """An empty part of a dict for each test."""
    return dict_of_module.sub(f"{request.node.name}/")


def test_a_job_that_keeps_raising_fails_and_can_be_retried(d):
    """A job that raises an error on each of its `max_attempts` is marked as failed. It then no longer counts in `len`,
    its `unique=` name is free, and `retry` puts it back with its attempts reset."""
    jobs = d.queue("q/", max_attempts=2)
    first = jobs.put("x", priority=3, unique="u")
    assert jobs.put("x", priority=3, unique="u") == first
    jobs.get().give_back(count=False)
    for attempt, state in ((1, "waiting"), (2, "failed")):
        with pytest.raises(ValueError, match="no"), jobs.get():
            raise ValueError(f"no {attempt}")
        assert jobs.scan() == [JobInfo(first, "x", state, attempt, 3, "u", f"ValueError: no {attempt}")]
    with pytest.raises(queue.Empty):
        jobs.get(block=False)
    assert len(jobs) == 0 and d.queues() == {"q/": JobCounts(waiting=0, delayed=0, running=0, failed=1)}
    assert jobs.put("y", unique="u", delay=3600) == first + 1
    # Only the first call finds a failed job: the second job is delayed, and there is no third.
    assert [jobs.retry(first + offset) for offset in (0, 0, 1, 2)] == [True, False, False, False]
    with jobs.get() as job:
        assert job.attempts == 1


def test_any_error_can_be_stored(d):
    """`Job.fail` stores any reason: a very long text is cut, a lone surrogate is escaped, and an exception whose `str`
    fails is stored by its class name. A failed job can't be marked as done."""

    class Odd(Exception):
        def __str__(self):
            raise RuntimeError

    jobs = d.queue("q/")
    for reason in ("x" * 10**6, "\udc80", Odd()):
        jobs.put(0)
        with jobs.get() as job:
            job.fail(reason)
    assert [job.error for job in jobs.scan("failed")] == ["x" * 1997 + "...", "\\udc80", "Odd"]
    with pytest.raises(LeaseLost, match="was marked as failed before"):
        job.done()


def test_jobs_are_listed_by_state_and_in_pages(d):
    """`scan` lists the jobs of a state, also in pages, and agrees with `counts`. A job can be cancelled in any
    state."""
    jobs = d.queue("q/")
    numbers = [jobs.put(value, delay=3600 * (value == 5)) for value in range(1, 9)]
    running = jobs.get()
    for _ in range(3):
        jobs.get().fail("no")
    expected = {"waiting": [6, 7, 8], "delayed": [5], "running": [1], "failed": [2, 3, 4], None: [*range(1, 9)]}
    assert jobs.counts() == (3, 1, 1, 3) and len(jobs) == 5
    for state, values in expected.items():
        assert [job.value for job in jobs.scan(state)] == values
        assert [job.value for job in jobs.scan(state, after=numbers[1], limit=2)] == [n for n in values if n > 2][:2]
    assert jobs.scan(limit=0) == []
    assert [jobs.cancel(number) for number in (0, *numbers, numbers[-1] + 1)] == [False, *[True] * 8, False]
    assert running.lost.wait(60) and jobs.counts() == (0, 0, 0, 0) and not d
    # Cancelling in a queue that doesn't exist must not create the queue.
    assert not d.queue("mistyped/").cancel(1) and list(d.queues()) == ["q/"]


@pytest.mark.slow
@pytest.mark.parametrize("waits", [False, True])
def test_a_slow_worker_loses_its_job(d, waits):
    """A worker loses a job that it holds beyond `time_limit`, although its process is alive. That applies whether or
    not the worker had to wait for the job."""
    jobs = d.queue("q/", max_attempts=1, time_limit=1)
    with ThreadPoolExecutor(1) as pool:
        if not waits:
            jobs.put("x")
        taken = pool.submit(jobs.get)
        if waits:
            locks = copy_of(d).locks
            wait_until(lambda: any(locks.standing_of(*each).waits for each in locks.open), "it waits")
            jobs.put("x")
        job = taken.result(60)
    assert job.lost.wait(60)
    with pytest.raises(LeaseLost, match="time_limit"):
        job.done()
    assert "ran out of time" in jobs.scan("failed")[0].error


def test_a_job_that_is_cancelled_before_its_commit_is_not_reported_as_done(d):
    """If a job is cancelled between `job.done(t)` and the commit, the transaction raises `LeaseLost` and writes
    nothing. A later `done` reports the cancellation."""
    jobs = d.queue("q/")
    jobs.put("x")
    job = jobs.get()
    with pytest.raises(LeaseLost), d.transaction() as t:
        t["result"] = 1
        job.done(t)
        write_concurrently(jobs.cancel, job.number)
    assert job.lost.wait(60) and not d
    with pytest.raises(LeaseLost, match="cancelled"):
        job.done()


def test_a_transaction_adds_its_entries_once_or_not_at_all(d):
    """A transaction that raises an error adds no job and no stream entry. One that runs three times because of
    conflicts adds each once, and numbers its job after an imported one."""
    jobs = d.queue("q/")
    audit = d.stream("s/")
    runs = []
    imported = d.queue("other/").put("x") + 4
    d[f"q/{imported:016}"] = "imported"

    def place(t, fails):
        runs.append(t.get("stock"))
        assert (jobs.put("mail", t), audit.append("placed", t)) == (None, None)
        if fails:
            raise ZeroDivisionError
        # Run 1 belongs to the call that fails. Runs 2 and 3 conflict, and run 4 commits.
        if len(runs) < 4:
            write_concurrently(d.increment, "stock")

    with pytest.raises(ZeroDivisionError):
        d.transact(place, True)
    d.transact(place, False)
    assert len(runs) == 4 and audit.read() == [(1, "placed")]
    assert [job[:2] for job in jobs.scan()] == [(imported, "imported"), (imported + 1, "mail")]


def test_an_injected_failure_hits_the_transaction_that_creates_a_queue(d):
    """The first `put` in a transaction sends an extra command that creates the queue. `fail_next` skips that command,
    and makes the transaction itself fail."""
    fail_next(d, OutcomeUnknown, applied=True)
    with pytest.raises(OutcomeUnknown), d.transaction() as t:
        d.queue("q/").put("x", t)
    wait_until(lambda: len(d.queue("q/")) == 1, "the job is there")


def test_a_job_that_no_worker_can_decode_fails(d):
    """If `get` can't decode a job on its last attempt, the job fails and records the `DecodingError`."""
    number = d.queue("q/").put("text")
    with pytest.raises(DecodingError, match=rf"counts as an attempt.*cancel\({number}\)$") as caught:
        d.queue("q/", type=int, max_attempts=1).get()
    wait_until(lambda: d.queue("q/").counts().failed, "it has failed")
    assert d.queue("q/").scan()[0].error == f"DecodingError: {caught.value}" and "Nothing" not in str(caught.value)


def test_forgetting_the_transaction_is_refused(d):
    """Calling `put` or `append` inside a transaction's block without passing `t` raises an error that shows the right
    call. Calls in other threads, or after the block, work."""
    jobs = d.queue("q/")
    audit = d.stream("s/")
    with d.transaction() as t, ThreadPoolExecutor(1) as pool:
        for add in (jobs.put, audit.append):
            with pytest.raises(RuntimeError, match=rf"`{add.__name__}\(value, t\)`, without await"):
                add(1)
        pool.submit(jobs.put, 2).result()
    jobs.put(3)
    assert [job.value for job in jobs.scan()] == [2, 3] and not audit.read()
    # Passing a transaction that has ended is an error.
    with pytest.raises(ReplidictError, match="has ended"):
        jobs.put(4, t)


@pytest.mark.slow
def test_a_destroyed_queue_or_stream_leaves_nothing_behind(d):
    """`destroy` removes all entries and bookkeeping of a queue or stream, at most `PER_ENTRY_MAX` keys per command.
    Other keys under the prefix stay, and the numbers go on."""
    jobs = d.queue("q/")
    audit = d.stream("s/")
    machine = copy_of(d).machine
    d["q/settings"] = 1
    rows = set(machine.system_rows)
    with d.transaction() as t:
        for number in range(2 * PER_ENTRY_MAX + 1):
            jobs.put(number, t, unique=str(number), delay=3600 * (number % 2))
            audit.append(number, t)
    jobs.get().fail("no")
    running = jobs.get()
    with pytest.raises(ReplidictError, match=r"^the keys under .* are a queue, not a stream"):
        d.stream("q/").destroy()
    with d.watch(prefix="q/") as changes:
        jobs.destroy()
        assert [len(changes.next(60).events) for _ in range(3)] == [PER_ENTRY_MAX, PER_ENTRY_MAX, 1]
    audit.destroy()
    assert running.lost.wait(60) and d.pop("q/settings") == 1 and not d and not d.queues()
    assert not [name for name in set(machine.system_rows) - rows if name.startswith(("job:", "series:"))]
    assert jobs.put("x", unique="1") > running.number and len(jobs) == 1
    assert audit.append("x") == 2 * PER_ENTRY_MAX + 2


def test_a_follower_notices_that_its_stream_was_destroyed(d):
    """A stream's reader gets `HistoryLost` if the stream is destroyed, even if a new one has its prefix by then."""
    audit = d.stream("s/")
    audit.append("old")
    with audit.follow() as entries:
        audit.destroy()
        audit.append("first")
        audit.append("second")
        with pytest.raises(HistoryLost, match="was destroyed"):
            entries.next(60)


@pytest.mark.parametrize(
    "wrong",
    [
        lambda d: d.queue("q/", max_attempts=0),
        lambda d: d.queue("q/", max_attempts=True),
        lambda d: d.queue("q/", time_limit=0),
        lambda d: d.queue("q/", time_limit=float("nan")),
        lambda d: d.queue("q/").put(1, unique=7),
        lambda d: d.queue("q/").put(1, unique=""),
        lambda d: d.queue("q/").scan("done"),
        lambda d: d.queue("q/").retry("1"),
    ],
)
@pytest.mark.slow
def test_wrong_arguments_are_named(d, wrong):
    """An invalid argument of a queue raises a `ValueError` that says what the argument must be."""
    with pytest.raises(ValueError, match="must be"):
        wrong(d)


@in_a_loop
async def test_coroutines_have_the_same(d):
    """With asyncio, jobs can be put in transactions, failed, retried, given back and cancelled, and queues and streams
    can be destroyed. `get` can run in a task, and calls that take a transaction are not awaited."""
    jobs = d.aio.queue("q/", max_attempts=1)
    audit = d.aio.stream("s/")
    # A cancelled `get` takes no job. The other one gets the job that the transaction puts.
    cancelled = asyncio.create_task(jobs.get())
    cancelled.cancel()
    waiting = asyncio.create_task(jobs.get())
    async with d.aio.transaction() as t:
        assert (jobs.put("x", t), audit.append("x", t)) == (None, None)
        with pytest.raises(RuntimeError, match="without await"):
            await audit.append("at once")

    # The job fails, is retried, is given back, fails again, and is cancelled.
    with pytest.raises(KeyError):
        async with await waiting as job:
            raise KeyError("k")
    assert d.queue("q/").scan("failed")[0].error == "KeyError: 'k'" and cancelled.cancelled()
    assert await jobs.retry(job.number)
    await (await jobs.get()).give_back(count=False)
    await (await jobs.get()).fail("no")
    assert d.queue("q/").counts().failed == 1 and await jobs.cancel(job.number)

    # Destroying leaves nothing. Without a full local copy, only the blocking interface can list the queues.
    await jobs.destroy()
    await audit.destroy()
    assert not d and not (d if copy_of(d).prefixes is not None else d.aio).queues()


def test_a_dropped_job_says_so(d):
    """If a `Job` is garbage-collected without being finished, the job's error says so."""
    jobs = d.queue("q/", max_attempts=1)
    jobs.put("x")
    jobs.get()
    wait_until(lambda: jobs.counts().failed, "it has failed")
    assert "garbage-collected" in jobs.scan()[0].error


@in_a_loop
async def test_a_forgotten_await_removes_no_job(d):
    """If a coroutine forgets to await `job.fail` or `job.give_back`, the end of the block does what the call would have
    done, instead of removing the job. Using `with` in place of `async with` raises an error that says so."""
    jobs = d.aio.queue("q/")
    for call in (lambda job: job.fail("no"), lambda job: job.give_back(delay=3600)):
        await jobs.put("x")
        async with jobs.get() as job:
            call(job).close()  # closing only keeps Python from warning
    assert [job.state for job in d.queue("q/").scan()] == ["failed", "delayed"]
    with pytest.raises(TypeError, match="write `async with`"), jobs.get():
        pass


@in_a_loop
async def test_a_coroutine_can_wait_until_its_job_is_lost(d):
    """`wait_lost` returns false after its timeout, and true once the job is cancelled. It doesn't block the event
    loop."""
    jobs = d.aio.queue("q/")
    await jobs.put("x")
    job = await jobs.get()
    assert not await job.wait_lost(0.01)
    assert await asyncio.gather(job.wait_lost(60), jobs.cancel(job.number)) == [True, True] and await job.wait_lost(0)
