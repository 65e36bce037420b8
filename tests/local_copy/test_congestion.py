"""Which queued writes a process drops when it is behind."""

from math import inf

import pytest

from replidict.local_copy.congestion import Congestion

LATENCY = 0.125


@pytest.mark.parametrize(
    ("timeout", "behind_for", "spare"),
    [(1, 60, 0.3), (3, 60, 0.9), (5, 60, 1), (10, 60, 1), (30, 60, 3), (5, 2, 0.4)],
)
def test_a_write_is_sent_only_with_time_to_spare(timeout, behind_for, spare):
    """A process that has fallen behind drops a queued write unless it has time to spare: one second, but at least 10 %
    and at most 30 % of its timeout. The margin is smaller if the process has only just fallen behind.
    """
    congestion = Congestion(most_bytes=2**20)
    for batch in range(int(behind_for / LATENCY) + 1):
        now = batch * LATENCY
        congestion.measure(4096, 10, sent_at=now - LATENCY, now=now, queued_since=-inf, timeout=timeout)

    def drops(left):
        """Return whether a write is dropped that has `left` seconds until its timeout."""
        return congestion.drops(now + left - timeout, timeout, now + left, last_deadline=now + timeout, now=now)

    needed = 2 * LATENCY + spare
    assert not drops(needed + 0.01)
    assert drops(needed - 0.01)
