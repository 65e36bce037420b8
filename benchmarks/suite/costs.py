"""Counts that hardly depend on the machine's load, so that a few percent of additional work or memory show."""

import json
import subprocess
import sys
from tempfile import TemporaryDirectory

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import Measured, Settings
from benchmarks.reports.results import Note, Row
from benchmarks.support.processes import ROOT


def measure(settings: Settings) -> Measured:
    with TemporaryDirectory(prefix="costs-", dir=settings.directory) as root:
        command = [sys.executable, "-m", "benchmarks.suite.programs.counting", root, str(settings.pick(5, 1))]
        for line in subprocess.check_output(command, cwd=ROOT).splitlines():
            what, unit, count = json.loads(line)
            yield Row("replidict", {"what": what}, {unit: count})
    yield Note("bytecodes: Python instructions per call, in all threads; bytes: Python's allocations after a restart")
    yield Note("compare counts only on the same version of Python")


BENCHMARK = Benchmark(
    "costs", "Instructions, memory and imports", measure, repeated=False, published=False, compared=False
)
