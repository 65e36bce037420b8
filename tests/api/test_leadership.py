"""However a leader's work ends, the candidate says so, and neither spins nor hangs."""

import asyncio
import sys
import threading
from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from replidict import AccessDenied
from tests.support.aio import in_a_loop, until
from tests.support.clusters import wait_until
from tests.support.internals import copy_of


@pytest.fixture
def d(replidict_dict, monkeypatch):
    """A dict whose candidates pause for an hour after a failure."""
    for pause in ("SHORTEST_PAUSE", "LONGEST_PAUSE"):
        monkeypatch.setattr(f"replidict.api.leadership.{pause}", 3600)
    return replidict_dict


async def await_a_cancelled_task(held):
    task = asyncio.create_task(asyncio.sleep(60))
    task.cancel()
    await task


async def cancel_the_own_task(held):
    asyncio.current_task().cancel()
    await asyncio.sleep(60)


def test_an_exit_ends_the_candidate_with_a_message(d, caplog):
    """If the function of `run_as_leader` calls `sys.exit`, the candidate stops, releases its lock, and logs that only
    its thread has ended."""
    candidate = d.run_as_leader("work", lambda held: sys.exit(3))
    wait_until(lambda: "stopped" in repr(candidate), "it has ended")
    assert "sys.exit(3). That ends only its thread" in caplog.text
    assert isinstance(candidate.error.__cause__, SystemExit) and not d.locks()


def test_an_exit_of_a_coroutine_ends_the_event_loop_with_a_message(d, caplog):
    """If the coroutine of `run_as_leader` calls `sys.exit`, the event loop ends, a message says so, and the lock is
    released."""

    async def work(held):
        sys.exit(3)

    async def main():
        async with d.aio.run_as_leader("work", work) as candidate:
            await candidate.wait()

    with pytest.raises(SystemExit, match="3"):
        asyncio.run(main())
    assert "sys.exit(3). That ends the whole event loop" in caplog.text
    wait_until(lambda: not d.locks(), "the lock is released")


def test_a_cancellation_in_a_thread_is_a_failure(d, caplog):
    """If the function of `run_as_leader` raises `CancelledError` in its thread, that counts as an ordinary failure: the
    lock is released, and the candidate keeps running."""
    candidate = d.run_as_leader("work", lambda held: asyncio.run(await_a_cancelled_task(held)))
    wait_until(lambda: "failed" in caplog.text and not d.locks(), "it has failed")
    assert isinstance(candidate.error.__cause__, asyncio.CancelledError) and "candidate" in repr(candidate)
    candidate.stop()


@pytest.mark.parametrize("work", [await_a_cancelled_task, cancel_the_own_task])
@in_a_loop
async def test_a_cancellation_that_the_candidate_has_not_caused_is_a_failure(d, work, caplog):
    """If something other than `stop` or a lost lock cancels the coroutine of `run_as_leader`, that is logged as a
    failure. The lock is released, and the candidate keeps running."""
    async with d.aio.run_as_leader("work", work) as candidate:
        await until(lambda: candidate.error is not None and not d.locks(), "it has failed")
        assert isinstance(candidate.error.__cause__, asyncio.CancelledError) and "candidate" in repr(candidate)
    assert caplog.text.count("although the lock is still held") == 1


@in_a_loop
async def test_work_that_stops_its_own_candidate_does_not_wait_for_itself(d):
    returned = []

    async def work(held):
        await candidate.stop()
        returned.append(held)

    candidate = d.aio.run_as_leader("work", work)
    await candidate.wait()
    assert returned and candidate.error is None and not d.locks()


def test_an_exit_in_a_callback_for_a_lost_lock_is_logged_and_the_others_still_run(d, caplog):
    second_callback_ran = threading.Event()
    lock = d.lock("work")
    lock.acquire()
    lock.held.on_lost(sys.exit)
    lock.held.on_lost(second_callback_ran.set)
    d.break_lock("work", token=lock.held.token)
    assert second_callback_ran.wait(60) and "called sys.exit(), which can't end the program" in caplog.text


@in_a_loop
async def test_a_candidate_whose_request_is_refused_stops_and_says_why(d, caplog, monkeypatch):
    """If the lock is refused, as after a token has lost its right, the candidate never runs its work, and has the
    reason in `error`."""
    calls = []
    refusal = AccessDenied("the token may not take the lock")
    monkeypatch.setattr(copy_of(d).locks, "ask", Mock(side_effect=refusal))

    async def work(held):
        calls.append(held)

    in_thread = d.run_as_leader("thread", calls.append)
    async with d.aio.run_as_leader("task", work) as in_task:
        await until(lambda: in_thread.error and in_task.error, "both have stopped")
    in_thread.stop()
    assert in_thread.error is in_task.error is refusal
    assert caplog.text.count("has stopped, because the lock can't be requested") == 2 and not calls


def test_the_work_may_stop_its_own_candidate(d):
    """`stop` doesn't wait for the work if the work itself has called it. The lock is released afterwards."""
    candidates = SimpleQueue()
    returned = threading.Event()

    def work(held):
        candidates.get().stop()
        returned.set()

    candidate = d.run_as_leader("work", work)
    candidates.put(candidate)
    wait_until(lambda: returned.is_set() and not d.locks(), "it has ended")
    assert candidate.error is None
