"""Authentication of nodes and clients: TLS certificates, a shared secret, or none (by default only on loopback).

This module contains the settings, and the checks that need no connection. `transport.handshake` and `transport.framing`
use both.

Rules:

1. Listening on a non-loopback address requires TLS, a secret or `insecure=True`.
2. Only 127.0.0.0/8, ::1 and the name `localhost` count as loopback. Other names don't, whatever they resolve to.
3. Certificate files are read when the node is opened, and again when they are replaced. So an invalid file is reported
   right away, with its name, not when the next connection fails.
4. No secret or key appears in a repr, a message or a log line.

What each mode provides:

- `tls`: privacy, authentication and forward secrecy. Both sides have certificates, which must be signed by `ca` and
  match the node's address.
- `secret`: the same, with a throwaway certificate. Each side proves that it knows the secret, and the proof covers that
  certificate. A program with an access token always uses this mode, whatever the mode of the nodes is.
- `plain`: neither authentication nor privacy. Every user of this machine is trusted. With `insecure=True`, so is
  everyone who can reach the port.
"""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from math import inf
from typing import Literal

from replidict.addresses import is_loopback, split_address
from replidict.errors import SecurityError, about_arguments
from replidict.runtime.logging_thread import Logger
from replidict.security.secrets import Secret, secrets_of, stretch_secret, token_text, typed_secret
from replidict.security.tls import (
    TLS,
    FileVersions,
    TlsContext,
    TlsFiles,
    check_as_peer,
    file_versions,
    mutual_context,
    tls_context,
)
from replidict.security.tokens import Token, parse_token
from replidict.signals import reraise_if_from_signal
lazy from replidict.security.certificate_chain import Expiry, first_expiry

logger = Logger(__name__)

type Mode = Literal["plain", "secret", "tls"]
type _Expiry = Expiry  # a dataclass evaluates its annotations, which would run the lazy import

DAY = 24 * 60 * 60.0
KEYS_MAX = 16  # how many keys are cached: this cluster's, and those of the clusters from which it was recovered


@dataclass(eq=False)
class Security:
    """How a node's connections are protected. Use `security_for` to create an instance."""

    mode: Mode
    loopback_only: bool = False
    """Whether only loopback connections are allowed. True in plain mode without `insecure=True`."""
    secret: bytes = field(default=b"", repr=False)
    other_secrets: tuple[bytes, ...] = field(default=(), repr=False)
    """Further secrets that a node accepts from those who call it."""
    require_encryption: bool = False
    """Whether plain mode is refused."""
    tls: TLS | None = None
    host: str = ""
    """The host of the node's address. Empty for a connected process, whose certificate may be for any name."""
    token: Token | None = None
    """The access token of a client or connected process. It takes the place of the secret."""
    token_function: Callable[[], str] | None = field(default=None, repr=False)
    """The program's function that has returned the token, if any."""
    _token_pid: int = field(default_factory=os.getpid, init=False, repr=False)
    server: TlsContext | None = field(default=None, init=False, repr=False)
    client: TlsContext | None = field(default=None, init=False, repr=False)
    _expiry: _Expiry | None = field(default=None, init=False, repr=False)
    _next_expiry_warning: float = field(default=-inf, init=False, repr=False)
    _keys: dict[str, bytes] = field(default_factory=dict, init=False, repr=False)  # by cluster id
    _loaded_versions: FileVersions = field(default=None, init=False, repr=False)  # of the certificates in use
    _seen_versions: FileVersions = field(default=None, init=False, repr=False)  # at the last `read_if_replaced`
    _last_error: str = field(default="", init=False, repr=False)  # what that has raised for `_seen_versions`
    _files: TlsFiles | None = field(default=None, init=False, repr=False)

    def __post_init__(self) -> None:
        if self.require_encryption and self.mode == "plain":
            message = "require_encryption=True needs secret= or tls=: give one of them"
            raise about_arguments(SecurityError(message), "secret", "tls")
        if self.mode == "secret":
            self.client = tls_context(server=False)
        if self.tls is not None:
            self._files = TlsFiles(self.tls)
        self.read_certificates()

    def read_certificates(self) -> None:
        """Read the certificate files, and use them for all new connections. If this raises `SecurityError`, the
        previous certificates stay in use."""
        if self._files is not None:
            tls = self._files.current()
            versions = file_versions(tls)  # do this first: the files may be replaced while they are being read
            server = mutual_context(tls, server=True)
            client = mutual_context(tls, server=False)
            if self.server is not None and self.host:  # only on reload, when there is a certificate to fall back on
                check_as_peer(tls, self.host, server, client)
            self._expiry = first_expiry(tls.cert, tls.ca)
            if self._expiry is None:
                logger.warning("%s or %s is not in the standard format, so no expiry is reported", tls.cert, tls.ca)
            self.server = server
            self.client = client
            self._loaded_versions = versions

    def read_if_replaced(self) -> bool:
        """Call `read_certificates` if the files have changed since they were loaded. Returns whether it was called.

        To avoid reading a partial copy, new files are loaded only once they are unchanged between two calls. If they
        are missing or unusable, the error is raised only once. Later calls retry, because a certificate may become
        valid.
        """
        versions = None if self._files is None else file_versions(self._files.current())
        if versions != self._seen_versions:  # they may still be being copied
            self._seen_versions = versions
            self._last_error = ""
            return False
        if versions == self._loaded_versions:
            return False
        try:
            self.read_certificates()
        except (SecurityError, OSError) as error:
            # After a program has dropped its privileges, it may not even see whether the files have changed.
            is_out_of_reach = versions is None and isinstance(error.__cause__, PermissionError)
            if is_out_of_reach or str(error) == self._last_error:
                return False
            self._last_error = str(error)
            raise
        return True

    def renewed(self) -> Security | None:
        """Return a copy with new certificates if the files have been replaced by usable ones, or else None.

        Unlike `read_if_replaced`, this leaves the old certificates to fall back on, and any thread may call it.
        """
        if self.tls is None or file_versions(self.tls) == self._loaded_versions:
            return None
        try:
            return replace(self)  # a new instance reads the files
        except SecurityError, OSError:
            reraise_if_from_signal()
            return None

    def renew_token_in_child(self) -> None:
        """Call `token_function` again if this process was forked since the last call. If that fails, the parent's token
        stays in use: a server's workers may lack the privileges with which its master has read the file."""
        if self.token_function is not None and self._token_pid != os.getpid():
            self._token_pid = os.getpid()
            try:
                self.token = _token_from(self.token_function)
            except (SecurityError, ValueError) as error:
                logger.warning("this forked process keeps the token of its parent: %s", error)

    def has_new_token(self) -> bool:
        """Whether `token_function` now returns a valid token that is not the one in use."""
        try:
            return self.token_function is not None and _token_from(self.token_function) != self.token
        except SecurityError, ValueError:
            return False

    @property
    def certificate_ends(self) -> float | None:
        """When this node's certificate or a signer of it expires, in seconds since the epoch, or None if unknown."""
        return None if self._expiry is None else self._expiry.ends

    def warn_of_end(self, address: str, now: float) -> None:
        """Log a warning, once a day, if a certificate in this node's chain has expired or will expire within a week."""
        expiry = self._expiry
        if expiry is None or now < self._next_expiry_warning or expiry.ends - time.time() > 7 * DAY:
            return
        self._next_expiry_warning = now + DAY
        verb = "expires" if expiry.ends > time.time() else "expired"
        date = time.strftime("%Y-%m-%d %H:%M", time.gmtime(expiry.ends))
        logger.warning(
            "%s: %s %s on %s UTC, and no other node accepts it from then on: replace %s",
            address, expiry.description, verb, date, expiry.file,
        )  # fmt: skip

    @property
    def names(self) -> tuple[str, ...]:
        """Names that the nodes' certificates may have instead of the host in the node's address."""
        return () if self.tls is None else tuple(self.tls.names)

    def stretch(self, cluster_id: str) -> bytes:
        """Derive a cluster's shared key from the secret with scrypt (RFC 7914). The key is empty if there is no secret.

        This deliberately takes about 0.1 s and 16 MiB, so that guessing a weak secret from a recorded handshake is
        expensive. Up to `KEYS_MAX` keys are cached. The salt is derived from the cluster id, not random, because the
        nodes need the same key before they can exchange anything.
        """
        if self.mode != "secret":
            return b""
        if (cached_key := self._keys.get(cluster_id)) is not None:
            return cached_key
        key = stretch_secret(self.secret, cluster_id)
        if len(self._keys) < KEYS_MAX:
            self._keys[cluster_id] = key
        return key

    def shared_keys(self, cluster_id: str) -> list[bytes]:
        """Return the key of the secret, followed by those of the other secrets."""
        return [self.stretch(cluster_id), *(stretch_secret(secret, cluster_id) for secret in self.other_secrets)]


def _token_from(function: Callable[[], str]) -> Token:
    """Call the function that was given as `token=`, and parse its result. Raises `SecurityError` if the call fails."""
    try:
        text = function()
    except SecurityError:
        raise
    except UnicodeDecodeError as error:  # `Path.read_text` has found UTF-16
        text = token_text(error.object)
    except Exception as error:
        reraise_if_from_signal()
        raise SecurityError(f"the function given as token= has failed: {type(error).__name__}: {error}") from error
    return _token_in(text)


def _token_in(text: object) -> Token:
    return parse_token(token_text(text) if isinstance(text, str) else text)


def security_for(
    address: str,
    tls: TLS | None,
    secret: Secret | None,
    insecure: bool,
    *,
    listen: str | None = None,
    token: str | Callable[[], str] | None = None,
    require_encryption: bool = False,
) -> Security:
    """Return the `Security` of the node at `address`, which may listen at another address (`listen`), or that of its
    client. Only a client can use a `token`.

    Create the secret with `secrets.token_hex(32)`: a secret that is easy to remember is easy to guess.

    Raises:
        SecurityError: The node would accept unauthenticated connections from other machines.
        ValueError: More than one of `tls`, `secret` and `token` is given, or the secret or the token is invalid.
    """
    hosts = {address: split_address(address)[0]}  # by address
    if listen is not None:
        hosts[listen] = split_address(listen, to_listen=True)[0]
    if token is not None:
        if tls is not None or secret is not None:
            raise ValueError("token= can't be combined with secret= or tls=: give only one of them")
        if callable(token):
            return Security("secret", token=_token_from(token), token_function=token)
        return Security("secret", token=_token_in(token))
    if tls is not None and secret is not None:
        message = "tls= and secret= both protect the network: give one of them, the same on every node"
        raise about_arguments(ValueError(message), "tls", "secret")
    if tls is not None:
        return Security("tls", tls=tls, host=hosts[address])
    if secret is not None:
        return _with_secret(secret)
    exposed = next((each for each, host in hosts.items() if not is_loopback(host)), None)
    return _without_credentials(exposed, insecure, require_encryption)


def _with_secret(secret: Secret) -> Security:
    first_secret, *others = map(typed_secret, secrets_of(secret))
    return Security("secret", secret=first_secret, other_secrets=tuple(dict.fromkeys(others)))


def _without_credentials(exposed: str | None, insecure: bool, require_encryption: bool) -> Security:
    """Allow only loopback, unless `insecure` is set. `exposed` is an address of the node outside loopback, if any."""
    if exposed is None:
        return Security("plain", loopback_only=not insecure, require_encryption=require_encryption)
    if not insecure:
        raise SecurityError(
            f"{exposed} is not on loopback, and anyone who reaches it could read and write this dict: give every node "
            "the same secret= (secrets.token_hex(32)) or tls=TLS(cert=, key=, ca=), or insecure=True if the network "
            "itself lets no one else in. On the command line that is --secret-file, or --cert, --cert-key and --ca, or "
            "--insecure"
        )
    security = Security("plain", require_encryption=require_encryption)
    logger.warning("%s listens with insecure=True: anyone who reaches it can read and write this dict", exposed)
    return security
