"""The benchmarks, in the order in which they run. Each module measures one thing."""

from __future__ import annotations

from importlib import import_module

from benchmarks.suite.benchmark import Benchmark

NAMES = (
    "floors writes futures aio share connect watch locks transactions prefixes anatomy values reads bulk failover "
    "restart catchup snapshot join large shrink idle durability modes busy flask five"
)
BENCHMARKS: tuple[Benchmark, ...] = tuple(import_module(f"benchmarks.suite.{name}").BENCHMARK for name in NAMES.split())
