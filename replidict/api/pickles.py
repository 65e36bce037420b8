"""Keeps pickles of the public classes loadable when their code moves to another module.

A pickle names the module of its class. So the public records, such as `Status`, get `replidict` as their `__module__`.
That hides their source from `inspect`, so the other classes keep their modules. The errors' module is public anyway.
"""

from __future__ import annotations

import builtins
import re
import sys
from dataclasses import is_dataclass
from typing import get_type_hints

from msgspec import Struct

OLD_MODULES = (
    "views", "backup",  # 0.1.0
    "api.watched_changes", "node.online_backup",  # 0.2.0
    "operations", "operations.revert", "machine", "machine.codec",  # up to 0.8.0
)  # fmt: skip
"""The modules that old pickles name, and that no longer exist. Their parent packages are listed because `import`
loads those first. Pickles of 0.3.0 name `node.backups.Backup`, which that module still imports."""


def claim_public_classes(package_name: str) -> None:
    """Set `__module__` of the public records to the package, and make `OLD_MODULES` aliases of the package."""
    package = sys.modules[package_name]
    for name in package.__all__:
        kind = getattr(package, name)
        is_record = isinstance(kind, type) and (is_dataclass(kind) or issubclass(kind, tuple | Struct))
        if is_record and kind.__module__ != package_name:  # a reload finds it claimed already
            _resolve_annotations(kind)
            kind.__module__ = package_name
    for name in OLD_MODULES:
        sys.modules.setdefault(f"{package_name}.{name}", package)


def _resolve_annotations(kind: type) -> None:
    """Replace the annotations of a class, which are strings, with the types that they name.

    msgspec, pydantic and `get_type_hints` look those names up in the class's `__module__`, so this must be done before
    that changes.
    """
    hints = get_type_hints(kind)
    kind.__annotations__ = {name: hints[name] for name in kind.__annotations__}
    for name, field in getattr(kind, "__dataclass_fields__", {}).items():
        # A string like "int | None" works in any module. It is kept, because `Options` parses such strings.
        names_in_type = re.findall(r"\w+", field.type)
        if not all(hasattr(builtins, each) for each in names_in_type):
            field.type = hints[name]
