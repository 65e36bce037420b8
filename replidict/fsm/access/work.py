"""Measures the work of a token's operations, so that no batch keeps the nodes busy for long."""

from collections.abc import Collection
from typing import Any

from replidict.fsm.access.touches import OTHER_KEY_MAX
from replidict.runtime.long_work import with_keep_alive

BATCH_WORK = 6000
"""The maximum total `work_of` of the writes in one batch. The unit is one key of an `Update`. A full batch takes a
small part of an election timeout."""

TOO_MUCH_WORK = (
    f"with a token, one transaction may read and write at most {BATCH_WORK:,} keys, or fewer if they have a ttl or are "
    "not str: use fewer at a time. Nothing was written"
)

PLAIN_WORK = 4
"""The work of most operations."""

SCAN_WORK = BATCH_WORK // 8
"""The work of an operation that may search all keys."""


def work_of(operation: Any) -> int:
    """Return how long an operation may take, in the unit of `BATCH_WORK`."""
    declared = operation.traits.work
    work: int = declared(operation) if callable(declared) else max(declared, count_keys(operation.named_keys()))
    return work


def count_keys(keys: Collection[bytes]) -> int:
    """Return the sum of `weight_of` for these keys."""
    return sum(map(weight_of, with_keep_alive(keys)))


def weight_of(key: bytes) -> int:
    """Return how many keys an encoded key counts as. Floats and MessagePack extensions, such as tuples, are decoded by
    slow Python code, so they count as several."""
    return 1 + min(len(key), OTHER_KEY_MAX) // 2 if key and key[0] not in _QUICK_HEADS else 1


_QUICK_HEADS = frozenset([*range(0x80), *range(0xA0, 0xC7), *range(0xCC, 0xD4), 0xD9, 0xDA, 0xDB, *range(0xE0, 0x100)])
"""The first bytes of None, a bool, an int of up to 64 bits, a str and bytes."""
