"""A job that runs at regular intervals on exactly one machine of the cluster.

All machines are candidates, and one of them leads. If it fails, another one continues where it stopped, because the
dict has the number of the last run. That number is written with the leader's fence, so a machine that was paused for
too long can't change it.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/cron.py`

from examples.local import Dict, three_nodes
from replidict import Held, Leadership, LockLost

EVERY = 0.2  # seconds


def run_every(d: Dict, name: str, seconds: float, job: str) -> Leadership:
    """Run a job every `seconds`, in one process at a time. `name` identifies the job on all machines."""

    def work(held: Held) -> None:
        while not held.lost.wait(seconds):
            count = d.get(f"cron/{name}", 0, linearizable=True) + 1
            print(f"{job} starts run {count}")
            try:
                d.set(f"cron/{name}", count, fence=held)
            except LockLost:
                return  # another machine leads now

    return d.run_as_leader(f"cron/{name}", work, ttl=2.0, info=job)


def main() -> None:
    with three_nodes() as nodes:
        jobs = [run_every(d, "report", EVERY, f"the report on machine {number}") for number, d in enumerate(nodes)]
        for _ in range(3):
            while not (leaders := [number for number, job in enumerate(jobs) if job.is_leader]):
                time.sleep(0.01)
            time.sleep(3 * EVERY)
            jobs[leaders[0]].stop()  # waits until a run that has started is over
            print(f"machine {leaders[0]} has stopped")


if __name__ == "__main__":
    main()
