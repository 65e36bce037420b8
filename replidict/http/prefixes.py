"""The largest prefixes and the quotas, for the status page."""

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
        self._next_count_at = -inf
        self._counted_state: tuple[int, int] | None = None  # the dict's revision and size when the last count began
        self.found: tuple[Usage, ...] = ()
        self.dict_bytes = 0
        """The size of the dict in which `found` was counted."""
        self.as_of: float | None = None
        """The Unix time at which `found` was last known to be right, or None before the first count."""

    def refresh(self) -> None:
        """Find the largest prefixes again if the dict has changed. That goes through all keys, so after each count
        there is a pause of `PAUSE_FACTOR` times its duration. Only one thread at a time may call this."""
        status = self._dict.status()
        began = clock()
        now = time.time()
        if (state := (status.revision, status.dict_bytes)) != self._counted_state:
            # Without a leader, the count would wait through the outage, which would lengthen the next pause.
            if began < self._next_count_at or status.leader is None:
                return
            try:
                self.found = largest_prefixes_of(self._dict, COUNTED_MAX)
            finally:
                self._next_count_at = clock() + PAUSE_FACTOR * (clock() - began)
            self._counted_state = state
            self.dict_bytes = status.dict_bytes
        self.as_of = now  # the result is current, even if nothing had to be counted


def prefix_rows(usages: Iterable[Usage], quotas: Iterable[Quota], sees: Callable[[str], bool]) -> list[dict[str, Any]]:
    """Return the rows of the status page's table of prefixes, largest first. They combine the first `SHOWN_MAX` groups
    of keys and the first `SHOWN_MAX` quotas that the caller may see."""
    groups = {each.prefix: each for each in usages if sees(each.prefix)}
    quota_by_prefix = {each.prefix: each for each in quotas if sees(each.prefix)}
    shown_groups = list(groups)[:SHOWN_MAX]
    shown_quotas = list(quota_by_prefix)[:SHOWN_MAX]
    rows = []
    for prefix in dict.fromkeys(shown_groups + shown_quotas):
        group = groups.get(prefix)
        quota = quota_by_prefix.get(prefix)
        if prefix == "" and group and quota:  # the group has the keys without a slash, but the quota is for all keys
            rows += [_row(group, None), _row(None, quota)]
        else:
            rows.append(_row(group, quota))
    return sorted(rows, key=itemgetter("used_bytes"), reverse=True)


def _row(group: Usage | None, quota: Quota | None) -> dict[str, Any]:
    """Return the row of a group of keys, of a quota, or of both. The size is the group's, if there is one."""
    measured = group or quota
    assert measured is not None
    return {
        "prefix": measured.prefix,
        "keys": group and group.keys,
        "used_bytes": measured.used_bytes,
        "quota": quota and asdict(quota),
    }
