"""The largest prefixes and the quotas, for the status page."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import asdict
from math import inf
from operator import itemgetter
from typing import Any

from replidict.api.internals import largest_prefixes_of
from replidict.api.replicated_dict import ReplicatedDict
from replidict.runtime.threads import clock
from replidict.status import Quota, Usage

COUNTED_MAX = 1000
"""How many of the largest prefixes are kept."""

SHOWN_MAX = 12
"""How many prefixes a caller gets, and how many quotas."""

PAUSE_FACTOR = 50
"""Counting goes through all keys. The next count waits this many times as long as the last one took."""


class LargestPrefixes:
    """The most recent count of the largest prefixes. It is kept between `/live` streams, so that reloading the page
    doesn't cause another count."""

    def __init__(self, d: ReplicatedDict[Any, Any]) -> None:
        self._dict = d
        self._due = -inf
        self._counted: tuple[int, int] | None = None  # the dict's revision and size when the last count began
        self.found: tuple[Usage, ...] = ()
        self.dict_bytes = 0
        """The size of the dict in which `found` was counted."""
        self.as_of: float | None = None
        """The Unix time at which `found` was last known to be right, or None before the first count."""

    def refresh(self) -> None:
        """Count again if the dict has changed, and the pause is over. Only one thread at a time may call this."""
        status = self._dict.status()
        began = clock()
        now = time.time()
        if (state := (status.revision, status.dict_bytes)) != self._counted:
            if began < self._due or status.leader is None:  # waiting through an outage would lengthen the pause
                return
            try:
                self.found = largest_prefixes_of(self._dict, COUNTED_MAX)
            finally:
                self._due = clock() + PAUSE_FACTOR * (clock() - began)
            self._counted = state
            self.dict_bytes = status.dict_bytes
        self.as_of = now


def prefix_rows(found: Iterable[Usage], quotas: Iterable[Quota], sees: Callable[[str], bool]) -> list[dict[str, Any]]:
    """Return the rows of the status page's table of prefixes, largest first. They combine the first `SHOWN_MAX` groups
    of keys and the first `SHOWN_MAX` quotas that the caller may see."""
    groups = {each.prefix: each for each in found if sees(each.prefix)}
    limits = {each.prefix: each for each in quotas if sees(each.prefix)}
    pairs: list[tuple[Usage | None, Quota | None]] = []
    shown = list(groups)[:SHOWN_MAX] + list(limits)[:SHOWN_MAX]
    for prefix in dict.fromkeys(shown):
        group = groups.get(prefix)
        quota = limits.get(prefix)
        # The group "" has the keys without a slash, but the quota "" is for all keys.
        pairs += [(group, quota)] if prefix else [(group, None), (None, quota)]
    rows = []
    for group, quota in pairs:
        if either := group or quota:
            rows.append(
                {
                    "prefix": either.prefix,
                    "keys": group and group.keys,
                    "used_bytes": either.used_bytes,
                    "quota": quota and asdict(quota),
                }
            )
    return sorted(rows, key=itemgetter("used_bytes"), reverse=True)
