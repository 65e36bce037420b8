"""The layers below a `WireSession` (see `handshake`): frames, and TLS in memory.

Rules:

1. A frame is a 4-byte big-endian length and a body. The length is checked as soon as it arrives, so that a peer can't
   make this side buffer an oversized body.
2. A stream may arrive in chunks of any size. Splitting it into frames takes linear time.
3. Invalid data raises `WireError` and nothing else.
"""

from collections.abc import Iterator
from typing import Protocol
lazy import ssl

from replidict.security.tls import certificate_is_for

_RECORD = 16 * 1024  # the largest TLS record


class WireError(Exception):
    """Raised when a connection must be closed. `code` identifies the reason, and `text` explains it. `by_peer` is True
    if the peer sent the reason, or False if this side found the problem."""

    def __init__(self, code: str, text: str, by_peer: bool = False) -> None:
        super().__init__(text)
        self.code = code
        self.text = text
        self.by_peer = by_peer


class FrameConnection(Protocol):
    """One end of the connection between a node and a process that keeps a copy of the dict. Nothing here blocks."""

    @property
    def dead(self) -> bool:
        """Whether the connection has failed. Its owner must then close it."""

    @property
    def why(self) -> str:
        """Why the connection has failed."""

    @property
    def full(self) -> bool:
        """Whether so much is waiting to be sent that the owner should stop adding to it."""

    def send(self, body: bytes) -> None:
        """Send a frame now, or queue it."""

    def close(self) -> None:
        """Close the connection."""


class FrameReader:
    """Splits a byte stream into frame bodies. A frame whose body is longer than `max_bytes` is refused as soon as its
    length has arrived."""

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self._buffer = bytearray()

    @property
    def held(self) -> int:
        """How many bytes of an incomplete frame are buffered."""
        return len(self._buffer)

    @property
    def expected(self) -> int:
        """The length of the incomplete frame's body, or 0 if there is none."""
        return int.from_bytes(self._buffer[:4], "big") if len(self._buffer) >= 4 else 0

    def whole(self, data: bytes | memoryview) -> bytearray | None:
        """Return the frame's body if `data` is exactly one frame, which is the usual case. Otherwise, return None: the
        caller must then pass `data` to `cut`."""
        length = len(data) - 4
        if not self._buffer and 0 < length <= self.max_bytes and int.from_bytes(data[:4], "big") == length:
            return bytearray(data[4:])
        return None

    def cut(self, data: bytes | bytearray | memoryview) -> Iterator[bytearray]:
        """Add received bytes and yield the complete bodies."""
        buffer = self._buffer
        start = 0
        buffer += data
        try:
            while len(buffer) >= start + 4:
                length = int.from_bytes(buffer[start : start + 4], "big")
                if length > self.max_bytes or not length:
                    raise WireError(
                        "protocol", f"a frame claims {length} bytes, and at most {self.max_bytes} are allowed"
                    )
                if len(buffer) < start + 4 + length:
                    break
                start += 4 + length
                yield buffer[start - length : start]
        finally:
            # Deleting is cheap: it happens once for each received chunk, not for each frame, and CPython deletes the
            # front of a `bytearray` without moving the rest.
            del buffer[:start]

    def forget(self) -> None:
        """Discard all buffered bytes."""
        self._buffer = bytearray()


def frame(body: bytes) -> bytes:
    """Return a frame: the length, followed by `body`."""
    return len(body).to_bytes(4, "big") + body


class TlsPipe:
    """One end of a TLS 1.3 connection. It works in memory, without a socket.

    Each call of `SSLObject` releases the GIL, so there is only one for each record. `MemoryBIO` keeps the GIL.
    """

    def __init__(self, context: ssl.SSLContext, server: bool) -> None:
        self._in = ssl.MemoryBIO()
        self._out = ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._in, self._out, server_side=server)
        self._advice = "" if context.verify_mode == ssl.CERT_NONE else ": check cert=, key= and ca="
        self.up = False
        self.incomplete = False
        """Whether the bytes received so far end in the middle of a record."""

    def decrypt(self, data: bytes | memoryview) -> bytes:
        """Decrypt received bytes. Returns no bytes during the TLS handshake."""
        incoming = self._in
        records = []
        incoming.write(data)
        self.incomplete = False
        try:
            if not self.up:
                self._ssl.do_handshake()
                self.up = True
            while incoming.pending:  # OpenSSL takes one record at a time, and `read` returns all of it
                if not (record := self._ssl.read(_RECORD)):
                    raise WireError("tls", "the peer has ended TLS")
                records.append(record)
        except OSError as error:
            self._raise_unless_incomplete(error)
            self.incomplete = True
        return b"".join(records)

    def _raise_unless_incomplete(self, error: OSError) -> None:
        if isinstance(error, ssl.SSLCertVerificationError):
            why = f"the peer's certificate is refused: {error.verify_message}: check its cert=, and ca= on both sides"
            raise WireError("certificate", why) from error
        if not isinstance(error, ssl.SSLWantReadError):
            raise WireError("tls", f"TLS failed: {getattr(error, 'reason', None) or error}{self._advice}") from error

    def encrypt(self, data: bytes | memoryview) -> bytes:
        """Encrypt `data`. The result also includes anything that TLS itself has to send."""
        if data:
            self._ssl.write(data)
        return self._out.read()

    def peer_certificate(self) -> bytes:
        """Return the certificate, in DER, whose key the other side has proved to have. It may be unverified."""
        return self._ssl.getpeercert(binary_form=True) or b""

    def peer_is(self, host: str, names: tuple[str, ...]) -> bool:
        """Whether the other side's verified certificate is for `host` or one of `names`."""
        try:
            return certificate_is_for(self._ssl.getpeercert() or {}, host, names)
        except ValueError as error:  # a name in the certificate is not valid text
            raise WireError("name", f"the peer's certificate can't be read: {error}") from error
