"""A simulated network, and the transport that nodes use on it."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from functools import partial
from math import inf
from typing import Any, Literal, NamedTuple, Protocol

from typing_extensions import override

from replidict.messages.peer_messages import Lineage, MembersAre, Message, Process, decode, encode
from replidict.messages.transport import Node, Transport
from replidict.testing.simulator.loop import Loop, Timer, Trace, Violation
from replidict.transport.dialing import MISSED_CALL, ROUND_INTERVAL, ROUNDS
from replidict.transport.tcp_transport import MemberInterface, is_another, refusal
from replidict.transport.timeouts import Timeouts
from replidict.version import Release

# -- network ----------------------------------------------------------------------------------------------------------
#
# Rules:
#
# 1. There is at most one connection between two nodes. Its messages arrive in order and only once, each after a delay.
# 2. The node with the greater address dials. If it fails to do so for a long time, its peer dials instead (see
#    `transport.dialing`). Each node checks the other's identity, the called node first. Either node closes the
#    connection if the identity is wrong. Only the called node learns of that, because only it has authenticated its
#    peer by then. If the caller is not a member, the called node sends it the list of members, accepts nothing but a
#    list of members in return, and closes the connection. Either node also takes the list of a member's successor that
#    it has not heard of.
# 3. A connection that is cut loses the most recent messages in each direction. Each end notices this only after a
#    delay, and loses the messages that it sends until then. If a node reconnects before its peer has noticed the cut,
#    the peer learns of the disconnection and the new connection at the same time.
# 4. Messages in a blocked direction are delayed, not lost, because TCP retransmits them. They arrive when the direction
#    is unblocked, unless the receiver has dropped the connection in the meantime.
# 5. When a process ends, its operating system closes its connections and refuses new ones. A machine without power does
#    neither. A device between two nodes, such as a firewall, may also refuse connections. To each of the two nodes,
#    this looks as if the other node's process had ended.
# 6. Messages are encoded when they are sent and decoded when they are received, as on a real network.
# 7. A direction with limited bandwidth carries one message at a time. The receiver sees the bytes of a large message
#    arrive bit by bit.
# 8. A machine's name on the network, its *endpoint*, is normally its address. A clone has an endpoint of its own. It
#    can call others, but calls to its address reach the original. A machine that moves keeps its endpoint.
# 9. A direction may lose large packets, as with a wrong MTU. A large message then holds up all later ones, until the
#    receiver drops the silent connection. A new connection works until its first large message.


SILENCE_TIMEOUT = Timeouts().silence
"""A node drops a connection on which it has received no message for this many seconds."""

HANDSHAKE_TIMEOUT = Timeouts().handshake
"""A node drops a connection whose handshake takes longer than this many seconds."""

MOST_MESSAGES = 300_000
"""The maximum number of messages in a run, thirty times the usual number. Exceeding it is reported as a message
storm."""

TRICKLE_INTERVAL = 0.03
"""How often a receiver gets some more bytes of a large message, in seconds."""


class SimulatedHello(NamedTuple):
    """What a node sends in the handshake to identify itself."""

    process: Process
    release: Release
    may_hold_lease: bool
    address: str
    last_index: int = 0
    lineage: Lineage = Lineage()
    cluster_id: str = ""


class Channel:
    """One direction of a connection."""

    def __init__(self) -> None:
        self.last_arrival = 0.0
        self.busy_until = 0.0  # when the last message will have left the sender
        self.sent = 0
        self.delivered = 0
        self.bytes = 0
        self.lost_after: int | None = None  # messages with a greater number are lost
        self.stalled: list[tuple[int, Kind, bytes]] = []


class SimulatedConnection:
    """A connection between two nodes. `ends` contains their addresses, the caller's first."""

    def __init__(self, number: int, ends: tuple[str, str], called_by: SimulatedHello, called: str) -> None:
        self.number = number
        self.ends = ends
        self.peers = {ends[0]: called}  # the member that each end takes the other one for, once it knows
        self.hellos = {ends[0]: called_by}  # by address; the called node's is added when it answers
        self.opened = False  # whether the handshake has finished
        self.cut = False
        self.noticed: set[str] = set()
        self.channels = {address: Channel() for address in ends}  # by receiver

    def other(self, address: str) -> str:
        """Return the address of the other end."""
        return self.ends[1] if address == self.ends[0] else self.ends[0]


class End(Protocol):
    """The part of a machine's interface that the network uses."""

    powered: bool
    """Whether the machine has power."""
    lag: float
    """How long the current step has taken so far, in simulated seconds."""

    @property
    def reachable(self) -> bool:
        """Whether the process is running and not paused."""

    @property
    def alive(self) -> bool:
        """Whether the process exists. It may be paused."""

    def receive(self, event: Event) -> None:
        """Queue a network event for the node's next step."""


Kind = Literal[
    "call", "answer", "farewell", "duplicate", "identity", "open", "partial", "message", "closed", "lost", "refused"
]
Event = tuple[Kind, SimulatedConnection, bytes]
"""A network event: (kind, connection, data). The data is empty, an encoded message, or the reason for a refusal."""


class Network:
    """The network between the nodes of a cluster."""

    def __init__(self, loop: Loop, trace: Trace, rng: random.Random) -> None:
        self.loop = loop
        self.trace = trace
        self.rng = rng
        self.ends: dict[str, End] = {}
        self.listening: dict[str, str | None] = {}  # address -> endpoint, where that is not the address itself
        self.delay = (0.0002, 0.002)
        self.heavy_tail = 0.0  # the probability that a message takes ten times as long
        self.capacity = 1 << 30  # `send` returns False while more bytes than this are in flight in one direction
        self.blocked = Counter[tuple[str, str]]()  # (sender, receiver) -> number of `block` calls in effect
        self.slow: dict[tuple[str, str], float] = {}
        self.bandwidth: dict[tuple[str, str], float] = {}  # (sender, receiver) -> bytes per second, if limited
        self.mtu: dict[tuple[str, str], int] = {}  # (sender, receiver) -> the largest message that arrives
        self.refusing = Counter[frozenset[str]]()  # pair -> number of `refuse_between` calls in effect
        self.filter: Callable[[str, str, Message], bool] | None = None  # for tests: whether to deliver a message
        self._transports: dict[str, SimulatedTransport] = {}  # the transports of running nodes, by address
        self._connections: dict[frozenset[str], SimulatedConnection] = {}
        self._calls: dict[tuple[str, str], Timer] = {}  # the next connection attempts, by (caller, called node)
        self._numbers = 0
        self.messages = 0
        self.cuts = 0
        self.farewells = 0
        self.refused = 0

    # -- connecting -------------------------------------------------------------------------------------------------

    def started(self, transport: SimulatedTransport) -> None:
        """Register the transport of a node that has started, and let it connect to its peers."""
        self._transports[transport.address] = transport
        for other in transport.wanted:
            self.call(transport.address, other, self.rng.uniform(0.001, 0.1))

    def call(self, caller: str, called: str, delay: float) -> None:
        """Schedule a connection attempt in `delay` seconds. It is skipped if it is no longer needed by then."""
        if caller not in self._transports:
            return
        if caller < called:
            delay += MISSED_CALL
        pending = self._calls.get((caller, called))
        if pending is not None:
            pending.cancel()
        self._calls[caller, called] = self.loop.after(delay, partial(self._call, caller, called))

    def _call(self, caller: str, called: str) -> None:
        """Make a connection attempt, if it is still needed. If the peer can't be reached, schedule another."""
        transport = self._transports.get(caller)
        if transport is None or called not in transport.wanted:
            return
        endpoint = self.endpoint_at(transport.engine.address_of(called))
        pair = frozenset((caller, endpoint))
        existing = self._connections.get(pair)
        if existing is not None and caller not in existing.noticed:  # the caller believes that it has a connection
            if not existing.opened or existing.peers.get(caller) != called:
                self._call_again(caller, called)  # that connection may fail, or is to another member
            return
        if not self._can_connect(caller, endpoint):
            self._call_again(caller, called)
            return
        self._numbers += 1
        connection = SimulatedConnection(self._numbers, (caller, endpoint), transport.hello, called)
        self._connections[pair] = connection
        self.post(connection, endpoint, "call")
        self.loop.after(HANDSHAKE_TIMEOUT, partial(self._cut_unless_open, connection))

    def _can_connect(self, caller: str, endpoint: str) -> bool:
        if endpoint == caller or endpoint not in self.ends:
            return False
        are_running = self.ends[endpoint].reachable and self.ends[caller].reachable
        is_refused = self.refusing[frozenset((caller, endpoint))]
        is_blocked = self.blocked[caller, endpoint] or self.blocked[endpoint, caller]
        return are_running and not is_refused and not is_blocked

    def endpoint_at(self, address: str) -> str:
        """Return the endpoint that a call to this address reaches, or an empty str if its machine has moved away."""
        return self.listening.get(address, address) or ""

    def _call_again(self, caller: str, called: str) -> None:
        delay = self.rng.uniform(0.2, 0.5)
        self._calls[caller, called] = self.loop.after(delay, partial(self._call, caller, called))

    def probe(self, connection: SimulatedConnection, caller: str, rounds: int = ROUNDS) -> None:
        """Check whether a process that has closed its connection to `caller` still exists. If the process is gone,
        `caller` gets a "refused" event. Otherwise the check is repeated later, up to `rounds` checks in total."""
        called = connection.other(caller)
        delay = self._delay(caller, called) + self._delay(called, caller)
        self.loop.after(delay, partial(self._probe, connection, caller, self._transports.get(caller), rounds - 1))

    def _probe(
        self, connection: SimulatedConnection, caller: str, transport: SimulatedTransport | None, rounds: int
    ) -> None:
        """Finish one check of whether the process at the other end of a closed connection still exists.

        If its machine refuses the connection, `caller` is told. If the process is alive, up to `rounds` more checks
        follow. `transport` is the one that `caller` had when the check began.
        """
        called = connection.other(caller)
        if transport is None or self._transports.get(caller) is not transport:  # the caller's process has ended since
            return
        is_refused = self.refusing[frozenset(connection.ends)]
        if not is_refused and (self.blocked[caller, called] or self.blocked[called, caller]):
            return  # no answer
        if is_refused or (self.ends[called].powered and not self.ends[called].alive):
            self.trace.note("network", "refused", f"{caller} probes {called}")
            self.ends[caller].receive(("refused", connection, b""))
        elif self.ends[called].alive and rounds:
            self.loop.after(ROUND_INTERVAL, partial(self.probe, connection, caller, rounds))

    def _cut_unless_open(self, connection: SimulatedConnection) -> None:
        if not connection.opened:
            self.cut(connection)

    def refuse(self, connection: SimulatedConnection, refused: str, code: str, why: str) -> None:
        """Close a connection because one end has rejected the other, `refused`. For two codes, the refused end is told
        why: "duplicate" during the handshake, and "identity" if it is the called node."""
        self.refused += 1
        self.trace.note("network", "refused", f"{connection.number} {connection.ends}: {why}")
        if code == "duplicate" and not connection.opened:
            self.post(connection, refused, "duplicate", why.encode())  # the handshake then times out
            return
        caller, called = connection.ends
        if code == "identity" and refused == called and not connection.cut and not self.blocked[caller, called]:
            self.ends[called].receive(("identity", connection, b""))
        self.cut(connection)

    def bid_farewell(self, connection: SimulatedConnection, data: bytes) -> None:
        """Send a last message to a caller that is not a member, and close the connection after a timeout."""
        self.farewells += 1
        self.trace.note("network", "farewell", f"{connection.number} {connection.ends}")
        self.post(connection, connection.ends[0], "farewell", data)
        self.loop.after(HANDSHAKE_TIMEOUT, partial(self.cut, connection))

    # -- connections ------------------------------------------------------------------------------------------------

    def died(self, address: str, *, silently: bool) -> None:
        """Close the connections of a process that has ended. `silently` means that its machine has lost power, so the
        nodes at the other ends notice nothing until a timeout expires."""
        self._transports.pop(address, None)
        for connection in list(self._connections.values()):
            if address in connection.ends:
                connection.noticed.add(address)
                self.cut(connection, slowly=silently)

    def cut(self, connection: SimulatedConnection, *, slowly: bool = False) -> None:
        """Cut a connection. Both ends notice quickly, or only after a timeout if `slowly` is set."""
        if connection.cut:
            return
        connection.cut = True
        self.cuts += connection.opened
        self.trace.note("network", "cut", f"{connection.number} {connection.ends}")
        now = self.loop.now
        for address in connection.ends:
            channel = connection.channels[address]
            arriving_count = self._draw_arriving_count(channel)
            channel.lost_after = channel.delivered + arriving_count
            channel.stalled.clear()
            if address in connection.noticed:
                continue
            delay = self.rng.uniform(0.1, SILENCE_TIMEOUT) if slowly else self.rng.uniform(0.0, 0.02)
            noticed_at = now + delay
            if arriving_count:  # those messages come first
                noticed_at = max(noticed_at, channel.last_arrival)
            self.loop.at(noticed_at, partial(self._notice, connection, address, "lost" if slowly else "closed"))

    def _draw_arriving_count(self, channel: Channel) -> int:
        """Draw how many of the messages in flight still arrive after a cut."""
        if channel.stalled or channel.last_arrival > self.loop.now + SILENCE_TIMEOUT:
            return 0  # they are held up, or far too late
        if self.rng.random() < 0.3:
            return 0
        return self.rng.randint(0, channel.sent - channel.delivered)

    def _notice(self, connection: SimulatedConnection, address: str, kind: Kind) -> None:
        """Let one end notice that a connection was cut, and have it reconnect."""
        if address in connection.noticed:
            return
        connection.noticed.add(address)
        end = self.ends[address]
        if end.alive:
            end.receive((kind, connection, b""))
        peer = connection.peers.get(address) or connection.other(address)
        if connection.opened:  # reconnect at once, or after a short random delay
            self.call(address, peer, self.rng.choice((0.0, 0.2, 0.5)) * self.rng.random())
        elif not self._is_call_due(address, peer):  # a failed handshake doesn't postpone this end's own call
            self._call_again(address, peer)

    def _is_call_due(self, caller: str, called: str) -> bool:
        pending = self._calls.get((caller, called))
        return pending is not None and pending.action is not None and pending.time > self.loop.now

    def cut_some(self) -> bool:
        """Cut a random connection. Returns False if there is none."""
        whole = [connection for connection in self._connections.values() if not connection.cut]
        if whole:
            self.cut(self.rng.choice(whole), slowly=self.rng.random() < 0.4)
        return bool(whole)

    # -- partitions -------------------------------------------------------------------------------------------------

    def block(self, directions: Iterable[tuple[str, str]], *, give_up: bool = True) -> None:
        """Hold back all messages in these directions. A direction is a (sender, receiver) pair of addresses.
        With `give_up`, the receivers close their connections after a timeout."""
        for direction in directions:
            self.blocked[direction] += 1
            connection = self._connections.get(frozenset(direction))
            if give_up and connection is not None and not connection.cut:
                wait = self.rng.uniform(0.5, 1.25) * SILENCE_TIMEOUT
                self.loop.after(wait, partial(self._cut_if_blocked, connection, direction))

    def refuse_between(self, pairs: Iterable[frozenset[str]]) -> None:
        """Reset the connections between these pairs of nodes, and refuse new ones."""
        for pair in pairs:
            self.refusing[pair] += 1
            if (connection := self._connections.get(pair)) is not None:
                self.cut(connection)

    def let_through(self, pairs: Iterable[frozenset[str]]) -> None:
        """Undo one call to `refuse_between`."""
        self.refusing -= Counter(pairs)

    def _cut_if_blocked(self, connection: SimulatedConnection, direction: tuple[str, str]) -> None:
        if self.blocked[direction]:
            self.cut(connection, slowly=True)

    def unblock(self, directions: Collection[tuple[str, str]]) -> None:
        """Undo one call to `block`."""
        self.blocked -= Counter(directions)
        for direction in directions:
            connection = None if self.blocked[direction] else self._connections.get(frozenset(direction))
            if connection is not None and connection.channels[direction[1]].stalled:
                self.loop.after(self.rng.uniform(0.0, 0.3), partial(self._deliver_stalled, connection, direction))

    def _deliver_stalled(self, connection: SimulatedConnection, direction: tuple[str, str]) -> None:
        channel = connection.channels[direction[1]]
        if not self.blocked[direction] and not connection.cut:
            stalled = channel.stalled
            channel.stalled = []
            for number, kind, data in stalled:
                self._arrive(connection, direction[1], number, kind, data)

    def heal(self) -> None:
        """End all network faults."""
        self.slow.clear()
        self.bandwidth.clear()
        self.mtu.clear()
        self.refusing.clear()
        self.heavy_tail = 0.0
        blocked = list(self.blocked)
        self.blocked.clear()
        self.unblock(blocked)
        for connection in list(self._connections.values()):
            if any(c.last_arrival > self.loop.now + SILENCE_TIMEOUT for c in connection.channels.values()):
                self.cut(connection)  # its messages are so late that a real connection would have timed out

    # -- messages ---------------------------------------------------------------------------------------------------

    def _delay(self, sender: str, receiver: str) -> float:
        rng = self.rng
        delay = self.delay[0] + (self.delay[1] - self.delay[0]) * rng.random()
        if self.heavy_tail and rng.random() < self.heavy_tail:
            delay *= 10
        return delay * self.slow.get((sender, receiver), 1.0)

    def send(self, connection: SimulatedConnection, sender: str, message: Message) -> bool:
        """Send a message. Returns False if too many bytes are in flight. If the connection has been cut, the message is
        lost."""
        receiver = connection.other(sender)
        if connection.channels[receiver].bytes > self.capacity:
            return False
        data = encode(message)
        self.messages += 1
        if self.messages > MOST_MESSAGES:
            raise Violation("storm", f"{self.messages:,} messages, the last one {type(message).__name__}")
        self.trace.message(f"{sender}>{receiver}", "send", data, message)
        if not connection.cut and (self.filter is None or self.filter(sender, receiver, message)):
            self.post(connection, receiver, "message", data)
        return True

    def post(self, connection: SimulatedConnection, receiver: str, kind: Kind, data: bytes = b"") -> None:
        """Schedule an event for one end of a connection. It arrives after all earlier events for that end."""
        if connection.cut:
            return
        sender = connection.other(receiver)
        channel = connection.channels[receiver]
        channel.sent += 1
        channel.bytes += len(data)
        now = self.loop.now + self.ends[sender].lag
        sending_begins = max(channel.busy_until, now)
        channel.busy_until = sending_begins + len(data) / self.bandwidth.get((sender, receiver), inf)
        delay = self._delay(sender, receiver)
        arrives_at = max(channel.last_arrival, channel.busy_until + delay)
        channel.last_arrival = arrives_at
        self.loop.at(arrives_at, partial(self._arrive, connection, receiver, channel.sent, kind, data))
        if channel.busy_until - sending_begins > TRICKLE_INTERVAL:
            self.loop.at(sending_begins + delay, partial(self._trickle, connection, receiver, channel.sent))

    def _trickle(self, connection: SimulatedConnection, receiver: str, number: int) -> None:
        """Deliver some bytes of a message, again and again until all of it has arrived."""
        channel = connection.channels[receiver]
        if connection.cut or channel.delivered >= number:
            return
        if channel.delivered == number - 1 and not self.blocked[connection.other(receiver), receiver]:
            self.ends[receiver].receive(("partial", connection, b""))
        self.loop.after(TRICKLE_INTERVAL, partial(self._trickle, connection, receiver, number))

    def _arrive(self, connection: SimulatedConnection, receiver: str, number: int, kind: Kind, data: bytes) -> None:
        """Deliver an event, unless it was lost in a cut, or is held up by a blocked direction or a wrong MTU."""
        channel = connection.channels[receiver]
        if channel.lost_after is not None and number > channel.lost_after:
            return
        if channel.stalled or self.blocked[connection.other(receiver), receiver]:
            if not connection.cut:
                channel.stalled.append((number, kind, data))
            return
        if len(data) > self.mtu.get((connection.other(receiver), receiver), inf):
            channel.stalled.append((number, kind, data))
            self.loop.after(SILENCE_TIMEOUT, partial(self.cut, connection))
            return
        channel.delivered += 1
        channel.bytes -= len(data)
        end = self.ends[receiver]
        if end.alive and receiver not in connection.noticed:
            end.receive((kind, connection, data))


# -- transport --------------------------------------------------------------------------------------------------------
#
# `SimulatedTransport`: behaves like `TcpTransport`, but uses a `Network` instead of sockets.


class SimulatedTransport(Transport):
    """Implements PySyncObj's `Transport` for one node on the simulated network."""

    certificate_ends: float | None = None
    due = inf

    def __init__(
        self, network: Network, address: str, hello: SimulatedHello, on_send: Callable[[str, Message], None],
        engine: Any, self_node: Node, other_nodes: Iterable[Node],
    ) -> None:  # fmt: skip
        super().__init__(engine, self_node, other_nodes)
        self.address = address
        self._hello = hello
        self.wanted: dict[str, Node] = {}
        """The peers to connect to, by name."""
        self._network = network
        self.engine: MemberInterface = engine
        self._on_send = on_send
        self._store = engine.store
        self._open_connections: dict[str, SimulatedConnection] = {}
        self._closed: dict[str, SimulatedConnection] = {}  # the most recent connection that each peer has closed
        self._non_member_connections: set[SimulatedConnection] = set()  # connections from nodes that are not members
        self._destroyed = False

    @property
    def hello(self) -> SimulatedHello:
        """What the node says about itself now."""
        cluster_id = self._store.member.identity.cluster_id
        return self._hello._replace(
            last_index=self.engine.last_index(), lineage=self.engine.lineage(), cluster_id=cluster_id
        )

    @override
    def addNode(self, node: Node) -> None:
        self.wanted[node.id] = node
        self._network.call(self.address, node.id, self._network.rng.uniform(0.001, 0.1))

    @override
    def dropNode(self, node: Node) -> None:
        self.wanted.pop(node.id, None)
        connection = self._open_connections.pop(node.id, None)
        if connection is not None:
            self._network.cut(connection)
            self._onNodeDisconnected(node)

    def enter(self, cluster_id: str) -> None:
        """Do nothing: `hello` takes the cluster's id from the store."""

    def leave(self) -> None:
        """Close the connections to all nodes."""
        for node in list(self.wanted.values()):
            self.dropNode(node)

    def post(self, address: str, message: Message) -> bool:
        """Send a message to a peer. Returns False if there is no connection, or if too much data is in flight."""
        connection = self._open_connections.get(address)
        if connection is None:
            return False
        self._on_send(address, message)
        return self._network.send(connection, self.address, message)

    def probe(self, node: Node) -> None:
        """Check whether the process of a peer that has closed its connection still exists."""
        self._network.probe(self._closed[node.id], self.address)

    def why_disconnected(self, address: str) -> str:
        """Return nothing: the trace has the reasons."""
        return ""

    def tick(self, now: float) -> None:
        """Do nothing: the network schedules its own timers."""

    @override
    def destroy(self) -> None:
        self._destroyed = True
        self.setOnNodeConnectedCallback(None)
        self.setOnNodeDisconnectedCallback(None)
        self._open_connections.clear()

    def handle(self, event: Event) -> None:
        """Process a network event, and notify the engine. "call", "answer" and "open" are the three steps of the
        handshake, and "farewell" is an answer that carries the list of members."""
        kind, connection, data = event
        if kind == "call":
            hello = self._hello_of_peer(connection)
            peer = self.engine.name_of(hello.process.node_id, hello.address) or ""
            connection.peers[self.address] = peer
            self._on_call(connection, self.wanted.get(peer))
        elif kind == "identity":
            hello = self._hello_of_peer(connection)
            self.engine.on_identity_conflict(hello.address, hello.lineage)
        elif connection in self._non_member_connections:
            self._parted(connection, kind, data)
        elif (peer := connection.peers.get(self.address, "")) not in self.wanted:
            self._network.cut(connection)
        elif kind in ("answer", "open", "farewell"):
            self._finish_handshake(event, self.wanted[peer])
        else:
            self._on_peer_event(event, self.wanted[peer])

    def _finish_handshake(self, event: Event, node: Node) -> None:
        kind, connection, data = event
        if not self._admits(event):
            return
        if kind == "answer":
            self._network.post(connection, connection.other(self.address), "open")
        self._open(connection, node)
        if kind == "farewell":
            self.engine.on_message(node.id, decode(data))

    def _on_peer_event(self, event: Event, node: Node) -> None:
        """Tell the engine of an event, unless it concerns a connection that has been replaced."""
        kind, connection, data = event
        open_connection = self._open_connections.get(node.id)
        is_open = open_connection is connection
        if kind == "message" and is_open:
            self.engine.on_message(node.id, decode(data))
        elif kind == "partial" and is_open:
            self.engine.on_partial_message(node.id)
        elif kind in ("lost", "closed") and is_open:
            self._lose(connection, node, kind)
        elif kind == "duplicate":
            self.engine.on_duplicate(node.id, data.decode())
        elif kind == "refused" and open_connection is None and self._closed.get(node.id) is connection:
            self.engine.peer_refused(node.id)

    def _lose(self, connection: SimulatedConnection, node: Node, kind: Kind) -> None:
        del self._open_connections[node.id]
        self._onNodeDisconnected(node)
        if kind == "closed":
            self._closed[node.id] = connection
            self.engine.peer_closed(node.id, self._hello_of_peer(connection).may_hold_lease)

    def _on_call(self, connection: SimulatedConnection, node: Node | None) -> None:
        """Process a connection attempt by another node."""
        event: Event = ("call", connection, b"")
        connection.hellos[self.address] = self.hello
        if self._hello_of_peer(connection).cluster_id != self._store.member.identity.cluster_id:
            self._network.refuse(connection, connection.other(self.address), "cluster", "it is not in that cluster")
        elif node is None:
            self._ask_for_members(event)
        elif self._admits(event):
            self._network.post(connection, connection.other(self.address), "answer")

    def _hello_of_peer(self, connection: SimulatedConnection) -> SimulatedHello:
        return connection.hellos[connection.other(self.address)]

    def _ask_for_members(self, event: Event) -> None:
        """Go on with the handshake of a node that is not a member, only to get its list of members."""
        kind, connection, data = event
        self._non_member_connections.add(connection)
        if kind == "call":
            self._network.bid_farewell(connection, encode(self.engine.members_are()))
        elif kind == "answer":
            self._network.post(connection, connection.other(self.address), "open")
        else:
            self._parted(connection, "message" if kind == "farewell" else kind, data)

    def _admits(self, event: Event) -> bool:
        """Whether the engine accepts the other end of a connection. If not, that end is refused."""
        kind, connection, _ = event
        endpoint = connection.other(self.address)
        hello = self._hello_of_peer(connection)
        name = connection.peers[self.address]
        if is_another(self.engine, name, hello):
            self._network.refuse(connection, endpoint, "moved", f"another member has the address {hello.address} now")
            return False
        if (refused := refusal(self.engine, name, hello, is_last_check=kind != "call")) is not None:
            code, why = refused
            if code == "member":  # the other end is not a member
                self._ask_for_members(event)
            else:
                self._network.refuse(connection, endpoint, code, why)
            return False
        existing = self._open_connections.get(name)
        if existing is not None and endpoint not in existing.ends:
            raise Violation(
                "one process", f"{self.address} accepts {endpoint} while it is connected to {existing.ends}"
            )
        return True

    def _parted(self, connection: SimulatedConnection, kind: Kind, data: bytes) -> None:
        """Close the connection to a node that is not a member, and pass its list of members to the engine. Other
        messages are ignored."""
        message = decode(data) if kind == "message" else None
        if message is not None and not isinstance(message, MembersAre):
            return
        self._non_member_connections.discard(connection)
        self._network.cut(connection)
        if message is not None:
            self.engine.on_non_member(message, self._hello_of_peer(connection).lineage)

    def _open(self, connection: SimulatedConnection, node: Node) -> None:
        connection.opened = True
        if node.id in self._open_connections:
            self._network.cut(self._open_connections[node.id])  # the peer must notice that the old connection is gone
            self._onNodeDisconnected(node)
        self._open_connections[node.id] = connection
        hello = self._hello_of_peer(connection)
        self.engine.identify(node.id, hello.process, hello.address)
        self._onNodeConnected(node)
