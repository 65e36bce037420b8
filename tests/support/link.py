"""Two ends of a connection, over a fake link."""

import random
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any

from replidict.messages import peer_messages
from replidict.messages.peer_messages import Message
from replidict.security.modes import Security
from replidict.transport.certificate import make_certificate
from replidict.transport.framing import WireError, frame
from replidict.transport.handshake import OPENED, Hello, NodeIdentity, WireSession
from replidict.version import Release
from tests.support.wire import output_of

HIGH = "127.0.0.1:7002"  # the caller
LOW = "127.0.0.1:7001"  # the called side
MAX_FRAME = 1 << 20
CERTIFICATE = make_certificate()

_shared_keys = cache(Security.shared_keys)


class End:
    """One end of the link, and what it has received."""

    def __init__(
        self,
        address: str,
        security: Security,
        *,
        called: str | None = None,
        cluster: str = "c1",
        node_id: str | None = None,
        refusal: tuple[str, str] | None = None,
        farewell: Callable[[], Message | None] = lambda: None,
        meet: Callable[[str, Release], str | None] = lambda address, release: None,
        verifier: bytes = b"",
    ) -> None:
        """`refusal` is the code and text with which it refuses every node. `meet` returns why a release is too old.
        `verifier` is what it checks any token with."""
        self._verifier = verifier
        self.admitted: list[tuple[str, str]] = []  # the nodes that the session has asked about

        def admit(hello: Hello) -> tuple[str, str] | None:
            self.admitted.append((hello.address, hello.node_id))
            too_old = meet(hello.address, hello.release)
            return refusal if too_old is None else ("version", too_old)

        me = NodeIdentity(cluster, f"id of {address}" if node_id is None else node_id, address)
        self.session = WireSession(
            me, security, called=called, max_frame_bytes=MAX_FRAME, admit=admit, farewell=farewell,
            keys=_shared_keys(security, cluster) if cluster else (), certificate=CERTIFICATE,
        )  # fmt: skip
        self.opened = 0
        self.heard: list[Any] = []
        self.error: WireError | None = None
        self.sent = bytearray()  # everything that it has sent
        self.session.start()

    def take(self) -> bytes:
        """Return what it has to send now."""
        out = output_of(self.session)
        self.sent += out
        return out

    def say(self, message: Any) -> bytes:
        framed = frame(peer_messages.encode(message))
        out = bytes(self.session.encrypt(framed))
        self.sent += out
        return out

    def receive(self, data: bytes) -> None:
        """Pass data to the session. It may raise only `WireError`, and nothing after that."""
        try:
            for event in self.session.receive(data):
                if event is OPENED:
                    self.opened += 1
                else:
                    assert self.opened and not self.error
                    self.heard.append(event)
            if self.session.names_token and not self.error:
                self.session.answer_token(self._verifier, CERTIFICATE)
        except WireError as error:
            assert self.error is None
            self.error = error

    @property
    def code(self) -> str | None:
        return self.error.code if self.error else None


def chunks(data: bytes, cut: random.Random | None) -> Iterator[bytes]:
    while data:
        size = len(data) if cut is None else cut.choice((1, 2, 3, 5, 17, 400, 5000))
        yield data[:size]
        data = data[size:]


def exchange_bytes(one: End, two: End, cut: random.Random | None = None) -> None:
    """Carry bytes until neither end has any to send."""
    busy = True
    while busy:
        busy = False
        for sender, receiver in ((one, two), (two, one)):
            for chunk in chunks(sender.take(), cut):
                busy = True
                receiver.receive(chunk)


def assert_refused(caller: End, called: End, code: str) -> str:
    """Check that neither side opens and both know why. Returns the error text."""
    exchange_bytes(caller, called)
    assert (caller.opened, called.opened) == (0, 0)
    assert (caller.code, called.code) == (code, code)
    assert caller.error is not None and called.error is not None
    assert caller.error.by_peer != called.error.by_peer
    assert caller.error.text == called.error.text
    return caller.error.text
