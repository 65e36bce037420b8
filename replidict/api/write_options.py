"""The options that writes accept: `ttl`, `lease`, `fence` and `timeout`."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any, TypedDict, TypeVar, get_type_hints

from replidict.api.internals import Internals
from replidict.api.leases import GrantedLease
from replidict.api.locks import (
    Held,
)
from replidict.errors import brief
from replidict.node.arguments import ttl_of
from replidict.node.leases import milliseconds
from replidict.node.local_node import LocalNode
from replidict.node.operations import PLAIN, Modifiers


class StoreOptions(TypedDict, total=False):
    """The options of a write in a transaction."""

    ttl: float | None
    lease: GrantedLease | None


class SubmitOptions(StoreOptions, total=False):
    """The options of `submit`, which does not block."""

    fence: Held | None


class WriteOptions(SubmitOptions, total=False):
    """The options of all other writes."""

    timeout: float | None


Method = TypeVar("Method", bound=Callable[..., Any])


def with_options(kind: type[Any]) -> Callable[[Method], Method]:
    """Make `help` and editors show `**options` as separate arguments, one per field of the `TypedDict` `kind`."""

    def showing(method: Method) -> Method:
        own = inspect.signature(method)
        shown = [each for each in own.parameters.values() if each.kind is not each.VAR_KEYWORD]
        for name, annotation in get_type_hints(kind).items():
            shown.append(inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation))
        method.__signature__ = own.replace(parameters=shown)  # type: ignore[attr-defined]
        return method

    return showing


def modifiers_of(
    d: Internals[Any, Any] | None, options: Mapping[str, Any], kind: type[Any] = WriteOptions
) -> Modifiers:
    """Validate the options of a write, and return them as `Modifiers`. `d` is the target dict, which is needed only
    for `fence`. Raises `ValueError` if an option is invalid, or `TypeError` if `kind` has no such option."""
    if not kind.__optional_keys__.issuperset(options):
        [unknown, *_] = options.keys() - kind.__optional_keys__
        raise TypeError(
            f"there is no argument {unknown}=: ttl= is the number of seconds until the key expires, lease= a lease "
            "that it ends with, fence= a lock that must be held, and timeout= how long to wait for a majority"
        )
    ttl, lease, fence = options.get("ttl"), options.get("lease"), options.get("fence")
    if ttl is None and lease is None and fence is None:
        return PLAIN
    if lease is not None and not isinstance(lease, GrantedLease):
        missing = ", awaited or entered by `async with`" if hasattr(lease, "__await__") else ""
        raise ValueError(f"lease={brief(lease)}: must be the result of lease(){missing}")
    ttl_ms = None if ttl is None else milliseconds(ttl_of(ttl))
    token = None if fence is None or d is None else fence_of(fence, d._host.node)
    return Modifiers(ttl_ms, None if lease is None else lease.id, token)


def checked(d: Internals[Any, Any], options: Mapping[str, Any]) -> tuple[Modifiers, float]:
    """Validate the options of a write, and return its `Modifiers` and its timeout in seconds."""
    return modifiers_of(d, options) if options else PLAIN, d._seconds(options.get("timeout"))


def fence_of(fence: Held | None, node: LocalNode) -> tuple[str, int] | None:
    """Return the name and token of the lock `fence`, or None if `fence` is None. `node` is the target dict's node.
    Raises `ValueError` if `fence` is not a `Held`, or belongs to another dict."""
    if fence is None:
        return None
    if not isinstance(fence, Held):
        raise ValueError(f"fence={brief(fence)}: must be a lock that is held: `with d.lock(...) as held`")
    if fence._node is not node:
        theirs, ours = fence._node.status(), node.status()
        # All dicts without a network have the same cluster id.
        if theirs.cluster_id != ours.cluster_id or (ours.address is None and theirs.node_id != ours.node_id):
            raise ValueError(f"fence={brief(fence)}: this lock belongs to another dict")
    return fence.name, fence.token
