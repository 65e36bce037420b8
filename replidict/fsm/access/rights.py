"""`Access` decides what a token may read and write. Each key, prefix, queue or lock that it checks is a `Touch`.

Rules:

1. A prefix covers the str keys, queues, streams and lock names that begin with it. The prefix "" also covers the keys
   that are not str. Whatever may be written may also be read.
2. The lock that `transact` takes for a key counts as that key, whatever its name begins with.
"""

import re
import sys
from collections.abc import Hashable, Iterable
from typing import Literal, NamedTuple

import msgspec

from replidict.errors import AccessDenied, MissingRight
from replidict.text import brief

TRANSACT_LOCK = "replidict.transact"
"""The names of the locks that `transact` takes begin with this. The prefix avoids clashes with the program's locks."""

LOCK_KEY_MAX = 60
"""How many characters of a key are in the name of its lock."""


class Touch(NamedTuple):
    """Something that is read or written."""

    kind: Literal["key", "prefix", "listing", "entries", "lock", "cluster"]
    """A key, all keys with a prefix, those of them that may be read, a queue or stream, a lock, or what only programs
    without a token may do."""
    name: Hashable
    """The key, the prefix ("" for the whole dict) or the lock's name. For "cluster", a phrase such as "back up"."""
    writes: bool = True


class Access(msgspec.Struct, frozen=True, array_like=True):
    """The name of a token, and the prefixes that it may use."""

    name: str
    read: tuple[str, ...]
    write: tuple[str, ...]

    def allows(self, touch: Touch) -> bool:
        """Whether the token may do this."""
        kind, name, writes = touch
        prefixes = self.write if writes else self.read + self.write
        if kind == "cluster":
            return False  # no token may manage the cluster
        if kind == "listing":  # refuse a listing with no readable part, or the prefix would seem to have no keys
            return bool(self.visible(str(name)))
        if kind == "lock" and isinstance(name, str) and name.startswith(TRANSACT_LOCK):
            name = _key_of_lock(name)  # the lock that `transact` takes for a key needs the right to that key
            if name is not None and len(name) == LOCK_KEY_MAX:  # the key may have been cut, so cut the prefixes too
                prefixes = tuple(prefix[:LOCK_KEY_MAX] for prefix in prefixes)
        return name.startswith(prefixes) if isinstance(name, str) else "" in prefixes

    def check(self, *touches: Touch) -> None:
        """Raise `AccessDenied` unless the token may do all of this."""
        for touch in touches:
            if not self.allows(touch):
                raise MissingRight(f"the token {self.name!r} may not {_describe(touch)}")

    def may_read(self, key: Hashable) -> bool:
        """Whether the token may read a key or, for a str, everything that begins with it."""
        return self.allows(Touch("key", key, False))

    @property
    def reads_all(self) -> bool:
        """Whether the token may read the whole dict."""
        return "" in self.read or "" in self.write

    def visible(self, *prefixes: str) -> tuple[str, ...]:
        """Return the readable parts of these prefixes, as sorted prefixes that don't overlap."""
        inner = [each for each in self.read + self.write if each.startswith(prefixes)]
        return outermost([*filter(self.may_read, prefixes), *inner])

    def covers(self, other: Access) -> bool:
        """Whether this token may do all that the other may."""
        return all(map(self.may_read, other.read)) and all(prefix.startswith(self.write) for prefix in other.write)

    def narrowed(self) -> AccessDenied:
        """Return the error for a program that was connected when its token lost a right."""
        return AccessDenied(f"the token {self.name!r} has lost some of its rights: connect again to use the others")

    def refusal(self, current: Access | None) -> AccessDenied | None:
        """Return why a request that began with these rights must end, given the token's current ones, or None."""
        if current is None:
            return self.ended()
        return None if current == self or current.covers(self) else self.narrowed()

    def ended(self) -> AccessDenied:
        """Return the error for a token that is no longer valid."""
        return AccessDenied(f"the token {self.name!r} was revoked or has expired: use another one")


def outermost(prefixes: Iterable[str]) -> tuple[str, ...]:
    """Sort prefixes, and drop those that begin with another one."""
    result: list[str] = []
    for prefix in sorted(prefixes):
        if not result or not prefix.startswith(result[-1]):
            result.append(prefix)
    return tuple(result)


def _describe(touch: Touch) -> str:
    """Describe an access for an error message, as the words that follow "the token may not"."""
    kind, name, writes = touch
    verb = "write" if writes else "read"
    match kind:
        case "cluster":
            return f"{name}: that needs the cluster's secret or a certificate"
        case "prefix":
            return f"{verb} all keys" + (f" that begin with {brief(name)}" if name else " of the dict")
        case "listing":
            return "read any keys" + (f" that begin with {brief(name)}" if name else "")
        case "entries":
            return f"{verb} the queue or stream {brief(name)}"
        case "lock":
            return f"{'take or break' if writes else 'read'} the lock {brief(name)}"
    return f"{verb} the key {brief(name)}"


SECRET_MIN = 16
"""For `redacted`: the shortest text that may be a session id, in characters."""

PREFIX_MAX = 20
"""For `redacted`: the longest prefix that is shown, in characters."""

_QUOTED_TEXT = re.compile(r"""(token |with |stream )?(?<!\w)b?(['"])((?:\\.|(?!\2)[^\\])*)\2""")


def redacted(message: str) -> str:
    """Cut each quoted key in a message after its first slash, if the rest is long enough to be a secret such as a
    session id. The names of tokens, prefixes and queues are kept."""

    def cut(match: re.Match[str]) -> str:
        word_before, quote, key = match.groups()  # after "token", "with" or "stream", the quoted text is not a key
        shown = key[: key.find("/", 1, PREFIX_MAX) + 1]
        may_be_secret = len(key) - len(shown) >= SECRET_MIN
        if word_before or not may_be_secret:
            return match[0]
        return f"{quote}{shown}...{quote}"

    return _QUOTED_TEXT.sub(cut, message)


def lock_of(key: Hashable) -> str:
    """Return the name of the lock that `transact` takes for a key. Long keys are cut, so two may share a lock."""
    return f"{TRANSACT_LOCK} {key[:LOCK_KEY_MAX]!r}" if isinstance(key, str) else f"{TRANSACT_LOCK} {brief(key)}"


def lock_of_prefix(prefix: str) -> str:
    """Return the name of the lock that `transact` takes for all keys with a prefix."""
    return lock_of(prefix + "*")


is_prefix_lock = re.compile(re.escape(TRANSACT_LOCK) + r""" (['"]).+\*\1""").fullmatch


def prefix_of_lock(name: str) -> str:
    """Reverse `lock_of_prefix`."""
    return (_key_of_lock(name) or "").removesuffix("*")


_QUOTED = re.compile(re.escape(TRANSACT_LOCK) + r""" (['"])(.*)\1""", re.DOTALL)
_ESCAPE = re.compile(r"\\(x[0-9a-f]{2}|u[0-9a-f]{4}|U[0-9a-f]{8}|[\\'nrt])")
_ESCAPED = {"\\": "\\", "'": "'", "n": "\n", "r": "\r", "t": "\t"}


def _key_of_lock(name: str) -> str | None:
    """Reverse `lock_of`, or return None if the key is not a str. This avoids `ast.literal_eval`, whose result depends
    on the warning filters."""
    quoted = _QUOTED.fullmatch(name)
    if quoted is None:
        return None
    return _ESCAPE.sub(_unescape, quoted[2])


def _unescape(match: re.Match[str]) -> str:
    escape = match[1]  # such as "n" or "u20ac"
    return _ESCAPED.get(escape) or chr(min(int(escape[1:], 16), sys.maxunicode))
