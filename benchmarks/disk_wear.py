"""Prints how much a member writes to its disk in a day, at one write per second. Linux only.

    python -m benchmarks.disk_wear

It extrapolates from 3,000 writes of 100 bytes, one after another. The lower figure is what the node passes to the
kernel. The higher one counts the whole pages of the kernel's cache that this makes dirty.

For a dict of 100 MB, it makes all the writes of a day on one node, and counts its snapshots and its closing, too.
It takes about five minutes.
"""

import argparse
import os
import random
import tempfile
from pathlib import Path

from benchmarks.harness.clusters import cluster
from benchmarks.reports.progress import Progress
from benchmarks.support.processes import ROOT, exit_on_signals
from replidict import ReplicatedDict
from replidict.api.internals import core_of
from replidict.node.backups import EVERY
from replidict.node.lifecycle.node_runner import NodeRunner

WRITES = 3000
DAY = 86400


def written(pid: int) -> list[int]:
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return [int(counters[name]) for name in ("wchar", "write_bytes")]


def whole_day(count: int, size: int, progress: Progress) -> None:
    """Instead of waiting for half an hour, this makes the snapshots that much older."""
    with tempfile.TemporaryDirectory() as directory:
        with ReplicatedDict[str, bytes](directory, timeout=60) as d:
            runner = core_of(d).runner
            assert isinstance(runner, NodeRunner)
            automatic = runner.parts.automatic
            automatic.worker.close()
            for start in range(0, count, 1000):
                d.update({f"key-{number}": os.urandom(size) for number in range(start, start + 1000)})
            automatic._take_or_put_off()
            before = written(os.getpid())
            snapshots = {automatic.files[-1].name}
            for second in range(1, DAY + 1):
                d[f"key-{random.randrange(count)}"] = os.urandom(size)
                if second % EVERY == 0:
                    progress.show(f"{count:,} values: {second:,} of {DAY:,} writes")
                    for file in Path(directory).glob("snapshots/*"):
                        os.utime(file, (earlier := file.stat().st_mtime - EVERY, earlier))
                    automatic._take_or_put_off()
                    snapshots.add(automatic.files[-1].name)
        low, high = ((last - first) / 1e9 for first, last in zip(before, written(os.getpid()), strict=True))
    progress.clear()
    print(f"{count:,} values of {size:,} bytes: {low:.1f} to {high:.1f} GB a day, {len(snapshots) - 1} snapshots")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.parse_args()
    exit_on_signals()
    progress = Progress()
    for count in 10, 10_000:
        progress.show(f"writing to {count:,} keys")
        keys = [f"key-{number}" for number in range(count)]
        with (
            cluster(ROOT, "replidict") as nodes,
            ReplicatedDict[str, bytes].connect(nodes.at("leader").call("status")["address"], copy=False) as d,
        ):
            d.update({key: os.urandom(100) for key in keys})
            before = written(pid := nodes.leader().node_pid)
            for _ in range(WRITES):
                d[random.choice(keys)] = os.urandom(100)
            low, high = ((last - first) * DAY / WRITES / 1e9 for first, last in zip(before, written(pid), strict=True))
            progress.clear()
            print(f"writes to {count:,} keys: {low:.1f} to {high:.1f} GB a day", flush=True)
    whole_day(800_000, 100, progress)
    whole_day(100_000, 1000, progress)


if __name__ == "__main__":
    main()
