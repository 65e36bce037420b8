"""A simulated network, and the transport that nodes use on it.

The package's own tests add more faults in subclasses, and the handshakes of members that come and go.
"""

import random
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from functools import partial
from math import inf
from typing import Any, Literal, Protocol, override

from msgspec.structs import replace

from replidict.messages.peer_messages import Message, decode, encode
from replidict.messages.transport import Node, Transport
from replidict.testing.simulator.loop import Loop, Timer, Trace, Violation
from replidict.transport.dialing import MISSED_CALL, ROUND_INTERVAL, ROUNDS
from replidict.transport.handshake import Hello
from replidict.transport.tcp_transport import MemberInterface, refusal
from replidict.transport.timeouts import Timeouts

# -- network ----------------------------------------------------------------------------------------------------------
#
# Rules:
#
# 1. There is at most one connection between two nodes. Its messages arrive in order and only once, each after a delay.
# 2. The node with the greater address dials. If it fails to do so for a long time, its peer dials instead (see
#    `transport.dialing`). Each node asks its engine whether to accept the other, the called node first.
# 3. A connection that is cut loses the most recent messages in each direction. Each end notices this only after a
#    delay, and loses the messages that it sends until then. If a node reconnects before its peer has noticed the cut,
#    the peer learns of the disconnection and the new connection at the same time.
# 4. Messages in a blocked direction are delayed, not lost, because TCP retransmits them. They arrive when the direction
#    is unblocked, unless the receiver has dropped the connection in the meantime.
# 5. When a process ends, its operating system closes its connections and refuses new ones. A machine without power does
#    neither.
# 6. Messages are encoded when they are sent and decoded when they are received, as on a real network.
# 7. A direction with limited bandwidth carries one message at a time. The receiver sees the bytes of a large message
#    arrive bit by bit.


SILENCE_TIMEOUT = Timeouts().silence
"""A node drops a connection on which it has received no message for this many seconds."""

HANDSHAKE_TIMEOUT = Timeouts().handshake
"""A node drops a connection whose handshake takes longer than this many seconds."""

MOST_MESSAGES = 300_000
"""The maximum number of messages in a run, thirty times the usual number. Exceeding it is reported as a message
storm."""

TRICKLE_INTERVAL = 0.03
"""How often a receiver gets some more bytes of a large message, in seconds."""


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

    def __init__(self, number: int, ends: tuple[str, str], called_by: Hello, called: str) -> None:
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


type Kind = Literal[
    "call", "answer", "farewell", "duplicate", "identity", "open", "partial", "message", "closed", "lost", "refused"
]
type Event = tuple[Kind, SimulatedConnection, bytes]
"""A network event: (kind, connection, data). The data is empty, an encoded message, or the reason for a refusal."""


class Network:
    """The network between the nodes of a cluster."""

    def __init__(self, loop: Loop, trace: Trace, rng: random.Random) -> None:
        self.loop = loop
        self.trace = trace
        self.rng = rng
        self.ends: dict[str, End] = {}
        self.delay = (0.0002, 0.002)
        self.heavy_tail = 0.0  # the probability that a message takes ten times as long
        self.blocked = Counter[tuple[str, str]]()  # (sender, receiver) -> number of `block` calls in effect
        self.slow: dict[tuple[str, str], float] = {}
        self.bandwidth: dict[tuple[str, str], float] = {}  # (sender, receiver) -> bytes per second, if limited
        self.filter: Callable[[str, str, Message], bool] | None = None  # for tests: whether to deliver a message
        self._transports: dict[str, SimulatedTransport] = {}  # the transports of running nodes, by address
        self._connections: dict[frozenset[str], SimulatedConnection] = {}
        self._calls: dict[tuple[str, str], Timer] = {}  # the next connection attempts, by (caller, called node)
        self._numbers = 0
        self.messages = 0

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
        endpoint = transport.endpoint_of(called)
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
        return self.ends[endpoint].reachable and self.ends[caller].reachable and not self._is_blocked(caller, endpoint)

    def _is_blocked(self, one: str, other: str) -> bool:
        return bool(self.blocked[one, other] or self.blocked[other, one])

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
        if self._is_probe_refused(caller, called):
            self.trace.note("network", "refused", f"{caller} probes {called}")
            self.ends[caller].receive(("refused", connection, b""))
        elif self.ends[called].alive and rounds and not self._is_blocked(caller, called):
            self.loop.after(ROUND_INTERVAL, partial(self.probe, connection, caller, rounds))

    def _is_probe_refused(self, caller: str, called: str) -> bool:
        return self.ends[called].powered and not self.ends[called].alive and not self._is_blocked(caller, called)

    def _cut_unless_open(self, connection: SimulatedConnection) -> None:
        if not connection.opened:
            self.cut(connection)

    def refuse(self, connection: SimulatedConnection, refused: str, code: str, why: str) -> None:
        """Close a connection because one end has rejected the other, `refused`. During the handshake, a duplicate is
        told why."""
        self.trace.note("network", "refused", f"{connection.number} {connection.ends}: {why}")
        if code == "duplicate" and not connection.opened:
            self.post(connection, refused, "duplicate", why.encode())  # the handshake then times out
        else:
            self.cut(connection)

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
        """Send a message. Returns whether it was accepted. If the connection has been cut, the message is lost."""
        receiver = connection.other(sender)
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
        """Deliver an event, unless it was lost in a cut, or is held up by a blocked direction."""
        channel = connection.channels[receiver]
        if channel.lost_after is not None and number > channel.lost_after:
            return
        if channel.stalled or self.blocked[connection.other(receiver), receiver]:
            if not connection.cut:
                channel.stalled.append((number, kind, data))
            return
        self._deliver(connection, receiver, number, kind, data)

    def _deliver(self, connection: SimulatedConnection, receiver: str, number: int, kind: Kind, data: bytes) -> None:
        channel = connection.channels[receiver]
        channel.delivered += 1
        channel.bytes -= len(data)
        end = self.ends[receiver]
        if end.alive and receiver not in connection.noticed:
            end.receive((kind, connection, data))


# -- transport --------------------------------------------------------------------------------------------------------


class SimulatedTransport(Transport):
    """Behaves like one node's `TcpTransport`, but uses a `Network` instead of sockets."""

    certificate_ends: float | None = None
    due = inf

    def __init__(
        self, network: Network, address: str, hello: Hello, engine: Any, self_node: Node, other_nodes: Iterable[Node]
    ) -> None:
        super().__init__(engine, self_node, other_nodes)
        self.address = address
        self._hello = hello
        self.wanted: dict[str, Node] = {}
        """The peers to connect to, by name."""
        self._network = network
        self.engine: MemberInterface = engine
        self._store = engine.store
        self._open_connections: dict[str, SimulatedConnection] = {}
        self._closed: dict[str, SimulatedConnection] = {}  # the most recent connection that each peer has closed

    @property
    def hello(self) -> Hello:
        """What the node says about itself now."""
        cluster_id = self._store.member.identity.cluster_id
        lineage = self.engine.lineage()
        return replace(self._hello, last_index=self.engine.last_index(), lineage=lineage, cluster_id=cluster_id)

    def endpoint_of(self, name: str) -> str:
        """Return the end of the network that a call to a member reaches."""
        return self.engine.address_of(name)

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
        """Send a message to a peer. Returns False if there is no connection, or if the network refuses it."""
        connection = self._open_connections.get(address)
        if connection is None:
            return False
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
        self.setOnNodeConnectedCallback(None)
        self.setOnNodeDisconnectedCallback(None)
        self._open_connections.clear()

    def handle(self, event: Event) -> None:
        """Process a network event, and notify the engine. "call", "answer" and "open" are the three steps of the
        handshake."""
        kind, connection, _ = event
        if kind == "call":
            hello = self._hello_of_peer(connection)
            connection.peers[self.address] = self.engine.name_of(hello.node_id, hello.address) or ""
            connection.hellos[self.address] = self.hello
            if self._admits(event):
                self._network.post(connection, connection.other(self.address), "answer")
            return
        node = self.wanted.get(connection.peers.get(self.address, ""))
        if node is None:  # the call has never arrived, or is not from a member
            self._network.cut(connection)
        elif kind not in ("answer", "open"):
            self._on_peer_event(event, node)
        elif self._admits(event):
            if kind == "answer":
                self._network.post(connection, connection.other(self.address), "open")
            self._open(connection, node)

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
            self.engine.admission.on_duplicate(node.id, data.decode())
        elif kind == "refused" and open_connection is None and self._closed.get(node.id) is connection:
            self.engine.peer_refused(node.id)

    def _lose(self, connection: SimulatedConnection, node: Node, kind: Kind) -> None:
        del self._open_connections[node.id]
        self._onNodeDisconnected(node)
        if kind == "closed":
            self._closed[node.id] = connection
            self.engine.peer_closed(node.id, self._hello_of_peer(connection).may_hold_lease)

    def _hello_of_peer(self, connection: SimulatedConnection) -> Hello:
        return connection.hellos[connection.other(self.address)]

    def _admits(self, event: Event) -> bool:
        """Whether the engine accepts the other end of a connection. If not, that end is refused."""
        kind, connection, _ = event
        name = connection.peers[self.address]
        refused = refusal(self.engine, name, self._hello_of_peer(connection), is_last_check=kind != "call")
        if refused is not None:
            self._refuse(event, *refused)
        return refused is None

    def _refuse(self, event: Event, code: str, why: str) -> None:
        _, connection, _ = event
        self._network.refuse(connection, connection.other(self.address), code, why)

    def _open(self, connection: SimulatedConnection, node: Node) -> None:
        connection.opened = True
        if node.id in self._open_connections:
            self._network.cut(self._open_connections[node.id])  # the peer must notice that the old connection is gone
            self._onNodeDisconnected(node)
        self._open_connections[node.id] = connection
        hello = self._hello_of_peer(connection)
        self.engine.admission.identify(node.id, hello.process, hello.address)
        self._onNodeConnected(node)
