"""Keeps a node alive when its process is running out of memory, although the dict is within `max_dict_bytes`. Linux
only.

That happens if the heap is fragmented, or if the program around the node needs the memory.

Rules:

1. With less than two margins left, the node shrinks its watch history and its buffers for the disk, and warns.
2. With less than one, it refuses the large writes of its own callers, including attached and connected programs. The
   less is left, the smaller a write must be. So the values that make the process grow are stopped first, and smaller
   ones go on. The node still applies the log, and the cluster's limit stays as it is. Otherwise one leaking program
   would stop all others.
3. Freed memory often stays in the process, so the node asks for its release before it refuses anything. Not all of it
   can be released. So once the dict has shrunk, all values are accepted again, until the process grows noticeably.
4. The more memory is left, the less often it is measured.
"""

from collections.abc import Callable
from math import inf

from replidict.options import MiB
from replidict.runtime.logging_thread import Logger
from replidict.runtime.memory import release_freed_memory

logger = Logger(__name__)

MARGIN_SHARE = 1 / 8
"""The margin is this share of the memory."""

LARGEST_MARGIN = 64 * MiB
"""The largest margin, in bytes."""

SMALL_HISTORY = 8 * MiB
"""The size of the watch history while memory is short (rule 1)."""

SMALL_LOG = MiB
"""The size of the log's cache while memory is short (rule 1)."""

DOUBLINGS = 24
"""How often the size of the largest write doubles within the margin (rule 2)."""

SMALLEST_WRITE = 512
"""If the largest accepted write would be smaller than this many bytes, all values are refused."""

RELEASE_EVERY = 0.25
"""The shortest time between two releases of freed memory, in seconds."""

SHRUNK = 0.95
"""Values are accepted again once the dict has shrunk to this share of its peak size."""

FURTHER = 1 / 8
"""The process may then use this share of the remaining memory before values are refused again."""

LEAST = 1 / 4
"""With less than this share of the margin left, values are refused even if the dict has shrunk."""

FASTEST_GROWTH = 1024 * MiB
"""How fast a node can grow, in bytes per second. The time until the next measurement is based on this."""

PAUSES = (0.01, 5.0)
"""The shortest and the longest time between two measurements, in seconds."""


class MemoryGuard:
    """Decides whether a node is short of memory. For the node's thread."""

    def __init__(self, name: str, memory: int, measure: Callable[[], int | None]) -> None:
        """`measure` returns how many of the process's `memory` bytes are left, or None if that is unknown."""
        self._name = name
        self._memory = memory
        self._measure = measure
        self._margin = min(memory * MARGIN_SHARE, LARGEST_MARGIN)
        self._refuse_below = self._margin
        self.measure_at = -inf
        """When the free memory is measured next."""
        self._release_at = -inf
        self._peak_dict_bytes = 0  # the largest size of the dict since its shrinking last lifted a refusal
        self.is_short = False
        """Whether memory is so short that the caches must be small."""
        self.refusal: str | None = None
        """The message of `DictFull` while values are refused."""
        self.largest_write = 0
        """The size of the largest write that is accepted despite `refusal`, in bytes."""

    def step(self, now: float, dict_bytes: int) -> None:
        """Measure the free memory if that is due. Then decide whether the caches must shrink (`is_short`), and whether
        values are refused."""
        self._peak_dict_bytes = max(self._peak_dict_bytes, dict_bytes)
        if now < self.measure_at:
            return
        free = self._measure_free_bytes(now)
        shortest, longest = PAUSES
        if free is None:
            self.measure_at = now + longest
            return
        # Measure again before the fastest possible growth could make memory short.
        self.measure_at = now + min(max((free - 2 * self._margin) / FASTEST_GROWTH, shortest), longest)
        # Memory is short below two margins, and stays so up to three, so that the state doesn't flap.
        if free > 3 * self._margin:
            self.is_short = False
        elif free < 2 * self._margin and not self.is_short:
            self.is_short = True
            logger.warning("%s, so it shrinks its caches, and may soon refuse values", self._describe(free, dict_bytes))
        self._update_refusal(free, dict_bytes)

    def _update_refusal(self, free_bytes: int, dict_bytes: int) -> None:
        """Begin, continue or end the refusal of values, depending on the free memory. `_margin` is how much should stay
        free. The refusal ends only well above that, so that it doesn't flap, or when the dict has shrunk."""
        if free_bytes > (1 + FURTHER) * self._margin:  # well above the margin
            self._refuse_below = self._margin
            self.refusal = None
        elif free_bytes < self._refuse_below or self.refusal is not None:
            has_shrunk = dict_bytes < SHRUNK * self._peak_dict_bytes
            if has_shrunk and free_bytes >= LEAST * self._margin:
                # The memory of deleted values often stays in the process, where new values can reuse it. So accept
                # values again, until the free memory has fallen noticeably below its present amount.
                self._refuse_below = max((1 - FURTHER) * free_bytes, LEAST * self._margin)
                self._peak_dict_bytes = dict_bytes
                self.refusal = None
            else:
                self._refuse(free_bytes, dict_bytes)

    def _measure_free_bytes(self, now: float) -> int | None:
        """Return how much memory is left, after releasing freed memory if little is left."""
        free_bytes = self._measure()
        if free_bytes is None or free_bytes > (1 + FURTHER) * self._margin or now < self._release_at:
            return free_bytes
        self._release_at = now + RELEASE_EVERY
        release_freed_memory()
        return self._measure()

    def _refuse(self, free: int, dict_bytes: int) -> None:
        """Refuse writes above a size that shrinks with the free memory. Warn when the refusals begin."""
        # The limit falls exponentially: from 2**DOUBLINGS bytes with the whole margin free, to 1 with nothing free.
        largest = 1 << int(DOUBLINGS * max(free, 0) / self._margin)
        self.largest_write = largest if largest >= SMALLEST_WRITE else 0
        if self.refusal is None:
            why = (
                f"{self._describe(free, dict_bytes)}. Delete keys, lower the quotas of caches, give the process more "
                "memory, or restart it to free memory that is fragmented or leaked. The environment variable "
                "PYTHONMALLOC=malloc lets large values reuse the memory of small ones"
            )
            self.refusal = f"this write was not applied, because {why}"
            logger.warning("values are refused with DictFull, beginning with the largest, because %s", why)

    def _describe(self, left: int, dict_bytes: int) -> str:
        return (
            f"the process of {self._name} has only {max(left, 0) // MiB:,} of {self._memory // MiB:,} MiB of memory "
            f"left, with a dict of {dict_bytes // MiB:,} MiB"
        )
