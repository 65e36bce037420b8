"""The protocol of a connection: both sides authenticate, then exchange messages. This module uses no sockets."""

from __future__ import annotations

import hashlib
import hmac
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Annotated, Literal, NoReturn

import msgspec

from replidict.errors import ReplidictError, printable
from replidict.options import FRAME_MAX
from replidict.protocol.client_messages import Answer, Request, decode_answer, decode_request
from replidict.protocol.peer_messages import NUMBER_MAX, Message, Number, Process, decode, encode
from replidict.security import Security, split_address
from replidict.transport.framing import TAG_BYTES, FrameReader, Seal, TlsPipe, WireError, frame, hkdf
from replidict.version import OLDEST, THIS, Release

# -- handshake messages -----------------------------------------------------------------------------------------------
#
# The messages of the handshake. The diagram in the next section shows their order.
#
# New fields may only be added at the end of `Hello`, and must have a default.


MAGIC = "replidict"
VERSION = 1
NONCE_BYTES = 32

_Text = Annotated[str, msgspec.Meta(max_length=300)]
_Bytes = Annotated[bytes, msgspec.Meta(max_length=64)]


class Preamble(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The part of `Hello` that is the same in all versions."""

    magic: _Text
    version: int


class Hello(Preamble, frozen=True, tag=1):
    """The first frame that each side sends, with its identity and a nonce. Release 0.1.0 does not send the fields after
    `nonce`, releases before 0.4.0 send neither `process_id` nor `keeps_copy`, and 0.4.0 sends no `last_index`."""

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

    @property
    def process(self) -> Process:
        """The sender's process."""
        return Process(self.node_id, self.process_id)

    @property
    def release(self) -> Release:
        """The sender's release."""
        return Release(self.level, printable(self.version_name))


class Proof(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Says that the sender accepts the other side's `Hello`. In secret mode, `mac` proves that the sender knows the
    secret."""

    mac: _Bytes


class Refused(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Says why the sender is closing the connection."""

    code: _Text
    text: _Text


class DuplicateRefused(Refused, frozen=True, tag=4):
    """A refusal that stops the receiver for good (see `raft.duplicates`). An acceptor sends it instead of its `Proof`,
    so in secret mode it has a `mac` of its own."""

    mac: _Bytes


decode_preamble: Callable[[bytearray], Preamble | Refused] = msgspec.msgpack.Decoder(Preamble | Refused).decode
decode_handshake: Callable[[bytearray], Hello | Proof | Refused] = msgspec.msgpack.Decoder(
    Hello | Proof | Refused | DuplicateRefused
).decode


# -- handshake --------------------------------------------------------------------------------------------------------
#
# The session of a connection: first the handshake, then messages. It does no I/O: its owner passes in the received
# bytes, and gets back the decoded messages and the bytes to send.
#
# Rules:
#
# 1. During the handshake, frames are limited to 4 KiB. Afterwards, the limit is `FRAME_MAX` between nodes, and
#    `max_frame_bytes` between a node and a client.
# 2. The session yields no message before both sides have accepted each other. Invalid data raises `WireError`, and
#    after that the session yields nothing more.
# 3. The callbacks `admit` and `farewell` are called only for an authenticated peer.
# 4. In secret mode, every body after the proofs ends in a tag. The tag authenticates the body and its position in the
#    stream, with a key that is used only in this session and direction.
# 5. The first two fields of `Hello` never change, so that any two versions can tell that they are incompatible.
# 6. A client (see `client_messages`) connects without an address or a node id. It authenticates like a node, but its
#    certificate may be for any name, it need not know the cluster id, and it can only send requests. An authenticated
#    client can read, write and administer the dict.
# 7. If an authenticated node connects but is not a current member, this side sends it the list of members (`farewell`).
#    This side then reads one message from that node, which may show that this side's own list of members is outdated.
#    Any further messages are ignored.
# 8. A client that keeps a copy of the dict is a *connected process*. It exchanges `copy_messages` instead of requests
#    and answers. The session yields them undecoded, and they may be as large as those between nodes.
#
# This is the handshake. It is the same in all modes, except that the proofs are empty in plain mode and TLS mode:
#
#     initiator (connects)                             acceptor (listens)
#     CALLING      Hello ----------------------------> AWAIT_HELLO  checks version, mode, cluster, address, name
#     AWAIT_HELLO  checks the same <------------ Hello
#                  Proof ----------------------------> AWAIT_PROOF  checks the proof, then admits it or sends farewell
#     AWAIT_PROOF  checks the proof, admits <--- Proof
#     OPEN         ping -----------------------------> AWAIT_PING   the first sealed frame
#                  messages both ways                  OPEN
#
# Either side may answer with `Refused`, which contains the reason, and close the connection. The acceptor uses the
# connection only after it has received the ping, which shows that the initiator has accepted the acceptor.
#
# The secret is never sent. Instead, `Security.stretch` derives a shared key from the secret and the cluster id. A
# client uses the acceptor's cluster id. `transcript` is the SHA-256 hash of both `Hello` frames, each of which contains
# a fresh nonce. From the shared key, HKDF (RFC 5869, with the transcript as the salt) derives three keys for each
# direction. One is for the proof, which is the HMAC-SHA256 of the transcript, and one for `DuplicateRefused.mac`,
# which is computed in the same way. The third is for the tags. A tag is the 16-byte BLAKE2b hash (RFC 7693) of a
# counter and the body.


HANDSHAKE_MAX_BYTES = 4096
FIRST_INPUT_MAX_BYTES = 64 * 1024
# The bodies of control frames are one byte long. A message is always longer, because it is a tagged msgpack array.
PING, CLOSE = b"\x00", b"\x01"

_REFUSALS = frozenset(
    {"mode", "version", "cluster", "address", "name", "secret", "identity", "member", "crossed", "occupied", "early"}
) | {"moved"}
"""The error codes that a session accepts in `Refused`."""

CREDENTIALS = frozenset({"secret", "mode", "certificate", "name", "tls"})
"""The error codes that mean that a secret or certificate is missing or wrong."""

# What msgspec raises for invalid messages. `ValueError` covers msgspec's own errors and invalid UTF-8.
_UNDECODABLE = (ValueError, RecursionError, OverflowError)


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


def new_process_id() -> str:
    """Return an id for a node that is being opened. A later id sorts after an earlier one, as far as the wall clocks
    agree. The order only breaks ties (see `raft.duplicates`)."""
    return f"{time.time_ns():020d}-{secrets.token_hex(8)}"


class SessionState(Enum):
    """The state of a session. The initiator stays in `CALLING` until `start` is called. With TLS, it stays there until
    the TLS handshake is complete."""

    CALLING = 0
    AWAIT_HELLO = 1
    AWAIT_PROOF = 2
    AWAIT_PING = 3
    OPEN = 4
    FAILED = 5


class Opened(Enum):
    """The type of `OPENED`. A session yields `OPENED` once, when both sides have accepted each other, and yields
    messages only after that."""

    OPENED = 0


OPENED = Opened.OPENED

Received = Message | Request | Answer | bytearray


def _undecoded(body: bytearray) -> bytearray:
    return body


class WireSession:
    """The session of one connection: first the handshake, then messages.

    `take_output` and `seal` return frames. The owner of the session must encrypt them with `encrypt`, and send them in
    the same order.

    Args:
        me: This side's identity.
        security: This side's secret or certificates.
        key: The result of `Security.stretch`, or empty for a client that does not know the cluster id.
        called: The address to which this side has connected, or None if the other side opened the connection.
        max_frame_bytes: The maximum size of a frame between a node and a client, in bytes.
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
        key: bytes,
        *,
        called: str | None,
        max_frame_bytes: int,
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
        """Whether that client is a connected process (rule 8)."""
        self.proven = False
        """Whether the peer has authenticated as a node of this cluster."""
        self.token_id: str | None = None
        """The id of the token with which a client has authenticated. None for all other peers."""
        self.unwelcome: str | None = None
        """Why the peer was refused as a non-member and gets `farewell`. None otherwise."""
        self.farewell: Message | None = None
        self.output: list[bytes] = []
        self.tag_bytes = TAG_BYTES if security.mode == "secret" else 0
        self._me, self._security, self._key, self._called = me, security, key, called
        self._admit, self._bid_farewell, self._any_name = admit, farewell, any_name
        self._is_another = is_another
        self._decode: Callable[[bytearray], Received] = decode
        self._max_frame_bytes = max_frame_bytes
        self._reader = FrameReader(HANDSHAKE_MAX_BYTES)
        who = me.cluster_id, me.node_id, me.address, secrets.token_bytes(NONCE_BYTES)
        hello = Hello(
            MAGIC, VERSION, security.mode, *who, *THIS, me.may_hold_lease, me.process_id, me.keeps_copy, me.last_index
        )
        self._hello: bytes = encode(hello)
        self._proofs = [b"", b""]  # this side's, and the one expected from the peer
        self._refusal_macs = [b"", b""]  # likewise
        self._seals: Sequence[Seal | None] = (None, None)  # this side's, and the peer's
        self._send: Seal | None = None
        self._receive: Seal | None = None
        self.heard = False
        """Whether the peer has sent anything."""
        self.incomplete = False
        """Whether the bytes received so far end in the middle of a frame."""
        context = security.server if called is None else security.client
        self.tls = TlsPipe(context, server=called is None) if context is not None else None
        """Encrypts and decrypts in TLS mode. None in the other modes."""

    def start(self) -> None:
        """Start the handshake. At this point, only the side that opened the connection sends anything."""
        if self._called is not None and self.tls is not None:
            self.tls.decrypt(b"")
        elif self._called is not None:
            self._send_hello()

    def receive(self, data: bytes | memoryview) -> Iterable[Received | Opened]:
        """Process received bytes. Yields `OPENED` once, and then messages. If one side is a client, the messages are
        requests or answers.

        Raises only `WireError`, either during the call or while the caller iterates over the result.
        """
        if self.state is SessionState.OPEN and self.tls is None and (body := self._reader.whole(data)) is not None:
            try:
                message = self._message(body)
            except WireError:
                self.state = SessionState.FAILED
                raise
            return () if message is None else (message,)
        return self._receive_all(data)

    def _receive_all(self, data: bytes | memoryview) -> Iterator[Received | Opened]:
        if self.state is SessionState.FAILED or not data:
            return
        try:
            if not self.heard:
                self._sniff(data[0])
            if self.tls is not None:
                data = self.tls.decrypt(data)
                if self.state is SessionState.CALLING and self.tls.up:
                    if not self._any_name:
                        self._check_name(self._called or "")
                    self._send_hello()
            for body in self._reader.cut(data):
                if self.state is not SessionState.OPEN:
                    if self._advance(body):
                        yield OPENED
                elif (message := self._message(body)) is not None:
                    yield message
            self.incomplete = self._reader.held > 0
        except WireError:
            self.state = SessionState.FAILED
            raise

    @property
    def held(self) -> int:
        """How many bytes of an incomplete message are buffered."""
        return self._reader.held

    def forget(self) -> None:
        """Discard the bytes of an incomplete message."""
        self._reader.forget()

    def take_output(self) -> list[bytes]:
        """Return the frames that the session itself has generated. The caller must send them before any frame that is
        sealed later."""
        taken, self.output = self.output, []
        return taken

    def seal(self, framed: bytes) -> bytes:
        """Append the tag to a frame in secret mode. In the other modes, return the frame unchanged. The tags are
        numbered, so the caller must send every sealed frame, in order."""
        if self._send is None:
            return framed
        return framed + self._send.tag(memoryview(framed)[4:])

    def encrypt(self, data: bytes | memoryview) -> bytes | memoryview:
        """Encrypt bytes for the network. The result also includes anything TLS itself has to send, so `data` may be
        empty."""
        return data if self.tls is None else self.tls.encrypt(data)

    def _sniff(self, first: int) -> None:
        """Detect from the first byte whether the peer uses TLS. Refuse the peer if only one of the two sides does."""
        self.heard = True
        mine = self.tls is not None
        # The first byte is 0 in a handshake frame, and 20 to 23 in a TLS record.
        if first == 0 or 20 <= first <= 23:
            if mine == (first != 0):
                return
            if mine:
                self.tls = None  # send the reason unencrypted, so that the peer can read it
            self._refuse("mode", f"one side speaks TLS, and {self._me.address} is in mode {self._security.mode!r}: "
                         "give nodes and clients the same tls= or secret=")  # fmt: skip
        raise WireError("protocol", "the peer is not a replidict node: it speaks another protocol")

    def _advance(self, body: bytearray) -> bool:
        """Take one step of the handshake (see the diagram above). Returns True after the last one."""
        calling = self._called is not None
        if self.state is SessionState.AWAIT_HELLO:
            self._check_hello(self._read_hello(body))
            self._derive(bytes(body))
            if calling:
                self._send_proof()
            else:
                self._send_hello()
            self.state = SessionState.AWAIT_PROOF
            return False
        if self.state is SessionState.AWAIT_PROOF:
            proof = self._read(body)
            if calling:
                self._send, self._receive = self._seals  # from here on, frames are tagged
            self._check_proof(proof)
            if not calling:
                self._send_proof()
                self._send, self._receive = self._seals
                self.state = SessionState.AWAIT_PING
                return False
            self.output.append(self.seal(frame(PING, self.tag_bytes)))
        else:
            if self._receive is not None:
                self._verify(body)
            if body != PING:
                self._read(body)
                raise WireError("protocol", "the handshake did not end in a ping")
        if self.farewell is not None:
            self._reader.max_bytes = FIRST_INPUT_MAX_BYTES
        else:
            self._reader.max_bytes = self._max_frame_bytes if self.is_client and not self.keeps_copy else FRAME_MAX
        self.state = SessionState.OPEN
        return True

    def _send_hello(self) -> None:
        self.output.append(frame(self._hello))
        self.state = SessionState.AWAIT_HELLO

    def _send_proof(self) -> None:
        self.output.append(frame(encode(Proof(self._proofs[0]))))

    def _read_hello(self, body: bytearray) -> Hello:
        try:
            first = decode_preamble(body)
        except _UNDECODABLE as error:
            raise WireError("protocol", "the peer is not a replidict node, or not of a release known here") from error
        if isinstance(first, Preamble) and first.magic == MAGIC and first.version != VERSION:
            self._refuse("version", f"{self._me.address} speaks version {VERSION} of the protocol, not "
                         f"{first.version}: bring all nodes to the same release")  # fmt: skip
        hello = self._read(body)
        if not isinstance(hello, Hello) or hello.magic != MAGIC:
            raise WireError("protocol", "the handshake did not begin with a hello")
        return hello

    def _read(self, body: bytearray) -> Hello | Proof:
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
            raise WireError(code, printable(message.text), by_peer=True)
        return message

    def _is_authentic(self, refusal: DuplicateRefused) -> bool:
        """Whether a refusal comes from a node of this cluster. With TLS, the peer's certificate has been checked by the
        time its `Hello` is accepted."""
        if self.peer is None or self.is_client or (self._called is None and not self.proven):
            return False
        return hmac.compare_digest(refusal.mac, self._refusal_macs[1])

    def _check_hello(self, hello: Hello) -> None:
        """Check the peer's `Hello`, before the peer has authenticated."""
        me, it, calling = self._me, printable(hello.address) or "a client", self._called is not None
        if hello.level < OLDEST.level:
            self._refuse("version", f"{it} runs replidict {hello.release.version}, and {me.address or 'this client'} "
                         f"{THIS.version}, which talks to {OLDEST.version} and later: upgrade it")  # fmt: skip
        if hello.mode != self._security.mode:
            self._refuse("mode", f"{me.address or 'this client'} is in mode {self._security.mode!r} and {it} in mode "
                         f"{hello.mode!r}: give nodes and clients the same tls= or secret=")  # fmt: skip
        caller, cluster_id = (me, hello.cluster_id) if calling else (hello, me.cluster_id)
        self.is_client = not caller.address
        if not self.is_client and not me.cluster_id:
            self._refuse("early", f"{me.address} is not a member of any cluster yet")
        if not self.is_client and hello.cluster_id in me.old_clusters:
            self._refuse("cluster", f"{it} belongs to another cluster: the old one, from which {me.address} was "
                         "recovered. To bring that node back, empty its directory")  # fmt: skip
        if caller.cluster_id != cluster_id and (caller.cluster_id or not self.is_client):
            self._refuse("cluster", f"{it} belongs to another cluster than {me.address or 'this client'}: check "
                         "address= and peers= of both, and that neither runs on a copied directory. Only the first "
                         "start reads peers=: to correct it on a node without data, empty its directory")  # fmt: skip
        if hello.address == me.address:
            self._refuse("address", f"two nodes go by the address {it}: give each its own address=")
        if self.is_client:
            if not calling and hello.node_id:
                self._refuse("address", "a node needs an address, and a client has no node id")
            if self._any_name:
                self._check_name(hello.address)
            self.keeps_copy = caller.keeps_copy
            self._decode = _undecoded if self.keeps_copy else decode_answer if calling else decode_request
        elif not calling:
            self._check_name(hello.address)
        elif hello.address != self._called:
            self._refuse("address", f"the node at {self._called} calls itself {it}: spell addresses the same on "
                         "every node, and check DNS")  # fmt: skip
        elif self._is_another(hello):  # refuse before the proof, or that member would take this call for a clone's
            self._refuse("moved", f"another member has the address {it} now")
        self.peer = hello

    def _check_name(self, address: str) -> None:
        """Refuse the peer if `address` is invalid or doesn't match the peer's TLS certificate."""
        try:
            host, _ = split_address(address)
            named = self.tls is None or self.tls.peer_is(host, self._security.names)
        except ReplidictError as error:
            self._refuse("address", str(error))
        except WireError as error:
            self._refuse(error.code, error.text)
        if not named:
            self._refuse("name", f"the certificate of {address} names neither {host} nor one of "
                         f"names={self._security.names}")  # fmt: skip

    def _check_proof(self, proof: Hello | Proof) -> None:
        """Authenticate the peer, and check whether it may connect."""
        if not isinstance(proof, Proof) or self.peer is None:
            raise WireError("protocol", "the peer sent something other than its proof")
        if not hmac.compare_digest(proof.mac, self._proofs[1]):
            one, other = (printable(address) or "a client" for address in (self._me.address, self.peer.address))
            self._refuse("secret", f"{one} and {other} were given different secrets: give both the same secret=")
        if self.is_client:
            return
        self.proven = True
        if (refused := self._admit(self.peer)) is not None:
            code, text = refused
            if code == "member":
                self.unwelcome, self.farewell = text, self._bid_farewell()
            if self.farewell is None:
                self._refuse(code, text)

    def _derive(self, theirs: bytes) -> None:
        """Derive all keys of this session from the shared key and both `Hello` frames (secret mode)."""
        if self._security.mode != "secret":
            return
        calling = self._called is not None
        hellos = (self._hello, theirs) if calling else (theirs, self._hello)
        key = self._key
        if self.is_client and calling and not key and self.peer is not None:
            key = self._security.stretch(self.peer.cluster_id)
        transcript = hashlib.sha256(b"".join(frame(hello) for hello in hellos)).digest()
        sides = (b"initiator", b"acceptor") if calling else (b"acceptor", b"initiator")
        proofs, refusals, tags = (
            [hkdf(key, transcript, b"replidict 1 " + side + use) for side in sides]
            for use in (b" proof", b" refusal", b" tags")
        )
        self._proofs = [hmac.digest(key, transcript, "sha256") for key in proofs]
        self._refusal_macs = [hmac.digest(key, transcript, "sha256") for key in refusals]
        self._seals = [Seal(key) for key in tags]

    def _verify(self, body: bytearray) -> None:
        """Check and remove the tag of a body."""
        assert self._receive is not None
        tag = body[-TAG_BYTES:]
        del body[-TAG_BYTES:]
        if not hmac.compare_digest(tag, self._receive.tag(body)):
            raise WireError("tag", "a frame was forged, changed, repeated or lost on the way")

    def _message(self, body: bytearray) -> Received | None:
        """Return the message in a body, or None if it is a ping."""
        if self._receive is not None:
            self._verify(body)
        if len(body) > 1:
            try:
                return self._decode(body)
            except _UNDECODABLE as error:
                raise WireError("protocol", f"a frame that is not a message: {printable(str(error))}") from error
        if body == CLOSE:
            raise WireError("closed", "the peer closed it", by_peer=True)
        if body != PING:
            raise WireError("protocol", "an unknown control frame")
        return None

    def _refuse(self, code: str, text: str) -> NoReturn:
        """Send the peer the reason, and raise `WireError`."""
        text = printable(text)
        room = self.tag_bytes if self._send is not None else 0
        refusal = Refused(code, text)
        if code == "duplicate":
            refusal = DuplicateRefused(code, text, self._refusal_macs[0])
        self.output.append(self.seal(frame(encode(refusal), room)))
        raise WireError(code, text)
