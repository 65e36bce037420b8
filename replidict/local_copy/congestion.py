"""Congestion control: how much a process may have in flight, and which of its queued writes are too late to be sent.

A write that was sent can't be taken back, and delays the writes and renewals of all other programs. So a backlog must
stay in the process that causes it.

Rules:

1. The size of batches follows their latency, like the window of a delay-based TCP. It grows while they are confirmed
   within the target, and shrinks when they take longer. It grows faster while they take hardly longer than an empty
   command, because a timeout may allow only a few round trips to a distant cluster.
2. The target is `QUEUEING` plus the latency of a small batch, so that a distant cluster or a slow disk still gets
   large batches. A small batch may also be slow because of other programs, so the target exceeds its limit
   only if no batch has ever been faster.
3. A process is behind if a batch is confirmed while writes that did not fit into it are still queued. Only then are
   writes dropped, and errors blame overload. A failover or a stalled disk alone causes neither.
4. Only batches that are confirmed while writes are queued are measured, so a write on its own pays nothing.
5. Writes are dropped with time to spare only if later ones can take their place. A single burst is sent for as long as
   it can be confirmed.
"""

from collections import deque
from math import inf

QUEUEING = 0.2
"""How long batches should wait in the cluster at most, in seconds."""

LONGEST_TARGET = 1.0
"""The upper limit of the target latency of a batch, in seconds."""

LONG_TIMEOUT = 10.0
"""If the writes have at least this timeout, in seconds, `LONGEST_TARGET` is doubled. That helps if the cluster or the
network has become slow."""

SMALL_BYTES = 4 * 1024
"""A batch of up to this size is small enough to measure the base latency. It is also the initial size limit."""

STEP_BYTES = 1024
"""Added to each new size limit, so that competing processes end up with equal shares."""

FASTEST_GROWTH = 8
"""The largest factor by which the size limit grows at once, while batches take hardly longer than an empty command."""

UNNOTICED = QUEUEING / 4
"""The delay that such fast growth may add to each batch, in seconds."""

SAMPLES = 9
"""The expected latency is the median of this many batches. A single stall delays less than half of them."""

SPARE = 0.1
"""The share of its timeout that a write must have left, besides twice the expected latency. If the process has been
behind for less than the timeout, as after an outage, it is this share of that time."""

STALL = 1.0
"""A short timeout gets a larger share, so that its writes survive a stall of this many seconds."""

MOST_SPARE = 0.3
"""The largest such share."""

BARELY = 1.25
"""If no later write could take its place, a write is still sent as long as it has this many times the expected latency
left."""


class Congestion:
    """What one process has learned from the latency of its batches. Only the node's thread changes it."""

    def __init__(self, most_bytes: int) -> None:
        self._most_bytes = most_bytes
        self.batch_bytes = min(SMALL_BYTES, most_bytes)
        """The size limit of the next batch. A larger write is sent alone."""
        self.behind_until = -inf
        """The time until which the process counts as behind, unless another batch is confirmed first. A process is
        behind while it makes writes faster than the cluster confirms them."""
        self.round_trip = 0.0
        """The latency of the command that opened the session, or of a later one that was faster."""
        self._base_latency = inf  # of the last small batch, or of a later one that was faster
        self._lowest_latency = inf
        self._latencies = deque([0.0] * SAMPLES, SAMPLES)  # of the most recent batches
        self._expected_latency = 0.0  # their median
        self._full_batch_sent_at = -inf  # when the last confirmed batch that left writes in the queue was sent
        self._behind_since = -inf
        self._dropped_at = -inf  # when a write was last dropped for having too little time left

    def measure(
        self, size: int, write_count: int, sent_at: float, now: float, queued_since: float, timeout: float
    ) -> None:
        """Learn from a batch that has just been confirmed: adjust the size limit, and decide whether the process is
        *behind*, which means that it makes writes faster than the cluster confirms them.

        `write_count` counts a write and its `before` operation as one, because they always share a batch.
        `queued_since` is when the oldest queued write was made, and `timeout` is how long the queued writes may take.
        """
        latency = max(now - sent_at, 1e-6)  # never 0, because `_resize` divides by it
        # The base latency is that of a batch that could hardly be smaller, or of any batch that was faster.
        if latency < self._base_latency or size <= SMALL_BYTES or write_count == 1:
            self._base_latency = latency
        self._lowest_latency = min(self._lowest_latency, latency)
        self.round_trip = min(self.round_trip, latency)
        self._resize(size, latency, self._target_latency(timeout))
        self._latencies.append(latency)

        if queued_since <= sent_at:  # a write was already queued when this batch was sent, and didn't fit into it
            self._full_batch_sent_at = sent_at
            if now >= self.behind_until:  # the process has only just fallen behind
                self._behind_since = now
            self._expected_latency = sorted(self._latencies)[SAMPLES // 2]  # the median
            # It counts as behind for long enough that the next batch should be confirmed by then.
            self.behind_until = now + 2 * self._expected_latency + LONGEST_TARGET
        else:
            self.behind_until = -inf

    def _target_latency(self, timeout: float) -> float:
        """Return how long a batch should take: `QUEUEING` more than a small batch, up to a limit. The limit is exceeded
        only if no batch has ever been that fast."""
        limit = 2 * LONGEST_TARGET if timeout >= LONG_TIMEOUT else LONGEST_TARGET
        target = min(self._base_latency + QUEUEING, limit)
        return max(target, self._lowest_latency + QUEUEING)

    def _resize(self, size: int, latency: float, target: float) -> None:
        """Adjust `batch_bytes`, the size limit of batches, so that a batch takes about `target` seconds. The last one
        had `size` bytes, and took `latency` seconds."""
        # The factor by which this batch could have been larger, or should have been smaller, to meet the target.
        growth = min(target / latency, 2)
        delay = latency - self.round_trip
        if delay < UNNOTICED:  # the batch took hardly longer than an empty command, so grow faster
            fast_growth = UNNOTICED / max(delay, UNNOTICED / FASTEST_GROWTH)
            growth = max(growth, fast_growth)
        estimate = min(int(size * growth) + STEP_BYTES, self._most_bytes)  # the size that should meet the target
        if latency > target:  # the batch was too slow, so the limit may only shrink
            self.batch_bytes = min(self.batch_bytes, estimate)
            return
        # One increase may be too small for another write to fit, so the next batch would have the same size. Therefore
        # add each increase to the limit, up to about twice this batch's size.
        accumulated = min(self.batch_bytes + estimate - size, 2 * size + STEP_BYTES, self._most_bytes)
        self.batch_bytes = max(self.batch_bytes, estimate, accumulated)

    def on_new_route(self) -> None:
        """Forget how slow the previous node or leader was, so that no write is dropped because of it."""
        self._latencies.extend([0.0] * SAMPLES)
        self.behind_until = -inf

    def drops(self, queued_at: float, timeout: float, deadline: float, last_deadline: float, now: float) -> bool:
        """Decide whether to drop a write that was queued at `queued_at`, because it is unlikely to be confirmed by its
        `deadline`. If so, note the time. `last_deadline` is when the newest queued write times out."""
        if now >= self.behind_until or queued_at > self._full_batch_sent_at:
            return False  # the process is not behind, or this write has not had to wait for a whole batch

        # A write needs twice the expected latency, plus a margin that is a share of its timeout. The share is chosen to
        # outlast a stall of `STALL` seconds, but stays between `SPARE` and `MOST_SPARE`. The margin is smaller if the
        # process has only just fallen behind.
        spare_share = MOST_SPARE if MOST_SPARE * timeout <= STALL else max(STALL / timeout, SPARE)
        spare_time = spare_share * min(timeout, now - self._behind_since)
        time_needed = 2 * self._expected_latency + spare_time

        # In a single burst, no later write could take this one's place. So send it unless it would time out anyway.
        newest_is_late_too = last_deadline < now + time_needed + QUEUEING
        has_dropped = self._dropped_at >= self._behind_since
        if newest_is_late_too and not has_dropped:
            time_needed = BARELY * self._expected_latency

        is_late = deadline < now + time_needed
        if is_late:
            self._dropped_at = now
        return is_late
