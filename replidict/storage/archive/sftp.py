"""fsspec's driver for SFTP, adapted to a process that runs for months. Imported only for such a URL."""

from __future__ import annotations

import hashlib
import secrets
import weakref
from typing import Any

import paramiko
from fsspec.implementations.sftp import SFTPFileSystem

from replidict.options import parse_duration
from replidict.storage.archive.host_keys import HostKeyCheck
from replidict.storage.archive.places import UNFINISHED

TIMEOUT = 60.0
"""How long the server may take to answer, in seconds, unless the URL has `timeout`."""

_POLICIES = {"auto_add": paramiko.AutoAddPolicy, "reject": paramiko.RejectPolicy, "warning": paramiko.WarningPolicy}
"""The values of `host_key_policy`. They are fsspec's, but its older releases lack that option."""


def _policy_for(option: object) -> paramiko.MissingHostKeyPolicy:
    """Return the policy that `host_key_policy` names. fsspec's configuration may also give a policy, or its class."""
    if option is None:
        return paramiko.AutoAddPolicy()
    if isinstance(option, str) and option in _POLICIES:
        return _POLICIES[option]()
    if isinstance(option, type) and issubclass(option, paramiko.MissingHostKeyPolicy):
        return option()
    if isinstance(option, paramiko.MissingHostKeyPolicy):
        return option
    raise ValueError(f"host_key_policy={option!r}: must be one of {', '.join(_POLICIES)}, or a policy of paramiko")


class SftpDriver(SFTPFileSystem):  # type: ignore[misc]  # fsspec has no types
    """Unlike its base class, this checks host keys, times out, closes its connection, and keeps folders private."""

    def __init__(self, host: str | None, host_key_policy: object = None, **options: Any) -> None:
        self._if_unknown = _policy_for(host_key_policy)
        # The host key is checked only if fsspec calls our `_connect`, and that name is private to fsspec.
        if not hasattr(SFTPFileSystem, "_connect"):
            raise OSError(
                "the host key of an SFTP server can't be checked with this release of fsspec, so nothing was sent: "
                "upgrade replidict, or install an older fsspec"
            )
        # fsspec might also keep the name, but connect elsewhere. paramiko then refuses this unknown option.
        super().__init__(host, tripwire_for_unchecked_host_key=True, **options)

    def _connect(self) -> None:
        options = {"timeout": TIMEOUT} | self.ssh_kwargs
        options["timeout"] = parse_duration(str(options["timeout"]))
        options.pop("use_listings_cache", None)  # paramiko would refuse it
        del options["tripwire_for_unchecked_host_key"]
        self.client = paramiko.SSHClient()
        self.close = weakref.finalize(self, self.client.close)
        self.close.atexit = False  # the last upload may come later
        try:
            check = HostKeyCheck(self.host, int(options["port"]), self._if_unknown)
            self.client.set_missing_host_key_policy(check)
            self.client.connect(self.host, transport_factory=check.transport, **options)
            self.ftp = self.client.open_sftp()
            self.ftp.get_channel().settimeout(options["timeout"])
        except BaseException:
            self.close()
            raise

    def is_connected(self) -> bool:
        """Whether the connection is still open. Servers end idle ones."""
        transport = self.client.get_transport()
        return transport is not None and transport.is_active() and not self.ftp.get_channel().closed

    def makedirs(self, path: str, exist_ok: bool = False, mode: int = 0o700) -> None:
        """Create a folder and its parents, which only their owner can read."""
        super().makedirs(path, exist_ok, mode)

    def mv(self, old: str, new: str) -> None:
        """Rename a file, and replace any file at `new`. fsspec needs OpenSSH's extension `posix-rename` for that."""
        try:
            self.ftp.posix_rename(old, new)
        except TimeoutError:
            raise
        except OSError:  # servers without the extension differ in the error that they answer with
            self._rename_without_extension(old, new)

    def _rename_without_extension(self, old: str, new: str) -> None:
        """Use the protocol's own `rename`, which fails if `new` exists."""
        try:
            self.ftp.rename(old, new)
        except TimeoutError:
            raise
        except OSError:
            if not self.isfile(new):
                raise
            self._replace(old, new)

    def _replace(self, old: str, new: str) -> None:
        """Replace the file at `new`. It is missing for a moment, but only if it differs, as a damaged one does."""
        if self._digest(old) == self._digest(new):
            self.ftp.remove(old)
            return
        # Move the existing file aside, and don't remove it yet, so that it can be put back.
        aside = f"{new}.{secrets.token_hex(4)}{UNFINISHED}"
        self.ftp.rename(new, aside)
        try:
            self.ftp.rename(old, new)
        except OSError:
            self.ftp.rename(aside, new)
            raise
        self.ftp.remove(aside)

    def _digest(self, path: str) -> bytes:
        with self.ftp.open(path, "rb") as file:
            return hashlib.file_digest(file, "sha256").digest()
