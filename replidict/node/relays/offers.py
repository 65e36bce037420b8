"""Runs a program's codec and `discover=` function for the node process. `node.relays.relay` is the other side."""

import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from traceback import format_exception_only

from replidict.errors import EncodingError, ReplidictError
from replidict.fsm.values.codec import DEFAULT_CODEC, Codec
from replidict.fsm.values.custom_codec import LabelledCodec
from replidict.messages import copy_messages as msg
from replidict.node.relays.discover_source import Lookups, Source, call_source
from replidict.runtime.nonblocking import NO_SIGPIPE
from replidict.runtime.threads import OWN_THREADS, OwnThread
from replidict.text import printable
from replidict.transport import unix
from replidict.transport.framing import frame


class Offer:
    """The thread in a program that answers the requests of one node process. It exits when that process does."""

    def __init__(self, directory: Path, offer: msg.OfferCodec | msg.OfferDiscover, answer: Callable[[bytes], bytes]):
        """Start the thread. Raises `RuntimeError` if that is impossible. `answer` must not raise."""
        self._directory = directory
        self._offer = offer
        self._answer = answer
        self._stopped = False
        self._sock: socket.socket | None = None
        self.thread = OwnThread(self._run, f"{OWN_THREADS}relay", calls_program=True)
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
        """Connect to the node process, and answer its requests until the connection ends. Returns whether to connect
        again. That is the case if an answer can't be sent, because the node process disconnects a program that is too
        slow."""
        with unix.call(self._directory) as sock:
            self._sock = sock
            sock.setblocking(True)
            if self._stopped:  # `stop` may have run before `_sock` was set
                return False
            sock.sendall(frame(msg.encode(self._offer)), NO_SIGPIPE)
            while body := unix.receive(sock):
                answer = self._answer(body)
                try:
                    sock.sendall(frame(answer), NO_SIGPIPE)
                except OSError:
                    return not self._stopped
        return False


class ValueConverter:
    """Converts values between a program's codec and the built-in one, for the node process (see `RelayedCodec`)."""

    def __init__(self, codec: Codec) -> None:
        self._fully_labelled = False
        self._codec = LabelledCodec(codec, lambda: self._fully_labelled)

    def __call__(self, body: bytes) -> bytes:
        """Return the answer to a request."""
        request = msg.decode_convert(body)
        self._fully_labelled = request.fully_labelled
        source, target = (DEFAULT_CODEC, self._codec) if request.to_stored else (self._codec, DEFAULT_CODEC)
        try:
            answer = msg.Converted(target.encode(source.decode(request.data)))
        except Exception as error:  # noqa: BLE001 -- a program's codec may raise anything
            why = str(error) if isinstance(error, EncodingError) else "".join(format_exception_only(error)).strip()
            answer = msg.Converted(b"", printable(why) or type(error).__name__)
        return msg.encode(answer)


def discover_answers(source: Source) -> Callable[[bytes], bytes]:
    """Return the function with which a program answers `RelayedSource`. It answers even while `source` hangs."""
    lookups = Lookups(partial(call_source, source))
    return lambda request: msg.encode(msg.Discovered(*lookups.result()))
