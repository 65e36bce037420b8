"""The names of a sub-dict's locks, semaphores, leaders and access tokens.

They have the sub-dict's prefix, as its keys do. Before feature level 8, all sub-dicts shared the names of their dict.
Tokens from that time still have those names.
"""

from dataclasses import replace

from replidict.status import LockInfo, TokenInfo


def added_prefix(prefix: str, name: str) -> str:
    """Return what a sub-dict puts before the name of a lock or token: its prefix, or "" if the name already begins with
    that. Programs with an access token write the prefix into their locks' names themselves."""
    return "" if name.startswith(prefix) else prefix


def as_listed[Named: (LockInfo, TokenInfo)](prefix: str, info: Named) -> Named:
    """Remove a sub-dict's prefix from a name, unless the rest would name something else, or nothing."""
    rest = info.name.removeprefix(prefix)
    return replace(info, name=rest) if rest and added_prefix(prefix, rest) else info
