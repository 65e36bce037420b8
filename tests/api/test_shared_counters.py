"""Counters that many writers share stay exact through a failover."""

from functools import partial
from itertools import count
from threading import Event

import pytest

from replidict.testing import Cluster, simulate
from tests.support.clusters import wait_until
from tests.support.concurrency import in_threads

pytestmark = pytest.mark.slow


def test_eight_writers_count_exactly_through_a_kill_of_the_leader():
    """Each confirmed call counts once. With `returning=False`, no transaction needs a second attempt."""
    confirmed = []
    done = Event()

    def order(t, key):
        t.add(key, "tea")
        t.increment("sold", returning=False)

    def write(d, writer):
        for number in count():
            if done.is_set():
                return
            d.transact(order, f"orders/{writer}/{number}", attempts=1, timeout=60)
            d.transform("transformed", lambda n: n + 1, default=0, timeout=60)
            confirmed.append(writer)

    def kill_the_leader():
        try:
            wait_until(lambda: len(confirmed) >= 20, "the writers have begun")
            cluster.kill(leader)
            before = len(confirmed)
            wait_until(lambda: len(set(confirmed[before + 8 :])) == 8, "each writer has gone on")
        finally:
            done.set()

    with Cluster(3) as cluster:
        leader = cluster.leader()
        survivors = [d for node, d in enumerate(cluster) if node != leader]
        in_threads(kill_the_leader, *(partial(write, survivors[writer % 2], writer) for writer in range(8)))
        d = survivors[0]
        d.barrier()
        assert d["sold"] == d["transformed"] == len(d.sub("orders/")) == len(confirmed)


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
