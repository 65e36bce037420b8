"""Lets a node process use the codec of its programs, for the values that its network clients read and write.

The node process never imports a program's code. Instead, each program with a custom codec opens a second connection to
it, on which a thread of the program converts values between that codec and the built-in one. This thread needs no copy
of the dict, so it also runs in a program that has opened the dict but never used it.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from traceback import format_exception_only
from typing import Any

from replidict.errors import EncodingError, ReplidictError, StorageError, printable
from replidict.machine.codec import DEFAULT_CODEC, Codec
from replidict.machine.custom_codec import LabelledCodec
from replidict.protocol import attach_messages as msg
from replidict.threads import OWN_THREADS, OwnThread, in_node_thread
from replidict.transport import unix
from replidict.transport.framing import frame

CONVERT_TIMEOUT = 5.0
"""How long the node process waits for a program that offers its codec, and for that program's answer, in seconds."""


class RelayedCodec:
    """The codec of a node process, which asks one of its programs. Thread-safe."""

    def __init__(self) -> None:
        self._idle: SimpleQueue[socket.socket] = SimpleQueue()
        self.is_fully_labelled: Callable[[], bool] = bool
        """Asks the node's copy of the dict (see `custom_codec`)."""

    def add(self, sock: socket.socket) -> None:
        """Take over the connection of a program that offers its codec, and close those of programs that are gone."""
        with suppress(Empty):
            for _ in range(self._idle.qsize()):
                other = self._idle.get_nowait()
                if _is_open(other):
                    self._idle.put(other)
                else:
                    other.close()
        self._idle.put(sock)

    def encode(self, value: Any, /) -> bytes:
        """Return the labelled bytes of the programs' codec."""
        return self._convert(msg.Convert(DEFAULT_CODEC.encode(value), to_stored=True))

    def decode(self, data: bytes, /) -> Any:
        """Return the value that the programs' codec decodes."""
        if in_node_thread():  # only log entries of release 0.1.0 need the codec there
            raise StorageError(
                "the process that runs this node does not have the codec= of its programs. Open the directory once "
                "with share=False and that codec"
            )
        return DEFAULT_CODEC.decode(self._convert(msg.Convert(data, False, self.is_fully_labelled())))

    def _convert(self, request: msg.Convert) -> bytes:
        while True:
            try:
                sock = self._idle.get(timeout=CONVERT_TIMEOUT)
            except Empty:
                raise EncodingError(
                    f"it needs the codec= of a program that shares this node, and none has answered within "
                    f"{CONVERT_TIMEOUT:g} s"
                ) from None
            body = b""
            with suppress(OSError):  # raised if the program has exited, or hangs
                body = unix.ask(sock, msg.encode(request), CONVERT_TIMEOUT)
            if body:
                self._idle.put(sock)
                answer = msg.decode_converted(body)
                if answer.error:
                    raise EncodingError(answer.error)
                return answer.data
            sock.close()


def _is_open(sock: socket.socket) -> bool:
    """Whether the other end of an idle connection is still there."""
    sock.setblocking(False)
    try:
        return bool(sock.recv(1, socket.MSG_PEEK))
    except OSError as error:
        return isinstance(error, BlockingIOError)


class CodecOffer:
    """The thread in a program that converts values for one node process. It exits when that process does."""

    def __init__(self, directory: Path, codec: Codec) -> None:
        """Start the thread. Raises `RuntimeError` if that is impossible."""
        self._directory = directory
        self._fully_labelled = self._stopped = False
        self._codec = LabelledCodec(codec, lambda: self._fully_labelled)
        self._sock: socket.socket | None = None
        self.thread = OwnThread(self._run, f"{OWN_THREADS}codec")
        self.thread.start()

    def stop(self) -> None:
        """Make the thread exit, without waiting for it."""
        self._stopped = True  # set this before reading `_sock`; `_serve` does the reverse
        if self._sock is not None:
            with suppress(OSError):
                self._sock.shutdown(socket.SHUT_RDWR)

    def _run(self) -> None:
        with suppress(OSError, ReplidictError):  # raised if the node process is gone
            while self._serve():
                pass

    def _serve(self) -> bool:
        """Answer the requests of one connection. Returns whether to connect again, because the node process has given
        up on an answer that took too long."""
        with unix.call(self._directory) as sock:
            self._sock = sock
            sock.setblocking(True)
            if self._stopped:
                return False
            sock.sendall(frame(msg.encode(msg.OfferCodec())))
            while body := unix.receive(sock):
                answer = self._answer(msg.decode_convert(body))
                try:
                    sock.sendall(frame(msg.encode(answer)))
                except OSError:
                    return not self._stopped
        return False

    def _answer(self, request: msg.Convert) -> msg.Converted:
        self._fully_labelled = request.fully_labelled
        source, target = (DEFAULT_CODEC, self._codec) if request.to_stored else (self._codec, DEFAULT_CODEC)
        try:
            return msg.Converted(target.encode(source.decode(request.data)))
        except Exception as error:  # noqa: BLE001 -- a program's codec may raise anything
            why = str(error) if isinstance(error, EncodingError) else "".join(format_exception_only(error)).strip()
            return msg.Converted(b"", printable(why) or type(error).__name__)
