"""Extends the network of `replidict.testing` with what only these tests need: more faults, clones, moves, and nodes
that are not members.

Rules:

1. Either node closes the connection if the other's identity is wrong. Only the called node learns of that, because only
   it has authenticated its peer by then.
2. If the caller is not a member, the called node sends it the list of members, accepts nothing but a list of members in
   return, and closes the connection. Either node also takes the list of a member's successor that it has not heard of.
3. A device between two nodes, such as a firewall, may refuse connections. To each of the two nodes, this looks as if
   the other node's process had ended.
4. A machine's name on the network, its *endpoint*, is normally its address. A clone has an endpoint of its own. It
   can call others, but calls to its address reach the original. A machine that moves keeps its endpoint.
5. A direction may lose large packets, as with a wrong MTU. A large message then holds up all later ones, until the
   receiver drops the silent connection. A new connection works until its first large message.
"""

import random
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import Any, override

from replidict.messages.peer_messages import MembersAre, Message, decode, encode
from replidict.testing.simulator import network as base
from replidict.testing.simulator.loop import Loop, Trace, Violation
from replidict.testing.simulator.network import HANDSHAKE_TIMEOUT, SILENCE_TIMEOUT, Event, Kind, SimulatedConnection
from replidict.transport.tcp_transport import is_another


class Network(base.Network):
    """The network between the nodes of a cluster. It also counts what has happened to their connections."""

    def __init__(self, loop: Loop, trace: Trace, rng: random.Random) -> None:
        super().__init__(loop, trace, rng)
        self.listening: dict[str, str | None] = {}  # address -> endpoint, where that is not the address itself
        self.capacity = 1 << 30  # `send` returns False while more bytes than this are in flight in one direction
        self.mtu: dict[tuple[str, str], int] = {}  # (sender, receiver) -> the largest message that arrives
        self.refusing = Counter[frozenset[str]]()  # pair -> number of `refuse_between` calls in effect
        self.cuts = 0
        self.farewells = 0
        self.refused = 0

    def endpoint_at(self, address: str) -> str:
        """Return the endpoint that a call to this address reaches, or an empty str if its machine has moved away."""
        return self.listening.get(address, address) or ""

    @override
    def _can_connect(self, caller: str, endpoint: str) -> bool:
        if endpoint == caller or endpoint not in self.ends or self.refusing[frozenset((caller, endpoint))]:
            return False
        return super()._can_connect(caller, endpoint)

    @override
    def _is_probe_refused(self, caller: str, called: str) -> bool:
        return bool(self.refusing[frozenset((caller, called))]) or super()._is_probe_refused(caller, called)

    @override
    def refuse(self, connection: SimulatedConnection, refused: str, code: str, why: str) -> None:
        """Also tell the called node if it is refused for its identity (rule 1)."""
        self.refused += 1
        caller, called = connection.ends
        if code == "identity" and refused == called and not connection.cut and not self.blocked[caller, called]:
            self.ends[called].receive(("identity", connection, b""))
        super().refuse(connection, refused, code, why)

    def bid_farewell(self, connection: SimulatedConnection, data: bytes) -> None:
        """Send a last message to a caller that is not a member, and close the connection after a timeout."""
        self.farewells += 1
        self.trace.note("network", "farewell", f"{connection.number} {connection.ends}")
        self.post(connection, connection.ends[0], "farewell", data)
        self.loop.after(HANDSHAKE_TIMEOUT, partial(self.cut, connection))

    def refuse_between(self, pairs: Iterable[frozenset[str]]) -> None:
        """Reset the connections between these pairs of nodes, and refuse new ones."""
        for pair in pairs:
            self.refusing[pair] += 1
            if (connection := self._connections.get(pair)) is not None:
                self.cut(connection)

    def let_through(self, pairs: Iterable[frozenset[str]]) -> None:
        """Undo one call to `refuse_between`."""
        self.refusing -= Counter(pairs)

    @override
    def cut(self, connection: SimulatedConnection, *, slowly: bool = False) -> None:
        self.cuts += connection.opened and not connection.cut
        super().cut(connection, slowly=slowly)

    @override
    def heal(self) -> None:
        self.mtu.clear()
        self.refusing.clear()
        super().heal()

    @override
    def send(self, connection: SimulatedConnection, sender: str, message: Message) -> bool:
        """Returns False if too many bytes are in flight."""
        has_room = connection.channels[connection.other(sender)].bytes <= self.capacity
        return has_room and super().send(connection, sender, message)

    @override
    def _deliver(self, connection: SimulatedConnection, receiver: str, number: int, kind: Kind, data: bytes) -> None:
        if len(data) > self.mtu.get((connection.other(receiver), receiver), inf):
            connection.channels[receiver].stalled.append((number, kind, data))
            self.loop.after(SILENCE_TIMEOUT, partial(self.cut, connection))
        else:
            super()._deliver(connection, receiver, number, kind, data)


class SimulatedTransport(base.SimulatedTransport):
    """The transport of a node whose peers may change, move, or be clones."""

    _network: Network

    def __init__(self, on_send: Callable[[str, Message], None], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._on_send = on_send
        self._non_member_connections: set[SimulatedConnection] = set()  # connections from nodes that are not members
        self._destroyed = False

    @override
    def endpoint_of(self, name: str) -> str:
        return self._network.endpoint_at(super().endpoint_of(name))

    @override
    def post(self, address: str, message: Message) -> bool:
        if address in self._open_connections:
            self._on_send(address, message)
        return super().post(address, message)

    @override
    def destroy(self) -> None:
        self._destroyed = True
        super().destroy()

    @override
    def handle(self, event: Event) -> None:
        """Also process "identity" (rule 1), and "farewell", which is an answer that carries the list of members."""
        kind, connection, data = event
        node = self.wanted.get(connection.peers.get(self.address, ""))
        if kind == "identity":
            hello = self._hello_of_peer(connection)
            self.engine.admission.on_identity_conflict(hello.address, hello.lineage)
        elif connection in self._non_member_connections:
            self._parted(connection, kind, data)
        elif kind != "farewell" or node is None:
            super().handle(event)
        elif self._admits(event):
            self._open(connection, node)
            self.engine.on_message(node.id, decode(data))

    @override
    def _admits(self, event: Event) -> bool:
        kind, connection, _ = event
        endpoint = connection.other(self.address)
        hello = self._hello_of_peer(connection)
        name = connection.peers[self.address]
        if kind == "call" and hello.cluster_id != self._store.member.identity.cluster_id:
            self._refuse(event, "cluster", "it is not in that cluster")
            return False
        if name not in self.wanted:
            self._ask_for_members(event)
            return False
        if is_another(self.engine, name, hello):
            self._refuse(event, "moved", f"another member has the address {hello.address} now")
            return False
        if not super()._admits(event):
            return False
        existing = self._open_connections.get(name)
        if existing is not None and endpoint not in existing.ends:
            raise Violation(
                "one process", f"{self.address} accepts {endpoint} while it is connected to {existing.ends}"
            )
        return True

    @override
    def _refuse(self, event: Event, code: str, why: str) -> None:
        if code == "member":  # the other end is not a member
            self._ask_for_members(event)
        else:
            super()._refuse(event, code, why)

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
