"""What is lost because this process did not run names that as the cause. Other losses are logged, too."""

import ctypes
import re
import sys

import pytest

from replidict import LeaseLost, LockLost, LockTimeout, NotCommitted, OutcomeUnknown, ReadTimeout
from replidict.runtime import pauses
from replidict.runtime.gil import HAS_GIL
from replidict.testing import Cluster
from tests.support.clusters import standing_still, wait_until
from tests.support.internals import copy_of

needs_gil = pytest.mark.skipif(not HAS_GIL or sys.platform == "win32", reason="needs the GIL, and usleep")


def hold_the_gil(seconds):
    ctypes.PyDLL(None).usleep(int(seconds * 1e6))


def blames_pause(text, option, at_least):
    """Whether a message names a pause of at least this length and the cure, and does not mention the majority."""
    found = re.search(r"this process was paused, or one of its threads held the GIL, for ([\d.]+) s", str(text))
    return found and float(found[1]) >= at_least and option in str(text) and "majority" not in str(text)


def logged(caplog, words):
    """Wait for a warning with these words, and return it."""
    wait_until(lambda: words in caplog.text, f"{words!r} is logged")
    return next(each.getMessage() for each in caplog.records if words in each.getMessage())


@pytest.fixture(scope="module")
def no_blame_on_pauses():
    """Override the fixture of `conftest.py`, so that errors do blame pauses."""


@pytest.fixture(autouse=True)
def own_pauses(monkeypatch):
    """Keep the pauses of one test from being blamed in the next."""
    monkeypatch.setattr(pauses, "_pauses", pauses.deque())


@pytest.fixture
def times(monkeypatch):
    """Replace the clock and the state of `pauses`. The last item of the returned list is the time."""
    times = [100.0]
    monkeypatch.setattr(pauses, "clock", lambda: times[-1])
    monkeypatch.setattr(pauses, "_asleep_since", {})
    return times


def test_a_pause_counts_once_and_not_for_long(times, monkeypatch):
    """A pause of the process is measured before any observing thread has woken up, and counts once however many have
    seen it. `blame_pause` names it only if it is recent and took at least half of the time limit.
    """
    # Two threads go to sleep at time 100, and wake up at 106.
    for step in (pauses.sleeping, pauses.awake):
        for observer in (1, 2):
            monkeypatch.setattr(pauses, "get_ident", lambda observer=observer: observer)
            step()
            assert pauses.seconds_paused(1) == pytest.approx(times[-1] - 100, abs=0.1)
        times.append(106.0)
    # The pause of 5.9 seconds is more than half of a limit of 10 seconds, but not of 13.
    assert blames_pause(pauses.blame_pause(10, "ttl="), "ttl=", 5.9)
    assert pauses.blame_pause(13, "ttl=") is None
    times.append(115.0)  # now the pause is too long ago
    assert pauses.blame_pause(10, "ttl=") is None


def test_sleeping_as_planned_is_no_pause(times):
    """Neither a punctual wake-up nor the time that an observer spends awake is a pause."""
    pauses.sleeping()
    times.append(100.0 + pauses.SLEEP)
    pauses.awake()
    times.append(110.0)
    assert pauses.seconds_paused(60) == 0


@pytest.mark.slow
@needs_gil
def test_leases_locks_and_jobs_name_the_pause(any_dict, caplog):
    """If a native call holds the GIL for longer than the TTL, every error and log line about a lost lease, lock or job
    names the pause and recommends `ttl=`.
    """
    d = any_dict
    jobs = d.queue("jobs/", ttl=2)
    lock = d.lock("nightly", ttl=2)
    jobs.put("solve")
    candidate = d.run_as_leader("boss", lambda held: held.lost.wait(), ttl=2)
    wait_until(lambda: candidate.is_leader, "the candidate leads")
    lease = d.lease(ttl=2)
    job = jobs.get()
    _ = lock.acquire()
    held = lock.held
    hold_the_gil(2.2)
    for call in (
        lease.check,
        held.check,
        job.done,
        lambda: d.set("key", 1, lease=lease),
        lambda: d.set("key", 1, fence=held),
        lambda: d.submit("key", 1, fence=held).result(),
        lock.release,
    ):
        with pytest.raises(LeaseLost) as lost:
            call()
        assert blames_pause(lost.value, "ttl=", 2), lost.value
    for name in (f"lease {lease.id}", "lock 'nightly'", "lock 'boss'", "queue 'jobs/'"):
        assert blames_pause(logged(caplog, name), "ttl=", 2)
    candidate.stop()


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@needs_gil
@pytest.mark.parametrize("call", ["write", "read", "lease", "lock"])
def test_a_call_that_times_out_names_the_pause(call):
    """If this process does not run for most of a call's timeout, the error says so."""
    with Cluster(3, timeout=0.5) as cluster:
        d = cluster[0]
        cluster.pause(0)  # so that no answer can arrive at the last moment
        copy_of(d).wait = lambda *_: hold_the_gil(0.6) or False
        calls = {"write": lambda: d.set("key", 1), "read": d.barrier, "lease": d.lease, "lock": d.lock("a").__enter__}
        with pytest.raises((NotCommitted, OutcomeUnknown, ReadTimeout, LockTimeout)) as failed:
            calls[call]()
        assert blames_pause(failed.value, "timeout=", 0.5), failed.value


@pytest.mark.slow
@needs_gil
def test_a_leader_names_the_pause(replidict_cluster, caplog):
    """A leader that steps down after its process has not run for an election timeout doesn't blame the majority."""
    for _ in range(5):  # it may stay the leader if a reply happens to be in flight
        term = replidict_cluster[0].status().term
        hold_the_gil(1.2)
        replidict_cluster[0].barrier()
        if replidict_cluster[0].status().term > term:
            break
    assert blames_pause(logged(caplog, "no longer the leader"), "election_timeout", 1.1)


@pytest.mark.parametrize(("gil_wait", "is_named"), [(0.2, True), (0.005, False)])
def test_a_lost_lease_names_long_waits_for_the_gil(gil_wait, is_named):
    """The error for a lost lease mentions the GIL and `share=True` only if the node has had long waits for the GIL.
    Those can delay a renewal, although none of them counts as a pause.
    """
    with Cluster(1) as cluster:
        lease = cluster[0].lease(ttl=600)
        node = copy_of(cluster[0])
        node.leases._gil_wait = lambda: gil_wait
        node.call_and_wait(lambda: (node.leases.elapse(600), node.leases.end_overdue()))
        with pytest.raises(LeaseLost, match="no renewal was acknowledged in time") as lost:
            lease.check()
        assert ("GIL" in str(lost.value)) == ("share=True" in str(lost.value)) == is_named


@pytest.mark.parametrize("option", ["fence", "lease"])
def test_a_write_is_refused_once_its_process_counts_the_lease_as_lost(d, option):
    """A write with a lease or a fence raises `LeaseLost` as soon as its own process counts the lease as lost, even if
    the cluster has not revoked it yet.
    """
    guard = d.lease(600) if option == "lease" else d.lock("nightly", ttl=600).__enter__()
    with standing_still(d):
        copy_of(d).leases.elapse(550)  # a process gives up a lease before its TTL of 600 has passed
        write = d.submit("key", 1, **{option: guard})
    with pytest.raises(LeaseLost):
        write.result()
    assert "key" not in d


def test_a_lease_whose_check_has_failed_stays_lost(d):
    """Once `lease.check()` has raised `LeaseLost`, it keeps doing so, even if a late renewal is acknowledged."""
    lease = d.lease(600)
    leases = copy_of(d).leases
    with standing_still(d):
        leases.elapse(550)
        for _ in range(2):
            with pytest.raises(LeaseLost):
                lease.check()
            leases.on_renewed([lease.id], copy_of(d).engine.clock())


def test_a_job_that_is_lost_with_its_lease_names_that_cause(d):
    """If a job is lost with its lease, `done` raises `LeaseLost` with the lease's cause, even if the job has ended in
    the log before all users of the lease were notified.
    """
    d.queue("jobs/").put("solve")
    job = d.queue("jobs/", ttl=600).get()
    leases = copy_of(d).leases
    # Get the job's lease, with a callback that ends it in the log, and waits until the job is lost.
    lease = leases.for_lock(600, 1, lambda why: (leases.end([lease.id]), job.lost.wait(60)))
    leases.expire(lease, "no renewal was acknowledged in time")
    with pytest.raises(LeaseLost, match="no renewal"):
        job.done()


def test_every_loss_is_logged(caplog):
    """A lease that expires and a lock that is broken are logged. What the program ends itself is not."""
    with Cluster(1) as cluster:
        d = cluster[0]
        with d.lease(600), d.lock("released", ttl=600):
            pass
        lease = d.lease(600)
        lock = d.lock("broken", ttl=6000)
        kept = d.lock("kept", ttl=6000)
        assert lock.acquire() and kept.acquire()
        d.break_lock("broken", token=lock.held.token)
        cluster.clock.advance(601)
        assert "its keys" in logged(caplog, f"lease {lease.id}") and "break_lock" in logged(caplog, "'broken'")
        with pytest.raises(LockLost):
            lock.release()
    assert caplog.text.count(" is lost") == 2 and "paused" not in caplog.text


@pytest.mark.slow
def test_trying_a_lock_in_an_outage_is_logged(caplog):
    """`acquire` returns False both if the lock is held and if nobody answers, but only the latter is a warning."""
    with Cluster(3, timeout=30) as cluster:
        d = cluster[0]
        with d.lock("nightly"):
            assert not d.lock("nightly").acquire(blocking=False) and "nightly" not in caplog.text
        cluster.partition({0}, {1, 2})
        copy_of(d).wait = lambda *_: False  # the timeout is over at once
        assert not d.lock("nightly").acquire(blocking=False) and not d.semaphore("pool", 2).acquire(timeout=20)
        assert "no majority" in logged(caplog, "'nightly' was not acquired") and logged(caplog, "'pool' was not")
