"""Certificates and security settings for tests of the transport."""

import datetime
from functools import lru_cache
from pathlib import Path
from typing import Any

import trustme

from replidict.security.modes import Mode, Security, security_for
from replidict.security.tls import TLS
from replidict.transport.handshake import WireSession

MODES: tuple[Mode, ...] = ("plain", "secret", "tls")
SECRET = "a secret that only this cluster knows"


class Certificates:
    """A certificate authority, and the certificates that it has issued, as files."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.authority = trustme.CA()
        self.ca = self.write("ca.pem", self.authority.cert_pem)
        self.good = self.issue("good", "127.0.0.1", "::1", "localhost")

    def issue(
        self, name: str, *hosts: str, expired: bool = False, days: int | None = None, by: trustme.CA | None = None
    ) -> TLS:
        """Issue a certificate for these hosts, which expires in this many days."""
        when = datetime.datetime.now(datetime.UTC)
        day = datetime.timedelta(days=1)
        issued = (by or self.authority).issue_cert(
            *hosts,
            not_before=when - 3 * day if expired else None,
            not_after=when - day if expired else None if days is None else when + days * day,
        )
        path = self.write(f"{name}.pem", issued.private_key_and_cert_chain_pem)
        return TLS(cert=path, key=path, ca=self.ca)

    @lru_cache  # noqa: B019
    def security(self, mode: Mode, address: str = "127.0.0.1:7000") -> Security:
        """Return what the nodes of a test use in this mode. All their names stand for loopback, so "plain" is allowed,
        too."""
        if mode == "tls":
            return security_for(address, self.good, None, False)
        return security_for(address, None, SECRET if mode == "secret" else None, mode == "plain")

    def write(self, name: str, blob: trustme.Blob) -> Path:
        path = self.folder / name
        blob.write_to_path(str(path))
        return path


def security_arguments(mode: Mode, certificates: Certificates) -> dict[str, Any]:
    """Return the arguments for `ReplicatedDict` in this mode."""
    if mode == "tls":
        return {"tls": certificates.good}
    return {"secret": SECRET} if mode == "secret" else {}


def output_of(session: WireSession) -> bytes:
    """Return the bytes that a session itself has to send now."""
    return b"".join(map(session.encrypt, [*session.take_output(), b""]))
