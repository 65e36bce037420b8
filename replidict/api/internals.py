"""The base class of `ReplicatedDict` and `AsyncDict`, and accessors for its private attributes."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar, Generic, NoReturn, TypeAlias, TypeVar

from typing_extensions import override

from replidict.errors import brief
from replidict.machine.codec import Codec
from replidict.machine.state_machine import StateMachine
from replidict.node.arguments import encoded_key, found_key, key_under, seconds_of
from replidict.node.calls import Returned, Steps, run
from replidict.node.operations import Operations
from replidict.node.statistics import Recent
from replidict.options import Options
from replidict.server.open_node import OpenNode
from replidict.server.shared_node import SharedNode

# -- internals --------------------------------------------------------------------------------------------------------
#
# `Internals` declares the attributes that the methods of an open dict share. Other modules access them through the
# functions below.
#
# The names of the attributes begin with an underscore, because they are not part of the dict's public API.


K = TypeVar("K", bound=Hashable)
V = TypeVar("V")
D = TypeVar("D")
Public = TypeVar("Public")

if TYPE_CHECKING:
    from _typeshed import SupportsKeysAndGetItem

    Pairs: TypeAlias = SupportsKeysAndGetItem[K, V] | Iterable[tuple[K, V]]

ABSENT: Any = object()
"""The default of `pop` if the caller gives none."""


class Internals(Generic[K, V]):
    """The attributes of an open dict. `ReplicatedDict` sets them, and `AsyncDict` copies them."""

    _host: OpenNode | SharedNode
    _codec: Codec
    _decode: Callable[[bytes], Any]
    _options: Options
    _operations: Operations[K, V]
    _machine: StateMachine
    _timeout: float
    _prefix: str = ""
    """The prefix that this dict's keys have in the log. It is empty, except in a sub-dict."""

    if not TYPE_CHECKING:  # otherwise type checkers would accept every attribute

        def __setattr__(self, name: str, value: object) -> None:
            # A subclass may use these names for its own attributes.
            if name in ("codec", "options", "timeout") and type(self).__module__.startswith("replidict."):
                text = f"{name}= is an argument of ReplicatedDict: an attribute with this name changes nothing"
                warnings.warn(text, UserWarning, stacklevel=2)
            super().__setattr__(name, value)

    def _seconds(self, timeout: float | None) -> float:
        return self._timeout if timeout is None else seconds_of(timeout, "timeout")

    def _key(self, key: object) -> bytes:
        if self._prefix:
            key = key_under(self._prefix, key)
        # If `key` can't be stored but equals a key that can, `found_key` encodes the equal key. If there is no such
        # key, it returns None, and `encoded_key` raises an error that says why `key` can't be stored.
        return found_key(key, self._options) or encoded_key(key, self._options)

    def _run(self, steps: Steps[Returned]) -> Returned:
        return run(self._host.bare_node, steps)


def dict_of(d: object) -> Any:
    """Return `d` if it is a `ReplicatedDict`, or the underlying `ReplicatedDict` if it is an `AsyncDict`. Raises
    `TypeError` for anything else."""
    found = getattr(d, "sync", d)
    if not isinstance(found, Internals):
        raise TypeError(
            f"{brief(d)} is not a replidict dict: give a ReplicatedDict, or the result of replidict.aio.open()"
        )
    return found


def options_of(d: Internals[Any, Any]) -> Options:
    """The options that the dict was opened with."""
    return d._options


def recent_of(d: Internals[Any, Any]) -> Recent:
    """Return statistics about the last few minutes. Does not block."""
    return d._host.node.statistics.recent()


def runs_node(d: Internals[Any, Any]) -> bool:
    """Whether the node runs in this process. If so, `recent_of` also counts the writes of attached processes."""
    return isinstance(d._host, OpenNode)


def disk_bytes_of(d: Internals[Any, Any]) -> int:
    """Return the total size of the files in the node's directory, in bytes."""
    found = 0
    for folder, _, names in os.walk(d._host.path):
        for name in names:
            with suppress(OSError):  # the file has just been removed
                found += os.stat(os.path.join(folder, name)).st_size
    return found


def read_certificates(d: Internals[Any, Any]) -> bool:
    """Reload the node's certificate files. Returns False if the node has none or runs in another process. Raises
    `SecurityError` if the files are invalid; the node then keeps using the old certificates."""
    security = d._host.security if isinstance(d._host, OpenNode) else None
    if security is None or security.tls is None:
        return False
    security.read_certificates()
    return True


def let_attach(d: Internals[Any, Any]) -> None:
    """Let processes that open the directory with `share=True` attach to this node. Raises `ReplidictError` if the
    listening socket can't be opened."""
    if isinstance(d._host, OpenNode):
        d._host.share()


# -- unpicklable ------------------------------------------------------------------------------------------------------
#
# `Unpicklable`: the base class of objects that can't be copied or pickled, because they belong to this process's node.


class Unpicklable:
    """Makes `copy.copy`, `copy.deepcopy` and `pickle` raise a `TypeError` that says what to do instead."""

    _instead: ClassVar[str]
    """The end of the error message: what to do instead."""

    @override
    def __reduce_ex__(self, protocol: object) -> NoReturn:
        raise TypeError(
            f"this {type(self).__name__} belongs to the node of this process, and can't be copied, pickled or sent to "
            f"another process: {self._instead}"
        )
