"""Creates the client of a system by its name."""

from typing import Any

from benchmarks.systems.store import Store
lazy from benchmarks.systems.diskcache import DiskCache
lazy from benchmarks.systems.etcd import Etcd
lazy from benchmarks.systems.pysyncobj import PySyncObj
lazy from benchmarks.systems.replidict import Replidict


def open_store(kind: str, config: dict[str, Any]) -> Store:
    """Create the client. Only the package of this system is imported, so that no system affects the figures of
    another."""
    match kind:
        case "replidict":
            return Replidict(config)
        case "PySyncObj":
            return PySyncObj(config)
        case "etcd":
            return Etcd(config)
        case "diskcache":
            return DiskCache(config)
    raise ValueError(f"no such system: {kind}")
