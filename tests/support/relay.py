"""A relay on loopback that stands between a caller and a node, records their bytes, and may interfere."""

import socket
import threading
from collections.abc import Callable
from contextlib import suppress

import msgspec

from replidict.addresses import split_address
from replidict.security.tls import tls_context
from replidict.transport.certificate import make_certificate
from replidict.transport.framing import frame

Edit = Callable[[list], list]
"""Changes the fields of a `Hello`."""


def read_frame(sock: socket.socket) -> bytes:
    """Return the body of the next frame. Raises `OSError` if the connection ends first."""

    def read(count: int) -> bytes:
        data = b""
        while len(data) < count:
            if not (part := sock.recv(count - len(data))):
                raise ConnectionResetError
            data += part
        return data

    return read(int.from_bytes(read(4), "big"))


class Relay:
    """Passes on connections to `target`, as a context manager. `edits` change the caller's `Hello` and the node's. With
    `ends_tls`, it ends the caller's TLS with a certificate of its own, and begins another towards the node."""

    def __init__(self, target: str, edits: tuple[Edit, Edit] = (list, list), ends_tls: bool = False) -> None:
        self._target = split_address(target)
        self._edits = edits
        self._ends_tls = ends_tls
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.recorded: list[tuple[bytearray, bytearray]] = []
        """For each connection, what the relay has seen from the caller, and from the node."""
        self._sockets: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self._closing = False

    @property
    def seen(self) -> bytes:
        return b"".join(b"".join(both) for both in self.recorded)

    def __enter__(self) -> Relay:
        self._start(self._accept)
        return self

    def __exit__(self, *exception: object) -> None:
        self._closing = True
        with suppress(OSError):
            socket.create_connection(self._listener.getsockname()).close()
        for thread in self._threads:  # the list may grow meanwhile
            while thread.is_alive():
                _shut(*self._sockets)
                thread.join(0.01)
        for sock in (self._listener, *self._sockets):
            sock.close()

    def _start(self, function: Callable[..., None], *arguments: object) -> None:
        thread = threading.Thread(target=function, args=arguments)
        thread.start()
        self._threads.append(thread)

    def _keep(self, sock: socket.socket) -> socket.socket:
        self._sockets.append(sock)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock

    def _accept(self) -> None:
        while not self._closing:
            self._start(self._serve, self._keep(self._listener.accept()[0]))

    def _serve(self, caller: socket.socket) -> None:
        self.recorded.append(records := (bytearray(), bytearray()))
        try:
            node = self._keep(socket.create_connection(self._target))
            for source, sink, edit, record in zip((caller, node), (node, caller), self._edits, records, strict=True):
                record += frame(msgspec.msgpack.encode(edit(msgspec.msgpack.decode(read_frame(source)))))
                sink.sendall(record)
            if self._ends_tls:
                caller = self._keep(make_certificate().context.wrap_socket(caller, server_side=True))
                node = self._keep(tls_context(server=False).wrap_socket(node))
                for source, sink, record in zip((caller, node), (node, caller), records, strict=True):
                    record += (framed := frame(read_frame(source)))  # the caller's proof, then the node's answer
                    sink.sendall(framed)
            else:
                self._start(_carry, node, caller, records[1])
                _carry(caller, node, records[0])
        except OSError:
            _shut(caller)


def _carry(source: socket.socket, sink: socket.socket, record: bytearray) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            record += data
            sink.sendall(data)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_WR)


def _shut(*sockets: socket.socket) -> None:
    for sock in sockets:
        with suppress(OSError):
            socket.socket.shutdown(sock, socket.SHUT_RDWR)
