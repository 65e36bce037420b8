"""Eight workers on each of three nodes process a queue while nodes are killed, paused and cut off.

Each job must be done exactly once, and none may be lost or stay locked: after the faults, the workers continue until
the queue is empty. A stream to which all processes append must have no gaps and no duplicates.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from queue import Empty
from typing import Any

from replidict import ClosedError, ReplidictError
from tests.campaigns.account import distribution
from tests.campaigns.run import Campaign
from tests.campaigns.work import Work, read
from tests.processes import Died, Refused, equal_copies

WORKERS = 8  # on each node
FAULTS = ("kill one", "kill the leader", "kill two", "kill all", "pause the leader", "cut off the leader")

# -- in the process of a node ---------------------------------------------------------------------------------------


def loops(work: Work) -> tuple[list[Callable[[], None]], list[Callable[[], None]]]:
    """Return four threads that put jobs until they are stopped, and workers that continue until the queue is empty."""
    return [lambda: put(work)] * 4, [lambda: do(work)] * WORKERS


def put(work: Work) -> None:
    """Put jobs with unique names into the queue, and append the names to the stream."""
    jobs, audit = work.d.queue("jobs/"), work.d.stream("audit/")
    while not work.stopping.is_set():
        name = f"{work.name}/{work.rng.random()}"
        work.call("put", {"name": name}, jobs.put, name, priority=work.rng.randrange(3), timeout=5)
        work.call("append", {"name": name}, audit.append, name, timeout=5)
        work.pause(0.01)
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


# -- the campaign ---------------------------------------------------------------------------------------------------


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


def run(
    root: Path,
    *,
    seconds: float,
    seed: int,
    say: Callable[[str], None] = lambda line: None,
    plan: Sequence[str] = (),
) -> dict[str, Any]:
    """Run the campaign and return its summary. `plan` lists the faults to inject; if it is empty, random ones are
    injected for `seconds`."""
    with Campaign(__name__, root, seed, say, (0.3,) if plan else (0.5, 1.0), options={"log_retain": 500}) as campaign:
        campaign.faults.only(*FAULTS).with_a_kill_each_second()
        campaign.run(seconds, plan)
        try:
            content = equal_copies(campaign.nodes)
        except (AssertionError, Died, Refused) as error:
            content = {}
            campaign.account.violated(f"{type(error).__name__}: {error}")
    noted, account = read(campaign.journals), campaign.account
    account.violations += noted.broken()
    done = [name for key, name in content.items() if key.startswith("done/")]
    left = [name for key, name in content.items() if key.startswith("jobs/")]
    calls = {kind: [call for call in noted.of(kind) if call.ok] for kind in ("put", "append")}
    account.violations += check_done({call.what["name"] for call in calls["put"]}, done, left)
    account.violations += [f"{name} was not done at the end" for name in left]
    entries = {int(key[-16:]): name for key, name in content.items() if key.startswith("audit/")}
    account.violations += check_stream({call.value: call.what["name"] for call in calls["append"]}, entries)
    times = {kind: distribution(call.ret - call.call for call in found if call.ret) for kind, found in calls.items()}
    return campaign.summary(noted, {"jobs": len(done), "entries": len(entries), **times})
