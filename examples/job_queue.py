"""A queue with workers on all nodes. Each job is done once, even if the worker that has it dies.

One command writes the result and removes the job. So a worker that was held up until its job was given to another one
writes nothing.
"""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import Empty

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/job_queue.py`

from examples.local import Dict, three_nodes


def work(d: Dict) -> int:
    """Do jobs until there are none left. Returns how many this worker has done."""
    jobs, done = d.queue("jobs/"), 0
    d.barrier()
    while len(jobs):  # includes jobs that are in progress
        try:
            with jobs.get(timeout=1) as job, d.transaction() as t:
                t[f"square/{job.value}"] = job.value**2
                job.done(t)
        except Empty:
            continue
        done += 1
    return done


def main() -> None:
    with three_nodes() as nodes, ThreadPoolExecutor() as threads:
        for number in range(40):
            nodes[number % 3].queue("jobs/").put(number)
        nodes[2].queue("jobs/").get()
        nodes[2].close()  # like a process that exits; if one is killed, its job is free again after the ttl
        done = list(threads.map(work, nodes[:2]))
        print(f"40 jobs, {len(nodes[0].scan('square/'))} done, by worker: {done}")


if __name__ == "__main__":
    main()
