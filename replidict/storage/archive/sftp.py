"""fsspec's driver for SFTP, adapted to a process that runs for months. Imported only for such a URL."""

import hashlib
import io
import secrets
import socket
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from typing import Any

import paramiko
from fsspec.implementations.sftp import SFTPFileSystem

from replidict.options import parse_duration
from replidict.runtime.cleanup import closed_on_error
from replidict.runtime.logging_thread import Logger
from replidict.runtime.threads import clock
from replidict.storage.archive.host_keys import HostKeyCheck
from replidict.storage.archive.places import UNFINISHED
from replidict.storage.archive.sftp_pipeline import Pipeline

logger = Logger(__name__)


TIMEOUT = 60.0
"""How long the server may take to answer, in seconds, unless the URL has `timeout`."""

OPEN_REQUESTS = 32
"""How many requests may await their answers. OpenSSH's client opens 64. Some servers drop requests beyond a limit."""

ONE_AT_A_TIME_FOR = 3600.0
"""For how many seconds a server gets only one request at a time, after it may have dropped one."""

_one_at_a_time_until: dict[tuple[str, int], float] = {}
"""When that time ends, by host and port. It outlasts the driver, which is replaced after an error."""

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


def _set_tcp_options(sock: socket.socket, timeout: float) -> None:
    """Send requests at once. On Linux, also end the connection if sending makes no progress for `timeout` seconds."""
    # Nagle's algorithm would hold a request back until the one before it is acknowledged.
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if sys.platform == "linux":
        # When a dead link has filled the socket's buffer, paramiko ignores its timeout and keeps trying to send.
        milliseconds = min(timeout * 1000, 2**31 - 1)  # the option is a C int
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(milliseconds))


@contextmanager
def _explaining_failure() -> Iterator[None]:
    """Explain a refusal to store something. SFTP has no code for a full disk, and OpenSSH says only "Failure"."""
    try:
        yield
    except OSError as error:
        if error.args not in (("Failure",), ("",)):
            raise
        raise OSError('the SFTP server has answered only "Failure". Its disk may be full, or a quota used up') from None


class SftpDriver(SFTPFileSystem):  # type: ignore[misc]  # fsspec has no types
    """Unlike its base class, this checks host keys and the server's answers, times out, closes its connection, and
    keeps folders private."""

    def __init__(self, host: str | None, must_save_key: bool, host_key_policy: object = None, **options: Any) -> None:
        self._must_save_key = must_save_key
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
        """Connect to the server, check its host key, and open an SFTP session. fsspec's constructor calls this."""
        options = {"timeout": TIMEOUT} | self.ssh_kwargs
        options["timeout"] = parse_duration(str(options["timeout"]))
        options.pop("use_listings_cache", None)  # paramiko would refuse it
        del options["tripwire_for_unchecked_host_key"]  # `__init__` adds it, so that no other code can connect
        self._server = (self.host, int(options["port"]))
        self.client = paramiko.SSHClient()
        self.close = weakref.finalize(self, self.client.close)
        with closed_on_error(self):
            check = HostKeyCheck(*self._server, self._if_unknown, self._must_save_key)
            self.client.set_missing_host_key_policy(check)
            self.client.connect(self.host, transport_factory=check.transport, **options)
            with suppress(OSError, AttributeError):  # the option `sock` may give something other than a TCP socket
                _set_tcp_options(self.client.get_transport().sock, options["timeout"])
            self.ftp = self.client.open_sftp()
            self.ftp.get_channel().settimeout(options["timeout"])

    def is_connected(self) -> bool:
        """Whether the connection is still open. Servers end idle ones."""
        transport = self.client.get_transport()
        return transport is not None and transport.is_active() and not self.ftp.get_channel().closed

    @contextmanager
    def _pipeline(self) -> Iterator[Pipeline]:
        """Provide the pipeline for one transfer. If it times out with several requests, later ones send them singly."""
        pipeline = Pipeline(self.ftp.get_channel(), self._request_limit())
        try:
            yield pipeline
        except TimeoutError:
            if pipeline.has_overlapped:
                _one_at_a_time_until[self._server] = clock() + ONE_AT_A_TIME_FOR
                logger.warning(
                    "the SFTP server %s may have dropped a request, so it gets one request at a time for an hour. "
                    "Transfers are slower meanwhile",
                    self.host,
                )
            raise
        finally:
            if pipeline.open_requests:
                self.close()

    def _request_limit(self) -> int:
        return 1 if clock() < _one_at_a_time_until.get(self._server, -inf) else OPEN_REQUESTS

    def _fetch[Returned](self, transfer: Callable[[Pipeline], Returned]) -> Returned:
        """Make a download or listing, and repeat it if the server may have dropped a request. Uploads need no such
        help, because the node repeats them."""
        old_limit = self._request_limit()
        try:
            with self._pipeline() as pipeline:
                return transfer(pipeline)
        except TimeoutError:
            if self._request_limit() >= old_limit:
                raise
        self._connect()
        with self._pipeline() as pipeline:
            return transfer(pipeline)

    def ls(self, path: str, detail: bool = True) -> list[dict[str, Any]]:
        """Return the path, size and type of everything in a folder."""
        found = self._fetch(lambda pipeline: pipeline.list_folder(path or "/"))  # OpenSSH finds nothing at ""
        return [
            {"name": f"{path.rstrip('/')}/{name}", "size": size, "type": "directory" if is_folder else "file"}
            for name, (size, is_folder) in found.items()
        ]

    def cat_file(self, path: str) -> bytes:
        """Return the content of a file."""

        def download(pipeline: Pipeline) -> bytes:
            content = io.BytesIO()
            pipeline.download(path, content)
            return content.getvalue()

        return self._fetch(download)

    def get_file(self, path: str, local_path: str) -> None:
        """Download a file."""

        def download(pipeline: Pipeline) -> None:
            with open(local_path, "wb") as file:
                pipeline.download(path, file)

        self._fetch(download)

    @_explaining_failure()
    def pipe_file(self, path: str, content: bytes) -> None:
        """Upload these bytes."""
        with self._pipeline() as pipeline:
            pipeline.upload(io.BytesIO(content), path)

    @_explaining_failure()
    def put_file(self, local_path: str, path: str) -> None:
        """Upload a file."""
        with open(local_path, "rb") as file, self._pipeline() as pipeline:
            pipeline.upload(file, path)

    @_explaining_failure()
    def makedirs(self, path: str, exist_ok: bool = False, mode: int = 0o700) -> None:
        """Create a folder and its parents, which only their owner can read."""
        super().makedirs(path, exist_ok, mode)

    @_explaining_failure()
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
        """Rename `old` to `new`, which exists. If their contents are equal, only delete `old`. Otherwise `new` is
        missing for a moment."""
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
