"""The process that runs the node of a shared dict: how a program starts it, and when it exits.

Rules:

1. A program locks the directory, starts a new interpreter, and passes the lock's file descriptors to it. So only one
   program can start the node. Only the new process opens SQLite's files: the program might fork, and an open SQLite
   database must not be carried across a fork.
2. The new process inherits only the program's user, limits and environment. It is a daemon in its own session,
   so signals to the program's process group don't reach it.
3. The process runs as long as any program is connected. When the last program closes its dict, the process exits. If
   the last program dies instead, the process first waits `GRACE` seconds for another program to connect.
4. Settings, including the secret, are sent through a socket. The command line names only this package and the
   directory.
5. A frozen program has no interpreter to start. If PyInstaller has built it, a runtime hook lets the executable serve
   as the node process. Any other program without an interpreter runs the node itself (`NodeInProgram`).
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from queue import Empty

from replidict.client import Joiner, joiner
from replidict.errors import ReplidictError
from replidict.fork_hooks import open_closed_in_child
from replidict.machine.codec import DEFAULT_CODEC, Codec
from replidict.node.arguments import network_of
from replidict.options import NO_NETWORK
from replidict.protocol import attach_messages as msg
from replidict.security import TLS, Security
from replidict.server import open_node
from replidict.server.attached_processes import NodeProcess
from replidict.server.codec_relay import RelayedCodec
from replidict.server.discover_source import RelayedSource, Source
from replidict.server.open_node import OpenNode
from replidict.storage.directory import Directory, InUseError, absolute, member_of
from replidict.threads import clock
from replidict.transport import unix
from replidict.transport.framing import frame

with suppress(ImportError):  # neither exists on Windows, where a dict can't be shared anyway
    import fcntl
    import resource

GRACE = 3.0
"""How long a node process waits for another connection after the last program has died, in seconds."""

POLL_INTERVAL = 0.5
STOP_WITHIN = 45.0
"""How long the node process waits for its programs to disconnect after a stop signal, in seconds. This is longer
than the 30 s that gunicorn gives its workers, and shorter than the 90 s after which systemd kills a service."""

PAUSE = 0.02
GIVE_WAY_WITHIN = 10.0
"""How long `replidict serve` waits for a node process that is starting or stopping, in seconds."""

_MARK = b"\0"
"""Separates the interpreter's own output, such as a traceback, from the answer that the new process sends."""

_SCRIPT = Path(__file__).parent
"""The folder with the `__main__.py` that the new interpreter runs."""

SEND_TIMEOUT = 60.0
"""How long a program waits for a new node process to read its settings, in seconds."""

_KEPT = {"PYTHONHOME", "PYTHONPLATLIBDIR", "PYTHONUTF8", "PYTHONPYCACHEPREFIX", "PYTHONDONTWRITEBYTECODE"}
"""The `PYTHON...` environment variables that the new interpreter gets. Others could make it import the program's
modules, or wait at a prompt."""


def opener(settings: msg.NodeSettings, codec: Codec, source: Source | None) -> Callable[..., OpenNode]:
    """Check the network settings, and return a function that opens the node in a locked directory. `source` is
    the program's `discover=`, if that is a function.

    Raises `ValueError` or `SecurityError` if the settings are wrong. The returned function raises the same errors as
    `OpenNode`.
    """
    security, join = joining(settings)
    return partial(OpenNode, settings=settings, security=security, join=join, codec=codec, source=source)


def joining(settings: msg.NodeSettings) -> tuple[Security | None, Joiner | None]:
    """Check the network settings, and return the node's `Security` (None without a network) and its `Joiner` (None
    unless it joins a cluster). Raises `ValueError` or `SecurityError` if the settings are wrong."""
    address = None if settings.address == NO_NETWORK else settings.address
    tls = None if settings.tls is None else TLS(**settings.tls)
    security = network_of(address, settings.listen, tls, settings.secret, settings.insecure)
    return security, joiner(settings.address, settings.join, settings.voter, security, settings.timeout)


# -- in a program -----------------------------------------------------------------------------------------------------


def locked(path: str | os.PathLike[str]) -> Directory:
    """Lock a directory, so that this process can run the node itself. If a node process holds the lock, ask it to exit.
    It keeps running if programs are using the dict.

    Raises `StorageError` if the directory can't be locked.
    """
    try:
        return open_node.locked(path)
    except InUseError:
        _ask(path, msg.Leave())
        return open_node.locked(path)


def taken_over(path: str | os.PathLike[str]) -> Directory:
    """Lock a directory for `replidict serve`. If a node process holds the lock, ask it to hand the lock over. It does
    so even if programs are using the dict.

    Raises `StorageError` if the directory can't be locked.
    """
    deadline = clock() + GIVE_WAY_WITHIN
    while True:
        try:
            return Directory(path)
        except InUseError:
            reply, descriptors = _ask(path, msg.GiveWay())
            if descriptors:
                return Directory(path, descriptors)
            if reply or clock() >= deadline:
                raise
            time.sleep(PAUSE)  # the node process may be starting or stopping


def _ask(path: str | os.PathLike[str], message: msg.Leave | msg.GiveWay) -> tuple[bytes, list[int]]:
    """Send a message to the process that runs the node. Returns its answer and any file descriptors sent with it. Both
    are empty if there is no such process."""
    if sys.platform != "win32":
        with suppress(OSError), unix.call(absolute(path)) as sock:
            sock.settimeout(GIVE_WAY_WITHIN)
            sock.sendall(frame(msg.encode(message)))
            reply, descriptors, *_ = socket.recv_fds(sock, 4096, 2)
            return reply, descriptors
    return b"", []


class _Channel:
    """Two connected sockets: the program's end and the new process's."""

    def __init__(self) -> None:
        self.ours, self.theirs = socket.socketpair()
        self.ours.settimeout(SEND_TIMEOUT)

    def close(self) -> None:
        self.ours.close()
        self.theirs.close()


class NodeStart:
    """Starts a node process and waits for its first answer."""

    _first: int  # the id of the process that forks the node process, and then exits

    def __init__(self, command: list[str], directory: Directory, settings: msg.NodeSettings) -> None:
        """Start the process, and pass it the directory's lock. `command` is the result of `node_command`. Raises
        `OSError` if the process can't be started."""
        self._path, self._output = directory.path, b""
        self._channel = open_closed_in_child(_Channel)
        try:
            if sys.platform == "win32":
                raise NotImplementedError
            environment = {name: text for name, text in os.environ.items() if name[:6] != "PYTHON" or name in _KEPT}
            # Use a descriptor above 2, because 0 to 2 (the standard streams) are replaced in the new process. If this
            # program is a daemon that has closed its standard streams, the socket may have one of those numbers.
            theirs = fcntl.fcntl(self._channel.theirs, fcntl.F_DUPFD_CLOEXEC, 3)
            try:
                self._first = os.posix_spawn(
                    command[0],
                    [*command, str(self._path)],
                    environment | {"PYINSTALLER_SUPPRESS_SPLASH_SCREEN": "1"},
                    file_actions=[(os.POSIX_SPAWN_DUP2, theirs, number) for number in range(3)],
                    setsigmask=[],
                )
            finally:
                os.close(theirs)
            self._channel.theirs.close()
            package = Path(__file__).parents[1]
            folders = [package, package.parent, *(each for each in sys.path if os.path.isabs(each))]
            path = os.fsencode("\0".join(map(str, folders)))
            # These errors mean that the new process has died. `is_over` will report the reason.
            with suppress(BrokenPipeError, ConnectionResetError):
                socket.send_fds(self._channel.ours, [len(path).to_bytes(4, "big")], directory.lock.descriptors)
                self._channel.ours.sendall(path + frame(msg.encode(settings)))
        except BaseException:
            self._channel.close()
            raise
        finally:
            directory.lock.handed_over()

    def is_over(self, seconds: float = 0.0) -> bool:
        """Wait up to `seconds` for the process to open the node or die. Returns False if neither has happened yet.

        If the process could not open the node, raises the error that it reported.
        """
        self._channel.ours.settimeout(seconds)
        while True:
            try:
                if not (data := self._channel.ours.recv(65536)):
                    break
                self._output += data
            except ConnectionResetError:
                pass  # the process exited before it had read all its input; its output can still be received
            except (BlockingIOError, TimeoutError):
                return False
        self.close()
        printed, mark, reply = self._output.partition(_MARK)
        if mark:
            answer = msg.decode_from_host(reply)
            assert isinstance(answer, msg.Reply)
            msg.raise_error(answer)
        elif printed:
            why = printed.decode(errors="replace").strip()
            raise ReplidictError(f"{self._path}: the process that was to run the node has failed: {why}")
        return True

    def close(self) -> None:
        """Close the socket. The node process keeps running if it has opened the node."""
        self._channel.close()
        with suppress(ChildProcessError):  # raised if the program has already reaped this child, or ignores SIGCHLD
            os.waitpid(self._first, 0)


def reap(pid: int | None) -> None:
    """Reap a node process that has exited, if it is a child of this process. That happens only if this process adopts
    orphans, as PID 1 in a container does."""
    if sys.platform == "win32":
        return
    deadline = clock() + PAUSE
    with suppress(ChildProcessError):
        while pid and os.waitpid(pid, os.WNOHANG) == (0, 0) and clock() < deadline:
            time.sleep(0.001)


def node_command() -> list[str] | None:
    """Return the command that starts a node process, without the directory, or None if there is none (rule 5)."""
    if (option := getattr(sys, "_replidict_node_option", None)) is not None:  # set by the hook for PyInstaller
        return [sys.executable, option, "start"]
    if getattr(sys, "frozen", False) or "__compiled__" in globals():  # Nuitka sets only the latter
        return None
    # `sys.executable` may be a server that embeds Python.
    version = "python{}.{}".format(*sys.version_info)
    for each in (sys.executable, *(f"{prefix}/bin/{version}" for prefix in (sys.prefix, sys.base_exec_prefix))):
        if os.path.basename(each or "").startswith("python") and os.access(each, os.X_OK):
            return [each, "-PS", str(_SCRIPT)]
    return None


class NodeInProgram:
    """The node of a shared dict, in a program that can't start a node process (rule 5). The program attaches to it like
    all others. When the program closes its dict, one of the others takes over."""

    def __init__(self, directory: Directory, settings: msg.NodeSettings, codec: Codec, source: Source | None) -> None:
        """Open the node. Raises the same errors as `OpenNode`, or `AttachOnlyError`."""
        self._process = NodeProcess(settings)
        self._host = _open(directory, self._process, codec, source)

    def close(self) -> None:
        """Close the node, and all connections to it."""
        self._host.close()
        with suppress(Empty):
            while True:
                self._process.gone.get_nowait()[1].close()


def _open(directory: Directory, process: NodeProcess, codec: Codec, source: Source | None) -> OpenNode:
    """Open the node, and let programs attach. If that fails, the directory is released."""
    settings = process.settings
    try:
        open_it = opener(settings, codec, source)
        if settings.address == NO_NETWORK and member_of(directory.path) not in (None, NO_NETWORK):
            raise msg.AttachOnlyError
    except BaseException:
        directory.close()
        raise
    host = open_it(directory, shared=True)
    try:
        host.share(process)
    except BaseException:
        host.close()
        raise
    return host


# -- in the new process -----------------------------------------------------------------------------------------------


def run(channel: socket.socket, lock: list[int]) -> None:
    """Open the node in the directory given on the command line, report the result, and run the node while it is
    needed."""
    if sys.platform == "win32":
        raise NotImplementedError
    path = Path(sys.argv[-1])
    os.chdir("/")  # so that the program's working directory can be removed or unmounted
    os.umask(0o077)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):  # raised on macOS, which reports "unlimited" but accepts less
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    size = int.from_bytes(channel.recv(4, socket.MSG_WAITALL), "big")
    settings = msg.decode_settings(channel.recv(size, socket.MSG_WAITALL))
    source = RelayedSource() if settings.discover == [] else None
    process = NodeProcess(settings, RelayedCodec() if settings.own_codec else None, source)
    life = _Lifetime(process)
    logger = logging.getLogger("replidict")
    logger.addHandler(process)
    logger.setLevel(logging.DEBUG)
    host = None
    try:
        host = _open(Directory(path, lock), process, process.codec or DEFAULT_CODEC, source)
        answer = msg.Reply(0)
    except (ReplidictError, ValueError) as error:
        answer = msg.error_reply(0, error)
    with suppress(OSError):  # raised if the program has exited, or has found another node process
        channel.sendall(_MARK + msg.encode(answer))
        channel.shutdown(socket.SHUT_WR)  # closing is not enough: PyInstaller's bootloader has the socket open, too
    channel.detach()
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in range(3):
        os.dup2(nothing, number)
    if host is not None:
        life.spend(host)
    os._exit(0)  # skip cleanup: programs that are closing their dict are waiting for this process to exit


class _Lifetime:
    """Decides when the process exits."""

    def __init__(self, process: NodeProcess) -> None:
        self._process = process
        self._stop_by = inf
        self._left: list[socket.socket] = []
        """Connections to programs that are closing their dict. In each of these programs, `close` returns when the
        connection is closed. That happens when this process exits, or when another program turns out to be using the
        node."""
        for number in ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT"):
            signal.signal(getattr(signal, number), self._stop)

    def _stop(self, *_: object) -> None:
        self._stop_by = min(self._stop_by, clock() + STOP_WITHIN)

    def spend(self, host: OpenNode) -> None:
        """Run the node while it is needed, then close it."""
        until = clock() + GRACE
        while host.node.failure is None:
            with suppress(Empty):
                message, sock = self._process.gone.get(timeout=POLL_INTERVAL)
                if isinstance(message, msg.GiveWay) and sys.platform != "win32":
                    lock = [os.dup(each) for each in host.directory.lock.descriptors]
                    host.directory.lock.handed_over()
                    host.close()
                    socket.send_fds(sock, [b"!"], lock)
                    return
                self._left.append(sock)
                until = clock() + (GRACE if message is None else 0.0)
            users = self._process.users()
            # After a stop signal, wait only for programs in the same control group. Those in other groups start a
            # new node process when this one exits.
            if self._stop_by < inf:
                if clock() >= self._stop_by or _group("self") not in map(_group, users):
                    break
            elif users:
                while self._left:
                    self._left.pop().close()
            elif clock() >= until:
                break
        host.close()


def _group(process: object) -> bytes:
    """Return the control group of a process. systemd stops all processes of a group together. Without control groups,
    returns the same value for every process."""
    try:
        return Path(f"/proc/{process}/cgroup").read_bytes()
    except OSError:
        return b""
