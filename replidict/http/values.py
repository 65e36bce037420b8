"""Decodes stored values and converts them for responses, without holding up the event loop or the node.

A large value may take seconds, so it is converted in a thread. Text and bytes are only copied, so they need no thread.
Callers without an access token have their own threads, with an unlimited queue: each connection adds at most one call.
"""

import sys
from collections.abc import Callable, Iterable
from typing import Any

from replidict.api.internals import acting_for, for_serving, undecoded
from replidict.api.replicated_dict import ReplicatedDict
from replidict.fsm.values.decoding import HASHED_MAX
from replidict.fsm.values.printing import literal
from replidict.http.limits import Bulkhead
from replidict.http.problems import Problem
from replidict.http.requests import body_of

LITERAL = "text/x-python"
"""The media type of a Python literal. The status page accepts it for values that JSON can't represent."""

INLINE_BYTES = 16 * 1024
"""Values of up to this size together are converted in the event loop's thread."""

_LONG_TEXT_OR_BYTES = (b"\xc5", b"\xc6", b"\xda", b"\xdb")  # MessagePack's bin 16, bin 32, str 16 and str 32


class StoredValues:
    """The stored values of a dict. Use it only in the event loop's thread."""

    def __init__(self, d: ReplicatedDict[Any, Any]) -> None:
        self.stored, self.decode = undecoded(for_serving(d))
        _, self._decode_exactly = undecoded(d)
        self._for_tokens = Bulkhead("converting for tokens", threads=2, waiting=254)
        self._for_others = Bulkhead("converting", threads=2, waiting=sys.maxsize)

    def close(self) -> None:
        """Start no further conversions in threads."""
        self._for_tokens.close()
        self._for_others.close()

    def body(self, key: str, data: bytes, *, untrusted: bool, accepts_literal: bool) -> tuple[bytes, str]:
        """Like `body_of`, for an encoded value. With `accepts_literal`, a value that JSON can't represent becomes a
        literal, unless it is `untrusted` and so large that decoding it exactly could pause the node. Thread-safe."""
        try:
            return body_of(self.decode(key, data), untrusted)
        except Problem:
            if not accepts_literal or (untrusted and len(data) > HASHED_MAX):
                raise
        return literal(self._decode_exactly(key, data)).encode(), f"{LITERAL}; charset=utf-8"

    async def convert[Converted](self, stored: Iterable[bytes], call: Callable[[], Converted]) -> Converted:
        """Return the result of `call`, which converts these encoded values."""
        size = sum(64 if data.startswith(_LONG_TEXT_OR_BYTES) else len(data) for data in stored)
        bulkhead = self._for_others if acting_for.get() is None else self._for_tokens
        return call() if size <= INLINE_BYTES else await bulkhead.run(call, 0)
