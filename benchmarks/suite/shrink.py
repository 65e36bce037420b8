"""What giving space back costs a write, and how long a file that is nine tenths free takes to shrink."""

from __future__ import annotations

from statistics import fmean, median
from time import perf_counter

from benchmarks.results import Note, Row
from benchmarks.settings import Measured, Settings
from benchmarks.suite.benchmark import Benchmark

VALUE_BYTES = 1_000
TIMEOUT = 660.0
TURN = 0.02
"""How long each node is written to at a time, in seconds. With longer pauses, a node would count as idle."""


def measure(settings: Settings) -> Measured:
    yield from shrinking_after(settings, "clear")
    yield from shrinking_after(settings, "delete_shuffled")
    yield Note("steady: a node with the same content and nothing to give back; the two are written to in turn")


def shrinking_after(settings: Settings, deletion: str) -> Measured:
    kept = settings.pick(20_000, 500)
    with settings.cluster(count=1) as one, settings.cluster(count=1) as other:
        steady = one.at("leader")
        shrinking = other.at("leader")
        for node in steady, shrinking:
            node.call("load", keys=kept, piece=500, value_bytes=VALUE_BYTES, first=1_000)
        shrinking.call("load", keys=9 * kept, piece=500, value_bytes=VALUE_BYTES, first=10_000_000)
        before = shrinking.call("file_bytes")
        shrinking.call(deletion, prefix="key-1")
        start = perf_counter()
        turns = []
        while True:
            turns.append([node.call("writes", threads=1, seconds=TURN) for node in (steady, shrinking)])
            after = shrinking.call("file_bytes")
            seconds = perf_counter() - start
            if after < 2 * kept * VALUE_BYTES or seconds > settings.pick(TIMEOUT, 0.2):
                break
        figures = {
            "MiB before": before / 2**20,
            "MiB after": after / 2**20,
            "s": seconds,
            "p50 / steady": median(found["p50 ms"] / plain["p50 ms"] for plain, found in turns),
            "mean / steady": fmean(plain["per s"] for plain, _ in turns) / fmean(found["per s"] for _, found in turns),
        }
        yield Row("replidict", {"deleted by": deletion, "content MiB": kept * VALUE_BYTES >> 20}, figures)


BENCHMARK = Benchmark("shrink", "Giving space back, one node", measure, repeated=False, by_default=False)
