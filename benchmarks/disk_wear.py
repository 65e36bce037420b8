"""Prints how much a member writes to its disk in a day, at one write per second. Linux only.

    python -m benchmarks.disk_wear

It extrapolates from 3,000 writes of 100 bytes, one after another. The lower figure is what the node passes to the
kernel. The higher one counts the whole pages of the kernel's cache that this makes dirty.
"""

from __future__ import annotations

import os
import random
from pathlib import Path

from benchmarks.processes import ROOT
from benchmarks.systems import cluster
from replidict import ReplicatedDict

WRITES = 3000


def written(pid: int) -> list[int]:
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return [int(counters[name]) for name in ("wchar", "write_bytes")]


def main() -> None:
    for count in 10, 10_000:
        keys = [f"key-{number}" for number in range(count)]
        with (
            cluster(ROOT, "replidict") as nodes,
            ReplicatedDict[str, bytes].connect(nodes.at("leader").call("status")["address"], copy=False) as d,
        ):
            d.update({key: os.urandom(100) for key in keys})
            before = written(pid := nodes.leader().node_pid)
            for _ in range(WRITES):
                d[random.choice(keys)] = os.urandom(100)
            low, high = (
                (last - first) * 86400 / WRITES / 1e9 for first, last in zip(before, written(pid), strict=True)
            )
            print(f"writes to {count:,} keys: {low:.1f} to {high:.1f} GB a day", flush=True)


if __name__ == "__main__":
    main()
