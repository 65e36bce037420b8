"""Limits on clients, and on connections that have not authenticated yet."""

import ipaddress
import random
from collections import Counter
from collections.abc import Callable, Iterable
from functools import lru_cache
from math import inf
from typing import Literal, NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from replidict.fsm.access.rights import Access
from replidict.messages.client_messages import Answer, FailedAnswer, Request, WriteRequest
from replidict.messages.failures import pack
from replidict.messages.peer_messages import encode
from replidict.runtime.shares import Shares
from replidict.transport.framing import frame
from replidict.transport.sockets import SocketConnection

# -- clients ----------------------------------------------------------------------------------------------------------
#
# Limits the number of a node's clients and the memory that their requests use.
#
# Rules:
#
# 1. At most `CLIENTS_MAX` clients are connected. When another one connects, the node disconnects the client that has
#    been idle longest. If none is idle, it refuses the new one.
# 2. A client has at most `REQUESTS_MAX` pending requests. The requests of all clients together use at most `room`
#    bytes, which is `BYTES_MAX` plus the largest frame. A client that exceeds a limit is disconnected.
# 3. The incomplete requests and unsent answers of all clients may use another `room` bytes. Above this limit, the node
#    disconnects the least recently active client among those that exceed their share (`BYTES_MAX / CLIENTS_MAX`). So
#    there is always room for one large request or answer, and a client whose requests and answers are small is never
#    disconnected for this reason.
# 4. A client that doesn't read its answers, or stops in the middle of a request, is disconnected after `STALL_MAX`
#    seconds.
# 5. `on_over` is called for a request that has timed out or whose client has disconnected. Such a request must not be
#    started any more.
# 6. Requests never reach the engine. They are passed to `on_request`, which must not block, and answered through
#    `answer`. Both are called in the node's thread.
# 7. The clients of one access token get only a share of the places and of `room` (see `runtime.shares`). In rule 3,
#    clients with a token are disconnected first.
# 8. Once a token has ended, its reads and watches fail with `AccessDenied`, and nothing more of their answers is sent.
#    Its clients are disconnected as soon as their writes are answered, since those may have been applied before.


CLIENTS_MAX = 64
REQUESTS_MAX = 16
BYTES_MAX = 64 * 1024 * 1024
IDLE_MAX = 60.0  # how long a client may stay connected without a pending request, in seconds
STALL_MAX = 10.0  # how long a client may leave answers unread, or pause within a request, in seconds

_NOTHING = Access("", (), ())


class PendingRequest(NamedTuple):
    """A request that has not been answered yet."""

    request: Request
    size: int
    begin_by: float  # when the request times out, on the node's clock


def _size_of(field: object) -> int:
    if isinstance(field, list | msgspec.Struct):
        return len(msgspec.msgpack.encode(field))
    return len(field) if isinstance(field, bytes | str) else 0


class TokenInUse(NamedTuple):
    """The access token with which a client has authenticated."""

    id: str
    access: Access


class ClientState:
    """One client."""

    def __init__(self, connection: SocketConnection, now: float, token: TokenInUse | None) -> None:
        self.connection = connection
        self.token = token
        self.token_id = connection.session.token_id
        self.under_way: dict[int, PendingRequest] = {}  # by request id
        self.active_at = now  # when the client last had a pending request or read part of an answer
        self.sent_bytes = 0  # the connection's count as of the last `Clients.deadline`

    @property
    def held(self) -> int:
        """How many bytes the client's incomplete request and unsent answers use."""
        return self.connection.session.reader.held + self.connection.queued

    @property
    def idle(self) -> bool:
        """Whether the client has no pending request, and no data from or for the client is buffered."""
        return not self.under_way and self.connection.idle and not self.connection.session.reader.held


class RequestListener(Protocol):
    """Handles the requests of clients. It is called in the node's thread, and must not block."""

    def on_request(self, client: int, request: Request) -> None:
        """Called with a client's number and its request."""

    def on_over(self, client: int, request: Request) -> None:
        """Called when a request times out or its client disconnects. The request may already be running. If it isn't,
        it must not be started."""

    def access_of(self, token_id: str) -> Access | None:
        """Return what the token with this id allows, or None if it has ended."""


class Clients:
    """The clients that are connected to one node."""

    def __init__(
        self,
        queue: Callable[[SocketConnection, bytes], None],
        part: Callable[[SocketConnection, bytes], None],
        drop: Callable[[SocketConnection, str, str], None],
        max_frame_bytes: int,
    ) -> None:
        """`queue` sends a frame to a client. `part` sends a client a last message and then disconnects it. `drop`
        disconnects a client without a message. The last two arguments of `drop` are the reason's code and text."""
        self._queue = queue
        self._send_and_close = part
        self._drop = drop
        self.room = BYTES_MAX + max_frame_bytes
        self._listener: RequestListener | None = None
        self._clients: dict[int, ClientState] = {}  # by a number that is never reused
        self._places = Shares()
        self._bytes = Shares()
        self._last_number = 0

    def serve_with(self, listener: RequestListener) -> None:
        """Pass requests to this listener. Until this is called, clients are told that the node is not ready."""
        self._listener = listener

    def _access_of(self, token_id: str) -> Access | None:
        return _NOTHING if self._listener is None else self._listener.access_of(token_id)

    def _on_over(self, number: int, request: Request) -> None:
        assert self._listener is not None  # or the request would not have been accepted
        self._listener.on_over(number, request)

    def add(self, connection: SocketConnection, now: float) -> None:
        """Add an authenticated client. If there is no room, disconnect an idle client, or else refuse this one."""
        token_id = connection.session.token_id
        while not self._places.take(token_id, CLIENTS_MAX):
            # The node is full, or the token has used up its share, in which case only its own clients can make room.
            is_node_full = self._places.is_within_share(token_id, CLIENTS_MAX)
            idle = [each for each in self._clients.values() if each.idle]
            if is_node_full:
                what_it_has = f"{CLIENTS_MAX} clients, its maximum"
            else:
                what_it_has = "no room for more clients with this token"
                idle = [each for each in idle if each.token_id == token_id]
            if not idle:
                self._disconnect_with_error(connection, f"this node has {what_it_has}: try another node")
                return
            longest_idle = min(idle, key=lambda client: client.active_at)
            self._drop(longest_idle.connection, "dropped", "a new client takes its place")
        self._last_number += 1
        token = None if token_id is None else TokenInUse(token_id, self._access_of(token_id) or _NOTHING)
        self._clients[self._last_number] = ClientState(connection, now, token)
        connection.client = self._last_number

    def remove(self, number: int) -> None:
        """Remove a client that was disconnected."""
        client = self._clients.pop(number)
        self._places.give_back(client.token_id)
        for pending in client.under_way.values():
            self._bytes.give_back(client.token_id, pending.size)
            self._on_over(number, pending.request)

    def on_message(self, number: int, request: Request, now: float) -> None:
        """Pass a client's request to the listener. Disconnect the client instead if the request's id is invalid, the
        node is not ready, or a limit is exceeded. If the client's token has ended, answer with that error."""
        client = self._clients[number]
        size = sum(map(_size_of, msgspec.structs.astuple(request)))
        if request.id in client.under_way or not request.id:
            self._disconnect_with_error(client.connection, f"the request id {request.id} is invalid or in use")
        elif self._listener is None:
            self._disconnect_with_error(client.connection, "this node is not ready yet: try again")
        elif (token_error := self._token_error(client)) is not None:
            self._queue(client.connection, self.frame(replace(token_error, id=request.id)))
            self._enforce_token(number)
            self.check_room(number)
        elif len(client.under_way) >= REQUESTS_MAX or not self._bytes.take(client.token_id, self.room, size):
            why = f"too much at once: over {REQUESTS_MAX} pending requests, or too many bytes. Wait for the answers"
            self._disconnect_with_error(client.connection, why)
        else:
            begin_by = now + request.timeout if request.timeout else inf
            client.under_way[request.id] = PendingRequest(request, size, begin_by)
            client.active_at = now
            self._listener.on_request(number, request)

    def answer(self, number: int, request_id: int, framed: bytes, last: bool) -> Literal["sent", "full", "gone"]:
        """Send an answer that was encoded by `frame`. Set `last` if no more answers to the request will follow.

        Returns "full" if the client's send queue is full and the caller must try again later, "gone" if the client is
        no longer waiting for the answer, and "sent" otherwise.
        """
        self._enforce_token(number)
        client = self._clients.get(number)
        if client is None or client.connection.dead or request_id not in client.under_way:
            return "gone"
        if not last and client.connection.full:
            return "full"
        if last:
            self._bytes.give_back(client.token_id, client.under_way.pop(request_id).size)
        self._queue(client.connection, framed)
        self.check_room(number)
        return "sent"

    def check_room(self, number: int) -> None:
        """Disconnect clients while all their buffers together use too much memory. Call this after this client's
        buffers have grown."""
        client = self._clients.get(number)
        while client is not None and client.held and sum(each.held for each in self._clients.values()) > self.room:
            above_share = [each for each in self._clients.values() if each.held > BYTES_MAX // CLIENTS_MAX]
            # Clients with a token go first, and among them the one that was active least recently.
            victim = min(
                above_share, key=lambda each: (each.token is None, max(each.active_at, each.connection.heard_at))
            )
            if victim.connection.idle:  # nothing is unsent, so an incomplete request takes the memory
                victim.connection.session.reader.forget()
                self._disconnect_with_error(
                    victim.connection, "the requests of all clients together take too much memory: try again"
                )
            else:
                self._drop(victim.connection, "stalled", "the unsent answers to all clients take too much memory")

    def token_of(self, number: int) -> TokenInUse | None:
        """Return the token with which a client has authenticated, or None if it may do everything. Raises `KeyError` if
        the client is gone."""
        return self._clients[number].token

    def check_tokens(self) -> None:
        """Fail the reads of clients whose token has ended, and disconnect those clients. Call this regularly."""
        for number in list(self._clients):
            self._enforce_token(number)

    def _token_error(self, client: ClientState) -> FailedAnswer | None:
        """Return the error for a client whose token has ended or lost a right. Otherwise, give it any new rights."""
        if (token := client.token) is None:
            return None
        current = self._access_of(token.id)
        if (error := token.access.refusal(current)) is not None:
            return FailedAnswer(0, *pack(error))  # the caller fills in the id of the request
        if current is not None:
            client.token = TokenInUse(token.id, current)
        return None

    def _enforce_token(self, number: int) -> None:
        """If a client's token has ended, fail its reads, and disconnect it once its writes are answered."""
        client = self._clients.get(number)
        if client is None or (token_error := self._token_error(client)) is None:
            return
        for request, size, _ in list(client.under_way.values()):
            if number in self._clients and not isinstance(request, WriteRequest):  # sending may disconnect the client
                del client.under_way[request.id]
                self._bytes.give_back(client.token_id, size)
                self._queue(client.connection, self.frame(replace(token_error, id=request.id)))
        if number in self._clients and not client.under_way:
            self._disconnect(client.connection, token_error)

    def waits(self, number: int, request_id: int) -> bool:
        """Whether this client is still waiting for an answer to this request. Can be called from any thread."""
        client = self._clients.get(number)
        return client is not None and request_id in client.under_way

    def frame(self, answer: Answer) -> bytes:
        """Encode an answer, so that it can be passed to `answer`. Can be called from any thread."""
        return frame(encode(answer))

    def deadline(self, number: int, now: float) -> tuple[float, str, str]:
        """Tell the listener of timed-out requests. Returns when to disconnect the client if nothing changes, and the
        reason's code and text."""
        client = self._clients[number]
        connection = client.connection
        # A client is active if it has taken more data, or is only waiting for this node to answer.
        if connection.sent_bytes != client.sent_bytes or (client.under_way and connection.idle):
            client.sent_bytes = connection.sent_bytes
            client.active_at = now
        for pending in list(client.under_way.values()):
            if now >= pending.begin_by:
                self._on_over(number, pending.request)
        if not connection.idle:
            return client.active_at + STALL_MAX, "stalled", "it does not read its answers"
        if connection.session.reader.held:
            return connection.heard_at + STALL_MAX, "stalled", "it stopped in the middle of a request"
        return client.active_at + IDLE_MAX, "dropped", "it is idle"

    def needs_pings(self, number: int) -> bool:
        """Whether a client is waiting for an answer."""
        return bool(self._clients[number].under_way)

    def _disconnect_with_error(self, connection: SocketConnection, why: str) -> None:
        self._disconnect(connection, FailedAnswer(0, "ReplidictError", why))

    def _disconnect(self, connection: SocketConnection, last: FailedAnswer) -> None:
        """Send a client the error `last`, and close its connection. A token's client with much unsent data is dropped
        without the error."""
        if connection.session.token_id is not None and connection.queued > BYTES_MAX // CLIENTS_MAX:
            self._drop(connection, "dropped", last.text)  # `check_room` would no longer count its unsent answers
        else:
            self._send_and_close(connection, self.frame(last))


# -- unauthenticated connections --------------------------------------------------------------------------------------
#
# Rules:
#
# 1. There are at most `UNAUTHENTICATED_MAX` such connections. To make room for a new one, the node closes a connection
#    from the host that has the most. So a flood of connections from one host locks out only that host.
# 2. Among the connections of that host, refused ones are closed first, and then those at the earliest stage of the
#    handshake. A member gets through the first stages quickly, and nobody reaches the last stage without the secret.
# 3. Among connections at the same stage, one is chosen at random. If the oldest were always closed, a fast enough flood
#    would stop a member from ever completing its handshake.
#
# All IPv6 addresses in a /64 network count as one host, because one host can use them all.


UNAUTHENTICATED_MAX = 128


def unauthenticated(connections: Iterable[SocketConnection]) -> list[SocketConnection]:
    """Return the incoming connections that don't currently belong to a peer, a client or a connected process."""
    return [
        each
        for each in connections
        if each.called is None and each.on_message is None and each.client is None and not each.dead
    ]


def crowded_out(connections: Iterable[SocketConnection]) -> SocketConnection | None:
    """Return the connection that must be closed to make room for another unauthenticated one, or None if there is
    room."""
    waiting = unauthenticated(connections)
    if len(waiting) < UNAUTHENTICATED_MAX:
        return None
    [(busiest_host, _)] = Counter(_host_of(each.remote) for each in waiting).most_common(1)
    of_host = [each for each in waiting if _host_of(each.remote) == busiest_host]
    least_progress = min(map(_handshake_progress, of_host))
    slowest = [each for each in of_host if _handshake_progress(each) == least_progress]
    return random.SystemRandom().choice(slowest)  # `random.choice` would change the program's random numbers


def _handshake_progress(connection: SocketConnection) -> tuple[int, bool]:
    """Return how far the handshake has progressed: the session's state, and whether the other side has sent anything.
    The state alone is not enough, because in TLS mode it does not change during the TLS handshake."""
    return 0 if connection.parting else connection.session.state.value, connection.session.heard


@lru_cache(2 * UNAUTHENTICATED_MAX)
def _host_of(remote: str) -> str:
    """Return the host that an IP address counts as. For IPv6 that is its /64 network, which one host may own."""
    if ":" not in remote:
        return remote
    address = ipaddress.IPv6Address(remote.partition("%")[0])  # without the interface of a link-local address
    if address.ipv4_mapped is not None:  # a socket that listens on `::` shows IPv4 addresses in this form
        return str(address.ipv4_mapped)
    return str(ipaddress.IPv6Address(int(address) >> 64 << 64))
