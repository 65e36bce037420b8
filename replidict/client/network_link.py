"""The link of a connected process: it chooses a member of the cluster, and fails over to another one.

This module has no sockets or clock of its own, so that the simulator can run it.

An *era* lasts until the process next suspects that its memory was restored from a snapshot (see `eras`).

Rules:

1. The process tries the addresses that it was given and those of the members that its last node reported (see
   `node_search`). The other attempts continue until its node reports a leader, so that a nearby node without one can't
   shut out distant ones.
2. It leaves a node that is silent, without a leader, behind or slow (see `node_judge`).
3. The node's clock means nothing here. Freshness and the cluster's time count from the moment at which this process
   *sent* the ping that the node has answered. An answer that has waited in a buffer therefore never looks fresh.
4. The first copy is shown to readers once it is current. If its node is not current, the process keeps the copy and
   tries the other nodes. If it finds no current one in time, it shows what it has, with a warning.
5. Renewals and pings that are overdue are repeated on a `SideConnection`. A node can't answer what is stuck
   behind a large write. Meanwhile, that write's progress and the answers on the side show that the node is alive.
6. It returns to a given address when that is healthy (see `way_back`), but not during a large transfer, or while it
   waits for a change of the members.
"""

import logging
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from math import inf
from typing import override

import msgspec

from replidict.client.eras import Eras
from replidict.client.link import NodeLink, decode_with, program_name
from replidict.client.node_judge import PROMPT, NodeJudge, Verdict
from replidict.client.node_search import AVOID_AFTER_RETURN, AVOID_IF_SLOW, Host, NodeSearch
from replidict.client.side_connection import SideConnection
from replidict.client.way_back import WayBack
from replidict.errors import ReplidictError, StorageError
from replidict.fsm.commands import without_operations
from replidict.fsm.state_machine import StateMachine
from replidict.messages import copy_messages as msg
from replidict.messages.member_names import is_placeholder
from replidict.options import CLOCK_DRIFT
from replidict.runtime.logging_thread import LogThrottle
from replidict.runtime.poller import Poller
from replidict.status import Status
from replidict.transport.framing import WireError
from replidict.transport.process_connections import DialedConnection, TcpDialer
from replidict.transport.timeouts import PING_INTERVAL
from replidict.version import THIS

SEARCH_FOR = 3.0
"""How long a process that has loaded an old copy looks for a current one, in seconds, or half its timeout if that is
less. Each node gets a third of that time."""

LINES_PER_MINUTE = 5
BESIDE_PAYLOAD = 1024  # more than the bytes that a `Forward` adds to its command, or an `AskQuery` to its query


class NetworkLink(NodeLink):
    """A connected process's link to its cluster."""

    connection: DialedConnection | None

    def __init__(
        self,
        machine: StateMachine,
        *,
        addresses: Sequence[str],
        network: Callable[[], tuple[Poller, TcpDialer]],
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
        rng: random.Random,
        timeout: float,
    ) -> None:
        """`network` creates a dialer, and the poller that drives its connections. `timeout` is the dict's. `rng`
        must use the system's randomness, or clones of this process would draw the same ids (see `eras`)."""
        poller, self._dialer = network()
        super().__init__(machine, poller, addresses[0], clock, rng)
        self._network = network
        self._timeout = timeout
        self._wall_clock = wall_clock
        self._eras = Eras(wall_clock)
        self.era = self._eras.current
        self.search = NodeSearch(addresses, self._dialer, rng, self._on_message)
        self.host = Host(addresses[0], None)
        """The host of the current or last connection. The node may know itself under another address."""
        self._way_back = WayBack(self.search, self._dialer, clock, rng, self._on_message)
        self._side: SideConnection | None = None
        self._judge = NodeJudge(
            clock(), has_other=lambda: self.search.has_other(self.host), is_loading=lambda: self.copy.is_receiving_state
        )
        self._refusal: ReplidictError | None = None  # why the node has refused the current connection
        self._old_secret = False
        self._pong: msg.Pong | None = None
        self._ping_at = -inf
        self._stepped_at = clock()
        self._first_status_at: float | None = None  # when the first status arrived on the current connection
        self._loaded_at: float | None = None  # when the first state arrived
        self._log_throttle = LogThrottle("connected process")

    @override
    def for_child(self) -> NetworkLink:
        """Return an unconnected link for a forked child. It inherits what this link's search has learned about the
        cluster, and the position in the log that the parent's copy has reached."""
        link = NetworkLink(
            self._machine,
            addresses=self.search.given,
            network=self._network,
            clock=self.clock,
            wall_clock=self._wall_clock,
            rng=self.rng,
            timeout=self._timeout,
        )
        link.search.inherit(self.search)
        link._inherited = self.position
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
    @override
    def has_wrong_credentials(self) -> bool:
        return self.search.all_have_failed and self.search.denial is not None

    @override
    def slowness(self) -> str | None:
        if not self.accepted or (waited := self._judge.ping_wait(self.clock())) <= PROMPT:
            return None
        return (
            f"the node {self.address} has not answered a ping for {waited:.1f} s. The link from this process to it is "
            "slow or loses packets, or that node is overloaded"
        )

    @override
    def lag(self) -> float | None:
        return self._judge.link_lag()

    @override
    def unreachable(self, seconds: float) -> ReplidictError:
        if (denial := self.search.denial) is not None:
            return denial(f"no node has accepted this process: {self.search.reasons()}")
        return ReplidictError(f"no node has accepted this process within {seconds:g} s: check {self.needed}")

    @property
    @override
    def needed(self) -> str:
        return f"that a member of the cluster is running and reachable ({self.search.reasons()})"

    @override
    def own_status(self, status: Status) -> Status:
        is_refused = not self.accepted and self.search.has_wrong_secret
        return replace(status, sharing="connected", old_secret=self._old_secret or is_refused)

    # -- the copy's thread --------------------------------------------------------------------------------------------

    @property
    @override
    def due(self) -> float:
        """Return when `step` is due: to continue the search if there is no node, or else to ping or judge the node."""
        if self.connection is None:
            due = min(self.search.due(self._stepped_at), self._stepped_at + self._ping_interval)
        elif self.connection.dead:
            return -inf
        else:
            due = min(self._ping_at, self._judge.node_due)
        if not self.copy.is_readable and self._loaded_at is not None:  # poll while searching for a current node
            due = min(due, self._stepped_at + self._search_time / 10)
        return due

    @override
    def step(self) -> None:
        """Check the node, show the first copy when it is current, and look for another node if there is none."""
        now = self.clock()
        self._stepped_at = now
        if paused_seconds := self._judge.clock.step(now, self._ping_interval):
            self.search.on_pause(paused_seconds)
        if self.connection is not None:
            self._check(self.connection, now)
        if not self.copy.is_readable and self.copy.has_state:
            self._show_if_current(now)
        elif self._has_caught_up:
            self.copy.note_caught_up()
        if self.connection is None:
            self._seek(now)
        if self._side is not None:
            self._side.step()
        self._dialer.tick()

    def _check(self, connection: DialedConnection, now: float) -> None:
        """Leave the node if its connection is lost or the node is unfit. If a ping is due, check its answers."""
        if connection.dead:
            self.move_on(connection.why)
        elif verdict := self._judge.judge_node(connection.received_at):
            self._leave_node(verdict)
        elif now >= self._ping_at:
            self._check_answers(connection, now)

    def _check_answers(self, connection: DialedConnection, now: float) -> None:
        """Leave the node if its answers are overdue. Otherwise send the next ping, refresh the DNS lookups, and move
        back to one of the addresses that the program gave if one is healthy again."""
        judge = self._judge
        judge.observe(connection, self.copy.proposals.in_flight(), received=self.last_applied + self.updates)
        if verdict := judge.judge_answers(self._ping_interval, is_readable=self.copy.is_readable):
            self._leave_node(verdict)
            return
        self._ping(now)
        if now < judge.answers_due < self._ping_at:  # an answer becomes overdue before the next ping, so check then
            self._ping_at = judge.answers_due
        self.search.look_ahead(now)
        if judge.is_served:
            self.search.served_at = now
        if self.copy.is_readable and not self.search.is_given(self.host):
            self._return_if_possible(now)

    def _return_if_possible(self, now: float) -> None:
        """Move back to one of the addresses that the program gave, if one has proved healthy (see `way_back`)."""
        may_move = not (self._member_changes or self._judge.is_transferring)
        if (found := self._way_back.step(self._hello_for_probe, self.last_applied, may_move=may_move)) is not None:
            host, connection = found
            host.avoid(AVOID_AFTER_RETURN, now)  # if the process leaves this host again, it must not return soon
            self.lost()
            self._use(host, connection, now)

    @cached_property
    def _ping_interval(self) -> float:
        """The seconds between pings. Partial copies ping less often, because a node may have a thousand idle ones."""
        return PING_INTERVAL if self.copy.prefixes is None else 2 * PING_INTERVAL

    def _ping(self, now: float) -> None:
        self._ping_at = now + self._ping_interval
        self._eras.current()  # reads the wall clock, or idle time would look like a restore from a memory snapshot
        if self.post(msg.Ping(now)):
            self._judge.on_ping(now)
        if self._judge.needs_side_ping and self.copy.is_readable:
            self.post_urgently(msg.Ping(now))

    @property
    def _search_time(self) -> float:
        return min(SEARCH_FOR, self._timeout / 2)

    @property
    def _has_caught_up(self) -> bool:
        """Whether this copy has got as far as its node had when that node was first known to be up to date."""
        needed_index = self._judge.health.first_current
        return needed_index is not None and self.last_applied >= needed_index

    def _show_if_current(self, now: float) -> None:
        """Decide whether readers may use the first copy that this process has loaded. They may as soon as it has caught
        up with the cluster. If the node itself is behind, try another one. When the search is over, show the old copy
        with a warning."""
        if self._loaded_at is None:
            self._loaded_at = now
        health = self._judge.health
        if self._has_caught_up:
            self.copy.show_copy()
        elif now >= self._loaded_at + self._search_time:
            self._end_search(now)
        elif self._first_status_at is not None and not health.is_current:
            self._on_node_behind(now, waiting_since=max(self._first_status_at, self._loaded_at))

    def _on_node_behind(self, now: float, waiting_since: float) -> None:
        """During the search for a current copy: try another node, unless this one may yet catch up."""
        has_leader = self._route is not None
        may_catch_up = has_leader and now < waiting_since + self._search_time / 3
        if self.search.has_untried and not may_catch_up:
            self.move_on("it is not current")
        elif not has_leader:  # and it is the last node to try
            self._end_search(now)

    def _end_search(self, now: float) -> None:
        """Show the copy although it has not caught up. Warn unless the node is known to be current. An empty copy stays
        hidden, and the search begins again."""
        health = self._judge.health
        if self.copy.is_empty:
            self._loaded_at = now
        elif health.first_current is None or not health.is_current:  # it has never been current, or is not now
            why = (
                f"has found no node that is up to date, so plain reads may return old values until it does. It has "
                f"the copy of {self.address}. Check that a majority of the voters is running and reachable"
            )
            self._log_throttle.log("old copy", now, why)
        self.copy.on_search_ended()

    def _leave_node(self, verdict: Verdict) -> None:
        if verdict.is_slow:
            # The slow link may be the leader's, which is then about to hand over. So try the other members first.
            if self.leader is not None:
                self.search.postpone(self.leader, self.clock())
            self.host.avoid(AVOID_IF_SLOW, self.clock())
        self.move_on(verdict.why)

    def move_on(self, why: str) -> None:
        """Drop the connection, and try the next host."""
        now = self.clock()
        if self.accepted:
            level = logging.WARNING if self.copy.is_readable else logging.INFO
            self._log_throttle.log("moves", now, f"has left the node {self.address}: {why}", level, LINES_PER_MINUTE)
        self.lost()
        self.search.fail(self.host, self._refusal or ReplidictError(why), now)

    @override
    def lost(self) -> None:
        """Drop all connections, forget what was known about the node, and answer its pending requests with None."""
        if self._side is not None:
            self._side.close()
        self._side = None
        self._way_back.close()
        self._first_status_at = None
        self._judge.on_disconnected()
        self._eras.begin()  # this process may have been cloned, so new writes must use a new session
        super().lost()

    def _seek(self, now: float) -> None:
        if (found := self.search.step(now)) is not None:
            self._use(*found, now)
        elif self.copy.is_readable and self.search.all_have_failed:
            self._log_throttle.log("unreachable", now, f"can't reach any node: {self.search.reasons()}")
        self._log_throttle.tick(now)

    def _use(self, host: Host, connection: DialedConnection, now: float) -> None:
        """Make this newly opened connection the link to the cluster, and introduce this process to its node."""
        self.host = host
        # The process may have been restored from a memory snapshot while it had no node, so new writes must use a new
        # session (see `eras`).
        self._eras.begin()
        self._eras.current()  # reads the wall clock, so that the time without a node won't renew the session again
        self._refusal = None
        self._judge.on_connected(now)
        self._ping_at = now + self._ping_interval
        self._side = SideConnection(
            partial(self._dialer.dial, host.address, host.target, self._on_side_message), self.clock
        )
        self._introduce(connection, self._hello(now))

    def _hello(self, now: float) -> msg.Connect:
        applied, term_id = self.position
        identity = self.search.identity
        has_copy = self.copy.has_state
        return msg.Connect(msg.VERSION, THIS.version, identity, applied, has_copy, now, THIS.level, term_id)

    def _hello_for_probe(self) -> msg.Connect:
        hello = self._hello(self.clock())
        return msgspec.structs.replace(hello, subscribe=msg.Subscribe([], []), program=program_name())

    @override
    def can_send(self, payload: bytes) -> bool:
        return self.connection is None or len(payload) + BESIDE_PAYLOAD <= self.connection.max_bytes

    @override
    def send(self, command: bytes) -> bool:
        """Send a command, or an empty batch in its place if it is too large for one message. This way, the write fails
        instead of being sent again and again."""
        return super().send(command if self.can_send(command) else without_operations(command))

    @override
    def _send_urgently(self, body: bytes) -> None:
        if self._side is not None:
            self._side.send(body)

    def _on_message(self, body: bytearray) -> None:
        """Handle a message from the node. Those that don't concern the link itself are passed to the copy."""
        message: msg.ToConnected = decode_with(msg.decode_to_connected, body)
        match message:
            case msg.Pong():
                self._pong = message
                self._judge.on_pong(message, self.clock())
                self._check_if_node_is_current(self.post)
            case msg.Connected(identity, address, old_secret, level):
                self._note_secret(address, old_secret)
                self.address = address
                self.node_level = level
                self.accepted = True
                self.search.on_accepted(self.host, identity)
                self.copy.on_accepted()
                self._log_throttle.log("moves", self.clock(), f"uses {address}", logging.INFO, LINES_PER_MINUTE)
            case msg.AttachRefused(why, try_again):
                self._refusal = (ReplidictError if try_again else StorageError)(why)
                raise WireError("refused", why)
            case _:
                self.copy.on_message(message)

    @override
    def on_part(self, query: int | None) -> None:
        self._judge.on_part(("update", self.updates) if query is None else query, self.clock())

    def _note_secret(self, address: str, is_old: bool) -> None:
        """Warn once if the node has accepted this process's secret only as an old one."""
        if is_old and not self._old_secret:
            why = (
                f"uses a secret that {address} still accepts, but that is not first in its list. If the cluster's "
                "secret is being changed, restart this program with the new one before the old one is removed"
            )
            self._log_throttle.log("old secret", self.clock(), why)
        self._old_secret = is_old

    def _on_side_message(self, body: bytearray) -> None:
        message: msg.ToConnected = decode_with(msg.decode_to_connected, body)
        if isinstance(message, msg.Pong):
            self._judge.on_side_pong(message, self.clock())
            self._check_if_node_is_current(self.post_urgently)
        elif isinstance(message, msg.Reply | msg.Renewed):
            self.copy.on_message(message)

    def _check_if_node_is_current(self, post: Callable[[msg.AskIndex], bool]) -> None:
        """Request a read index if the node may be behind. `post` sends on the connection that has just answered."""
        health = self._judge.health
        if health.needs_read_index:
            self.ask(health.on_read_index, post)

    @override
    def on_status(self, message: msg.NodeStatus) -> None:
        """Store a status report, and learn the members' addresses from it. If the node has no leader (`route` is None),
        its list may be outdated, so no known address is forgotten."""
        is_new_term = message.status.term > self.term
        self._judge.on_status(self.clock(), has_leader=message.route is not None, is_new_term=is_new_term)
        super().on_status(message)
        search = self.search
        kept_addresses = search.addresses if message.route is None else search.given
        peers = [address for address in message.status.peers if not is_placeholder(address)]
        search.addresses = list(dict.fromkeys([*kept_addresses, *sorted([self.address, *peers])]))
        if self._first_status_at is None:
            self._first_status_at = self.clock()
            search.look_ahead(self._first_status_at)  # looks up their names while DNS works
        if message.route is not None and self.copy.is_readable:
            search.end_attempts()  # this node has a leader, so no other one is needed

    @override
    def leave(self) -> None:
        self.search.end_attempts()
        super().leave()
        self._dialer.tick()
