"""`Queue.cancel` with a name or a transaction, and jobs that are already due."""

from datetime import timedelta

import pytest

from replidict import NotCommitted, Options, ReplicatedDict, TransactionConflict
from replidict.testing import simulate
from tests.support.aio import in_a_loop
from tests.support.clusters import free_addresses
from tests.support.concurrency import write_concurrently


@pytest.fixture
def d(dict_of_module, request):
    """An empty part of a dict for each test."""
    return dict_of_module.sub(f"{request.node.name}/")


def values(jobs):
    return [job.value for job in jobs.scan()]


def test_a_name_cancels_its_job(d):
    """The job's worker loses it, and the name is free again. A mistyped prefix creates no queue."""
    jobs = d.queue("q/", type=str)
    jobs.put("first", unique="a")
    jobs.put("other", unique="b")
    running = jobs.get()
    assert [jobs.cancel("a"), jobs.cancel("a"), d.queue("mistyped/").cancel("b")] == [True, False, False]
    assert running.lost.wait(60)
    jobs.put("second", unique="a")
    assert values(jobs) == ["other", "second"] and list(d.queues()) == ["q/"]


def test_a_name_cancels_its_failed_jobs(d):
    """Otherwise, retrying the failed jobs would send the reminder of a cancelled booking."""
    jobs = d.queue("q/")
    for name in "aab":
        jobs.put(name, unique=name)
        jobs.get().fail("the server is down")
    assert jobs.cancel("a") and values(jobs) == ["b"]
    d.transact(lambda t: (jobs.cancel("b", t), jobs.put("new", t, unique="b")))
    assert values(jobs) == ["new"]


def test_a_job_is_cancelled_if_and_only_if_the_transaction_commits(d):
    """The removals and the other writes are one revision. A job that doesn't exist is no error."""
    jobs = d.queue("q/")
    number = jobs.put("numbered")
    jobs.put("named", unique="a", delay=3600)

    def cancel(is_disturbed):
        with d.transaction() as t:
            t["booking"] = t.get("booking")
            assert [jobs.cancel(job, t) for job in (number, "a", "unknown")] == [None] * 3
            if is_disturbed:
                write_concurrently(d.set, "booking", 1)

    with pytest.raises(TransactionConflict):
        cancel(is_disturbed=True)
    assert values(jobs) == ["numbered", "named"]
    revision = d.set("before", 1)
    cancel(is_disturbed=False)
    assert values(jobs) == [] and d.set("after", 1) == revision + 2


@pytest.mark.parametrize("calls", ["cancel", "cancel put", "put cancel", "put cancel put", "cancel put cancel"])
@pytest.mark.parametrize("exists", [False, True])
def test_a_transaction_gives_what_its_calls_would_give_alone(d, calls, exists):
    """So it can replace a named job, and cancel one that it has put."""
    alone, together = d.queue("alone/"), d.queue("together/")

    def run(t, jobs):
        for position, call in enumerate(calls.split()):
            if call == "put":
                jobs.put(position, t, unique="a")
            else:
                jobs.cancel("a", t)

    for jobs in (alone, together) if exists else ():
        jobs.put("old", unique="a")
    run(None, alone)
    d.transact(run, together)
    assert values(together) == values(alone)


@pytest.mark.parametrize("job", [-1, True, "", 1.0, None, b"a"])
def test_a_job_is_a_number_or_a_name(d, job):
    """Anything else is refused, with or without a transaction."""
    jobs = d.queue("q/")
    for call in (lambda: jobs.cancel(job), lambda: d.transact(lambda t: jobs.cancel(job, t))):
        with pytest.raises(ValueError, match=r"^job="):
            call()


async def cancel_both_ways(a, *_):
    """Cancel two names. Each has a failed job, and one also has a waiting job."""
    jobs = a.queue("q/")
    for name in "ab":
        await jobs.put(name, unique=name)
        await (await jobs.get()).fail("the server is down")
    await jobs.put("again", unique="a")
    async with a.transaction() as t:
        assert jobs.cancel("a", t) is None
    assert [await jobs.cancel(name) for name in "ab"] == [False, True]


@in_a_loop
async def test_a_coroutine_awaits_it_only_without_a_transaction(d):
    """As for `put`."""
    await cancel_both_ways(d.aio)


def test_it_works_in_a_simulation():
    """With a name, and in a transaction."""
    left = []
    simulate(cancel_both_ways, nodes=1, seconds=2, faults=[], check=lambda dicts: left.extend(map(len, dicts)))
    assert left == [0]


@in_a_loop
async def test_it_works_with_a_token(tmp_path):
    """The right to write the queue is enough."""
    [address] = free_addresses(1)
    with ReplicatedDict(tmp_path, address=address) as node:
        token = node.create_token("app", write="q/")
        with ReplicatedDict.connect(address, token=token) as d:
            await cancel_both_ways(d.aio)


def test_only_a_number_without_a_transaction_works_at_level_8(tmp_path):
    """The other calls are refused, and change nothing."""
    with ReplicatedDict(tmp_path, options=Options(max_feature_level=8)) as d:
        jobs = d.queue("q/")
        number = jobs.put("x", unique="a")
        for call in (lambda: jobs.cancel("a"), lambda: d.transact(lambda t: jobs.cancel(number, t))):
            with pytest.raises(NotCommitted, match="level 9"):
                call()
        assert jobs.cancel(number)


@pytest.mark.parametrize("delay", [-1, -0.5, timedelta(hours=-22)])
def test_a_negative_delay_is_due_at_once(d, delay):
    """A program that computes `due - now` needs no special case."""
    jobs = d.queue("q/")
    d.transact(lambda t: jobs.put("overdue", t, delay=delay))
    jobs.get(block=False).give_back(delay)
    assert jobs.counts().waiting == 1
