"""A periodic job that runs once for each due time, however many machines there are.

Every machine opens the same schedule, and runs a worker. If a machine stops, the others continue. For a nightly job,
replace `every=` with `cron="0 3 * * *"`.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import datetime
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/cron.py`

from examples.local import Dict, three_nodes


@contextmanager
def reporting(d: Dict, machine: int) -> Iterator[None]:
    """What each machine runs."""
    reports = d.queue("reports/", type=datetime, exact=True)
    with (
        reports.schedule("report", lambda due: due, every=0.2),
        reports.worker(lambda job: print(f"machine {machine} writes the report for {job.value:%T.%f}")),
    ):
        yield


def main() -> None:
    with three_nodes() as nodes, ExitStack() as stack:
        for number, d in enumerate(nodes):
            stack.enter_context(reporting(d, number))
        time.sleep(1)
    print("all machines have stopped")


if __name__ == "__main__":
    main()
