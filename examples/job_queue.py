"""A queue with workers on all nodes. Each job is done once, even if the worker that has it dies.

One command writes the result and removes the job. So a worker that was held up until its job was given to another one
writes nothing.
"""

import sys
from functools import partial
from itertools import islice
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/job_queue.py`

from examples.local import Dict, three_nodes
from replidict import Job, Transaction


def store(t: Transaction, job: Job[int], result: int) -> None:
    """Store the result of a job, and remove the job."""
    t[f"square/{job.value}"] = result
    job.done(t)


def square(d: Dict, job: Job[int]) -> None:
    """Do one job."""
    d.transact(store, job, job.value**2)


def main() -> None:
    with three_nodes() as (a, b, c), a.watch(prefix="square/") as results:
        for number in range(40):
            a.queue("jobs/").put(number)
        unfinished = c.queue("jobs/").get()
        c.close()  # like a process that exits; if one is killed, its job is free again after the ttl
        with a.queue("jobs/").worker(partial(square, a)), b.queue("jobs/").worker(partial(square, b)):
            done = {event.key for change in islice(results, 40) for event in change.events}
        print(f"40 jobs, {len(done)} done, including job {unfinished.number}, whose first worker has gone")


if __name__ == "__main__":
    main()
