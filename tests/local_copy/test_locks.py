"""A process believes that it holds a lock only while it does, and leaves no request behind (guarantee: Safe expiry and
locks)."""

import sys
from contextlib import nullcontext
from functools import partial
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from replidict.api.locks import Held, acquire, prepare_fence, release
from replidict.errors import (
    AccessDenied,
    EncodingError,
    LeaseLost,
    LockLost,
    NotCommitted,
    OutcomeUnknown,
    StorageError,
    TooManyRequests,
    outcome_unknown,
)
from replidict.fsm import commands as cmd
from replidict.fsm.values.codec import encode
from replidict.local_copy import locks
from replidict.local_copy.jobs import DONE, DROPPED, FINISHED, JobSpec
from replidict.local_copy.leases import do_nothing
from replidict.local_copy.locks import HELD, OVER, REFUSED, WAITING, holders_in
from replidict.local_copy.waiting import ThreadWaiter
from tests.support.lease_holder import LOCK, TRUSTED, TTL, LeaseHolder, isolated_holder
from tests.support.line_interrupts import interrupt_at_line
from tests.support.storage import put

OTHER_LOCK = LOCK._replace(name="y")
JOB = JobSpec("q/", TTL)
PUT_JOB = cmd.PutJob("q/", encode(1), 0, 0)

from_log_or_snapshot = pytest.mark.parametrize("learn", [LeaseHolder.elsewhere, LeaseHolder.install_snapshot])


@pytest.fixture
def process(monkeypatch):
    return isolated_holder(monkeypatch)


def hold_elsewhere(process):
    """Have another process acquire `LOCK`, and return the operation with which it releases it."""
    process.elsewhere(cmd.OpenLease(1, 10**9))
    process.elsewhere(cmd.Acquire("x", 1, 1, False, 0, True, "", ""))
    return cmd.ReleaseLock("x", 1)


def hold(process, spec=LOCK):
    return Held(process, process.answered(spec), None)


def write_with_fence(process, held):
    name, token = prepare_fence(held, SimpleNamespace(copy=process))
    process.write(cmd.Fenced(name, token, put("k", 1)))


def only_job(process):
    (job,) = process.machine.coordination.queues.jobs.values()
    return job


# -- acquiring --------------------------------------------------------------------------------------------------------


@from_log_or_snapshot
def test_waiters_are_woken_when_it_is_their_turn(process, learn):
    """Requests keep their places for longer than their ttl. Both readers then get the lock, but the writer doesn't."""
    releasing = hold_elsewhere(process)
    process.answered(wait=False)
    requests = [process.answered(LOCK._replace(shared=shared)) for shared in (True, True, False)]
    process.run_for(TTL + 1)
    learn(process, releasing)
    assert process.wakeups == [REFUSED, WAITING, WAITING, WAITING, HELD, HELD]
    assert [(each.state, each.token) for each in requests] == [(HELD, 2), (HELD, 3), (WAITING, 0)]
    with pytest.raises(LockLost):
        process.locks.check(requests[2])


@pytest.mark.parametrize("is_granted", [False, True])
def test_an_answer_may_be_older_than_a_snapshot(process, is_granted):
    """If the lock was granted or broken after the request was applied, the caller learns the later state."""
    later = hold_elsewhere(process) if is_granted else cmd.BreakLock("x", 1)
    process.ask()
    process.step()
    process.install_snapshot(later)
    assert not process.wakeups
    process.settle()
    assert set(process.wakeups) == {HELD if is_granted else OVER}


@pytest.mark.parametrize("lost", ["lease", "place"])
def test_a_waiter_that_drops_out_of_the_queue_asks_again(process, lost):
    """`acquire` returns only once its new request holds the lock."""
    releasing = hold_elsewhere(process)
    steps = acquire(ThreadWaiter(process), None, LOCK, None)
    next(steps)
    process.settle()
    (first,) = process.locks.requests_for("x")
    process.elsewhere(cmd.EndLeases([first.lease.id]) if lost == "lease" else first.ending())
    steps.send(True)
    process.settle()
    process.elsewhere(releasing)
    with pytest.raises(StopIteration) as returned:
        steps.send(True)
    write_with_fence(process, returned.value.value)


@pytest.mark.parametrize(
    ("error", "is_retried"),
    [(OutcomeUnknown(), True), (NotCommitted(), False), (outcome_unknown(StorageError(), "the disk failed"), False)],
)
def test_a_failed_request_holds_nothing(process, error, is_retried):
    """A request that may have been granted is withdrawn, so that it can be repeated. Other errors reach the caller."""
    other = process.answered(OTHER_LOCK)
    process.fail_next(error, is_applied=is_retried)
    request = process.answered()
    assert request.error is None if is_retried else type(request.error) is type(error)
    assert (process.wakeups, process.holders) == ([HELD, OVER], [other.number])


def test_a_request_that_is_refused_for_its_lease_ends_that_lease(process):
    """The other locks of the lease are lost, even if the copy doesn't show that yet, and a retry gets a new lease."""
    other = process.answered(OTHER_LOCK)
    process.fail_next(LeaseLost())
    request = process.answered()
    assert (other.state, request.state, request.error) == (OVER, OVER, None)
    assert process.answered().lease is not other.lease


def test_a_cluster_that_can_not_grant_leases_fails_the_request(process, monkeypatch):
    """The caller gets the reason, and doesn't ask again for ever."""
    for kind in (cmd.OpenLease, cmd.Acquire):
        monkeypatch.setattr(kind, "level", 9)
    monkeypatch.setattr(process.proposals, "_level", SimpleNamespace(current=8, refusal=lambda level: "too old"))
    assert str(process.answered().error) == "too old"


def test_a_refused_lease_fails_all_of_its_requests(process, monkeypatch):
    """Each caller gets the reason for the refusal, and a later request asks for a new lease."""
    with monkeypatch.context() as patch:
        patch.setattr(process.machine.coordination.leases, "grant", Mock(side_effect=AccessDenied("too many leases")))
        requests = [process.ask(), process.ask(JOB)]
        process.settle()
    assert all(isinstance(each.error, AccessDenied) and each.lease.lost.is_set() for each in requests)
    assert process.answered().state is HELD


def test_a_waiting_worker_gets_its_job_only_after_starting_it(process):
    """With a limit on attempts, the job is only reserved until the worker's process has shown that it is alive."""
    request = process.answered(JOB._replace(max_attempts=3))
    process.elsewhere(PUT_JOB)
    assert request.state is WAITING
    process.settle()
    assert request.state is HELD and only_job(process).attempts == 1


@pytest.mark.parametrize("has_token", [False, True])
def test_only_a_token_limits_the_number_of_requests(process, monkeypatch, has_token):
    """A process with a token makes no more requests than it could name when it reconnects."""
    monkeypatch.setattr(locks, "REQUESTS_MAX", 2)
    process.proposals.has_token = has_token
    process.ask()
    process.ask()
    with pytest.raises(TooManyRequests) if has_token else nullcontext():
        process.ask()


def test_holders_and_requests_are_listed_by_name(process):
    """All holders are sorted by the name of their lock, and one name selects only its own."""
    later = process.answered(OTHER_LOCK)
    earlier = process.answered()
    assert process.holders == [earlier.number, later.number]
    assert [name for name, *_ in holders_in(process.machine, "y")] == ["y"]
    assert process.locks.requests_for("y") == [later]


LOOPS = {
    "holders": lambda process: holders_in(process.machine, "x"),
    "open": lambda process: process.locks.open,
    "requests_for": lambda process: process.locks.requests_for("x"),
    "recheck_line": lambda process: process.locks.recheck_line(),
    "step": lambda process: process.leases.step(),
    "drop_user": lambda process: process.leases.drop_user(None, 1),
    "elapse": lambda process: process.leases.elapse(0),
    "end_all": lambda process: process.leases.end_all(0),
}


@pytest.mark.parametrize("loop", LOOPS)
def test_another_thread_may_end_a_lease_at_any_line(loop):
    """No loop over the leases, the requests or the holders fails if one of them goes meanwhile."""
    for point in range(30):
        process = LeaseHolder()
        ending, _ = (process.answered(LOCK._replace(shared=True, ttl=ttl)) for ttl in (TTL, 2 * TTL))
        process.now = 11
        process.leases.changed = True
        end = partial(process.elsewhere, cmd.EndLeases([ending.lease.id]))
        if not interrupt_at_line(point, partial(LOOPS[loop], process), end):
            break
        assert ending.state is OVER


# -- keeping ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("work", [JOB, OTHER_LOCK], ids=["jobs", "locks"])
def test_a_busy_worker_keeps_its_lock(process, work):
    """A lock outlasts its ttl while other requests use its lease all the time, whether or not they renew it."""
    held = hold(process)
    for _ in range(TTL):
        process.elsewhere(PUT_JOB)
        request = process.answered(work)
        process.run_for(2)
        process.locks.check(request)
        process.locks.release(request, do_nothing)
    write_with_fence(process, held)


def test_a_slow_grant_does_not_prolong_a_lock(process):
    """The ttl counts from when the request was sent. Each lock has the ttl that it asks for."""
    process.answered(OTHER_LOCK._replace(ttl=10 * TTL))
    request = process.ask()
    process.step()
    process.now = 5
    process.commit()
    assert process.leases.remaining(request.lease) == TRUSTED - 5


@pytest.mark.parametrize("idle", [1, 12, TRUSTED - 1, TTL + 1])
def test_a_job_is_kept_however_long_its_worker_was_idle(process, idle):
    """An idle lease is renewed again once it is reused, and it is not reused if a short delay would lose it."""
    process.elsewhere(PUT_JOB)
    process.locks.withdraw(process.answered())
    process.run_for(idle)
    request = process.ask(JOB)
    process.now += 2
    process.run_for(TTL)
    process.locks.check(request)


# -- losing -----------------------------------------------------------------------------------------------------------


@from_log_or_snapshot
def test_only_the_broken_permit_is_lost(process, learn, caplog):
    """Each of its callbacks is called once, even if an earlier one fails or exits, or if it is added later."""
    first, broken, last = (hold(process, LOCK._replace(permits=3)) for _ in range(3))
    called = []
    for callback in (lambda: 1 / 0, sys.exit, lambda: called.append("early")):
        broken.on_lost(callback)
    assert not called
    learn(process, cmd.BreakLock("x", broken.token))
    assert broken.lost.is_set() and called == ["early"]
    broken.on_lost(lambda: called.append("late"))
    assert called == ["early", "late"]
    assert "the lock 'x' is lost: it was taken away" in caplog.text
    with pytest.raises(LockLost, match="break_lock"):
        broken.check()
    for held in (first, last):
        held.check()


@pytest.mark.parametrize("use", ["check", "fence", "release"])
def test_all_locks_of_a_lease_are_lost_before_their_ttl_is_over(process, use):
    """A holder that wakes from a pause learns of the loss at its next call, before the node's thread has run. Waiters
    are woken, too."""
    held = hold(process)
    other = hold(process, OTHER_LOCK)
    process.answered()
    process.now = TRUSTED
    calls = {
        "check": held.check,
        "fence": lambda: write_with_fence(process, held),
        "release": lambda: next(release(ThreadWaiter(process), held, 1)),
    }
    with pytest.raises(LockLost):
        calls[use]()
    assert held.lost.is_set() and other.lost.is_set()
    assert process.wakeups.count(OVER) == 3


def test_each_lock_of_a_lost_lease_gets_the_true_reason(process, caplog):
    """No lock counts as broken, even if the lease's end is applied before all of its locks were told, or as stopped."""
    requests = [process.answered(spec) for spec in (LOCK, OTHER_LOCK)]
    for request in requests:
        process.locks.call_when_lost(request, partial(process.elsewhere, cmd.EndLeases([request.lease.id])))
    process.now = TRUSTED
    process.step()
    for request in requests:
        process.locks.end_work(request)
        assert f"{request.name!r} is lost: no renewal" in caplog.text and "no renewal" in request.why


def test_a_release_reports_a_loss_that_only_the_cluster_knew(process):
    """If the lock is broken while its release is on the way, `release` raises."""
    held = hold(process)
    steps = release(ThreadWaiter(process), held, 1)
    next(steps)
    process.elsewhere(cmd.BreakLock("x", held.token))
    process.settle()
    with pytest.raises(LockLost):
        steps.send(True)


def test_no_new_user_of_a_lease_misses_its_loss(process):
    """At whichever line the lease is lost, the new user either is told once, or gets another lease."""

    def join():
        joined.append(process.leases.for_lock(TTL, 2, told.append))

    for point in count():
        joined = []
        told = []
        lease = process.leases.for_lock(TTL, 1, do_nothing)
        if not interrupt_at_line(point, join, partial(process.leases.revoke, lease, "lost")):
            break
        assert told == (["lost"] if joined == [lease] else [])
        process.leases.stop("the next round begins")
    assert point > 5


def test_a_holder_hears_of_its_loss_while_another_lock_is_requested(process):
    """The new request is told first, perhaps before it knows which lease it has joined."""
    for point in count():
        held = process.answered(LOCK._replace(name=str(point)))
        if not interrupt_at_line(point, process.ask, partial(process.leases.expire, held.lease, "lost")):
            break
        assert held.lost.is_set()
    assert point > 10


def test_a_forked_child_holds_nothing_and_releases_nothing(process):
    """The parent's callbacks don't run in the child, and the parent keeps its lock."""
    request = process.answered()
    callback = Mock()
    process.locks.call_when_lost(request, callback)
    process.leases.abandon("forked")
    process.locks.abandon("forked")
    assert request.lost.is_set() and request.lease.lost.is_set()
    process.locks.withdraw(request)
    process.locks.abandon_work(request)
    assert process.locks.release(request, do_nothing) is None
    assert not process.locks.take_back(request, request.ending(), "stopped")
    process.leases.revoke(request.lease, "revoked")
    process.settle()
    assert process.holders == [request.number] and not callback.called


@pytest.mark.parametrize("is_answered", [False, True])
def test_a_job_that_the_program_never_saw_costs_no_attempt(process, is_answered):
    """If the lease runs out before the program gets a job, the job is given back untried."""
    process.elsewhere(PUT_JOB)
    request = process.ask(JOB)
    process.step()
    if is_answered:
        process.commit()
    process.now = TRUSTED
    if is_answered:
        process.step()
    process.commit()
    assert request.state is OVER
    process.settle()
    assert only_job(process).attempts == 0


# -- ending -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_free", [False, True])
@pytest.mark.parametrize("progress", [do_nothing, LeaseHolder.step, LeaseHolder.settle])
def test_a_withdrawn_request_leaves_no_trace(process, progress, is_free):
    """It may be unsent, unanswered, waiting or granted. Another request with the same lease is not affected, and the
    lease expires after its last request."""
    releasing = hold_elsewhere(process)
    if is_free:
        process.elsewhere(releasing)
    request = process.ask()
    other = process.ask(OTHER_LOCK)
    assert other.lease is request.lease
    progress(process)
    process.locks.withdraw(request)
    process.settle()
    assert OVER not in process.wakeups
    process.elsewhere(releasing)
    assert process.holders == [other.number]
    assert process.locks.open == [(other.number, "y")]
    process.locks.withdraw(other)
    process.run_for(TTL + 1)
    assert other.lease.id not in process.open_leases


def test_requests_that_time_out_unsent_do_not_pile_up(process):
    """Neither the request nor its lease stays queued while there is no leader."""
    process.locks.withdraw(process.ask())
    assert not process.proposals.busy


def test_an_interrupted_request_can_be_withdrawn(process):
    """At whichever line Ctrl-C comes, the lock stays free, and nothing keeps the lease alive."""
    other = process.answered(OTHER_LOCK)
    for point in count():
        request = process.locks.request(LOCK, do_nothing)
        is_interrupted = interrupt_at_line(point, partial(process.locks.ask, request, LOCK, True))
        process.settle()
        process.locks.withdraw(request)
        process.settle()
        assert process.holders == [other.number]
        if not is_interrupted:
            break
    process.locks.withdraw(other)
    process.run_for(TTL + 1)
    assert not process.open_leases


@pytest.mark.parametrize("error", [None, OutcomeUnknown(), EncodingError()])
def test_a_release_is_repeated_until_it_is_applied(process, error):
    """The holder stops trusting the lock at once, and is answered when the lock is free."""
    request = process.answered()
    if error:
        process.fail_next(error)
    seen = []
    write = process.locks.release(request, lambda: seen.append(process.holders))
    with pytest.raises(LockLost, match="was released"):
        process.locks.check(request)
    process.settle()
    assert seen == [[]] and request.releases == [write] and not process.locks.asked


@pytest.mark.parametrize("is_withdrawn", [False, True])
def test_a_release_is_no_loss(process, is_withdrawn):
    """That also holds if the node's thread applies the release before the caller's thread has gone on."""
    end = process.locks.withdraw if is_withdrawn else partial(process.locks.release, done=do_nothing)
    for point in count():
        request = process.answered()
        if not interrupt_at_line(point, partial(end, request), process.settle):
            break
        assert not request.lost.is_set()
    assert point > 10


@pytest.mark.parametrize("is_taken_back", [False, True])
def test_a_lock_is_either_released_or_lost(process, is_taken_back):
    """If a release comes at any line of a loss, the callback runs only if the release was too late."""

    def lose():
        if is_taken_back:
            process.locks.take_back(request, request.ending(), "lost")
        else:
            process.leases.stop("lost")

    for point in count():
        request = process.answered(LOCK._replace(name=str(point)))
        called = []
        process.locks.call_when_lost(request, partial(called.append, True))
        if not interrupt_at_line(point, lose, partial(process.locks.release, request, do_nothing)):
            break
        assert bool(called) == request.lost.is_set() == (not request.releases)
    assert point > 10


def test_a_finished_job_is_no_loss(process):
    """A request ends quietly if the program's own write has finished its job."""
    process.elsewhere(PUT_JOB)
    request = process.answered(JOB)
    request.note_sent(FINISHED)
    process.write(request.ending(DONE))
    assert request.state is OVER and not request.lost.is_set()


def test_what_is_taken_back_is_released_and_reported_as_lost(process):
    """The callbacks run, and `check` gives the reason."""
    request = process.answered()
    callback = Mock()
    process.locks.call_when_lost(request, callback)
    assert process.locks.take_back(request, request.ending(), "out of time")
    process.settle()
    assert callback.call_count == 1 and not process.holders
    with pytest.raises(LockLost, match="out of time"):
        process.locks.check(request)


def test_a_stopped_leader_keeps_its_lock_until_its_work_is_abandoned(process):
    """Nobody else can lead while the work is winding down."""
    request = process.answered()
    process.locks.end_work(request)
    process.run_for(TTL + 1)
    assert request.lost.is_set() and process.holders == [request.number]
    callback = Mock()
    request.on_lost.append(callback)
    process.locks.abandon_work(request)
    process.settle()
    assert callback.call_count == 1 and not process.holders


def test_what_the_program_drops_is_released(process):
    """One step releases all locks and jobs whose objects are gone, and skips those that have ended meanwhile."""
    process.elsewhere(PUT_JOB)
    kept = hold(process, OTHER_LOCK)
    ended, lock, job = (process.answered(spec) for spec in (LOCK._replace(name="z"), LOCK, JOB))
    job.begin()
    for request in (ended, lock, job):
        Held(process, request, None)
    process.locks.withdraw(ended)
    process.step()
    process.commit()
    kept.check()
    assert len(process.holders) == 1 and only_job(process).error == DROPPED


def test_the_deadlines_of_transactions_are_checked_regularly(process):
    """Otherwise a body that hangs would keep its locks."""
    check = Mock()
    process.locks.checks[check] = None
    process.run_for(3)
    assert check.call_count >= 3


def test_a_new_lease_shares_the_batch_of_its_first_lock(process):
    """The node is woken only once both are queued. Otherwise the first lock after a pause may cost a second commit."""
    process.proposals._wake = process.proposals.step  # as if the node's thread ran as soon as it is woken
    request = process.ask()
    assert len(process.sent) == 1
    process.commit()
    assert request.state is HELD
