"""Eight workers on each of three nodes process a queue while nodes are killed, paused and cut off.

Each job must be done exactly once, and none may be lost or stay locked: after the faults, the workers continue until
the queue is empty. A stream to which all processes append must have no gaps and no duplicates.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from queue import Empty
from typing import Any

from replidict import ClosedError, ReplidictError
from tests.chaos.account import distribution
from tests.chaos.faults import KILLS
from tests.chaos.run import ChaosTest
from tests.chaos.work import Work
from tests.support.processes import equal_copies

WORKERS = 8  # on each node
FAULTS = (*KILLS, "pause the leader", "cut off the leader", "kill each second")

# -- in the process of a node ---------------------------------------------------------------------------------------


def begin(work: Work) -> None:
    """Start four threads that put jobs until they are stopped, and workers that continue until the queue is empty."""
    work.start(put, threads=4)
    work.start(do, threads=WORKERS, watcher=True)


def put(work: Work) -> None:
    """Put jobs with unique names into the queue, and append the names to the stream."""
    jobs, audit = work.d.queue("jobs/"), work.d.stream("audit/")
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
                t[f"done/{work.name}/{work.rng.random()}"] = job.value
                job.done(t)
        except Empty:
            pass
        except ClosedError:
            raise
        except ReplidictError:
            work.over.wait(0.1)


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


def run(root: Path, *, seconds: float, seed: int, plan: Sequence[str] = ()) -> dict[str, Any]:
    """Run the chaos test and return its summary. For `seconds` and `plan`, see `Faults.inject`."""
    with ChaosTest(__name__, root, seed, (0.3,) if plan else (0.5, 1.0), {"log_retain": 500}) as chaos:
        chaos.faults.inject(seconds, plan, FAULTS)
        chaos.finish()
        content: dict[str, Any] = {}
        with chaos.failures_are_violations():
            content = equal_copies(chaos.nodes)  # again, now that the workers have ended
    done = [name for key, name in content.items() if key.startswith("done/")]
    left = [name for key, name in content.items() if key.startswith("jobs/")]
    entries = {int(key[-16:]): name for key, name in content.items() if key.startswith("audit/")}
    puts, appends = chaos.noted.acknowledged("put"), chaos.noted.acknowledged("append")
    chaos.violations += check_done({call.what["name"] for call in puts}, done, left)
    chaos.violations += [f"{name} was not done at the end" for name in left]
    chaos.violations += check_stream({call.value: call.what["name"] for call in appends}, entries)
    times = {kind: distribution(chaos.noted.durations(kind)) for kind in ("put", "append")}
    return chaos.summary({"jobs": len(done), "entries": len(entries), **times})
