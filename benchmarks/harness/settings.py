"""What all benchmarks of one run share: the directory, the duration, and the peers."""

import argparse
import os
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.harness.clusters import Cluster, cluster
from benchmarks.harness.workload import Workload
from benchmarks.reports.results import Caveat, Note, Row, Step
from benchmarks.systems import diskcache, etcd, hashicorp, pysyncobj

PEERS = ("etcd", "hashicorp/raft", "PySyncObj", "diskcache")

type Measured = Iterator[Row | Note | Step]


@dataclass(frozen=True)
class Settings:
    directory: Path
    quick: bool
    peers: tuple[str, ...]
    all_cases: bool = True
    """Whether to also measure cases that the page doesn't show."""
    workload: Workload = field(default_factory=Workload)
    """What `latency` measures."""

    def pick[T](self, full: T, quick: T) -> T:
        """Return `quick` in a quick run, otherwise `full`."""
        return quick if self.quick else full

    def with_peers(self, *wanted: str, quick: tuple[str, ...] = ()) -> list[str]:
        """Return replidict and those of the wanted peers that take part, in the order in which they run.

        A quick run has only the peers in `quick`, because starting the others takes most of its time.
        """
        return ["replidict", *(peer for peer in wanted if peer in self.peers and (not self.quick or peer in quick))]

    def cluster(self, system: str = "replidict", count: int = 3, **config: Any) -> AbstractContextManager[Cluster]:
        """Start a cluster; see `clusters.cluster`."""
        return cluster(self.directory, system, count, **config)


def with_batching(systems: list[str]) -> list[str]:
    """Add PySyncObj's second setting to the systems, if PySyncObj is among them."""
    return [*systems, pysyncobj.BATCHED] if "PySyncObj" in systems else systems


def clients_of(system: str) -> list[tuple[str, bool]]:
    """Return the system's name in the results for each of its clients, and whether that client pipelines."""
    return [(system, False), (etcd.PIPELINED, True)] if system == "etcd" else [(system, False)]


def check_directory(parser: argparse.ArgumentParser, directory: Path) -> None:
    """Exit with a message if the nodes can't keep their files in this `--directory`."""
    if not directory.is_dir():
        parser.error(f"--directory {directory}: there is no such directory")
    if not os.access(directory, os.W_OK):
        parser.error(f"--directory {directory}: choose a directory that you can write to")


def present_peers(without: list[str]) -> tuple[tuple[str, ...], list[str]]:
    """Return the peers that can take part, and the reasons why the others can't."""
    reasons = {
        "etcd": etcd.missing(),
        "hashicorp/raft": hashicorp.missing(),
        "diskcache": diskcache.missing(),
        "PySyncObj": None,
    }
    reasons |= {name: f"{name} is left out, as asked" for name in without}
    return tuple(name for name in PEERS if reasons[name] is None), [each for each in reasons.values() if each]


def latency(found: dict[str, Any]) -> dict[str, float]:
    """Return the figures of one timed loop. If no call succeeded, there is no latency."""
    if not found["count"]:
        return {"per s": 0.0}
    return {name: found[name] for name in ("p50 ms", "p99 ms", "max ms", "per s")}


def in_microseconds(figures: dict[str, float]) -> dict[str, float]:
    """Convert milliseconds to microseconds."""
    return {
        name.replace(" ms", " us"): value * 1e3 if name.endswith(" ms") else value for name, value in figures.items()
    }


def complaints(system: str, found: dict[str, Any]) -> Iterator[Note]:
    """Yield a caveat if some calls failed. It is the same in every round, so that it is shown once."""
    if found["errors"]:
        yield Caveat(f"{system}: some calls failed, and are not counted")
        yield Note(f"{system}: {found['errors']} calls failed, and the first error was {found['error']}")
