"""Programs for `replidict.testing.simulate`, correct ones and faulty ones.

`python -m tests.testing.simulated_programs --seeds 200` runs the correct ones, none of which may fail.
"""

import argparse
import asyncio
import random
import sys
import time
from collections.abc import Callable
from functools import partial
from queue import Empty
from typing import Any

from replidict import Entry, LeaseLost, LockLost, LockTimeout, NotCommitted, OutcomeUnknown
from replidict.testing import SimulationFailed, simulate


class Counting:
    """Programs on all nodes increment a number, which must include all acknowledged increments."""

    def __init__(self, count: Callable[[Any], Any]) -> None:
        self._count = count
        self.acknowledged = 0

    async def __call__(self, d: Any, node: int, random: random.Random) -> None:
        for _ in range(6):
            await asyncio.sleep(3 * random.random())
            await self._count(d)
            self.acknowledged += 1

    def check(self, dicts: list[Any]) -> None:
        assert dicts[0].get("n", 0) >= self.acknowledged
        assert all(d == dicts[0] for d in dicts)


async def read_and_write(d: Any) -> None:
    """Loses what others write between the read and the write."""
    n = await d.get("n", 0, linearizable=True)
    await d.set("n", n + 1)


async def in_one_command(d: Any) -> None:
    await d.increment("n")


async def in_a_transaction(d: Any) -> None:
    async def body(t: Any) -> None:
        t["n"] = t.get("n", 0) + 1

    await d.transact(body)


async def in_a_block(d: Any) -> None:
    async with d.transaction(linearizable=True) as t:
        t["n"] = t.get("n", 0) + 1


async def by_comparison(d: Any) -> None:
    while True:
        found = await d.versioned("n", linearizable=True)
        if found is None:
            if await d.add("n", 1):
                return
        elif await d.replace("n", found.value + 1, revision=found.revision):
            return


class Exclusion:
    """Programs of which only one may be inside at a time. Each checks whether another one believes that it is inside,
    too."""

    def __init__(self) -> None:
        self.inside: dict[object, Callable[[], object]] = {}

    def enter(self, me: object, check: Callable[[], object]) -> None:
        self.inside[me] = check
        self.look()

    def look(self) -> None:
        believers = [me for me, check in self.inside.items() if believes(check)]
        assert len(believers) < 2, believers


def believes(check: Callable[[], object]) -> bool:
    try:
        check()
    except LockLost:
        return False
    return True


class LockOfAdd(Exclusion):
    """A lock made of a key with a ttl that nobody renews. It expires if its holder is held up."""

    async def __call__(self, d: Any, node: int, random: random.Random) -> None:
        while True:
            if await d.add("lock", node, ttl=4):
                self.enter(node, lambda: None)
                try:
                    await asyncio.sleep(3 * random.random())
                    self.look()
                finally:
                    del self.inside[node]
                await d.delete("lock")
            await asyncio.sleep(random.random())


class LockOfOurs(Exclusion):
    """The lock that replidict provides. What it protects is written with its token."""

    async def __call__(self, d: Any, node: int, random: random.Random) -> None:
        while True:
            try:
                async with d.lock("lock", ttl=4) as held:
                    self.enter(node, held.check)
                    try:
                        await d.set("written", held.token, fence=held)
                        await asyncio.sleep(random.random())
                        self.look()
                    finally:
                        del self.inside[node]
            except LockTimeout, LockLost:
                pass
            await asyncio.sleep(random.random())


class Work:
    """Programs that put jobs into a queue, and workers that fail, take too long or die. A result is committed together
    with its job."""

    def __init__(self) -> None:
        self.put: set[str] = set()

    async def __call__(self, d: Any, node: int, random: random.Random) -> None:
        jobs = d.queue("jobs/", ttl=4)
        for n in range(3):
            name = f"{node}/{n}/{random.random()}"
            try:
                await jobs.put(name, priority=random.randrange(2), delay=random.choice([0, 0, 3]))
                self.put.add(name)
            except NotCommitted, OutcomeUnknown:
                pass
        while True:
            try:
                async with jobs.get(timeout=20) as job:
                    await asyncio.sleep(random.choice([0.1, 1, 6]))
                    if random.random() < 0.2:
                        raise ValueError("this attempt fails")
                    async with d.transaction() as t:
                        t[f"done/{random.random()}"] = job.value  # a key that no other attempt writes
                        job.done(t)
            except ValueError, LeaseLost, NotCommitted, OutcomeUnknown, Empty:
                await asyncio.sleep(random.random())

    def check(self, dicts: list[Any]) -> None:
        d = dicts[0]
        done = [name for _, name in d.scan("done/")]
        assert len(done) == len(set(done)), "a job was done twice"
        assert self.put <= {*done, *(name for _, name in d.scan("jobs/"))}, "a job was lost"


class History:
    """Programs that append to one stream, and followers on all nodes."""

    def __init__(self) -> None:
        self.appended: dict[int, float] = {}
        self.seen: dict[int, list[Entry[float]]] = {}

    async def __call__(self, d: Any, node: int, random: random.Random) -> None:
        stream = d.stream("s/")
        seen = self.seen.setdefault(node, [])
        follower = asyncio.create_task(self.follow(stream, seen))
        for _ in range(6):
            await asyncio.sleep(2 * random.random())
            value = random.random()
            try:
                number = await stream.append(value)
            except NotCommitted, OutcomeUnknown:
                continue
            assert number not in self.appended
            self.appended[number] = value
        await follower

    async def follow(self, stream: Any, seen: list[Entry[float]]) -> None:
        async with stream.follow(after=seen[-1].number if seen else 0) as entries:
            async for entry in entries:
                seen.append(entry)  # noqa: PERF401 -- one after the other, as they come

    def check(self, dicts: list[Any]) -> None:
        entries = dicts[0].stream("s/").read()
        assert [entry.number for entry in entries] == [*range(1, len(entries) + 1)]
        assert self.appended.items() <= dict(entries).items()
        assert all(seen == entries[: len(seen)] for seen in self.seen.values())


class Windows(Exclusion):
    """A counter with a ttl, as for a rate limit. The caller that gets 1 begins a new window, which no other one may
    overlap."""

    async def __call__(self, d: Any, node: int, random: random.Random) -> None:
        clock = asyncio.get_running_loop().time
        while True:
            until = clock() + 3
            if await d.increment("hits", ttl=4) == 1:
                self.enter(until, partial(self._check, clock, until))
            await asyncio.sleep(random.random())

    def _check(self, clock: Callable[[], float], until: float) -> None:
        if clock() >= until:
            raise LockLost("the window is over")


def count(seed: int, how: Callable[[Any], Any]) -> None:
    counting = Counting(how)
    simulate(counting, seed=seed, check=counting.check)


RIGHT: dict[str, Callable[[int], object]] = {
    "increment": lambda seed: count(seed, in_one_command),
    "transact": lambda seed: count(seed, in_a_transaction),
    "transaction": lambda seed: count(seed, in_a_block),
    "compare": lambda seed: count(seed, by_comparison),
    "lock": lambda seed: simulate(LockOfOurs(), seed=seed),
    "queue": lambda seed: simulate(work := Work(), seed=seed, check=work.check),
    "stream": lambda seed: simulate(history := History(), seed=seed, check=history.check),
    "window": lambda seed: simulate(Windows(), seed=seed),
}
"""Correct programs, which must not fail with any seed."""


def main(arguments: list[str] | None = None) -> int:
    """Run the correct programs, and print failures. Returns the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.testing.simulated_programs", description=__doc__)
    parser.add_argument("--seeds", type=int, default=200, help="how many seeds to run each program with")
    parser.add_argument("--start", type=int, default=0, help="the first seed")
    options = parser.parse_args(arguments)
    failures = 0
    for name, run in RIGHT.items():
        began = time.process_time()
        for seed in range(options.start, options.start + options.seeds):
            try:
                run(seed)
            except SimulationFailed as failure:
                failures += 1
                print(f"{name}: {failure}")
        each = (time.process_time() - began) / max(options.seeds, 1)
        print(f"{name:12} {options.seeds} seeds, {each:.2f} s of CPU each", flush=True)
    print(f"{failures} failed")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
