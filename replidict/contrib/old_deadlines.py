"""Finds the deadlines of entries that adapters have stored below feature level 6.

Such an entry has only a `ttl`. Its deadline, a Unix time in milliseconds, is the value of a *second key* with the same
`ttl`. Nothing writes second keys any more, but an old directory or backup may have them. If they were ignored, a
session that is overdue would be valid again.
"""

from collections.abc import Iterable
from typing import Any

from replidict import ReplicatedDict
from replidict.api.for_adapters.dicts import fits
from replidict.api.for_adapters.lookup import Found, Stored
from replidict.contrib.keys import DIGEST_LENGTH, digest

DEADLINES = "replidict.expires/"
"""The prefix of the second keys. The entry's key follows it."""

TOLERANCE = 0.1
"""How many seconds longer than its second key an entry may stay in the dict. The two were sometimes stored separately,
with an estimate of the cluster's time."""


def second_keys_of(d: ReplicatedDict[str, Any], keys: Iterable[str], found: Found) -> dict[str, str]:
    """Return the second key of each entry that may have one, because it has a `ttl` without a deadline."""
    undated = [key for key in keys if key in found and found[key].ttl is not None and not found[key].wall_ms]
    return {key: _second_key(d, key) for key in undated}


def _second_key(d: ReplicatedDict[str, Any], key: str) -> str:
    """If the second key would be too long, only its end is a digest, so it still has the prefix that a token covers."""
    if len(key.encode(errors="surrogatepass")) <= DIGEST_LENGTH or fits(d, DEADLINES + key):
        return DEADLINES + key
    return DEADLINES + key[: -len(DEADLINES) - DIGEST_LENGTH] + digest(key)


def deadline_in(second: Stored, entry: Stored) -> float | None:
    """Return the Unix time in a second key, or None if it doesn't apply: an entry that outlives its second key in the
    dict has been written again since."""
    if entry.expires is None or second.expires is None or entry.expires > second.expires + TOLERANCE:
        return None
    return float(second.value()) / 1000
