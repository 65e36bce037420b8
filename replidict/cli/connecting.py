"""Opens a dict for a command. This is not in `options`, because the other commands start faster without the API."""

from __future__ import annotations

from typing import Any

from replidict.api.replicated_dict import ReplicatedDict
from replidict.cli.local_node import LocalNode
from replidict.cli.options import Protection, reachable
from replidict.cli.output import about_credentials, as_unreachable


def connect_without_copy(
    nodes: list[str] | LocalNode, timeout: float, protection: Protection
) -> ReplicatedDict[Any, Any]:
    """Connect to a cluster for a command that needs more than single requests."""
    nodes = reachable(nodes, timeout, protection)
    if isinstance(nodes, LocalNode):
        return nodes.open(timeout)
    with as_unreachable(), about_credentials():
        return ReplicatedDict.connect(nodes, timeout=timeout, copy=False, **protection)
