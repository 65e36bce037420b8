"""Sets constants of the package to values drawn by the seed. Small values make rare code paths common."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

from replidict.fsm import coordination, outcomes
from replidict.local_copy import proposals
from replidict.node import backups, local_history
from replidict.node.serving import chunks, copy_feed
from replidict.raft import engine, install_snapshot, replication
from replidict.storage import log, scrubber
from replidict.storage.state import journal, large_values, state_table

CHOICES: list[tuple[ModuleType, str, tuple[float, ...]]] = [
    (state_table, "GATHER_ENTRIES", (2, 2, 8, 32, 256)),
    (state_table, "GATHER_ROWS", (3, 20, 1_024)),
    (state_table, "GATHER_BYTES", (2_000, 4 << 20)),
    (state_table, "STEP_PAGES", (1, 64)),
    (state_table, "STEP_BYTES", (1, 500, 256 << 10)),
    (state_table, "WHOLE_BYTES", (1, 4 << 20)),
    (journal, "LARGE_KEYS", (1, 5, 10_000)),
    (journal, "DUE_SHARE", (0.5, 4)),
    (journal, "LEAST_DUE_ROWS", (0,)),
    (journal, "MERGE_ROWS", (1, 256)),
    (large_values, "LARGE_BYTES", (255, 300, 1_000, 16 << 10)),
    (log, "COMPACT_STEP", (1, 7, 5_000)),
    (log, "LOG_RETAIN_BYTES", (2_000, 64 << 20)),
    (log, "MEMORY_BYTES", (500, 5_000, 32 << 20)),
    (scrubber, "PIECE_BYTES", (1, 300, 64 << 10)),
    (scrubber, "PASS_INTERVAL", (0.2, 1.0, 5.0)),
    (local_history, "SEGMENT_ENTRIES", (16, 4096)),
    (local_history, "LIMIT", (100_000, 256 << 20)),
    (backups, "POLL_INTERVAL", (2.0, 60.0)),
    (backups, "EVERY", (10.0, 1800.0)),
    (backups, "LARGE_BYTES", (1, 8 << 20)),
    (replication, "MESSAGE_BYTES", (200, 1_000, 1 << 20)),
    (replication, "WINDOW_BYTES", (200, 2_000, 8 << 20)),
    (install_snapshot, "CHUNK_BYTES", (5_000, 20_000, 256 << 10)),
    (install_snapshot, "WINDOW_CHUNKS", (1, 2, 4)),
    (install_snapshot, "GIVE_UP_AFTER", (2, 20)),
    (engine, "APPLY_AT_ONCE", (1, 3, 512)),
    (coordination, "PER_ENTRY_MAX", (1, 2, 1_000)),
    (proposals, "WINDOW", (1, 2, 4)),
    (proposals, "RETRY_AFTER", (2, 10)),
    (chunks, "CHUNK_BYTES", (1, 1_000, 256 << 10)),
    (chunks, "SEARCH_AT_ONCE", (2, 4_000)),
    (copy_feed, "STEP_BYTES", (1, 512 << 10)),
]

FIRST_NAMES = {
    (install_snapshot, "CHUNK_BYTES"): "PIECE_BYTES",
    (install_snapshot, "WINDOW_CHUNKS"): "WINDOW_PIECES",
    (coordination, "PER_ENTRY_MAX"): "PIECE",
}
"""A constant's name seeds its draw. Add a constant here when you rename it, or every seed gives another run."""


def draw(rng: random.Random, nodes: int) -> list[tuple[ModuleType, str, Any]]:
    """Draw the constants of a run. Each has its own random generator, so a new entry in `CHOICES` doesn't change the
    others."""
    seed = rng.getrandbits(64)
    most = (outcomes, "MAX_SESSIONS", (nodes + 1, nodes + 4, 1024))
    drawn = []
    for module, name, values in [*CHOICES, most]:
        own_rng = random.Random(f"{seed} {FIRST_NAMES.get((module, name), name)}")
        drawn.append((module, name, own_rng.choice(values)))
    return drawn


@contextmanager
def patched_limits(limits: list[tuple[ModuleType, str, Any]]) -> Iterator[None]:
    """Set module constants, and restore them at the end."""
    before = [(module, name, getattr(module, name)) for module, name, _ in limits]
    try:
        for module, name, value in limits:
            setattr(module, name, value)
        yield
    finally:
        for module, name, value in before:
            setattr(module, name, value)
