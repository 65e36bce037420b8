"""Accepts or refuses connections that authenticate with an access token, and limits the connections and memory that one
token can use.

A node has no verifier for a token that it doesn't know, so it signs the refusal with the cluster's random identity,
which programs learn when they connect. So a node of another cluster at a reused address can't stop a running program. A
second signature, with the part of the identity that `restore` and `recover` keep, tells a program that its cluster was
replaced.

Rules:

1. A node that doesn't know a token may merely lag behind the entry that created it. So it refuses the token only once
   its copy includes everything that was committed when the `Hello` arrived. Until then, the handshake waits. If that
   takes too long, the caller is told to try again.
2. A node without a secret makes its certificate when it first needs one, in another thread. The handshake waits for
   that, too.
3. A token gets only a share of the places for connected processes (see `runtime.shares`).
4. The incomplete messages of one token's processes use at most `INCOMPLETE_BYTES` plus the largest frame.

`admission` has the limits for clients that send requests.
"""

from math import inf

from replidict.errors import SecurityError
from replidict.runtime.shares import Shares
from replidict.runtime.threads import CallInThread
from replidict.transport.certificate import Certificate, make_certificate
from replidict.transport.framing import WireError
from replidict.transport.process_connections import ProcessConnection
from replidict.transport.sockets import SocketConnection
from replidict.transport.traffic import Traffic

CHECK_INTERVAL = 0.005  # how often a waiting handshake is looked at, in seconds
INCOMPLETE_BYTES = 64 * 1024 * 1024

UNKNOWN = "the cluster doesn't know this token: it is wrong, was revoked or has expired. Ask for a new one"


class ProgramListener:
    """The node's interface for the programs that connect. The transport calls these methods in the node's thread. This
    base class knows no token, and serves no process."""

    def on_process(self, connection: ProcessConnection) -> None:
        """Serve or close the connection of a process that has authenticated."""
        connection.close()

    def most_processes(self) -> int:
        """Return how many connected processes the node serves at most."""
        return 0

    def verifier_of(self, token_id: str) -> bytes | None:
        """Return the verifier of the token with this id, or None if the token is unknown, revoked or expired."""
        return None

    def fresh_as_of(self) -> float:
        """Return the time up to which the node's copy includes everything that was committed."""
        return inf

    def cluster_identity(self) -> str:
        """Return the identity of the node's cluster, as it is told to connected processes."""
        return ""


class TokenGate:
    """One node's connections that use an access token."""

    def __init__(
        self,
        traffic: Traffic,
        listener: ProgramListener,
        timeout: float,
        max_frame_bytes: int,
        certificate: Certificate | None,
    ) -> None:
        """A handshake waits for at most `timeout` seconds."""
        self._traffic = traffic
        self._listener = listener
        self._timeout = timeout
        self._room = INCOMPLETE_BYTES + max_frame_bytes
        self._certificate = certificate
        self._certificate_call: CallInThread[Certificate] | None = None
        self.waiting: dict[SocketConnection, float] = {}
        """The handshakes that wait, each with the time at which its `Hello` arrived."""
        self._processes: dict[str, set[SocketConnection]] = {}  # by token id
        self._shares = Shares()

    def check(self, connection: SocketConnection, now: float) -> None:
        """Answer or refuse the `Hello` of a token's holder, or add its connection to `waiting`."""
        session = connection.session
        hello_at = self.waiting.pop(connection, now)
        assert session.peer is not None
        token_id = session.peer.token_id
        if (verifier := self._listener.verifier_of(token_id)) is None:  # this node doesn't know the token
            if self._listener.fresh_as_of() >= hello_at:  # this node is not merely lagging behind
                self._end(connection, session.token_refusal(UNKNOWN, self._listener.cluster_identity()))
            else:
                why = "this node doesn't know the token, but it is behind its cluster or has no leader: try again"
                self._keep_waiting(connection, hello_at, now, why)
            return
        if session.keeps_copy and not self._shares.is_within_share(token_id, self._listener.most_processes()):
            count = len(self._processes.get(token_id, ()))
            why = f"this node has no room for more than {count} processes with this token: close some, or add a member"
            self._refuse(connection, "share", why)
            return
        try:
            certificate = self._certificate or self._new_certificate()
        except SecurityError as error:
            self._refuse(connection, "refused", str(error))
            return
        if certificate is None:
            self._keep_waiting(connection, hello_at, now, "this node is still making its certificate: try again")
            return
        session.answer_token(verifier, certificate)
        self._traffic.send_output(connection)

    def _keep_waiting(self, connection: SocketConnection, hello_at: float, now: float, why: str) -> None:
        """Add a connection to `waiting`. If it has waited for too long already, refuse it with the reason `why`."""
        if now >= hello_at + self._timeout:
            self._refuse(connection, "behind", why)
        else:
            self.waiting[connection] = hello_at

    def _new_certificate(self) -> Certificate | None:
        """Return the certificate, or None while another thread is still making it."""
        call = self._certificate_call or CallInThread(make_certificate, "replidict-certificate")
        self._certificate_call = call
        if call.done():
            self._certificate_call = None
            self._certificate = call.result()
        return self._certificate

    def _refuse(self, connection: SocketConnection, code: str, text: str) -> None:
        self._end(connection, connection.session.refusal(code, text))

    def _end(self, connection: SocketConnection, error: WireError) -> None:
        self._traffic.send_output(connection)
        self._traffic.fail(connection, error.code, error.text)

    def add_process(self, connection: SocketConnection, token_id: str) -> bool:
        """Count a process that has authenticated. Returns False if others have taken its place since its `Hello`."""
        if has_place := self._shares.take(token_id, self._listener.most_processes()):
            self._processes.setdefault(token_id, set()).add(connection)
        return has_place

    def check_room(self, connection: SocketConnection, token_id: str) -> None:
        """Disconnect a process if the incomplete messages of its token use too much memory. Call this after a part of a
        message has arrived."""
        if sum(each.session.reader.held for each in self._processes.get(token_id, ())) > self._room:
            self._traffic.fail(connection, "share", "the incomplete messages of its token take too much memory")

    def forget(self, connection: SocketConnection) -> None:
        """Remove a connection that has failed."""
        self.waiting.pop(connection, None)
        if (token_id := connection.session.token_id) is not None and connection in self._processes.get(token_id, ()):
            self._processes[token_id].remove(connection)
            self._shares.give_back(token_id)
            if not self._processes[token_id]:
                del self._processes[token_id]
