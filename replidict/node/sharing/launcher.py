"""How a program starts the node process of a shared dict. `node.sharing.node_process` describes that process."""

import json
import os
import socket
import sys
import time
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, override

from replidict.errors import ReplidictError
from replidict.fsm.values.codec import Codec
from replidict.messages import copy_messages as msg
from replidict.messages.failures import unpack
from replidict.node.lifecycle.node_runner import NodeRunner
from replidict.node.relays.discover_source import Source
from replidict.node.relays.offers import discover_answers
from replidict.node.serving.attached_processes import NodeProcessState
from replidict.node.sharing.node_process import ANSWER_MARK, LINK_VARIABLE, open_shared
from replidict.runtime.cleanup import closed_on_error
from replidict.runtime.fork_hooks import open_closed_in_child
from replidict.runtime.nonblocking import NO_SIGPIPE
from replidict.runtime.symlinks import FollowedPath
from replidict.runtime.threads import OWN_THREADS, CallInThread, clock
from replidict.signals import reraise_if_from_signal
from replidict.storage.directory import Directory
from replidict.transport import loopback
from replidict.transport.framing import frame

if TYPE_CHECKING or sys.platform != "win32":
    import fcntl

PAUSE = 0.02
"""How long a program waits before it looks for the node process again, in seconds."""

_SCRIPT = Path(__file__).parent
"""The folder with the `__main__.py` that the new interpreter runs."""

SEND_TIMEOUT = 60.0
"""How long a program waits for a new node process to read its settings, in seconds."""

STAND_BACK = 3.0
"""How long a program that has closed its node for another process waits before it starts one again, in seconds."""

_PASSED_ON = {"PYTHONHOME", "PYTHONPLATLIBDIR", "PYTHONUTF8", "PYTHONPYCACHEPREFIX", "PYTHONDONTWRITEBYTECODE"}
"""The `PYTHON...` environment variables that the new interpreter gets. Others could make it import the program's
modules, or wait at a prompt."""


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

    _forker_pid: int  # the id of the process that forks the node process, and then exits

    def __init__(
        self, command: list[str], directory: Directory, settings: msg.NodeSettings, source: Source | None
    ) -> None:
        """Start the process, and pass it the directory's lock. `command` is the result of `node_command`. `source` is
        the program's `discover=`, if that is a function. Raises `OSError` if the process can't be started."""
        self._path = directory.path
        self._output = b""
        self._discover = discover_answers(source or list)  # without a function, `list()` gives no addresses
        self._lookup: CallInThread[bytes] | None = None
        try:
            self._channel = open_closed_in_child(_Channel)
            with closed_on_error(self._channel):
                self._spawn(command, directory.link)
                self._send_setup(directory.lock.descriptors, settings)
        finally:
            directory.lock.handed_over()

    def _spawn(self, command: list[str], link: FollowedPath | None) -> None:
        """Start the process, with its end of the socket pair as all three of its standard streams."""
        if sys.platform == "win32":
            raise NotImplementedError
        environment = {
            name: text for name, text in os.environ.items() if not name.startswith("PYTHON") or name in _PASSED_ON
        }
        environment["PYINSTALLER_SUPPRESS_SPLASH_SCREEN"] = "1"
        if link is not None:
            environment[LINK_VARIABLE] = json.dumps([link.given, *link.routes], default=str)
        # Use a descriptor above 2, because 0 to 2 (the standard streams) are replaced in the new process. If this
        # program is a daemon that has closed its standard streams, the socket may have one of those numbers.
        child_fd = fcntl.fcntl(self._channel.theirs, fcntl.F_DUPFD_CLOEXEC, 3)
        try:
            as_streams = [(os.POSIX_SPAWN_DUP2, child_fd, stream_fd) for stream_fd in range(3)]
            arguments = [*command, str(self._path)]
            self._forker_pid = os.posix_spawn(
                command[0], arguments, environment, file_actions=as_streams, setsigmask=[]
            )
        finally:
            os.close(child_fd)
        self._channel.theirs.close()

    def _send_setup(self, lock: Sequence[int], settings: msg.NodeSettings) -> None:
        """Send the lock's descriptors, the folders to import from (preceded by their length), and the settings."""
        if sys.platform == "win32":
            raise NotImplementedError
        package = Path(__file__).parents[2]
        folders = [package, package.parent, *filter(os.path.isabs, sys.path)]
        import_path = os.fsencode("\0".join(map(str, folders)))
        # These errors mean that the new process has died. `is_over` will report the reason.
        with suppress(BrokenPipeError, ConnectionResetError):
            # Not `socket.send_fds`, which ignores its flags.
            lock_descriptors = socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", lock)
            self._channel.ours.sendmsg([len(import_path).to_bytes(4, "big")], [lock_descriptors], NO_SIGPIPE)
            self._channel.ours.sendall(import_path + frame(msg.encode(settings)), NO_SIGPIPE)

    def is_over(self, seconds: float = 0.0) -> bool:
        """Wait up to `seconds` for the process to open the node or die. Returns False if neither has happened yet.

        If the process could not open the node, raises the error that it reported.
        """
        has_all_output = self._read_output(seconds)
        if not has_all_output:
            return False
        self.close()
        printed_output, mark, reply = self._output.partition(ANSWER_MARK)
        if mark:
            answer = msg.decode_from_node(reply)
            assert isinstance(answer, msg.Reply)
            if answer.error:
                raise unpack(answer.error, answer.text)
        elif printed_output:
            why = printed_output.decode(errors="replace").strip()
            raise ReplidictError(f"{self._path}: the process that was to run the node has failed: {why}")
        return True

    def _read_output(self, seconds: float) -> bool:
        """Collect what the process sends. Returns True at its end, or False after `seconds` of silence."""
        self._channel.ours.settimeout(seconds)
        while True:
            self._answer_discover()
            try:
                if not (data := self._channel.ours.recv(65536)):
                    return True
                self._output += data
            except ConnectionResetError:
                pass  # the process exited before it had read all its input; its output can still be received
            except BlockingIOError, TimeoutError:
                reraise_if_from_signal()
                return False

    def _answer_discover(self) -> None:
        """Run `discover=` for a node that is being opened (see `StarterSource`), without waiting for the result."""
        request = msg.encode(msg.OfferDiscover())
        if frame(request) in self._output:
            self._output = self._output.replace(frame(request), b"")
            self._lookup = CallInThread(partial(self._discover, request), f"{OWN_THREADS}discover", calls_program=True)
        if self._lookup is not None and self._lookup.done():
            lookup = self._lookup
            self._lookup = None
            with suppress(OSError):  # raised if the process has exited, which `is_over` reports
                self._channel.ours.sendall(frame(lookup.result()), NO_SIGPIPE)

    def close(self) -> None:
        """Close the socket. The node process keeps running if it has opened the node."""
        self._channel.close()
        with suppress(ChildProcessError):  # raised if the program has already reaped this child, or ignores SIGCHLD
            os.waitpid(self._forker_pid, 0)


def reap(pid: int | None) -> None:
    """Wait up to `PAUSE` for a node process to exit, and reap it. It is a child of this process only if this process
    adopts orphans, as PID 1 in a container does. A child that exits later is left as a zombie."""
    if sys.platform == "win32":
        return
    deadline = clock() + PAUSE
    with suppress(ChildProcessError):
        while pid and os.waitpid(pid, os.WNOHANG) == (0, 0) and clock() < deadline:  # (0, 0): it is still running
            time.sleep(0.001)


def node_command() -> list[str] | None:
    """Return the command that starts a node process, without the directory, or None if this program can't start one."""
    if loopback.IS_USED:  # on Windows, the directory's lock can't be passed to another process
        return None
    if (option := getattr(sys, "_replidict_node_option", None)) is not None:  # set by the hook for PyInstaller
        return [sys.executable, option, "start"]
    if getattr(sys, "frozen", False) or "__compiled__" in globals():  # Nuitka sets only the latter
        return None
    if (interpreter := _find_interpreter()) is None:
        return None
    # -P and -S keep the script's folder and `site` out of the imports. The program sends its own path.
    return [interpreter, "-PS", str(_SCRIPT)]


def _find_interpreter() -> str | None:
    """Return the path of this Python's interpreter. `sys.executable` may instead be a server that embeds Python."""
    name = "python{}.{}".format(*sys.version_info)
    for path in (sys.executable, f"{sys.prefix}/bin/{name}", f"{sys.base_exec_prefix}/bin/{name}"):
        if os.path.basename(path or "").startswith("python") and os.access(path, os.X_OK):
            return path
    return None


class _StateInProgram(NodeProcessState):
    """The state of a node that has no main thread to take over connections."""

    def __init__(self, settings: msg.NodeSettings, give_way: Callable[[], None]) -> None:
        super().__init__(settings)
        self._give_way = give_way

    @override
    def take_over(self, message: msg.Leave | msg.GiveWay | None, sock: socket.socket) -> None:
        if isinstance(message, msg.GiveWay):
            self._give_way()
        sock.close()


class NodeInProgram:
    """The node of a shared dict, in a program that can't start a node process. The program attaches to it like
    all others. When the program closes its dict, one of the others takes over."""

    _runner: NodeRunner | None = None

    def __init__(self, directory: Directory, settings: msg.NodeSettings, codec: Codec, source: Source | None) -> None:
        """Open the node. Raises the same errors as `NodeRunner`, or `AttachOnlyError`."""
        self._lock = directory.lock
        self._stand_back_until = -inf
        self._runner = open_shared(directory, _StateInProgram(settings, self._give_way), codec, source)

    def _give_way(self) -> None:
        self._stand_back_until = inf
        self.close()

    def stands_back(self) -> bool:
        """Whether the node has given way, and the other process still needs time to lock the directory."""
        if self._stand_back_until == inf and not self._lock.descriptors:  # stopping may have taken long
            self._stand_back_until = clock() + STAND_BACK
        return clock() < self._stand_back_until

    def close(self) -> None:
        """Close the node, and all connections to it."""
        if self._runner is not None:  # otherwise it is still being opened, and the other process asks again
            self._runner.close()
