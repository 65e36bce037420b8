"""Detects whether a large transfer is making progress between a connected process and its node.

A move to another node would make such a transfer start over, so `node_judge` waits for it. Large values or short scans
that follow each other quickly are not one transfer: a move loses little of them.
"""

from collections.abc import Hashable
from math import inf
from typing import NamedTuple

from replidict.client.running_clock import RunningClock
from replidict.local_copy.proposals import SLOWEST_LINE, InFlight
from replidict.transport.process_connections import DialedConnection

LARGE_BYTES = 3 * SLOWEST_LINE
"""On a slow but working network, a message of this size may take the whole `node_judge.ANSWER_TIMEOUT`."""

LONG = 1.5
"""A transfer is worth waiting for once it has taken this many seconds."""


class _Parts(NamedTuple):
    began_at: float
    last_at: float


class Transfers:
    """The transfers on one connection. All times are running times (see `running_clock`), unless they say otherwise."""

    def __init__(self, clock: RunningClock, now: float) -> None:
        self._clock = clock
        self.advanced_at = -inf
        """When a transfer that is worth waiting for last made progress."""
        self.is_uploading = False
        """Whether a large write is in flight."""
        self.uploaded_at = -inf
        """When the node's machine was last seen to take more of that write."""
        self.oldest_write = inf
        """When the oldest write in flight was made, on the process's clock, or inf if there is none."""
        self._upload_began = now  # when that write became the oldest
        self._delivered = 0  # how many bytes the node's machine had taken at the last look
        self._download_began = now  # when `_received` last grew
        self._received = 0
        self._answered_at = now  # when the last pong or part arrived
        self._in_parts: dict[Hashable, _Parts] = {}

    def on_pong(self, now: float) -> None:
        """Note that a pong has arrived. A transfer whose first part comes after it can't have begun before it."""
        self._answered_at = now

    def on_part(self, transfer: Hashable, now: float) -> None:
        """Note that a part of a scan or of an update has arrived. It counts as progress that is worth waiting for once
        the transfer has lasted `LONG` seconds, counted from the last answer before its first part."""
        parts = self._in_parts.get(transfer)
        began_at = self._answered_at if parts is None else parts.began_at
        self._in_parts[transfer] = _Parts(began_at, now)
        self._answered_at = now
        if now >= began_at + LONG:
            self.advanced_at = now

    def forget_parts(self, before: float) -> None:
        """Forget the scans and updates of which no part has arrived since this time."""
        self._in_parts = {transfer: parts for transfer, parts in self._in_parts.items() if parts.last_at > before}

    def observe_upload(self, connection: DialedConnection, writes: InFlight | None) -> None:
        """Check whether a large write is in flight, and whether it has made progress since the last call."""
        now = self._clock.now
        oldest_write, largest_batch = writes or (inf, 0)
        if oldest_write != self.oldest_write:  # the previous one was answered, so this is another upload
            self.oldest_write = oldest_write
            self._upload_began = now
        self.is_uploading = largest_batch >= LARGE_BYTES
        if self.is_uploading and self._upload_advances(connection, largest_batch) and now >= self._upload_began + LONG:
            self.advanced_at = now

    def _upload_advances(self, connection: DialedConnection, size: int) -> bool:
        """Whether the node's machine has taken more of a batch of `size` bytes. Once all of it has left this machine,
        a proxy may still hold it, so it counts as advancing for as long as the slowest network would need."""
        delivered_before = self._delivered
        self._delivered, undelivered = connection.progress()
        if not undelivered:
            last_seen_at = max(self._clock.at(self.oldest_write), self.uploaded_at)
            return self._clock.now < last_seen_at + size / SLOWEST_LINE
        has_advanced = self._delivered > delivered_before
        if has_advanced:
            self.uploaded_at = self._clock.now
        return has_advanced

    def observe_download(self, connection: DialedConnection, received: int) -> None:
        """Check whether a large message is arriving. `received` grows with each complete entry or update."""
        now = self._clock.now
        if received != self._received:  # the previous message is complete, so this is another download
            self._received = received
            self._download_began = now
        if connection.arriving >= LARGE_BYTES and now >= self._download_began + LONG:
            self.advanced_at = max(self.advanced_at, self._clock.at(connection.received_at))
