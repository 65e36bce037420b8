"""Congestion control: how much a process may have in flight, and which of its queued writes are too late to be sent.

A write that was sent can't be taken back, and delays the writes and renewals of all other programs. So a backlog must
stay in the process that causes it.

Rules:

1. The size of batches follows their latency, like the window of a delay-based TCP. It grows while they are confirmed
   within the target, and shrinks when they take longer.
2. The target is `QUEUEING` plus the latency of a small batch, so that a distant cluster or a slow disk still gets
   large batches. A small batch may also be slow because of other programs, so the target exceeds `LONGEST_TARGET`
   only if no batch has ever been faster.
3. A process is behind if a batch is confirmed while writes that did not fit into it are still queued. Only then are
   writes dropped, and errors blame overload. A failover or a stalled disk alone causes neither.
4. Only batches that are confirmed while writes are queued are measured, so a write on its own pays nothing.
"""

from __future__ import annotations

from collections import deque
from math import inf

QUEUEING, LONGEST_TARGET = 0.2, 1.0
"""How long batches should wait in the cluster at most, and the limit of the target (rule 2), in seconds."""

SMALL_BYTES = 4 * 1024
"""The size up to which a batch is small (rule 2). A process begins with such batches."""

STEP_BYTES = 1024
"""Added to each new size limit, so that competing processes end up with equal shares."""

SAMPLES = 9
"""The expected latency is the median of this many batches. A single stall delays less than half of them."""

SPARE = 0.1
"""The share of its timeout that a write must have left, besides twice the expected latency."""


class Congestion:
    """What one process has learned from the latency of its batches. Only the node's thread changes it."""

    def __init__(self, most_bytes: int) -> None:
        self._most_bytes = most_bytes
        self.batch_bytes = min(SMALL_BYTES, most_bytes)
        """The size limit of the next batch. A larger write is sent alone."""
        self.behind_until = -inf
        """The time until which the process counts as behind, unless another batch is confirmed first (rule 3)."""
        self._base_latency = self._fastest = inf
        self._latencies = deque([0.0] * SAMPLES, SAMPLES)
        self._needed = 0.0
        self._sent_at = -inf

    def measure(self, size: int, writes: int, sent_at: float, now: float, queued_since: float) -> None:
        """Learn from a batch that has just been confirmed. `queued_since` is when the oldest queued write was made."""
        latency = max(now - sent_at, 1e-6)
        if latency < self._base_latency or size <= SMALL_BYTES or writes == 1:
            self._base_latency = latency
        self._fastest = min(self._fastest, latency)
        target = max(min(self._base_latency + QUEUEING, LONGEST_TARGET), self._fastest + QUEUEING)
        fitting = min(int(size * min(target / latency, 2)) + STEP_BYTES, self._most_bytes)
        self.batch_bytes = max(self.batch_bytes, fitting) if latency <= target else min(self.batch_bytes, fitting)
        self._latencies.append(latency)
        if queued_since <= sent_at:
            self._sent_at = sent_at
            self._needed = 2 * sorted(self._latencies)[SAMPLES // 2]
            self.behind_until = now + self._needed + LONGEST_TARGET
        else:
            self.behind_until = -inf

    def is_too_late(self, since: float, timeout: float, now: float) -> bool:
        """Whether a write that was queued at `since` has too little time left to be confirmed."""
        return now < self.behind_until and since <= self._sent_at and since + (1 - SPARE) * timeout < now + self._needed
