"""Opens the dict for adapters that are configured with a directory, or with the addresses to connect to. Within a
process, all adapters with the same directory, or with the same addresses and token, share one dict.

A shared dict copies what any of its adapters needs. If an adapter is created later and needs more, its first call
replaces the dict with one that copies that, too. The old dict is closed once its calls have had time to end. A
program that keeps creating adapters, for instance one for each customer, soon gets a dict that copies everything.

A connected dict stops for good if its cluster is restored or founded again. Its adapters then connect again.

Keys may be secrets, such as session ids or tokens, so `ErrorsWithoutKeys` strips them from encoding errors.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import weakref
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from inspect import signature
from typing import Any

from replidict import DecodingError, EncodingError, ReadTimeout, ReplicatedDict, ReplidictError
from replidict.api.for_adapters import prefixes_to_copy
from replidict.contrib.entries import copy_for
from replidict.contrib.keys import digest
from replidict.runtime.paths import expand_home

_SIGNATURE, _CONNECT_SIGNATURE = signature(ReplicatedDict), signature(ReplicatedDict.connect)

_NOT_BOTH = "give either a directory or connect=, not both: a connected dict has no directory"

CATCH_UP_WITHIN = 2.0
"""How long a dict may take to catch up before it replaces another one, in seconds."""

GRACE = 6
"""For how many times its `timeout` a dict stays open after it was replaced. A call of an adapter has fewer steps."""

REPLACEMENTS = 3
"""How often a dict is replaced at most. Its last replacement copies everything."""


_Key = tuple[str, str]
"""A place, and the digest of the token."""


@dataclass(frozen=True)
class Source:
    """How an adapter opens its dict."""

    place: str
    """The directory or the addresses."""
    arguments: dict[str, Any] = field(repr=False)
    """The arguments for `open_dict`, except `copy`. They include the credentials."""
    prefixes: tuple[str, ...]
    """What to copy. The empty prefix stands for everything."""
    key: _Key
    """Sources with the same key share a dict."""


_opened: dict[_Key, tuple[Source, ReplicatedDict[str, Any]]] = {}
_needed: dict[_Key, set[str]] = {}  # the prefixes of all adapters that share a dict
_replacements = Counter[_Key]()
_replaced: dict[threading.Timer, ReplicatedDict[str, Any]] = {}  # until each timer has closed its dict
_opening = threading.RLock()
_stopped: weakref.WeakValueDictionary[int, ReplicatedDict[str, Any]] = weakref.WeakValueDictionary()


def open_dict(connect: str | Iterable[str] | None = None, **arguments: Any) -> ReplicatedDict[str, Any]:
    """Return a new dict. The arguments are those of `ReplicatedDict` or, with `connect`, those of its `connect`.
    An embedded node has all keys, whatever `copy` says."""
    if connect is None:
        _refuse_token(arguments)
        if not arguments.get("share"):
            prefixes_to_copy(arguments.pop("copy", True))  # still refuse an invalid value
        return ReplicatedDict(**arguments)
    if arguments.pop("path", None):
        raise TypeError(_NOT_BOTH)
    d: ReplicatedDict[str, Any] = ReplicatedDict.connect(_listed(connect), **arguments)
    d.on_stop(partial(_note_stop, weakref.ref(d)))  # a strong reference would keep the dict open
    return d


def _refuse_token(arguments: dict[str, Any]) -> None:
    """Remove `token=None` from the arguments for a directory. Raises `TypeError` for any other token."""
    if arguments.pop("token", None) is not None:
        raise TypeError("token= goes with connect=: a process that opens a directory has access to all keys")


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


def completed(
    path: str | os.PathLike[str] | None, arguments: Mapping[str, Any], copy: bool | Iterable[str] = True
) -> Source:
    """Return how to open a dict, with defaults filled in for missing arguments. For a directory, `share` is True by
    default. `copy` is the adapter's default for that argument.

    Raises `TypeError` if `arguments` contains a name that is not accepted, or both `path` and `connect` are given.
    Raises `ValueError` if `copy` is invalid.
    """
    arguments = dict(arguments)
    prefixes = prefixes_to_copy(arguments.pop("copy", copy))
    if (connect := arguments.pop("connect", None)) is not None:
        if path:
            raise TypeError(_NOT_BOTH)
        bound = _CONNECT_SIGNATURE.bind(connect, **arguments)
        bound.apply_defaults()
        arguments = {"connect": _listed(connect), **bound.kwargs}
        place = ",".join(map(str, arguments["connect"]))
    else:
        _refuse_token(arguments)
        place = os.path.realpath(expand_home(path or ""))
        bound = _SIGNATURE.bind(place, **{"share": True, **arguments})
        bound.apply_defaults()
        arguments = bound.arguments
    del arguments["copy"]
    copied = ("",) if prefixes is None or not arguments.get("share", True) else prefixes
    source = Source(place, arguments, copied, (place, digest(str(arguments.get("token")))))
    _needed.setdefault(source.key, set()).update(source.prefixes)
    return source


def _usable(source: Source) -> ReplicatedDict[str, Any] | None:
    """Return the open dict, unless it has stopped or copies too little. Raises `ValueError` as `opened` does."""
    if (found := _opened.get(source.key)) is None or must_reconnect(found[1]):
        return None
    (present, d), arguments = found, source.arguments
    if present.arguments is not arguments and present.arguments != arguments:
        names = ", ".join(name for name in arguments if arguments[name] != present.arguments[name])
        raise ValueError(
            f"this process has opened {source.place!r} with different arguments: give the same {names} everywhere"
        )
    return d if all(prefix.startswith(present.prefixes) for prefix in source.prefixes) else None


def opened(source: Source) -> ReplicatedDict[str, Any]:
    """Return this process's dict for a directory or for addresses. The first call opens it. So does the first call
    after a connected dict has stopped, and the first one that needs a larger copy.

    Raises:
        ValueError: This process has opened the dict with different arguments.
        ReplidictError: As for `ReplicatedDict`.
    """
    if (d := _usable(source)) is not None:
        return d
    # Without a limit, each thread would wait for the failed attempts to connect of all threads before it.
    lock = _opening
    if not lock.acquire(timeout=_timeout_of(source) if "connect" in source.arguments else -1):
        raise ReadTimeout(f"this process has not connected to {source.place} yet: check that the nodes are reachable")
    try:
        return _open(source) if (d := _usable(source)) is None else d
    finally:
        lock.release()


def _timeout_of(source: Source) -> float:
    timeout: float | timedelta = source.arguments["timeout"]
    return timeout.total_seconds() if isinstance(timeout, timedelta) else timeout


def _open(source: Source) -> ReplicatedDict[str, Any]:
    """Open a dict that copies what all its adapters need. If that fails, a dict that works stays in use."""
    old = _opened[source.key][1] if source.key in _opened else None
    if old is not None and must_reconnect(old):
        _opened.pop(source.key)[1].close()
        old = None
    needed = _needed.setdefault(source.key, set())
    needed.update(source.prefixes)
    is_last = _replacements[source.key] + (old is not None) >= REPLACEMENTS
    source = replace(source, prefixes=("",) if is_last else tuple(needed))
    d = open_dict(**source.arguments, copy=source.prefixes)
    if old is not None:
        with suppress(ReplidictError):
            d.barrier(timeout=CATCH_UP_WITHIN)  # so that the adapters still read their own writes
        _close_later(old, GRACE * _timeout_of(source))
        _replacements[source.key] += 1
    _opened[source.key] = source, d
    return d


def _close_later(d: ReplicatedDict[str, Any], seconds: float) -> None:
    timer = threading.Timer(min(seconds, threading.TIMEOUT_MAX), _close_replaced)
    timer.args, timer.daemon, _replaced[timer] = [timer], True, d
    timer.start()


def _close_replaced(timer: threading.Timer) -> None:
    if (d := _replaced.get(timer)) is not None:
        d.close()
        _replaced.pop(timer, None)


class Opener:
    """Provides an adapter's dict. `source` is that dict, or the result of `completed`."""

    def __init__(self, source: ReplicatedDict[str, Any] | Source) -> None:
        self._source = source

    def __call__(self) -> ReplicatedDict[str, Any]:
        """Return the dict. Opens it if it is not open."""
        return opened(self._source) if isinstance(self._source, Source) else self._source

    @property
    def would_block(self) -> bool:
        """Whether the next call has to open the dict. An event loop must leave that call to another thread."""
        return isinstance(self._source, Source) and _usable(self._source) is None


def opener(
    d: Any, path: str | os.PathLike[str] | None, prefix: str, arguments: Mapping[str, Any], linearizable: bool | None
) -> Opener:
    """Return a function that returns an adapter's dict: `d`, the dict in the directory `path`, or a connected one.

    If the dict is a member of a cluster, `opener` opens it immediately, because the other nodes may need this node for
    a majority. With `share=True`, this starts no threads, so a server can still fork. Any other dict is opened when
    the returned function is first called.

    Args:
        d: A `ReplicatedDict` or an `AsyncDict`, or None.
        path: The directory, or None.
        prefix: The prefix of the adapter's keys.
        arguments: Other arguments of `open_dict`; `share=True` is the default for a directory.
        linearizable: The argument of an adapter that has `TimedEntries`, or None for one that copies its prefix.

    Raises:
        TypeError: Not exactly one of `d`, `path` and `connect` is given, `arguments` is combined with `d`, or
            `arguments` contains a name that is not accepted.
        ValueError, ReplidictError: As for `ReplicatedDict`, if the dict is opened immediately.
    """
    if not isinstance(prefix, str):
        raise TypeError(f"prefix={prefix!r}: must be a str")
    if d is None and (path is not None or arguments.get("connect") is not None):
        source = completed(path, arguments, [prefix] if linearizable is None else copy_for(prefix, linearizable))
        if any(source.arguments.get(name) for name in ("address", "peers", "join", "discover")):
            opened(replace(source, prefixes=()))  # replacing a dict that is already open would start threads
        return Opener(source)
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
        if name == "copy":
            return {"true": True, "false": False}.get(value.lower(), _listed(value) or value)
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
    _needed.clear()
    _replacements.clear()
    for timer in list(_replaced):
        timer.cancel()
        timer.join()
        _close_replaced(timer)
    while _opened:
        _opened.popitem()[1][1].close()


if sys.platform != "win32":  # Windows has no fork
    os.register_at_fork(after_in_child=_renew_lock)
