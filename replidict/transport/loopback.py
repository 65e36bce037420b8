"""Replaces the Unix socket in a node's directory on Windows, with a TCP port on loopback and a file that holds a key.

Rules:

1. The file has the port and a random key, which is new for each listener. Only the node's user and administrators
   may read it, even if others may read the directory: whoever attaches can write, and learns the cluster's secret.
2. Both sides prove that they have the key as `proofs` describes, before any message is sent. The caller needs that as
   well, because any program may have taken the port of a node that was killed. Nothing is encrypted: the traffic never
   leaves the machine, and nobody can get between two sockets on loopback.
3. The file is overwritten and emptied in place. Windows would refuse to replace or remove it while a caller reads it.

    caller                          listener
             <--------------------- nonce
    nonce, proof ----------------->
             <--------------------- proof
"""

import hmac
import secrets
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from replidict.runtime.cleanup import closed_on_error
from replidict.runtime.nonblocking import NO_SIGPIPE
from replidict.runtime.operating_system import open_secret
from replidict.runtime.threads import clock
from replidict.transport.proofs import Side, sides_of, transcript_of
from replidict.transport.sockets import dial, listener_at, receive_exactly
lazy from replidict.runtime.poller import POLL_EVENT_TYPE, Poller  # the command starts faster without it

IS_USED = sys.platform == "win32"
"""Whether dicts are shared in this way. Tests set it on other systems, too."""

NAME = "attach.key"
"""The name of the file in a node's directory."""

HOST = "127.0.0.1"

SIZE = 32
"""The length of the key, of a nonce and of a proof, in bytes."""

_RECORD = struct.Struct(f"!H{SIZE}s")  # the port and the key

CONNECT_WITHIN = 0.5
"""How long a caller waits for the connection, in seconds. Windows takes longer to report that a port is closed."""

PROVE_WITHIN = 3.0
"""How long each side waits for the other one's proof, in seconds."""

UNPROVEN_MAX = 128
"""How many connections may be waiting to authenticate. Beyond that, those that came first are disconnected."""


def _sides(key: bytes, callers_nonce: bytes, listeners_nonce: bytes) -> tuple[Side, Side]:
    return sides_of(key, transcript_of([callers_nonce, listeners_nonce]))


def call(directory: Path) -> socket.socket:
    """Return a non-blocking connection to the node of a directory. Raises `OSError` if no node proves that it has the
    key. Unlike a call to a Unix socket, this waits for the node's thread."""
    record = (directory / NAME).read_bytes()
    if len(record) != _RECORD.size:
        raise ConnectionRefusedError(f"no node is listening in {directory}")
    port, key = _RECORD.unpack(record)
    nonce = secrets.token_bytes(SIZE)
    with closed_on_error(dial((socket.AF_INET, (HOST, port)), CONNECT_WITHIN)) as sock:
        sock.settimeout(PROVE_WITHIN)
        ours, theirs = _sides(key, nonce, receive_exactly(sock, SIZE))
        sock.sendall(nonce + ours.proof, NO_SIGPIPE)
        if not hmac.compare_digest(receive_exactly(sock, SIZE), theirs.proof):
            raise ConnectionRefusedError(f"the process at port {port} does not have the key in {directory / NAME}")
        sock.setblocking(False)
    return sock


@dataclass
class _Caller:
    """A connection whose proof has not arrived yet."""

    sock: socket.socket
    deadline: float
    nonce: bytes = field(default_factory=partial(secrets.token_bytes, SIZE))
    received: bytes = b""


class LoopbackEntrance:
    """The port of a node's directory. Only the node's thread may use it."""

    def __init__(
        self,
        directory: Path,
        admit: Callable[[socket.socket, int | None], None],
        warn: Callable[[str], None],
        poller: Poller,
    ) -> None:
        """Listen. The first arguments are those of `UnixEntrance`. Raises `OSError` on failure."""
        self._poller = poller
        self._admit = admit
        self._warn = warn
        self._key = secrets.token_bytes(SIZE)
        self._callers: dict[int, _Caller] = {}  # by file descriptor, in the order of their arrival
        with closed_on_error(listener_at(socket.AF_INET, (HOST, 0))) as self.listener:
            _, port = self.listener.getsockname()
            self._file = open_secret(directory / NAME)
            with closed_on_error(self._file):
                self._file.write(_RECORD.pack(port, self._key))

    def check(self, sock: socket.socket) -> None:
        """Ask a new caller for its proof. Raises `OSError` if the connection has failed."""
        caller = _Caller(sock, clock() + PROVE_WITHIN)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.sendall(caller.nonce, NO_SIGPIPE)
        self._callers[sock.fileno()] = caller
        self._poller.subscribe(sock.fileno(), self._receive_proof, POLL_EVENT_TYPE.READ | POLL_EVENT_TYPE.ERROR)

    def _receive_proof(self, fd: int, mask: int) -> None:
        """Read more of a caller's nonce and proof, and check them once they are complete."""
        if (caller := self._callers.get(fd)) is None:
            return
        try:
            data = caller.sock.recv(2 * SIZE - len(caller.received))
        except BlockingIOError:
            return
        except OSError:
            data = b""
        caller.received += data
        if not data:
            self._stop_waiting(fd).close()
        elif len(caller.received) == 2 * SIZE:
            self._check_proof(self._stop_waiting(fd), caller)

    def _check_proof(self, sock: socket.socket, caller: _Caller) -> None:
        """Admit a caller that proves to have the key, and send it this side's proof. Refuse any other."""
        theirs, ours = _sides(self._key, caller.received[:SIZE], caller.nonce)
        if not hmac.compare_digest(caller.received[SIZE:], theirs.proof):
            self._warn(f"refused a process of this machine: it does not have the key in {self._file.name}")
            sock.close()
            return
        with suppress(OSError):  # the connection's next owner notices that it has failed
            sock.sendall(ours.proof, NO_SIGPIPE)
        self._admit(sock, None)  # the id of its process is unknown

    def _stop_waiting(self, fd: int) -> socket.socket:
        """Stop waiting for a caller's proof, and return its socket."""
        self._poller.unsubscribe(fd)
        return self._callers.pop(fd).sock

    def step(self) -> None:
        """Disconnect callers whose proof has timed out, and the oldest ones if there are too many. Don't call this
        during a poll."""
        for fd, caller in list(self._callers.items()):
            if len(self._callers) > UNPROVEN_MAX or clock() >= caller.deadline:
                self._stop_waiting(fd).close()

    def close(self) -> None:
        """Stop listening."""
        with suppress(OSError), self._file:  # the next node overwrites the file
            self._file.truncate(0)
        self.listener.close()
        for fd in list(self._callers):
            self._stop_waiting(fd).close()
