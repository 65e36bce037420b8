"""The CPU time that the nodes of an idle cluster use."""

import statistics
import sys
import time
from contextlib import ExitStack

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings
from benchmarks.reports.results import Note, Row
from benchmarks.support.processes import cpu_seconds


def measure(settings: Settings) -> Measured:
    if sys.platform != "linux":
        yield Note("needs /proc: Linux only")
        return
    seconds = settings.pick(6.0, 1.0)
    with ExitStack() as stack:
        # Measure all clusters at the same time: they are idle, so they don't disturb each other.
        systems = settings.with_peers("etcd", "PySyncObj")
        clusters = [stack.enter_context(settings.cluster(system)) for system in systems]
        time.sleep(settings.pick(1.0, 0.3))
        nodes = {cluster.system: [member.node_pid for member in cluster.members] for cluster in clusters}
        before = {pid: cpu_seconds(pid) for pids in nodes.values() for pid in pids}
        start = time.perf_counter()
        time.sleep(seconds)
        took = time.perf_counter() - start
        for system, pids in nodes.items():
            shares = sorted((cpu_seconds(pid) - before[pid]) / took * 100 for pid in pids)
            figures = {"median % of a core": statistics.median(shares), "highest % of a core": shares[-1]}
            yield Row(system, {"nodes": 3}, figures)
    yield Note(f"per node, user and system time over {seconds:g} s")


BENCHMARK = Benchmark(
    "idle",
    "CPU of an idle cluster, per node",
    measure,
    compare=("median % of a core",),
    against=("etcd", "PySyncObj"),
)
