"""The names of a sub-dict's locks, semaphores, leaders and access tokens.

They have the sub-dict's prefix, as its keys do. Before feature level 8, all sub-dicts shared the names of their dict. A
cluster below that level may still have programs that use them so, and no lock with an added prefix is granted there.
"""

from dataclasses import replace

from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.locks import PREFIX_LEVEL
from replidict.status import LockInfo, TokenInfo


def added_prefix(prefix: str, name: str) -> str:
    """Return what a sub-dict puts before the name of a lock or token: its prefix, or "" if the name already begins with
    that. Programs with an access token write the prefix into their locks' names themselves."""
    return "" if name.startswith(prefix) else prefix


def shares_names(copy: DictCopy) -> bool:
    """Whether the sub-dicts still share their names, according to this copy."""
    return copy.feature_level.current < PREFIX_LEVEL


def as_listed[Named: (LockInfo, TokenInfo)](prefix: str, info: Named) -> Named:
    """Remove a sub-dict's prefix from a name, unless the rest would name something else, or nothing."""
    rest = info.name.removeprefix(prefix)
    return replace(info, name=rest) if rest and added_prefix(prefix, rest) else info
