"""Sets the evicting quota for an adapter's `max_bytes`. If that is not allowed, logs the command that sets it."""

import logging
import shlex
import weakref
from typing import Any

from replidict import NotCommitted, OutcomeUnknown, ReplicatedDict
from replidict.api.for_adapters.dicts import full_prefix
from replidict.api.for_adapters.quotas import warn_of_quota_size
from replidict.api.for_adapters.settings import printable
from replidict.errors import MissingRight, before_writing

logger = logging.getLogger(__name__)

_ensured: dict[tuple[int, str, int], object] = {}
"""The quotas that `ensure_quota` has dealt with, by the id of their dict, their prefix and their size."""


def ensure_quota(d: ReplicatedDict[str, Any], prefix: str, max_bytes: int) -> None:
    """Give a prefix an evicting quota.

    A token can't set a quota. If the quota is missing, this then logs one warning with the command that sets it.

    Call this before each write. It asks the cluster only the first time, and raises `NotCommitted` if the cluster
    doesn't answer.
    """
    key = id(d), prefix, max_bytes
    if key in _ensured:
        return
    with before_writing():
        evicting_sizes = {each.prefix: each.max_bytes for each in d.quotas() if each.evict}
    was_set = evicting_sizes.get(prefix) != max_bytes and _try_to_set(d, prefix, max_bytes)
    # Several threads may get here, and only the first warns. The entry goes with the dict, whose id can be reused.
    entry = weakref.ref(d, lambda _: _ensured.pop(key, None))
    is_first = _ensured.setdefault(key, entry) is entry
    if is_first and not was_set:
        if prefix not in evicting_sizes:
            _warn_of_missing_quota(full_prefix(d, prefix), max_bytes)
        warn_of_quota_size(d, prefix)


def _try_to_set(d: ReplicatedDict[str, Any], prefix: str, max_bytes: int) -> bool:
    """Set an evicting quota. Returns False if the dict was opened with a token, which may not do that."""
    try:
        d.set_quota(prefix, max_bytes, evict=True)
    except MissingRight:
        return False
    except OutcomeUnknown as error:
        raise NotCommitted("this write was not sent, because no majority confirmed its quota in time") from error
    return True


def _warn_of_missing_quota(prefix: str, max_bytes: int) -> None:
    logger.warning(
        "the keys under %r have no evicting quota of their own, because a token can't set one. Let it write that "
        "prefix, and run this with the cluster's secret: %s",
        prefix,
        _command("set", prefix, str(max_bytes), "--evict"),
    )


def eviction_refusal(victims: str, quota_prefix: str) -> str:
    """Return the message that refuses `max_bytes`, because its quota on `quota_prefix` would evict `victims`."""
    return (
        f"max_bytes would also evict {victims}: move it to a cache with a prefix of its own, such as 'pages/'. If the "
        f"dict has this quota already, it keeps evicting until you run: {_command('remove', quota_prefix)}"
    )


def _command(*words: str) -> str:
    return printable(shlex.join(["replidict", "quota", *words]))
