"""The case that `latency` measures, and the flags that choose it."""

import argparse
from dataclasses import dataclass, replace
from functools import partial

from benchmarks.reports.machine import memory_gib
from replidict.text import counted

HEADLINE_KEYS = 30_000
"""The size of the dict for the headline figures. A much smaller one would make writes look cheaper than they are."""

WRITES_PER_MERGE = 150_000
"""This many writes to such a dict include one whole merge of its journal."""

DEFAULT_BYTES = 30_000_000
"""Without `--keys`, the values take at most this many bytes, so that the dict is filled quickly."""

KEY_BYTES = 400
"""Roughly how much memory a key takes, without its value."""

FLAGS = {
    "nodes": ("N", 1, 7, "nodes in the cluster (default 3)"),
    "keys": ("N", 1, 10_000_000, f"keys in the dict (default {HEADLINE_KEYS}, and fewer for large values)"),
    "size": ("BYTES", 0, 1024 * 1024, "bytes per value (default 100)"),
    "threads": ("N", 1, 1000, "concurrent writers (default 64); one writer is always measured, too"),
}
"""The placeholder, the lowest and the highest value, and the help of each flag."""


@dataclass(frozen=True)
class Workload:
    nodes: int = 3
    keys: int = HEADLINE_KEYS
    size: int = 100
    threads: int = 64

    def describe(self) -> str:
        threads = "1 thread" if self.threads == 1 else f"1 and {self.threads:,} threads"
        keys = counted(self.keys, "key")
        return f"{counted(self.nodes, 'node')}, {keys}, values of {counted(self.size, 'byte')}, {threads}"


def whole_number(lowest: int, highest: int, text: str) -> int:
    error = argparse.ArgumentTypeError(f"{text!r} is not a whole number from {lowest} to {highest}")
    try:
        number = int(text)
    except ValueError:
        raise error from None
    if not lowest <= number <= highest:
        raise error
    return number


def add_flags(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("options of `latency`")
    for name, (placeholder, lowest, highest, text) in FLAGS.items():
        group.add_argument(f"--{name}", type=partial(whole_number, lowest, highest), metavar=placeholder, help=text)


def workload_of(parser: argparse.ArgumentParser, options: argparse.Namespace, *, only_latency: bool) -> Workload:
    """Return the workload that the flags ask for. Exits with a message if it can't be measured."""
    given = {name: value for name, value in vars(options).items() if name in FLAGS and value is not None}
    if given and not only_latency:
        parser.error(f"--{next(iter(given))} applies only to `latency`: run that benchmark alone")
    workload = Workload(**given)
    if "keys" not in given and workload.keys * workload.size > DEFAULT_BYTES:
        workload = replace(workload, keys=DEFAULT_BYTES // workload.size)

    copies = workload.nodes + 2  # a single node and a connected program are measured, too
    needed_gib = copies * workload.keys * (workload.size + KEY_BYTES) / 1024**3
    total_gib = memory_gib()
    if total_gib is not None and needed_gib > total_gib / 2:
        parser.error(
            f"the copies of this dict need about {needed_gib:,.1f} GiB, which is over half of this machine's memory: "
            "lower --keys, --size or --nodes"
        )
    return workload
