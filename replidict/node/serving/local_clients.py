"""Serves the `replidict` command through the socket in a node's directory, so that the node needs no address.

`AttachedProcesses` accepts such a connection, checks its user, and passes it on. From then on, it is like that of a
client on the network, except that it needs no credentials: this user could also attach, or read the node's files.
"""

import socket
from collections.abc import Callable

from replidict.messages.transport import Node
from replidict.node.raft_node import RaftNode
from replidict.security.modes import Security
from replidict.transport.admission import Clients
from replidict.transport.handshake import NodeIdentity
from replidict.transport.tcp_transport import TcpTransport
from replidict.transport.timeouts import Timeouts
from replidict.transport.token_gate import ProgramListener


class LocalClients:
    """The clients on this machine. It costs nothing until the first one comes. Only the node's thread may use it."""

    def __init__(self, node: RaftNode, serve: Callable[[Clients], None]) -> None:
        """`serve` begins to handle the requests of clients."""
        self._node = node
        self._serve = serve
        self._transport: TcpTransport | None = None

    def add(self, sock: socket.socket) -> None:
        """Take over a connection, whose client is about to begin the handshake."""
        if self._transport is None:
            self._transport = self._new_transport()
            self._serve(self._transport.clients)
        # The node may have become a member meanwhile.
        self._transport.enter(self._node.store.member.identity.cluster_id)
        self._transport.accept(sock, "this machine")
        if self._step not in self._node.after_step:
            self._node.after_step += (self._step,)

    def _new_transport(self) -> TcpTransport:
        """Return a transport that serves only the clients whose sockets are passed to it. It has no port and no
        peers."""
        engine = self._node.engine
        identity = self._node.store.member.identity
        transport = TcpTransport(
            engine,
            Node(identity.address),
            (),
            poller=engine.poller,
            identity=NodeIdentity(identity.cluster_id, identity.node_id, identity.address),
            has_port=False,
            security=Security("plain"),
            clock=engine.clock,
            max_frame_bytes=engine.state.options.max_frame_bytes,
            timeouts=Timeouts.of(engine.state.options),
            programs=ProgramListener(),
        )
        transport.leave()  # makes it refuse any caller that claims to be a node
        return transport

    def _step(self) -> None:
        assert self._transport is not None
        self._transport.tick(self._node.engine.clock())
        if self._transport.is_unused:
            self._node.after_step = tuple(each for each in self._node.after_step if each != self._step)

    def close(self) -> None:
        """Disconnect all clients."""
        if self._transport is not None:
            self._transport.destroy()
