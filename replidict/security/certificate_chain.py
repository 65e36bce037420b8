"""Finds the certificate that expires first in the chain that signs a node's certificate.

The files may also contain unrelated or replaced certificates, so this module follows the signatures as OpenSSL does.
"""

import os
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
    certificates = _certificates_in(cert)
    trusted = _certificates_in(ca)
    if not certificates or not trusted:
        return None
    own, *sent = certificates  # this node's certificate, and the chain that it sends with it
    chain = [own]
    while chain[-1] not in trusted and (signer := _signer_of(chain[-1], sent, trusted)):
        chain.append(signer)
        sent = [each for each in sent if each != signer]
    first_to_expire = min(chain, key=_end_of)
    if first_to_expire is own:
        return Expiry(_end_of(own), cert)
    description = f"the certificate of this node's authority {first_to_expire.subject.rfc4514_string()!r}"
    return Expiry(_end_of(first_to_expire), ca if first_to_expire in trusted else cert, description)


def _signer_of(
    certificate: x509.Certificate, sent: list[x509.Certificate], trusted: list[x509.Certificate]
) -> x509.Certificate | None:
    """Return the certificate that has signed `certificate`, or None: one in `trusted`, or else the first in `sent`, the
    chain that the node sends. Of several renewed copies, return the one that lasts longest."""
    signers = [each for each in trusted if _has_signed(each, certificate)]
    if not signers:
        candidates = [each for each in sent if _has_signed(each, certificate)]
        signers = [each for each in candidates if each.issuer == candidates[0].issuer]
    return max(signers, key=_end_of, default=None)


def _has_signed(signer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(signer)
    except InvalidSignature, UnsupportedAlgorithm, TypeError, ValueError:
        return False
    return True


def _end_of(certificate: x509.Certificate) -> float:
    return certificate.not_valid_after_utc.timestamp()


def _certificates_in(file: str | os.PathLike[str]) -> list[x509.Certificate]:
    """Return the certificates in a PEM file, or none if `cryptography` can't parse it. OpenSSL is more lenient."""
    with open(file, "rb") as pem:
        try:
            return x509.load_pem_x509_certificates(pem.read())
        except ValueError, x509.InvalidVersion:
            return []
