"""fsspec's driver for SFTP, adapted to a process that runs for months. Imported only for such a URL."""

from __future__ import annotations

import weakref

import paramiko
from fsspec.implementations.sftp import SFTPFileSystem

from replidict.options import parse_duration
from replidict.storage.archive.host_keys import HostKeyCheck

TIMEOUT = 60.0
"""How long the server may take to answer, in seconds, unless the URL has `timeout`."""


class SftpDriver(SFTPFileSystem):  # type: ignore[misc]  # fsspec has no types
    """Unlike its base class, this checks host keys, times out, closes its connection, and keeps folders private."""

    def _connect(self) -> None:
        options = {"timeout": TIMEOUT} | self.ssh_kwargs
        options["timeout"] = parse_duration(str(options["timeout"]))
        options.pop("use_listings_cache", None)  # paramiko would refuse it
        self.client = paramiko.SSHClient()
        self.close = weakref.finalize(self, self.client.close)
        self.close.atexit = False  # the last upload may come later
        try:
            policy = getattr(self, "host_key_policy", None)  # older releases of fsspec lack it
            check = HostKeyCheck(self.host, int(options["port"]), policy)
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
