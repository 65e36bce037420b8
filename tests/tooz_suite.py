"""A pytest plugin that lets the tests of tooz run even if its other drivers can't be imported.

The tests use these drivers only to check whether one of them is being tested.
"""

from __future__ import annotations

import importlib
import sys
from types import ModuleType

DRIVERS = {
    "etcd3gw": "Etcd3Driver", "file": "FileDriver", "ipc": "IPCDriver", "memcached": "MemcachedDriver",
    "redis": "RedisDriver",
}  # fmt: skip

for module, driver in DRIVERS.items():
    name = f"tooz.drivers.{module}"
    try:
        importlib.import_module(name)
    except ImportError:
        stand_in = ModuleType(name)
        setattr(stand_in, driver, type(driver, (), {}))
        sys.modules[name] = stand_in
        setattr(importlib.import_module("tooz.drivers"), module, stand_in)
