"""Decides whether the node of a connected process is current. A node may answer pings although it is far behind its
cluster.

Rules:

1. A node is current if its answer to a ping says that its copy is recent.
2. Otherwise, it may only have a long heartbeat interval, or be applying entries. So the process requests a read index,
   and the node is current once it has applied the log up to there.
3. The lag is measured with the times at which the answered pings were sent. So a slow network between the process and
   the node doesn't count as lag.
"""

from math import inf

from replidict.messages import copy_messages as msg

RECENT = 1.0
"""A copy is current if it includes all writes that were acknowledged this many seconds ago."""


class NodeHealth:
    """What one connection has shown about its node. The caller chooses the clock."""

    def __init__(self) -> None:
        self.first_current: int | None = None
        """A copy that has applied the log up to this index was current at some time since the connection was made."""
        self.is_current = True
        """False while the node has to prove that it is current."""
        self._behind_since = -inf  # when `is_current` last became False
        self._read_index: int | None = None
        self._ping_sent_at = -inf  # when the last answered ping was sent

    @property
    def lag(self) -> float:
        """For how many seconds the node has failed to prove that it is current."""
        return 0.0 if self.is_current else max(self._ping_sent_at - self._behind_since, 0.0)

    @property
    def needs_read_index(self) -> bool:
        """Whether to request a read index, and to pass it to `on_read_index`."""
        return not self.is_current and self._read_index is None

    def on_pong(self, pong: msg.Pong, ping_sent_at: float, now: float) -> None:
        """Note the node's answer to a ping. The node is current if its copy is recent (`pong.age`), or if it has
        applied the log up to the read index that was requested to check it."""
        if ping_sent_at < self._ping_sent_at:
            return  # a later ping was answered first, on the other connection
        self._ping_sent_at = ping_sent_at
        if pong.age <= RECENT:
            self._note_current(pong.index)
        if pong.age <= RECENT or (self._read_index is not None and pong.applied >= self._read_index):
            self.is_current = True
            self._read_index = None
        elif self.is_current:
            self.is_current = False
            self._behind_since = now

    def on_read_index(self, index: int | None) -> None:
        """Note a read index. The node is current once it has applied the log up to there."""
        if index is not None and self.needs_read_index:
            self._read_index = index
            self._note_current(index)

    def forgive_lag(self) -> None:
        """Count the lag from zero again, because the node has had no chance to catch up."""
        self._behind_since = max(self._behind_since, self._ping_sent_at)

    def _note_current(self, index: int) -> None:
        if self.first_current is None:
            self.first_current = index
