"""Detects whether a large transfer is making progress between a connected process and its node.

A move to another node would make such a transfer start over, so `node_judge` waits for it. Large values or short scans
that follow each other quickly are not one transfer: a move loses little of them.
"""

from collections.abc import Callable, Hashable
from math import inf
from typing import NamedTuple

from replidict.local_copy.proposals import SLOWEST_LINE

LARGE_BYTES = 3 * SLOWEST_LINE
"""On a slow but working network, a message of this size may take the whole `node_judge.ANSWER_TIMEOUT`."""

LONG = 1.5
"""A transfer is worth waiting for once it has taken this many seconds."""


class _Parts(NamedTuple):
    began_at: float
    last_at: float


class Transfers:
    """The transfers on one connection. All times are running times (see `running_clock`)."""

    def __init__(self, now: float) -> None:
        self.advanced_at = -inf
        """When a transfer that is worth waiting for last made progress."""
        self.is_uploading = False
        """Whether a large write is in flight."""
        self.uploaded_at = -inf
        """When the node's machine was last seen to take more of that write."""
        self._upload_began = now
        self._delivered = 0
        self._download_began = now
        self._received = 0
        self._answered_at = now  # when the last pong or part arrived
        self._in_parts: dict[Hashable, _Parts] = {}

    def on_pong(self, now: float) -> None:
        """Note that a pong has arrived. A transfer whose first part comes after it can't have begun before it."""
        self._answered_at = now

    def on_part(self, transfer: Hashable, now: float) -> None:
        """Note that a part of a scan or of an update has arrived."""
        parts = self._in_parts.get(transfer)
        began_at = self._answered_at if parts is None else parts.began_at
        self._in_parts[transfer] = _Parts(began_at, now)
        self._answered_at = now
        if now >= began_at + LONG:
            self.advanced_at = now

    def forget_parts(self, before: float) -> None:
        """Forget the scans and updates of which no part has arrived since this time."""
        self._in_parts = {transfer: parts for transfer, parts in self._in_parts.items() if parts.last_at > before}

    def on_next_write(self, now: float) -> None:
        """Note that another write has become the oldest one in flight."""
        self._upload_began = now

    def observe_upload(self, size: int, since: float, progress: Callable[[], tuple[int, int]], now: float) -> None:
        """Look at the writes in flight. The largest batch has `size` bytes, and the oldest write was made at `since`.
        `progress` is that of the connection."""
        self.is_uploading = size >= LARGE_BYTES
        if self.is_uploading and self._upload_advances(size, since, progress, now) and now >= self._upload_began + LONG:
            self.advanced_at = now

    def _upload_advances(self, size: int, since: float, progress: Callable[[], tuple[int, int]], now: float) -> bool:
        before = self._delivered
        self._delivered, left = progress()
        if not left:  # the write is out of sight, perhaps in the buffer of a proxy
            return now < max(since, self.uploaded_at) + size / SLOWEST_LINE
        if self._delivered > before:
            self.uploaded_at = now
        return self._delivered > before

    def observe_download(self, size: int, received: int, received_at: float, now: float) -> None:
        """Look at the message that is arriving. It has `size` bytes, and the last of them came at `received_at`.
        `received` grows with each whole entry or update."""
        if received != self._received:
            self._received = received
            self._download_began = now
        if size >= LARGE_BYTES and now >= self._download_began + LONG:
            self.advanced_at = max(self.advanced_at, received_at)
