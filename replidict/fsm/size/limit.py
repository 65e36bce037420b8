"""The limit on the size of the dict, and which operations it refuses.

Rules:

1. Each member has a limit, which the leader puts into the log. The smallest one is the dict's limit.
2. An operation is refused if it would leave the dict both larger than before and larger than the limit. What it
   removes counts against what it adds. An operation that would write nothing keeps its ordinary result.
3. Giving an existing key a ttl and recording a job's error take memory, too, but they are ways to make room. So they
   may use a margin above the limit. Beyond the margin, the ttl is refused, and the error is shortened.
"""

from collections.abc import Callable
from typing import Any, cast

import msgspec

from replidict.errors import DictFull
from replidict.fsm import commands as cmd
from replidict.fsm.key_map import KeyMap
from replidict.fsm.queues import text_bytes
from replidict.fsm.size.growth import KeyGrowth, total_of
from replidict.fsm.size.total import size_of

LIMIT_ROW = "size_limit"
"""The name of the system row."""

MOST_GROWTH = 256
"""No command adds more than this to the size for each of its own bytes."""

LEAST_MARGIN = 1024 * 1024
"""Ttls and the errors of jobs may exceed the limit by a margin: an eighth of it, but at least this many bytes."""

SHORT_ERROR = 80
"""How many characters of a job's error are kept beyond the margin."""


class SizeLimit(msgspec.Struct, frozen=True, array_like=True):
    """The limit on the size of the dict, as stored in its row."""

    members: dict[str, int]
    """The limit of each member, by name."""
    bytes: int
    """The smallest of these."""
    with_margin: int

    @classmethod
    def of(cls, members: dict[str, int], size: int) -> SizeLimit:
        """Return the limit for a dict that has this size now. A dict that is already too large has a margin, too."""
        least = min(members.values())
        return cls(members, least, max(least, size) + max(least // 8, LEAST_MARGIN))

    def admit(
        self, keys: KeyMap, op: cmd.Operation, growth: KeyGrowth, freed: int, may_write: Callable[[cmd.Operation], bool]
    ) -> cmd.Operation:
        """Return the operation to perform, or raise `DictFull` if it would grow the dict beyond the limit.

        Ttls and the errors of jobs may use a margin above the limit. Beyond that, a job's error is shortened instead of
        refused. `freed` is the size of the keys that the operation would evict. `may_write` says whether its conditions
        are met: if not, it writes nothing, and need not be refused.
        """
        size = size_of(keys)
        error: str | None = cast(Any, op).error if op.traits.stores_error else None
        if error and size + text_bytes(error) > self.with_margin:
            return msgspec.structs.replace(op, error=error[:SHORT_ERROR])
        added, for_ttls = total_of(growth)
        added -= freed
        only_adds_ttls = added <= for_ttls
        limit = self.with_margin if only_adds_ttls else self.bytes
        if added > 0 and size + added > limit and may_write(op):
            raise DictFull(f"it has {size:,} of at most {self.bytes:,} bytes, and can't take {added:,} more")
        return op


decode_limit = msgspec.msgpack.Decoder(SizeLimit).decode
