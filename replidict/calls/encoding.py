"""Encodes the keys and values of a call within the size limits, and splits many of them into commands."""

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Any

from replidict.errors import EncodingError, TooLarge, ValueTooLarge
from replidict.fsm.access.work import weight_of
from replidict.fsm.values.codec import (
    DEFAULT_CODEC,
    Codec,
    FaithfulCodec,
    Oversized,
    encode,
    encode_all,
    encode_key,
    least_size,
    without_label,
)
from replidict.fsm.values.equality import find_key
from replidict.options import Options
from replidict.text import brief


def encoded_key(key: object, options: Options) -> bytes:
    """Encode a key. Raises `EncodingError` if it can't be a key or is too long."""
    data = encode_key(key)
    return data if len(data) <= options.max_key_bytes else _short_enough(data, options)


def found_key(key: object, options: Options) -> bytes | None:
    """Encode a key that is to be looked up (see `find_key`). Returns None if the dict can't contain an equal key.

    Raises `EncodingError` if the key is too long or not hashable.
    """
    try:
        data = find_key(key)
    except TypeError:
        return encoded_key(key, options)  # raises the usual error
    return None if data is None else _short_enough(data, options)


def _short_enough(data: bytes, options: Options) -> bytes:
    if len(data) > options.max_key_bytes:
        raise TooLarge(
            f"a key of {len(data)} bytes, encoded, is longer than Options(max_key_bytes={options.max_key_bytes})"
        )
    return data


MEASURED_EXCESS = 1024 * 1024
"""A value that exceeds the limit by more bytes than this is not encoded in full, only to report its size."""


def encoded_value(value: object, codec: Codec, options: Options) -> bytes:
    """Encode a value. Raises `EncodingError` if it can't be stored or is too large."""
    max_bytes = options.max_value_bytes
    try:
        data = encode(value, max_bytes + MEASURED_EXCESS) if codec is DEFAULT_CODEC else codec.encode(value)
    except Oversized as error:
        raise _too_large(f"at least {error.least_bytes}", max_bytes) from None
    if len(data) > max_bytes and (size := len(without_label(data))) > max_bytes:  # a codec's label doesn't count
        raise _too_large(str(size), max_bytes)
    return data


def refuse_if_oversized(value: object, fields: Callable[[Any], list[Any]], options: Options) -> None:
    """Raise `EncodingError` if the built-in codec would plainly make too many bytes of a value (see `least_size`)."""
    most = options.max_value_bytes + MEASURED_EXCESS
    if (least := least_size(value, most, fields)) > most:
        raise _too_large(f"at least {least}", options.max_value_bytes)


def _too_large(size: str, max_bytes: int) -> ValueTooLarge:
    return ValueTooLarge(
        f"a value of {size} bytes, encoded, is larger than Options(max_value_bytes={max_bytes}): split it, or store it "
        "elsewhere"
    )


def encoded_pairs(pairs: Iterable[tuple[Any, Any]], codec: Codec, options: Options) -> list[tuple[bytes, bytes]]:
    """Encode many keys and values. If one of them can't be encoded, the `EncodingError` names the key."""
    pair_list = [(key, value) for key, value in pairs]
    keys = [key for key, _ in pair_list]
    if isinstance(codec, FaithfulCodec) and {str}.issuperset(map(type, keys)):  # fast path: all keys are str
        with suppress(EncodingError, Oversized):  # the loop below raises it again, and names the key
            encoded_keys = encode_all(keys)
            encoded_values = encode_all([value for _, value in pair_list], options.max_value_bytes)
            longest_key = max(map(len, encoded_keys), default=0)
            largest_value = max(map(len, encoded_values), default=0)
            if longest_key <= options.max_key_bytes and largest_value <= options.max_value_bytes:
                return list(zip(encoded_keys, encoded_values, strict=True))
    encoded = []
    for key, value in pair_list:
        try:
            encoded.append((encoded_key(key, options), encoded_value(value, codec, options)))
        except EncodingError as error:
            raise at_key(key, error) from error
    return encoded


def reworded(error: Exception, text: str) -> EncodingError:
    """Return an `EncodingError` with this message. If `error` is about a size limit, the result has the same class."""
    return type(error)(text) if isinstance(error, TooLarge) else EncodingError(text)


def at_key(key: object, error: EncodingError) -> EncodingError:
    """Return a new error whose message also names the key that caused it, for calls with many keys."""
    return reworded(error, f"{brief(key)}: {error}")


def in_commands(
    encoded: list[tuple[bytes, bytes]], max_bytes: int, overhead: int, max_weight: float = math.inf
) -> Iterator[tuple[list[tuple[bytes, bytes]], int]]:
    """Split encoded entries into groups, one for each command, and yield each group with its size in bytes.

    A group has at most `max_bytes` bytes, counting `overhead` extra bytes per entry, and the `weight_of` its keys adds
    up to at most `max_weight`. An entry that exceeds a limit by itself gets a group of its own.
    """
    start = 0
    size = sum(map(len, chain.from_iterable(encoded))) + overhead * len(encoded)
    if size <= min(max_bytes, max_weight):  # no key weighs more than its bytes
        yield encoded, size
        return
    size = 0
    total_weight = 0
    for end, (key, value) in enumerate(encoded):
        entry_bytes = len(key) + len(value) + overhead
        weight = weight_of(key)
        if end > start and (size + entry_bytes > max_bytes or total_weight + weight > max_weight):
            yield encoded[start:end], size
            start = end
            size = 0
            total_weight = 0
        size += entry_bytes
        total_weight += weight
    yield encoded[start:], size
