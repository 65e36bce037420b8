"""Opens the dict for adapters that are configured with a directory, or with the addresses to connect to. Within a
process, all adapters with the same directory or the same addresses share one dict.

A connected dict stops for good if its cluster is restored or founded again. Its adapters then connect again.

Keys may be secrets, such as session ids or tokens, so `ErrorsWithoutKeys` strips them from encoding errors.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import weakref
from collections.abc import Iterable, Mapping
from datetime import timedelta
from functools import partial
from inspect import signature
from typing import Any

from replidict import DecodingError, EncodingError, ReadTimeout, ReplicatedDict, ReplidictError
from replidict.runtime.paths import expand_home

_SIGNATURE, _CONNECT_SIGNATURE = signature(ReplicatedDict), signature(ReplicatedDict.connect)

_NOT_BOTH = "give either a directory or connect=, not both: a connected dict has no directory"

_opened: dict[str, tuple[Mapping[str, Any], ReplicatedDict[str, Any]]] = {}
_opening = threading.RLock()
_stopped: weakref.WeakValueDictionary[int, ReplicatedDict[str, Any]] = weakref.WeakValueDictionary()


def open_dict(connect: str | Iterable[str] | None = None, **arguments: Any) -> ReplicatedDict[str, Any]:
    """Return a new dict. The arguments are those of `ReplicatedDict` or, with `connect`, those of its `connect`."""
    if connect is None:
        return ReplicatedDict(**arguments)
    if arguments.pop("path", None):
        raise TypeError(_NOT_BOTH)
    d: ReplicatedDict[str, Any] = ReplicatedDict.connect(_listed(connect), **arguments)
    d.on_stop(partial(_note_stop, weakref.ref(d)))  # a strong reference would keep the dict open
    return d


def _note_stop(reference: weakref.ref[ReplicatedDict[str, Any]], error: ReplidictError) -> None:
    if (d := reference()) is not None:
        _stopped[id(d)] = d


def must_reconnect(d: ReplicatedDict[str, Any]) -> bool:
    """Whether `open_dict` has connected this dict, and an error has stopped it. A node that has stopped is not opened
    again, because its directory needs attention."""
    return id(d) in _stopped


def _listed(addresses: str | Iterable[str]) -> list[str]:
    return (
        [each.strip() for each in addresses.split(",") if each.strip()] if isinstance(addresses, str) else [*addresses]
    )


def completed(path: str | os.PathLike[str] | None, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments for `open_dict`, with defaults filled in for any that are missing. For a directory, `share`
    is True by default.

    Raises `TypeError` if `arguments` contains a name that is not accepted, or both `path` and `connect` are given.
    """
    arguments = dict(arguments)
    if (connect := arguments.pop("connect", None)) is not None:
        if path:
            raise TypeError(_NOT_BOTH)
        bound = _CONNECT_SIGNATURE.bind(connect, **arguments)
        bound.apply_defaults()
        return {"connect": _listed(connect), **bound.kwargs}
    bound = _SIGNATURE.bind(os.path.realpath(expand_home(path or "")), **{"share": True, **arguments})
    bound.apply_defaults()
    return bound.arguments


def _place_of(arguments: Mapping[str, Any]) -> str:
    return arguments.get("path") or ",".join(map(str, arguments["connect"]))


def _usable(place: str) -> tuple[Mapping[str, Any], ReplicatedDict[str, Any]] | None:
    found = _opened.get(place)
    return None if found is None or must_reconnect(found[1]) else found


def opened(arguments: Mapping[str, Any]) -> ReplicatedDict[str, Any]:
    """Return this process's dict for a directory or for addresses. The first call opens it, and so does the first
    call after a connected dict has stopped.

    Args:
        arguments: The result of `completed`.

    Raises:
        ValueError: This process has opened the dict with different arguments.
        ReplidictError: As for `ReplicatedDict`.
    """
    path = _place_of(arguments)
    if (found := _usable(path)) is None:
        # Without a limit, each thread would wait for the failed attempts to connect of all threads before it.
        lock = _opening
        timeout = arguments["timeout"] if "connect" in arguments else -1
        if not lock.acquire(timeout=timeout.total_seconds() if isinstance(timeout, timedelta) else timeout):
            raise ReadTimeout(f"this process has not connected to {path} yet: check that the nodes are reachable")
        try:
            if (found := _usable(path)) is None:
                if stopped := _opened.pop(path, None):
                    stopped[1].close()
                found = _opened[path] = arguments, open_dict(**arguments)
        finally:
            lock.release()
    if found[0] is not arguments and found[0] != arguments:
        names = ", ".join(name for name in arguments if arguments[name] != found[0][name])
        raise ValueError(f"this process has opened {path!r} with different arguments: give the same {names} everywhere")
    return found[1]


class Opener:
    """Provides an adapter's dict. `source` is that dict, or the result of `completed`."""

    def __init__(self, source: ReplicatedDict[str, Any] | dict[str, Any]) -> None:
        self._source = source

    def __call__(self) -> ReplicatedDict[str, Any]:
        """Return the dict. Opens it if it is not open."""
        return self._source if isinstance(self._source, ReplicatedDict) else opened(self._source)

    @property
    def would_block(self) -> bool:
        """Whether the next call has to open the dict. An event loop must leave that call to another thread."""
        return not isinstance(self._source, ReplicatedDict) and _usable(_place_of(self._source)) is None


def opener(d: Any, path: str | os.PathLike[str] | None, prefix: str, arguments: Mapping[str, Any]) -> Opener:
    """Return a function that returns an adapter's dict: `d`, the dict in the directory `path`, or a connected one.

    If the dict is a member of a cluster, `opener` opens it immediately, because the other nodes may need this node for
    a majority. With `share=True`, this starts no threads, so a server can still fork. Any other dict is opened when
    the returned function is first called.

    Args:
        d: A `ReplicatedDict` or an `AsyncDict`, or None.
        path: The directory, or None.
        prefix: The prefix of the adapter's keys.
        arguments: Other arguments of `open_dict`; `share=True` is the default for a directory.

    Raises:
        TypeError: Not exactly one of `d`, `path` and `connect` is given, `arguments` is combined with `d`, or
            `arguments` contains a name that is not accepted.
        ValueError, ReplidictError: As for `ReplicatedDict`, if the dict is opened immediately.
    """
    if not isinstance(prefix, str):
        raise TypeError(f"prefix={prefix!r}: must be a str")
    if d is None and (path is not None or arguments.get("connect") is not None):
        complete = completed(path, arguments)
        if any(complete.get(name) for name in ("address", "peers", "join", "discover")):
            opened(complete)
        return Opener(complete)
    given = getattr(d, "sync", d)
    if not isinstance(given, ReplicatedDict) or path is not None or arguments:
        raise TypeError("give either a ReplicatedDict, or the arguments to open one: path=... or connect=...")
    return Opener(given)


def argument_of(name: str, value: Any) -> Any:
    """Convert an argument from a URI to the type that `ReplicatedDict` expects. Non-strings are returned unchanged. So
    are invalid booleans, which `ReplicatedDict` will reject."""
    if isinstance(value, str):
        if name == "peers":
            return [each for each in value.split(",") if each]
        if name == "timeout":
            return float(value)
        if name in ("leader_priority", "voter_count"):
            return int(value)
        if name in ("voter", "insecure", "share", "linearizable"):
            return {"true": True, "false": False}.get(value.lower(), value)
    return value


def linearizable_of(value: object) -> bool:
    """Check an adapter's argument `linearizable`, and return it. Raises `TypeError` if it is not a bool."""
    if not isinstance(value, bool):
        raise TypeError(f"linearizable={value!r}: must be True or False")
    return value


class ErrorsWithoutKeys:
    """A context manager that re-raises each `EncodingError` with a message that doesn't name the key.

    Args:
        pickle: The setting that enables pickling, as the user would write it. The error message suggests this setting
            if it could help. An empty string disables the hint.
    """

    def __init__(self, pickle: str = "") -> None:
        self._pickle = pickle

    def __enter__(self) -> None: ...

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, DecodingError):
            raise DecodingError(f"a value can't be decoded on this machine: {error.__cause__}") from None
        if isinstance(error, EncodingError):
            # If the message names a key (see `at_key`), the cause is the same error without the key.
            cause = error.__cause__
            text = str(cause if isinstance(cause, EncodingError) else error)
            # If the message names an option, the key or value is too large. A pickle would not be smaller.
            if self._pickle and "Options(" not in text:
                text += f". Or allow pickles: {self._pickle}"
            raise EncodingError(text) from None


def _renew_lock() -> None:
    global _opening
    _opening = threading.RLock()


@atexit.register
def close_all() -> None:
    """Close the dicts that adapters have opened in this process. An adapter that is used afterwards opens its dict
    again. This function is also called at exit."""
    while _opened:
        _opened.popitem()[1][1].close()


if sys.platform != "win32":  # Windows has no fork
    os.register_at_fork(after_in_child=_renew_lock)
