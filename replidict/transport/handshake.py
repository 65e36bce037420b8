"""The protocol of a connection: both sides authenticate, then exchange messages. This module uses no sockets."""

import hmac
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Annotated, Literal, NamedTuple, NoReturn
lazy import ssl

import msgspec

from replidict.addresses import split_address
from replidict.errors import AccessDenied, ReplidictError, SecurityError, WrongRelease, received_class
from replidict.messages.client_messages import Answer, Request, decode_answer, decode_request
from replidict.messages.peer_messages import NUMBER_MAX, Lineage, Message, Number, Process, decode, encode
from replidict.options import FRAME_MAX
from replidict.security.modes import Security
from replidict.security.tokens import is_holders_proof, nodes_proof
from replidict.text import printable
from replidict.transport.certificate import Certificate
from replidict.transport.framing import FrameReader, TlsPipe, WireError, frame
from replidict.transport.proofs import Side, origin_of, sides_of, token_refusal_mac, transcript_of
from replidict.version import THIS, Release, release_too_old

# -- handshake messages -----------------------------------------------------------------------------------------------
#
# The messages of the handshake. The diagram in the next section shows their order.
#
# New fields may only be added at the end of `Hello`, and must have a default.


MAGIC = "replidict"
"""The word in a `Hello` by which replidict's protocol is recognized."""

VERSION = 1
"""The version of the protocol. Both ends of a connection must have the same one."""

NONCE_BYTES = 32

type _Text = Annotated[str, msgspec.Meta(max_length=300)]
type _Bytes = Annotated[bytes, msgspec.Meta(max_length=64)]


class Preamble(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The part of `Hello` that is the same in all versions."""

    magic: _Text
    version: int


class Hello(Preamble, frozen=True, tag=1):
    """The first frame that each side sends, with its identity and a nonce. The fields after `nonce` have defaults, so
    that the `Hello` of any old release can be decoded, and refused with the reason."""

    mode: Literal["plain", "secret", "tls"]
    cluster_id: _Text
    node_id: _Text
    address: _Text
    nonce: Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    level: Annotated[int, msgspec.Meta(ge=1, le=1 << 31)] = 1
    version_name: Annotated[str, msgspec.Meta(max_length=40)] = "0.1.0"
    may_hold_lease: bool = True
    process_id: _Text = ""
    keeps_copy: bool = False
    last_index: Number = NUMBER_MAX
    """The index of the last entry in the sender's log."""
    encrypts: bool = True
    """Unused, but the fields after it must keep their positions."""
    token_id: Annotated[str, msgspec.Meta(max_length=64)] = ""
    """The id of the token with which a client is going to authenticate."""
    max_frame_bytes: Number = FRAME_MAX
    """The largest frame that a node takes from the holder of a token."""
    highest_level: Number = 0
    """Unused, but the fields after it must keep their positions."""
    lineage: Lineage = Lineage()

    @property
    def process(self) -> Process:
        """The sender's process."""
        return Process(self.node_id, self.process_id)

    @property
    def release(self) -> Release:
        """The sender's release."""
        return Release(self.level, printable(self.version_name))


class Proof(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Says that the sender accepts the other side's `Hello`. With a secret or a token, `mac` proves that the sender
    knows it."""

    mac: _Bytes


class Refused(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Says why the sender is closing the connection."""

    code: _Text
    text: _Text


class DuplicateRefused(Refused, frozen=True, tag=4):
    """A refusal that stops the receiver for good (see `raft.duplicates`). An acceptor sends it instead of its `Proof`,
    so in secret mode it has a `mac` of its own."""

    mac: _Bytes


class TokenRefused(Refused, frozen=True, tag=5):
    """Says that the sender's cluster doesn't know the token. It stops a program only if `mac` shows that this is the
    program's own cluster, or `origin_mac` that it was restored or recovered from that."""

    mac: _Bytes
    origin_mac: _Bytes


decode_preamble: Callable[[bytearray], Preamble | Refused] = msgspec.msgpack.Decoder(
    Preamble | Refused | TokenRefused
).decode
decode_handshake: Callable[[bytearray], Hello | Proof | Refused] = msgspec.msgpack.Decoder(
    Hello | Proof | Refused | DuplicateRefused | TokenRefused
).decode


# -- handshake --------------------------------------------------------------------------------------------------------
#
# The session of a connection: first the handshake, then messages. It does no I/O: its owner passes in the received
# bytes, and gets back the decoded messages and the bytes to send.
#
# Rules:
#
# 1. During the handshake, frames are limited to 4 KiB. Afterwards, the limit is `FRAME_MAX` between nodes, and
#    `max_frame_bytes` between a node and a client, and from the holder of a token.
# 2. The session yields no message before both sides have accepted each other. Invalid data raises `WireError`, and
#    after that the session yields nothing more.
# 3. The callbacks `admit` and `farewell` are called only for an authenticated peer.
# 4. With a secret or a token, everything after the `Hello` frames is encrypted.
# 5. The first two fields of `Hello` never change, so that any two versions can tell that they are incompatible.
# 6. A client (see `client_messages`) connects without an address or a node id. It authenticates like a node, but its
#    certificate may be for any name, it need not know the cluster id, and it can only send requests. An authenticated
#    client can read, write and administer the dict, unless it has used a token. Only a client can use one, in any mode.
# 7. If an authenticated node is not a current member, this side sends it the list of members (`farewell`). This side
#    then waits for that node's list, which may show that its own is outdated. All other messages are ignored.
# 8. A client that keeps a copy of the dict is a *connected process*. It exchanges `copy_messages` instead of requests
#    and answers. The session yields them undecoded, and they may be as large as those between nodes.
#
# This is the handshake with a secret or a token. Plain mode has no TLS, and in TLS mode it comes before the `Hello`
# frames. In both, the proofs are empty.
#
#     initiator (connects)                             acceptor (listens)
#     CALLING      Hello ----------------------------> AWAIT_HELLO  checks version, mode, cluster, address, name
#     AWAIT_HELLO  checks the same <------------ Hello
#     AWAIT_TLS    <-------- TLS handshake ----------> AWAIT_TLS    presents its throwaway certificate
#                  Proof ----------------------------> AWAIT_PROOF  checks the proof, then admits it or sends farewell
#     AWAIT_PROOF  checks the proof, admits <--- Proof
#     OPEN         ping -----------------------------> AWAIT_PING
#                  messages both ways                  OPEN
#
# Either side may answer with `Refused`, which contains the reason, and close the connection. The acceptor uses the
# connection only after it has received the ping, which shows that the initiator has accepted the acceptor.
#
# An initiator with several secrets proves the first. An acceptor takes any of its own, and answers with that one.
# `proofs` says how they are computed.


HANDSHAKE_MAX_BYTES = 4096
FIRST_INPUT_MAX_BYTES = 64 * 1024
# The bodies of control frames are one byte long. A message is always longer, because it is a tagged msgpack array.
PING = b"\x00"
CLOSE = b"\x01"

_REFUSALS = frozenset(
    {"mode", "version", "cluster", "address", "name", "secret", "identity", "member", "crossed", "occupied", "early"}
) | {"moved", "token", "behind", "share"}
"""The error codes that a session accepts in `Refused`."""

_CREDENTIALS = frozenset({"secret", "mode", "certificate", "name", "tls"})
"""The error codes that mean that a secret or certificate is missing or wrong."""

# What msgspec raises for invalid messages. `ValueError` covers msgspec's own errors and invalid UTF-8.
_UNDECODABLE = (ValueError, RecursionError, OverflowError)


def error_class(error: WireError) -> type[ReplidictError]:
    """Return the class of the error that a program gets for a failed handshake."""
    if error.code in _CREDENTIALS:
        return received_class(SecurityError.__name__, error.text)
    if error.code == "version":
        return WrongRelease
    return AccessDenied if error.code == "token" else ReplidictError


@dataclass(frozen=True)
class NodeIdentity:
    """The identity of a node or client."""

    cluster_id: str
    """The id of the cluster. Empty for a client that accepts any cluster, and for a node that is not a member yet."""
    node_id: str
    """The id that was created with the node's database. Empty for a client."""
    address: str
    """The node's address. Empty for a client."""
    may_hold_lease: bool = True
    """Whether the node may serve reads under a lease while it is the leader (thesis 6.4.1)."""
    process_id: str = ""
    """The result of `new_process_id`. Empty for a client."""
    keeps_copy: bool = False
    """Whether this client is a connected process."""
    old_clusters: frozenset[str] = frozenset()
    """The ids of the clusters from which this node has recovered its own."""
    last_index: int = 0
    """The index of the last entry in the node's log."""
    lineage: Lineage = field(default_factory=Lineage)


def new_process_id() -> str:
    """Return an id for a node that is being opened. A later id sorts after an earlier one, as far as the wall clocks
    agree. The order only breaks ties (see `raft.duplicates`)."""
    return f"{time.time_ns():020d}-{secrets.token_hex(8)}"


class SessionState(Enum):
    """The state of a session. The initiator stays in `CALLING` until `start` is called. In TLS mode, it stays there
    until the TLS handshake is complete."""

    CALLING = 0
    AWAIT_HELLO = 1
    AWAIT_TLS = 2
    AWAIT_PROOF = 3
    AWAIT_PING = 4
    OPEN = 5
    FAILED = 6


OPENED = sentinel("OPENED")
"""A session yields this once, when both sides have accepted each other, and yields messages only after that."""

type Received = Message | Request | Answer | bytearray


def _undecoded(body: bytearray) -> bytearray:
    return body


def _new_hello(me: NodeIdentity, security: Security, max_frame_bytes: int) -> Hello:
    return Hello(
        magic=MAGIC,
        version=VERSION,
        mode=security.mode,
        cluster_id=me.cluster_id,
        node_id=me.node_id,
        address=me.address,
        nonce=secrets.token_bytes(NONCE_BYTES),
        level=THIS.level,
        version_name=THIS.version,
        may_hold_lease=me.may_hold_lease,
        process_id=me.process_id,
        keeps_copy=me.keeps_copy,
        last_index=me.last_index,
        token_id="" if security.token is None else security.token.id,
        max_frame_bytes=max_frame_bytes,
        lineage=me.lineage,
    )


class _Sides(NamedTuple):
    """What this side authenticates itself with, and what it expects from the peer."""

    ours: Side
    theirs: Side


class WireSession:
    """The session of one connection: first the handshake, then messages.

    The owner of the session must encrypt all frames with `encrypt`, and send them in the same order.

    Args:
        me: This side's identity.
        security: This side's secrets, token or certificates.
        called: The address to which this side has connected, or None if the other side opened the connection.
        max_frame_bytes: The maximum size of a frame between a node and a client, in bytes.
        keys: A node's result of `Security.shared_keys`. A client derives its key when it learns the cluster id.
        certificate: The throwaway certificate of a node with a secret.
        admit: Returns why the node that has sent this `Hello` is refused, as (code, text), or None if it is accepted.
        farewell: Returns the message for an authenticated node that is refused with the code "member", or None to send
            only the reason.
        any_name: For a client: check the certificate against the address that the node claims, not against `called`.
        is_another: Returns whether the node that has answered with this `Hello` is another member than the one that
            this side has called.
    """

    def __init__(
        self,
        me: NodeIdentity,
        security: Security,
        *,
        called: str | None,
        max_frame_bytes: int,
        keys: Sequence[bytes] = (),
        certificate: Certificate | None = None,
        admit: Callable[[Hello], tuple[str, str] | None] = lambda hello: None,
        farewell: Callable[[], Message | None] = lambda: None,
        any_name: bool = False,
        is_another: Callable[[Hello], bool] = lambda hello: False,
    ) -> None:
        self.state = SessionState.AWAIT_HELLO if called is None else SessionState.CALLING
        self.peer: Hello | None = None
        self.is_client = not me.address
        """Whether one of the two sides is a client."""
        self.keeps_copy = False
        """Whether that client is a connected process, which exchanges `copy_messages` instead of requests."""
        self.proven = False
        """Whether the peer has authenticated as a node of this cluster."""
        self.token_id: str | None = None
        """The id of the token with which a client has authenticated. None for all other peers."""
        self.old_secret = False
        """Whether the caller has authenticated with one of this side's other secrets, not with its first."""
        self.names_token = False
        """Set while the peer's `Hello` names a token. The owner must then call `answer_token`, or refuse it."""
        self.unwelcome: str | None = None
        """Why the peer was refused as a non-member and gets `farewell`. None otherwise."""
        self.farewell: Message | None = None
        self.output: list[bytes] = []
        self._me = me
        self._security = security
        self._called = called
        self._keys = keys
        self._certificate = certificate
        self._verifier = b""  # that of the peer's token
        self._refusal_macs: tuple[bytes, ...] = ()  # those of the peer's `TokenRefused`
        self._admit = admit
        self._bid_farewell = farewell
        self._any_name = any_name
        self._is_another = is_another
        self._decode: Callable[[bytearray], Received] = decode
        self._max_frame_bytes = max_frame_bytes
        self.reader = FrameReader(HANDSHAKE_MAX_BYTES)
        """Buffers the bytes of an incomplete message."""
        self._hello: bytes = encode(_new_hello(me, security, max_frame_bytes))
        self._peers_hello = b""
        self._transcript = b""
        self._sides: _Sides | None = None
        self.heard = False
        """Whether the peer has sent anything."""
        self.incomplete = False
        """Whether the bytes received so far end in the middle of a frame."""
        self.tls: TlsPipe | None = None
        """Encrypts and decrypts, once TLS has begun."""
        if security.mode == "tls" and called is not None:
            self._begin_tls(security.client)

    def start(self) -> None:
        """Start the handshake. At this point, only the side that opened the connection sends anything."""
        if self._called is not None and self.tls is None:
            self._send_hello()

    def receive(self, data: bytes | memoryview) -> Iterable[Received | OPENED]:
        """Process received bytes. Yields `OPENED` once, and then messages. If one side is a client, the messages are
        requests or answers.

        Raises only `WireError`, either during the call or while the caller iterates over the result.
        """
        if self.state is not SessionState.OPEN:
            if self.state is SessionState.FAILED or not data:
                return ()
            return self._receive_all(data, in_handshake=True)
        try:
            if (tls_pipe := self.tls) is not None:
                data = tls_pipe.decrypt(data)
            if (body := self.reader.whole(data)) is None:
                return self._receive_all(data, in_handshake=False)
            message = self._decode_message(body)
        except WireError:
            self.state = SessionState.FAILED
            raise
        self.incomplete = tls_pipe is not None and tls_pipe.incomplete
        return () if message is None else (message,)

    def _receive_all(self, data: bytes | memoryview, in_handshake: bool) -> Iterator[Received | OPENED]:
        """The general case of `receive`, for bytes that are not exactly one message."""
        try:
            if in_handshake:
                data = self._decrypt_handshake(data)
            for body in self.reader.cut(data):
                if self.state is not SessionState.OPEN:
                    is_complete = self._advance_handshake(body)
                    if is_complete:
                        yield OPENED
                elif (message := self._decode_message(body)) is not None:
                    yield message
            self.incomplete = self.reader.held > 0 or (self.tls is not None and self.tls.incomplete)
        except WireError:
            self.state = SessionState.FAILED
            raise

    def _decrypt_handshake(self, data: bytes | memoryview) -> bytes | memoryview:
        """Begin TLS if the peer does, and go on with the handshake once TLS is up. Returns the plain text."""
        first_byte = data[0]
        if not self.heard:  # these are the peer's first bytes
            self._check_first_byte(first_byte)
        elif self.state is SessionState.AWAIT_TLS and self.tls is None:
            # The acceptor waits for the initiator to begin TLS. A `Refused` may come instead, whose first byte is 0.
            is_plain_frame = first_byte == 0 or self.reader.held > 0
            if not is_plain_frame:
                assert self._certificate is not None
                self._begin_tls(self._certificate.context)
        if self.tls is None:
            return data
        data = self.tls.decrypt(data)
        if self.tls.up:
            self._continue_in_tls(self.tls)
        return data

    def _continue_in_tls(self, tls: TlsPipe) -> None:
        """Take the step of the handshake that has been waiting for TLS, if there is one."""
        if self.state is SessionState.CALLING:  # in TLS mode, the hellos come next
            if not self._any_name:
                self._check_name(self._called or "")
            self._send_hello()
        elif self.state is SessionState.AWAIT_TLS:  # with a secret or a token, the proofs come next
            if self.reader.held:  # these bytes would be taken for the beginning of the encrypted stream
                raise WireError("protocol", "the peer sent plain text instead of beginning TLS")
            # The proofs cover the acceptor's certificate.
            if self._called is None and self._certificate is not None:
                self._begin_proofs(self._certificate.der)
            else:
                self._begin_proofs(tls.peer_certificate())

    def _begin_tls(self, context: ssl.SSLContext | None) -> None:
        assert context is not None
        self.tls = TlsPipe(context, server=self._called is None)
        if self._called is not None:
            self.tls.decrypt(b"")  # makes TLS produce its first handshake message

    def answer_token(self, verifier: bytes, certificate: Certificate) -> None:
        """Go on with the handshake of a peer that names the token with this verifier."""
        self.names_token = False
        self._verifier = verifier
        self._certificate = certificate
        self._send_hello()
        self.state = SessionState.AWAIT_TLS

    def take_output(self) -> list[bytes]:
        """Return the frames that the session itself has generated. The caller must send them before any other
        frame."""
        frames = self.output
        self.output = []
        return frames

    def encrypt(self, data: bytes | memoryview) -> bytes | memoryview:
        """Encrypt bytes for the network. The result also includes anything TLS itself has to send, so `data` may be
        empty."""
        return data if self.tls is None else self.tls.encrypt(data)

    def _check_first_byte(self, first_byte: int) -> None:
        """Check from the first byte that the peer begins with TLS if, and only if, this side is in TLS mode. A client
        with a token always begins in plain text."""
        self.heard = True
        # The first byte is 0 in a handshake frame, and 20 to 23 in a TLS record.
        if first_byte != 0 and not 20 <= first_byte <= 23:
            raise WireError(
                "protocol",
                "the peer speaks another protocol: perhaps a node's own port and its HTTP port were mixed up",
            )
        if self._security.mode == "tls" and self._called is None:  # this side has accepted the connection
            if first_byte != 0:  # otherwise `_check_mode` decides
                self._begin_tls(self._security.server)
        elif (self.tls is not None) != (first_byte != 0):  # only one side speaks TLS
            self.tls = None  # send the reason unencrypted, so that the peer can read it
            self._refuse_for_tls()

    def _refuse_for_tls(self) -> NoReturn:
        self._refuse("mode", f"one side speaks TLS, and {self._me.address} is in mode {self._security.mode!r}: "
                     "give nodes and clients the same tls= or secret=")  # fmt: skip

    def _advance_handshake(self, body: bytearray) -> bool:
        """Handle one frame of the handshake: the peer's `Hello`, its proof, or the initiator's final ping. Returns True
        if the handshake is now complete."""
        is_initiator = self._called is not None
        # No frame is expected while TLS has yet to begin, or the token in the peer's `Hello` is being looked up.
        if self.state is SessionState.AWAIT_TLS or self.names_token:
            self._decode_handshake(body)  # raises the peer's reason if this is a refusal
            raise WireError("protocol", "the peer sent plain text instead of beginning TLS")
        if self.state is SessionState.AWAIT_HELLO:
            self._on_hello(body)
            return False
        if self.state is SessionState.AWAIT_PROOF:
            self._check_proof(self._decode_handshake(body))
            if not is_initiator:
                self._send_proof()
                self.state = SessionState.AWAIT_PING
                return False
            self.output.append(frame(PING))
        elif body != PING:  # the acceptor is in the state `AWAIT_PING`
            self._decode_handshake(body)  # raises the peer's reason if this is a refusal
            raise WireError("protocol", "the peer did not send the ping that ends the handshake")
        self.reader.max_bytes = self._peers_max_frame_bytes()
        self.state = SessionState.OPEN
        return True

    def _peers_max_frame_bytes(self) -> int:
        """Return the size limit for the peer's frames after the handshake."""
        if self.farewell is not None:  # a non-member may send only its list of members
            return FIRST_INPUT_MAX_BYTES
        has_requests = self.is_client and not self.keeps_copy
        if has_requests or self.token_id is not None:  # a client, or a process with a token
            return self._max_frame_bytes
        return FRAME_MAX

    def _on_hello(self, body: bytearray) -> None:
        """Check the peer's `Hello`, answer it if this side is the acceptor, and go on to TLS or to the proofs."""
        hello = self._read_hello(body)
        self._check_hello(hello)
        self._peers_hello = bytes(body)
        if self._called is None:  # this side is the acceptor
            if hello.token_id:
                self.names_token = True  # the owner looks the token up, and then calls `answer_token`
                return
            self._send_hello()
        if self._security.mode == "secret":
            self.state = SessionState.AWAIT_TLS
            if self._called is not None:  # the initiator begins TLS
                self._begin_tls(self._security.client)
        else:
            self._begin_proofs()

    def _begin_proofs(self, *certificate: bytes) -> None:
        """Begin to authenticate. The proofs cover the transcript: a hash of the initiator's `Hello`, the acceptor's,
        and the acceptor's throwaway certificate if there is one. The initiator sends its proof first."""
        assert self.peer is not None
        self.state = SessionState.AWAIT_PROOF
        if self._called is None:  # this side is the acceptor, so it waits for the initiator's proof
            self._transcript = transcript_of((self._peers_hello, self._hello, *certificate))
            return
        transcript = transcript_of((self._hello, self._peers_hello, *certificate))
        self._sides = self._sides_of_initiator(self.peer, transcript)
        self._send_proof()

    def _sides_of_initiator(self, peer: Hello, transcript: bytes) -> _Sides:
        """Return the proofs for the side that has dialed: the one that it sends, and the one that it expects back."""
        security = self._security
        if (token := security.token) is not None:
            return _Sides(Side(token.proof(transcript)), Side(nodes_proof(token.verifier, transcript)))
        if security.mode != "secret":
            return _Sides(Side(), Side())  # in plain mode and TLS mode, the proofs are empty
        # A client has no keys yet, because it learns the cluster id only from the node's `Hello`.
        key = self._keys[0] if self._keys else security.stretch(peer.cluster_id)
        return _Sides(*sides_of(key, transcript))

    def _send_hello(self) -> None:
        self.output.append(frame(self._hello))
        self.state = SessionState.AWAIT_HELLO

    def _send_proof(self) -> None:
        assert self._sides is not None
        self.output.append(frame(encode(Proof(self._sides.ours.proof))))

    def _read_hello(self, body: bytearray) -> Hello:
        """Decode the peer's `Hello`. The version is checked first, because another version's `Hello` may not decode."""
        try:
            preamble = decode_preamble(body)
        except _UNDECODABLE as error:
            raise WireError("protocol", "the peer is not a replidict node, or not of a release known here") from error
        if isinstance(preamble, Preamble) and preamble.magic == MAGIC and preamble.version != VERSION:
            self._refuse("version", f"{self._me.address} speaks version {VERSION} of the protocol, not "
                         f"{preamble.version}: bring all nodes to the same release")  # fmt: skip
        hello = self._decode_handshake(body)
        if not isinstance(hello, Hello) or hello.magic != MAGIC:
            raise WireError("protocol", "the handshake did not begin with a hello")
        return hello

    def _decode_handshake(self, body: bytearray) -> Hello | Proof:
        """Decode a handshake frame. Raises `WireError` if it is invalid, or if the peer refuses this side."""
        try:
            message = decode_handshake(body)
        except _UNDECODABLE as error:
            raise WireError("protocol", "the peer sent something other than a handshake") from error
        if isinstance(message, Refused):
            # accept only these codes: others, such as `ended`, have a special meaning on this side
            code = message.code if message.code in _REFUSALS else "refused"
            if isinstance(message, DuplicateRefused) and self._is_authentic(message):
                code = "duplicate"
            if isinstance(message, TokenRefused):
                self._refusal_macs = message.mac, message.origin_mac
            raise WireError(code, printable(message.text), by_peer=True)
        return message

    def is_refused_by(self, identity: str) -> bool:
        """Whether a node of the cluster with this identity or origin has refused this side's token."""
        return any(hmac.compare_digest(mac, token_refusal_mac(identity, self._hello)) for mac in self._refusal_macs)

    def _is_authentic(self, refusal: DuplicateRefused) -> bool:
        """Whether a refusal comes from a node of this cluster. With TLS, the peer's certificate has been checked by the
        time its `Hello` is accepted."""
        if self._sides is None or self.is_client:
            return False
        return hmac.compare_digest(refusal.mac, self._sides.theirs.refusal_mac)

    def _check_hello(self, hello: Hello) -> None:
        """Check the peer's `Hello`, before the peer has authenticated: its release, its security mode, its cluster and
        its address, in that order. `_refuse` raises an error. For a client's connection, also choose the decoder."""
        me = self._me
        peer_name = printable(hello.address) or "a client"
        is_initiator = self._called is not None  # `_called` is the address that this side has dialed
        if hello.release.is_too_old:
            self._refuse("version", release_too_old(peer_name, hello.release))
        self._check_mode(hello, peer_name)
        caller = me if is_initiator else hello
        self.is_client = not caller.address
        self._check_cluster(hello, peer_name)
        if hello.address == me.address:
            self._refuse("address", f"two nodes go by the address {peer_name}: give each its own address=")
        if self.is_client:
            self._check_client_connection(hello)
            self.keeps_copy = caller.keeps_copy
            if self.keeps_copy:
                self._decode = _undecoded
            else:
                self._decode = decode_answer if is_initiator else decode_request
        elif is_initiator:
            self._check_called_node(hello, peer_name)
        else:
            self._check_name(hello.address)
        self.peer = hello

    def _check_cluster(self, hello: Hello, peer_name: str) -> None:
        """Refuse a peer of another cluster. Only a client may leave out the cluster id."""
        me = self._me
        if self.is_client:
            client = hello if self._called is None else me  # the client is the side that has dialed
            if not client.cluster_id:
                return
        elif not me.cluster_id:
            self._refuse("early", f"{me.address} is not a member of any cluster yet")
        elif hello.cluster_id in me.old_clusters:
            self._refuse("cluster", f"{peer_name} belongs to another cluster: the old one, from which {me.address} was "
                         "recovered. To bring that node back, empty its directory")  # fmt: skip
        if hello.cluster_id != me.cluster_id:
            self._refuse("cluster", f"{peer_name} belongs to another cluster than {me.address or 'this client'}: check "
                         "the addresses. If they are right, keep the cluster that has your data, and start the nodes "
                         "of the other one with empty directories")  # fmt: skip

    def _check_client_connection(self, hello: Hello) -> None:
        """Refuse a client that claims a node id. With `any_name`, check the node's certificate against its `Hello`."""
        if self._called is None and hello.node_id:
            self._refuse("address", "a node needs an address, and a client has no node id")
        if self._any_name:
            self._check_name(hello.address)

    def _check_called_node(self, hello: Hello, peer_name: str) -> None:
        """Refuse the peer unless it is the member that this node meant to call."""
        if hello.address != self._called:
            self._refuse("address", f"the node at {self._called} calls itself {peer_name}: spell addresses the same on "
                         "every node, and check DNS")  # fmt: skip
        if self._is_another(hello):  # refuse before the proof, or that member would take this call for a clone's
            self._refuse("moved", f"another member has the address {peer_name} now")

    def _check_mode(self, hello: Hello, peer_name: str) -> None:
        """Refuse a peer that protects the connection in another way than this side."""
        security = self._security
        own_name = self._me.address or "this client"
        if security.token is not None:
            return  # a node takes a token in every mode
        if hello.token_id and self._called is None:  # the peer has called this side with a token
            if hello.address or hello.node_id:
                self._refuse("token", "a token is for programs: a member needs secret= or tls=")
            if self.tls is not None:
                raise WireError("protocol", "the holder of a token must begin TLS after the hellos")
        elif security.mode == "tls" and self.tls is None:
            self._refuse_for_tls()
        elif hello.mode != security.mode:
            self._refuse("mode", f"{own_name} is in mode {security.mode!r} and {peer_name} in mode {hello.mode!r}: "
                         "give nodes and clients the same tls= or secret=")  # fmt: skip

    def _check_name(self, address: str) -> None:
        """Refuse the peer if `address` is invalid or doesn't match the peer's TLS certificate."""
        try:
            host, _ = split_address(address)
            matches = self.tls is None or self.tls.peer_is(host, self._security.names)
        except ReplidictError as error:
            self._refuse("address", str(error))
        except WireError as error:
            self._refuse(error.code, error.text)
        if not matches:
            self._refuse("name", f"the certificate of {address} names neither {host} nor one of "
                         f"names={self._security.names}")  # fmt: skip

    def _check_proof(self, proof: Hello | Proof) -> None:
        """Refuse the peer unless it has proved that it knows the token or the secret, and may connect."""
        if not isinstance(proof, Proof) or self.peer is None:
            raise WireError("protocol", "the peer sent something other than its proof")
        if self._verifier:  # the peer is a client with a token
            self._check_holders_proof(proof, self.peer)
            return
        self._check_expected_proof(proof, self.peer)
        if not self.is_client:
            self.proven = True
            self._admit_node(self.peer)

    def _check_holders_proof(self, proof: Proof, peer: Hello) -> None:
        """Refuse a client unless it has proved that it holds its token. Then prepare this node's proof in return."""
        if not is_holders_proof(proof.mac, self._verifier, self._transcript):
            self._refuse("token", "the token is wrong, or something between the two sides intercepts TLS")
        self._sides = _Sides(ours=Side(nodes_proof(self._verifier, self._transcript)), theirs=Side())
        self.token_id = peer.token_id

    def _check_expected_proof(self, proof: Proof, peer: Hello) -> None:
        """Compare the proof with those that this side expects. The initiator has computed its only one already. The
        acceptor has one for each of its keys, and will answer with the key that matches."""
        candidates = self._sides_of_acceptor() if self._sides is None else [self._sides]
        self._sides = next((sides for sides in candidates if hmac.compare_digest(proof.mac, sides.theirs.proof)), None)
        if self._sides is None:
            own_name = printable(self._me.address) or "a client"
            peer_name = printable(peer.address) or "a client"
            if self._security.token is not None:
                self._refuse("secret", f"{peer_name} can't prove that it belongs to the cluster of this token")
            self._refuse(
                "secret", f"{own_name} and {peer_name} were given different secrets: give both the same secret="
            )
        self.old_secret = self._sides != candidates[0]

    def _sides_of_acceptor(self) -> list[_Sides]:
        """Return, for each key that this side accepts, the proof that it would send and the one that it expects."""
        if self._security.mode != "secret":
            return [_Sides(Side(), Side())]
        pairs = (sides_of(key, self._transcript) for key in self._keys)
        return [_Sides(ours=acceptor, theirs=initiator) for initiator, acceptor in pairs]

    def _admit_node(self, peer: Hello) -> None:
        """Refuse an authenticated node if the `admit` callback does. But one that is merely not a member is let in if
        there is a `farewell` to send it: the list of members, after which it is disconnected."""
        if (refusal := self._admit(peer)) is None:
            return
        code, text = refusal
        if code == "member":
            self.farewell = self._bid_farewell()
            self.unwelcome = text
        if self.farewell is None:
            self._refuse(code, text)

    def _decode_message(self, body: bytearray) -> Received | None:
        """Return the message in a body, or None if it is a ping."""
        if len(body) > 1:
            try:
                return self._decode(body)
            except _UNDECODABLE as error:
                why = printable(str(error))
                raise WireError("protocol", f"the peer sent a frame that is not a message: {why}") from error
        if body == CLOSE:
            raise WireError("closed", "the peer closed it", by_peer=True)
        if body != PING:
            raise WireError("protocol", "the peer sent an unknown control frame")
        return None

    def refusal(self, code: str, text: str) -> WireError:
        """End the session, and add the reason to the output for the peer. Returns the error."""
        text = printable(text)
        refusal = Refused(code, text)
        if code == "duplicate" and self._sides is not None:
            refusal = DuplicateRefused(code, text, self._sides.ours.refusal_mac)
        return self._end_with(refusal)

    def token_refusal(self, text: str, identity: str) -> WireError:
        """Like `refusal`, for a token that the cluster with this identity doesn't know."""
        mac, origin_mac = (token_refusal_mac(each, self._peers_hello) for each in (identity, origin_of(identity)))
        return self._end_with(TokenRefused("token", text, mac, origin_mac))

    def _end_with(self, refusal: Refused) -> WireError:
        self.output.append(frame(encode(refusal)))
        self.state = SessionState.FAILED
        return WireError(refusal.code, refusal.text)

    def _refuse(self, code: str, text: str) -> NoReturn:
        raise self.refusal(code, text)
