"""`ReplicatedDict`: its constructor, read methods, operators and `close`. The other methods are in mixins."""

from __future__ import annotations

import os
import sys
import weakref
from collections.abc import Hashable, Iterator, Mapping, Reversible
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, NoReturn, Self, TypeVar, Unpack, overload

from typing_extensions import override

from replidict.api.administration import Administration
from replidict.api.coordination import Coordination
from replidict.api.internals import D, K, V, public
from replidict.api.queues import Queues
from replidict.api.streams import Streams
from replidict.api.transact import Transactions
from replidict.api.views import Items, Keys, ReadOptions, Values, Versioned, contents
from replidict.api.watch import Watching
from replidict.api.writing import Writing
from replidict.errors import ReplidictError, brief
from replidict.machine.codec import DEFAULT_CODEC, Codec, quick_decoder, value_of
from replidict.node.arguments import (
    check_kinds,
    founders_of,
    listening_at,
    member_to_join,
    seconds_of,
    warn_of_address,
)
from replidict.node.calls import make_current, make_recent
from replidict.node.key_ranges import SubMap
from replidict.node.operations import Operations, SubOperations
from replidict.options import NO_NETWORK, Options
from replidict.protocol.attach_messages import NodeSettings
from replidict.security import TLS, Strings, member_of
from replidict.server.node_process import locked, opener, taken_over
from replidict.server.open_node import OpenNode
from replidict.server.shared_node import SharedNode

if TYPE_CHECKING:
    from replidict.aio.async_dict import AsyncDict
    from replidict.api.writing import Pairs

K2 = TypeVar("K2", bound=Hashable)


@public
class ReplicatedDict(
    Administration[K, V],
    Writing[K, V],
    Transactions[K, V],
    Watching[K, V],
    Streams[K, V],
    Queues[K, V],
    Coordination[K, V],
    Reversible[K],
):
    """A dict that Raft replicates to every node of a cluster. Each node stores it on disk.

    Opening a `ReplicatedDict` starts a node in this process or, with `share=True`, in a separate process. Writes return
    once a majority of the voters has them on disk. Plain reads use this node's copy, without the network.

    The constructor returns once the files are open and the node listens at its address. With `join`, it also waits
    until the node is a member. It does not wait for a leader. Later calls that need a leader wait for one.

    The object is thread-safe, and may also be used in signal handlers and finalizers. In the node's own thread, where
    codecs and finalizers may run, a call that would have to wait for the node raises an error instead. With
    `share=True`, child processes that `os.fork` creates can use the dict, too. Otherwise, calls in a child process
    raise `ClosedError`.

    A dict that is still open when the interpreter exits is closed automatically. `atexit` functions that were
    registered after `replidict` was imported run before that, so they can still use the dict.

    Args:
        path: The node's own directory, which is created if it does not exist. The list of members is stored there, too,
            so `peers`, `join` and `voter` are used only when the node is opened for the first time.
        address: "host:port" at which the peers reach this node, or None for a single node without a network.
        listen: "host:port" at which this node listens, if it differs from `address`. Use "0.0.0.0:7001", for example,
            in a container that can't bind the address that its peers use.
        peers: The addresses of the founding members. This node's own address may be included.
        join: The address of a member of a running cluster, which this new node joins as a learner.
        voter: Whether a node that joins becomes a voter once its log has caught up. If False, it remains a learner (a
            read replica).
        timeout: The default timeout of all calls, in seconds. With `join`, it also limits how long the constructor
            waits.
        tls: Certificates that protect the connections.
        secret: A secret of at least 8 bytes that all nodes share. It authenticates the connections.
        insecure: Whether the node may listen at a non-loopback address even if neither `tls` nor `secret` is given.
        codec: Encodes and decodes values, but not keys. It must be deterministic, and the same on every node.
        share: Whether to share one node among all processes on this machine that open the directory with `share=True`.
            The node runs in a process of its own, which is started by the first process that opens the directory.
        options: Timings and limits.

    Raises:
        ValueError: An argument is invalid, or the node already belongs to a different cluster than the one that `join`
            or `peers` names.
        StorageError: The directory can't be used: it is damaged, in use, or was written by a newer release.
        RemovedError: This node was removed, or its cluster was recovered without it.
        SecurityError: The node would accept unauthenticated connections from the network, or a file that `tls` names
            can't be used.
        ReplidictError: The node can't listen at `listen` or `address`, or the cluster refuses `join`.
        NotCommitted, OutcomeUnknown: The node did not become a member within `timeout`; open it again with the same
            arguments.

    Example:
        >>> from replidict import ReplicatedDict
        >>> with ReplicatedDict("data") as stored:
        ...     stored["greeting"] = "hello"
        >>> with ReplicatedDict("data") as stored:
        ...     stored["greeting"]
        'hello'
    """

    _locked = staticmethod(locked)

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        address: str | None = None,
        listen: str | None = None,
        peers: Strings = (),
        join: str | None = None,
        voter: bool = True,
        timeout: float = 10.0,
        tls: TLS | None = None,
        secret: str | bytes | None = None,
        insecure: bool = False,
        codec: Codec = DEFAULT_CODEC,
        share: bool = False,
        options: Options = Options(),  # noqa: B008 -- frozen
    ) -> None:
        check_kinds(options, codec, tls, share)
        warn_of_address(path, address)
        founders = founders_of(address, peers)
        member = member_to_join(join, address, founders, voter)
        seconds = seconds_of(timeout, "timeout")
        settings = NodeSettings(
            NO_NETWORK if address is None else member_of(address),
            listening_at(listen, address),
            founders,
            member,
            voter,
            seconds,
            None if tls is None else asdict(tls),
            secret.encode() if isinstance(secret, str) else secret,
            insecure,
            options,
            codec is not DEFAULT_CODEC,
        )
        open_node = opener(settings, codec)
        host = SharedNode(path, settings, codec, options, seconds) if share else open_node(self._locked(path))
        self._keep(host, codec, options, seconds)

    @classmethod
    def attach(
        cls,
        path: str | os.PathLike[str],
        *,
        timeout: float = 10.0,
        codec: Codec = DEFAULT_CODEC,
        options: Options = Options(),  # noqa: B008 -- frozen
    ) -> Self:
        """Open a dict whose node runs in another process on this machine.

        The node must be started by `replidict serve`, or by a program that opens the directory with `share=True`.
        Unlike the constructor, this method never creates a directory or starts a node. If the node is not running yet,
        the method waits until another process starts it.

        Args:
            path: The node's directory.
            timeout: The time limit for this call, and the default timeout of the dict's methods, in seconds.
            codec: Encodes and decodes values, as for the constructor.
            options: Limits for the writes that this process submits. The node has its own options.

        Returns:
            A dict that works like one that was opened with `share=True`.

        Raises:
            ReplidictError: The node was not started within `timeout`.
            ValueError, StorageError: As for the constructor.

        Example:
            >>> with ReplicatedDict("shared", share=True) as first, ReplicatedDict.attach("shared") as second:
            ...     first["greeting"] = "hello"
            ...     second.get("greeting", linearizable=True)
            'hello'
        """
        check_kinds(options, codec, None, True)
        seconds = seconds_of(timeout, "timeout")
        d = cls.__new__(cls)
        d._keep(SharedNode(path, None, codec, options, seconds), codec, options, seconds)
        return d

    def _keep(self, host: OpenNode | SharedNode, codec: Codec, options: Options, seconds: float) -> None:
        """Use an open node, and close it when this dict is garbage-collected."""
        self._use(host, codec, options, seconds)
        # When the interpreter exits, `open_node` and `shared_node` close all nodes that are still open.
        weakref.finalize(self, host.close_unreferenced).atexit = False

    def _use(self, host: OpenNode | SharedNode, codec: Codec, options: Options, seconds: float) -> None:
        """Set the attributes of this dict. Unlike `_keep`, this does not arrange for the node to be closed."""
        self._timeout = seconds
        self._options = options
        self._codec = codec
        self._decode, self._decode_quickly = codec.decode, quick_decoder(codec)
        self._host = host
        self._machine = host.bare_node.machine
        host.bare_node.patience = seconds
        self._operations = Operations[K, V](host.bare_node, codec, options)

    def sub(self, prefix: str) -> SubDict[V]:
        """Return a dict that contains only the keys that begin with `prefix`.

        `d.sub("users/")["alice"]` is `d["users/alice"]`. The result has the same methods as this dict, but they take
        and return str keys without the prefix. `clear` removes only the keys with the prefix, as one command. `popitem`
        removes the most recently inserted pair, but may miss pairs that are inserted while it runs. Locks, leases
        and the cluster are shared with this dict. Error messages show keys with their prefix.

        Args:
            prefix: The prefix of the keys. It should end with a separator such as "/", because "user" would
                also match "users/alice".

        Returns:
            A `SubDict`. It keeps this dict open, and need not be closed itself.

        Raises:
            ValueError: `prefix` is not a str, or is empty.

        Example:
            >>> users = d.sub("users/")
            >>> users["alice"] = "admin"
            >>> d["users/alice"], list(users), len(users)
            ('admin', ['alice'], 1)
            >>> users.clear()
            >>> "users/alice" in d
            False
        """
        if not isinstance(prefix, str) or not prefix:
            raise ValueError(f"prefix={brief(prefix)}: must be the text with which the keys begin, such as 'users/'")
        return SubDict(self, prefix)

    # -- reading ----------------------------------------------------------------------------------------------------

    @override
    def __getitem__(self, key: K) -> V:
        """Return the value of a key in this node's copy. Raises `KeyError` if the key is absent, or `DecodingError` if
        this machine can't decode the value."""
        if type(key) is str:  # a fast path
            try:
                item = self._machine.readable[key]
            except KeyError:
                raise KeyError(key) from None
        elif (found := self._machine.find(key)) is not None:
            item = found
        else:
            raise KeyError(key)
        try:
            return self._decode_quickly(item.value)  # type: ignore[no-any-return]
        except Exception:  # noqa: BLE001 -- `value_of` tries again, and names the key in its error
            return value_of(self._decode, key, item.value)  # type: ignore[no-any-return]

    @overload
    def get(self, key: K, /, **options: Unpack[ReadOptions]) -> V | None: ...
    @overload
    def get(self, key: K, default: V | D, **options: Unpack[ReadOptions]) -> V | D: ...
    @override
    def get(
        self,
        key: K,
        default: Any = None,
        *,
        linearizable: bool = False,
        max_staleness: float | None = None,
        timeout: float | None = None,
    ) -> Any:
        """Read a value from this node's copy, by default without checking that the copy is current.

        A plain read needs no network. It never returns an uncommitted write, and it never sees an older state than
        a previous read on this node did. To guarantee this, the first reads after a crash may have to wait
        until the node hears from a leader.

        Args:
            key: The key.
            default: What to return if the key is absent.
            linearizable: Whether the read must see every write that completed on any node before this call (Raft
                thesis, 6.4).
            max_staleness: The maximum age of the result in seconds, or None for no limit. The read sees every write
                that completed on any node at least this long before the call, as measured by this node's clock. If the
                node has heard from the leader recently enough, the read needs no network.
            timeout: Seconds to wait, or None for the dict's timeout.

        Returns:
            The value, or `default`.

        Raises:
            ReadTimeout: The requested guarantee could not be met in time.
            DecodingError: This machine can't decode the value.
            ClosedError, StorageError: The node has stopped.

        Example:
            >>> d["a"] = 1
            >>> d.get("a"), d.get("b"), d.get("a", linearizable=True)
            (1, None, 1)
        """
        if linearizable or max_staleness is not None or timeout is not None:
            self._catch_up(linearizable, max_staleness, timeout)
        machine = self._machine
        item = machine.readable.get(key) if type(key) is str else machine.find(key)
        if item is None:
            return default
        try:
            return self._decode_quickly(item.value)
        except Exception:  # noqa: BLE001 -- `value_of` tries again, and names the key in its error
            return value_of(self._decode, key, item.value)

    def versioned(self, key: K, *, linearizable: bool = False, timeout: float | None = None) -> Versioned[V] | None:
        """Read a value, the revision at which it was written, and the time until the key expires, as one atomic read.

        Args:
            key: The key.
            linearizable: Whether the read must see every write that completed on any node before this call.
            timeout: Seconds to wait, or None for the dict's timeout.

        Returns:
            A `Versioned`: a pair of the value and its revision, for use with `replace`. Its attribute `ttl` is the
            number of seconds until the key expires, or None if it does not expire. If the key is absent, the result is
            None.

        Raises:
            ReadTimeout, DecodingError, ClosedError, StorageError: As for `get`.

        Example:
            >>> d["a"] = 1
            >>> d.versioned("a")
            Versioned(value=1, revision=1)
            >>> d.set("session", "alice", ttl=60)
            2
            >>> value, revision = found = d.versioned("session")
            >>> value, revision, 0 < found.ttl <= 61
            ('alice', 2, True)
        """
        self._catch_up(linearizable, None, timeout)
        item, ttl = self._with_ttl(key)
        if item is None:
            return None
        found = Versioned(value_of(self._decode, key, item.value), item.revision)
        if ttl is not None:
            found.ttl = ttl
        return found

    def _catch_up(self, linearizable: bool, max_staleness: float | None, timeout: float | None) -> None:
        seconds = self._seconds(timeout)  # raises `ValueError` for an invalid timeout, even if nothing has to wait
        if linearizable:
            make_current(self._host.bare_node, seconds)
        elif max_staleness is not None:
            make_recent(self._host.bare_node, seconds_of(max_staleness, "max_staleness"), seconds)
        elif timeout is not None:
            self._host.bare_node.await_copy(seconds)

    def snapshot(self) -> dict[K, V]:
        """Return a consistent snapshot of this node's copy, as a plain dict in insertion order.

        In contrast, `dict(d)` and `{**d}` read the values one by one, so the result may be inconsistent if there are
        concurrent writes.

        Raises:
            DecodingError: This machine can't decode a value. The error's `key` says which one; the other values can
                still be read with `get`.
            ClosedError, StorageError: The node has stopped.

        Example:
            >>> d.update(a=1, b=2)
            >>> d.snapshot() == d.copy() == {"a": 1, "b": 2}
            True
        """
        return {key: value_of(self._decode, key, item.value) for key, item in self._machine.copy().items()}  # type: ignore[misc]

    @override
    def __contains__(self, key: object) -> bool:
        """Return whether this node's copy has the key."""
        if type(key) is str:
            return key in self._machine.readable
        return self._machine.find(key) is not None

    @override
    def __len__(self) -> int:
        """Return the number of keys in this node's copy."""
        return self._machine.count()

    @override
    def __iter__(self) -> Iterator[K]:
        """Iterate over a snapshot of the keys, in insertion order."""
        return iter(self._machine.copy())  # type: ignore[arg-type]

    @override
    def __reversed__(self) -> Iterator[K]:
        """Iterate over a snapshot of the keys, in reverse insertion order."""
        return reversed(self._machine.copy())  # type: ignore[arg-type]

    @override
    def keys(self) -> Keys[K]:
        """Return a view of the keys. Each iteration uses a consistent snapshot."""
        return Keys(self)

    @override
    def items(self) -> Items[K, V]:
        """Return a view of the pairs. Each iteration uses a consistent snapshot, and may raise `DecodingError`.

        Example:
            >>> d.update(a=1, b=2)
            >>> list(d.items()), list(d.keys()), list(d.values())
            ([('a', 1), ('b', 2)], ['a', 'b'], [1, 2])
        """
        return Items(self, self._machine.copy, self._decode)

    @override
    def values(self) -> Values[V]:
        """Return a view of the values. Each iteration uses a consistent snapshot, and may raise `DecodingError`."""
        return Values(self, self._machine.copy, self._decode)

    # -- writing ----------------------------------------------------------------------------------------------------

    @override
    def __setitem__(self, key: K, value: V) -> None:
        """Store a value, as `set` does. `d[key] += 1` is not atomic; use `increment`."""
        self.set(key, value)

    @override
    def __delitem__(self, key: K) -> None:
        """Remove a key, as `delete` does, but raise `KeyError` if it is absent."""
        if not self.delete(key):
            raise KeyError(key)

    @overload
    def __or__(self, other: Mapping[K, V]) -> dict[K, V]: ...
    @overload
    def __or__(self, other: Mapping[K2, D]) -> dict[K | K2, V | D]: ...
    def __or__(self, other: Mapping[Any, Any]) -> dict[Any, Any]:
        return self.snapshot() | dict(other.items()) if isinstance(other, Mapping) else NotImplemented

    @overload
    def __ror__(self, other: Mapping[K, V]) -> dict[K, V]: ...
    @overload
    def __ror__(self, other: Mapping[K2, D]) -> dict[K | K2, V | D]: ...
    def __ror__(self, other: Mapping[Any, Any]) -> dict[Any, Any]:
        return dict(other.items()) | self.snapshot() if isinstance(other, Mapping) else NotImplemented

    def __ior__(self, other: Pairs[K, V]) -> Self:  # type: ignore[misc]  # accepts an iterable of pairs, like `dict`
        self.update(other)
        return self

    def copy(self) -> dict[K, V]:
        """Return this node's copy as a plain dict; the same as `snapshot`.

        Raises:
            DecodingError, ClosedError, StorageError: As for `snapshot`.
        """
        return self.snapshot()

    __copy__ = copy

    def __deepcopy__(self, memo: object) -> NoReturn:
        raise TypeError("a ReplicatedDict is a running node and can't be deep-copied: snapshot() returns a plain dict")

    @override
    def __reduce_ex__(self, protocol: object) -> NoReturn:
        raise TypeError(
            "a ReplicatedDict is a running node, which can't be pickled or sent to another process: open its directory "
            "there as well, with share=True in both, or send snapshot(), a plain dict"
        )

    @property
    def aio(self) -> AsyncDict[K, V]:
        """The asyncio interface of this dict. Each access returns the same object. See `replidict.aio`."""
        face: AsyncDict[K, V] | None = self.__dict__.get("_aio")
        if face is None:
            from replidict.aio.async_dict import AsyncDict

            face = self.__dict__.setdefault("_aio", AsyncDict(self))
        return face

    # -- closing ----------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Stop this node, and release its files and its address.

        Thread-safe, idempotent, and allowed in signal handlers. Writes in progress in other threads raise
        `OutcomeUnknown` or `ClosedError`. `close` first waits until all writes made with `submit` have completed or
        timed out. Then it waits up to ten seconds for the callbacks of their futures to finish.

        `close` does not wait if it is called from one of those callbacks, from a signal handler that has interrupted a
        backup, or from the node's thread. In these cases, the node may keep running for a moment
        after `close` has returned.

        Example:
            >>> d.close()
            >>> d["a"] = 1
            Traceback (most recent call last):
            replidict.errors.ClosedError: ...
        """
        self._host.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _ipython_key_completions_(self) -> list[K]:
        return list(self)

    @override
    def __repr__(self) -> str:
        host = self._host
        if not host.bare_node.copied:
            state = "not up to date yet"
        elif host.bare_node.failure is None:
            moment = self._machine.copy()
            state = f"{len(moment)} keys: {contents(moment.items(), self._decode)}"
        else:
            state = "closed"
        under = f" {self._prefix!r} of" if self._prefix else ""
        return f"<{type(self).__name__}{under} {host.address} in {str(host.path)!r}, {state}>"


class SubDict(ReplicatedDict[str, V]):
    """A view of another dict that contains only the keys with a given prefix. `ReplicatedDict.sub` returns it."""

    def __init__(self, d: ReplicatedDict[Any, V], prefix: str) -> None:
        self._whole = d  # keeps the whole dict open
        self._prefix = d._prefix + prefix
        self._use(d._host, d._codec, d._options, d._timeout)
        # A `SubMap` is not a `StateMachine`, but can be read like one.
        self._machine = SubMap(d._host.bare_node.machine, self._prefix)  # type: ignore[assignment]
        self._operations = SubOperations(d._host.bare_node, d._codec, d._options, self._prefix)

    @override
    def close(self) -> NoReturn:
        """Always raises `ReplidictError`, because only the whole dict can be closed."""
        raise ReplidictError(f"the sub-dict {brief(self._prefix)} can't be closed: close the dict that it belongs to")

    @override
    def __enter__(self) -> NoReturn:
        self.close()

    @override
    def backup(self, path: object) -> NoReturn:
        """Always raises `ReplidictError`, because only the whole dict can be backed up."""
        raise ReplidictError(
            "a backup contains the whole dict: call backup() on the dict that this sub-dict belongs to"
        )


class ServedDict(ReplicatedDict[K, V]):
    """The dict that `replidict serve` opens. If `share=True` has already started the node in a separate process,
    `serve` takes the node over."""

    _locked = staticmethod(taken_over)


# Keep old pickles loadable. They may refer to classes in modules that no longer exist: `views` and `backup` in release
# 0.1.0, the other three in 0.2.0. `replidict` exports all those classes, so make the old module names aliases for it.
for _name in ("views", "backup", "api.views", "api.watched_changes", "node.online_backup"):
    sys.modules.setdefault(f"replidict.{_name}", sys.modules["replidict"])
