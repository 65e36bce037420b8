"""The methods of `ReplicatedDict` that write. Operators such as `d[key] = value` are in `replicated_dict`."""

from __future__ import annotations

from collections.abc import Iterable, MutableMapping
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, TypeAlias, Unpack, overload

from typing_extensions import override

from replidict.api.coordination import SubmitOptions, WriteOptions, checked, modifiers_of, with_options
from replidict.api.internals import ABSENT, D, Internals, K, V
from replidict.node.arguments import warn_of_options
from replidict.node.calls import write

if TYPE_CHECKING:
    from _typeshed import SupportsKeysAndGetItem

    Pairs: TypeAlias = SupportsKeysAndGetItem[K, V] | Iterable[tuple[K, V]]


class Writing(Internals[K, V], MutableMapping[K, V]):
    """Mixin that adds the writing methods to `ReplicatedDict`.

    Each call writes one atomic command to the log, except that `update`, `set_many` and `delete_many` split a command
    that is too large. All methods but `submit` return once a majority of the voters has the command on disk and this
    node has applied it.
    """

    @with_options(WriteOptions)
    def set(self, key: K, value: V, **options: Unpack[WriteOptions]) -> int:
        """Store a value.

        Args:
            key: The key. It must be hashable and of a type that `replidict.machine.codec` lists.
            value: The value. Its type must be listed there, too. With a custom `codec`, the value can be anything
                that the codec can encode.
            ttl: Seconds from the start of the call until the key expires, or None for no expiry. The key may expire
                slightly late, but never early.
            lease: The lease to attach the key to, or None. The key is deleted when the lease ends.
            fence: A lock that must still be held when the command is applied, or None.
            timeout: Seconds to wait for a majority, or None for the dict's timeout.

        Returns:
            The revision of this write.

        Raises:
            ValueError: `ttl`, `lease`, `fence` or `timeout` is invalid.
            EncodingError: The key or value can't be stored without loss, or is too large; nothing was changed.
            LockLost: The lock given as `fence` is no longer held; nothing was changed.
            LeaseLost: The lease has ended; nothing was changed.
            NotCommitted: The write was not applied and never will be; it is safe to try again.
            OutcomeUnknown: The write may have been applied, may be applied later, or may never be applied; to find out,
                read the value with `linearizable=True` from this dict, before you close it.
            ClosedError: The dict is closed.
            StorageError: The node has stopped because its disk failed.

        Example:
            >>> d.set("greeting", "hello")
            1
            >>> d.set("session/7", {"user": "alice"}, ttl=60)
            2
        """
        modifiers, seconds = checked(self, options)
        operation, size = self._operations.put(key, value, modifiers)
        return write(self._host.bare_node, operation, size, seconds)  # type: ignore[return-value]

    @with_options(SubmitOptions)
    def submit(self, key: K, value: V, **options: Unpack[SubmitOptions]) -> Future[int]:
        """Store a value without waiting, so that one thread can have many writes in flight.

        The writes of one thread are applied in the order of its calls. `Future.cancel` has no effect. The futures'
        callbacks run one at a time in a thread of their own, so a slow callback delays the others and `close`.

        Args:
            key: The key, as for `set`.
            value: The value, as for `set`.
            ttl: Seconds until the key expires, or None for no expiry.
            lease: The lease to attach the key to, or None.
            fence: A lock that must still be held when the command is applied, or None.

        Returns:
            A future whose result is the revision of this write. If the write fails, the future raises the same errors
            as `set`. The future always completes within the dict's timeout.

        Raises:
            ValueError: `ttl`, `lease` or `fence` is invalid.
            EncodingError: The key or value can't be stored; nothing was changed.
            ClosedError, StorageError: The node has stopped; nothing was changed.

        Example:
            >>> futures = [d.submit(n, n * n) for n in range(3)]
            >>> [future.result() for future in futures]
            [1, 2, 3]
        """
        operation, size = self._operations.put(key, value, modifiers_of(self, options, SubmitOptions))
        return self._host.futures.submit(operation, size, self._timeout, self)

    @with_options(WriteOptions)
    def add(self, key: K, value: V, **options: Unpack[WriteOptions]) -> bool:
        """Store a value only if the key is absent.

        Args:
            key: The key, as for `set`.
            value: The value, as for `set`.
            ttl: Seconds until the key expires, or None for no expiry.
            lease: The lease to attach the key to, or None.
            fence: A lock that must still be held when the command is applied, or None.
            timeout: Seconds to wait for a majority, or None for the dict's timeout.

        Returns:
            Whether the value was stored.

        Raises:
            ValueError, EncodingError, LockLost, LeaseLost, NotCommitted, OutcomeUnknown, ClosedError, StorageError: As
                for `set`.

        Example:
            >>> d.add("owner", "node 1"), d.add("owner", "node 2")
            (True, False)
        """
        return self._run(self._operations.add(key, value, *checked(self, options)))

    @with_options(WriteOptions)
    def compare_and_set(self, key: K, expected: V, value: V, **options: Unpack[WriteOptions]) -> bool:
        """Store a value only if the current value equals `expected`.

        Use this method to update a value that other callers may change at the same time: read the value, compute the
        new one, call this method, and retry if it returns False. Values are compared with `==`, but a value that
        contains NaN or a `ZoneInfo` equals only a value with the same encoding. If the key is absent, nothing is
        stored; use `add` to store a new key.

        Args:
            key: The key, as for `set`.
            expected: The value that the key must have.
            value: The value to store, as for `set`.
            ttl: Seconds until the key expires, or None for no expiry.
            lease: The lease to attach the key to, or None.
            fence: A lock that must still be held when the command is applied, or None.
            timeout: Seconds to wait for a majority, or None for the dict's timeout.

        Returns:
            Whether the value was stored.

        Raises:
            ValueError, EncodingError, LockLost, LeaseLost, NotCommitted, OutcomeUnknown, ClosedError, StorageError: As
                for `set`.

        Example:
            >>> d["state"] = "new"
            >>> d.compare_and_set("state", "new", "done"), d.compare_and_set("state", "new", "failed")
            (True, False)
        """
        return self._run(self._operations.compare_and_set(key, expected, value, *checked(self, options)))

    @with_options(WriteOptions)
    def replace(self, key: K, value: V, *, revision: int, **options: Unpack[WriteOptions]) -> bool:
        """Store a value only if the current value was written at `revision`.

        Args:
            key: The key, as for `set`.
            value: The value, as for `set`.
            revision: The revision that the current value must have, as returned by `versioned`.
            ttl: Seconds until the key expires, or None for no expiry.
            lease: The lease to attach the key to, or None.
            fence: A lock that must still be held when the command is applied, or None.
            timeout: Seconds to wait for a majority, or None for the dict's timeout.

        Returns:
            Whether the value was stored.

        Raises:
            ValueError, EncodingError, LockLost, LeaseLost, NotCommitted, OutcomeUnknown, ClosedError, StorageError: As
                for `set`.

        Example:
            >>> d["config"] = {"debug": False}
            >>> value, revision = d.versioned("config")
            >>> d.replace("config", value | {"debug": True}, revision=revision)
            True
            >>> d.replace("config", {}, revision=revision)  # it has been written since
            False
        """
        return self._run(self._operations.replace(key, value, revision, *checked(self, options)))

    # -- the methods of `dict` -------------------------------------------------------------------------------------

    def delete(self, key: K, *, timeout: float | None = None) -> bool:
        """Remove a key without reading its value.

        Args:
            key: The key.
            timeout: Seconds to wait for a majority, or None for the dict's timeout.

        Returns:
            Whether the key was present.

        Raises:
            EncodingError: `key` is not hashable, or is too long.
            NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `set`.

        Example:
            >>> d.delete("missing")
            False
        """
        return self._run(self._operations.delete(key, self._seconds(timeout)))

    @overload
    def pop(self, key: K, /, *, timeout: float | None = ...) -> V: ...
    @overload
    def pop(self, key: K, /, default: V | D, *, timeout: float | None = ...) -> V | D: ...
    @override
    def pop(self, key: K, /, default: Any = ABSENT, *, timeout: float | None = None) -> Any:
        """Remove a key and return its value.

        Args:
            key: The key.
            default: What to return if the key is absent; without it, `KeyError` is raised.
            timeout: Seconds to wait for a majority, or None for the dict's timeout.

        Returns:
            The removed value, or `default`.

        Raises:
            KeyError: The key is absent and there is no `default`.
            DecodingError: This machine can't decode the value; the key was not removed.
            EncodingError, NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `set`.

        Example:
            >>> d["task"] = "sweep"
            >>> d.pop("task"), d.pop("task", None)
            ('sweep', None)
        """
        try:
            return self._run(self._operations.pop(key, self._seconds(timeout)))
        except KeyError:
            if default is ABSENT:
                raise
            return default

    @override
    def popitem(self, *, timeout: float | None = None) -> tuple[K, V]:
        """Remove the most recently inserted pair.

        Args:
            timeout: Seconds to wait for a majority, or None for the dict's timeout.

        Returns:
            The removed key and value.

        Raises:
            KeyError: The dict is empty.
            DecodingError: This machine can't decode the value; the pair was not removed.
            NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `set`.

        Example:
            >>> d.update(a=1, b=2)
            >>> d.popitem()
            ('b', 2)
        """
        return self._run(self._operations.popitem(self._seconds(timeout)))

    @overload
    def setdefault(
        self: Writing[K, D | None], key: K, default: None = None, *, timeout: float | None = ...
    ) -> D | None: ...
    @overload
    def setdefault(self, key: K, default: V, *, timeout: float | None = ...) -> V: ...
    @override
    def setdefault(self, key: K, default: Any = None, *, timeout: float | None = None) -> Any:
        """Store `default` if the key is absent.

        Args:
            key: The key, as for `set`.
            default: The value to store.
            timeout: Seconds to wait for a majority, or None for the dict's timeout.

        Returns:
            A copy of the stored value. Changing it does not change the dict: `d.setdefault("k", []).append(1)` stores
            an empty list.

        Raises:
            DecodingError: This machine can't decode the value.
            EncodingError, NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `set`.

        Example:
            >>> d.setdefault("limit", 10), d.setdefault("limit", 20)
            (10, 10)
        """
        return self._run(self._operations.setdefault(key, default, self._seconds(timeout)))

    @override
    def clear(self, *, timeout: float | None = None) -> None:
        """Remove all keys, as one command.

        Args:
            timeout: Seconds to wait for a majority, or None for the dict's timeout.

        Raises:
            NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `set`.

        Example:
            >>> d.update(a=1, b=2)
            >>> d.clear()
            >>> len(d)
            0
        """
        self._run(self._operations.clear(self._seconds(timeout)))

    @overload
    def update(self, other: Pairs[K, V], /) -> None: ...
    @overload
    def update(self: Writing[str, V], other: Pairs[str, V], /, **values: V) -> None: ...
    @overload
    def update(self: Writing[str, V], **values: V) -> None: ...
    @override  # type: ignore[misc]  # mypy assumes that `values` may contain the name of a positional-only argument
    def update(self, other: Any = (), /, **values: Any) -> None:
        """Store many values as one command: readers see all of them or none.

        If the encoded command would exceed `Options.max_command_bytes`, it is split into several commands, which are
        applied in order and share one timeout. If one of them fails, the earlier ones stay applied.

        Args:
            other: A mapping, or pairs of keys and values.
            values: More pairs, with str keys. The options of `set`, such as `ttl=`, have no special meaning here: they
                are stored like other keys, and a `UserWarning` is issued. Use `set_many` to pass options.

        Raises:
            OutcomeUnknown, DiskFull: As for `set`. If the command was split, the message says how many entries have
                been stored.
            EncodingError, NotCommitted, ClosedError, StorageError: As for `set`.

        Example:
            >>> d.update({"a": 1}, b=2)
            >>> d.snapshot()
            {'a': 1, 'b': 2}
        """
        warn_of_options(values)
        self._run(self._operations.update(other, values, self._timeout))

    @with_options(WriteOptions)
    def set_many(self, pairs: Pairs[K, V], **options: Unpack[WriteOptions]) -> int:
        """Store many values as one command, with the options of `set`. A large command is split, as in `update`.

        Args:
            pairs: A mapping, or pairs of keys and values.
            ttl: Seconds until the keys expire, or None for no expiry.
            lease: The lease to attach the keys to, or None.
            fence: A lock that must still be held when the command is applied, or None.
            timeout: Seconds to wait for a majority, or None for the dict's timeout.

        Returns:
            The revision of this write, or of its last command if it was split.

        Raises:
            OutcomeUnknown: As for `update`.
            ValueError, EncodingError, LockLost, LeaseLost, NotCommitted, ClosedError, StorageError: As for `set`.

        Example:
            >>> d.set_many({"session/7": "alice", "session/8": "bob"}, ttl=60)
            1
        """
        return self._run(self._operations.set_many(pairs, *checked(self, options)))

    def delete_many(self, keys: Iterable[K], *, timeout: float | None = None) -> int:
        """Remove many keys as one command, without reading their values. A large command is split, as in `update`.

        Args:
            keys: The keys. Absent keys are ignored.
            timeout: Seconds to wait for a majority, or None for the dict's timeout.

        Returns:
            How many of the keys were present.

        Raises:
            TypeError: `keys` is a single str. Also raised if nothing was removed and `keys` contains a `(key, value)`
                pair of this dict, as returned by `scan` and `items`.
            EncodingError: A key is not hashable, or is too long; nothing was changed.
            NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `update`.

        Example:
            >>> d.update(a=1, b=2, c=3)
            >>> d.delete_many(["a", "b", "x"]), d.snapshot()
            (2, {'c': 3})
        """
        return self._run(self._operations.delete_many(keys, self._seconds(timeout)))
