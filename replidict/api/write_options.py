"""Validates the options that writes accept: `ttl`, `lease`, `fence` and `keep_ttl`."""

from __future__ import annotations

from typing import Any

from replidict.api.core import DictCore
from replidict.api.leases import BaseLease
from replidict.api.locks import Held
from replidict.calls.arguments import ttl_of
from replidict.calls.operations import PLAIN, Modifiers
from replidict.errors import brief
from replidict.local_copy.leases import milliseconds
from replidict.options import Seconds


def modifiers_of(
    ttl: Seconds | None, lease: BaseLease | None, fence: tuple[str, int] | None = None, keep_ttl: bool = False
) -> Modifiers:
    """Return the options of a write as `Modifiers`. `fence` is the result of `fence_of`. Raises `ValueError` if `ttl`
    or `lease` is invalid, or is given together with `keep_ttl`."""
    if keep_ttl is not False:
        if keep_ttl is not True:
            raise ValueError(f"keep_ttl={brief(keep_ttl)}: must be True or False")
        if ttl is not None or lease is not None:
            raise ValueError("keep_ttl=True keeps the key's deadline and lease: leave out ttl= and lease=")
        return Modifiers(fence=fence, keep_ttl=True)
    if ttl is None and lease is None and fence is None:
        return PLAIN
    if lease is not None:
        if not isinstance(lease, BaseLease):
            missing = ", awaited or entered by `async with`" if hasattr(lease, "__await__") else ""
            raise ValueError(f"lease={brief(lease)}: must be the result of lease(){missing}")
        lease._leases.revoke_if_lost(lease._held)
    return Modifiers(None if ttl is None else milliseconds(ttl_of(ttl)), None if lease is None else lease.id, fence)


def fence_of(fence: Held | None, core: DictCore[Any, Any]) -> tuple[str, int] | None:
    """Return the name and token of the lock `fence`, or None if `fence` is None. `core` belongs to the dict that is
    written to. Raises `ValueError` if `fence` is not a `Held`, or belongs to another dict."""
    if fence is None:
        return None
    if not isinstance(fence, Held):
        raise ValueError(f"fence={brief(fence)}: must be a lock that is held: `with d.lock(...) as held`")
    if (copy := fence._copy) is not core.copy:
        if not core.copy.status().cluster_id:  # a connected process that has not reached its cluster yet
            core.await_loaded()
        theirs = copy.status()
        ours = core.copy.status()
        # All dicts without a network have the same cluster id.
        if theirs.cluster_id != ours.cluster_id or (ours.address is None and theirs.node_id != ours.node_id):
            raise ValueError(f"fence={brief(fence)}: this lock belongs to another dict")
    copy.leases.revoke_if_lost(fence._request.lease)
    return fence.name, fence.token
