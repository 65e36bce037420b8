"""`submit` waits for room if too many writes are unconfirmed, except where waiting could block their confirmation."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from replidict import NotCommitted
from replidict.local_copy import futures
from tests.support.clusters import (
    Dict,
    free_addresses,
    opener_for,
    set_timeout,
    standing_still,
    wait_until,
)
from tests.support.internals import copy_of, runner_of

LIMIT = 100_000


@pytest.fixture(autouse=True)
def small_backlog(monkeypatch):
    monkeypatch.setattr(futures, "BACKLOG_BYTES", LIMIT)
    monkeypatch.setattr(futures, "CHECK_BYTES", LIMIT // 16)


def submit_all(d, size=0, count=200):
    """Submit `count` writes of `size` bytes, and return their futures."""
    return [d.submit("key", bytes(size)) for _ in range(count)]


@pytest.mark.parametrize(("size", "queued"), [(0, 49), (30_000, 4)])
def test_submit_waits_for_room(d, size, queued):
    """`submit` blocks when the unconfirmed writes reach the limit, by their number or by their bytes. Once the node
    runs again, all writes are applied in the order of submission.
    """
    under_way = runner_of(d).futures._pending
    with ThreadPoolExecutor(1) as pool, standing_still(d):
        submitting = pool.submit(submit_all, d, size)
        wait_until(lambda: submitting.done() or any(each._answered._waiting for each in under_way.copy()), "it waits")
        assert d.status().queued_writes == queued
    assert [each.result() for each in submitting.result()] == [*range(1, 201)]
    assert d.status().queued_writes == 0


def test_the_wait_ends_with_the_timeout(d):
    """While the node is stalled, a blocked `submit` continues when earlier writes time out, so it never hangs."""
    set_timeout(d, 0.05)
    with standing_still(d):
        assert all(isinstance(each.exception(), NotCommitted) for each in submit_all(d))


def test_no_wait_in_an_event_loop_or_in_the_threads_of_the_dict(d):
    """`submit` does not block at the limit in the node's thread, in a future's callback or in an event loop. The node's
    thread would wait for itself, and the others would hold up unrelated work.
    """

    async def in_a_loop():
        submit_all(d)

    assert copy_of(d).call_and_wait(lambda: submit_all(d))[-1].result() == 200
    with standing_still(d):
        first = d.submit("first", 0)
        first.add_done_callback(lambda _: submit_all(d))
        runner_of(d).futures.answered.put(first)  # run the callback although the node is stalled
        wait_until(lambda: d.status().queued_writes == 200, "the callback has submitted all", 30)
        asyncio.run(in_a_loop())
        assert d.status().queued_writes == 400


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["attached", "connected-none"])
def test_a_node_shows_the_backlog_of_its_programs(tmp_path, kind, monkeypatch):
    """A node's `queued_writes` includes the writes that are queued in attached and connected processes."""
    with (
        Dict(tmp_path, address=free_addresses(1)[0]) as node,
        opener_for(node, tmp_path, kind, timeout=60)() as d,
    ):
        with monkeypatch.context() as patched:
            patched.setattr(copy_of(d).link, "route", lambda: None)  # the process can't send its writes
            submit_all(d, count=7)
            wait_until(lambda: node.status().queued_writes == d.status().queued_writes == 7, "it is reported")
        wait_until(lambda: node.status().queued_writes == 0, "it is gone")
