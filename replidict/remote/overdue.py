"""Tells when a connected process has waited too long for its node, although bytes may still be arriving.

Rules:

1. The process leaves its node when its oldest unanswered ping or write is `PATIENCE` seconds old.
2. A write counts only while the way from the process to the leader is slow, and `SLOWER` times as slow as the way from
   the leader to its majority. Otherwise the write would wait just as long on any other node.
3. Nothing is overdue behind a large transfer that makes progress, because a move would make it start over. Large
   values or short scans that follow each other quickly are not one transfer: a move loses little of them.
4. Moving doesn't help if the process's own line is slow. So each move doubles the patience, until answers have been
   prompt for `WELL_AFTER` seconds, or the leader changes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from math import inf

from replidict.copy.proposals import SLOWEST_LINE, InFlight
from replidict.protocol.copy_messages import Pong
from replidict.remote.node_search import DialedConnection

PATIENCE = 3.0  # seconds
PROMPT = 1.0  # seconds
WELL_AFTER = 16.0  # seconds
SLOWER = 4

LARGE_BYTES = int(PATIENCE * SLOWEST_LINE)
"""A message of this size is a large transfer: it may take too long on a line that works."""

LONG = PATIENCE / 2
"""A transfer is worth waiting for once it has taken this many seconds."""


class Overdue:
    """The answers for which one process waits. All times are on its own clock."""

    def __init__(self) -> None:
        self.patience = PATIENCE
        self._late_at = -inf
        self.reset(-inf)

    def reset(self, now: float) -> None:
        """Start counting afresh, for a new connection."""
        self._pings: deque[float] = deque()  # when the unanswered ones were sent
        self._ping_since = inf
        self._write_since = inf
        self._counts_from = now
        self._staleness = 0.0  # the age of the node's copy, as of when its last answer arrived
        self._leader_age = 0.0
        self._delivered = 0
        self._received = 0
        self._upload_began = now  # when the oldest write, and `received`, last changed
        self._download_began = now
        self._arrived_at = now  # of the last pong or part
        self._transfers: dict[Hashable, tuple[float, float]] = {}  # when each began, and when its last part arrived
        self.is_uploading = False
        """Whether a large write is in flight."""
        self.uploaded_at = -inf
        """When the node's machine was last seen to take more of that write."""

    @property
    def due(self) -> float:
        """When to leave the node, unless it answers first (rules 1 and 2)."""
        since = min(self._ping_since, self._write_since) if self._is_on_the_links else self._ping_since
        return max(since, self._counts_from) + self.patience

    @property
    def _is_on_the_links(self) -> bool:
        """Whether a link may be what delays the writes (rule 2)."""
        unanswered_for = self._pings[-1] - self._pings[0] if self._pings else 0.0
        return self._is_slow(max(self._staleness, unanswered_for))

    def _is_slow(self, seconds: float) -> bool:
        return seconds > max(PROMPT, SLOWER * self._leader_age)

    def lag(self) -> float | None:
        """Return how old the leader's news was in the last pong, if a link is to blame (rule 2). Thread-safe."""
        seconds = self._staleness
        return seconds if self._is_slow(seconds) and seconds < inf else None

    def is_excused(self, now: float) -> bool:
        """Whether the node has just had an excuse, such as a large transfer that a move would make start over."""
        return now < self._counts_from + PROMPT

    def ping_wait(self, now: float) -> float:
        """Return the age of the oldest unanswered ping, or 0. Thread-safe."""
        return max(now - self._ping_since, 0.0)

    def on_ping(self, now: float) -> None:
        """Note that a ping was sent on the main connection."""
        self._pings.append(now)
        self._ping_since = self._pings[0]

    def on_pong(self, pong: Pong, now: float) -> None:
        """Note an answer on the main connection. The node may have skipped earlier pings."""
        while self._pings and self._pings[0] <= pong.echo:
            self._pings.popleft()
        self._ping_since = self._pings[0] if self._pings else inf
        self._arrived_at = now
        self._staleness = now - pong.echo + pong.age
        self._leader_age = pong.leader_age
        if now - pong.echo > PROMPT or self._is_on_the_links:
            self._late_at = now
        elif now >= self._late_at + WELL_AFTER:
            self.patience = PATIENCE

    def on_part(self, transfer: Hashable, now: float) -> None:
        """Note that a part of a scan or an update has arrived (rule 3)."""
        began, _ = self._transfers.get(transfer, (self._arrived_at, now))
        self._transfers[transfer] = (began, now)
        self._arrived_at = now
        if now >= began + LONG:
            self.excuse(now)

    def observe(self, connection: DialedConnection, writes: InFlight | None, received: int, now: float) -> None:
        """Look at what is on its way. `received` grows with each whole entry or update. Call this with each ping, and
        before acting on `due`."""
        self._transfers = {each: times for each, times in self._transfers.items() if now < times[1] + self.patience}
        since, size = writes or (inf, 0)
        if since != self._write_since:
            self._write_since = since
            self._upload_began = now
        if received != self._received:
            self._received = received
            self._download_began = now
        self.is_uploading = size >= LARGE_BYTES
        if self.is_uploading and self._upload_advances(connection, size, now) and now >= self._upload_began + LONG:
            self.excuse(now)
        if connection.arriving >= LARGE_BYTES and now >= self._download_began + LONG:
            self.excuse(connection.received_at)

    def _upload_advances(self, connection: DialedConnection, size: int, now: float) -> bool:
        before = self._delivered
        self._delivered, left = connection.progress()
        if not left:  # the write is out of sight, perhaps in the buffer of a proxy
            return now < max(self._write_since, self.uploaded_at) + size / SLOWEST_LINE
        if self._delivered > before:
            self.uploaded_at = now
        return self._delivered > before

    def excuse(self, until: float) -> None:
        """Don't hold the time before `until` against the node."""
        self._counts_from = max(self._counts_from, until)

    def postpone(self, until: float) -> None:
        """Don't leave the node before `until`, but keep counting."""
        self.excuse(until - self.patience)

    def on_move(self, now: float) -> None:
        """Be more patient with the next node (rule 4)."""
        self.patience = 2 * self.patience
        self._late_at = now
