"""`ValueCodec`: the one place where a dict converts its values to bytes and back."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from replidict.machine.codec import Codec, FaithfulCodec, quick_decoder, value_of
from replidict.node.arguments import encoded_pairs, encoded_value
from replidict.options import Options


class ValueCodec:
    """The program's codec, with the size limit for values, and with errors that name the key. A dict passes it on to
    its transactions, watches, queues and streams."""

    def __init__(self, codec: Codec, options: Options) -> None:
        self.codec, self._options = codec, options
        self.is_faithful = isinstance(codec, FaithfulCodec)
        """Whether the state machine understands the encoded values, so that it can compare and increment them."""
        self.decode: Callable[[object, bytes], Any] = partial(value_of, codec.decode)
        """Takes a key and its encoded value, and returns the value. Raises `DecodingError`."""
        self.decode_quickly = quick_decoder(codec)
        """Takes an encoded value, and returns the value. If it raises an exception, call `decode` instead."""

    def encode(self, value: object) -> bytes:
        """Encode a value. Raises `EncodingError` if it can't be stored or is too large."""
        return encoded_value(value, self.codec, self._options)

    def encode_pairs(self, pairs: Iterable[tuple[Any, Any]]) -> list[tuple[bytes, bytes]]:
        """Encode many values and their full keys. An `EncodingError` names the key."""
        return encoded_pairs(pairs, self.codec, self._options)
