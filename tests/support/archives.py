"""Archives that fail, and real S3 and SFTP servers on loopback."""

import errno
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path

import paramiko
import pytest

from replidict.storage.archive.places import Folder
from tests.support.clusters import free_addresses, wait_until


class Weather:
    """What happens to the requests to a `FragileFolder`."""

    def __init__(self) -> None:
        self.error: OSError | None = None
        self.is_full = False
        self.answers = threading.Event()
        """Requests hang while this is not set."""
        self.answers.set()
        self.requests: Counter[str] = Counter()


class FragileFolder(Folder):
    """A folder whose requests are counted, and can fail or hang."""

    def __init__(self, path: Path, weather: Weather) -> None:
        super().__init__(path)
        self._weather = weather

    def _request(self, kind: str) -> None:
        self._weather.requests[kind] += 1
        self._weather.answers.wait()
        if self._weather.error is not None:
            raise self._weather.error

    def folders(self):
        self._request("list")
        return super().folders()

    def write(self, name, content):
        self._request("write")
        if self._weather.is_full:
            raise OSError(errno.ENOSPC, "No space left")
        super().write(name, content)

    def sub(self, name):
        return FragileFolder(self.path / name, self._weather)


def files_in(folder: Path) -> list[str]:
    return sorted(Folder(folder).names())


def s3_settings(address: str) -> dict[str, str]:
    """Return the environment variables with which s3fs talks to this address, and to no other."""
    return {
        "AWS_ENDPOINT_URL": f"http://{address}",
        "FSSPEC_S3_ENDPOINT_URL": f"http://{address}",
        "AWS_ACCESS_KEY_ID": "dummy",
        "AWS_SECRET_ACCESS_KEY": "dummy",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "NO_PROXY": "*",
        "no_proxy": "*",
    }


@contextmanager
def s3_server() -> Iterator[dict[str, str]]:
    """Run moto with an empty bucket called `bucket`. Yields the environment variables for its clients."""
    [address] = free_addresses(1)
    command = [sys.executable, "-m", "moto.server", "--host", "127.0.0.1", "--port", address.rpartition(":")[2]]
    settings = s3_settings(address)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def has_bucket() -> bool:
        assert server.poll() is None, "the S3 server has ended"
        try:
            opener.open(urllib.request.Request(f"http://{address}/bucket", method="PUT"), timeout=60).close()
        except OSError:
            return False
        return True

    with subprocess.Popen(command, env=settings, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            wait_until(has_bucket, "the S3 server has a bucket")
            yield settings
        finally:
            server.kill()


class _Login(paramiko.ServerInterface):
    def check_auth_password(self, username, password):
        return paramiko.AUTH_SUCCESSFUL if (username, password) == ("me", "p@ss/word") else paramiko.AUTH_FAILED

    def check_channel_request(self, kind, chanid):
        return paramiko.OPEN_SUCCEEDED


def _answering(action):
    """Make a method of `_Files` from a function that takes local paths."""

    def answer(self, *arguments):
        try:
            result = action(*(self.root / each.lstrip("/") if isinstance(each, str) else each for each in arguments))
        except OSError as error:
            return paramiko.SFTPServer.convert_errno(error.errno)
        return paramiko.SFTP_OK if result is None else result

    return answer


def _attributes(path):
    return paramiko.SFTPAttributes.from_stat(path.stat(), path.name)


def _open(path, flags, _):
    handle = paramiko.SFTPHandle(flags)
    handle.readfile = path.open("wb" if flags & os.O_WRONLY else "rb")
    handle.writefile = handle.readfile
    return handle


class _Files(paramiko.SFTPServerInterface):
    def __init__(self, server, root):
        self.root = root

    open, stat, remove, posix_rename = map(_answering, (_open, _attributes, os.remove, os.replace))
    list_folder = _answering(lambda path: [*map(_attributes, path.iterdir())])
    mkdir = _answering(lambda path, attributes: path.mkdir(attributes.st_mode))


def _rename_unless_taken(old, new):
    if new.exists():
        raise FileExistsError(errno.EEXIST, "File exists")
    old.rename(new)


class StandardFiles(_Files):
    """A server without OpenSSH's `posix-rename`. As the standard demands, its `rename` never replaces a file."""

    posix_rename = paramiko.SFTPServerInterface.posix_rename
    rename = _answering(_rename_unless_taken)


@contextmanager
def sftp_server(
    root: Path, port: int = 0, keys=(), ipv6=False, files=_Files, server=paramiko.SFTPServer
) -> Iterator[tuple[str, list[paramiko.Transport]]]:
    """Serve a folder, by default with a new host key. Yields the URL of its subfolder `dict`, and all connections."""
    sessions = []
    keys = keys or [paramiko.ECDSAKey.generate()]

    def serve():
        while not is_stopping.is_set():
            with suppress(TimeoutError):
                connection, _ = listener.accept()
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                session = paramiko.Transport(connection)
                sessions.append(session)
                for key in keys:
                    session.add_server_key(key)
                session.set_subsystem_handler("sftp", server, files, root)
                session.start_server(threading.Event(), _Login())

    is_stopping = threading.Event()
    thread = threading.Thread(target=serve)
    host, family = ("[::1]", socket.AF_INET6) if ipv6 else ("127.0.0.1", socket.AF_INET)
    with socket.create_server((host.strip("[]"), port), family=family) as listener:
        listener.settimeout(0.05)
        thread.start()
        options = "look_for_keys=false&allow_agent=false&timeout=1m"
        try:
            yield f"sftp://me:p%40ss%2Fword@{host}:{listener.getsockname()[1]}/dict?{options}", sessions
        finally:
            is_stopping.set()
            thread.join()
            for session in sessions:
                session.close()
                session.packetizer.complete_handshake()  # or the timer of one that was cut off runs for 15 s


def _accepts_connections(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


def _ssh_account() -> str:
    """Return the name of this process's user, or skip the test if sshd would not let that user in."""
    import pwd

    try:
        name = pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        pytest.skip("sshd needs a user who has an account")
    if name == "nobody":
        pytest.skip("sshd refuses `nobody`, whom systemd reports as locked")
    return name


@contextmanager
def openssh_server() -> Iterator[tuple[str, Path]]:
    """Run OpenSSH's server with keys and a configuration of its own, or skip the test. Yields the URL of an archive,
    and its folder."""
    sshd = shutil.which("sshd") or shutil.which("/usr/sbin/sshd")
    if sshd is None or sys.platform == "win32":
        pytest.skip("needs sshd: apt-get install openssh-server")
    # As root, sshd would need the system's folder /run/sshd.
    other_user = "daemon" if os.getuid() == 0 else None
    user = other_user or _ssh_account()
    [address] = free_addresses(1)
    port = int(address.rpartition(":")[2])
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        user_key = paramiko.ECDSAKey.generate()
        user_key.write_private_key_file(folder / "user_key")
        (folder / "authorized_keys").write_text(f"{user_key.get_name()} {user_key.get_base64()}\n")
        paramiko.ECDSAKey.generate().write_private_key_file(folder / "host_key")
        settings = [
            f"ListenAddress 127.0.0.1:{port}",
            f'HostKey "{folder}/host_key"',
            f'AuthorizedKeysFile "{folder}/authorized_keys"',
            "AuthenticationMethods publickey",
            "StrictModes no",
            "PidFile none",
            "Subsystem sftp internal-sftp",
        ]
        (folder / "config").write_text("\n".join(settings) + "\n")
        if other_user is not None:
            for path in (folder, *folder.iterdir()):
                shutil.chown(path, other_user)

        def is_listening() -> bool:
            assert server.poll() is None, "sshd has ended"
            return _accepts_connections(port)

        command = [sshd, "-D", "-e", "-f", folder / "config"]
        with subprocess.Popen(command, user=other_user, group=other_user) as server:
            try:
                wait_until(is_listening, "sshd listens")
                options = f"key_filename={folder}/user_key&look_for_keys=false&allow_agent=false"
                yield f"sftp://{user}@127.0.0.1:{port}{folder}/dict?{options}", folder / "dict"
            finally:
                server.terminate()


@contextmanager
def asyncssh_server(file_size_limit: int | None = None) -> Iterator[tuple[str, Path]]:
    """Run asyncssh's server, or skip the test. Yields the URL of an archive, and its folder. A limit on the size of
    files acts like a full disk: a write stores what fits, and only the next one fails."""
    if find_spec("asyncssh") is None or sys.platform == "win32":
        pytest.skip("needs asyncssh, and a limit on the size of files")
    with tempfile.TemporaryDirectory() as name:
        limit = [] if file_size_limit is None else [str(file_size_limit)]
        command = [sys.executable, "-BP", Path(__file__).with_name("asyncssh_server.py"), name, *limit]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
            try:
                port = int(server.stdout.readline())
                yield f"sftp://me:word@127.0.0.1:{port}/dict?look_for_keys=false&allow_agent=false", Path(name, "dict")
            finally:
                server.terminate()
