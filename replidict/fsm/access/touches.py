"""Functions that list the keys, queues and locks that an operation reads or writes, for use as `Traits.touches`."""

import re
from collections.abc import Callable, Hashable, Iterator
from typing import Any

from replidict.errors import EncodingError
from replidict.fsm.access.rights import Touch
from replidict.fsm.values.equality import canonical_key, key_at
from replidict.runtime.long_work import with_keep_alive

OTHER_KEY_MAX = 4096
"""How many bytes a key may have that is neither str nor bytes. Sets and huge numbers take quadratic time to decode."""

_TEXT_OR_BYTES = re.compile(rb"[\xc5\xc6\xda\xdb]|(?:\xc8..|\xc9....)\x02", re.DOTALL)
LONG_KEY = Touch("cluster", f"use a key of over {OTHER_KEY_MAX:,} bytes that is neither str nor bytes")


def is_slow_key(encoded: bytes) -> bool:
    """Whether a key exceeds `OTHER_KEY_MAX`, and so must not be decoded for a token."""
    return len(encoded) > OTHER_KEY_MAX and _TEXT_OR_BYTES.match(encoded) is None


def key_touch(encoded: bytes, writes: bool = True) -> Touch:
    """Return the `Touch` for an encoded key. Raises `Malformed` if the bytes are not a key."""
    if is_slow_key(encoded):
        return LONG_KEY
    key: Hashable = canonical_key(encoded)
    if type(key) is tuple:
        try:
            key = key_at(key, encoded)
        except EncodingError:
            pass  # only the error message needs the actual key
    return Touch("key", key, writes)


def key(op: Any) -> list[Touch]:
    """The operation writes its `key`."""
    return [key_touch(op.key)]


def named_keys(op: Any) -> Iterator[Touch]:
    """The operation writes all of its `named_keys()`."""
    return map(key_touch, with_keep_alive(op.named_keys()))


def whole_dict(op: object) -> list[Touch]:
    """The operation may write any key."""
    return [Touch("prefix", "")]


def entries(op: Any) -> list[Touch]:
    """The operation writes the queue or stream with its `prefix`."""
    return [Touch("entries", op.prefix)]


def lock(op: Any) -> list[Touch]:
    """The operation takes, releases or breaks the lock with its `name`."""
    return [Touch("lock", op.name)]


def checks(op: Any) -> Iterator[Touch]:
    """A transaction reads the keys in its `checks`. Its ranges are not refused: `guard.as_seen_by` limits them to what
    the token may read."""
    return (key_touch(encoded, writes=False) for encoded, _ in with_keep_alive(op.checks))


def nothing(op: object) -> list[Touch]:
    """The operation only contains others, or only names sessions, leases and requests."""
    return []


def only_trusted(what: str) -> Callable[[Any], list[Touch]]:
    """No token may use the operation. `what` completes the error message "the token may not ..."."""
    return lambda op: [Touch("cluster", what)]
