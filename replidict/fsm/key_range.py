"""`KeyRange`: a range of str keys, such as all keys with a prefix, or one page of a scan."""

from collections.abc import Hashable, Iterable
from typing import NamedTuple

LAST = "\U0010ffff"


class KeyRange(NamedTuple):
    """The str keys that begin with `prefix`, from `first` up to but not including `behind`."""

    prefix: str
    first: str = ""
    behind: str | None = None

    def bounds(self) -> tuple[str, str | None]:
        """Return the lowest str in the range, and the first one after it, or None if there is none."""
        ends = [end for end in (self.behind, prefix_end(self.prefix)) if end is not None]
        return max(self.prefix, self.first), min(ends, default=None)

    def among(self, keys: Iterable[Hashable]) -> list[str]:
        """Return those of the keys that are in the range."""
        first, behind = self.bounds()
        if behind is None:
            return [key for key in keys if type(key) is str and key >= first]
        return [key for key in keys if type(key) is str and first <= key < behind]  # faster than `startswith`


def range_after(prefix: str, after: str | None, reverse: bool) -> KeyRange:
    """Return the keys with this prefix that come after the key `after`, in ascending or descending order."""
    if after is None:
        return KeyRange(prefix)
    return KeyRange(prefix, behind=after) if reverse else KeyRange(prefix, first=after + "\0")


def prefix_end(prefix: str) -> str | None:
    """Return the first str that sorts after every str with this prefix, or None if there is no such str."""
    stem = prefix.rstrip(LAST)
    return stem[:-1] + chr(ord(stem[-1]) + 1) if stem else None


def common_prefix(*texts: str) -> str:
    """Return the longest prefix of all these texts. Python 3.15 deprecates `os.path.commonprefix`."""
    first = min(texts)
    last = max(texts)
    for length, character in enumerate(first):
        if character != last[length]:
            return first[:length]
    return first


class ByPrefix[Value](dict[str, Value]):
    """A dict keyed by prefixes, which quickly finds those that a key begins with. Add prefixes only with `add`."""

    _lengths = frozenset[int]()

    def add(self, prefix: str, value: Value) -> Value:
        """Like `setdefault`."""
        if len(prefix) not in self._lengths:
            self._lengths |= {len(prefix)}
        return self.setdefault(prefix, value)

    def prefixes_of(self, key: Hashable) -> list[str]:
        """Return the prefixes with which a key begins. A key that is not a str has only the empty one."""
        text = key if isinstance(key, str) else ""
        return [text[:length] for length in self._lengths if length <= len(text) and text[:length] in self]
