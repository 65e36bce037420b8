"""Counters that many writers share stay exact through a failover."""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import count, takewhile
from threading import Event

import pytest

from replidict import ClosedError, OutcomeUnknown, OutOfRange, TransactionConflict
from replidict.testing import Cluster, simulate
from tests.support.clusters import wait_until
from tests.support.concurrency import in_threads

pytestmark = pytest.mark.slow


def test_eight_writers_on_three_nodes_count_exactly_through_a_kill_of_the_leader():
    """Each confirmed call counts once, and one that the kill interrupts at most once. With `returning=False`, no
    transaction needs a second attempt."""
    confirmed = []
    interrupted = []
    done = Event()

    def order(t, key):
        t.add(key, "tea")
        t.increment("sold", returning=False)

    def write(d, writer):
        try:
            for number in takewhile(lambda _: not done.is_set(), count()):
                d.transact(order, f"orders/{writer}/{number}", attempts=1, timeout=60)
                d.transform(
                    "counts", lambda counts: counts | {writer: counts.get(writer, 0) + 1}, default={}, timeout=60
                )
                confirmed.append(writer)
        except ClosedError, OutcomeUnknown:
            interrupted.append(writer)

    def kill_the_leader():
        try:
            wait_until(lambda: len(confirmed) >= 20 and len(set(confirmed)) == 8, "each writer has begun")
            cluster.kill(leader)
            before = len(confirmed)
            wait_until(lambda: set(confirmed[before + 8 :]) >= survivors, "the writers of the other nodes have gone on")
        finally:
            done.set()

    with Cluster(3) as cluster:
        leader = cluster.leader()
        survivors = {writer for writer in range(8) if writer % 3 != leader}
        in_threads(kill_the_leader, *(partial(write, cluster[writer % 3], writer) for writer in range(8)))
        d = cluster[cluster.leader()]
        d.barrier()
        assert d["sold"] == len(d.sub("orders/")) and survivors.isdisjoint(interrupted)
        for writer in range(8):
            least = confirmed.count(writer)
            assert least <= d["counts"][writer] <= len(d.sub(f"orders/{writer}/")) <= least + (writer in interrupted)


def test_counters_are_exact_in_a_simulation():
    """Through all faults, the counters agree with the orders that were stored in the same transactions."""

    def order(t, key):
        if t.add(key, "tea", ttl=3600):
            t.increment("sold", returning=False)
            t.transform("transformed", lambda n: n + 1, default=0)
            with t.edit("keys", default=[]) as keys:
                keys.append(key)
        assert t.ttl(key) and t.expire(key, None) and t.get_many([key]) and not t.delete("absent")

    async def program(d, node, random):
        for number in range(5):
            await d.transact(order, f"orders/{node}/{number}")
            await d.transform("highest", partial(max, number), default=0)

    def check(dicts):
        d = dicts[0]
        assert d["sold"] == d["transformed"] == len(d["keys"]) == len(d.sub("orders/")) and d["highest"] == 4

    simulate(program, seconds=20, check=check)


def test_a_stock_is_never_oversold_in_a_simulation():
    """Through all faults, the nodes together sell exactly what there was, also while their debits give way."""

    def order(t, key):
        if t.add(key, "tea"):
            t.sub("stock/", type=int).increment("tea", -1, default=7, minimum=0, returning=False)

    async def program(d, node, random):
        with suppress(OutOfRange):
            for number in count():
                await d.transact(order, f"orders/{node}/{number}")
                with suppress(TransactionConflict):
                    await d.transform("stock/tea", partial(asyncio.sleep, 0.2))
        with pytest.raises(OutOfRange):
            await d.increment("stock/tea", -1, minimum=0)

    def check(dicts):
        assert (dicts[0]["stock/tea"], len(dicts[0].sub("orders/"))) == (0, 7)

    simulate(program, seconds=20, check=check)
