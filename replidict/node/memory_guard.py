"""Keeps a node alive when its process nears its memory limit although the dict is within its own. Linux only.

That happens if the heap is fragmented, or if the program around the node needs the memory.

Rules:

1. With less than two margins left, the node shrinks its watch history and its cache of the log, and warns.
2. With less than one, it refuses the values of its own callers, including attached and connected programs. It still
   applies the log, and the cluster's limit stays as it is. Otherwise one leaking program would stop all others.
3. Freed memory often stays in the process. So once the dict has shrunk, values are accepted again for as long as they
   fit into that memory, which shows in the process not growing much further.
4. The more memory is left, the less often it is measured.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from replidict.options import MiB
from replidict.runtime.logging_thread import Logger

logger = Logger(__name__)

MARGIN_SHARE, LARGEST_MARGIN = 1 / 8, 64 * MiB
"""The margin is this share of the memory, but at most this many bytes."""

SMALL_HISTORY, SMALL_LOG = 8 * MiB, MiB
"""The sizes of the caches while memory is short (rule 1)."""

SHRUNK, FURTHER, LEAST = 0.95, 1 / 8, 1 / 4
"""For rule 3: the share of its size to which the dict must shrink, the share of the remaining memory that the process
may then use, and the share of the margin that it may never use."""

FASTEST_GROWTH, PAUSES = 1024 * MiB, (0.01, 5.0)
"""For rule 4: how fast a node can grow in bytes per second, and the shortest and the longest pause in seconds."""


class MemoryGuard:
    """Decides whether a node is short of memory. For the node's thread."""

    def __init__(self, name: str, memory: int, measure: Callable[[], int | None]) -> None:
        """`measure` returns how many of the process's `memory` bytes are left, or None if that is unknown."""
        self._name, self._memory, self._measure = name, memory, measure
        self._margin = self._least_left = min(memory * MARGIN_SHARE, LARGEST_MARGIN)
        self._due = -inf
        self._refused_size = 0
        self.is_short = False
        """Whether the caches must be small (rule 1)."""
        self.refusal: str | None = None
        """The message of `DictFull` while values are refused (rule 2)."""

    def step(self, now: float, dict_bytes: int) -> None:
        """Measure the memory if that is due, and update `is_short` and `refusal`."""
        has_shrunk = self.refusal is not None and dict_bytes < SHRUNK * self._refused_size
        if now < self._due and not has_shrunk:
            return
        left, (shortest, longest) = self._measure(), PAUSES
        if left is None:
            self._due = now + longest
            return
        self._due = now + min(max((left - 2 * self._margin) / FASTEST_GROWTH, shortest), longest)
        if left > 3 * self._margin:
            self.is_short = False
        elif left < 2 * self._margin and not self.is_short:
            self.is_short = True
            logger.warning("%s, so it shrinks its caches, and may soon refuse values", self._describe(left, dict_bytes))
        if left > (1 + FURTHER) * self._margin:
            self._least_left = self._margin
            self.refusal = None
        elif has_shrunk and left >= LEAST * self._margin:
            self._least_left = max((1 - FURTHER) * left, LEAST * self._margin)
            self.refusal = None
        elif left < self._least_left and self.refusal is None:
            why = (
                f"{self._describe(left, dict_bytes)}. Delete keys, give the process more memory, or restart it to free "
                "memory that is fragmented or leaked"
            )
            self._refused_size = dict_bytes
            self.refusal = f"this write was not applied, because {why}"
            logger.warning("values are refused with DictFull, because %s", why)

    def _describe(self, left: int, dict_bytes: int) -> str:
        return (
            f"the process of {self._name} has only {max(left, 0) // MiB:,} of {self._memory // MiB:,} MiB of memory "
            f"left, with a dict of {dict_bytes // MiB:,} MiB"
        )
