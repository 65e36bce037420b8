"""A periodic job that runs once for each due time, however many machines there are.

Every machine opens the same schedule, and runs a worker. For a nightly job, replace `every=` with `cron="0 3 * * *"`.
"""

import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/cron.py`

from examples.local import Dict, three_nodes
from replidict import Job


@dataclass
class Report:
    """What a run leaves behind."""

    machine: int


def start(d: Dict, machine: int, stack: ExitStack) -> None:
    """Run one machine's schedule and worker, until `stack` is closed."""
    reports = d.sub("reports/", type=Report, exact=True, keep_unknown=True)
    runs = d.queue("runs/", type=datetime, exact=True, max_attempts=5, backoff=lambda attempts: 60 * attempts)

    def write_report(job: Job[datetime]) -> None:
        reports[job.value.isoformat()] = Report(machine)
        print(f"machine {machine} has written the report for {job.value:%T.%f}")

    stack.enter_context(runs.schedule("report", lambda due: due, every=0.2))
    stack.enter_context(runs.worker(write_report))


def main() -> None:
    with three_nodes() as nodes, ExitStack() as stack:
        for number, d in enumerate(nodes):
            start(d, number, stack)
        time.sleep(1)
    print("all machines have stopped")


if __name__ == "__main__":
    main()
