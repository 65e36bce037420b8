"""Moves bytes between the sockets of a node and their sessions, and closes failed connections.

Rules:

1. The work per event is limited. Clients and unauthenticated connections have a smaller read limit than peers
   and connected processes.
2. Connections are closed in `close_failed`, never during a poll, so that no event reaches the wrong socket.
3. Invalid data from the network raises no exception here. Exceptions from the owner's callbacks are not caught,
   because they must stop the node.
4. Answering a TLS handshake takes milliseconds, so a crowd of callers could delay heartbeats until there is an
   election. After `HANDSHAKES_PER_TICK` answers, the other callers are not read until the owner's next tick.
"""

import errno
from collections.abc import Callable, Iterator

from replidict.runtime import nonblocking
from replidict.runtime.poller import POLL_EVENT_TYPE, Poller
from replidict.transport.framing import WireError
from replidict.transport.handshake import OPENED, Received, SessionState
from replidict.transport.host_lookup import reason
from replidict.transport.sockets import CHUNK_BYTES, SocketConnection, connected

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
        on_event: Callable[[SocketConnection, Received | OPENED], None],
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
        if connection.wants_write:  # earlier data is still waiting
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
        """Send queued data, and poll the socket for writing only as long as some is left."""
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
