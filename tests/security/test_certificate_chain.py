"""`certificate_ends` and its warning follow the chain that really signs a node's certificate."""

import os
import ssl
import time
from datetime import UTC, datetime, timedelta
from functools import cache

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from replidict.errors import SecurityError
from replidict.security.certificate_chain import first_expiry
from replidict.security.modes import DAY, security_for
from replidict.security.tls import TLS

# The content of `cert` and `ca`, and the certificate that ends the chain's life. Each is "subject/signer/days left".
# Authorities that differ only in a final digit have the same name, but different keys.
LAYOUTS = {
    "the node": ("node/root/{}", "root/root/90", "cert", "node"),
    "self-signed": ("node/node/{}", "node/node/{}", "cert", "node"),
    "the root": ("node/mid/50 mid/root/70", "root/root/{}", "ca", "root"),
    "an intermediate in cert": ("node/mid/50 mid/root/{}", "root/root/90", "cert", "mid"),
    "an intermediate in ca": ("node/mid/50", "root/root/90 mid/root/{}", "ca", "mid"),
    "only an intermediate in ca": ("node/mid/50", "mid/root/{}", "ca", "mid"),
    "intermediates out of order": ("node/low/50 mid/root/{} low/mid/60", "root/root/90", "cert", "mid"),
    "an intermediate renewed only in cert": ("node/mid/50 mid/root/70", "root/root/90 mid/root/{}", "ca", "mid"),
    "a root renewed only in cert": ("node/root/50 root/root/90", "root/root/{}", "ca", "root"),
    "a needed cross-signature": ("node/new/50 new/old/{}", "old/old/90", "cert", "new"),
    "the first of two paths": ("node/mid/50 mid/old/60 mid/new/70", "old/old/{} new/new/90", "ca", "old"),
    "before a rotation": ("node/root1/50", "root1/root1/{}", "ca", "root"),
    "a rotation's first step": ("node/root1/50", "root2/root2/90 root1/root1/{}", "ca", "root"),
}

UNNEEDED = {
    "a rotation's second step": ("node/root2/50", "root1/root1/{} root2/root2/90"),
    "a rotation's last step": ("node/root2/50", "root2/root2/90"),
    "a cross-signature": ("node/new/50 new/old/{}", "old/old/{} new/new/90"),
    "mutual cross-signatures": ("node/new/50 new/old/60 old/new/{}", "old/old/90"),
    "the old copy of a root in ca": ("node/root/50", "root/root/{} root/root/90"),
    "the old copy of a root in cert": ("node/root/50 root/root/{}", "root/root/90"),
    "the old copy of an intermediate": ("node/mid/50 mid/root/{} mid/root/70", "root/root/90"),
    "the root above a trusted intermediate": ("node/mid/50", "root/root/{} mid/root/70"),
}


@cache
def key_of(owner):
    return ec.generate_private_key(ec.SECP256R1())


def name_of(owner):
    return x509.Name.from_rfc4514_string(f"CN={owner.rstrip('12')}")


@cache
def issue(description):
    owner, signer, days = description.split("/")
    now = datetime.now(UTC)
    public_key = key_of(owner).public_key()
    builder = x509.CertificateBuilder().issuer_name(name_of(signer)).subject_name(name_of(owner))
    builder = builder.public_key(public_key).serial_number(1)
    builder = builder.not_valid_before(now - timedelta(99)).not_valid_after(now + timedelta(int(days)))
    builder = builder.add_extension(x509.BasicConstraints(owner != "node", None), critical=True)
    for extension in (
        x509.SubjectAlternativeName([x509.DNSName("localhost")]),
        x509.SubjectKeyIdentifier.from_public_key(public_key),
        x509.AuthorityKeyIdentifier.from_issuer_public_key(key_of(signer).public_key()),
    ):
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(key_of(signer), hashes.SHA256()).public_bytes(Encoding.DER)


def pem(descriptions):
    return "".join(ssl.DER_cert_to_PEM_cert(issue(each)) for each in descriptions.split())


@pytest.fixture
def load(tmp_path):
    """Loads a node's security from the contents of its files, and lets it warn."""

    def load(cert, ca):
        (tmp_path / "cert").write_text(cert)
        (tmp_path / "ca").write_text(ca)
        (tmp_path / "key").write_bytes(key_of("node").private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        tls = TLS(cert=tmp_path / "cert", key=tmp_path / "key", ca=tmp_path / "ca")
        security = security_for("localhost:1", tls, None, False)
        security.warn_of_end("localhost:1", 0)
        return security

    return load


def days_left(security):
    return round((security.certificate_ends - time.time()) / DAY)


def openssl_accepts(security):
    try:
        security.read_certificates()  # a reload tries a handshake
    except SecurityError:
        return False
    return True


@pytest.mark.parametrize("days", [3, -3])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_first_certificate_to_expire_is_reported(load, tmp_path, caplog, layout, days):
    """The date is the one from which handshakes fail, and the warning names the certificate and its file."""
    cert, ca, file, name = LAYOUTS[layout]
    security = load(pem(cert.format(days)), pem(ca.format(days)))
    assert days_left(security) == days
    assert openssl_accepts(security) == (days > 0)
    [warning] = caplog.messages
    assert ("of this node expire" if name == "node" else f"CN={name}") in warning
    assert warning.endswith(str(tmp_path / file))


@pytest.mark.parametrize("days", [3, -3])
@pytest.mark.parametrize("layout", UNNEEDED)
def test_unneeded_certificates_raise_no_alarm(load, caplog, layout, days):
    """A certificate doesn't count if handshakes still work once it has expired."""
    cert, ca = UNNEEDED[layout]
    security = load(pem(cert.format(days)), pem(ca.format(days)))
    assert (days_left(security), openssl_accepts(security), caplog.messages) == (50, True, [])


def test_a_bundle_causes_no_warning(load, caplog, recwarn):
    """Some roots in a system's bundle have the serial number 0, of which `cryptography` warns."""
    flawed = issue("public/public/3").replace(bytes.fromhex("020102 020101"), bytes.fromhex("020102 020100"))
    security = load(pem("node/root/50"), ssl.DER_cert_to_PEM_cert(flawed) + pem("root/root/20"))
    assert (days_left(security), caplog.messages, recwarn.list) == (20, [], [])


def test_an_unusual_authority_works_but_has_no_known_expiry(load):
    """`openssl x509 -addtrust` changes the label, and appends its settings to the certificate."""
    for_servers_and_clients = bytes.fromhex("3016 3014 06082b06010505070301 06082b06010505070302")

    def trusted(description):
        text = ssl.DER_cert_to_PEM_cert(issue(description) + for_servers_and_clients)
        return text.replace(" CERTIFICATE", " TRUSTED CERTIFICATE")

    security = load(pem("node/new/50 new/old/3"), trusted("new/new/90"))
    assert (security.certificate_ends, openssl_accepts(security)) == (None, True)


def test_a_certificate_that_only_openssl_can_parse_is_used_with_a_warning(load, caplog):
    """Some tools write out `critical: FALSE`, which DER forbids."""
    malformed = issue("node/root/50").replace(b"\x13\x01\x01\xff", b"\x13\x01\x01\x00")
    with pytest.raises(ValueError, match="EncodedDefault"):
        x509.load_der_x509_certificate(malformed)
    assert load(ssl.DER_cert_to_PEM_cert(malformed), pem("root/root/90")).certificate_ends is None
    assert "no expiry is reported" in caplog.text


def test_a_certificate_that_is_commented_out_causes_a_warning(load, tmp_path, caplog):
    """OpenSSL ignores it, but `cryptography` refuses the file."""
    renewed = "".join(f"# {line}" for line in pem("root/root/90").splitlines(keepends=True))
    assert load(pem("node/root/50"), renewed + pem("root/root/20")).certificate_ends is None
    assert f"{tmp_path / 'ca'} is not in the standard format" in caplog.text


def test_paths_may_be_bytes(load):
    """`ssl` accepts them."""
    security = load(pem("node/root/50"), pem("root/root/20"))
    assert first_expiry(os.fsencode(security.tls.cert), os.fsencode(security.tls.ca)).ends == security.certificate_ends
