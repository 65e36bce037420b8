"""Finds the certificate that expires first in the chain that signs a node's certificate.

The files may also contain unrelated or replaced certificates, so this module follows the signatures as OpenSSL does.
"""

from __future__ import annotations

import base64
import codecs
import os
import re
import ssl
import time
import warnings
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm


class Expiry(NamedTuple):
    """When a certificate expires, in seconds since the epoch, and how a warning names it."""

    ends: float
    file: str | os.PathLike[str]
    description: str = "the certificate of this node"


def first_expiry(cert: str | os.PathLike[str], ca: str | os.PathLike[str]) -> Expiry | None:
    """Return the earliest expiry in the chain from the first certificate in `cert` to one in `ca`, or None if it is
    unknown. Raises `OSError`."""
    # `cryptography` warns of flaws that OpenSSL accepts, as in a system's bundle. `catch_warnings` isn't thread-safe.
    warnings.filterwarnings("ignore", module=__name__)
    own, *others = _certificates_in(cert) or [None]
    if own is None:
        return _expiry_by_openssl(cert)
    trusted = list(filter(None, _certificates_in(ca)))
    sent = list(filter(None, others))
    chain = [own]
    while chain[-1] not in trusted and (signer := _signer_of(chain[-1], sent, trusted)):
        chain.append(signer)
        sent = [each for each in sent if each != signer]
    first = min(chain, key=_end_of)
    if first is own:
        return Expiry(_end_of(own), cert)
    description = f"the certificate of this node's authority {first.subject.rfc4514_string()!r}"
    return Expiry(_end_of(first), ca if first in trusted else cert, description)


def _signer_of(
    certificate: x509.Certificate, sent: list[x509.Certificate], trusted: list[x509.Certificate]
) -> x509.Certificate | None:
    """Return a trusted signer, or else the first valid one that the node sends. If it was renewed, return the copy that
    lasts longest."""
    signers = [each for each in trusted if _has_signed(each, certificate)]
    if not signers:
        candidates = [each for each in sent if _has_signed(each, certificate)]
        valid = [each for each in candidates if _end_of(each) > time.time()]
        signers = [each for each in valid if each.issuer == valid[0].issuer] or candidates
    return max(signers, key=_end_of, default=None)


def _has_signed(signer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(signer)
    except (InvalidSignature, UnsupportedAlgorithm, TypeError, ValueError):
        return False
    return True


def _end_of(certificate: x509.Certificate) -> float:
    return certificate.not_valid_after_utc.timestamp()


def _certificates_in(file: str | os.PathLike[str]) -> list[x509.Certificate | None]:
    """Return the certificates in a PEM file, with None for each one that `cryptography` can't parse."""
    with open(file, "rb") as pem:
        content = pem.read().replace(codecs.BOM_UTF8, b"")
    blocks = re.findall(b"^-----BEGIN [A-Z0-9 ]*CERTIFICATE-----(.+?)-----END", content, re.DOTALL | re.MULTILINE)
    return [_parse(block) for block in blocks]


def _parse(block: bytes) -> x509.Certificate | None:
    try:
        der = base64.b64decode(block)
        # In a `TRUSTED CERTIFICATE`, trust settings follow the certificate, so cut at the length in its DER header.
        header_size = 2 + (der[1] & 0x7F)
        size = header_size + int.from_bytes(der[2:header_size])
        certificate = x509.load_der_x509_certificate(der[:size])
        _ = certificate.subject, certificate.issuer  # names are parsed lazily, and may be malformed
    except (ValueError, LookupError, TypeError, x509.InvalidVersion):
        return None
    return certificate


def _expiry_by_openssl(cert: str | os.PathLike[str]) -> Expiry | None:
    """Read the date of a malformed certificate that only OpenSSL accepts. `ssl` has no public function for that."""
    try:
        fields = ssl._ssl._test_decode_cert(cert)  # type: ignore[attr-defined]
        return Expiry(ssl.cert_time_to_seconds(fields["notAfter"]), cert)
    except (AttributeError, ValueError, ssl.SSLError):
        return None
