"""Ctrl-C ends a program that has no majority. Each test would hang if it waited for the dict's long timeout."""

import asyncio
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress

import pytest

from replidict import NotCommitted, OutcomeUnknown
from tests.support.clusters import QUICK, cluster, free_addresses, opener_for, set_timeout, standing_still
from tests.support.internals import copy_of

FOR_EVER = 36_000


@contextmanager
def dict_that_can_lose_its_majority(root, kind="own"):
    """Yield a dict, and a function that takes its majority away."""
    with cluster(root, 2, options=QUICK, timeout=60) as (node, other):
        d = node if kind == "own" else opener_for(node, root / "n0", kind, timeout=60)()
        d["k"] = 0
        set_timeout(d, FOR_EVER)
        with d:
            yield d, other.close


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "attached", "connected-none"])
def test_it_holds_locks_and_has_writes_pending(tmp_path, kind):
    """Ctrl-C ends a program that holds locks and leases and has lost its majority. The future of a pending write then
    reports that the write was not confirmed."""
    leads = threading.Event()
    with pytest.raises(KeyboardInterrupt), dict_that_can_lose_its_majority(tmp_path, kind) as (d, lose_majority):
        candidate = d.run_as_leader("leader", lambda held: leads.set() or held.lost.wait(), ttl=FOR_EVER)
        assert leads.wait(60)
        with d.lock("lock", ttl=FOR_EVER), d.lease(ttl=FOR_EVER), d.register("me", 1, ttl=FOR_EVER):
            lose_majority()
            pending = d.submit("k", 1)
            try:
                raise KeyboardInterrupt
            finally:
                candidate.stop()
    assert isinstance(pending.exception(), NotCommitted | OutcomeUnknown)


@pytest.mark.slow
def test_a_leaders_work_is_writing(tmp_path):
    """After Ctrl-C, stopping `run_as_leader` doesn't hang on a function whose write waits for a lost majority."""
    is_writing = threading.Event()
    with pytest.raises(KeyboardInterrupt), dict_that_can_lose_its_majority(tmp_path) as (d, lose_majority):

        def work(held):
            lose_majority()
            is_writing.set()
            d["k"] = 1

        candidate = d.run_as_leader("leader", work, ttl=FOR_EVER)
        assert is_writing.wait(60)
        try:
            raise KeyboardInterrupt
        finally:
            candidate.stop()


def test_a_short_election_does_not_cut_a_leaders_cleanup_short(d, monkeypatch):
    """After Ctrl-C, `stop` waits for the function of `run_as_leader` to return, even if the cluster briefly has no
    leader five seconds later. The time allowed for an election counts from the loss of the leader, not from Ctrl-C."""
    leads = threading.Event()
    may_return = threading.Event()
    copy = copy_of(d)
    leader_checks = [(5.0, True), (5.1, False), (5.2, True)]  # the time, and whether there is a leader
    now = 0.0

    def has_leader(copy):
        nonlocal now
        # `stop` runs in the main thread, and gets the scripted answers. After the last one, the function may return.
        if threading.current_thread() is not threading.main_thread():
            return True
        if not leader_checks:
            may_return.set()
            return True
        now, answer = leader_checks.pop(0)
        copy._leaderless_since = now
        return answer

    candidate = d.run_as_leader("leader", lambda held: leads.set() or may_return.wait(60))
    assert leads.wait(60)
    monkeypatch.setattr(copy, "clock", lambda: now)
    monkeypatch.setattr(type(copy), "has_leader", property(has_leader))
    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        candidate.stop()
    has_waited = may_return.is_set()
    may_return.set()
    assert has_waited


def test_a_read_only_node_has_lost_its_leader(d):
    """It takes no further step, but the wait after Ctrl-C must still end."""
    copy = copy_of(d)
    d["k"] = 1
    copy.call_and_wait(lambda: copy.become_read_only("its files were lost"))
    assert copy.lacks_leader_for(0)


@pytest.mark.slow
def test_a_coroutine(tmp_path):
    """Ctrl-C ends an asyncio program that holds a lock, runs as leader and has a pending write, although it has lost
    its majority. asyncio delivers Ctrl-C by cancelling the main task."""

    async def main(a, lose_majority):
        leads = asyncio.Event()

        async def lead(held):
            leads.set()
            await asyncio.Future()

        try:
            async with a.lock("lock", ttl=FOR_EVER), a.run_as_leader("leader", lead, ttl=FOR_EVER):
                await leads.wait()
                lose_majority()
                a.sync.submit("k", 1)
                signal.raise_signal(signal.SIGINT)
                await asyncio.Future()
        finally:
            await a.close()

    with dict_that_can_lose_its_majority(tmp_path) as (d, lose_majority), pytest.raises(KeyboardInterrupt):
        asyncio.run(main(d.aio, lose_majority))


@pytest.mark.slow
@pytest.mark.parametrize("is_writing", [False, True])
def test_a_worker(tmp_path, caplog, is_writing):
    """Without a majority, Ctrl-C ends `Queue.work` and a message is logged. The handler is either waiting for a write,
    or has finished a job that can't be removed from the queue."""
    with dict_that_can_lose_its_majority(tmp_path) as (d, lose_majority):
        jobs = d.queue("jobs/", ttl=FOR_EVER)
        jobs.put(1)

        def handle(job):
            lose_majority()
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            if is_writing:
                d["k"] = 1

        jobs.work(handle, grace=FOR_EVER)
    assert "has not confirmed" in caplog.text


@pytest.mark.slow
def test_the_dict_is_closed_at_exit(tmp_path):
    """A program that dies of `KeyboardInterrupt` with a pending write exits and reports the write, although Python is
    no longer handling the exception when the dict is closed at exit."""
    address, peer = free_addresses(2)
    program = f"""if True:
        from replidict import ReplicatedDict
        d = ReplicatedDict({str(tmp_path)!r}, address={address!r}, peers=[{peer!r}], timeout={FOR_EVER})
        d.submit("k", 1)
        raise KeyboardInterrupt
    """
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=300, check=False)
    assert "1 submitted write had failed" in ended.stderr


def test_with_a_leader_nothing_is_dropped(d):
    """If the cluster has a leader, Ctrl-C loses nothing: the lock is released and the pending write is applied."""
    with suppress(KeyboardInterrupt), d.lock("lock"):
        with standing_still(d):
            pending = d.submit("k", 1)
        raise KeyboardInterrupt
    assert d.locks() == () and pending.result()
