"""Lets an adapter give its keys an evicting quota, or tell the operator how to."""

from __future__ import annotations

import logging
import shlex
import warnings
from typing import Any
from weakref import WeakValueDictionary

from replidict import NotCommitted, OutcomeUnknown, ReplicatedDict
from replidict.api.for_adapters import full_prefix, parse_size, printable, supports_quotas
from replidict.contrib.entries import before_a_write
from replidict.errors import MissingRight

logger = logging.getLogger(__name__)

_ensured: WeakValueDictionary[tuple[int, str, int, bool], ReplicatedDict[str, Any]] = WeakValueDictionary()
_warned: WeakValueDictionary[tuple[int, str], ReplicatedDict[str, Any]] = WeakValueDictionary()


def max_bytes_of(value: object) -> int | None:
    """Check an adapter's `max_bytes`, which may be text such as "200MiB". Raises `ValueError` if it is invalid."""
    try:
        size = parse_size(value) if isinstance(value, str) else value
    except ValueError:
        size = 0
    if size is None or (type(size) is int and 0 < size < 2**63):
        return size
    raise ValueError(f"max_bytes={value!r}: must be a positive number of bytes, or a size such as '200MiB'")


def ensure_quota(d: ReplicatedDict[str, Any], prefix: str, max_bytes: int, *, replace: bool = True) -> None:
    """Give a prefix an evicting quota. With `replace=False`, any quota that the prefix already has is kept.

    A token can't set a quota, and neither can anybody below feature level 6. If the quota is missing, this then logs
    one warning with the command that sets it.

    Call this before each write. It asks the cluster only the first time, and again when the level has risen. It raises
    `NotCommitted` if the cluster doesn't answer.
    """
    if (id(d), prefix, max_bytes, supports_quotas(d)) in _ensured:
        return
    with before_a_write():
        d.barrier()  # a new process doesn't know the level yet
        is_supported = supports_quotas(d)
        present = next((each for each in d.quotas() if each.prefix == prefix), None)
    if not is_supported:
        _warn(d, prefix, max_bytes, "the cluster is below feature level 6. Finish the upgrade, and run")
    elif present is None or (replace and (present.max_bytes, present.evict) != (max_bytes, True)):
        try:
            d.set_quota(prefix, max_bytes, evict=True)
        except MissingRight:
            if present is None or not present.evict:
                _warn(d, prefix, max_bytes, "a token can't set one. Let it write that prefix, and run with the secret")
        except OutcomeUnknown as error:
            raise NotCommitted("this write was not sent, because no majority confirmed its quota in time") from error
    _ensured[id(d), prefix, max_bytes, is_supported] = d


def warn_of_sessions(prefix: str) -> None:
    """Warn that sessions are stored under an evicting quota."""
    warnings.warn(
        f"max_bytes also evicts the sessions under {prefix!r}, which logs their users out: keep sessions in a cache "
        "with another prefix, and without max_bytes",
        stacklevel=1,
    )


def _warn(d: ReplicatedDict[str, Any], prefix: str, max_bytes: int, why: str) -> None:
    if (id(d), prefix) not in _warned:
        _warned[id(d), prefix] = d
        whole = full_prefix(d, prefix)
        command = printable(shlex.join(["replidict", "quota", "set", whole, str(max_bytes), "--evict"]))
        logger.warning("the keys under %r have no evicting quota, because %s: %s", whole, why, command)
