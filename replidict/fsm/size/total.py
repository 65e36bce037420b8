"""Computes the size of the dict from a few running totals.

The size depends only on the state, so it is the same on every member and after a snapshot. Every node must use the same
constants, so changing them needs a new feature level.

A *series* is a stream or a queue: the numbered entries under one prefix.
"""

from replidict.fsm.key_map import KeyMap
from replidict.fsm.queues import JOB_BYTES

SERIES_BYTES = 500
"""The memory for a stream or queue."""

INDEX_BYTES = 900
"""The additional memory for a queue."""

SERIES_FREE_BYTES = 1024 * 1024
"""Streams and queues outlive their entries, so only their total above this counts. An empty dict then normally has the
size 0."""


def size_of(keys: KeyMap) -> int:
    """Return the size of the dict in bytes. Any thread may call this."""
    size = keys.item_bytes + keys.weights.expiry * len(keys.coordination.leases.expiring)
    queues = keys.coordination.queues
    if queues.series:
        series = SERIES_BYTES * len(queues.series) + INDEX_BYTES * len(queues.indexes)
        size += JOB_BYTES * len(queues.jobs) + queues.text_bytes + max(series - SERIES_FREE_BYTES, 0)
    return size


def content_bytes(keys: KeyMap) -> int:
    """Return roughly the size of the encoded keys and values, without the memory that Python adds to each."""
    return keys.item_bytes - len(keys.items) * keys.weights.key("")
