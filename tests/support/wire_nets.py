"""Transports over real sockets on loopback, without engines, and strangers that connect to them.

The clock advances by a millisecond in each round of the loop, so timeouts of seconds don't take seconds to test.
"""

import logging
import random
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest
from pysyncobj.node import Node
from pysyncobj.poller import Poller, PollPoller

from replidict.messages.peer_messages import Lineage, MembersAre, Message, TimeoutNow
from replidict.options import Options
from replidict.security.modes import Mode, Security
from replidict.testing.cluster import free_addresses
from replidict.transport import sockets
from replidict.transport.framing import frame
from replidict.transport.handshake import OPENED, NodeIdentity, WireSession
from replidict.transport.tcp_transport import TcpTransport
from replidict.transport.timeouts import Timeouts
from replidict.transport.token_gate import ProgramListener
from tests.support.wire import Certificates, output_of

MAX_FRAME = 6 * 1024 * 1024
Event = tuple[str, str]


def free_port() -> int:
    return int(free_addresses(1)[0].rpartition(":")[2])


def addresses(count: int, host: str = "127.0.0.1") -> list[str]:
    """Return free addresses in ascending order. Each node connects to those before it."""
    return sorted(f"{host}:{each.rpartition(':')[2]}" for each in free_addresses(count))


class Net:
    """A clock, the nodes that use it, and the loop that drives them."""

    def __init__(self, certificates: Certificates) -> None:
        self.certificates = certificates
        self.now = 1000.0
        self.hosts: list[Host] = []  # the running ones
        self.made: list[Host] = []

    def host(self, address: str, peers: list[str], security: Security | Mode = "secret", **how: Any) -> Host:
        security = self.certificates.security(security) if isinstance(security, str) else security
        host = Host(self, address, [peer for peer in peers if peer != address], security, **how)
        self.hosts.append(host)
        self.made.append(host)
        return host

    def mesh(self, count: int, mode: Mode, at: str = "127.0.0.1", **how: Any) -> list[Host]:
        peers = addresses(count, at)
        mesh = [self.host(address, peers, mode, **how) for address in peers]
        self.run(lambda: all(len(host.up) == count - 1 for host in mesh))
        return mesh

    def round(self) -> None:
        self.now += 0.001
        for host in self.hosts:
            host.poller.poll(0)
            host.wire.tick(self.now)

    def run(self, until: Callable[[], object], seconds: float = 20.0) -> float:
        """Run the loop until a condition holds. Returns how long that took by the clock, in seconds."""
        start = self.now
        while not until():
            assert self.now - start < seconds, [(host.address, host.events) for host in self.hosts]
            self.round()
        return self.now - start

    def pass_time(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.round()

    def stop(self, host: Host) -> None:
        self.hosts.remove(host)
        host.wire.destroy()


class Host:
    """A transport with its poller. It stands in for the engine, and records the calls to it."""

    def __init__(
        self,
        net: Net,
        address: str,
        peers: list[str],
        security: Security,
        *,
        may_hold_lease: bool = True,
        poller: Callable[[], Poller] = PollPoller,
        admit: Callable[[str, str], str | None] = lambda address, node_id: None,
        farewell: Callable[[], Message | None] = lambda: None,
        options: Options | None = None,
        process_id: str = "",
    ) -> None:
        self.address = address
        self.poller = poller()
        self.events: list[Event] = []
        self.heard: list[tuple[str, Message]] = []
        self.members: list[MembersAre] = []  # from callers that are not members
        self.denied: list[str] = []  # nodes that say that another one was at this address
        self.closed: list[tuple[str, bool]] = []  # peers that closed a connection, and whether they may hold a lease
        self.refused: list[str] = []  # addresses where a probe found nobody
        self.on_connected: Callable[[Node], object] = lambda node: None
        self.partial: list[str] = []  # the sender, each time that a part of a message has arrived
        self.duplicate_for: list[str] = []  # nodes that say that another process runs as this one
        self.after_message: Callable[[Node, Message], None] = lambda node, message: None
        self.admission = self
        self.identity_refusal = admit
        self.members_are = farewell
        self.release_refusal = lambda address, release: None
        self.process_refusal = lambda address, process: None
        self.identify = lambda *arguments: None
        self.old_copy_refusal = self.identify
        self.history_refusal = self.identify
        self.name_of = lambda node_id, address: address
        self.address_of = str
        self.last_index = int
        self.lineage = Lineage
        self.has_missed_changes = lambda theirs: False
        self.on_partial_message = self.partial.append
        self.on_duplicate = lambda witness, why: self.duplicate_for.append(witness)
        self.on_non_member = lambda message, theirs: self.members.append(message)
        self.on_identity_conflict = lambda witness, theirs: self.denied.append(witness)
        self.peer_closed = lambda address, may_hold_lease: self.closed.append((address, may_hold_lease))
        self.peer_refused = self.refused.append
        self.programs = ProgramListener()
        self.wire = TcpTransport(
            self, Node(address), [Node(peer) for peer in peers], poller=self.poller,
            identity=NodeIdentity("c1", f"id of {address}", address, may_hold_lease, process_id),
            security=security,
            clock=lambda: net.now, max_frame_bytes=MAX_FRAME, timeouts=Timeouts.of(options or Options()),
            programs=self.programs,
        )  # fmt: skip
        self.wire.setOnNodeConnectedCallback(lambda node: self._event("+", node))
        self.wire.setOnNodeDisconnectedCallback(lambda node: self._event("-", node))

    def on_message(self, address: str, message: Message) -> None:
        assert address in self.up
        self.heard.append((address, message))
        self.after_message(Node(address), message)

    def _event(self, sign: str, node: Node) -> None:
        assert (node.id in self.up) == (sign == "-"), "connected and disconnected come in turn"
        self.events.append((sign, node.id))
        if sign == "+":
            self.on_connected(node)

    @property
    def up(self) -> set[str]:
        last = {address: sign for sign, address in self.events}
        return {address for address, sign in last.items() if sign == "+"}

    def send(self, to: Host | str, message: Message) -> bool:
        return self.wire.post(to if isinstance(to, str) else to.address, message)

    def messages_of(self, other: Host) -> list[Message]:
        return [message for address, message in self.heard if address == other.address]


@contextmanager
def a_net(certificates: Certificates, caplog: pytest.LogCaptureFixture) -> Iterator[Net]:
    """Yield a `Net`. At the end, check that a transport can be closed twice, and that no error was logged."""
    net = Net(certificates)
    yield net
    for host in net.made:
        host.wire.destroy()
        host.wire.destroy()
        assert host.wire.due == float("inf")
        assert not host.send("127.0.0.1:1", TimeoutNow(1))
    assert all(record.levelno <= logging.WARNING for record in caplog.records)


def warnings(caplog: pytest.LogCaptureFixture, host: Host | None = None) -> list[str]:
    lines = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    return [line for line in lines if host is None or line.startswith(f"{host.address}: ")]


def live(host: Host, address: str) -> sockets.SocketConnection:
    connection = host.wire._peers[address].live
    assert connection is not None
    return connection


def assert_all_exchange_messages(net: Net, hosts: list[Host]) -> None:
    """Check that all of these nodes receive messages from each other, and that no connection is lost meanwhile."""
    everyone = {host.address for host in hosts}
    net.run(lambda: all(host.up | {host.address} >= everyone for host in hosts), seconds=1.0)
    events = [list(host.events) for host in hosts]
    message = TimeoutNow(random.getrandbits(60))
    for one in hosts:
        for two in hosts:
            assert one is two or one.send(two, message)
    wanted = len(hosts) - 1
    net.run(lambda: all([m for _, m in host.heard].count(message) == wanted for host in hosts), seconds=1.0)
    assert [host.events for host in hosts] == events


class Stranger:
    """Raw sockets that connect to a node."""

    def __init__(self, target: Host) -> None:
        host, port = target.address.rsplit(":", 1)
        self._there = host, int(port)
        self.sockets: list[socket.socket] = []

    def call(self, data: bytes = b"", source: str = "") -> socket.socket:
        sock = socket.socket()
        if source:
            sock.bind((source, 0))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # little real time passes in these tests
        self.sockets.append(sock)
        sock.setblocking(False)
        sock.connect_ex(self._there)
        if data:
            sock.send(data)
        return sock

    def __enter__(self) -> Stranger:
        return self

    def __exit__(self, *exc: object) -> None:
        for sock in self.sockets:
            sock.close()


def closed_by_peer(sock: socket.socket) -> bool:
    """Whether the other side has closed the connection. Discards what was sent before."""
    try:
        while sock.recv(65536):
            pass
    except BlockingIOError:
        return False
    except OSError:
        pass
    return True


def handshake_of(net: Net, target: Host, address: str, mode: Mode) -> bytes:
    """Return the first bytes that a caller sends."""
    return output_of(session_for(net, target, address, mode))


def session_for(net: Net, target: Host, address: str, mode: Mode) -> WireSession:
    """Return the session of a caller that has just connected. Without an address, it is a client."""
    security = net.certificates.security(mode)
    me = NodeIdentity("c1", "raw", address) if address else NodeIdentity("", "", "")
    session = WireSession(me, security, called=target.address, max_frame_bytes=MAX_FRAME)
    session.start()
    return session


class RawPeer:
    """An authenticated peer that the test controls. It reads only during the handshake."""

    def __init__(self, net: Net, stranger: Stranger, target: Host, address: str, mode: Mode) -> None:
        self.session = session_for(net, target, address, mode)
        self.sock = stranger.call()
        net.run(self._handshake)

    def _handshake(self) -> bool:
        opened = False
        with suppress(BlockingIOError):
            opened = OPENED in list(self.session.receive(self.sock.recv(65536)))
        if output := output_of(self.session):
            self.sock.send(output)
        return opened

    def write(self, framed: bytes) -> None:
        self.sock.send(self.session.encrypt(framed))

    def say(self, body: bytes) -> None:
        self.write(frame(body))


def with_a_raw_peer(net: Net, mode: Mode) -> tuple[list[Host], str]:
    """Return two nodes, and the address of a third one, which they expect to connect because it is the greatest."""
    *peers, raw = addresses(3)
    hosts = [net.host(p, [*peers, raw], mode) for p in peers]
    net.run(lambda: all(host.up for host in hosts))
    return hosts, raw


def block_connecting(host: Host) -> Callable[[], None]:
    """Keep a node from connecting to others. Returns a function that lets it connect again."""
    patch = pytest.MonkeyPatch()
    patch.setattr(host.wire._dialing, "call", lambda peer, now: True)
    return patch.undo
