"""The benchmarks, in the order in which they run: the most important first. Each module measures one thing."""

from __future__ import annotations

from importlib import import_module

from benchmarks.suite.benchmark import Benchmark

NAMES = (
    "writes reads failover busy flask connect copies sessions restart snapshot catchup large share transactions "
    "futures aio locks watch prefixes values bulk anatomy durability history modes idle floors absence join shrink five"
    " usage quotas costs"
)
BENCHMARKS: tuple[Benchmark, ...] = tuple(import_module(f"benchmarks.suite.{name}").BENCHMARK for name in NAMES.split())
