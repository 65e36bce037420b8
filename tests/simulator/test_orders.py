"""Orders and their jobs on simulated machines, of which one is killed each second."""

import asyncio
import gc
import random
from collections import Counter
from contextlib import suppress
from queue import Empty

import pytest

from replidict import Options, ReplidictError
from replidict.fsm.queues import WORKER_DIED
from replidict.testing.simulator.machine import World
from replidict.testing.simulator.simulate import _Run
from tests.support.orders import ERROR, MAX_ATTEMPTS, Aborted, check_orders, fulfil, place

ORDERING = 15.0
"""When the last order is placed."""

KILLING = 30.0
"""When the last random kill happens."""

SECONDS = 60.0
"""When all jobs must have ended."""


class Shop:
    """The program of each machine, and what the machines have done."""

    def __init__(self, world):
        self.world = world
        self.machines = list(world.machines.values())
        self.acknowledged = set()
        self.started = []
        self.bodies = Counter()
        self.rng = random.Random(world.seed)

    def kill(self, machine):
        if machine.node is not None:
            machine.crash()
            self.world.loop.after(0.5, machine.start)

    def kill_each_second(self):
        self.kill(self.rng.choice(self.machines))
        if self.world.loop.now < KILLING:
            self.world.loop.after(1.0, self.kill_each_second)

    async def __call__(self, d, node, rng):
        jobs = d.queue("jobs/", ttl=2, max_attempts=MAX_ATTEMPTS, time_limit=5)
        await asyncio.gather(*(self.order(d, jobs, rng) for _ in range(2)), self.work(d, jobs, node))

    async def order(self, d, jobs, rng):
        def body(t, name):
            self.bodies[name] += 1
            place(t, jobs, name)

        while self.world.loop.now < ORDERING:
            kind = rng.choices(["good", "aborted", "raising", "poison"], [20, 4, 3, 1])[0]
            with suppress(Aborted, ReplidictError):
                await d.transact(body, name := f"{kind} {rng.random()}")
                self.acknowledged.add(name)
            await asyncio.sleep(rng.random())

    async def work(self, d, jobs, node):
        while self.world.loop.now < SECONDS:
            with suppress(Empty, ZeroDivisionError, ReplidictError):
                async with jobs.get(timeout=2) as job:
                    self.started.append((job.value, job.attempts))
                    if job.value.startswith("poison"):
                        self.world.loop.after(0.0, lambda: self.kill(self.machines[node]))
                        await asyncio.Event().wait()
                    await d.transact(fulfil, job)

    def check(self, dicts):
        failed = dicts[0].queue("jobs/").scan()
        assert check_orders(dict(dicts[0]), failed, self.acknowledged, self.started) == []
        assert {WORKER_DIED, ERROR} <= {job.error for job in failed} and dicts[0].scan("done/")
        assert max(self.bodies.values()) > 1 and any(name.startswith("aborted") for name in self.bodies)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(2))
def test_each_order_is_done_once_or_fails_after_max_attempts(tmp_path, seed):
    """Each order is fulfilled once, or its job fails after `MAX_ATTEMPTS`, although machines are killed, transactions
    abort or conflict, and some jobs raise errors or kill their worker.
    """
    world = World(seed, [f"n{number}:7000" for number in range(3)], Options(), tmp_path, keep_trace=200)
    gc.disable()  # collecting a job gives it back, which would make the run depend on more than its seed
    try:
        shop = Shop(world)
        world.loop.after(2.0, shop.kill_each_second)
        _Run(world, shop, SECONDS, faults=()).through(shop.check)
    finally:
        world.destroy()
        gc.enable()
