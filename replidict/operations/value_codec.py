"""`ValueCodec`: the one place where a dict converts its values to bytes and back."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from typing_extensions import override

from replidict.errors import DecodingError, EncodingError, brief
from replidict.machine.codec import Codec, FaithfulCodec, quick_decoder, value_of, without_label
from replidict.operations.arguments import encoded_pairs, encoded_value
from replidict.operations.conversion import Converter, converter_for
from replidict.operations.keyspace import Keyspace
from replidict.operations.plain_data import Mismatch
from replidict.options import Options

_NO_KEY: Final = object()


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
        self.converter: Converter | None = None
        """The converter for `type=`, or None if the values are stored as they are."""

    def for_view(self, keyspace: Keyspace, kind: Any = None, entries: str = "") -> ValueCodec:
        """Return the codec for a view, such as a sub-dict. Raises `TypeError` if the type is not supported.

        Args:
            keyspace: The keyspace of the keys that the view passes to the codec.
            kind: The view's `type=`. None stands for this codec's type, and `Any` for no type.
            entries: The full prefix, if the view is a queue or a stream.
        """
        if kind is Any or kind is object:
            return ValueCodec(self.codec, self._options)
        converter = self.converter if kind is None else converter_for(kind)
        return self if converter is None else TypedCodec(self.codec, converter, keyspace, entries)

    def encode(self, value: object, key: object = _NO_KEY) -> bytes:
        """Encode a value. Raises `EncodingError` if it can't be stored or is too large. `key` is for the message."""
        return encoded_value(value, self.codec, self._options)

    def encode_pairs(self, pairs: Iterable[tuple[Any, Any]]) -> list[tuple[bytes, bytes]]:
        """Encode many values and their full keys. An `EncodingError` names the key."""
        return encoded_pairs(pairs, self.codec, self._options)


class TypedCodec(ValueCodec):
    """The codec of a view with `type=`. The program's codec gets and returns plain data."""

    def __init__(self, codec: Codec, converter: Converter, keyspace: Keyspace, entries: str) -> None:
        super().__init__(codec, keyspace.options)
        self._converter, self._keyspace, self._entries = converter, keyspace, entries
        # Different plain data can be equal values, and a sum may not fit the type. Only this process can tell.
        self.is_faithful = False
        self.converter = converter
        # These refer to no method, because a reference cycle would keep the state machine in memory after `close`.
        self.decode = partial(_decode, codec, converter, keyspace)
        self.decode_quickly = lambda data: converter.load(codec.decode(data))

    @override
    def encode(self, value: object, key: object = _NO_KEY) -> bytes:
        try:
            data = super().encode(self._converter.dump(value))
            self._converter.check(value, self.codec.decode(data))
        except (Mismatch, EncodingError) as error:
            where = brief(self._entries) if key is _NO_KEY else f"key {brief(self._keyspace.full_key(key))}"
            why = f"does not fit {self._converter.name}" if isinstance(error, Mismatch) else "can't be stored"
            raise EncodingError(f"the value for {where} {why}: {error}") from error
        return data

    @override
    def encode_pairs(self, pairs: Iterable[tuple[Any, Any]]) -> list[tuple[bytes, bytes]]:
        whole = self._keyspace.whole
        encode = self.for_view(whole).encode
        return [(whole.encode(key), encode(value, key)) for key, value in pairs]


def _decode(codec: Codec, converter: Converter, keyspace: Keyspace, key: object, data: bytes) -> Any:
    plain = value_of(codec.decode, key, data)
    try:
        return converter.load(plain)
    except Mismatch as error:
        raise DecodingError(
            f"the value of key {brief(keyspace.full_key(key))} does not fit {converter.name}: {error}. Nothing was "
            "changed: read it without type=, overwrite it, or remove it unread with del or delete",
            key,
            without_label(data),
        ) from error
