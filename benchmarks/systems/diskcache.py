"""diskcache as a system under test, on a single node: a cache in SQLite that several processes can use. It is not
replicated.

By default (`synchronous=NORMAL`) it does not sync each write. With `full` it does, like replidict.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import Any

from benchmarks.systems.store import Value


def missing() -> str | None:
    """Return why diskcache can't take part, or None if it can."""
    if find_spec("diskcache") is None:
        return "diskcache is left out: not installed (pip install --group bench)"
    return None


class DiskCache:
    """A cache in this process."""

    def __init__(self, config: dict[str, Any]) -> None:
        settings = {"sqlite_synchronous": 2} if config.get("full") else {}
        # No eviction, because the other systems keep all entries, too.
        self._cache = import_module("diskcache").Cache(config["path"], eviction_policy="none", **settings)
        self.set = self._cache.set
        self.try_set = self._cache.set
        self.get = self._cache.get
        self.strong_get = self._cache.get

    def update(self, pairs: dict[str, Value]) -> None:
        with self._cache.transact():
            for key, value in pairs.items():
                self._cache.set(key, value)

    def barrier(self) -> None:
        pass

    def status(self) -> dict[str, Any]:
        return {"is_leader": True, "leader": None}
