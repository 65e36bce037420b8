"""Both ends of a TCP connection between a node and a connected process, and the dialer that opens it."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf

from replidict.addresses import is_loopback, split_address
from replidict.errors import ReplidictError, SecurityError
from replidict.options import FRAME_MAX
from replidict.runtime.operating_system import unacknowledged_bytes
from replidict.runtime.poller import Poller
from replidict.runtime.threads import CallInThread, clock
from replidict.security.modes import Security
from replidict.transport.framing import frame
from replidict.transport.handshake import NodeIdentity, SessionState, WireSession, error_class
from replidict.transport.host_lookup import Target, look_up, numeric, reason
from replidict.transport.sockets import SocketConnection, dial
from replidict.transport.traffic import Traffic
from replidict.transport.unix import FULL_BYTES, ignore

PROCESS_SILENCE = 30.0
"""A node disconnects a process from which it has received nothing for this many seconds."""

type Handler = Callable[[bytearray], None]


class ProcessConnection:
    """One end of an authenticated connection, as a `FrameConnection`."""

    def __init__(self, traffic: Traffic, connection: SocketConnection) -> None:
        self._traffic = traffic
        self._connection = connection
        self.remote = connection.remote
        """The host at the other end, for log messages."""
        self.token_id = connection.session.token_id
        """The id of the token with which the process has authenticated, or None if it may do everything."""
        self.old_secret = connection.session.old_secret

    def listen(self, on_message: Handler, on_activity: Callable[[], None]) -> None:
        """Set the callbacks, which are the same as those of a `UnixConnection`."""
        self._connection.on_message = on_message
        self._connection.on_activity = on_activity

    @property
    def dead(self) -> bool:
        """Whether the connection has failed."""
        return self._connection.dead

    @property
    def why(self) -> str:
        """Why the connection has failed."""
        return str(self._connection.error)

    @property
    def full(self) -> bool:
        """Whether the send queue is full."""
        return self._connection.queued > FULL_BYTES

    def send(self, body: bytes) -> None:
        """Send a frame now, or queue it."""
        if not self._connection.dead:
            self._traffic.queue(self._connection, frame(body))

    def close(self) -> None:
        """Have the connection closed after the current poll."""
        self._traffic.fail(self._connection, "dropped", "this side has closed it")


class DialedConnection(ProcessConnection):
    """The end of the connected process, which exists before the handshake."""

    def __init__(self, traffic: Traffic, connection: SocketConnection, on_message: Handler, security: Security) -> None:
        super().__init__(traffic, connection)
        self._on_message = on_message
        self._security = security
        # `read_if_replaced` loads new files only when it sees them again, so the first attempt has the old ones.
        self._has_old_certificates = security.renewed() is not None
        self.max_bytes = FRAME_MAX
        """The size of the largest message that the node takes, once the connection is open."""

    @property
    def received_at(self) -> float:
        """When the last bytes arrived, on this process's clock."""
        return self._connection.heard_at

    @property
    def arriving(self) -> int:
        """The size of the message of which only a part has arrived, or 0."""
        return self._connection.session.reader.expected

    def progress(self) -> tuple[int, int]:
        """Return how many bytes have reached the other machine, and about how many have yet to."""
        connection = self._connection
        buffered = unacknowledged_bytes(connection.sock)
        return connection.sent_bytes - buffered, buffered + len(connection.unsent_chunk) + connection.queued

    def poll_handshake(self) -> bool:
        """Return whether the handshake is complete. If it is, make the connection ready for use: set `max_bytes`, and
        install the handler for messages. Nothing may be sent until this has returned True.

        Raises `SecurityError` if the handshake has failed because of the credentials, and `ReplidictError` if it has
        failed for another reason, or if the next attempt will use renewed certificates.
        """
        error = self._connection.error
        session = self._connection.session
        if error is not None:
            why = f"it refuses this process: {error.text}" if error.by_peer else error.text
            failure = error_class(error)(why)
            if self._has_old_certificates and type(failure) is SecurityError:  # and not a wrong token or secret
                raise ReplidictError(str(failure))  # a `SecurityError` would make a forked child give up
            raise failure
        if session.state is not SessionState.OPEN or session.peer is None:
            return False
        if self._security.token is not None:
            self.max_bytes = session.peer.max_frame_bytes
        self._connection.on_message = self._on_message
        return True

    def is_refused_by(self, identity: str) -> bool:
        """Whether a node of the cluster with this identity or origin has refused the token."""
        return self._connection.session.is_refused_by(identity)


class TcpDialer:
    """Opens the connections of one connected process, without blocking."""

    def __init__(self, poller: Poller, security: Security) -> None:
        self._security = security
        self._traffic = Traffic(poller, clock, handshake_timeout=0.0, on_event=ignore, on_data=ignore, ended=ignore)
        self._lookups: dict[str, CallInThread[list[Target]]] = {}

    def resolve(self, address: str) -> list[Target] | None:
        """Return the socket addresses of an address. Returns None while its name is being looked up, and must then be
        called again. Raises `ReplidictError` if there are none that this process may use."""
        host, port = split_address(address)
        if self._security.loopback_only and not is_loopback(host):
            raise ReplidictError("it is not a loopback address, so connecting to it needs secret= or tls=")
        if targets := numeric(host, port):
            return targets
        if address not in self._lookups:
            self._lookups[address] = CallInThread(partial(look_up, host, port), "replidict-lookup")
        return self._lookups.pop(address).result() if self._lookups[address].done() else None

    def dial(self, address: str, target: Target, on_message: Handler) -> DialedConnection:
        """Begin to connect to one target of an address. Raises `ReplidictError` if the attempt fails at once."""
        self._security.renew_token_in_child()
        try:
            sock = dial(target)
        except OSError as error:
            raise ReplidictError(reason(error)) from error
        with suppress(SecurityError, OSError):  # the old certificates stay in use
            self._security.read_if_replaced()
        me = NodeIdentity("", "", "", keeps_copy=True)  # a connected process has no address, node id or cluster id
        session = WireSession(me, self._security, called=address, max_frame_bytes=FRAME_MAX)
        connection = SocketConnection(sock, session, split_address(address)[0], address, deadline=inf)
        self._traffic.add(connection)
        return DialedConnection(self._traffic, connection, on_message, self._security)

    def tick(self) -> None:
        """Close the sockets of connections that have failed or were closed."""
        for _ in self._traffic.close_failed():
            pass
