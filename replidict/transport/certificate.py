"""The throwaway TLS certificate that a node presents to peers and clients that authenticate with a secret or a token.

Nobody verifies this certificate, so its name and dates mean nothing. Instead, both proofs of the handshake cover it
(see `proofs`). Its key exists only in the node's memory.
"""

import datetime
import os
import secrets
import tempfile
from contextlib import suppress
from typing import NamedTuple

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives import hashes
lazy from cryptography.hazmat.primitives.asymmetric import ec
lazy from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

from replidict.errors import SecurityError
from replidict.security.tls import TlsContext, tls_context


class Certificate(NamedTuple):
    """A certificate in DER, and the context of a TLS server that presents it."""

    der: bytes
    context: TlsContext


def make_certificate() -> Certificate:
    """Return a new self-signed certificate. The first call is slower, because it imports `cryptography.x509`. Raises
    `SecurityError` on failure."""
    context = tls_context(server=True)
    password = secrets.token_hex(32).encode()
    try:
        der, pem = _issue(password)
        _load(context, pem, password)
    except ModuleNotFoundError as error:
        raise SecurityError(f"can't make a certificate to encrypt with: {error}: install `cryptography`") from error
    except ImportError as error:
        raise SecurityError(
            f"can't make a certificate to encrypt with, because `cryptography` is installed but can't be loaded: "
            f"{error}. If this is a subinterpreter, use the main one: under mod_wsgi, set `WSGIApplicationGroup "
            "%{GLOBAL}`"
        ) from error
    except OSError as error:
        raise SecurityError(
            f"can't load a certificate to encrypt with: {error}: set TMPDIR to a folder that this process may write to"
        ) from error
    return Certificate(der, context)


def _issue(password: bytes) -> tuple[bytes, bytes]:
    """Return a certificate in DER, and in PEM together with its key, which is encrypted with `password`."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "replidict")])
    certificate = (
        x509.CertificateBuilder()
        .issuer_name(name)
        .subject_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.datetime(2000, 1, 1))
        .not_valid_after(datetime.datetime(9999, 12, 31))
        .sign(key, hashes.SHA256())
    )
    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password))
    return certificate.public_bytes(Encoding.DER), certificate.public_bytes(Encoding.PEM) + key_pem


def _load(context: TlsContext, pem: bytes, password: bytes) -> None:
    """Load a certificate and its key into a context.

    `ssl` reads keys only from files. Linux has files in memory, which also work on a read-only file system.
    Elsewhere, a temporary file exists for a moment. It is useless without the password, which is never stored.
    """
    if (memfd_create := getattr(os, "memfd_create", None)) is not None:
        with suppress(OSError), open(memfd_create("replidict"), "wb", buffering=0) as memory:  # /proc may be missing
            memory.write(pem)
            context.load_cert_chain(f"/proc/self/fd/{memory.fileno()}", password=password)
            return
    with tempfile.TemporaryDirectory(prefix="replidict-") as folder:
        path = os.path.join(folder, "certificate.pem")
        with open(path, "wb") as file:
            file.write(pem)
        context.load_cert_chain(path, password=password)
