"""The mutable values that a transaction's body has read. `Writeback` stores their changes, and `Copies` warns of them.

Both are told of each value that the body reads, stores or deletes, and `finish` when the body has ended.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable, Mapping
from typing import Any, NamedTuple

from replidict.errors import EncodingError, LostChangeWarning, brief
from replidict.operations.arguments import Warned, at_key, program_frame, warn_caller
from replidict.operations.lost_changes import IMMUTABLE, advice, is_checked, warn_if_changed
from replidict.operations.value_codec import ValueCodec


def tracker_for(writeback: bool | None, warned: Warned) -> Writeback | Copies | None:
    """Return what keeps track of a body's values, if anything has to. Raises `ValueError` if `writeback` is invalid."""
    if writeback is None:
        return Copies(warned) if warned.reads_to_check > 0 else None
    if not isinstance(writeback, bool):
        raise ValueError(f"writeback={brief(writeback)}: must be True or False")
    return Writeback() if writeback else None


class ValueSource(NamedTuple):
    """Where a value comes from."""

    full_key: Hashable
    key: Any
    """The key in the view through which the value was read."""
    data: bytes
    codec: ValueCodec
    store: Callable[[Any, Any], bytes]
    """Stores a key and a value through that view, and keeps the ttl and lease. Returns the encoded value."""

    def decode(self) -> Any:
        """Return a new copy of the value."""
        return self.codec.decode(self.key, self.data)


class Writeback:
    """For `writeback=True`: keeps one object for each key, and stores it at the end if it has changed."""

    def __init__(self) -> None:
        self._objects: dict[Hashable, tuple[ValueSource, Any]] = {}

    def read(self, source: ValueSource) -> Any:
        """Return the object of a key. A view with another type gets a new one, with the changes so far."""
        if (kept := self._objects.get(source.full_key)) is not None:
            first, value = kept
            if first.codec.has_type_of(source.codec):
                return value
            if first.codec.has_changed(first.data, value) is not False:
                source = source._replace(data=first.store(first.key, value))
        value = source.decode()
        self._keep(source, value)
        return value

    def stored(self, source: ValueSource, value: Any) -> None:
        """The body has assigned a value. Reads return that object, unless the view's type would convert it."""
        self.deleted(source.full_key)
        if source.codec.converter is None or type(source.decode()) is type(value):
            self._keep(source, value)

    def _keep(self, source: ValueSource, value: Any) -> None:
        if type(value) not in IMMUTABLE:
            self._objects[source.full_key] = source, value

    def deleted(self, full_key: Hashable) -> None:
        """The body has deleted a key."""
        self._objects.pop(full_key, None)

    def enqueued(self, value: Any) -> None:
        """The body has put a value into a queue or a stream. Later changes to it are not stored."""

    def finish(self, writes: Mapping[Hashable, Any]) -> None:
        """Store the objects that have changed, or may have. Raises `EncodingError` if one can't be stored."""
        for source, value in [*self._objects.values()]:
            own = writes.get(source.full_key)
            is_current = own is None or own.value == source.data  # a loop over `items` may read a deleted key
            if is_current and source.codec.has_changed(source.data, value) is not False:
                try:
                    source.store(source.key, value)
                except EncodingError as error:
                    raise at_key(source.key, error) from error


class Copies:
    """By default: returns copies, and warns at the end of one that was changed and then dropped."""

    def __init__(self, warned: Warned) -> None:
        self._warned = warned
        self._copies: list[tuple[ValueSource, list[Any]]] = []  # each in a list of its own, for `_is_kept`
        self._stored: list[Any] = []  # what these values refer to counts as kept

    def read(self, source: ValueSource) -> Any:
        """Return a new copy of a value."""
        value = source.decode()
        if self._warned.reads_to_check <= 0 or not is_checked(self._warned, value):
            return value
        if not warn_if_changed(self._warned, source.key, value, "t"):
            self._copies.append((source, [value]))
        return value

    def stored(self, source: ValueSource, value: Any) -> None:
        """The body has assigned a value."""
        self.enqueued(value)

    def deleted(self, full_key: Hashable) -> None:
        """The body has deleted a key."""

    def enqueued(self, value: Any) -> None:
        """The body has put a value into a queue or a stream."""
        if self._copies:
            self._stored.append(value)

    def finish(self, writes: Mapping[Hashable, Any]) -> None:
        """Warn of the first copy whose change is lost."""
        for source, holder in self._copies:
            if source.full_key in writes:
                continue
            if source.codec.has_changed(source.data, holder[0]) and not _is_kept(holder):
                text = f"this transaction has changed a copy of the value of {brief(source.key)}, so the change is lost"
                warn_caller(f"{text}. {advice(source.key, 't')}", LostChangeWarning)
                return


def _is_kept(holder: list[Any]) -> bool:
    """Whether the value in this list was returned or stored elsewhere. The variables of the function that has the
    transaction's `with` block don't count."""
    others = _references(holder) - _references([object()])
    variables = program_frame().f_locals.values() if others else ()
    return others > sum(each is holder[0] for each in variables)


def _references(holder: list[Any]) -> int:
    return sys.getrefcount(holder[0])
