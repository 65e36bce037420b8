"""Lets a node process use the codec of its programs, for the values that its network clients read and write.

A thread of each program with a custom codec converts values between that codec and the built-in one (see `relay`).
"""

from collections.abc import Callable
from typing import Any

from replidict.errors import CodecUnavailable, EncodingError, StorageError
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.messages import copy_messages as msg
from replidict.node.relays.relay import Relay
from replidict.runtime.threads import in_node_thread

CONVERT_TIMEOUT = 5.0
"""How long the node process waits for a program that offers its codec, and for that program's answer, in seconds."""


class RelayedCodec(Relay):
    """The codec of a node process, which asks one of its programs. Thread-safe."""

    def __init__(self) -> None:
        super().__init__()
        self.is_fully_labelled: Callable[[], bool] = bool
        """Returns whether every value without a label is the built-in codec's (see `custom_codec`)."""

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
        request = msg.Convert(data, to_stored=False, fully_labelled=self.is_fully_labelled())
        return DEFAULT_CODEC.decode(self._convert(request))

    def _convert(self, request: msg.Convert) -> bytes:
        """Have one of the attached programs convert a value with its codec. Raises `EncodingError` if that fails."""
        body = self.ask(msg.encode(request), CONVERT_TIMEOUT, CONVERT_TIMEOUT)
        if body is None:
            raise CodecUnavailable(
                f"it needs the codec= of a program that shares this node, and none has answered within "
                f"{CONVERT_TIMEOUT:g} s"
            )
        answer = msg.decode_converted(body)
        if answer.error:
            raise EncodingError(answer.error)
        return answer.data
