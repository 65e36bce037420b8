"""Connections between processes on the same machine, through a Unix socket in the node's directory. On Windows, a
port takes the place of that socket (see `loopback`), and the connections are used in the same way.

Rules:

1. The socket's mode is set to 0600 before it is renamed into place. The process at the other end of a connection must
   have the same user id, as reported by the operating system.
2. If a killed process has left its socket behind, the next process that listens replaces it in one atomic step.
3. Only `ask`, `receive` and `leave` block. A `UnixConnection` that has failed is only marked as `dead`.
   Its owner closes it later, and never during a poll.
4. A forked child closes these sockets. Otherwise the child would keep a connection open after its parent has died, and
   the process at the other end would not notice the death.
"""

import os
import socket
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
lazy import tempfile

from replidict.errors import StorageError
from replidict.options import FRAME_MAX
from replidict.runtime import nonblocking
from replidict.runtime.cleanup import closed_on_error
from replidict.runtime.fork_hooks import open_closed_in_child
from replidict.runtime.nonblocking import NO_SIGPIPE
from replidict.runtime.operating_system import DIRECTORY, peer_of, system_timeout, user_id
from replidict.runtime.threads import clock
from replidict.signals import ignoring
from replidict.transport import loopback
from replidict.transport.framing import FrameReader, WireError, frame
from replidict.transport.sockets import receive_exactly
lazy from replidict.runtime.poller import POLL_EVENT_TYPE, Poller  # the command starts faster without it

NAME = "attach"
"""The name of the socket in a node's directory."""

PATH_MAX = 100
"""The longest socket path to use, in bytes. Linux accepts up to 107, and other systems up to 103."""

TEMPORARY_MAX = PATH_MAX - len(f"/replidict-12345678/d/{NAME}.new")
"""The longest path of a temporary folder for which the result of `_linked` is short enough, in bytes."""

READ_BYTES = 64 * 1024
"""How many bytes are read from a socket at once."""

FULL_BYTES = 1024 * 1024
"""While more bytes than this are waiting to be sent, the owner of a connection should not queue any more."""

LEAVE_WITHIN = 3.0
"""How long the last user of a node process waits until that has released the directory, in seconds."""

BACKLOG = 128


@contextmanager
def _short_path(directory: Path, name: str) -> Iterator[str]:
    """Yield a path to the file `name` in `directory` that is short enough for a socket. Raises `OSError` if there is
    none."""
    path = str(directory / name)
    if len(os.fsencode(path)) <= PATH_MAX:
        yield path
        return
    descriptor = os.open(directory, os.O_RDONLY | DIRECTORY)
    try:
        if os.path.isdir(f"/proc/self/fd/{descriptor}"):
            yield f"/proc/self/fd/{descriptor}/{name}"
        else:
            with _linked(directory) as link:
                yield str(link / name)
    finally:
        os.close(descriptor)


@contextmanager
def _linked(directory: Path) -> Iterator[Path]:
    """Yield a short path of a temporary link to a directory. No other user can replace the link."""
    parent = tempfile.gettempdir()
    if len(os.fsencode(parent)) > TEMPORARY_MAX:
        parent = "/tmp"
    with tempfile.TemporaryDirectory(prefix="replidict-", dir=parent) as folder:
        link = Path(folder, "d")
        link.symlink_to(directory.absolute())
        yield link


def listen(directory: Path) -> socket.socket:
    """Create a non-blocking socket that listens in this directory, and return it. The caller must have locked the
    directory. Raises `OSError` if the socket can't be created."""
    temporary_name = f"{NAME}.new"
    (directory / temporary_name).unlink(missing_ok=True)
    with closed_on_error(_socket()) as sock:
        with _short_path(directory, temporary_name) as path:
            sock.bind(path)
        os.chmod(directory / temporary_name, 0o600)
        sock.setblocking(False)
        sock.listen(BACKLOG)
        os.rename(directory / temporary_name, directory / NAME)  # atomically replaces the socket of a killed process
    return sock


class UnixEntrance:
    """The socket of a node's directory. Only the node's thread may use it."""

    def __init__(
        self, directory: Path, admit: Callable[[socket.socket, int | None], None], warn: Callable[[str], None]
    ) -> None:
        """Listen in a directory that the caller has locked. `admit` gets each connection that passes `check`, with the
        id of its process if that is known. `warn` is told why one is refused. Raises `OSError` on failure."""
        self._admit = admit
        self._warn = warn
        self._path = directory / NAME
        with closed_on_error(listen(directory)) as self.listener:
            self._socket_stat = self._path.stat()

    def check(self, sock: socket.socket) -> None:
        """Admit a new caller if it runs as the same user, and otherwise refuse it. Raises `OSError` if the connection
        has failed."""
        uid, pid = peer_of(sock)
        if uid == user_id():
            self._admit(sock, pid)
        else:
            self._warn(f"refused process {pid} of user {uid}: only this node's own user may attach")
            sock.close()

    def close(self) -> None:
        """Stop listening."""
        self.listener.close()
        with suppress(OSError):  # the next node replaces the socket
            if os.path.samestat(self._path.stat(), self._socket_stat):  # otherwise, the socket belongs to a newer node
                self._path.unlink()


def call(directory: Path) -> socket.socket:
    """Connect to the process that listens in a directory. Raises `OSError` if there is none, or `StorageError` if that
    process belongs to another user."""
    if loopback.IS_USED:
        return loopback.call(directory)
    with closed_on_error(_socket()) as sock:
        sock.setblocking(False)
        with _short_path(directory, NAME) as path:
            sock.connect(path)
        uid, _ = peer_of(sock)
        if uid != user_id():
            raise StorageError(f"{directory / NAME} belongs to another user ({uid}): share a directory of your own")
    return sock


def ask(sock: socket.socket, body: bytes, seconds: float) -> bytes:
    """Send a frame, and wait for the answer. Returns the answer's body, or empty bytes if the other end closes the
    connection first. Raises `OSError` if the connection fails or the other end is silent for `seconds`."""
    sock.settimeout(system_timeout(seconds))
    sock.sendall(frame(body), NO_SIGPIPE)
    return receive(sock)


def receive(sock: socket.socket) -> bytes:
    """Wait for a frame, and return its body, or empty bytes if the other end closes the connection first."""
    size = int.from_bytes(receive_exactly(sock, 4), "big")
    answer = receive_exactly(sock, size)
    return answer if len(answer) == size else b""


def leave(sock: socket.socket, seconds: float) -> None:
    """Stop sending, wait up to `seconds` for the other end to close the connection, and then close this end."""
    deadline = clock() + seconds
    with suppress(OSError):
        sock.shutdown(socket.SHUT_WR)
    with sock, ignoring(OSError):
        while True:
            sock.settimeout(max(deadline - clock(), 0.0))
            if not sock.recv(READ_BYTES):
                return


def accept(listener: socket.socket) -> socket.socket:
    """Accept the next connection, and return its socket. Raises `OSError` if none is pending or accepting fails. Also
    raises it rather than wait for another thread, because a signal handler in that thread may be waiting for the
    node."""
    return open_closed_in_child(lambda: listener.accept()[0], wait=False)


def _socket() -> socket.socket:
    if sys.platform == "win32":
        raise NotImplementedError
    return open_closed_in_child(lambda: socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))


def process_at(sock: socket.socket) -> int | None:
    """Return the id of the process at the other end, or None if the operating system doesn't report it."""
    return None if loopback.IS_USED else peer_of(sock)[1]


class UnixConnection:
    """One end of a connection, which sends and receives whole frames."""

    def __init__(
        self,
        sock: socket.socket,
        poller: Poller,
        on_message: Callable[[bytearray], None],
        on_activity: Callable[[], None] = lambda: None,
    ) -> None:
        """`on_message` is called with the body of each received frame. If it raises `WireError`, the connection fails.
        `on_activity` is called each time queued data has been sent, and when the connection has failed, so that the
        owner can react."""
        self.sock = sock
        self._poller = poller
        self._on_message = on_message
        self._on_activity = on_activity
        self._fd = sock.fileno()
        self._buffer = nonblocking.Buffer(READ_BYTES)
        self._reader = FrameReader(FRAME_MAX)
        self._frames: deque[bytes | memoryview] = deque()
        self.queued = 0
        """The number of bytes that are waiting to be sent."""
        self.dead = False
        self.why = "the other end has closed it"
        self._awaits_writable = False
        self._watch()

    def _watch(self) -> None:
        mask = POLL_EVENT_TYPE.READ | POLL_EVENT_TYPE.ERROR | (POLL_EVENT_TYPE.WRITE if self._awaits_writable else 0)
        self._poller.subscribe(self._fd, self._on_event, mask)

    def _on_event(self, fd: int, mask: int) -> None:
        """Handle a poll's event: write, read, and then tell the owner if the socket was writable or has failed."""
        if self.dead:
            return
        if mask & POLL_EVENT_TYPE.WRITE:
            self.flush()
        if mask & (POLL_EVENT_TYPE.READ | POLL_EVENT_TYPE.ERROR):
            self._read()
        if self.dead or mask & POLL_EVENT_TYPE.WRITE:
            self._on_activity()

    def _read(self) -> None:
        """Read once from the socket, and pass on the complete frames."""
        try:
            data = self._buffer.receive(self.sock, READ_BYTES)
            if not data:
                self.dead = True
                return
            for body in self._reader.cut(data):
                self._on_message(body)
                if self.dead:
                    return
        except BlockingIOError:
            pass
        except (OSError, WireError) as error:
            self.end(str(error))

    def send(self, body: bytes) -> None:
        """Send a frame now, or queue it until the operating system accepts it."""
        self._frames.append(frame(body))
        self.queued += len(body) + 4
        if not self._awaits_writable:
            self.flush()

    @property
    def full(self) -> bool:
        """Whether the send queue is full. If so, the owner should stop adding to it."""
        return self.queued > FULL_BYTES

    def flush(self) -> None:
        """Send as much of the queue as the operating system accepts now."""
        try:
            while self._frames and not self.dead:
                first_frame = self._frames[0]
                sent = nonblocking.send(self.sock, first_frame)
                self.queued -= sent
                if sent == len(first_frame):
                    self._frames.popleft()
                else:
                    self._frames[0] = memoryview(first_frame)[sent:]
        except BlockingIOError, BrokenPipeError, ConnectionResetError:
            pass  # if the other end has closed the connection, `_read` notices that after reading its last frames
        except OSError as error:
            self.end(str(error))
        if self._awaits_writable != bool(self._frames) and not self.dead:
            self._awaits_writable = not self._awaits_writable
            self._watch()

    def end(self, why: str) -> None:
        """Mark the connection as dead. `why` is the reason."""
        self.dead = True
        self.why = why

    def detach(self) -> socket.socket:
        """Stop using the connection, and return its open socket."""
        self.dead = True
        if self._fd >= 0:
            # Replace the callback before unsubscribing: PySyncObj's poller keeps a reference to the last callback, and
            # would thus keep this object and its queue in memory.
            self._poller.subscribe(self._fd, ignore, POLL_EVENT_TYPE.ERROR)
            self._poller.unsubscribe(self._fd)
            self._fd = -1
        self._on_message = ignore
        return self.sock

    def close(self) -> None:
        """Close the connection."""
        self.detach().close()


def ignore(*_: object) -> None:
    """Do nothing."""
