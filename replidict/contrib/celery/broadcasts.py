"""Broadcasts: events, control commands and their replies, and the messages of other fanout exchanges.

A listener registers itself, and watches a key. A sender finds the listeners in its own copy, and announces the message
on their keys. So nothing is written if nobody listens, and no message is ever stored.

A message that exceeds `max_value_bytes` is sent in chunks. Each is a list: an id, the whole length, and some text.
"""

import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Any

from replidict import DictFull, DiskFull, Event, HistoryLost, Registration
from replidict.api.for_adapters.messaging import NewValues, announce
from replidict.contrib.celery.chunks import write_in_chunks
from replidict.contrib.celery.site import ClusterAccess, Dict, logger
from replidict.errors import ValueTooLarge

REGISTER_EVERY = 3.0
"""How often a listener tries to register itself while the dict is full, in seconds."""

UNFINISHED_FOR = 60.0
"""How long a listener waits for the next chunk of a message, in seconds."""


class BroadcastListener:
    """Receives the broadcasts of an exchange whose routing keys match a pattern, in which `#` stands for any text."""

    def __init__(
        self, cluster: ClusterAccess, d: Dict, exchange: str, pattern: str, wake: Callable[[], object]
    ) -> None:
        self._cluster = cluster
        self._d = d
        self._exchange = exchange
        self._pattern = pattern
        self._registration: Registration[str] | None = None
        self._register_at = 0.0
        self._partial_messages: dict[str, tuple[str, float]] = {}  # the text so far and its deadline, by id
        d.barrier()  # so that the watch begins now
        self._messages = NewValues(d, cluster.folder("broadcasts", exchange) + pattern, wake)
        try:
            self._register()
        except BaseException:
            self._messages.close()
            raise

    def _register(self) -> None:
        """Tell senders of this listener. A full dict must not stop a worker, which is what empties the queues."""
        key = self._cluster.folder("routes", "listeners", self._exchange) + uuid.uuid4().hex
        try:
            self._registration = self._d.register(key, self._pattern, ttl=self._cluster.ttl)
        except (DictFull, DiskFull) as error:
            if not self._register_at:  # warn only of the first failure
                logger.warning(
                    "this process may miss the broadcasts of %r until there is room: %s", self._exchange, error
                )
            self._register_at = time.monotonic() + REGISTER_EVERY

    def take(self) -> str | None:
        """Return the next message, or None if there is none yet."""
        # Senders write only to registered listeners, so retry a registration that is missing.
        if self._registration is None and time.monotonic() >= self._register_at:
            self._register()
        while (event := self._next_event()) is not None:
            message: str | None
            match event.value:
                case [str(message_id), int(length), str(chunk)]:  # a large message arrives in chunks
                    message = self._join(message_id, length, chunk)
                case whole:
                    message = whole
            if message is not None:
                return message
        if self._partial_messages:
            self._drop_overdue()
        return None

    def _next_event(self) -> Event[str, Any] | None:
        while True:
            try:
                return self._messages.take()
            except HistoryLost:
                logger.warning(
                    "this process was disconnected or too slow, and may have missed broadcasts of %r", self._exchange
                )

    def _join(self, message_id: str, length: int, chunk: str) -> str | None:
        """Add a chunk to its message, and return the message if it is complete."""
        text = self._partial_messages.pop(message_id, ("", 0))[0] + chunk
        if len(text) == length:
            return text
        self._partial_messages[message_id] = text, time.monotonic() + UNFINISHED_FOR
        return None

    def _drop_overdue(self) -> None:
        for name, (_, deadline) in list(self._partial_messages.items()):
            if time.monotonic() > deadline:
                del self._partial_messages[name]
                logger.warning("only a part of a large broadcast of %r has arrived, and is ignored", self._exchange)

    def close(self) -> None:
        """Stop listening."""
        self._messages.close()
        if self._registration is not None:
            self._registration.close()


def broadcast(cluster: ClusterAccess, d: Dict, exchange: str, routing_key: str, message: str, wait: bool) -> None:
    """Send a message to those who listen. With `wait`, it reaches all who began to listen before the call."""
    if wait:
        d.barrier()
    for pattern in {pattern for _, pattern in d.scan(cluster.folder("routes", "listeners", exchange))}:
        if pattern == routing_key or (is_pattern(pattern) and fnmatchcase(routing_key, pattern.replace("#", "*"))):
            _announce_whole(d, cluster.folder("broadcasts", exchange) + pattern, message, wait)


def _announce_whole(d: Dict, key: str, message: str, wait: bool) -> None:
    """Announce a message, in as many chunks as it takes."""
    with suppress(ValueTooLarge):
        announce(d, key, message, wait)
        return
    message_id = uuid.uuid4().hex
    write_in_chunks(message, lambda _, chunk: announce(d, key, [message_id, len(message), chunk], wait))


def is_pattern(routing_key: str) -> bool:
    """Whether a routing key has wildcards."""
    return "#" in routing_key or "*" in routing_key
