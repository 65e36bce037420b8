"""Sets the evicting quota for an adapter's `max_bytes`. If that is not allowed, logs the command that sets it."""

import logging
import shlex
from typing import Any
from weakref import WeakValueDictionary

from replidict import NotCommitted, OutcomeUnknown, ReplicatedDict
from replidict.api.for_adapters.dicts import full_prefix
from replidict.api.for_adapters.quotas import warn_of_quota_size
from replidict.api.for_adapters.settings import printable
from replidict.errors import MissingRight, before_writing

logger = logging.getLogger(__name__)

_ensured: WeakValueDictionary[tuple[int, str, int], ReplicatedDict[str, Any]] = WeakValueDictionary()


def ensure_quota(d: ReplicatedDict[str, Any], prefix: str, max_bytes: int) -> None:
    """Give a prefix an evicting quota.

    A token can't set a quota. If the quota is missing, this then logs one warning with the command that sets it.

    Call this before each write. It asks the cluster only the first time, and raises `NotCommitted` if the cluster
    doesn't answer.
    """
    if (id(d), prefix, max_bytes) in _ensured:
        return
    with before_writing():
        current_quota = next((each for each in d.quotas() if each.prefix == prefix), None)
    evicts = current_quota is not None and current_quota.evict
    if current_quota is None or not evicts or current_quota.max_bytes != max_bytes:
        _set_quota(d, prefix, max_bytes, evicts)
    else:
        warn_of_quota_size(d, prefix)
    _ensured[id(d), prefix, max_bytes] = d


def _set_quota(d: ReplicatedDict[str, Any], prefix: str, max_bytes: int, evicts_already: bool) -> None:
    """Set an evicting quota. A token can't, so it only warns if the prefix has none."""
    try:
        d.set_quota(prefix, max_bytes, evict=True)
    except MissingRight:
        if not evicts_already:
            whole = full_prefix(d, prefix)
            logger.warning(
                "the keys under %r have no evicting quota of their own, because a token can't set one. Let it write "
                "that prefix, and run this with the cluster's secret: %s",
                whole,
                _command("set", whole, str(max_bytes), "--evict"),
            )
        warn_of_quota_size(d, prefix)
    except OutcomeUnknown as error:
        raise NotCommitted("this write was not sent, because no majority confirmed its quota in time") from error


def eviction_refusal(victims: str, quota_prefix: str) -> str:
    """Return the message that refuses `max_bytes`, because its quota on `quota_prefix` would evict `victims`."""
    return (
        f"max_bytes would also evict {victims}: move it to a cache with a prefix of its own, such as 'pages/'. If the "
        f"dict has this quota already, it keeps evicting until you run: {_command('remove', quota_prefix)}"
    )


def _command(*words: str) -> str:
    return printable(shlex.join(["replidict", "quota", *words]))
