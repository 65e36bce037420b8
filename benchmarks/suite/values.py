"""Writes by the size of the value, on the leader of three nodes.

The values are text, because PySyncObj is many times slower with random bytes.
"""

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings, complaints, latency, with_batching
from benchmarks.reports.results import Row
from benchmarks.systems import pysyncobj

WITHOUT_HISTORY = "replidict, snapshot_retain=0"
SIZES = {"64 KiB": 64 * 1024, "1 MiB": 1024 * 1024}


def measure(settings: Settings) -> Measured:
    seconds = settings.pick(1.0, 0.2)
    systems = with_batching(settings.with_peers("etcd", "PySyncObj"))
    clusters = {system: settings.cluster(system) for system in systems}
    clusters[WITHOUT_HISTORY] = settings.cluster(options={"snapshot_retain": 0})
    for system, started in clusters.items():
        with started as cluster:
            client = cluster.at("leader")
            for name, size in SIZES.items():
                for threads in settings.pick((1, 16), (1,)):
                    # Use few keys, so that large values don't fill the memory.
                    found = client.call(
                        "writes", threads=threads, seconds=seconds, kind="text", value_bytes=size, keys=32
                    )
                    figures = {**latency(found), "payload MiB/s": found["per s"] * size / 1024**2}
                    yield Row(system, {"value": name, "threads": threads}, figures)
                    yield from complaints(f"{system}, {name}", found)
                    if not found["count"]:
                        break  # more threads would only wait for the same timeout


BENCHMARK = Benchmark(
    "values",
    "Writes by the size of the value, on the leader of three nodes",
    measure,
    compare=("p50 ms", "per s"),
    against=("etcd", *pysyncobj.SETTINGS),
)
