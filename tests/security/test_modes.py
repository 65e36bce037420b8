"""Where a node may listen, and which certificates and secrets it accepts."""

import errno
import logging
import os
import ssl
import subprocess
import sys
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trustme
import truststore
from cryptography.hazmat.primitives import serialization

from replidict import ReplicatedDict
from replidict.errors import SecurityError
from replidict.node.lifecycle import node_runner
from replidict.security.modes import security_for
from replidict.security.tls import TLS, certificate_is_for
from tests.support.clusters import free_addresses, wait_until
from tests.support.wire import Certificates

LOOPBACK = ["127.0.0.1:7000", "127.8.9.10:7000", "[::1]:7000", "localhost:7000", "LOCALHOST:7000"]
ELSEWHERE = ["10.0.0.1:7000", "[fe80::1]:7000", "db1:7000", "localhost.example:7000", "127.0.0.1.example:7000",
             "[::ffff:10.0.0.1]:7000", "128.0.0.1:7000", "127.1:7000"]  # fmt: skip
SECRET = "correct horse battery staple"


@pytest.mark.parametrize("address", LOOPBACK)
def test_plain_on_loopback_needs_nothing_and_stays_there(address: str) -> None:
    """On loopback a node needs no credentials. It neither accepts connections from other machines nor connects to
    them."""
    security = security_for(address, None, None, False)
    assert (security.mode, security.loopback_only) == ("plain", True)


@pytest.mark.parametrize("address", ELSEWHERE)
def test_off_loopback(address: str, certificates: Certificates, caplog: pytest.LogCaptureFixture) -> None:
    """Unless the address is certainly a loopback address, a node without a secret or TLS refuses to listen, and says
    what to do. With `insecure=True` it listens, and logs a warning."""
    with pytest.raises(SecurityError, match=r"secret=.*tls=.*insecure=True"):
        security_for(address, None, None, False)
    assert security_for(address, None, SECRET, False).mode == "secret"
    assert security_for(address, certificates.good, None, False).mode == "tls"
    assert not caplog.records
    security = security_for(address, None, None, True)
    assert (security.mode, security.loopback_only) == ("plain", False)
    assert [record.levelno for record in caplog.records] == [logging.WARNING]
    assert address in caplog.text


def test_one_kind_of_credentials() -> None:
    """TLS and a secret can't be combined."""
    with pytest.raises(ValueError, match="give one of them"):
        security_for("127.0.0.1:7000", TLS(cert="a", key="b", ca="c"), SECRET, False)


@pytest.mark.parametrize("secret", ["", b"", "1234567", b"1234567", 12345678, bytearray(b"12345678")])
def test_weak_secrets_are_refused(secret: object) -> None:
    """A secret that is too short, or neither str nor bytes, is refused. The error does not contain it."""
    with pytest.raises(ValueError, match="at least 8 bytes") as caught:
        security_for("127.0.0.1:7000", None, secret, False)  # type: ignore[arg-type]
    assert "1234567" not in str(caught.value)


@pytest.mark.slow
def test_str_and_bytes_secrets_are_the_same() -> None:
    """The same secret as str and as bytes gives the same key. Another secret or another cluster gives another key."""
    # `stretch` derives the key from the secret and a cluster ID. The node's address doesn't matter.
    key = security_for("127.0.0.1:7000", None, SECRET, False).stretch("c")
    assert len(key) == 32
    assert key == security_for("10.0.0.1:7000", None, SECRET.encode(), False).stretch("c")
    assert key != security_for("127.0.0.1:7000", None, SECRET, False).stretch("d")
    assert key != security_for("127.0.0.1:7000", None, SECRET + ".", False).stretch("c")
    assert security_for("127.0.0.1:7000", None, None, False).stretch("c") == b""


@pytest.mark.slow
def test_keys_are_kept_for_few_clusters(monkeypatch: pytest.MonkeyPatch) -> None:
    """The keys that are derived from a secret are cached only for the first `KEYS_MAX` cluster IDs, so that strangers
    can't fill the memory by naming new ones."""
    monkeypatch.setattr("replidict.security.modes.KEYS_MAX", 2)
    security = security_for("127.0.0.1:7000", None, SECRET, False)
    first = security.stretch("own")
    for number in range(3):
        assert security.stretch(f"stranger {number}") not in (first, b"")
    assert len(security._keys) == 2 and security.stretch("own") is first


def test_secrets_stay_out_of_reprs() -> None:
    security = security_for("127.0.0.1:7000", None, SECRET, False)
    assert "horse" not in repr(security) + str(security) + f"{security}"


@pytest.mark.parametrize("which", ["cert", "key", "ca"])
def test_bad_files_are_named(which: str, certificates: Certificates, tmp_path: Path) -> None:
    """If a certificate file is missing, a directory or not in PEM format, the error names it. The name of a missing
    key is not shown, because it may be the key itself."""
    (tmp_path / "garbage").write_text("-----BEGIN CERTIFICATE-----\nno\n-----END CERTIFICATE-----\n")
    for path in (tmp_path, tmp_path / "missing", tmp_path / "garbage"):
        changed: dict[str, Any] = {which: path}
        with pytest.raises(SecurityError, match=f"{which}=") as caught:
            security_for("127.0.0.1:7000", replace(certificates.good, **changed), None, False)
        if (which, path.name) == ("key", "missing"):
            assert str(path) not in f"{caught.value} {caught.value.__cause__}"
        else:
            assert path.name in str(caught.value)


def test_key_of_another_certificate(certificates: Certificates) -> None:
    """A key that does not belong to the certificate is refused, and the error names both files."""
    first, second = (certificates.issue(name, "127.0.0.1") for name in ("one", "two"))
    with pytest.raises(SecurityError, match=r"one\.pem.*two\.pem.*belongs"):
        security_for("127.0.0.1:7000", replace(first, key=second.key), None, False)


@pytest.mark.parametrize("year", [1999, 2049, 2050, 2999])
def test_when_a_certificate_ends(tmp_path: Path, year: int) -> None:
    """A node reads the expiry date of its own certificate from the file, even if this also contains a key and a chain.
    The date's format changes in 2050."""
    ends = datetime(year, 12, 31, 23, 59, 58, tzinfo=UTC)
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca")
    issued = authority.create_child_ca().issue_cert("localhost", not_before=datetime(1990, 1, 1), not_after=ends)
    issued.private_key_and_cert_chain_pem.write_to_path(tmp_path / "node")
    tls = TLS(cert=tmp_path / "node", key=tmp_path / "node", ca=tmp_path / "ca")
    assert security_for("localhost:1", tls, None, False).certificate_ends == ends.timestamp()


@pytest.mark.parametrize(
    ("host", "authority", "begins", "problem"),
    [
        ("10.0.0.9", "own", -1, "neither 127.0.0.1 nor"),
        ("127.0.0.1", "another", -1, "refuse it: .*unable to get local issuer"),
        ("127.0.0.1", "own", 1, "refuse it: .*not yet valid"),
    ],
)
def test_new_certificate_that_peers_refuse(
    host: str, authority: str, begins: int, problem: str, certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An open node doesn't use a new certificate that its peers would refuse, and says what is wrong with which file.
    It says so once, and uses the certificate if it becomes valid later."""
    files = certificates.issue("renewed", "127.0.0.1")
    security = security_for("127.0.0.1:7000", files, None, False)
    old = security.server, security.client, security.certificate_ends
    signer = certificates.authority if authority == "own" else trustme.CA()
    issued = signer.issue_cert(host, not_before=datetime.now(UTC) + timedelta(days=begins))
    certificates.write("renewed.pem", issued.private_key_and_cert_chain_pem)
    with pytest.raises(SecurityError, match=rf"renewed\.pem.*{problem}"):
        security.read_certificates()

    # The periodic check waits until the files are unchanged, reports the problem once, and is then silent.
    assert not security.read_if_replaced()  # the files may still be changing
    with pytest.raises(SecurityError, match=problem):
        security.read_if_replaced()
    assert not security.read_if_replaced()
    assert (security.server, security.client, security.certificate_ends) == old

    # Pretend that the certificate has become valid. It is loaded once.
    monkeypatch.setattr("replidict.security.modes.check_as_peer", lambda *how: None)
    assert [security.read_if_replaced() for _ in range(2)] == [True, False]


def test_missing_files_are_reported_once(certificates: Certificates) -> None:
    """The error names the file, and the node keeps its certificate."""
    files = certificates.issue("missing", "127.0.0.1")
    security = security_for("127.0.0.1:7000", files, None, False)
    old = security.server
    assert not security.read_if_replaced()
    Path(files.cert).unlink()
    assert not security.read_if_replaced()  # it may be about to be replaced
    with pytest.raises(SecurityError, match=r"missing\.pem.*can't read it"):
        security.read_if_replaced()
    assert not security.read_if_replaced() and security.server is old


def test_files_that_are_out_of_reach_are_not_reported(
    certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program may read its key as root from a private folder, and then drop its privileges."""
    security = security_for("127.0.0.1:7000", certificates.issue("private", "127.0.0.1"), None, False)
    old = security.server
    denied = Mock(side_effect=PermissionError(errno.EACCES, "Permission denied"))
    with monkeypatch.context() as unprivileged:
        unprivileged.setattr(os, "stat", denied)
        unprivileged.setattr("replidict.security.tls.open", denied, raising=False)
        was_read = [security.read_if_replaced() for _ in range(3)]
    assert not any(was_read) and security.server is old


def test_a_subclass_of_tls_may_have_other_arguments(certificates: Certificates) -> None:
    """Its constructor is not called again when the links to its files are followed."""

    class Issued(TLS):
        def __init__(self, name: str) -> None:
            files = certificates.issue(name, "127.0.0.1")
            super().__init__(cert=files.cert, key=files.key, ca=files.ca)

    assert security_for("127.0.0.1:7000", Issued("subclass"), None, False).certificate_ends is not None


def test_new_files_are_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """An open node soon uses new certificate files. If they are incomplete or deleted, it goes on with the old
    certificates."""
    monkeypatch.setattr(node_runner, "POLL_INTERVAL", 0.01)
    certificates = Certificates(tmp_path)
    files = certificates.issue("node", "127.0.0.1", days=100)
    [address] = free_addresses(1)
    with ReplicatedDict[str, int](tmp_path / "d", address=address, tls=files) as d:
        first = d.status().certificate_ends
        # Replace the file in one step each time, or the node might complain about an empty one as well.
        (tmp_path / "new.pem").write_text("half of it")
        os.replace(tmp_path / "new.pem", files.cert)
        wait_until(lambda: "keeps using its old certificates" in caplog.text, "it has tried to")
        assert d.status().certificate_ends == first
        os.replace(certificates.issue("new", "127.0.0.1", days=200).cert, files.cert)
        wait_until(lambda: d.status().certificate_ends != first, "it has read them")
        (tmp_path / "node.pem").unlink()
        wait_until(lambda: "No such file" in caplog.text, "it has missed the file")
        d["a"] = 1
    assert [record.levelname for record in caplog.records if "keeps using" in record.message] == ["ERROR", "WARNING"]


@pytest.mark.slow
def test_encrypted_key_is_refused_without_asking(certificates: Certificates, tmp_path: Path) -> None:
    """An encrypted key is refused, and OpenSSL does not wait for a password."""
    key = serialization.load_pem_private_key(certificates.authority.private_key_pem.bytes(), None)
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    (tmp_path / "locked.key").write_bytes(key.private_bytes(*form, serialization.BestAvailableEncryption(b"password")))
    program = (
        "import sys; from replidict import TLS; from replidict.security.modes import security_for\n"
        "security_for('127.0.0.1:7000', TLS(cert=sys.argv[1], key=sys.argv[2], ca=sys.argv[3]), None, False)"
    )
    done = subprocess.run(
        [sys.executable, "-c", program, certificates.good.cert, tmp_path / "locked.key", certificates.ca],
        stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, start_new_session=True,
        env={**os.environ, "PYTHONWARNINGS": ""},
    )  # fmt: skip
    assert "SecurityError" in done.stderr and "locked.key" in done.stderr and "pass phrase" not in done.stderr


def test_names_are_an_iterable() -> None:
    """A single str for `names` is refused, because its letters would be taken for names. Any other iterable works."""
    with pytest.raises(ValueError, match="names"):
        TLS(cert="a", key="b", ca="c", names="replidict")  # type: ignore[arg-type]
    assert TLS(cert="a", key="b", ca="c", names=["x"]).names == ("x",)
    assert TLS(cert="a", key="b", ca="c", names=iter(["x"])).names == ("x",)


@pytest.mark.parametrize(
    ("held", "host", "names", "good"),
    [
        ([("IP Address", "10.0.0.1")], "10.0.0.1", (), True),
        ([("IP Address", "10.0.0.1")], "10.0.0.2", (), False),
        ([("IP Address", "0:0:0:0:0:0:0:1")], "::1", (), True),
        ([("DNS", "10.0.0.1")], "10.0.0.1", (), False),
        ([("DNS", "db1.example.com")], "DB1.Example.com", (), True),
        ([("DNS", "db1.example.com")], "db2.example.com", (), False),
        ([("DNS", "*.example.com")], "db1.example.com", (), True),
        ([("DNS", "*.example.com")], "a.db1.example.com", (), False),
        ([("DNS", "*.example.com")], "example.com", (), False),
        ([("DNS", "*.com")], "example.com", (), False),
        ([("DNS", "*")], "db1", (), False),
        ([("DNS", "*")], "db1.example.com", (), False),
        ([("DNS", "replidict")], "10.0.0.1", ("replidict",), True),
        ([("DNS", "other")], "10.0.0.1", ("replidict",), False),
        ([("IP Address", "10.9.9.9")], "10.0.0.1", ("10.9.9.9",), True),
        ([("URI", "db1"), ("email", "db1")], "db1", (), False),
        ([], "db1", ("db1",), False),
    ],
)
def test_certificate_names(held: list[tuple[str, str]], host: str, names: tuple[str, ...], good: bool) -> None:
    """A certificate is valid for a node only if a subject alternative name is the node's host or one of the listed
    names."""
    assert certificate_is_for({"subjectAltName": held}, host, names) is good
    assert not certificate_is_for({"subject": ((("commonName", host),),)}, host, names)


def test_the_trust_store_of_the_machine_gives_no_access(tmp_path, certificates, monkeypatch):
    """After `truststore.inject_into_ssl()`, neither a node nor a program accepts a certificate of another CA."""
    company = trustme.CA()
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates.write("company.pem", company.cert_pem)))
    monkeypatch.setattr(ssl, "SSLContext", truststore.SSLContext)
    own = certificates.good
    foreign = certificates.issue("laptop", "127.0.0.1", by=company)
    honest, impostor = free_addresses(2)
    with (
        ReplicatedDict(tmp_path / "a", address=honest, tls=own),
        ReplicatedDict(tmp_path / "b", address=impostor, tls=foreign),
    ):
        ReplicatedDict.connect(honest, tls=own, timeout=60).close()
        for address, tls in ((honest, foreign), (impostor, own)):
            with pytest.raises(SecurityError):
                ReplicatedDict.connect(address, tls=tls, timeout=60).close()
