"""TCP sockets: name lookup, listening, and moving bytes between sockets and sessions."""

from __future__ import annotations

import errno
import logging
import socket
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from typing import Any

from replidict.addresses import is_loopback, split_address
from replidict.errors import ReplidictError
from replidict.messages.transport import Node
from replidict.runtime import nonblocking
from replidict.runtime.fork_hooks import closed_in_child, open_closed_in_child
from replidict.runtime.logging_thread import LogThrottle
from replidict.runtime.operating_system import listen_alone, socket_error, usable_host
from replidict.runtime.poller import POLL_EVENT_TYPE, Poller
from replidict.transport.framing import WireError
from replidict.transport.handshake import Opened, Received, SessionState, WireSession

# -- host lookup ------------------------------------------------------------------------------------------------------


Target = tuple[socket.AddressFamily, Any]  # address family and socket address


def numeric(host: str, port: int) -> list[Target]:
    """Convert an IP address or `localhost` to socket addresses, without a lookup. Returns an empty list for other
    names."""
    if host.lower() == "localhost":
        return [*numeric("127.0.0.1", port), *numeric("::1", port)]
    try:
        return resolve(host, port, socket.AI_NUMERICHOST)
    except (OSError, UnicodeError):
        return []


def resolve(host: str, port: int, flags: int = 0) -> list[Target]:
    """Look up the addresses of a host name. Blocks."""
    infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags | socket.AI_NUMERICSERV)
    return list(dict.fromkeys((family, target) for family, _, _, _, target in infos))


def look_up(host: str, port: int) -> list[Target]:
    """Return the socket addresses of a host. Blocks if the name has to be looked up, possibly for a long time. Raises
    `ReplidictError` if it can't be resolved."""
    try:
        return numeric(host, port) or resolve(host, port)
    except (OSError, UnicodeError) as error:
        raise ReplidictError(f"the name {host!r} can't be resolved: {reason(error)}") from error


def reason(error: BaseException | None) -> str:
    """Return the operating system's message for an error."""
    return str(getattr(error, "strerror", None) or error)


# -- tcp connection ---------------------------------------------------------------------------------------------------
#
# One TCP connection with its send queue, and the listener. Only opening the listener may block.
#
# Rules:
#
# 1. At most `SEND_QUEUE_BYTES` plus one frame are queued for a peer.
# 2. The work per event is limited to one read and a few writes.
# 3. A connection that fails is marked as `dead`, and its owner closes it later, never inside a send. So the system
#    can't reuse its file descriptor while a poll may still report events for it.


logger = logging.getLogger(__name__)

SEND_QUEUE_BYTES = 8 * 1024 * 1024
CHUNK_BYTES = 256 * 1024
FLUSH_ROUNDS = 8
ACCEPTS_PER_POLL = 16
ACCEPT_PAUSE = 1.0  # how long to stop accepting connections when file descriptors run out, in seconds
FRAME_OVERHEAD = 64  # the memory overhead of each queued frame, in bytes

OUT_OF_DESCRIPTORS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
"""The `errno` values of a process that has run out of file descriptors, or of memory for another socket."""


class SocketConnection:
    """A socket, its session and its send queue."""

    def __init__(
        self, sock: socket.socket, session: WireSession, remote: str, called: str | None, deadline: float
    ) -> None:
        self.sock = sock
        self.fd = sock.fileno()
        self.session = session
        self.remote = remote
        """The host at the other end, for log messages."""
        self.called = called
        """The address that this side connected to, or None if the other side connected."""
        self.node: Node | None = None
        """The peer, once both sides have accepted each other."""
        self.on_message: Callable[[Any], None] | None = None
        """Called with each message from the peer `node`, or between a node and a connected process."""
        self.on_activity: Callable[[], None] | None = None
        """Called when queued data has been sent, and when the connection has failed."""
        self.client: int | None = None
        """The client's number, if the other side is a client."""
        self.parting = False
        """Set when the connection is kept open only until the other side has read the last message."""
        self.sent_bytes = 0
        """How many bytes the operating system has accepted for sending."""
        self.connecting = called is not None
        self.deadline = deadline
        """When the handshake times out, on the owner's clock."""
        self.heard_at = 0.0
        self.sent_at = 0.0
        self.dead = False
        """Set when the connection has failed. Its owner must stop using it and close it."""
        self.error: WireError | None = None
        """Why the connection has failed."""
        self.ended = False
        """Set when the other end has closed the connection."""
        self.wants_write = self.connecting
        self._frames: deque[bytes | memoryview] = deque()
        self.queued = 0
        """Bytes waiting to be sent."""
        self.unsent_chunk: bytes | memoryview = b""
        """The unsent remainder of the current chunk. It is already encrypted, and must be sent before anything else."""

    @property
    def full(self) -> bool:
        """Whether the send queue has reached its limit."""
        return self.queued > SEND_QUEUE_BYTES

    @property
    def idle(self) -> bool:
        """Whether there is nothing left to send."""
        return not self._frames and not self.unsent_chunk

    def queue(self, framed: bytes | memoryview) -> None:
        """Queue one frame. `flush` sends it."""
        self._frames.append(framed)
        self.queued += len(framed) + FRAME_OVERHEAD

    def flush(self) -> None:
        """Send as much of the queue as the operating system accepts now. Sets `wants_write` if something is left.
        Raises `OSError` if the connection is lost."""
        try:
            for _ in range(FLUSH_ROUNDS):
                if not self.unsent_chunk:
                    self.unsent_chunk = self._take_chunk() if self._frames else b""
                    if self.session.tls is not None:
                        self.unsent_chunk = self.session.encrypt(self.unsent_chunk)
                    if not self.unsent_chunk:
                        break
                sent = nonblocking.send(self.sock, self.unsent_chunk)
                self.sent_bytes += sent
                self.unsent_chunk = b"" if sent == len(self.unsent_chunk) else memoryview(self.unsent_chunk)[sent:]
        except BlockingIOError:
            pass
        self.wants_write = bool(self._frames or self.unsent_chunk)

    def _take_chunk(self) -> bytes | memoryview:
        """Take the data for one write from the queue. Small frames are joined, and large ones are sliced."""
        parts = list[memoryview]()
        bytes_left = CHUNK_BYTES
        while self._frames and bytes_left:
            first_frame = memoryview(self._frames.popleft())
            parts.append(first_frame[:bytes_left])
            if len(first_frame) > bytes_left:
                self._frames.appendleft(first_frame[bytes_left:])
            else:
                self.queued -= FRAME_OVERHEAD
            bytes_left -= len(parts[-1])
        self.queued -= CHUNK_BYTES - bytes_left
        return parts[0] if len(parts) == 1 else b"".join(parts)


class Acceptor:
    """Accepts connections at `listen`, or at `address` if `listen` is None. Raises `ReplidictError` if it can't listen
    there."""

    def __init__(
        self,
        address: str,
        listen: str | None,
        poller: Poller,
        clock: Callable[[], float],
        on_call: Callable[[socket.socket, str], None],
        log_throttle: LogThrottle,
    ) -> None:
        self._poller = poller
        self._clock = clock
        self._on_call = on_call
        self._log_throttle = log_throttle
        self._resume_at = inf
        self._sockets = {sock.fileno(): sock for sock in listening(address, listen)}
        if listen is None:
            _warn_if_only_here(address, [sock.getsockname()[0] for sock in self._sockets.values()])
        self._watch()

    def tick(self, now: float) -> None:
        """Resume accepting connections `ACCEPT_PAUSE` seconds after running out of file descriptors."""
        if now >= self._resume_at:
            self._resume_at = inf
            self._watch()

    def close(self) -> None:
        """Stop listening."""
        self._resume_at = inf
        for fd, sock in self._sockets.items():
            self._poller.unsubscribe(fd)
            sock.close()
        self._sockets = {}

    def _watch(self) -> None:
        for fd in self._sockets:
            self._poller.subscribe(fd, self._on_event, POLL_EVENT_TYPE.READ | POLL_EVENT_TYPE.ERROR)

    def _on_event(self, fd: int, mask: int) -> None:
        """Accept a limited number of waiting connections, and pass each to `on_call`."""
        for _ in range(ACCEPTS_PER_POLL):
            listener = self._sockets.get(fd)
            if listener is None:
                return
            try:
                sock, remote = listener.accept()
            except OSError as error:
                if error.errno in OUT_OF_DESCRIPTORS:
                    self._pause(error)
                return
            try:
                sock.setblocking(False)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            except OSError:  # some systems raise this if the other end has already closed the connection
                sock.close()
                continue
            self._on_call(closed_in_child(sock), remote[0])

    def _pause(self, error: OSError) -> None:
        """Stop polling for a while: the connection stays in the listen backlog, so every poll would report it again."""
        for fd in self._sockets:
            self._poller.unsubscribe(fd)
        self._resume_at = self._clock() + ACCEPT_PAUSE
        self._log_throttle.log("accept", self._clock(), f"can't accept connections: {error.strerror}")


def listening(address: str, listen: str | None = None) -> list[socket.socket]:
    """Return non-blocking sockets that listen on all IP addresses of `listen`, or of `address` if `listen` is None.
    Raises `ReplidictError` if that is impossible."""
    host, port = split_address(listen or address, to_listen=True)
    problem = f"can't listen on {address}" if listen is None else f"can't listen on {listen}, which listen= names"
    listen_advice = f"if others reach this node at {address} all the same, add listen='0.0.0.0:{port}' (--listen)"
    try:
        targets = look_up(usable_host(host), port)
    except ReplidictError as error:
        advice = "give an IP address" if listen else listen_advice
        raise ReplidictError(f"{problem}: {error}: check the name, or {advice}") from error
    sockets, last_error = _listeners_at(targets)
    if sockets:
        return sockets
    code = None if last_error is None else last_error.errno
    if code == errno.EADDRINUSE:
        advice = "another process listens there, perhaps this very node: stop it, or choose another port"
    elif code == errno.EADDRNOTAVAIL:
        advice = "this machine has no such address: " + ("choose one that it has" if listen else listen_advice)
    elif code == errno.EACCES:
        advice = "this user may not use that port: choose a port above 1023"
    else:
        advice = "choose another address"
    raise ReplidictError(f"{problem}: {reason(last_error)}: {advice}") from last_error


def _listeners_at(targets: list[Target]) -> tuple[list[socket.socket], OSError | None]:
    """Listen at these addresses. Returns the sockets, and the last error if there was one.

    An address that this machine doesn't have is skipped, such as ::1 if IPv6 is off: one that works is enough. After
    any other error, no socket is returned. For example, if an address is in use, another node may be listening there.
    """
    sockets: list[socket.socket] = []
    last_error = None
    for family, target in targets:
        try:
            sockets.append(listener_at(family, target))
        except OSError as error:
            last_error = error
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                for sock in sockets:
                    sock.close()
                return [], error
    return sockets, last_error


def _warn_if_only_here(address: str, listening: list[str]) -> None:
    host, _ = split_address(address)
    if not is_loopback(host) and all(map(is_loopback, listening)):
        logger.warning(
            "%s: on this machine the name %s stands for %s, which no other machine reaches: make the name resolve to "
            "another address (Debian has a line with 127.0.1.1 in /etc/hosts), or give one that the others reach",
            address, host, ", ".join(listening),
        )  # fmt: skip


@contextmanager
def closed_on_error(sock: socket.socket) -> Iterator[socket.socket]:
    """Yield a socket that is being set up. Close it if the block raises, and otherwise leave it open."""
    try:
        yield sock
    except BaseException:
        sock.close()
        raise


def listener_at(family: socket.AddressFamily, target: Any) -> socket.socket:
    """Return a non-blocking socket that listens at one socket address. Raises `OSError` on failure."""
    with closed_on_error(open_closed_in_child(lambda: socket.socket(family, socket.SOCK_STREAM))) as sock:
        listen_alone(sock)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, target[0] != "::")  # `::` also accepts IPv4
        sock.setblocking(False)
        sock.bind(target)
        sock.listen(128)
    return sock


def dial(target: Target, timeout: float = 0.0) -> socket.socket:
    """Return a socket connected to `target`. Without a timeout, it may still be connecting. Raises `OSError` on
    failure, or `TimeoutError` after `timeout` seconds."""
    with closed_on_error(closed_in_child(socket.socket(target[0], socket.SOCK_STREAM))) as sock:
        sock.settimeout(timeout)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(BlockingIOError, InterruptedError):
            sock.connect(target[1])
    return sock


def receive_exactly(sock: socket.socket, size: int) -> bytes:
    """Wait for `size` bytes. Returns fewer if the other end closes the connection."""
    parts = bytearray()
    # MSG_WAITALL can't replace this loop: on a socket with a timeout, it may return fewer bytes.
    while len(parts) < size and (part := sock.recv(size - len(parts))):
        parts += part
    return bytes(parts)


def connected(sock: socket.socket) -> bool:
    """Whether the socket is connected. Raises `OSError` if the connection has failed."""
    code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if code:
        raise socket_error(code)
    try:
        peer_address = sock.getpeername()
    except OSError as error:
        if error.errno == errno.ENOTCONN:
            return False
        raise
    if peer_address == sock.getsockname():
        # The socket is connected to itself (TCP's simultaneous open): nothing listens on the peer's port, and the
        # system happened to give this socket the same port. If the socket stayed open, the peer could not bind that
        # port.
        raise socket_error(errno.ECONNREFUSED)
    return True


# -- socket traffic ---------------------------------------------------------------------------------------------------
#
# Moves bytes between the sockets of a node and their sessions, and closes failed connections.
#
# Rules:
#
# 1. The work per event is limited. Clients and unauthenticated connections have a smaller read limit than peers
#    and connected processes.
# 2. Connections are closed in `close_failed`, never during a poll, so that no event reaches the wrong socket.
# 3. Invalid data from the network raises no exception here. Exceptions from the owner's callbacks are not caught,
#    because they must stop the node.
# 4. Answering a TLS handshake takes milliseconds, so a crowd of callers could delay heartbeats until there is an
#    election. After `HANDSHAKES_PER_TICK` answers, the other callers are not read until the owner's next tick.


READ_BYTES = 256 * 1024
READ_BYTES_UNAUTHENTICATED = 16 * 1024
HANDSHAKES_PER_TICK = 24  # more than `ACCEPTS_PER_POLL`, so that a backlog shrinks

_READ = POLL_EVENT_TYPE.READ | POLL_EVENT_TYPE.ERROR
_WRITE = POLL_EVENT_TYPE.WRITE
_BEFORE_PROOFS = SessionState.AWAIT_HELLO, SessionState.AWAIT_TLS


class Traffic:
    """The connections of one node.

    `on_event` is called with each message that a session yields, unless the connection has its own `on_message`.
    `on_data` is called after a client or an unauthenticated peer has sent data, and after a peer has sent an incomplete
    message. When a connection has failed, `ended` is called with an error code, the error message, and whether the peer
    sent this error.
    """

    def __init__(
        self,
        poller: Poller,
        clock: Callable[[], float],
        *,
        handshake_timeout: float,
        on_event: Callable[[SocketConnection, Received | Opened], None],
        on_data: Callable[[SocketConnection], None],
        ended: Callable[[SocketConnection, str, str, bool], None],
    ) -> None:
        self._poller = poller
        self._clock = clock
        self._handshake_timeout = handshake_timeout
        self._on_session_event = on_event
        self._on_data = on_data
        self._on_ended = ended
        self.connections: dict[int, SocketConnection] = {}  # by file descriptor
        self.dead: list[SocketConnection] = []
        self.handshakes_left = HANDSHAKES_PER_TICK
        """The owner resets this in each tick, and must tick soon once it is 0, because no new caller is read until
        then."""
        self._buffer = nonblocking.Buffer(READ_BYTES)

    def add(self, connection: SocketConnection) -> None:
        """Add a connection, and poll its socket."""
        self.connections[connection.fd] = connection
        self._subscribe(connection)

    def queue(self, connection: SocketConnection, framed: bytes) -> None:
        """Send as much of a frame as the operating system accepts now, and queue the rest."""
        session = connection.session
        connection.sent_at = self._clock()
        if connection.wants_write:
            connection.queue(framed)
            return
        if len(framed) > CHUNK_BYTES:
            connection.queue(framed)
            self._flush(connection)
            return
        data = framed if session.tls is None else session.tls.encrypt(framed)
        sent = 0
        try:
            sent = nonblocking.send(connection.sock, data)
        except BlockingIOError:
            pass
        except OSError as error:
            self._fail_with(connection, error)
            return
        connection.sent_bytes += sent
        if sent < len(data):
            connection.unsent_chunk = memoryview(data)[sent:]
            self._flush(connection)

    def send_output(self, connection: SocketConnection) -> None:
        """Send the frames that the session itself has generated, such as handshake frames."""
        for framed in connection.session.take_output():
            connection.queue(framed)
        if not connection.wants_write:
            self._flush(connection)

    def fail(self, connection: SocketConnection, code: str, text: str, by_peer: bool = False) -> None:
        """Mark a connection as failed, and notify the owner. `close_failed` closes the socket later. For a broken
        connection, `code` is "ended" if the other end definitely closed it, and "lost" otherwise."""
        if not connection.dead:
            connection.dead = True
            connection.ended = code in ("ended", "closed")
            connection.error = WireError(code, text, by_peer)
            self.dead.append(connection)
            self._on_ended(connection, code, text, by_peer)
            if connection.on_activity is not None:
                connection.on_activity()

    def close_failed(self) -> Iterator[SocketConnection]:
        """Close the failed connections, and yield each of them."""
        while self.dead:
            connection = self.dead.pop()
            self._poller.unsubscribe(connection.fd)
            del self.connections[connection.fd]
            connection.sock.close()
            connection.on_message = None  # they may refer back to the connection
            connection.on_activity = None
            yield connection

    def _on_event(self, fd: int, mask: int) -> None:
        """Handle a poll's event for one socket: finish connecting, or write and read."""
        connection = self.connections.get(fd)
        if connection is None or connection.dead:
            return
        if connection.connecting:
            self._finish_connecting(connection)
            return
        if mask & _WRITE:
            self._flush(connection)
            if connection.on_activity is not None:
                connection.on_activity()
        if not self.handshakes_left and connection.called is None and connection.session.state in _BEFORE_PROOFS:
            return  # more TLS handshakes in this tick would delay heartbeats
        if mask & _READ and not connection.dead:
            self._read(connection)

    def _finish_connecting(self, connection: SocketConnection) -> None:
        """Start the session if the socket is now connected."""
        try:
            if not connected(connection.sock):
                return
        except OSError as error:
            self.fail(connection, "absent", reason(error))
            return
        connection.connecting = False
        connection.wants_write = False
        connection.deadline = self._clock() + self._handshake_timeout
        self._subscribe(connection)
        connection.session.start()
        self.send_output(connection)

    def _read(self, connection: SocketConnection) -> None:
        """Read once from a socket, pass on the complete messages, and send what the session has to answer."""
        max_bytes = READ_BYTES_UNAUTHENTICATED if connection.on_message is None else READ_BYTES
        try:
            data = self._buffer.receive(connection.sock, max_bytes)
        except BlockingIOError:
            return
        except OSError as error:
            self._fail_with(connection, error)
            return
        if not data:
            self.fail(connection, "ended", "the other side closed it")
            return
        # Data on a connection that is about to be closed is ignored, unless an authenticated node that is not a member
        # has yet to send its list of members.
        if connection.parting and connection.session.farewell is None:
            return
        connection.heard_at = self._clock()
        try:
            for event in connection.session.receive(data):
                if connection.on_message is not None:
                    connection.on_message(event)
                else:
                    self._on_session_event(connection, event)
                # Ignore the rest if the event has ended the connection. A node that is sent a farewell may still answer
                # it.
                if connection.dead or (connection.parting and connection.session.farewell is None):
                    return
        except WireError as error:
            self.send_output(connection)
            self.fail(connection, error.code, error.text, error.by_peer)
            return
        if connection.session.output or connection.session.state is not SessionState.OPEN:
            self._answer_handshake(connection)
        # Tell the owner about the data, unless it consisted of complete messages from a member.
        if connection.node is None or connection.session.incomplete:
            self._on_data(connection)

    def _answer_handshake(self, connection: SocketConnection) -> None:
        """Send the session's output. Answering a caller's TLS handshake is costly, so that counts towards the limit for
        this tick (rule 4)."""
        sent_before = connection.sent_bytes
        tls = connection.session.tls
        self.send_output(connection)
        is_accepting_tls = connection.called is None and tls is not None and not tls.up
        if is_accepting_tls and connection.sent_bytes > sent_before:
            self.handshakes_left -= 1

    def _flush(self, connection: SocketConnection) -> None:
        wanted_write = connection.wants_write
        try:
            connection.flush()
        except OSError as error:
            self._fail_with(connection, error)
        if connection.wants_write != wanted_write and not connection.dead:
            self._subscribe(connection)

    def _fail_with(self, connection: SocketConnection, error: OSError) -> None:
        ended = error.errno in (errno.ECONNRESET, errno.EPIPE)
        self.fail(connection, "ended" if ended else "lost", f"lost: {reason(error)}")

    def _subscribe(self, connection: SocketConnection) -> None:
        self._poller.subscribe(connection.fd, self._on_event, _READ | (_WRITE if connection.wants_write else 0))
