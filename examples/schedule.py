"""Cron for several machines: each run of a job is done by one of the nodes.

When a run is due, every node tries to `add` it to the dict, and `add` returns true on exactly one of them. If a node
dies, the others do the next runs. If it dies during a run, that run stays "started". A job that must not be lost has to
look for such runs.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))  # for `python examples/schedule.py`

from examples.local import Dict, three_nodes


def run_if_due(d: Dict, me: str, job: str, every: float, work: Callable[[], None]) -> bool:
    """Do the work, unless another node has taken this interval's run. Returns whether this node did it."""
    run = int(time.time() / every)  # the same number on all nodes, as far as their clocks agree
    if not d.add(("run", job, run), ("started", me)):
        return False
    work()
    d["run", job, run] = ("done", me)
    d.pop(("run", job, run - 100), None)  # keep the last hundred runs
    return True


def serve(d: Dict, me: str, until: float) -> list[str]:
    done: list[str] = []
    while time.time() < until:
        run_if_due(d, me, "report", 0.2, lambda: done.append(me))
        time.sleep(0.05)
    return done


def main() -> None:
    with three_nodes() as nodes, ThreadPoolExecutor() as threads:
        until = time.time() + 1.5
        done = list(threads.map(serve, nodes, ["n1", "n2", "n3"], [until] * 3))
        nodes[0].barrier()
        runs = [key for key in nodes[0] if key[0] == "run"]
        print(f"{len(runs)} runs were due, {sum(map(len, done))} done, by node: {[len(each) for each in done]}")


if __name__ == "__main__":
    main()
