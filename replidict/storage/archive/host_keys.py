"""Checks the key of an SFTP server as OpenSSH does with `StrictHostKeyChecking=accept-new`.

paramiko's own reader of `known_hosts` knows neither patterns nor markers, so it takes a listed server for a new one.

Rules:

1. ssh's default files are read, but not its configuration.
2. A server is known if a line names it, even if that line's key is damaged or of another type. ssh would skip a damaged
   line, and would take a server for new that has no certificate from its `@cert-authority`.
3. On another port than 22, a line without a port can vouch for a server or revoke its key, but doesn't make it known.
4. A key that can't be saved would be trusted anew at each start, so nothing is uploaded to its server. It may be read.
"""

import base64
import os
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, NamedTuple

import paramiko
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization

from replidict.runtime.logging_thread import Logger
from replidict.storage.atomic_files import owner_only_opener

logger = Logger(__name__)

FILES = (
    "~/.ssh/known_hosts",
    "~/.ssh/known_hosts2",
    "/etc/ssh/ssh_known_hosts",
    "/etc/ssh/ssh_known_hosts2",
    "$PROGRAMDATA/ssh/ssh_known_hosts",
)
"""Where ssh looks for host keys. A name that doesn't expand to an absolute path is for another system."""

_REVOKED = "@revoked"
_AUTHORITY = "@cert-authority"
_CERTIFICATE = "-cert-v01@openssh.com"

_unsaved: dict[str, paramiko.PKey] = {}
"""The keys that could not be written to `known_hosts`, by host. They count until this process ends."""


class HostLine(NamedTuple):
    """A line of a `known_hosts` file."""

    file: Path
    number: int
    marker: str
    hosts: str
    key_type: str
    key: str
    """In base64."""

    def names(self, name: str) -> bool:
        """Whether this line is about a server. `name` is in lower case, and is `[host]:port` unless the port is 22."""
        if self.hosts.startswith("|1|"):
            with suppress(ValueError, AssertionError):  # paramiko asserts the length of the salt
                return bool(paramiko.HostKeys.hash_host(name, self.hosts) == self.hosts)
        matching = [each for each in self.hosts.split(",") if _matches(name, each.removeprefix("!"))]
        return bool(matching) and not any(each.startswith("!") for each in matching)


def _matches(name: str, pattern: str) -> bool:
    """Whether a name in lower case fits a pattern, in which only * and ? are special."""
    return fnmatchcase(name, pattern.lower().replace("[", "[[]"))


def _read_lines() -> Iterator[HostLine]:
    """Yield the lines of all `FILES` that exist, except comments and empty lines."""
    for name in FILES:
        file = Path(os.path.expanduser(os.path.expandvars(name)))
        if not file.is_absolute():  # its ~ or variable could not be expanded
            continue
        for number, line in enumerate(_text_of(file).split("\n"), 1):
            fields = line.split()
            if not fields or fields[0].startswith("#"):
                continue
            marker = fields.pop(0) if fields[0].startswith("@") else ""
            hosts, key_type, key, *_ = [*fields, "", "", ""]  # a damaged line may lack fields
            yield HostLine(file, number, marker, hosts, key_type, key)


def _text_of(file: Path) -> str:
    try:
        data = file.read_bytes()
    except FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError:
        return ""
    return data.replace(b"\0", b"").decode("utf-8-sig", "ignore")  # also reads the UTF-16 that PowerShell writes


def _normalized(host: str) -> str:
    """Spell a host as ssh does: a name in lower case, and an address in its usual form."""
    with suppress(OSError, UnicodeError):
        return str(socket.getaddrinfo(host, None, flags=socket.AI_NUMERICHOST)[0][4][0])
    return host.lower()


def _name_of(host: str, port: int) -> str:
    return host if port == 22 else f"[{host}]:{port}"


class HostKeyCheck(paramiko.MissingHostKeyPolicy):  # type: ignore[misc]  # paramiko has no types
    """Decides whether to trust one server. Its client must have no host keys, so that paramiko always asks."""

    def __init__(self, host: str, port: int, if_unknown: paramiko.MissingHostKeyPolicy | None, must_save: bool) -> None:
        """By default, an unknown server is trusted, and added to `~/.ssh/known_hosts`. With `must_save`, it is refused
        if that fails. Raises `OSError`."""
        self._must_save = must_save
        self._host = _normalized(host)
        self._name = _name_of(self._host, port)
        self._if_unknown = None if isinstance(if_unknown, paramiko.AutoAddPolicy) else if_unknown
        names = {self._name, _name_of(host.lower(), port)}  # earlier releases saved an address as the URL spelt it
        lines = [line for line in _read_lines() if any(map(line.names, {*names, self._host}))]
        self._revoked = {line.key: line for line in lines if line.marker == _REVOKED}
        listed = [line for line in lines if line.marker != _REVOKED]
        self._exact_lines = [line for line in listed if any(map(line.names, names))]  # for this host and port
        self._trusted_lines = self._exact_lines or listed  # a line without a port can vouch for a server on any port

    def transport(self, *arguments: Any, **named: Any) -> paramiko.Transport:
        """Return a transport that asks a server with several keys for one that can be checked. The types of listed keys
        come first, because a certificate for another key may be invalid."""
        transport = paramiko.Transport(*arguments, **named)
        options = transport.get_security_options()
        listed_types = {line.key_type for line in self._trusted_lines if not line.marker}
        if "ssh-rsa" in listed_types:
            listed_types |= {"rsa-sha2-512", "rsa-sha2-256"}
        key_types = [*options.key_types]
        if any(line.marker == _AUTHORITY for line in self._trusted_lines):
            key_types = [each + _CERTIFICATE for each in key_types] + key_types
        options.key_types = sorted(key_types, key=lambda each: each.removesuffix(_CERTIFICATE) not in listed_types)
        return transport

    def missing_host_key(self, client: paramiko.SSHClient, hostname: str, key: paramiko.PKey) -> None:
        """Raise an error unless the server is trusted. paramiko calls this before it sends any credentials."""
        # A line without a marker must have the server's own key, and an authority's line the key that signed it.
        presented = {"": key.get_base64(), _AUTHORITY: _authority_of(key, self._host)}
        for presented_key in presented.values():
            if presented_key in self._revoked:
                line = self._revoked[presented_key]
                raise self._refusal(f"is revoked in line {line.number} of {line.file}", "Give the server a new key")
        if any(presented.get(line.marker) == line.key for line in self._trusted_lines):
            return
        if self._exact_lines:  # `known_hosts` lists this host and port, but doesn't vouch for this key
            raise self._mismatch(self._exact_lines[0])
        # The server is unknown. By default, its first key is trusted, and kept in `_unsaved` if it can't be saved.
        if self._if_unknown is not None:
            self._if_unknown.missing_host_key(client, self._name, key)
        elif _unsaved.get(self._name, key) != key:
            raise self._refusal("has changed", "If you have replaced the key yourself, restart this process")
        elif self._must_save or self._name not in _unsaved:
            _remember(self._name, key, self._must_save)

    def _mismatch(self, line: HostLine) -> OSError:
        where = f"line {line.number} of {line.file}"
        if line.marker:
            remedy = "Give the server a valid certificate, or add its key to ~/.ssh/known_hosts"
            return self._refusal(f"is not certified by the {line.marker} in {where}", remedy)
        remedy = f"correct that line, or run `ssh-keygen -R '{self._name}' -f '{line.file}'`"
        return self._refusal(f"has changed from the one in {where}", f"If you have replaced the key yourself, {remedy}")

    def _refusal(self, problem: str, remedy: str) -> OSError:
        return OSError(
            f"the host key of the SFTP server {self._name} {problem}, so nothing was sent to it. Somebody may be "
            f"intercepting the connection. {remedy}"
        )


def _authority_of(key: paramiko.PKey, host: str) -> str | None:
    """Return the key, in base64, that has signed a server's certificate. None if it has no valid one for this host."""
    if key.public_blob is None:
        return None
    text = f"{key.public_blob.key_type} {base64.b64encode(key.public_blob.key_blob).decode()}"
    try:
        certificate = serialization.load_ssh_public_identity(text.encode())
        assert isinstance(certificate, serialization.SSHCertificate)
        certificate.verify_cert_signature()
    except ValueError, InvalidSignature, UnsupportedAlgorithm:
        return None
    is_valid = _is_valid_for(certificate, host)
    signer = certificate.signature_key().public_bytes(
        serialization.Encoding.OpenSSH, serialization.PublicFormat.OpenSSH
    )
    return signer.split()[1].decode() if is_valid else None


def _is_valid_for(certificate: serialization.SSHCertificate, host: str) -> bool:
    """Whether a certificate is a current one for this host, without critical options. Its signature is not checked."""
    principals = [each.decode(errors="replace") for each in certificate.valid_principals]
    names_host = not principals or any(_matches(host, each) for each in principals)  # none stands for any host
    return (
        certificate.type is serialization.SSHCertificateType.HOST
        and certificate.valid_after <= time.time() < certificate.valid_before
        and names_host
        and not certificate.critical_options
    )


def _remember(name: str, key: paramiko.PKey, must_save: bool) -> None:
    """Add a new server's key to `known_hosts`. If that fails, raise `OSError`, or else keep the key in memory."""
    line = f"{name} {key.get_name()} {key.get_base64()}"
    try:
        _add_to_known_hosts(line)
    except (OSError, RuntimeError) as error:  # the latter if the user has no home directory
        problem = f"the key of the SFTP server {name} can't be saved ({error})"
        remedy = f"Add this line to ~/.ssh/known_hosts or /etc/ssh/ssh_known_hosts: {line}"
        if must_save:
            raise OSError(f"{problem}, so nothing was sent to it. {remedy}") from error
        _unsaved[name] = key
        logger.warning("%s, so it is trusted only for reading. %s", problem, remedy)
    else:
        logger.warning("the SFTP server %s was unknown, so its key was added to ~/.ssh/known_hosts", name)


def _add_to_known_hosts(line: str) -> None:
    """Append a line. paramiko would rewrite the file, without its comments and the keys that it doesn't understand."""
    folder = Path.home() / ".ssh"
    folder.mkdir(mode=0o700, exist_ok=True)
    with open(folder / "known_hosts", "a+b", opener=owner_only_opener) as file:
        file.seek(0)
        separator = "" if file.read()[-1:] in (b"", b"\n") else "\n"
        file.write(f"{separator}{line}\n".encode())
