"""What giving space back costs a write, and how long a file that is nine tenths free takes to shrink."""

from __future__ import annotations

from time import perf_counter

from benchmarks.results import Note, Row
from benchmarks.settings import Measured, Settings
from benchmarks.suite.benchmark import Benchmark

VALUE_BYTES = 1_000
PATIENCE = 600.0


def measure(settings: Settings) -> Measured:
    kept = settings.pick(20_000, 500)
    content = kept * VALUE_BYTES
    with settings.cluster(count=1) as steady, settings.cluster(count=1) as shrinking:
        nodes = steady.at("leader"), shrinking.at("leader")
        for node in nodes:
            node.call("load", keys=kept, piece=500, value_bytes=VALUE_BYTES, first=1_000)
        nodes[1].call("load", keys=9 * kept, piece=500, value_bytes=VALUE_BYTES, first=10_000_000)
        before = nodes[1].call("file_bytes")
        nodes[1].call("clear", prefix="key-1")
        start = perf_counter()
        while nodes[1].call("file_bytes") >= 2 * content and perf_counter() < start + settings.pick(PATIENCE, 0.5):
            plain, found = (node.call("writes", threads=1, seconds=0.25) for node in nodes)
            figures = {
                "p50 / steady": found["p50 ms"] / plain["p50 ms"],
                "mean / steady": plain["per s"] / found["per s"],
            }
            yield Row("replidict", {"what": "a write while the file shrinks"}, figures)
        figures = {"MiB before": before / 2**20, "MiB after": nodes[1].call("file_bytes") / 2**20}
        yield Row("replidict", {"content MiB": content >> 20}, figures | {"s": perf_counter() - start})
    yield Note("steady: a node with the same content and nothing to give back; the two are written to in turn")


BENCHMARK = Benchmark("shrink", "Giving space back, one node", measure, repeated=False)
