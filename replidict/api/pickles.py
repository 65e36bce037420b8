"""Keeps pickles loadable, whichever module defines a public class.

A pickle names the module of its class. The public classes claim to be defined in `replidict`, so their code can be
moved. The errors keep `replidict.errors`, which is public, too.
"""

from __future__ import annotations

import builtins
import re
import sys
from types import ModuleType
from typing import get_type_hints

OLD_MODULES = (
    "views", "backup",  # 0.1.0
    "api.watched_changes", "node.online_backup",  # 0.2.0
    "operations", "operations.revert", "machine", "machine.codec",  # up to 0.8.0
)  # fmt: skip
"""The modules that old pickles name, and that no longer exist. Their folders are listed because `import` looks for
them. Pickles of 0.3.0 name `node.backups.Backup`, which that module still imports."""


def claim_public_classes(package_name: str) -> None:
    """Make the package the module of its public classes, and an alias for the modules that used to define them."""
    package = sys.modules[package_name]
    for name in package.__all__:
        kind = getattr(package, name)
        if isinstance(kind, type) and not issubclass(kind, Exception):
            _move_to(package, kind)
    for name in OLD_MODULES:
        sys.modules.setdefault(f"{package_name}.{name}", package)


def _move_to(package: ModuleType, kind: type) -> None:
    # msgspec, pydantic and `get_type_hints` look up the names in annotations in the module of the class. So resolve the
    # annotations while that is still the right module.
    hints = get_type_hints(kind)
    kind.__annotations__ = {name: hints[name] for name in kind.__annotations__}
    for name, field in getattr(kind, "__dataclass_fields__", {}).items():
        if not all(hasattr(builtins, word) for word in re.findall(r"\w+", field.type)):  # `Options` reads "int" as text
            field.type = hints[name]
    kind.__module__ = package.__name__
