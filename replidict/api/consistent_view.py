"""`ConsistentView`, a mapping whose reads are linearizable, or have a limit on their staleness.

It wraps the dict, so that the dict's own plain reads pay nothing for it.
"""

from collections.abc import (
    Callable,
    Collection,
    Hashable,
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    Mapping,
    MappingView,
    Reversible,
    Set,
    ValuesView,
)
from typing import Any, overload, override

from replidict.api.core import ABSENT, DictCore, DictOperators, FixedSettings, Pairs, Unpicklable
from replidict.messages.effects import Row
from replidict.messages.queries import Find
from replidict.options import Seconds
from replidict.text import without_contents


class ConsistentView[K: Hashable = Any, V = Any](FixedSettings, Unpicklable, DictOperators[K, V], Reversible[K]):
    """A mapping with the contents of a dict, whose reads first wait until this node is recent enough.
    `ReplicatedDict.with_consistency` returns it.

    It has the methods of `dict`, apart from `fromkeys`. For `scan`, locks and the rest, use the `ReplicatedDict`.

    Each read catches up, and then reads as the dict does, or raises `ReadTimeout`. So an iteration sees one snapshot,
    and the result of `keys`, `values` or `items` catches up whenever it is used. `list(view)` catches up twice, because
    it also asks for the length. `dict(view)` reads the values one by one, and catches up for each of them: use
    `view.copy()` instead. `repr` never waits.

    Writes are the dict's own, and have the dict's timeout. So `pop`, `popitem`, `setdefault`, `update` and `clear` are
    atomic, and `view[key] += 1` raises `TransactionConflict` rather than overwrite another write.

    The view is thread-safe. It keeps its dict open, and need not be closed itself. Its reads block, so coroutines pass
    the options to each call of `d.aio` instead.

    Example:
        >>> sessions = d.sub("sessions/").with_consistency(linearizable=True)
        >>> sessions.update({"7f3a": "alice", "c901": "bob"})
        >>> "7f3a" in sessions, sessions.get("c901"), sessions.copy()
        (True, 'bob', {'7f3a': 'alice', 'c901': 'bob'})
        >>> list(sessions.keys()), list(sessions.values()), list(sessions.items())
        (['7f3a', 'c901'], ['alice', 'bob'], [('7f3a', 'alice'), ('c901', 'bob')])
        >>> sessions.setdefault("7f3a", "eve"), sessions.pop("7f3a"), sessions.popitem()
        ('alice', 'alice', ('c901', 'bob'))
        >>> sessions.clear()
    """

    __sentry_repr__ = without_contents

    _instead = "open the dict there as well and call with_consistency(), or send copy(), a plain dict"

    def __init__(
        self,
        d: dict[K, V],
        core: DictCore[K, V],
        *,
        reader: dict[K, V],
        linearizable: bool,
        max_staleness: Seconds | None,
        timeout: Seconds | None,
    ) -> None:
        """Use `ReplicatedDict.with_consistency` instead.

        `d` is the `ReplicatedDict`, which has the methods of a `dict`. `reader` is like `d`, but waits only for
        `timeout` if it has to ask the node. With `max_staleness`, no transaction depends on its reads. It is `d` itself
        if none of that matters, or if its subclass must see every read.
        """
        self._dict = d
        self._reader = reader
        self._core = core
        self._linearizable = linearizable
        self._max_staleness = max_staleness
        self._timeout = timeout

    # -- reading ----------------------------------------------------------------------------------------------------

    def _caught_up(self) -> dict[K, V]:
        """Catch up, and return the dict to read."""
        if (wait := self._core.wait_before_read(self._linearizable, self._max_staleness, self._timeout)) is not None:
            self._core.run(wait)
        return self._reader

    def _query_for(self, key: object) -> Find | None:
        """Return the query for `_fetch` if this process must catch up, and `copy=` leaves the key out. Otherwise return
        None."""
        core = self._core
        has_full_copy = core.copy.prefixes is None
        must_use_dict = has_full_copy or self._reader is self._dict  # a subclass of the dict may override the read
        if must_use_dict or not core.copy.is_readable:
            return None
        if core.is_fresh(self._linearizable, self._max_staleness):
            return None
        return core.keyspace.query_for(key)

    def _fetch(self, key: object, query: Find) -> Row | None:
        """Have the node catch up and read a key, in one round trip. A plain read can't do that, because it may find
        the key in the copy after all, for instance while it is registered."""
        core = self._core
        return core.run(core.fetch_row, key, query, self._linearizable, self._max_staleness, self._timeout)

    @override
    def __getitem__(self, key: K) -> V:
        if (query := self._query_for(key)) is None:
            return self._caught_up()[key]
        if (row := self._fetch(key, query)) is None:
            raise KeyError(key)
        return self._core.decode_checked(key, row)

    @overload
    def get(self, key: K, /) -> V | None: ...
    @overload
    def get[D](self, key: K, default: V | D) -> V | D: ...
    @override
    def get(self, key: K, default: Any = None) -> Any:
        """Return the value of a key, or `default`.

        Args:
            key: The key.
            default: What to return if the key is absent.

        Raises:
            ReadTimeout, DecodingError, ClosedError, StorageError: As for `ReplicatedDict.get`.
        """
        if (query := self._query_for(key)) is None:
            return self._caught_up().get(key, default)
        row = self._fetch(key, query)
        return default if row is None else self._core.decode_checked(key, row)

    @override
    def __contains__(self, key: object) -> bool:
        if (query := self._query_for(key)) is None:
            return key in self._caught_up()
        return self._fetch(key, query) is not None

    @override
    def __len__(self) -> int:
        return len(self._caught_up())

    @override
    def __iter__(self) -> Iterator[K]:
        return iter(self._caught_up())

    @override
    def __reversed__(self) -> Iterator[K]:
        return reversed(self._caught_up())

    @override
    def keys(self) -> ConsistentKeys[K]:
        """Return a view of the keys, which catches up whenever it is used."""
        return ConsistentKeys(self, lambda: self._caught_up().keys())

    @override
    def items(self) -> ConsistentItems[K, V]:
        """Return a view of the pairs, which catches up whenever it is used."""
        return ConsistentItems(self, lambda: self._caught_up().items())

    @override
    def values(self) -> ConsistentValues[V]:
        """Return a view of the values, which catches up whenever it is used."""
        return ConsistentValues(self, lambda: self._caught_up().values())

    def copy(self) -> dict[K, V]:
        """Return a snapshot as a plain dict.

        Raises:
            ReadTimeout, DecodingError, ClosedError, StorageError: As for `ReplicatedDict.get`.
        """
        return self._caught_up().copy()

    __copy__ = copy
    _as_dict = copy

    @override
    def __repr__(self) -> str:
        return self._describe(repr(self._dict))

    @override
    def __str__(self) -> str:
        return self._describe(str(self._dict))

    def _describe(self, dict_text: str) -> str:
        level = "linearizable=True" if self._linearizable else f"max_staleness={self._max_staleness!r}"
        return f"<{type(self).__name__} with {level} of {dict_text}>"

    # -- writing ----------------------------------------------------------------------------------------------------
    #
    # The methods that `MutableMapping` provides would read and then write, which is not atomic.

    @override
    def __setitem__(self, key: K, value: V) -> None:
        self._dict[key] = value

    @override
    def __delitem__(self, key: K) -> None:
        del self._dict[key]

    @overload
    def pop(self, key: K, /) -> V: ...
    @overload
    def pop[D](self, key: K, /, default: V | D) -> V | D: ...
    @override
    def pop(self, key: K, /, default: Any = ABSENT) -> Any:
        """Remove a key and return its value.

        Args:
            key: The key.
            default: What to return if the key is absent.

        Raises:
            KeyError: The key is absent and there is no `default`.
            DecodingError: This machine can't decode the value.
            NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `ReplicatedDict.set`.
        """
        return self._dict.pop(key) if default is ABSENT else self._dict.pop(key, default)

    @override
    def popitem(self) -> tuple[K, V]:
        """Remove and return the most recently inserted pair.

        Raises:
            KeyError: The mapping is empty.
            DecodingError: This machine can't decode the value.
            NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `ReplicatedDict.set`.
        """
        return self._dict.popitem()

    @overload
    def setdefault[D](self: ConsistentView[K, D | None], key: K, default: None = None) -> D | None: ...
    @overload
    def setdefault(self, key: K, default: V) -> V: ...
    @override
    def setdefault(self, key: K, default: Any = None) -> Any:
        """Store `default` if the key is absent, and return a copy of the stored value.

        Args:
            key: The key.
            default: The value to store.

        Raises:
            DecodingError: This machine can't decode the value.
            EncodingError, NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `ReplicatedDict.set`.
        """
        return self._dict.setdefault(key, default)

    @overload
    def update(self, other: Pairs[K, V], /) -> None: ...
    @overload
    def update(self: ConsistentView[str, V], other: Pairs[str, V], /, **values: V) -> None: ...
    @overload
    def update(self: ConsistentView[str, V], **values: V) -> None: ...
    @override  # type: ignore[misc]  # mypy assumes that `values` may contain the name of a positional-only argument
    def update(self, other: Any = (), /, **values: Any) -> None:
        """Store many values, as `ReplicatedDict.update` does.

        Args:
            other: A mapping, or pairs of keys and values.
            values: More pairs, with str keys.

        Raises:
            EncodingError, NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `ReplicatedDict.set`.
        """
        self._dict.update(other, **values)

    @override
    def clear(self) -> None:
        """Remove all keys, as one command.

        Raises:
            NotCommitted, OutcomeUnknown, ClosedError, StorageError: As for `ReplicatedDict.set`.
        """
        self._dict.clear()


class _CatchingUp[T](MappingView):
    """The keys, values or pairs of a `ConsistentView`. `current` catches up, and returns those of the dict."""

    __sentry_repr__ = without_contents

    _mapping: Mapping[Any, Any]  # set by `MappingView.__init__`

    def __init__(self, view: Mapping[Any, Any], current: Callable[[], Collection[T]]) -> None:
        super().__init__(view)
        self._current = current

    def __iter__(self) -> Iterator[T]:
        return iter(self._current())

    def __reversed__(self) -> Iterator[T]:
        return reversed(self._current())  # type: ignore[call-overload,no-any-return]  # the views of a dict support it

    def __contains__(self, item: object) -> bool:
        return item in self._current()

    @override
    def __str__(self) -> str:
        return f"{type(self).__name__}({self._mapping})"


class _CatchingUpSet[T](_CatchingUp[T]):
    """Replaces those operations of `Set` that would catch up for each element of the other operand."""

    _current: Callable[[], Set[T]]

    def __and__(self, other: Any) -> Any:
        return self._current() & other

    __rand__ = __and__

    def __rsub__(self, other: Any) -> Any:
        return other - self._current()

    def __ge__(self, other: Any) -> bool:
        return bool(self._current() >= other)

    def isdisjoint(self, other: Iterable[Any]) -> bool:
        """Return whether no element of `other` is among these."""
        return self._current().isdisjoint(other)


class ConsistentKeys[T](_CatchingUpSet[T], KeysView[T]):
    """What `ConsistentView.keys` returns."""


class ConsistentItems[T, D](_CatchingUpSet[tuple[T, D]], ItemsView[T, D]):
    """What `ConsistentView.items` returns."""


class ConsistentValues[T](_CatchingUp[T], ValuesView[T]):
    """What `ConsistentView.values` returns."""
