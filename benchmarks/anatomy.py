"""Measures where the time of a write on the leader goes, by timestamps in the functions that the write passes through.

It runs in the node's process and patches methods there, which are never restored.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from itertools import pairwise
from time import perf_counter
from typing import Any

from benchmarks.measure import percentile
from replidict.copy.proposals import Proposals
from replidict.raft.replication import Replication
from replidict.raft.state import Peer
from replidict.storage.store import Store

PHASES = {
    "taken": "until the node's thread takes it",
    "sent": "made an entry, sent to both followers",
    "stored": "committed to this node's own disk",
    "answered": "until a follower's answer is read",
    "applied": "counted and applied",
    "returned": "until the caller's thread runs again",
}
"""The phases of a write, in order. Each key names the timestamp at the end of its phase."""


def anatomy(write: Callable[[str, bytes], object], key: str, seconds: float) -> dict[str, float]:
    """Write one value after the other. Returns the median duration of each phase and of the whole write, in
    microseconds."""
    marks: list[float] = []  # the timestamps of the current write, in the order of the phases

    def mark(owner: type, name: str, phase: str) -> None:
        original = getattr(owner, name)
        position = list(PHASES).index(phase)

        def marked(*arguments: Any) -> Any:
            found = original(*arguments)
            if len(marks) == position:
                marks.append(perf_counter())
            return found

        setattr(owner, name, marked)

    mark(Proposals, "_gather", "taken")
    mark(Replication, "send", "sent")
    mark(Store, "commit", "stored")
    mark(Peer, "acknowledged", "answered")
    mark(Proposals, "_on_batch", "applied")
    found: dict[str, list[float]] = {name: [] for name in (*PHASES, "whole")}
    value = os.urandom(100)
    end = perf_counter() + seconds
    while (start := perf_counter()) < end:
        marks.clear()
        write(key, value)
        times = [start, *marks, perf_counter()]
        for name, (before, after) in zip(PHASES, pairwise(times), strict=True):
            found[name].append((after - before) * 1e6)
        found["whole"].append((times[-1] - start) * 1e6)
    return {name: percentile(sorted(each), 0.5) for name, each in found.items()}
