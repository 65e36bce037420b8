"""`Edit`: implements `with d.edit(key) as value`, for threads and coroutines.

Rules:

1. An edit holds the lock that `transact` uses for its key, so edits don't conflict, and a block runs only once.
2. The value is stored only if the key's revision is unchanged. That keeps an edit correct even if it loses the lock.
3. An edit is refused inside another edit or a transaction. It might wait for their locks, and would not be atomic with
   their writes.
"""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import fields
from enum import Enum
from threading import get_ident
from typing import Any, Self

from replidict.api.core import ABSENT, DictCore
from replidict.api.locks import Held, acquire, lock_spec, not_obtained, withdraw
from replidict.api.transaction import is_in_body
from replidict.calls.lost_changes import IMMUTABLE
from replidict.calls.operations import Modifiers
from replidict.calls.turns import LOCK_TTL
from replidict.errors import ReplidictError, TransactionConflict, brief
from replidict.fsm.access.rights import lock_of
from replidict.fsm.access.touches import key_touch
from replidict.local_copy.dict_copy import DictCopy
from replidict.local_copy.waiting import Steps, Waiter

_running: ContextVar[tuple[Edit, ...]] = ContextVar("replidict.running_edits", default=())
"""The edits whose blocks this thread or task is in. A task inherits them, so they may have ended."""


class Edit:
    """One edit. Inside its `with` block, run `begin`, the program's block and `store`. The lock is released on exit."""

    def __init__(self, core: DictCore[Any, Any], key: Any, seconds: float, task: object = None) -> None:
        """`task` is the calling task, if the edit is awaited."""
        if is_in_body(core.copy) or is_in_edit(core.copy, task):
            raise ReplidictError(
                f"edit({brief(key)}) can't be used inside another edit or a transaction. To change several values "
                "together, call transact(function, writeback=True), and read and change them through the transaction "
                "that the function gets"
            )
        self._core = core
        self._key = key
        self._seconds = seconds
        self._task = task
        self._thread: int | None = get_ident()  # None once the edit has ended
        self._held: Held | None = None

    def __enter__(self) -> Self:
        _running.set((*_running.get(), self))
        return self

    def __exit__(self, *exception: object) -> None:
        self.end()

    def end(self) -> None:
        """Release the lock. Idempotent. A thread calls this again after the `with` statement, because the exception of
        a signal handler may interrupt `__exit__`."""
        self._thread = None
        if self._held is not None:
            withdraw(self._held)
        _running.set(tuple(each for each in _running.get() if each._thread is not None))

    def begin(self, waiter: Waiter, default: Any) -> Steps[Any]:
        """Acquire the key's lock, and return its value. Once the lock is granted, the copy has all earlier writes."""
        core = self._core
        key = self._key
        encoded = core.keyspace.encode(key)
        data = None if default is ABSENT else core.codec.encode(default, key)
        core.keyspace.check_access(key_touch(encoded, writes=True))
        spec = lock_spec(lock_of(core.keyspace.full_key(key)), LOCK_TTL, shared=False, info="edit")
        self._held = yield from acquire(waiter, core, spec, self._seconds)
        if self._held is None:
            raise (yield from not_obtained(waiter, spec.name, self._seconds, method="edit"))
        self._revision = None
        item = yield from core.operations.find(waiter, encoded, self._seconds)
        if item is not None:
            self._revision = item.revision
            data = item.value
        if data is None:
            raise KeyError(key)
        self._data = data
        self._value = core.codec.decode(key, data)
        if _is_immutable(self._value):
            raise TypeError(
                f"the value of {brief(key)} is {brief(self._value)}, which can't be changed in place: use increment() "
                "for a number, and transact() for anything else"
            )
        return self._value

    def store(self, waiter: Waiter) -> Steps[None]:
        """Store the value, unless it is known to be unchanged."""
        core = self._core
        key = self._key
        if core.codec.has_changed(self._data, self._value) is False:
            return
        keep_ttl = Modifiers(keep_ttl=True)
        revision = yield from core.operations.set_if(waiter, key, self._value, self._revision, keep_ttl, self._seconds)
        if revision is None:
            text = f"{brief(key)} was written or has expired during this edit, so the edit stored nothing: repeat it"
            raise TransactionConflict(text, (key,))


def is_in_edit(copy: DictCopy, task: object = None) -> bool:
    """Whether the caller is in the block of an edit of this dict. If `task` is given, the edits of other tasks don't
    count, because this task can wait for them without blocking them."""
    return any(
        each._core.copy is copy and each._thread == get_ident() and (task is None or each._task in (None, task))
        for each in _running.get()
    )


def _is_immutable(value: Any) -> bool:
    """Whether a value is known to have no part that can change."""
    if isinstance(value, tuple):
        return all(map(_is_immutable, value))
    if hasattr(value, "__dataclass_params__") and value.__dataclass_params__.frozen:
        return all(_is_immutable(getattr(value, each.name, None)) for each in fields(value))
    return type(value) in IMMUTABLE or isinstance(value, Enum)
