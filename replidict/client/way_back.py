"""Moves a connected process back to one of the addresses that the program gave, after a failover to another member.
This module has no sockets or clock of its own.

Rules:

1. While the process uses a host that it has only learned of, it probes the given hosts in turn. It skips those that it
   avoids (see `node_search`).
2. A probe is a separate connection, which looks like that of a process without a copy. So the node checks the cluster,
   the credentials and its capacity. The node passes if it has a leader, is current, and answers promptly for
   `PROBE_SECONDS`.
3. The process leaves its node only once a second connection to that host is open, so that its calls hardly wait. Its
   copy must also have reached the index at which the node passed, because the node's history may begin there.
"""

import random
from collections.abc import Callable
from functools import partial
from math import inf

from replidict.client.link import decode_with
from replidict.client.node_health import NodeHealth
from replidict.client.node_judge import PROMPT
from replidict.client.node_search import ATTEMPT_TIMEOUT, Host, NodeSearch
from replidict.errors import ReplidictError
from replidict.messages import copy_messages as msg
from replidict.transport.framing import WireError
from replidict.transport.process_connections import DialedConnection, TcpDialer

PROBE_SECONDS = 3.0  # seconds for which a host must be healthy
BETWEEN_PROBES = 4.0, 8.0  # seconds, at random, so that the processes don't all come at once

LONGEST_PROBE = PROBE_SECONDS + 2 * ATTEMPT_TIMEOUT
"""A probe that has not led to a move within this many seconds is abandoned."""


class _Probe:
    """Finds out whether one host is healthy: it has a leader, is current, and answers pings promptly."""

    def __init__(self, host: Host, dialer: TcpDialer, clock: Callable[[], float]) -> None:
        """Raises `ReplidictError` if the attempt to connect fails at once."""
        self.host = host
        self.connection = dialer.dial(host.address, host.target, self._on_message)
        self.passed_index: int | None = None
        """The index that the node had applied when it passed, or None."""
        self._clock = clock
        self._began_at = clock()
        self._health = NodeHealth()
        self._is_introduced = False
        self._ping_sent_at: float | None = None  # when the message was sent whose pong is awaited
        self._has_leader_since = inf

    def step(self, hello: Callable[[], msg.Connect], now: float) -> None:
        """Once the connection is open, send the hello, and then a ping whenever the last message was answered. Raises
        `ReplidictError` if the host is too slow."""
        if now >= self._began_at + LONGEST_PROBE:
            raise ReplidictError(f"the probe has taken more than {LONGEST_PROBE:g} s")
        if self._ping_sent_at is not None and now > self._ping_sent_at + PROMPT:
            raise ReplidictError("it is slow")
        if not self.connection.poll_handshake():
            if now >= self._began_at + ATTEMPT_TIMEOUT:
                raise ReplidictError("it doesn't answer")
        elif self._ping_sent_at is None:
            self._ping_sent_at = now
            self.connection.send(msg.encode(msg.Ping(now) if self._is_introduced else hello()))
            self._is_introduced = True

    def _on_message(self, body: bytearray) -> None:
        """Handle a message from the probed node. Raises `WireError`, which ends the probe, if the node is unfit."""
        match message := decode_with(msg.decode_to_connected, body):
            case msg.AttachRefused(why) | msg.TokenEnded(why):
                raise WireError("refused", why)
            case msg.NodeStatus(route=None):
                raise WireError("closed", "it has no leader")
            case msg.NodeStatus():
                self._has_leader_since = min(self._has_leader_since, self._clock())
            case msg.Reply():
                self._health.on_read_index(message.index)
            case msg.Pong():
                self._on_pong(message)

    def _on_pong(self, pong: msg.Pong) -> None:
        """Judge the node by its answer to a ping. The node passes the probe once it is up to date and has had a leader
        for `PROBE_SECONDS`."""
        now = self._clock()
        health = self._health
        health.on_pong(pong, pong.echo, now)
        self._ping_sent_at = None
        if now - pong.echo > PROMPT or health.lag > PROMPT:
            raise WireError("closed", "it is slow or behind")
        if health.needs_read_index:
            self.connection.send(msg.encode(msg.AskIndex(number=0)))
        if self.passed_index is None and health.is_current and now >= self._has_leader_since + PROBE_SECONDS:
            self.passed_index = pong.applied


class WayBack:
    """The probes of one process. Only the copy's thread may use it."""

    def __init__(
        self,
        search: NodeSearch,
        dialer: TcpDialer,
        clock: Callable[[], float],
        rng: random.Random,
        on_message: Callable[[bytearray], None],
    ) -> None:
        """`on_message` handles the messages of the connection that `step` returns."""
        self._search = search
        self._dialer = dialer
        self._clock = clock
        self._pause = partial(rng.uniform, *BETWEEN_PROBES)
        self._on_message = on_message
        self._probe: _Probe | None = None
        self._next_probe_at: float | None = None
        self._connection: DialedConnection | None = None  # to a host that has passed; it becomes the main connection

    def step(
        self, hello: Callable[[], msg.Connect], applied: int, *, may_move: bool
    ) -> tuple[Host, DialedConnection] | None:
        """Probe the hosts that the program gave. Once one has proved healthy and the process may move, return it with
        an open connection. Call this with each ping to any other host. `hello` creates a probe's first message, and
        `applied` is the last index that the process's copy has applied."""
        try:
            if self._probe is None:
                self._begin_probe_if_due()
            if (probe := self._probe) is None:
                return None
            probe.step(hello, self._clock())
            if probe.passed_index is None:
                return None

            # The host has passed. Open the connection that is to become the main one.
            host = probe.host
            if self._connection is None:
                self._connection = self._dialer.dial(host.address, host.target, self._on_message)
            connection = self._connection
            has_caught_up = applied >= probe.passed_index
            if connection.poll_handshake() and may_move and has_caught_up:
                self._connection = None  # so that `close` ends only the probe
                self.close()
                return host, connection
        except ReplidictError:  # the process has a node, so it only has to try again later
            self.close()
        return None

    def _begin_probe_if_due(self) -> None:
        """Begin to probe the next host once a random pause is over. The first call after a probe starts that pause."""
        now = self._clock()
        if self._next_probe_at is None:
            self._next_probe_at = now + self._pause()
        if now >= self._next_probe_at:
            self._next_probe_at = None
            if (host := self._search.choose_for_probe(now)) is not None:
                self._probe = _Probe(host, self._dialer, self._clock)

    def close(self) -> None:
        """End the probe, if there is one. The next begins after a pause."""
        if self._probe is not None:
            self._probe.connection.close()
        if self._connection is not None:
            self._connection.close()
        self._probe = None
        self._connection = None
        self._next_probe_at = None
