"""How calls of `transact` take turns, in simulated time."""

from __future__ import annotations

import asyncio

import pytest

from replidict import TransactionConflict
from replidict.api.transact import LOSSES
from replidict.operations.turns import LOCK_TTL
from replidict.testing import simulate
from tests.support.concurrency import meanwhile

pytestmark = pytest.mark.simulated


async def take_a_turn(d, read, seconds, timeout):
    """Lose until it is this call's turn, and then stay in the body for some time."""
    runs = []

    async def body(t):
        runs.append(read(t))
        t["result"] = 1
        await (meanwhile(d.increment, "p/a") if len(runs) <= LOSSES else asyncio.sleep(seconds))

    await d.transact(body, timeout=timeout)


async def until_locked(d):
    while not d.locks():
        await asyncio.sleep(0.1)


@pytest.mark.parametrize("read", [lambda t: t.get("p/a"), lambda t: t.scan("p/")], ids=["key", "prefix"])
def test_the_locks_of_a_body_that_hangs_end_at_its_deadline(read):
    """They end for the same process and for others, although the body goes on."""
    waited = []

    async def workload(d, node, random):
        async def wait():
            await until_locked(d)
            await d.transact(lambda t: t.increment("p/a"), timeout=100)
            waited.append(asyncio.get_running_loop().time() - began)

        began = asyncio.get_running_loop().time()
        waiting = asyncio.create_task(wait())
        if node == 0:
            with pytest.raises(TransactionConflict):
                await take_a_turn(d, read, seconds=20, timeout=8)
        await waiting

    simulate(workload, seconds=25, faults=(), check=lambda dicts: not dicts[0].locks())
    assert len(waited) == 3 and all(8 <= seconds < 10 for seconds in waited), waited


def test_a_waiter_keeps_its_place_however_slow_those_before_it_are():
    """Each call runs once without the lock and once with it, in the order of their arrival."""
    runs = []

    async def workload(d, node, random):
        async def body(t, number):
            runs.append(number)
            t.increment("p/a")
            await asyncio.sleep(2 * LOCK_TTL if runs.count(number) > 1 else 0)

        async with asyncio.TaskGroup() as group:
            group.create_task(take_a_turn(d, lambda t: t.get("p/a"), seconds=3 * LOCK_TTL, timeout=100))
            await until_locked(d)
            for number in range(5):
                group.create_task(d.transact(body, number, timeout=100))

    simulate(workload, nodes=1, seconds=40, faults=())
    assert runs == [*range(5)] * 2
