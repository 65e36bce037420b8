"""Keeps the pickles of public value classes loadable, whichever module defines a class.

A pickle names the module of its class. These classes claim to be defined in `replidict`, so their code can be moved.
"""

from __future__ import annotations

import builtins
import re
import sys
from typing import get_type_hints

from replidict.api.queues import JobCounts, JobInfo
from replidict.api.streams import Entry
from replidict.api.views import Versioned
from replidict.api.watch import Change, Event
from replidict.calls.revert import Reverted
from replidict.fsm.autopilot_state import MemberChange
from replidict.options import Options
from replidict.security import TLS
from replidict.status import LockInfo, Member, Status
from replidict.storage.backup import Backup


def _move_to_package(kind: type) -> None:
    # msgspec, pydantic and `get_type_hints` look up the names in annotations in the module of the class. So resolve the
    # annotations while that is still the right module.
    hints = get_type_hints(kind)
    kind.__annotations__ = {name: hints[name] for name in kind.__annotations__}
    for name, field in getattr(kind, "__dataclass_fields__", {}).items():
        if not all(hasattr(builtins, word) for word in re.findall(r"\w+", field.type)):  # `Options` reads "int" as text
            field.type = hints[name]
    kind.__module__ = "replidict"


for _kind in (
    Backup, Change, Entry, Event, JobCounts, JobInfo, LockInfo, Member, MemberChange, Options, Reverted, Status, TLS,
    Versioned,
):  # fmt: skip
    _move_to_package(_kind)

# Old pickles name modules that no longer exist: `views` and `backup` in release 0.1.0, the other two in 0.2.0.
# Those of 0.3.0 name `node.backups.Backup`, which that module still imports.
# Up to 0.8.0, `Reverted` and `Codec` named the last ones. Their folders are listed because `import` looks for them.
# `replidict` exports all their classes, so these names are aliases for it.
for _name in (
    "views",
    "backup",
    "api.watched_changes",
    "node.online_backup",
    "operations",
    "operations.revert",
    "machine",
    "machine.codec",
):
    sys.modules.setdefault(f"replidict.{_name}", sys.modules["replidict"])
