"""Lets a node process use the codec of its programs, for the values that its network clients read and write.

A thread of each program with a custom codec converts values between that codec and the built-in one (see `relay`).
"""

from __future__ import annotations

from collections.abc import Callable
from traceback import format_exception_only
from typing import Any

from replidict.errors import EncodingError, StorageError, printable
from replidict.machine.codec import DEFAULT_CODEC, Codec
from replidict.machine.custom_codec import LabelledCodec
from replidict.protocol import attach_messages as msg
from replidict.server.relay import Relay
from replidict.threads import in_node_thread

CONVERT_TIMEOUT = 5.0
"""How long the node process waits for a program that offers its codec, and for that program's answer, in seconds."""


class RelayedCodec(Relay):
    """The codec of a node process, which asks one of its programs. Thread-safe."""

    def __init__(self) -> None:
        super().__init__()
        self.is_fully_labelled: Callable[[], bool] = bool
        """Asks the node's copy of the dict (see `custom_codec`)."""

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
        body = self.ask(msg.encode(request), CONVERT_TIMEOUT, CONVERT_TIMEOUT)
        if body is None:
            raise EncodingError(
                f"it needs the codec= of a program that shares this node, and none has answered within "
                f"{CONVERT_TIMEOUT:g} s"
            )
        answer = msg.decode_converted(body)
        if answer.error:
            raise EncodingError(answer.error)
        return answer.data


class ValueConverter:
    """A program's side of the relay."""

    def __init__(self, codec: Codec) -> None:
        self._fully_labelled = False
        self._codec = LabelledCodec(codec, lambda: self._fully_labelled)

    def __call__(self, request: bytes) -> bytes:
        """Return the answer to a request."""
        return msg.encode(self._answer(msg.decode_convert(request)))

    def _answer(self, request: msg.Convert) -> msg.Converted:
        self._fully_labelled = request.fully_labelled
        source, target = (DEFAULT_CODEC, self._codec) if request.to_stored else (self._codec, DEFAULT_CODEC)
        try:
            return msg.Converted(target.encode(source.decode(request.data)))
        except Exception as error:  # noqa: BLE001 -- a program's codec may raise anything
            why = str(error) if isinstance(error, EncodingError) else "".join(format_exception_only(error)).strip()
            return msg.Converted(b"", printable(why) or type(error).__name__)
