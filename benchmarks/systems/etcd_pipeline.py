"""A gRPC client that costs next to nothing, so that its figures show what etcd itself can do.

grpcio needs about as much CPU time as the three servers. This client encodes its requests before the clock starts,
keeps several in flight from one thread, and decodes no answer. It speaks only as much HTTP/2 (RFC 9113) as that takes:
a request must be under 48 kB, and an answer under 64 kB.
"""

import socket
import struct
from collections.abc import Iterable, Iterator
from itertools import count
from time import perf_counter
from typing import Any

from benchmarks.support.measure import summary
from benchmarks.support.processes import Failed

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_HEADER = struct.Struct(">IBI")
"""The length (three bytes) and the type (one byte), then the flags and the stream."""

MAX_FRAME_BYTES = 16_384
INITIAL_WINDOW = 65_535
LAST_STATIC_HEADER = 61

# Types of frames.
DATA = 0
HEADERS = 1
SETTINGS = 4
PING = 6
WINDOW_UPDATE = 8

# Flags.
ACK = 1
END_STREAM = 1
END_HEADERS = 4


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return FRAME_HEADER.pack(len(payload) << 8 | kind, flags, stream) + payload


def header_blocks(endpoint: str, method: str) -> Iterator[bytes]:
    """Yield the headers of each call. The first block adds them to HPACK's table, and the others refer to that."""
    headers = {
        b":method": b"POST",
        b":scheme": b"http",
        b":path": method.encode(),
        b":authority": endpoint.encode(),
        b"content-type": b"application/grpc",
        b"te": b"trailers",
    }
    yield b"".join(b"\x40%c%s%c%s" % (len(name), name, len(value), value) for name, value in headers.items())
    indexes = range(LAST_STATIC_HEADER + len(headers), LAST_STATIC_HEADER, -1)
    references = bytes(0x80 | index for index in indexes)
    while True:
        yield references


class Pipeline:
    """Calls of one method over one connection."""

    def __init__(self, sock: socket.socket, headers: Iterator[bytes]) -> None:
        self._socket = sock
        self._headers = headers
        self._streams = count(1, 2)
        self._send_window = INITIAL_WINDOW
        self._incoming = bytearray()
        self._outgoing = [PREFACE, frame(SETTINGS, 0, 0), frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 2**30))]
        self._start_times: dict[int, float] = {}
        self._answered: set[int] = set()
        self.latencies: list[float] = []

    def start(self, request: bytes) -> None:
        """Queue a call, which the next `wait` sends."""
        message = struct.pack(">BI", 0, len(request)) + request
        while self._send_window < len(message):
            self._exchange()
        self._send_window -= len(message)
        stream = next(self._streams)
        self._start_times[stream] = perf_counter()
        self._outgoing.append(frame(HEADERS, END_HEADERS, stream, next(self._headers)))
        for start in range(0, len(message), MAX_FRAME_BYTES):
            end = start + MAX_FRAME_BYTES
            flags = END_STREAM if end >= len(message) else 0
            self._outgoing.append(frame(DATA, flags, stream, message[start:end]))

    def wait(self, in_flight: int) -> None:
        """Wait until at most this many calls are in flight."""
        while len(self._start_times) > in_flight:
            self._exchange()

    def _exchange(self) -> None:
        if self._outgoing:
            self._socket.sendall(b"".join(self._outgoing))
            self._outgoing.clear()
        received = self._socket.recv(65_536)
        if not received:
            raise Failed("etcd closed the connection of the pipelining client")
        self._incoming += received
        while len(self._incoming) >= FRAME_HEADER.size:
            length_and_kind, flags, stream = FRAME_HEADER.unpack_from(self._incoming)
            length, kind = divmod(length_and_kind, 256)
            end = FRAME_HEADER.size + length
            if len(self._incoming) < end:
                break
            self._handle(kind, flags, stream, self._incoming[FRAME_HEADER.size : end])
            del self._incoming[:end]

    def _handle(self, kind: int, flags: int, stream: int, payload: bytearray) -> None:
        if kind == DATA:
            self._answered.add(stream)
        elif kind == HEADERS and flags & END_STREAM:
            if stream not in self._answered:  # a call that fails gets a status, but no message
                raise Failed("etcd refused a call of the pipelining client")
            self._answered.remove(stream)
            self.latencies.append(perf_counter() - self._start_times.pop(stream))
        elif kind == WINDOW_UPDATE and stream == 0:
            self._send_window += int.from_bytes(payload)
        elif kind == PING and not flags & ACK:
            self._outgoing.append(frame(PING, ACK, 0, bytes(payload)))
        elif kind == SETTINGS and not flags & ACK:
            self._outgoing.append(frame(SETTINGS, ACK, 0))


def run_calls(endpoint: str, method: str, requests: Iterable[bytes], in_flight: int, timeout: float) -> dict[str, Any]:
    """Call a method with each request, and return figures like those of `run_threads`. Raises if a call fails."""
    host, _, port = endpoint.rpartition(":")
    with socket.create_connection((host, int(port)), timeout) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        pipeline = Pipeline(sock, header_blocks(endpoint, method))
        start = perf_counter()
        for request in requests:
            pipeline.start(request)
            pipeline.wait(in_flight - 1)
        pipeline.wait(0)
        return summary(pipeline.latencies, perf_counter() - start) | {"errors": 0}
