"""Many callers of transactions, locks, semaphores, workers, schedules and leaders, in simulated time. Their bodies are
slow, hang, raise or are cancelled, and another task writes all the time."""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import pairwise
from math import inf

import pytest

from replidict import LockLost, LockTimeout, NotCommitted, OutcomeUnknown, ReadTimeout, ReplidictError
from replidict.api.leadership import SHORTEST_PAUSE
from replidict.testing import simulate
from tests.support.internals import copy_of
from tests.support.tiers import EFFORT

CALLING = 25.0
"""When the last call begins."""

HANG = 15.0
"""How long a body hangs. That is longer than any timeout."""

GRACE = 1.5
"""How long a lock may outlive its callers."""

ACCOUNTS = [f"accounts/{number}" for number in range(3)]
TRANSACT_LOCK = "replidict.transact"

DOCUMENTED = (NotCommitted, OutcomeUnknown, ReadTimeout, LockTimeout)
SEEDS = 3 * EFFORT


class BodyError(Exception):
    pass


def now():
    return asyncio.get_running_loop().time()


async def misbehave(rng, slow=0.3):
    """Be the body of a caller."""
    kind = rng.choices(["slow", "hangs", "raises", "awaits a cancelled task", "cancels itself"], [20, 1, 2, 2, 1])[0]
    if kind == "raises":
        raise BodyError
    if kind == "awaits a cancelled task":
        task = asyncio.create_task(asyncio.sleep(1))
        task.cancel()
        await task
    if kind == "cancels itself":
        asyncio.current_task().cancel()
    await asyncio.sleep(HANG if kind == "hangs" else rng.uniform(0, slow))


class Callers:
    """The program of each machine, and what the machines have done."""

    def __init__(self, has_faults):
        self.has_faults = has_faults
        self.documented = (*DOCUMENTED, LockLost) if has_faults else DOCUMENTED
        self.done = Counter()
        self.inside = Counter()
        self.ended = set()

    async def program(self, d, node, rng):
        try:
            await self.run(d, node, rng)
        except* (ReplidictError, TimeoutError) as errors:  # the simulator would start the program again
            raise AssertionError(f"unexpected: {errors.exceptions}") from errors

    async def run(self, d, node, rng):
        deadlines = {}
        tasks = asyncio.all_tasks()
        jobs = d.queue("jobs/", time_limit=2, max_attempts=3)
        async with (
            jobs.worker(lambda job: self.counted("job", misbehave(rng)), concurrency=2, grace=1) as worker,
            jobs.schedule("tick", lambda due: self.counted("value", misbehave(rng)), every=1) as schedule,
            asyncio.TaskGroup() as group,
        ):
            group.create_task(self.write(d))
            group.create_task(self.lead(d, rng))
            group.create_task(self.watch_the_turns(d, deadlines))
            for _ in range(6):
                group.create_task(self.repeat(lambda: self.transact(d, rng, deadlines), rng))
            for _ in range(2):
                group.create_task(self.repeat(lambda: self.hold(d.lock("lock"), 1, rng), rng))
                group.create_task(self.repeat(lambda: self.hold(d.semaphore("semaphore", 2), 2, rng), rng))
            await asyncio.sleep(CALLING - now())
            assert worker.error is None and schedule.next_run is not None, "a body has ended its worker or schedule"
        locks = copy_of(d).locks
        assert not locks.asked and not locks.lines, "a request was leaked"
        assert asyncio.all_tasks() <= tasks, "a task was leaked"
        self.ended.add(node)

    async def counted(self, what, body):
        await body
        self.done[what] += 1

    async def write(self, d):
        while now() < CALLING:
            with suppress(self.documented):
                await d.increment("visits")
            await asyncio.sleep(0.1)

    async def repeat(self, call, rng):
        """Make calls one after the other, and cancel some of them."""
        while now() < CALLING:
            task = asyncio.create_task(call())
            try:
                await asyncio.wait([task], timeout=rng.expovariate(1) if rng.random() < 0.15 else None)
            finally:
                task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                with suppress(BodyError, self.documented):
                    task.result()
            await asyncio.sleep(rng.uniform(0, 0.5))

    async def transact(self, d, rng, deadlines):
        async def transfer(t, source, target):
            t.increment(source, -1)
            await misbehave(rng)
            t.increment(target)

        async def audit(t):
            t["audited"] = len(t.scan("accounts/"))
            await misbehave(rng)

        async def add_up(t):
            t.get("visits")
            await misbehave(rng)
            assert sum(t.get(key, 0) for key in ACCOUNTS) == 0

        body, *arguments = rng.choices([(transfer, *rng.sample(ACCOUNTS, 2)), (audit,), (add_up,)], [6, 1, 1])[0]
        timeout = rng.choice([2, 4, 8])
        call = object()
        deadlines[call] = now() + timeout
        try:
            await self.counted(body.__name__, d.transact(body, *arguments, timeout=timeout))
        finally:
            del deadlines[call]

    async def watch_the_turns(self, d, deadlines):
        """This process requests locks for transactions only while it has a call that can still commit."""
        last_needed = now()
        while now() < CALLING or deadlines:
            if max(deadlines.values(), default=-inf) > now():
                last_needed = now()
            names = [name for _, name in copy_of(d).locks.open if name and name.startswith(TRANSACT_LOCK)]
            assert self.has_faults or not names or now() < last_needed + GRACE, f"{names} outlive their deadlines"
            await asyncio.sleep(0.1)

    async def hold(self, lock, permits, rng):
        async with lock:
            self.inside[lock.name] += 1
            try:
                assert self.has_faults or self.inside[lock.name] <= permits
                await self.counted(lock.name, misbehave(rng))
            finally:
                self.inside[lock.name] -= 1

    async def lead(self, d, rng):
        """Work that fails runs again, but only after a pause."""
        starts = []

        async def work(held):
            starts.append(now())
            while True:
                await self.counted("work", misbehave(rng))

        async with d.run_as_leader(f"leader {rng.random()}", work):
            await asyncio.sleep(CALLING - now())
        assert self.has_faults or all(later - earlier >= SHORTEST_PAUSE for earlier, later in pairwise(starts)), starts

    def check(self, dicts):
        assert len(self.ended) == len(dicts), "a program has not ended"
        assert not dicts[0].locks() and not dicts[0].queue("jobs/").counts().running
        assert sum(dicts[0].get(key, 0) for key in ACCOUNTS) == 0
        assert self.has_faults or {"transfer", "add_up", "lock", "semaphore", "job", "value", "work"} <= {*self.done}


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(SEEDS))
def test_callers_that_misbehave_harm_nobody(seed):
    """While the bodies of transactions, locks and workers hang, raise or are cancelled, no caller gets an undocumented
    error, no lock outlives its transactions' deadlines, and nothing is leaked. Every third seed adds network faults.
    """
    faults = ("partition", "slow network") if seed % 3 == 2 else ()
    callers = Callers(bool(faults))
    simulate(callers.program, seed=seed, seconds=CALLING + HANG, faults=faults, check=callers.check)
