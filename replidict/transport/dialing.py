"""Connects to peers: decides which of two nodes connects, and when. Also checks whether a peer's process is still
listening."""

import errno
import logging
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any

from replidict.addresses import is_loopback, split_address
from replidict.errors import ReplidictError
from replidict.messages.transport import Node
from replidict.runtime.logging_thread import LogThrottle
from replidict.runtime.threads import CallInThread, clock
from replidict.transport.host_lookup import Target, look_up, numeric, reason
from replidict.transport.sockets import SocketConnection, connected, dial
from replidict.transport.timeouts import Timeouts

# -- peer link --------------------------------------------------------------------------------------------------------
#
# The connection between two nodes: which of them opens it, and which one they keep if both do.
#
# Rules:
#
# 1. The node with the greater address connects to the other one. After `MISSED_CALL` seconds without a connection, the
#    node with the smaller address connects as well: the other node may not know it as a member yet, or may be unable to
#    reach it.
# 2. If both nodes connect at the same time, the node with the greater address decides which connection they keep. (If
#    both decided, they might close both connections.) If that node is still opening its outgoing connection, it closes
#    it and accepts the incoming one. If the outgoing connection is already open, the node refuses incoming ones for
#    `MISSED_CALL` seconds. Later ones are accepted, because a peer that reconnects must have lost the first connection.
# 3. While a peer is unreachable, each kind of connection failure is logged only once.
# 4. Each attempt looks the peer's name up again. While that fails or hangs, the last answer is used.


# The reconnect backoff: the initial and maximum delay in seconds, and the growth factor.
PAUSE_FIRST = 0.2
PAUSE_LAST = 0.5
PAUSE_FACTOR = 1.3
MISSED_CALL = 1.5  # seconds without a connection after which the node with the smaller address connects as well
# A warning is logged if a peer's first connection or a name lookup takes longer than this.
MISSED_AFTER = 5.0  # seconds


class Pair:
    """The connections between this node, whose address is `me`, and one peer."""

    def __init__(self, me: str, node: Node, address: str, now: float) -> None:
        self.node = node
        self._me = me
        self.address = address
        """Where the peer was last seen. `node.id` is its name."""
        self.live: SocketConnection | None = None
        """The connection that the engine uses."""
        self.calling: SocketConnection | None = None
        """The connection that this side is opening."""
        self.coming: SocketConnection | None = None
        """A connection that the peer has opened and this side has accepted. It is not used until the
        peer's ping arrives."""
        self.due = -inf
        """When this side may connect again."""
        self.lookup: CallInThread[list[Target]] | None = None
        self.looked_up_since = now
        self.targets: list[Target] = []
        """The socket addresses that this side has yet to try."""
        self.remembered: list[Target] = []
        """The result of the last lookup of `address`. It is used while a new lookup fails or hangs."""
        self._pause = PAUSE_FIRST
        self._changed_at = now  # when `live` was last opened or lost
        self._logged: set[str] = set()  # the kinds of failures logged since the last connection
        self._has_connected = False  # whether the peer has ever connected
        self._missed_since = inf
        self._why_lost = ""  # why the last connection has ended
        self.why_failed = ""
        """Why the last attempt to connect has failed, if there was one since the last connection."""

    @property
    def greater(self) -> bool:
        """Whether this side has the greater address."""
        return self._me > self.address

    def move_to(self, address: str) -> None:
        """Call the peer at this address from now on."""
        if address != self.address:
            self.address = address
            self.targets = []
            self.lookup = None
            self.due = -inf
            self.remembered = []
            self._logged.clear()

    def should_call(self, now: float) -> bool:
        """Whether this side should connect now. The side with the smaller address first waits for the other one."""
        if self.live is not None or self.calling is not None or self.coming is not None or self.address == self._me:
            return False
        return self.greater or now >= self._changed_at + MISSED_CALL

    def is_crossed(self, now: float) -> bool:
        """Whether to refuse a connection from the peer, because this side has only just opened its own."""
        is_outgoing = self.live is not None and self.live.called is not None
        return self.greater and is_outgoing and now < self._changed_at + MISSED_CALL

    def on_opened(self, connection: SocketConnection, address: str, now: float) -> None:
        """Use this connection from now on, because both sides have accepted each other."""
        self.move_to(address)
        self.live = connection
        self.calling = None
        self.coming = None
        self._changed_at = now
        self.targets = []
        self._pause = PAUSE_FIRST
        self._logged.clear()
        self._has_connected = True
        self._missed_since = inf
        self.why_failed = ""

    def on_lost(self, now: float, why: str) -> bool:
        """Record that the connection was lost. Returns whether it had lasted for less than `MISSED_CALL` seconds."""
        was_brief = now < self._changed_at + MISSED_CALL
        self.live = None
        self._changed_at = now
        self._why_lost = why
        self._schedule_retry(now)
        return was_brief

    def last_heard(self, now: float) -> str:
        """Return why there is no connection, or an empty string if nothing is known yet. Thread-safe."""
        if not self._why_lost:
            return self.why_failed
        lost = f"the connection ended {now - self._changed_at:.0f} s ago: {self._why_lost}"
        return f"{lost}; since then: {self.why_failed}" if self.why_failed else lost

    def on_unreachable(self, now: float, code: str) -> int | None:
        """Record a failed attempt to connect, and schedule the next one. Returns the level at which to log the failure,
        or None if one of the same kind has already been logged."""
        self._schedule_retry(now)
        # "crossed" is harmless: both nodes have dialed each other, and one connection is enough.
        level = logging.INFO if code == "crossed" else logging.WARNING
        if code in ("occupied", "early", "moved") or (code == "absent" and not self._has_connected):
            # At first, these are normal: the founders don't all start at the same moment, and a connection from before
            # a restart may not have timed out yet.
            self._missed_since = min(self._missed_since, now)
            if now - self._missed_since < MISSED_AFTER:
                level = logging.INFO
            else:
                code = "missed"  # a new kind, so that the failure is logged once more, now as a warning
        return level if self.is_news(code) else None

    def is_news(self, code: str) -> bool:
        """Record a kind of failure. Returns whether it is the first of its kind since the last connection."""
        is_first = code not in self._logged
        self._logged.add(code)
        return is_first

    def _schedule_retry(self, now: float) -> None:
        """Schedule a retry with backoff, or an immediate one if the peer has an untried socket address."""
        if not self.targets:
            self.due = now + self._pause
            self._pause = min(self._pause * PAUSE_FACTOR, PAUSE_LAST)


# -- dialing ----------------------------------------------------------------------------------------------------------
#
# Connects to peers, logs failures, and retries. Also checks whether a process is still listening at the address of a
# peer that closed its connection. Blocking calls, such as name lookups, run in threads.


LINES_PER_PEER = 5  # the maximum number of log lines per minute for each peer and log level
LOOKUP_INTERVAL = 0.02  # how often to check whether a lookup has finished, in seconds
LOOKUP_TIMEOUT = 0.1  # how long to wait for a lookup before the previous answer is used, in seconds
PROBE_INTERVAL = 0.002  # how often to check whether a probe has finished, in seconds
LOOKUP_JOIN = 2.0  # how long `close` waits for lookups and probes, in seconds


class Dialing:
    """Connects one node to its peers."""

    def __init__(
        self,
        loopback_only: bool,
        add: Callable[[socket.socket, str, Pair, float], SocketConnection],
        log_throttle: LogThrottle,
        timeouts: Timeouts,
    ) -> None:
        """`add` creates a `SocketConnection`. Its arguments are a socket that is already connecting, the peer's host,
        the peer, and the time by which the socket must be connected."""
        self._loopback_only = loopback_only
        self._add_connection = add
        self._log_throttle = log_throttle
        self._timeout = timeouts.connect
        self._threads: list[CallInThread[Any]] = []  # not finished yet
        self.probes: dict[str, CallInThread[bool]] = {}
        """The running probes, by the peer's name."""

    def call(self, peer: Pair, now: float) -> bool:
        """Start connecting to a peer, if that is possible now. Returns whether an attempt was started. If not,
        `peer.due` says when to try again."""
        if now < peer.due:
            return False
        try:
            host, port = split_address(peer.address)
            peer.targets = peer.targets or self._targets_of(peer, host, port, now)
            if peer.targets:
                target = peer.targets.pop(0)
                peer.calling = self._add_connection(dial(target), host, peer, now + self._timeout)
                return True
            if now >= peer.looked_up_since + MISSED_AFTER:
                self.on_failed(peer, now, "lookup", "its name is still being looked up")
            peer.due = now + LOOKUP_INTERVAL
        except (OSError, ReplidictError) as error:
            self.on_failed(peer, now, "unreachable", reason(error))
        return False

    def _targets_of(self, peer: Pair, host: str, port: int, now: float) -> list[Target]:
        """Return the socket addresses of a peer, or an empty list while it has to wait for a lookup. If the lookup is
        slow or fails, return the result of the last one, if any. Raises `ReplidictError` if none can be used."""
        if self._loopback_only and not is_loopback(host):
            raise ReplidictError(
                "it is not a loopback address, and this node connects to others only with secret= or tls="
            )
        if peer.lookup is None:
            if targets := numeric(host, port):
                return targets
            peer.lookup = self._start_thread(partial(look_up, host, port), "replidict-lookup")
            peer.looked_up_since = now
        if not peer.lookup.done():
            is_slow = now >= peer.looked_up_since + LOOKUP_TIMEOUT
            if is_slow and peer.remembered:
                return self._fall_back(peer, now, f"DNS is slow to answer for {host!r}")
            return []
        lookup = peer.lookup
        peer.lookup = None
        try:
            peer.remembered = lookup.result()
        except ReplidictError as error:
            if not peer.remembered:
                raise
            return self._fall_back(peer, now, str(error))
        return list(peer.remembered)

    def _fall_back(self, peer: Pair, now: float, why: str) -> list[Target]:
        """Return a peer's last known IP addresses, because DNS fails. This is logged once until the next connection."""
        if peer.is_news("remembered"):
            text = f"tries {peer.address} at its last known IP address, because {why}"
            self._log_throttle.log(f"the name of {peer.address}", now, text)
        return list(peer.remembered)

    def on_failed(self, peer: Pair, now: float, code: str, text: str) -> None:
        """Handle a failed attempt to connect."""
        peer.why_failed = text
        level = peer.on_unreachable(now, code)
        if level is not None:
            self.log(peer, now, level, text)

    def log(self, peer: Pair, now: float, level: int, text: str) -> None:
        """Log why there is no connection."""
        address = peer.address
        self._log_throttle.log(address, now, f"no connection to {address}: {text}", level, LINES_PER_PEER)

    def log_connected(self, address: str, now: float) -> None:
        """Log that a peer is connected."""
        self._log_throttle.log(address, now, f"connected to {address}", logging.INFO, LINES_PER_PEER)

    def probe(self, peer: Pair) -> None:
        """Start checking whether a process is listening at a peer's address."""
        host, port = split_address(peer.address)
        if not self._loopback_only or is_loopback(host):
            self.probes[peer.node.id] = self._start_thread(
                partial(refuses, host, port, self._timeout), "replidict-probe"
            )

    def take_refused(self) -> list[str]:
        """Remove the finished probes, which are background calls of `refuses`. Returns the peers that refuse."""
        refused = []
        for address, probe in list(self.probes.items()):
            if probe.done():
                del self.probes[address]
                with suppress(ReplidictError):  # the name can't be resolved, or no thread can be started
                    if probe.result():
                        refused.append(address)
        return refused

    def _start_thread[Returned](self, function: Callable[[], Returned], name: str) -> CallInThread[Returned]:
        call = CallInThread(function, name)
        self._threads = [call, *(each for each in self._threads if not each.done())]
        return call

    def close(self) -> None:
        """Wait up to `LOOKUP_JOIN` seconds for the threads."""
        until = clock() + LOOKUP_JOIN
        for thread in self._threads:
            thread.join(max(until - clock(), 0.0))


# -- probing ----------------------------------------------------------------------------------------------------------


ROUNDS = 10
"""How many times a probe tries to connect."""

ROUND_INTERVAL = 0.01
"""The seconds between two of those attempts."""

_UNUSABLE = frozenset({errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.ENETUNREACH})
"""Errors for addresses that this machine can't use at all, for instance IPv6 addresses if IPv6 is off."""


def refuses(host: str, port: int, timeout: float) -> bool:
    """Connect to all IP addresses of a host. Returns True if all of them refuse the connection, and False if one does
    not answer within `timeout` seconds. Any other result, such as an accepted connection, causes a retry. Returns False
    after `ROUNDS` attempts. Raises `ReplidictError` if the name can't be resolved."""
    targets = look_up(host, port)
    for _ in range(ROUNDS):
        outcomes: set[int | None] = set()
        for target in targets:
            outcome = _try_connecting(target, timeout)
            if outcome in _UNUSABLE:
                continue
            outcomes.add(outcome)
            if outcome != errno.ECONNREFUSED:  # this address doesn't refuse, so the others don't matter
                break
        if None in outcomes:  # no answer
            return False
        if outcomes == {errno.ECONNREFUSED}:
            return True
        time.sleep(ROUND_INTERVAL)
    return False


def _try_connecting(target: Target, timeout: float) -> int | None:
    """Connect to one address. Returns 0 if the connection was accepted, the error number if it failed, or None if there
    was no answer."""
    try:
        with dial(target, timeout) as sock:
            connected(sock)  # raises if this socket is connected to itself
            return 0
    except TimeoutError:
        return None
    except OSError as error:
        return error.errno
