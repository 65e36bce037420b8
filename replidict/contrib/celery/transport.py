"""`ReplidictTransport`: the kombu transport for `replidict://`. It connects, and delivers what its channels receive,
either in Celery's event loop or in `drain_events`."""

import os
import socket
import threading
import time
from contextlib import ExitStack, suppress
from functools import cached_property
from math import inf
from typing import Any, override

from celery import signals
from celery.exceptions import ImproperlyConfigured
from kombu.transport import virtual

from replidict import ReplicatedDict, ReplidictError, __version__
from replidict.contrib.celery.broadcasts import BroadcastListener
from replidict.contrib.celery.channel import ReplidictChannel
from replidict.contrib.celery.chunks import Payload
from replidict.contrib.celery.site import ClusterAccess, ClusterUnavailable, cluster_of
from replidict.contrib.celery.unused_settings import check_broker
from replidict.contrib.celery.waiting import READ_WITHIN
from replidict.contrib.celery.worker import adapt_worker
from replidict.contrib.opened import in_use
from replidict.runtime.error_reports import hiding_credentials, masked

TURN = 0.005
"""For how many seconds messages are delivered before the event loop gets its turn again."""

CHECK_EVERY = 1.0
"""How often an idle connection repeats what the cluster has refused, in seconds. Otherwise a check sends nothing."""

signals.worker_init.connect(adapt_worker)


class ReplidictTransport(virtual.Transport):
    """One of kombu's connections. All connections of a process share a dict."""

    Channel = ReplidictChannel
    can_parse_url = True
    driver_name = "replidict"
    driver_type = "redis"  # Celery allows no other type both mingle and `worker_disable_prefetch`
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )
    connection_errors = (*virtual.Transport.connection_errors, ClusterUnavailable)
    recoverable_connection_errors = connection_errors

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.listeners: dict[str, dict[tuple[str, str], BroadcastListener]] = {}
        """The listeners of each queue, by exchange and pattern."""
        self.accepts_acks_after_loss = False
        """Whether a lost message can still be acknowledged after its channel was closed."""
        self._pid = os.getpid()
        self._woken = threading.Event()
        self._is_interrupted = False
        self._hub: Any = None
        self._timer: Any = None
        self._sockets: tuple[socket.socket, socket.socket] | None = None  # the event loop reads the first one

    @cached_property
    @hiding_credentials
    def cluster(self) -> ClusterAccess:
        """The dict and the keys of this connection's URL."""
        if len(set(self.client.alt)) > 1:
            raise ImproperlyConfigured("give one broker URL with all nodes: replidict://?connect=HOST:PORT,HOST:PORT")
        self.client.cycle = None  # kombu can't switch to such a URL, not even in a list of one
        check_broker(self.client)
        return cluster_of(self.client.hostname, self.client.transport_options)

    @override
    def driver_version(self) -> str:
        return __version__

    @override
    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return uri if include_password else masked(uri or "")

    @override
    def establish_connection(self) -> Any:
        self.cluster.check_available()
        self.cluster.call(ReplicatedDict.barrier)
        return super().establish_connection()

    @override
    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        if self._pid == os.getpid():  # a forked child shares the parent's poller, and has none of its listeners
            self.unregister_from_event_loop(connection, self._hub)
            while self.listeners:
                for listener in self.listeners.popitem()[1].values():
                    listener.close()
        in_use.pop(self, None)

    def wake(self) -> None:
        """Have the consumer look for messages. Any thread may call this."""
        if not self._woken.is_set():
            self._woken.set()
            if (sockets := self._sockets) is not None:
                with suppress(OSError):  # it is full, or has just been closed
                    sockets[1].send(b"!")

    def interrupt(self) -> None:
        """Make the consumer's loop take a turn, even if there is no message."""
        self._is_interrupted = self._hub is None
        self.wake()

    def _deliver_next(self) -> bool:
        """Deliver one message, if there is one."""
        try:
            delivery = self._next_message()
        except ReplidictError as error:
            raise self.cluster.convert(error) from None
        if delivery is None:
            return False
        self._deliver(*delivery)
        return True

    def _next_message(self) -> tuple[Payload, str] | None:
        """Return a message that has arrived, and its queue. Control commands come before tasks."""
        for take in (ReplidictChannel.next_broadcast, ReplidictChannel.next_job):
            for channel in self.channels:
                if (delivery := take(channel)) is not None:
                    return delivery
        return None

    def _step(self) -> None:
        for channel in self.channels:
            if channel.step():
                self.wake()

    @override
    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        deadline = time.monotonic() + (inf if timeout is None else timeout)
        awaiting_replies = [channel for channel in self.channels if channel.reply_queues]
        with ExitStack() as stack:
            for channel in awaiting_replies:
                stack.enter_context(channel.taking_replies())
            self._deliver_by(deadline, awaiting_replies)

    def _deliver_by(self, deadline: float, awaiting_replies: list[ReplidictChannel]) -> None:
        """Deliver one message, or raise `TimeoutError`. A request for replies ends with this call, so it gets time for
        its answer, however near the deadline is."""
        reply_deadline = max(deadline, time.monotonic() + READ_WITHIN)
        while True:
            self._woken.clear()
            is_delivered = self._deliver_next()
            if is_delivered or self._is_interrupted:
                self._is_interrupted = False
                self.wake()  # more may have arrived for the event loop
                return
            self._step()
            is_asking = any(channel.is_asking for channel in awaiting_replies)
            wait_until = reply_deadline if is_asking else deadline
            seconds_left = wait_until - time.monotonic()
            if seconds_left <= 0:
                raise TimeoutError("no message has arrived")
            self._woken.wait(min(seconds_left, CHECK_EVERY))

    @override
    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self.unregister_from_event_loop(connection, self._hub)
        sockets = socket.socketpair()
        for each in sockets:
            each.setblocking(False)
        self._hub = loop
        self._sockets = sockets
        loop.add_reader(sockets[0].fileno(), self._on_wake, sockets[0])
        loop.on_tick.add(self._step)
        # While a task waits for its ETA, the loop would sleep for ten seconds, and notice a shutdown only then.
        self._timer = loop.call_repeatedly(CHECK_EVERY, self.wake)
        sockets[1].send(b"!")

    @override
    def unregister_from_event_loop(self, connection: Any, loop: Any) -> None:
        sockets = self._sockets
        self._sockets = None
        self._hub = None
        if sockets is not None:
            loop.on_tick.discard(self._step)
            self._timer.cancel()
            if sockets[0].fileno() in loop.readers:  # a closed loop would open a new poller
                loop.remove(sockets[0].fileno())
            for each in reversed(sockets):  # the writing end first, or `wake` could cause SIGPIPE
                each.close()

    def _on_wake(self, readable: socket.socket) -> None:
        """Deliver messages in the event loop. After `TURN` seconds, leave the rest for its next iteration."""
        with suppress(BlockingIOError):
            readable.recv(4096)
        self._woken.clear()
        deadline = time.monotonic() + TURN
        while self._deliver_next():
            if time.monotonic() > deadline:
                self.wake()
                return
