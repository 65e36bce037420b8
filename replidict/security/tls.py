"""Certificates for TLS: their files, the contexts that use them, and the names that they are for."""

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol
lazy import ssl  # only processes that encrypt pay for loading it

from replidict.addresses import parse_ip
from replidict.errors import SecurityError, about_arguments
from replidict.runtime.paths import expand_home
from replidict.runtime.symlinks import FollowedPath
from replidict.security.secrets import why_not_read
from replidict.text import brief

type TlsContext = ssl.SSLContext
"""For the fields of dataclasses and named tuples. Those evaluate their annotations, which would import `ssl`."""

TLS_FILES = ("cert", "key", "ca")
"""The arguments of `TLS` that are paths."""


class _Strings(Protocol):
    """A collection of strings. A `str` doesn't match, because its `__contains__` accepts only strings."""

    def __iter__(self) -> Iterator[str]: ...
    def __contains__(self, item: object, /) -> bool: ...


type Strings = _Strings | Iterator[str]
"""An iterable of strings. Unlike `Iterable[str]`, this type doesn't accept a single `str`."""


@dataclass(frozen=True, kw_only=True)
class TLS:
    """Certificates for mutual TLS 1.3 between nodes.

    The files must be in PEM format. They are read when the dict is opened, and again within ten seconds of being
    replaced. A node's certificate must be valid for client and server authentication. One of its subject alternative
    names must be the host of the node's address (IP or DNS) or one of `names`.

    Args:
        cert: The file that contains this node's certificate and its chain.
        key: The file that contains the private key for this certificate.
        ca: The file with the certificate of the CA that signed the certificates of all nodes. This may be a root or an
            intermediate CA.
        names: Names that the nodes' certificates may have instead of the host in the node's address.

    Raises:
        ValueError: `names` is a str, or one of the names is empty or not a str. (A file that can't be used raises
            `SecurityError` when the dict is opened.)

    Example:
        >>> from replidict import TLS
        >>> tls = TLS(cert="node1.pem", key="node1.key", ca="ca.pem", names=["replidict.example"])
    """

    cert: str | os.PathLike[str]
    key: str | os.PathLike[str]
    ca: str | os.PathLike[str]
    names: Strings = ()

    def __post_init__(self) -> None:
        names = tuple(self.names)  # first, because an iterator can be read only once
        if isinstance(self.names, str) or not all(isinstance(name, str) and name for name in names):
            message = f"TLS(names={brief(self.names)}): must hold names, such as ('replidict.example',)"
            raise about_arguments(ValueError(message), "names")
        object.__setattr__(self, "names", names)
        for name in TLS_FILES:
            if isinstance(path := getattr(self, name), str | os.PathLike):
                # the working directory may change before the files are read
                object.__setattr__(self, name, os.path.abspath(expand_home(os.fsdecode(path))))


class TlsFiles:
    """Finds the files of a `TLS`, also after a symbolic link to them was deleted."""

    def __init__(self, tls: TLS) -> None:
        self._tls = tls
        paths = {name: getattr(tls, name) for name in TLS_FILES}
        # An argument that is not a path is reported when the files are read.
        self._paths = {name: FollowedPath(Path(path)) for name, path in paths.items() if isinstance(path, str)}

    def current(self) -> TLS:
        """Return the `TLS` with the paths at which its files are now."""
        given = {name: getattr(self._tls, name) for name in TLS_FILES}
        paths = {name: path.current() for name, path in self._paths.items()}
        return TLS(**(given | paths), names=self._tls.names)  # `replace` would call the constructor of a subclass


type FileVersions = list[tuple[int, ...]] | None
"""The inode, size, mtime and ctime of each certificate file, used to detect a replacement. None if a file is
missing."""


def file_versions(tls: TLS) -> FileVersions:
    """Return a value that changes when one of the three files does, or None if one of them can't be examined."""
    try:
        stats = [os.stat(each) for each in (tls.cert, tls.key, tls.ca)]
    except OSError, TypeError:
        return None
    # Include `st_ctime_ns`: chown and chmod change only this field, and may make a file readable.
    return [(each.st_ino, each.st_size, each.st_mtime_ns, each.st_ctime_ns) for each in stats]


def certificate_is_for(certificate: Mapping[str, Any], host: str, names: Iterable[str]) -> bool:
    """Whether a verified certificate (from `SSLObject.getpeercert`) is for `host` or one of `names`.

    Only subject alternative names count (RFC 6125, 6.4.4). A wildcard matches exactly one label, the leftmost.
    """
    alt_names = [(kind, value.strip()) for kind, value in certificate.get("subjectAltName", ())]
    return any(_matches(kind, value, name) for name in (host, *names) for kind, value in alt_names)


def _matches(kind: str, value: str, wanted: str) -> bool:
    """Whether a certificate's subject alternative name, given by its `kind` and `value`, is for the host `wanted`."""
    ip = parse_ip(wanted)
    if ip is not None:
        return kind == "IP Address" and parse_ip(value) == ip
    if kind != "DNS":
        return False
    value = value.lower().rstrip(".")
    wanted = wanted.lower().rstrip(".")
    if value.startswith("*."):
        _, _, parent = wanted.partition(".")
        return "." in parent and parent == value[2:]  # a wildcard stands for one label, and `*.com` matches nothing
    return value == wanted


def tls_context(server: bool) -> ssl.SSLContext:
    """Create a context for TLS 1.3 that has no certificate, and doesn't check the peer's."""
    # `truststore.inject_into_ssl()` replaces `ssl.SSLContext` with a subclass that also trusts the machine's CAs.
    standard = next(kind for kind in reversed(ssl.SSLContext.__mro__) if kind.__module__ == "ssl")
    context: ssl.SSLContext = standard(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    _configure(context, verify_mode=ssl.CERT_NONE, minimum_version=ssl.TLSVersion.TLSv1_3)
    # No session tickets: when a session is resumed, the peer's certificate is not checked again, and may have expired.
    _configure(context, options=context.options | ssl.OP_NO_TICKET)
    if server:
        context.num_tickets = 0
    return context


def _configure(context: ssl.SSLContext, **settings: int) -> None:
    """Set attributes of a context. Its own setters recurse for ever once a library has replaced `ssl.SSLContext`."""
    for name, value in settings.items():
        getattr(type(context).__base__, name).__set__(context, value)


def mutual_context(tls: TLS, server: bool) -> ssl.SSLContext:
    """Create a context for TLS 1.3 that requires a certificate from the peer. It does not check the names in the
    certificate; `certificate_is_for` does."""
    for name in TLS_FILES:
        path = getattr(tls, name)
        try:
            open(path, "rb").close()
        except (OSError, TypeError) as error:
            message = f"TLS({name}={path!r}): can't read it: {error}"
            if name == "key" and isinstance(error, OSError):
                message = f"TLS(key=...): {why_not_read(path, error)}"
                del error.filename  # a traceback would show it
            raise about_arguments(SecurityError(message), name) from error
    context = tls_context(server)
    flags = context.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN  # `ca` may be an intermediate authority
    _configure(context, verify_mode=ssl.CERT_REQUIRED, verify_flags=flags)
    try:
        context.load_verify_locations(cafile=tls.ca)
    except ssl.SSLError as error:
        raise SecurityError(f"TLS(ca={tls.ca!r}): not a PEM file of certificates: {error}") from error
    try:
        # Without `password`, OpenSSL would ask for the password of an encrypted key on the terminal.
        context.load_cert_chain(tls.cert, tls.key, password=lambda: "")
    except ssl.SSLError as error:
        message = (
            f"TLS(cert={tls.cert!r}, key={tls.key!r}): not a PEM certificate and the unencrypted key that belongs "
            f"to it: {error}"
        )
        raise about_arguments(SecurityError(message), "cert", "key") from error
    return context


def check_as_peer(tls: TLS, host: str, server: ssl.SSLContext, client: ssl.SSLContext) -> None:
    """Run an in-memory handshake between these two contexts. Raises `SecurityError` if peers would reject the node's
    certificate."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client_end = client.wrap_bio(to_client, to_server)
    server_end = server.wrap_bio(to_server, to_client, server_side=True)
    try:
        for end in (client_end, server_end, client_end, server_end):  # TLS 1.3 needs two turns of each side
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
        is_for_host = certificate_is_for(server_end.getpeercert() or {}, host, tls.names)
    except (ssl.SSLError, ValueError) as error:  # `ValueError`: a name in the certificate is not valid text
        raise SecurityError(
            f"TLS(cert={tls.cert!r}): the other nodes would refuse it: {error}. It must be valid now, for servers and "
            f"clients, and signed by ca={tls.ca!r}"
        ) from error
    if not is_for_host:
        message = f"TLS(cert={tls.cert!r}): it names neither {host} nor one of names={tls.names}"
        raise about_arguments(SecurityError(message), "cert", "names")
