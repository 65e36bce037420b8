"""How both sides of a connection prove that they have the secret, without sending it.

`Security.stretch` derives a shared key from the secret and the cluster id. A client uses the acceptor's cluster id.
The proofs of a token are in `security.tokens`.

The *transcript* is the SHA-256 hash of both `Hello` frames and the acceptor's certificate. Each `Hello` contains a
fresh nonce, so a proof is of no use in another connection. If somebody in between changes a `Hello`, or ends TLS with
a certificate of their own, the two sides get different transcripts, and refuse each other's proofs. This is the channel
binding `tls-server-end-point` (RFC 5929), as in SCRAM-SHA-256-PLUS.

From the shared key, HKDF (RFC 5869, with the transcript as the salt) derives two keys for each side. One is for the
proof, which is the HMAC-SHA256 of the transcript, and one for `DuplicateRefused.mac`, which is computed in the same
way.

The `Hello` frames are not encrypted. They show the ids of the cluster and the node, the node's address and release, the
length of its log, its `Lineage`, and the public id of a token.
"""

import hashlib
import hmac
from collections.abc import Iterable
from typing import NamedTuple

from replidict.transport.framing import frame


class Side(NamedTuple):
    """What one side of a connection authenticates itself with. All of it is empty in plain mode and TLS mode."""

    proof: bytes = b""
    refusal_mac: bytes = b""


def transcript_of(parts: Iterable[bytes]) -> bytes:
    """Return the transcript of the initiator's `Hello`, the acceptor's, and the certificate if there is one."""
    return hashlib.sha256(b"".join(map(frame, parts))).digest()


def sides_of(key: bytes, transcript: bytes) -> tuple[Side, Side]:
    """Derive from the shared key what each side authenticates itself with: the initiator, then the acceptor."""

    def side(name: bytes) -> Side:
        keys = (hkdf(key, transcript, b"replidict 2 " + name + use) for use in (b" proof", b" refusal"))
        return Side(*(hmac.digest(each, transcript, "sha256") for each in keys))

    return side(b"initiator"), side(b"acceptor")


def token_refusal_mac(identity: str, hello: bytes) -> bytes:
    """Return the `mac` with which a node refuses the token in this `Hello`. The node has no verifier to prove itself
    with. But the identity of its cluster is random, and a program has learned it over an encrypted connection."""
    return hmac.digest(identity.encode(), b"replidict token refusal " + hello, "sha256")


def origin_of(identity: str) -> str:
    """Return the part of a cluster's identity that `restore` and `recover` keep."""
    return identity.rpartition(" ")[2]


def hkdf(key: bytes, salt: bytes, info: bytes) -> bytes:
    """Derive a key of 32 bytes from `key` (RFC 5869 with SHA-256: extract, then expand)."""
    extracted = hmac.digest(salt, key, "sha256")
    return hmac.digest(extracted, info + b"\x01", "sha256")
