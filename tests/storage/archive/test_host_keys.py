"""An SFTP server gets no credentials unless `known_hosts`, read as ssh reads it, allows that."""

import base64
import shutil
import subprocess
import time
from urllib.parse import urlsplit

import paramiko
import pytest
from cryptography.hazmat.primitives import serialization

from replidict.storage.archive import host_keys
from replidict.storage.archive.urls import place_at
from tests.support.archives import sftp_server
from tests.support.platforms import needs_ipv6

KEY = paramiko.ECDSAKey.generate()
SECOND = paramiko.ECDSAKey.generate(bits=384)
OTHER = paramiko.ECDSAKey.generate()
AUTHORITY = paramiko.ECDSAKey.generate()


def public(key):
    return f"{key.get_name()} {key.get_base64()}"


@pytest.fixture
def known_hosts(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("USERPROFILE", str(tmp_path))
    (tmp_path / ".ssh").mkdir()
    return tmp_path / ".ssh" / "known_hosts"


def outcome(file, lines, keys=(KEY,), host="127.0.0.1", encoding="utf-8"):
    """Connect to a new server. Returns "known", "new", or the error of a refusal that came before any login."""
    with sftp_server(file.parent, keys=keys) as (url, sessions):
        port = urlsplit(url).port
        name = f"[127.0.0.1]:{port}"
        words = {"key": KEY, "second": SECOND, "other": OTHER, "authority": AUTHORITY}
        text = lines.format(name=name, port=port, **{word: public(key) for word, key in words.items()})
        file.write_text(text, encoding)
        try:
            place_at(url.replace("127.0.0.1", host)).folders()
        except OSError as error:
            assert not any(each.auth_handler and each.auth_handler.auth_username for each in sessions)
            return str(error)
    return "known" if file.with_name("known_hosts").read_text() == text else "new"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("hosts", "matches"),
    [
        ("[vault.example]:2222", True),
        ("a,[VAULT.example]:2222,b", True),
        ("[*.exampl?]:*", True),
        ("*", True),
        ("*,![vault.*]:2222", False),
        ("![vault.*]:2222,*", False),
        ("!other", False),
        ("[vault.example]:222", False),
        ("v:2222", False),
        ("vault.example", False),
        (paramiko.HostKeys.hash_host("[vault.example]:2222", base64.b64encode(bytes(20)).decode()), True),
        (paramiko.HostKeys.hash_host("vault.example", base64.b64encode(bytes(20)).decode()), False),
        ("|1|AAAA|AAAA", False),
        ("|1|A", False),
    ],
)
def test_a_line_names_the_same_servers_as_for_ssh(known_hosts, hosts, matches):
    """`HostLine.names` says whether the host patterns of a line in known_hosts match a server. Where `ssh-keygen` is
    installed, it must agree."""
    name = "[vault.example]:2222"
    assert host_keys.HostLine(known_hosts, 1, "", hosts, "", "").names(name) == matches
    if shutil.which("ssh-keygen"):
        known_hosts.write_text(f"{hosts} {public(KEY)}\n")
        found = subprocess.run(["ssh-keygen", "-F", name, "-f", known_hosts], capture_output=True, timeout=60)
        assert bool(found.stdout) == matches


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("[127.0.0.*]:{port} {other}", "has changed from the one in line 1 of"),
        ("  {name}  \t{other} a comment\r\n", "has changed"),
        ("{name} {second}", "has changed"),
        ("{name} ssh-ed25519 damaged", "has changed"),
        ("{name} {other}\n127.0.0.1 {key}", "has changed"),
        ("{name} {other}\n* {key}", "known"),
        ("127.0.0.1 {key}", "known"),
        ("127.0.0.1 {other}", "new"),
        ("# {name} {other}\nelse ssh-rsa damaged\n@cert-authority *.example {authority}\n@", "new"),
        ("{name} {key}\n@revoked * {key}", "is revoked in line 2"),
        ("@revoked * {other}", "new"),
        ("@cert-authority * {key}", "is not certified"),
        ("@cert-authority * {authority}\n{name} {key}", "known"),
    ],
)
def test_a_server_must_have_a_key_that_is_listed_for_it(known_hosts, lines, expected):
    """Lines about other servers don't matter."""
    assert expected in outcome(known_hosts, lines)


@pytest.mark.parametrize(("host", "listed"), [("LocalHost", "localhost"), ("127.1", "127.0.0.1"), ("127.1", "127.1")])
def test_the_spelling_of_a_host_does_not_matter(known_hosts, host, listed):
    """ssh, too, looks for the usual one. Earlier releases saved that of the URL."""
    assert "has changed" in outcome(known_hosts, f"[{listed}]:{{port}} {{other}}", host=host)


@needs_ipv6
def test_a_server_may_have_an_ipv6_address(known_hosts):
    """It is listed as ssh would list it."""
    with sftp_server(known_hosts.parent, keys=[KEY], ipv6=True) as (url, _):
        assert place_at(url).folders() == []
    assert known_hosts.read_text() == f"[::1]:{urlsplit(url).port} {public(KEY)}\n"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_from_powershell_counts(known_hosts, encoding):
    """That is what `ssh-keyscan HOST > known_hosts` may write there."""
    assert "has changed" in outcome(known_hosts, "{name} {other}\n", encoding=encoding)


def test_the_other_files_of_ssh_count(known_hosts):
    """The same goes for those in /etc/ssh."""
    assert "known_hosts2" in outcome(known_hosts.with_name("known_hosts2"), "{name} {other}")


def test_a_server_with_several_keys_is_asked_for_the_listed_one(known_hosts):
    """paramiko would prefer the first."""
    assert outcome(known_hosts, "{name} {second}", [KEY, SECOND]) == "known"


class Certified(paramiko.ECDSAKey):
    """`KEY`, which a server shows with a certificate."""

    def __init__(self, signer=AUTHORITY, host=b"127.0.0.1", kind="HOST", lasts=3600, is_forged=False):
        super().__init__(vals=(KEY.signing_key, KEY.verifying_key))
        builder = serialization.SSHCertificateBuilder().public_key(KEY.verifying_key).valid_principals([host])
        builder = builder.type(serialization.SSHCertificateType[kind]).key_id(b"genuine")
        certificate = builder.valid_after(0).valid_before(int(time.time()) + lasts).sign(signer.signing_key)
        blob = base64.b64decode(certificate.public_bytes().split()[1])
        self.blob = blob.replace(b"genuine", b"changed") if is_forged else blob

    def get_name(self):
        return f"{KEY.get_name()}-cert-v01@openssh.com"

    def asbytes(self):
        return self.blob


@pytest.mark.parametrize(
    "flaw", [{"signer": OTHER}, {"host": b"else"}, {"kind": "USER"}, {"lasts": -1}, {"is_forged": True}], ids=", ".join
)
def test_an_invalid_certificate_is_refused(known_hosts, flaw):
    """It must be from the listed authority, for this host, and current."""
    assert "is not certified" in outcome(known_hosts, "@cert-authority * {authority}", [KEY, Certified(**flaw)])


def test_a_certificate_may_be_for_a_pattern(known_hosts):
    """ssh accepts that, too."""
    assert outcome(known_hosts, "@cert-authority * {authority}", [KEY, Certified(host=b"127.0.*")]) == "known"


def test_a_listed_key_is_preferred_to_the_certificate_of_another_host(known_hosts):
    """A server that offers two keys and a certificate for another host is accepted if one of the keys is listed.
    Otherwise it wouldn't help to add the key, as the error advises."""
    lines = "@cert-authority * {authority}\n{name} {second}"
    assert outcome(known_hosts, lines, keys=[KEY, SECOND, Certified(host=b"else")]) == "known"


@pytest.mark.parametrize(("revoked", "expected"), [("other", "known"), ("key", "revoked"), ("authority", "revoked")])
def test_a_certificate_counts_until_a_key_is_revoked(known_hosts, revoked, expected):
    """That may be the server's key, or the authority's."""
    lines = f"@cert-authority * {{authority}}\n@revoked * {{{revoked}}}"
    assert expected in outcome(known_hosts, lines, [KEY, Certified()]).replace("known_hosts", "")
