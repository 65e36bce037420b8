"""The text of an access token, and the verifier that the cluster stores instead of it.

A token is `rdt_`, a public id, `_`, and a secret of 256 random bits. The keys are those of SCRAM (RFC 5802, section 3),
without its key stretching, which a random secret doesn't need. The verifier is SCRAM's StoredKey followed by its
ServerKey. With it, a node can check a holder's proof and prove itself in return, but it can't compute a holder's proof.

As in SCRAM, somebody who steals the verifier and can intercept the holder's connections can pose as a node, and then
learns enough to act as the token.
"""

import hashlib
import hmac
import re
import secrets
from dataclasses import dataclass, field

PREFIX = "rdt_"
_KEY_BYTES = 32
TOKEN_FORM = re.compile(PREFIX + "([0-9a-f]{16})_([0-9a-f]{64})")


def new_token() -> str:
    """Return the text of a new token."""
    return f"{PREFIX}{secrets.token_hex(8)}_{secrets.token_hex(_KEY_BYTES)}"


@dataclass(frozen=True)
class Token:
    """What the holder of a token knows. Use `parse_token` to create an instance."""

    id: str
    """The public part, by which a node finds the verifier."""
    _client_key: bytes = field(repr=False)
    _server_key: bytes = field(repr=False)

    @property
    def verifier(self) -> bytes:
        """What the cluster stores."""
        return hashlib.sha256(self._client_key).digest() + self._server_key

    def matches(self, verifier: bytes) -> bool:
        """Whether `verifier` belongs to this token. This is for tokens that arrive whole, as they do over HTTP."""
        return hmac.compare_digest(self.verifier, verifier)

    def proof(self, transcript: bytes) -> bytes:
        """Return the holder's proof for one handshake."""
        return _masked(self._client_key, self.verifier, transcript)


def is_token(text: str) -> bool:
    """Whether a text has the form of a token."""
    return TOKEN_FORM.fullmatch(text.strip()) is not None


def parse_token(text: object) -> Token:
    """Read a token, ignoring whitespace around it. Raises a `ValueError` that doesn't show the text."""
    match = TOKEN_FORM.fullmatch(text.strip()) if isinstance(text, str) else None
    if match is None:
        raise ValueError(
            f"this is not an access token: give the whole str that create_token returned, which begins with {PREFIX}"
        )
    secret = bytes.fromhex(match[2])
    return Token(match[1], hmac.digest(secret, b"Client Key", "sha256"), hmac.digest(secret, b"Server Key", "sha256"))


def is_holders_proof(proof: bytes, verifier: bytes, transcript: bytes) -> bool:
    """Whether `proof`, from `Token.proof`, shows that the peer has the token for which the node stores `verifier`."""
    if len(proof) != _KEY_BYTES:
        return False
    client_key = _masked(proof, verifier, transcript)  # the verifier begins with the hash of the right one
    return hmac.compare_digest(hashlib.sha256(client_key).digest(), verifier[:_KEY_BYTES])


def nodes_proof(verifier: bytes, transcript: bytes) -> bytes:
    """Return the proof with which a node shows that it knows a token's verifier."""
    return hmac.digest(verifier[_KEY_BYTES:], transcript, "sha256")


def _masked(key: bytes, verifier: bytes, transcript: bytes) -> bytes:
    """Turn the ClientKey into the holder's proof, or the proof back into the ClientKey."""
    signature = hmac.digest(verifier[:_KEY_BYTES], transcript, "sha256")
    return bytes(one ^ other for one, other in zip(key, signature, strict=True))
