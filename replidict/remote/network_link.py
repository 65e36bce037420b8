"""The link of a connected process: it chooses a member of the cluster, and fails over to another one.

This module has no sockets or clock of its own, so that the simulator can run it.

Rules:

1. The process tries the addresses that it was given and those of the members that its last node reported, in turn. If
   one doesn't answer promptly, the next is tried as well, and the first connection that opens is used. The other
   attempts continue until that node reports a leader, so that a nearby node without one can't shut out distant ones.
2. It leaves a node that has been silent, or without a leader, for `FAILOVER_AFTER` seconds. Time in which this process
   was paused doesn't count.
3. The node's clock means nothing here. Freshness and the cluster's time count from the moment at which this process
   *sent* the ping that the node has answered. An answer that has waited in a buffer therefore never looks fresh.
4. A node of another cluster refuses the process. That may just be a reused address, so the copy stops only once all
   other addresses have failed, too.
5. A cluster whose directories were replaced with older copies keeps its identity. But a read index is never lower than
   an entry that was applied before, so each new connection requests one, and the copy stops if it is lower.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Protocol

from pysyncobj.poller import Poller
from typing_extensions import override

from replidict.errors import ReplidictError, SecurityError, StorageError
from replidict.machine.state_machine import StateMachine
from replidict.options import CLOCK_DRIFT
from replidict.protocol import copy_messages as msg
from replidict.remote.link import NodeLink, decoded
from replidict.runtime.logging_thread import LogThrottle
from replidict.status import Status
from replidict.transport.framing import FrameConnection, WireError
from replidict.transport.timeouts import PING_INTERVAL
from replidict.version import THIS

FAILOVER_AFTER = 2.0
"""How long a node may be silent, or without a leader, before the process leaves it, in seconds."""

SHORTEST_STAY = 0.5
"""How long the process stays with a node that has no leader either, in seconds. In a long outage, this grows to
`FAILOVER_AFTER`, so that the nodes are not kept busy with handshakes."""

NEXT_ATTEMPT_AFTER = 0.4  # how long an attempt to connect runs alone, in seconds
ATTEMPT_TIMEOUT = 5.0  # seconds
RETRY_PAUSE = 0.25  # seconds before an address that has failed is tried again
LOOKUP_INTERVAL = 0.02  # how often to check whether a host name has been looked up, in seconds
LINES_PER_MINUTE = 5


class DialedConnection(FrameConnection, Protocol):
    """A connection that this process opens."""

    @property
    def received_at(self) -> float:
        """When the last bytes arrived, on this process's clock."""

    def is_open(self) -> bool:
        """Whether both sides have authenticated. Raises `ReplidictError` if that has failed."""


class Dialer(Protocol):
    """Opens connections without blocking."""

    def dial(self, address: str, on_message: Callable[[bytearray], None]) -> DialedConnection | None:
        """Begin to connect. Returns None while the host name is being looked up, and must then be called again. Raises
        `ReplidictError` if the attempt fails at once."""

    def tick(self) -> None:
        """Release the connections that were closed."""


@dataclass
class _Attempt:
    deadline: float
    connection: DialedConnection | None = None


class NetworkLink(NodeLink):
    """A connected process's link to its cluster."""

    connection: DialedConnection | None

    def __init__(
        self,
        machine: StateMachine,
        *,
        addresses: Sequence[str],
        network: Callable[[], tuple[Poller, Dialer]],
        clock: Callable[[], float],
        rng: random.Random,
    ) -> None:
        """`network` creates a dialer, and the poller that drives its connections."""
        poller, self._dialer = network()
        super().__init__(machine, poller, addresses[0], clock, rng)
        self._given, self._network = addresses, network
        self.addresses = list(addresses)
        """The addresses to try (rule 1)."""
        self.dialed = addresses[0]
        """The address of the current or last connection. The node may know itself under another one."""
        self.failures: dict[str, ReplidictError] = {}
        """Why each address has failed, since a node last accepted this process."""
        self._refusal: ReplidictError | None = None  # why the node has refused the current connection
        self._identity = ""
        self._seen = 0  # in a forked child, the last entry that the parent had applied
        self._pong: msg.Pong | None = None
        self._attempts: dict[str, _Attempt] = {}
        self._retry_at: dict[str, float] = {}
        self._last_tried: str | None = None
        self._attempt_at = self._ping_at = -inf
        self._stepped_at = self._heard_at = self._led_at = clock()
        self._arrived_at: float | None = None  # when the first status arrived on the current connection
        self._unverified = 0  # the index that the current connection has yet to confirm (rule 5)
        self._log_throttle = LogThrottle("connected process")

    @override
    def for_child(self) -> NetworkLink:
        link = NetworkLink(
            self._machine, addresses=self._given, network=self._network, clock=self.clock, rng=random.Random()
        )
        link.addresses, link._identity = self.addresses, self._identity
        link._seen = max(self._seen, self.last_applied)
        return link

    # -- any thread ---------------------------------------------------------------------------------------------------

    @property
    @override
    def fresh_as_of(self) -> float:
        pong = self._pong
        if pong is None or self.last_applied < pong.index:
            return -inf
        return pong.echo - pong.age * (1 + CLOCK_DRIFT)

    @override
    def cluster_time(self) -> int:
        """The estimate is late by up to a round trip, so a ttl may look a little shorter than it is, but not longer."""
        pong = self._pong
        return 0 if pong is None else pong.clock + int((self.clock() - pong.echo) * 1000)

    @property
    def has_wrong_credentials(self) -> bool:
        """Whether every address has failed, and at least one because of the secret or the certificates."""
        failures = self.failures.copy()
        return failures.keys() >= set(self.addresses) and SecurityError in map(type, failures.values())

    @override
    def unreachable(self, seconds: float) -> ReplidictError:
        if SecurityError in map(type, self.failures.copy().values()):
            return SecurityError(f"no node has accepted this process: {self._reasons()}")
        return ReplidictError(f"no node has accepted this process within {seconds:g} s: check {self.needed}")

    @property
    @override
    def needed(self) -> str:
        return f"that a member of the cluster is running and reachable ({self._reasons()})"

    def _reasons(self) -> str:
        failures = self.failures.copy()
        return "; ".join(f"{address}: {failures.get(address, 'no answer yet')}" for address in self.addresses)

    @override
    def own_status(self, status: Status) -> Status:
        return replace(status, sharing="connected")

    # -- the copy's thread --------------------------------------------------------------------------------------------

    @property
    @override
    def due(self) -> float:
        if self.connection is not None:
            return -inf if self.connection.dead else min(self._ping_at, self._heard_at + FAILOVER_AFTER, self._leave_at)
        if any(attempt.connection is None for attempt in self._attempts.values()):
            return self._stepped_at + LOOKUP_INTERVAL
        retry_at = min((self._retry_at.get(each, -inf) for each in self._idle_addresses()), default=inf)
        return min(max(self._attempt_at, retry_at), self._stepped_at + PING_INTERVAL)

    @override
    def step(self) -> None:
        now = self.clock()
        paused, self._stepped_at = now - self._stepped_at - PING_INTERVAL, now
        if paused > 0:  # rule 2
            self._heard_at += paused
            self._led_at += paused
            for attempt in self._attempts.values():
                attempt.deadline += paused
        if self.connection is not None:
            self._check(self.connection, now)
        if self.connection is None:
            self._seek(now)
            self._log_throttle.tick(now)
        self._dialer.tick()

    def _check(self, connection: DialedConnection, now: float) -> None:
        self._heard_at = max(self._heard_at, connection.received_at)
        if self._route is not None or self.copy.is_receiving_state:
            self._led_at = self._heard_at
        if connection.dead:
            self.move_on(connection.why)
        elif now >= self._heard_at + FAILOVER_AFTER:
            self.move_on(f"it has been silent for {FAILOVER_AFTER:g} s")
        elif now >= self._leave_at:
            self.move_on("it has no leader")
        elif now >= self._ping_at:
            self._ping_at = now + PING_INTERVAL
            self.post(msg.Ping(now))

    @property
    def _leave_at(self) -> float:
        """When to leave the node if it still has no leader."""
        if self._route is not None or self._arrived_at is None or self.addresses == [self.dialed]:
            return inf
        stay = min(max((self._arrived_at - self._led_at) / 8, SHORTEST_STAY), FAILOVER_AFTER)
        return max(self._led_at + FAILOVER_AFTER, self._arrived_at + stay)

    def move_on(self, why: str) -> None:
        """Drop the connection, and try the next address."""
        now = self.clock()
        if self.accepted:
            self._log_throttle.log("moves", now, f"has left the node {self.address}: {why}", most=LINES_PER_MINUTE)
        self.lost()
        self._last_tried = self.dialed
        self._fail(self.dialed, self._refusal or ReplidictError(why), now)

    def _fail(self, address: str, error: ReplidictError, now: float) -> None:
        self.failures[address] = error
        self._retry_at[address], self._attempt_at = now + RETRY_PAUSE, -inf
        if self.failures.keys() >= set(self.addresses):
            for each, failure in self.failures.items():
                if isinstance(failure, StorageError):  # rule 4
                    raise StorageError(f"the node {each} refuses this process: {failure}")
            if self.copy.is_readable:
                self._log_throttle.log("unreachable", now, f"can't reach any node: {self._reasons()}")

    def _idle_addresses(self) -> list[str]:
        """Return the addresses that are not being tried, in the order in which to try them."""
        addresses = self.addresses
        first = addresses.index(self._last_tried) + 1 if self._last_tried in addresses else 0
        return [each for each in addresses[first:] + addresses[:first] if each not in self._attempts]

    def _seek(self, now: float) -> None:
        """Begin another attempt to connect if one is due, and check on those that are under way (rule 1)."""
        ready = [each for each in self._idle_addresses() if now >= self._retry_at.get(each, -inf)]
        if ready and now >= self._attempt_at:
            self._last_tried, self._attempt_at = ready[0], now + NEXT_ATTEMPT_AFTER
            self._attempts[ready[0]] = _Attempt(now + ATTEMPT_TIMEOUT)
        for address, attempt in list(self._attempts.items()):
            try:
                attempt.connection = attempt.connection or self._dialer.dial(address, self._on_message)
                if attempt.connection is not None and attempt.connection.is_open():
                    del self._attempts[address]
                    self._use(address, attempt.connection, now)
                    return
                if now >= attempt.deadline:
                    raise ReplidictError(f"no answer within {ATTEMPT_TIMEOUT:g} s")
            except ReplidictError as error:
                self._end_attempt(address)
                self._fail(address, error, now)

    def _end_attempt(self, address: str) -> None:
        if (connection := self._attempts.pop(address).connection) is not None:
            connection.close()

    def _end_attempts(self) -> None:
        for address in list(self._attempts):
            self._end_attempt(address)

    def _use(self, address: str, connection: DialedConnection, now: float) -> None:
        self.dialed, self._refusal = address, None
        self._heard_at, self._arrived_at = now, None
        self._ping_at = now + PING_INTERVAL
        has_copy = self.copy.is_readable
        self._unverified = applied = self.last_applied if has_copy else self._seen
        hello = msg.Connect(msg.VERSION, THIS.version, self._identity, applied, has_copy, now, THIS.level)
        self._introduce(connection, hello)

    def _on_message(self, body: bytearray) -> None:
        message: msg.ToConnected = decoded(msg.decode_to_connected, body)
        match message:
            case msg.Pong():
                self._pong = message
            case msg.Connected(identity, address):
                self._identity, self.address, self.accepted, self.failures = identity, address, True, {}
                self.copy.on_accepted()
                self._log_throttle.log("moves", self.clock(), f"uses {address}", logging.INFO, LINES_PER_MINUTE)
            case msg.AttachRefused(why, try_again):
                self._refusal = (ReplidictError if try_again else StorageError)(why)
                raise WireError("refused", why)
            case _:
                self.copy.on_message(message)

    @override
    def on_status(self, message: msg.NodeStatus) -> None:
        """Also learn the members. A node without a leader may have an outdated list, so it can only add to them."""
        super().on_status(message)
        known = self.addresses if message.route is None else self._given
        self.addresses = list(dict.fromkeys([*known, *sorted([self.address, *message.status.peers])]))
        if self._arrived_at is None:
            self._arrived_at = self.clock()
        if message.route is not None:
            self._end_attempts()
            if self._unverified:
                self.ask(self._verify)

    def _verify(self, index: int | None) -> None:
        if index is None:
            return  # ask again after the next status
        if index < self._unverified:
            raise StorageError(
                f"the cluster of {self.address} has lost writes that this process has seen: its log ends at entry "
                f"{index}, and this copy is at {self._unverified}. Its directories may have been replaced with older "
                "copies. Close this dict, and connect again"
            )
        self._unverified = 0

    @override
    def leave(self) -> None:
        self._end_attempts()
        super().leave()
        self._dialer.tick()
