"""Trusts an SFTP server on first use, as `StrictHostKeyChecking=accept-new` does in OpenSSH."""

from __future__ import annotations

from pathlib import Path

import paramiko

from replidict.runtime.logging_thread import Logger
from replidict.storage.atomic_files import private

logger = Logger(__name__)

_unsaved: dict[str, paramiko.PKey] = {}
"""The keys that could not be written to `known_hosts`, by host. They count until this process ends."""


class TrustOnFirstUse(paramiko.MissingHostKeyPolicy):  # type: ignore[misc]  # paramiko has no types
    """Adds the key of an unknown host to `~/.ssh/known_hosts`, so that paramiko refuses any other from then on."""

    def missing_host_key(self, client: paramiko.SSHClient, hostname: str, key: paramiko.PKey) -> None:
        """Remember the key. paramiko calls this before it sends any credentials."""
        if (known := _unsaved.get(hostname)) is not None:
            if known != key:
                raise paramiko.BadHostKeyException(hostname, key, known)
            return
        line = f"{hostname} {key.get_name()} {key.get_base64()}"
        try:
            _add_to_known_hosts(line)
        except (OSError, RuntimeError) as error:  # the latter if the user has no home directory
            _unsaved[hostname] = key
            logger.warning(
                "the key of the SFTP server %s can't be saved (%s), so any key will be trusted after a restart. Add "
                "this line to ~/.ssh/known_hosts: %s",
                hostname, error, line,
            )  # fmt: skip
        else:
            logger.warning("the SFTP server %s was unknown, so its key was added to ~/.ssh/known_hosts", hostname)


def load_known_hosts(client: paramiko.SSHClient) -> None:
    """Give a client the keys in `~/.ssh/known_hosts`. Raises `OSError` if paramiko can't read one of its lines."""
    try:
        client.load_system_host_keys()
    except paramiko.hostkeys.InvalidHostKey as error:
        raise OSError(
            "the SFTP server can't be verified, because a line in ~/.ssh/known_hosts is damaged or not supported. Move "
            f"it to ~/.ssh/known_hosts2, which only ssh reads: {error.line}"
        ) from error


def _add_to_known_hosts(line: str) -> None:
    """Append a line. paramiko would rewrite the file, without its comments and the keys that it doesn't understand."""
    folder = Path.home() / ".ssh"
    folder.mkdir(mode=0o700, exist_ok=True)
    with open(folder / "known_hosts", "a+b", opener=private) as file:
        file.seek(0)
        separator = "" if file.read()[-1:] in (b"", b"\n") else "\n"
        file.write(f"{separator}{line}\n".encode())


def changed_key(host: str, port: int) -> OSError:
    """Return the error for a server that has presented another key than the known one."""
    name = host if port == 22 else f"[{host}]:{port}"
    remedy = "restart this process" if name in _unsaved else f"run `ssh-keygen -R '{name}'` as this user"
    return OSError(
        f"the host key of the SFTP server {name} has changed, so nothing was sent to it. Somebody may be intercepting "
        f"the connection. If you have replaced the key yourself, {remedy}"
    )
