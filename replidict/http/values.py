"""Decodes stored values and converts them for responses, without holding up the event loop or the node.

A large value may take seconds, so it is converted in a thread. Text and bytes are only copied, and need none. A thread
would not help with a huge int, which holds the GIL: `requests.json_of` refuses it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from replidict.api.internals import for_serving, undecoded
from replidict.api.replicated_dict import ReplicatedDict
from replidict.http.limits import Bulkhead

INLINE_BYTES = 16 * 1024
"""Values of up to this size together are converted in the event loop's thread."""

_LONG_TEXT_OR_BYTES = (b"\xc5", b"\xc6", b"\xda", b"\xdb")

Converted = TypeVar("Converted")


class StoredValues:
    """The stored values of a dict. Use it only in the event loop's thread."""

    def __init__(self, d: ReplicatedDict[Any, Any]) -> None:
        self.stored, self.decode = undecoded(for_serving(d))
        self.bulkhead = Bulkhead("converting", 2, 254)

    async def convert(self, stored: Iterable[bytes], call: Callable[[], Converted]) -> Converted:
        """Return the result of `call`, which converts these encoded values."""
        size = sum(64 if data.startswith(_LONG_TEXT_OR_BYTES) else len(data) for data in stored)
        return call() if size <= INLINE_BYTES else await self.bulkhead.run(call, 0)
