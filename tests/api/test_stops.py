"""A program stops without a majority: everything that it can hold open, and whether ending that waits for a leader.

The dict's timeout is ten hours, so a test hangs if a stop waits that should not.
"""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from queue import Empty
from unittest.mock import Mock

import pytest

from replidict import NotCommitted
from replidict.api.for_adapters.messaging import prefetcher_of
from replidict.local_copy import waiting
from replidict.local_copy.calls import NOTHING
from replidict.local_copy.locks import WAITING
from replidict.local_copy.waiting import LEADER_POLL, SHORT_TTL
from tests.support.clusters import (
    QUICK,
    free_addresses,
    leader_of,
    open_member,
    opener_for,
    set_timeout,
    wait_for_leader,
    wait_until,
)
from tests.support.internals import copy_of

pytestmark = pytest.mark.slow

LONG = 36_000


class Program(ExitStack):
    """A program with the dict `d`, whose node leads a cluster of two."""

    def start(self, root, kind):
        self._open = lambda number: self.enter_context(open_member(root, addresses, number, options=QUICK, timeout=60))
        addresses = free_addresses(2)
        nodes = [self._open(0), self._open(1)]
        self.node = leader_of(nodes)
        wait_for_leader(nodes)
        number = [node is self.node for node in nodes].index(True)
        self._other_number = 1 - number
        self._other = nodes[self._other_number]
        self.d = self.node
        if kind != "own":
            self.d = self.enter_context(opener_for(self.node, root / f"n{number}", kind, timeout=60)())
        self.d["k"] = 0
        set_timeout(self.d, LONG)
        copy_of(self.d)._election_time = 0.1
        self.threads = ThreadPoolExecutor(1)
        self.callback(self.threads.shutdown, wait=False)

    def lose_majority(self):
        """Close the other node. This one goes on leading until `lose_leader`."""
        self._other.close()

    def lose_leader(self):
        wait_for_leader([self.node], 0.5)
        wait_until(lambda: copy_of(self.d).is_in_outage, "no election has brought a leader")

    def regain_majority(self):
        self._open(self._other_number)


OTHER_KINDS = [pytest.param(kind, marks=pytest.mark.exhaustive) for kind in ("attached", "connected-none")]


@pytest.fixture(params=["own", *OTHER_KINDS])
def program(tmp_path, request):
    with Program() as program:
        program.start(tmp_path, request.param)
        yield program


# -- what a program can hold open -------------------------------------------------------------------------------------
#
# Each function returns a context manager, whose end is the stop.


@contextmanager
def leadership(d, **ttl):
    candidate = d.run_as_leader("leader", lambda held: held.lost.wait(), **ttl)
    wait_until(lambda: candidate.is_leader, "it leads")
    yield
    candidate.stop()


@contextmanager
def candidacy(d):
    with d.lock("taken"):
        candidate = d.run_as_leader("taken", lambda held: None)
        wait_until(lambda: d.status().waiting, "it waits for the lock")
        yield
        candidate.stop()


def wait_until_idle(d, queue):
    def is_idle():
        requests = [each for each in list(copy_of(d).locks._requests.values()) if each.name == queue]
        return requests and all(each.state is WAITING for each in requests)

    wait_until(is_idle, "it waits for a job")


@contextmanager
def idle_worker(d, ttl=SHORT_TTL):
    """It has had a job."""
    queue = d.queue("idle/", ttl=ttl)
    queue.put(1)
    with queue.worker(lambda job: None):
        wait_until(lambda: not len(queue), "the job is done")
        wait_until_idle(d, "idle/")
        yield


def prefetcher_for(d, queue, ttl=LONG):
    prefetcher = prefetcher_of(d, ttl, lambda taken: 1 - taken, lambda: None, lambda value: 0)
    prefetcher.subscribe(queue)
    prefetcher.step()
    return prefetcher


@contextmanager
def idle_prefetcher(d, ttl=SHORT_TTL):
    prefetcher = prefetcher_for(d, "prefetched/", ttl)
    wait_until_idle(d, "prefetched/")
    yield
    prefetcher.close()


@contextmanager
def request_for_a_job(d, queue):
    """The request is sent after the majority has gone. Its withdrawal doesn't wait, but a lock's release may."""
    d.queue(queue).cancel(d.queue(queue).put(0))  # creates the queue
    with d.lock("lock"):
        yield
        with pytest.raises(Empty):
            d.queue(queue).get(timeout=0.05)


@contextmanager
def lock_during_a_job(d):
    with d.queue("jobs/", ttl=LONG).get(), ExitStack() as stack:
        stack.enter_context(d.lock("lock"))
        yield
        stack.close()
        assert copy_of(d).has_leader, "the release has not waited"


@contextmanager
def job_finished_after_a_pause(d):
    """The pause has cost the prefetcher its lease, and with it the request. It still removes the job."""
    prefetcher = prefetcher_for(d, "jobs/")
    wait_until(prefetcher.step, "the job has arrived")
    job = prefetcher.take()
    yield
    prefetcher.unsubscribe("jobs/")
    job.request.lease.was_paused = True
    copy_of(d).locks.forget(job.request)
    prefetcher.finish(job)
    prefetcher.close()


@contextmanager
def running_job(d):
    started = threading.Event()
    with d.queue("jobs/", ttl=LONG).worker(lambda job: (started.set(), job.lost.wait()), grace=0):
        assert started.wait(60)
        yield


@contextmanager
def finished_job(d):
    started = threading.Event()
    may_end = threading.Event()
    with d.queue("jobs/", ttl=LONG).worker(lambda job: (started.set(), may_end.wait()), grace=LONG):
        assert started.wait(60)
        yield
        may_end.set()


@contextmanager
def failed_job(d):
    with suppress(KeyError), d.queue("jobs/").get():
        yield
        raise KeyError("failed")


@contextmanager
def failed_job_of_a_worker(d):
    """The handler has ended when the worker is stopped, so the worker has no job to give back."""
    started = threading.Event()
    may_end = threading.Event()
    with d.queue("jobs/").worker(lambda job: (started.set(), may_end.wait(), {}["failed"]), grace=0):
        assert started.wait(60)
        yield
        may_end.set()
        wait_until(lambda: not copy_of(d).locks.asked, "the job has failed")


@contextmanager
def failed_job_in_a_lock(d):
    """After this error, the job's own block doesn't wait."""
    with suppress(NotCommitted), d.lock("lock"), d.queue("jobs/", ttl=LONG).get():
        yield
        raise NotCommitted("failed")


@contextmanager
def prefetched_job(d, *, is_finished):
    prefetcher = prefetcher_for(d, "jobs/")
    wait_until(prefetcher.step, "the job has arrived")
    job = prefetcher.take() if is_finished else None
    yield
    if job is not None:
        prefetcher.finish(job)
    prefetcher.close()


GIVES_UP = {
    "lock": lambda d: d.lock("lock"),
    "semaphore": lambda d: d.semaphore("semaphore", 2),
    "lease": lambda d: d.lease(),
    "registration": lambda d: d.register("me", 1),
    "leadership": leadership,
    "candidacy": candidacy,
    "idle worker": idle_worker,
    "idle prefetcher": idle_prefetcher,
    "schedule": lambda d: d.queue("scheduled/").schedule("often", 1, every=1),
    "listener": lambda d: d.on_change(lambda event: None),
    "watch": lambda d: d.watch(),
    "stream reader": lambda d: d.stream("stream/").follow(),
}
"""Stopping these waits for a leader only as long as an election may take."""

WAITS = {
    "long lock": (lambda d: d.lock("lock", ttl=LONG), [(0, False)]),
    "long lease": (lambda d: d.lease(LONG), [(0, False)]),
    "long registration": (lambda d: d.register("me", 1, ttl=LONG), [(0, False)]),
    "long leadership": (lambda d: leadership(d, ttl=LONG), [(0, False)]),
    "long idle worker": (lambda d: idle_worker(d, LONG), [(0, False)]),
    "long idle prefetcher": (lambda d: idle_prefetcher(d, LONG), [(0, False)]),
    "running job": (running_job, [(0, False)]),
    "finished job": (finished_job, []),
    "failed job": (failed_job, [(1, True)]),
    "failed job of a worker": (failed_job_of_a_worker, [(1, True)]),
    "failed job in a lock": (failed_job_in_a_lock, [(1, True)]),
    "lock during a job": (lock_during_a_job, []),
    "request that may get a job": (lambda d: request_for_a_job(d, "jobs/"), [(0, False)]),
    "job finished after a pause": (job_finished_after_a_pause, []),
    "prefetched job": (lambda d: prefetched_job(d, is_finished=False), [(0, False)]),
    "unacknowledged job": (lambda d: prefetched_job(d, is_finished=True), []),
}
"""Stopping these waits for the majority. Each has what is then left of the one job in "jobs/": its attempts, and
whether it has an error."""

BEGIN_WITH_A_LEADER = "failed job of a worker", "request that may get a job"
"""These wait only if the node still seems to have a leader when the stop begins."""


@pytest.mark.parametrize("knows_it", [False, True], ids=["as the majority goes", "later"])
def test_a_stop_gives_up_if_waiting_saves_nothing(program, knows_it):
    """Nothing is lost by that: what has ended stays queued, and is applied once the majority is back."""
    d = program.d
    with ExitStack() as stack:
        for hold in GIVES_UP.values():
            stack.enter_context(hold(d))
        program.lose_majority()
        if knows_it:
            program.lose_leader()
        stopped = program.threads.submit(stack.pop_all().close)
    program.lose_leader()
    stopped.result(120)
    program.regain_majority()
    d["k"] = 1
    assert "me" not in d and not d.locks()


def test_an_asyncio_program_gives_up_too(program):
    """These are the things whose asynchronous versions wait for the cluster when they end."""
    a = program.d.aio

    async def main():
        async with AsyncExitStack() as stack:
            for held in a.lock("lock"), a.semaphore("semaphore", 2), a.lease(), a.register("me", 1):
                await stack.enter_async_context(held)
            await stack.enter_async_context(a.run_as_leader("leader", lambda held: asyncio.Future()))
            await stack.enter_async_context(a.queue("scheduled/").schedule("daily", 1, every=86_400))
            await stack.enter_async_context(a.queue("idle/").worker(asyncio.sleep))
            await asyncio.to_thread(wait_until_idle, program.d, "idle/")
            program.lose_majority()
            wait_for_leader([program.node], 0.5)
        return a.sync.status().leader

    assert asyncio.run(asyncio.wait_for(main(), 120)) is None


@pytest.mark.parametrize("program", ["own"], indirect=True)
def test_a_request_to_an_empty_queue_is_no_job(program):
    """So a program that polls a queue stops quickly, too. Only a full copy knows that the queue is empty."""
    with ExitStack() as stack:
        stack.enter_context(request_for_a_job(program.d, "empty/"))
        program.lose_majority()
        stopped = program.threads.submit(stack.pop_all().close)
    wait_until(lambda: not copy_of(program.d).locks.asked, "it releases the lock")
    program.lose_leader()
    stopped.result(120)


@pytest.mark.parametrize("program", ["connected"], indirect=True)
def test_a_program_whose_node_has_gone_gives_up(program):
    """No node tells it that there is no leader."""
    with program.d.lease():
        program.node.close()
    assert program.d.status().leader is None


def test_the_waits_do_not_add_up(program):
    """They count from the loss of the leader. After an election's time, a stop doesn't wait at all."""
    lease = program.d.lease()
    program.lose_majority()
    program.lose_leader()
    copy_of(program.d).wait = lambda *arguments: pytest.fail("it waits")
    lease.revoke()
    del copy_of(program.d).wait


def test_a_stop_waits_for_an_election(program):
    """So the next holder gets the lock at once, and not after its ttl."""
    d = program.d
    lock = d.lock("lock")
    lock.acquire()
    program.lose_majority()
    program.lose_leader()
    copy_of(d)._election_time = LONG
    released = program.threads.submit(lock.release)
    assert not wait([released], 3 * LEADER_POLL).done
    program.regain_majority()
    released.result(120)
    assert not d.locks()


@contextmanager
def key_with_a_lease(d):
    with d.lease() as lease:
        d.set("me", 1, lease=lease)
        yield


@pytest.mark.parametrize(
    "hold", [key_with_a_lease, GIVES_UP["registration"], GIVES_UP["lock"]], ids=["lease", "registration", "lock"]
)
def test_a_linearizable_read_waits_for_a_stop_that_has_given_up(program, hold):
    """The ending is held back in its queue until the read has either queued up behind it, or overtaken it."""
    d = program.d
    proposals = copy_of(d).proposals
    with hold(d):
        program.lose_majority()
        program.lose_leader()
        proposals._take_queued = lambda: ([], 0)
    program.regain_majority()
    found = program.threads.submit(lambda: (d.get("me", linearizable=True), d.lock("lock").locked()))

    def has_queued_up():
        return any(write.operation is NOTHING.operation for write in list(proposals._queue))

    wait_until(lambda: found.done() or has_queued_up(), "the read is under way")
    del proposals._take_queued
    proposals.flush()
    assert found.result(120) == (None, False)


@pytest.mark.parametrize("name", WAITS)
def test_a_stop_waits_if_that_saves_a_job_or_a_long_lock_out(program, name, monkeypatch):
    """The stop goes on waiting when the outage begins, and ends when the majority is back."""
    d = program.d
    hold, jobs_left = WAITS[name]
    d.queue("jobs/").put(1)
    monkeypatch.setattr(waiting, "wait_while", Mock(wraps=waiting.wait_while))
    with ExitStack() as stack:
        stack.enter_context(hold(d))
        program.lose_majority()
        stopped = program.threads.submit(stack.pop_all().close)
    if name in BEGIN_WITH_A_LEADER:
        wait_until(lambda: waiting.wait_while.called, "the stop waits")
    program.lose_leader()
    assert not wait([stopped], 3 * LEADER_POLL).done
    program.regain_majority()
    stopped.result(120)
    assert [(job.attempts, job.error is not None) for job in d.queue("jobs/").scan()] == jobs_left
    assert "me" not in d and not d.locks()
    assert not copy_of(d).locks.has_jobs
