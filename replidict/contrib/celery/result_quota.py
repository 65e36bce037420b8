"""`ResultQuota`: sets the quota that `max_bytes` asks for, and warns when any quota evicts results early."""

import shlex
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from math import inf
from typing import Any

from kombu.exceptions import KombuError

from replidict import DictFull
from replidict.contrib.celery.site import ClusterAccess, Dict, logger
from replidict.contrib.quota import ensure_quota

CHECK_EVERY = 10.0
"""A process looks for evictions after this many seconds."""

CHECKS_PER_QUOTA = 20
"""How often a process looks for evictions while it writes the size of the quota."""

WARN_EVERY = 3600.0
"""How often one process of the cluster warns of evictions, in seconds."""

SAMPLE = 20
"""How many results are read to estimate the age of the oldest one. Task ids are random, and so are the first keys."""


class ResultQuota:
    """The quota of the results under one URL."""

    def __init__(self, cluster: ClusterAccess) -> None:
        self._cluster = cluster
        self._prefix = cluster.folder("results")
        self._check_at = 0.0
        self._bytes_until_check = 0.0

    def ensure(self) -> None:
        """Set the quota if the URL has `max_bytes`. Without it, a quota that the results already have stays."""
        if self._cluster.max_bytes is not None:
            ensure_quota(self._cluster.open(), self._prefix, self._cluster.max_bytes)

    def before_write(self, d: Dict, size: int, decode: Callable[[Any], Any]) -> None:
        """Call this before a result of `size` bytes is stored."""
        self._bytes_until_check -= size
        if self._bytes_until_check > 0 and time.monotonic() < self._check_at:
            return
        self.ensure()
        quota = next((each for each in d.quotas() if each.prefix == self._prefix), None)
        self._check_at = time.monotonic() + CHECK_EVERY
        self._bytes_until_check = quota.max_bytes / CHECKS_PER_QUOTA if quota else inf
        if quota is None:
            return
        is_nearly_full = quota.used_bytes + size >= 0.9 * quota.max_bytes
        if quota.evicted and is_nearly_full:
            self._warn_of_eviction(d, quota.max_bytes, decode)

    def _warn_of_eviction(self, d: Dict, max_bytes: int, decode: Callable[[Any], Any]) -> None:
        """Log a warning, unless a process of the cluster has done so within `WARN_EVERY`."""
        key = self._cluster.prefix + "warned-of-eviction"
        with suppress(DictFull):
            if key not in d and d.add(key, True, ttl=WARN_EVERY):
                logger.warning(
                    "results now last only about %.0f s, because the oldest are evicted from their quota of %d bytes. "
                    "Their tasks then look PENDING. Use ignore_result=True for results that nobody reads, or raise "
                    "the quota with max_bytes= in the URL. To keep all results, leave max_bytes= out, and run: "
                    "replidict quota remove %s",
                    self._oldest_age(d, decode),
                    max_bytes,
                    shlex.quote(self._prefix),
                )

    def _oldest_age(self, d: Dict, decode: Callable[[Any], Any]) -> float:
        now = datetime.now(UTC)
        oldest = 0.0
        for _, value in d.scan(self._prefix, limit=SAMPLE):
            with suppress(KombuError, KeyError, TypeError, ValueError):  # it is unfinished, or from another app
                oldest = max(oldest, (now - datetime.fromisoformat(decode(value)["date_done"])).total_seconds())
        return oldest


quota_of = lru_cache(maxsize=64)(ResultQuota)
"""Returns the quota that all backends with the same URL share."""
