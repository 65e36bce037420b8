"""While an attached process is loading its copy, coroutines wait for it without blocking the event loop."""

import asyncio
import pickle

import pytest

from replidict import ReplicatedDict, aio
from replidict.api.internals import let_attach
from tests.support.aio import in_a_loop, never_blocks_a_loop
from tests.support.clusters import QUICK, alone, free_addresses, standing_still
from tests.support.internals import copy_of


async def enter(manager):
    async with manager:
        pass


async def first_change(a):
    async with a.watch(prefix="k*", snapshot=True) as watch:
        assert (await watch.next()).kind == "snapshot"
        revision = await a.set("k*", 1)
        assert (await watch.next()).revision == revision


async def first_entry(a):
    stream = a.stream("s/")
    entries = stream.follow()
    number = await stream.append("new")
    assert await entries.next() == (number, "new")


CALLS = {
    "follow": first_entry,
    "transaction": lambda a: enter(a.transaction()),
    "transact": lambda a: a.transact(lambda t: t.get("k")),
    "get": lambda a: a.get("k"),
    "linearizable get": lambda a: a.get("k", linearizable=True),
    "get_many": lambda a: a.get_many(["k"]),
    "read": lambda a: a.read(len, a),
    "versioned": lambda a: a.versioned("k"),
    "barrier": lambda a: a.barrier(),
    "pop": lambda a: a.sub("s/").pop("k", None),
    "lock": lambda a: enter(a.lock("l")),
    "lease": lambda a: enter(a.lease()),
    "put": lambda a: a.queue("q/").put(1),
    "append": lambda a: a.stream("s/").append(1),
    "watch": first_change,
}


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("copy", [True, "k", False])
@pytest.mark.parametrize("call", CALLS)
@in_a_loop
async def test_the_first_call_does_not_block(tmp_path, monkeypatch, call, copy):
    """Any coroutine may be the first use of an attached dict. It waits for the local copy to load without blocking the
    event loop."""
    with (
        alone(tmp_path / "d", "attached", timeout=60),
        ReplicatedDict.attach(tmp_path / "d", timeout=60, copy=copy) as d,
    ):
        assert not copy_of(d).is_readable
        never_blocks_a_loop(d, monkeypatch)
        await CALLS[call](d.aio)


@pytest.mark.slow
@in_a_loop
async def test_following_a_stream_does_not_wait_for_a_leader(tmp_path, monkeypatch):
    """After a restart without a leader, a member's copy is not ready. Opening or closing a stream's reader doesn't
    block the event loop then, and the readers miss no entry once a leader is elected."""
    peers = free_addresses(2)

    def member(number):
        return ReplicatedDict(tmp_path / str(number), address=peers[number], peers=peers, options=QUICK, timeout=60)

    with member(0) as d, member(1):
        d.stream("s/").append("old")
    with member(0) as d:
        never_blocks_a_loop(d, monkeypatch)
        stream = d.aio.stream("s/")
        from_now, from_start, closed = stream.follow(), stream.follow(after=0), stream.follow()
        closed.close()
        assert [entry async for entry in closed] == []
        with member(1) as other:
            other.stream("s/").append("new")
            assert await from_now.next(60) == (2, "new")
            assert await from_start.next(60) == (1, "old")


@in_a_loop
async def test_opening_loads_the_copy(tmp_path):
    """`aio.attach` loads the local copy before it returns, so that plain reads, which are not coroutines, never
    block."""
    with alone(tmp_path / "d", "attached", timeout=60):
        async with aio.attach(tmp_path / "d", timeout=60) as a:
            assert copy_of(a).is_readable


def test_wait_ready_without_time_returns_false(tmp_path):
    """While the copy is not loaded yet, `wait_ready(0)` returns False instead of raising an error."""
    with ReplicatedDict(tmp_path / "d", timeout=60) as node:
        let_attach(node)
        for wait_ready in (lambda d: d.wait_ready(0), lambda d: asyncio.run(d.aio.wait_ready(0))):
            with ReplicatedDict.attach(tmp_path / "d", timeout=60) as d:
                with standing_still(node):  # so that the node can't send the copy
                    assert not copy_of(d).is_readable
                    assert wait_ready(d) is False
                assert d.wait_ready()


def test_pickling_says_how_to_share_a_dict(d):
    """The error for sending `d.aio` to another process names `share=True`."""
    with pytest.raises(TypeError, match="share=True"):
        pickle.dumps(d.aio)
