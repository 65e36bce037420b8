"""The benchmarks, in the order in which they run: the most important first. Each module measures one thing."""

from importlib import import_module

from benchmarks.harness.benchmark import Benchmark

NAMES = (
    "latency calls writes sizes reads failover busy copies sessions restart large transactions locks watch prefixes "
    "counters values bulk durability idle usage quotas indexes costs"
)
BENCHMARKS: tuple[Benchmark, ...] = tuple(import_module(f"benchmarks.suite.{name}").BENCHMARK for name in NAMES.split())
