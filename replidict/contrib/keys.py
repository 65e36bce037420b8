"""Lets adapters accept keys of any length, as the backends of their libraries do. Keys often come from a request, so
one that is too long must not make the adapter fail."""

import hashlib
from typing import Any

from replidict import ReplicatedDict
from replidict.api.for_adapters.dicts import fits


def digest(name: str) -> str:
    """Return a short, unique replacement for a name that is too long."""
    return "sha256:" + hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()


DIGEST_LENGTH = len(digest(""))


def fitted(d: ReplicatedDict[str, Any], prefix: str, name: str, room: int = 0) -> str:
    """Return the key `prefix + name`. If it is too long for the dict, the name is replaced with its digest.

    `room` is the number of characters that the caller will append to the key.
    """
    if len(name.encode(errors="surrogatepass")) > DIGEST_LENGTH and not fits(d, prefix + name + " " * room):
        return prefix + digest(name)
    return prefix + name
