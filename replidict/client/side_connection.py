"""A second connection to the node, for small, urgent messages.

On a slow line, a large value can occupy the main connection for longer than a lease lasts, in either direction. Most
of that queue is in the buffers of the operating systems, where nothing can overtake it. The side connection exists only
while answers on the main one are overdue. Its messages may be lost, so their senders repeat them.
"""

from collections.abc import Callable
from math import inf

from replidict.client.node_search import ATTEMPT_TIMEOUT
from replidict.errors import ReplidictError
from replidict.transport.process_connections import DialedConnection

PAUSE_AFTER_FAILURE = 1.0  # seconds


class SideConnection:
    """Connects when there is something to send, and disconnects when nothing has arrived for a while."""

    def __init__(self, dial: Callable[[], DialedConnection], clock: Callable[[], float]) -> None:
        self._dial = dial
        self._clock = clock
        self._connection: DialedConnection | None = None
        self._dialed_at = -inf
        self._unsent: list[bytes] = []

    def send(self, body: bytes) -> None:
        """Send a message as soon as the connection is open, unless it has just failed."""
        if self._connection is None:
            if self._clock() < self._dialed_at + PAUSE_AFTER_FAILURE:
                return
            self._dialed_at = self._clock()
            try:
                self._connection = self._dial()
            except ReplidictError:
                return
        self._unsent.append(body)
        self.step()

    def step(self) -> None:
        """Send the messages that have waited for the handshake, or close the connection if it is idle or broken."""
        if (connection := self._connection) is None:
            return
        try:
            if connection.poll_handshake():
                while self._unsent:
                    connection.send(self._unsent.pop(0))
        except ReplidictError:
            self.close()
        if self._clock() >= max(self._dialed_at, connection.received_at) + ATTEMPT_TIMEOUT:
            self.close()

    def close(self) -> None:
        """Close the connection. Idempotent."""
        if self._connection is not None:
            self._connection.close()
        self._connection = None
        self._unsent = []
