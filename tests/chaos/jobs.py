"""Eight workers on each of three nodes process a queue while nodes are killed, paused and cut off.

Each job must be done exactly once, and none may be lost or stay locked: after the faults, the workers continue until
the queue is empty. A stream to which all processes append must have no gaps and no duplicates.

Meanwhile, transactions place orders with their jobs (see `tests.support.orders`). Each committed order must be done
exactly once, or fail after exactly its maximum of attempts. In the last phase, a node is killed each second, and some
jobs kill their worker.
"""

import os
import random
import signal
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from queue import Empty
from typing import Any

from replidict import ClosedError, ReplidictError
from tests.chaos.account import distribution
from tests.chaos.faults import KILLS
from tests.chaos.run import ChaosTest
from tests.chaos.work import Work
from tests.support.orders import MAX_ATTEMPTS, Aborted, check_orders, fulfil, place
from tests.support.processes import Process, equal_copies

WORKERS = 8  # on each node
FAULTS = (*KILLS, "pause the leader", "cut off the leader", "kill each second")
ORDERS = "order jobs/"
POISON_WITHIN = 120.0  # seconds until a job that kills its workers must have failed

# -- in the process of a node ---------------------------------------------------------------------------------------


def begin(work: Work) -> None:
    """Start four threads that put jobs until they are stopped, and workers that continue until the queue is empty."""
    work.start(put, threads=4)
    work.start(do, threads=WORKERS, watcher=True)
    work.start(order, threads=2)
    work.start(do_orders, threads=2, watcher=True)


def put(work: Work) -> None:
    """Put jobs with unique names into the queue, and append the names to the stream."""
    jobs = work.d.queue("jobs/")
    audit = work.d.stream("audit/")
    for name in work.rounds(0.01):
        work.call("put", {"name": name}, jobs.put, name, priority=work.rng.randrange(3), timeout=5)
        work.call("append", {"name": name}, audit.append, name, timeout=5)
    while len(jobs):  # the copies are compared when this returns, so no worker may still be writing
        work.over.wait(0.01)


def do(work: Work) -> None:
    """Process jobs. One transaction stores a job's result and removes the job from the queue."""
    jobs = work.d.queue("jobs/", ttl=2)
    while not (work.over.is_set() and len(jobs) == 0):
        try:
            with jobs.get(timeout=1) as job, work.d.transaction() as t:
                t[f"results/{work.name}/{work.rng.random()}"] = job.value
                job.done(t)
        except Empty:
            pass
        except ClosedError:
            raise
        except ReplidictError:
            work.over.wait(0.1)


def order(work: Work) -> None:
    """Place orders. Some transactions are aborted, and some jobs will raise errors."""
    jobs = work.d.queue(ORDERS)
    for unique in work.rounds(0.05):
        name = f"{work.rng.choices(['good', 'aborted', 'raising'], [20, 4, 1])[0]} {unique}"
        with suppress(Aborted):
            work.call("order", {"name": name}, work.d.transact, place, jobs, name, timeout=5)
    while len(jobs):  # as in `put`
        work.over.wait(0.01)


def do_orders(work: Work) -> None:
    """Process the jobs of orders."""
    jobs = work.d.queue(ORDERS, ttl=2, max_attempts=MAX_ATTEMPTS, time_limit=60)
    while not (work.over.is_set() and len(jobs) == 0):
        try:
            with jobs.get(timeout=1) as job:
                work.note("started", name=job.value, attempt=job.attempts)
                if job.value.startswith("poison"):
                    os.kill(os.getpid(), signal.SIGKILL)
                work.d.transact(fulfil, job)
        except Empty, ZeroDivisionError:
            pass
        except ClosedError:
            raise
        except ReplidictError:
            work.over.wait(0.1)


def poison(d: Any, name: str) -> bool:
    """Place an order whose job kills its worker, unless it exists. Returns whether the job has failed."""
    d.transact(place, d.queue(ORDERS), name, timeout=2)
    return any(job.value == name for job in d.queue(ORDERS).scan("failed"))


def left_orders(d: Any) -> list[list[Any]]:
    return [list(job) for job in d.queue(ORDERS).scan()]


# -- the chaos test -------------------------------------------------------------------------------------------------


def check_done(put_: set[str], done: Sequence[str], left: Sequence[str]) -> list[str]:
    """Return the errors, given the names of the jobs that were acknowledged, done and still queued. Pure function."""
    wrong = [f"{name} was done {times} times" for name, times in Counter(done).items() if times > 1]
    wrong += [f"{name} was lost" for name in sorted(put_ - {*done, *left})]
    wrong += [f"{name} is done, and still in the queue" for name in sorted({*done} & {*left})]
    return wrong


def check_stream(appended: dict[int, str], content: dict[int, str]) -> list[str]:
    """Return the errors in a stream, given its acknowledged entries and its content. Pure function."""
    wrong = [f"entry {n} is missing" for n in range(1, max(content, default=0) + 1) if n not in content]
    return wrong + [f"entry {n} is not {name}" for n, name in appended.items() if content.get(n) != name]


def kill_with_poison(nodes: list[Process], rng: random.Random, seconds: float, name: str) -> bool:
    """Place a poison order, and restart the nodes that it kills, until it has failed. For the first `seconds`, also
    kill a node each second. Returns whether the order has failed in time."""
    began = time.monotonic()
    due = began
    asked = nodes[0].submit("run", __name__, "poison", name)
    while (now := time.monotonic()) < began + POISON_WITHIN:
        if asked.done():
            if asked.result().value is True:
                return True
            asked = rng.choice(nodes).submit("run", __name__, "poison", name)
        if due <= now < began + seconds:
            rng.choice(nodes).kill()
            due += 1.0
        for node in nodes:
            if not node.alive:
                node.kill()
                node.start(wait=False)
        time.sleep(0.05)
    return False


def run(root: Path, *, seconds: float, seed: int, plan: Sequence[str] = ()) -> dict[str, Any]:
    """Run the chaos test and return its summary. For `seconds` and `plan`, see `Faults.inject`."""
    with ChaosTest(__name__, root, seed, (0.3,) if plan else (0.5, 1.0), {"log_retain": 500}) as chaos:
        chaos.faults.inject(seconds / 2, plan, FAULTS)
        rng = random.Random(seed)
        poisons = 0
        while not poisons or chaos.elapsed < seconds:
            poisons += 1
            if not kill_with_poison(chaos.nodes, rng, max(seconds - chaos.elapsed, 2.0), f"poison {poisons}"):
                chaos.violated(f"poison {poisons} has not failed within {POISON_WITHIN:g} s")
        chaos.finish()
        content: dict[str, Any] = {}
        failed: list[list[Any]] = []
        with chaos.failures_are_violations():
            content = equal_copies(chaos.nodes)  # again, now that the workers have ended
            failed = chaos.nodes[0].do("run", __name__, "left_orders")
    orders = {call.what["name"] for call in chaos.noted.acknowledged("order")}
    started = [(note.what["name"], note.what["attempt"]) for note in chaos.noted.notes_of("started")]
    chaos.violations += check_orders(content, failed, orders, started)
    done = [name for key, name in content.items() if key.startswith("results/")]
    left = [name for key, name in content.items() if key.startswith("jobs/")]
    entries = {int(key[-16:]): name for key, name in content.items() if key.startswith("audit/")}
    puts = chaos.noted.acknowledged("put")
    appends = chaos.noted.acknowledged("append")
    chaos.violations += check_done({call.what["name"] for call in puts}, done, left)
    chaos.violations += [f"{name} was not done at the end" for name in left]
    chaos.violations += check_stream({call.value: call.what["name"] for call in appends}, entries)
    times = {kind: distribution(chaos.noted.durations(kind)) for kind in ("put", "append")}
    counts = {"jobs": len(done), "entries": len(entries), "orders": len(orders), "failed": len(failed)}
    return chaos.summary({**counts, "poison": poisons, **times})
