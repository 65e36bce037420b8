"""Builds and takes apart the names by which members know each other (see `raft.addresses`).

A member's *name* is the address at which it joined. If another member has that name, a part of the node id is added.
"""

import re
from collections.abc import Mapping

_MARK = "#"
_NAME = re.compile(r"[\w.\-\[\]:%]+:\d+(?:#[\w-]+)?")


def with_id(address: str, node_id: str) -> str:
    """Return a name for the node with this id that no other node at this address has."""
    return f"{without_id(address)}{_MARK}{node_id[:12]}"


def without_id(name: str) -> str:
    """Return the address in a name."""
    return name.partition(_MARK)[0]


def placeholder(address: str, node_id: str) -> str:
    """Return what to show for a member whose last address another member has taken. It has the form of an address, so
    that every program accepts it, but the domain `invalid` never resolves (RFC 2606)."""
    return f"unknown-{node_id[:12]}.invalid:{address.rpartition(':')[2]}"


def is_placeholder(address: str) -> bool:
    """Whether `placeholder` has returned this address."""
    return address.startswith("unknown-") and ".invalid:" in address


def translated(text: str, addresses: Mapping[str, str]) -> str:
    """Return a text in which the names of members are replaced by their `addresses`."""
    return _NAME.sub(lambda found: addresses.get(found[0], found[0]), text)
