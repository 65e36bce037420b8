"""However a leader's work ends, the candidate says so, and neither spins nor hangs."""

from __future__ import annotations

import asyncio
import sys
import threading

import pytest

from tests.support.aio import in_a_loop, until
from tests.support.clusters import wait_until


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
