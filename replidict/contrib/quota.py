"""Sets the evicting quota for an adapter's `max_bytes`. If that is not allowed, logs the command that sets it."""

from __future__ import annotations

import logging
import shlex
import warnings
from typing import Any
from weakref import WeakValueDictionary

from replidict import NotCommitted, OutcomeUnknown, Quota, ReplicatedDict
from replidict.api.for_adapters import full_prefix, printable, warn_of_quota_size
from replidict.errors import MissingRight, before_writing

logger = logging.getLogger(__name__)

_ensured: WeakValueDictionary[tuple[int, str, int], ReplicatedDict[str, Any]] = WeakValueDictionary()
_warned: WeakValueDictionary[tuple[int, str], ReplicatedDict[str, Any]] = WeakValueDictionary()


def ensure_quota(d: ReplicatedDict[str, Any], prefix: str, max_bytes: int, *, replace: bool = True) -> None:
    """Give a prefix an evicting quota. With `replace=False`, any quota that the prefix already has is kept.

    A token can't set a quota. If the quota is missing, this then logs one warning with the command that sets it.

    Call this before each write. It asks the cluster only the first time, and raises `NotCommitted` if the cluster
    doesn't answer.
    """
    if (id(d), prefix, max_bytes) in _ensured:
        return
    with before_writing():
        current_quota = next((each for each in d.quotas() if each.prefix == prefix), None)
    if current_quota is None or (replace and not _evicts_at(current_quota, max_bytes)):
        _set_quota(d, prefix, max_bytes, current_quota)
    else:
        warn_of_quota_size(d, prefix)
    _ensured[id(d), prefix, max_bytes] = d


def _evicts_at(quota: Quota, max_bytes: int) -> bool:
    return quota.evict and quota.max_bytes == max_bytes


def _set_quota(d: ReplicatedDict[str, Any], prefix: str, max_bytes: int, current_quota: Quota | None) -> None:
    """Set an evicting quota. A token can't, so it only warns if the prefix has none."""
    try:
        d.set_quota(prefix, max_bytes, evict=True)
    except MissingRight:
        if current_quota is None or not current_quota.evict:
            _warn_of_no_quota(d, prefix, max_bytes)
        warn_of_quota_size(d, prefix)
    except OutcomeUnknown as error:
        raise NotCommitted("this write was not sent, because no majority confirmed its quota in time") from error


def warn_of_sessions(d: ReplicatedDict[str, Any], prefix: str, quota_prefix: str) -> None:
    """Warn that sessions are stored under an evicting quota. `quota_prefix` is the prefix of that quota."""
    warnings.warn(
        f"max_bytes also evicts the sessions under {prefix!r}, which logs their users out: leave the sessions in this "
        f"cache, and move max_bytes to a cache with another prefix for the other entries. "
        f"{_then_remove(d, quota_prefix)}",
        stacklevel=1,
    )


def warn_of_sharing(d: ReplicatedDict[str, Any], prefix: str, quota_prefix: str) -> None:
    """Warn that other caches use, or may well use, the prefix of a cache with `max_bytes`."""
    _warn_once(
        d,
        f"max_bytes also evicts the entries of every other cache with the prefix {prefix!r}, including sessions: give "
        f"this cache a prefix of its own. {_then_remove(d, quota_prefix)}",
    )


def _then_remove(d: ReplicatedDict[str, Any], quota_prefix: str) -> str:
    command = _command("remove", full_prefix(d, quota_prefix))
    return f"The quota stays in the dict and keeps evicting, so once you have changed all processes, run: {command}"


def _warn_of_no_quota(d: ReplicatedDict[str, Any], prefix: str, max_bytes: int) -> None:
    whole = full_prefix(d, prefix)
    command = _command("set", whole, str(max_bytes), "--evict")
    _warn_once(
        d,
        f"the keys under {whole!r} have no evicting quota of their own, because a token can't set one. Let it write "
        f"that prefix, and run this with the cluster's secret: {command}",
    )


def _command(*words: str) -> str:
    return printable(shlex.join(["replidict", "quota", *words]))


def _warn_once(d: ReplicatedDict[str, Any], text: str) -> None:
    if (id(d), text) not in _warned:
        _warned[id(d), text] = d
        logger.warning("%s", text)
