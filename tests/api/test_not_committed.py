"""A call that has written nothing raises a `NotCommitted`, and a block that may have written raises none."""

import asyncio
from contextlib import ExitStack
from unittest.mock import patch

import pytest

from replidict import (
    LeaseLost,
    LockLost,
    LockTimeout,
    NotCommitted,
    OutcomeUnknown,
    ReadTimeout,
    RemovedError,
    ReplicatedDict,
)
from replidict.testing import Cluster, fail_next, steal_lock
from tests.support.clusters import alone, standing_still
from tests.support.internals import copy_of


def raised(call, *arguments):
    with pytest.raises(Exception) as caught:
        call(*arguments)
    return caught.value


def in_block(manager, body):
    with manager as value:
        body(value)


def in_async_block(manager, body):
    async def run():
        async with manager as value:
            await asyncio.to_thread(body, value)

    asyncio.run(run())


BLOCKS = [
    pytest.param(lambda d: d, in_block, id="thread"),
    pytest.param(lambda d: d.aio, in_async_block, id="coroutine"),
]


def test_a_refused_write_is_not_committed(any_dict):
    """A write whose lock, lease or job is gone raises its own class of error, which is also a `NotCommitted`."""
    d = any_dict
    jobs = d.queue("jobs/")
    jobs.put(1)
    job = jobs.get()
    jobs.cancel(job.number)
    with d.lock("report") as held, d.lease() as lease:
        pass
    for write, kind in [
        (lambda: d.set("k", 1, fence=held), LockLost),
        (lambda: d.submit("k", 1, fence=held).result(), LockLost),
        (lambda: d.transact(lambda t: t.set("k", 1), fence=held), LockLost),
        (lambda: d.set("k", 1, lease=lease), LeaseLost),
        (lambda: d.transact(job.done), LeaseLost),
    ]:
        error = raised(write)
        assert isinstance(error, kind) and isinstance(error, NotCommitted) and type(error).__name__ == kind.__name__
    assert not isinstance(raised(held.check), NotCommitted) and not isinstance(raised(lease.check), NotCommitted)
    assert "k" not in d


@pytest.mark.parametrize("error", [LeaseLost, LockLost, LockLost("gone")])
def test_a_test_can_have_a_write_refused(d, error):
    """`fail_next` raises a lost lease or lock as a real write does."""
    fail_next(d, error)
    failure = raised(d.set, "k", 1)
    assert isinstance(failure, LeaseLost) and isinstance(failure, NotCommitted)


@pytest.mark.parametrize(("interface", "run"), BLOCKS)
def test_a_block_that_has_lost_its_lock_or_job_may_have_written(any_dict, interface, run):
    """The end of such a block raises no `NotCommitted`, because a retry would repeat the block's writes."""
    d = any_dict
    error = raised(run, interface(d).lock("report"), lambda held: steal_lock(d, "report"))
    assert isinstance(error, LockLost) and not isinstance(error, NotCommitted)
    jobs = d.queue("jobs/")
    jobs.put(1)
    error = raised(run, interface(d).queue("jobs/").get(), lambda job: jobs.cancel(job.number))
    assert isinstance(error, LeaseLost) and not isinstance(error, NotCommitted)


@pytest.mark.parametrize(("interface", "run"), BLOCKS)
def test_a_block_whose_end_is_not_sent_may_have_written(d, interface, run):
    """If the job can't be removed or the lock can't be released, the error isn't a `NotCommitted` either. The job can
    be taken again."""
    jobs = d.queue("jobs/")
    for failure, kind in [(NotCommitted, OutcomeUnknown), (RemovedError, LeaseLost)]:
        jobs.put(1)
        error = raised(run, interface(d).queue("jobs/").get(), lambda job, failure=failure: fail_next(d, failure))
        assert type(error) is kind and type(error.__cause__) is failure
        jobs.get(timeout=60).done()
    with patch.object(copy_of(d).locks, "release", side_effect=RemovedError("removed")):
        error = raised(run, interface(d).lock("report"), lambda held: None)
    assert type(error) is LockLost and type(error.__cause__) is RemovedError


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "connected-none"])
def test_an_outage_in_a_transaction_or_an_edit_is_not_committed(kind):
    """Without a majority, they raise the error that says what they were waiting for. It is also a `NotCommitted`, so
    that the handler for writes catches it. Only a block with `linearizable=False` that just reads still works."""
    with Cluster(3) as cluster, ExitStack() as stack:
        d = cluster[0]
        d["k"] = []
        if kind != "own":
            d = stack.enter_context(ReplicatedDict.connect(d.status().address, copy=False))
        for node in (1, 2):
            cluster.kill(node)
        with d.transaction(linearizable=False) as t:
            assert t["k"] == []

        def remove(t):
            t.pop("absent", None)

        for call, reason in [
            (lambda: in_block(d.transaction(timeout=0.01), remove), ReadTimeout),
            (lambda: in_async_block(d.aio.transaction(timeout=0.01), remove), ReadTimeout),
            (lambda: d.transact(remove, timeout=0.01), ReadTimeout),
            (lambda: asyncio.run(d.aio.transact(remove, timeout=0.01)), ReadTimeout),
            (lambda: in_block(d.edit("k", timeout=0.01), list.clear), LockTimeout),
            (lambda: in_async_block(d.aio.edit("k", timeout=0.01), list.clear), LockTimeout),
        ]:
            error = raised(call)
            assert isinstance(error, reason) and isinstance(error, NotCommitted), error


def test_a_transaction_whose_node_does_not_answer_is_not_committed(tmp_path):
    """That goes for the reads of keys that the process doesn't copy, too."""
    with alone(tmp_path, "connected-none") as d, standing_still(d):
        for call in (
            lambda: d.transact(lambda t: t.get("k"), timeout=0.01),
            lambda: asyncio.run(d.aio.transact(lambda t: t.get("k"), timeout=0.01)),
        ):
            error = raised(call)
            assert isinstance(error, ReadTimeout) and isinstance(error, NotCommitted), error


def test_the_read_after_an_unknown_outcome_does_not_say_that_nothing_was_written(d):
    """Such a read first makes an empty write. If that is refused, a `NotCommitted` would seem to be about the write
    whose outcome the program wants to know."""
    proposals = copy_of(d).proposals
    d["k"] = 1
    proposals.doubt = object()
    with patch.object(proposals, "submit", lambda write: proposals._refuse([write], NotCommitted("overloaded"))):
        error = raised(lambda: d.get("k", linearizable=True))
    assert type(error) is ReadTimeout and "overloaded" in str(error)
