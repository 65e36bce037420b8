"""Creates the client of a system by its name."""

from typing import Any

from benchmarks.systems.store import Store


def open_store(kind: str, config: dict[str, Any]) -> Store:
    """Create the client. Only the package of this system is imported, so that no system affects the figures of
    another."""
    match kind:
        case "replidict":
            from benchmarks.systems.replidict import Replidict

            return Replidict(config)
        case "PySyncObj":
            from benchmarks.systems.pysyncobj import PySyncObj

            return PySyncObj(config)
        case "etcd":
            from benchmarks.systems.etcd import Etcd

            return Etcd(config)
        case "diskcache":
            from benchmarks.systems.diskcache import DiskCache

            return DiskCache(config)
    raise ValueError(f"no such system: {kind}")
