"""How many bytes a key and a ttl add to the size of the dict, at each feature level.

Every node must use the same weights, so changing them needs a new feature level.
"""

from collections.abc import Callable, Collection
from typing import NamedTuple

from replidict.fsm.outcomes import Item, StoredKey, encode_text
from replidict.runtime.long_work import with_keep_alive


class Weights(NamedTuple):
    """Estimates of the memory that Python needs, in bytes."""

    key: Callable[[StoredKey], int]
    """Returns the memory for a key and its value, apart from the value's content."""
    expiry: int
    """The additional memory for a key with a ttl or a lease."""

    def weigh(self, items: Collection[Item]) -> int:
        """Return the memory for these keys and values."""
        weigh_key = self.key
        return sum(weigh_key(item.stored_key) + len(item.value) for item in with_keep_alive(items))


def _weigh_two_copies(key: StoredKey) -> int:
    return 300 + 2 * len(encode_text(key) if type(key) is str else key)


def _weigh_as_stored(key: StoredKey) -> int:
    return 260 + len(key) if type(key) is str else _weigh_two_copies(key)


def weights_at(level: int) -> Weights:
    """Return the weights of a feature level. Level 5 has those of release 0.5.0, which needed more memory."""
    return Weights(_weigh_as_stored, 260) if level >= 6 else Weights(_weigh_two_copies, 500)
