"""Tries the checks of `lost_changes` on a few small functions, before the first dict is opened.

The checks read bytecode, which differs between interpreters and their releases. Where they fail, no dict is opened,
unless the user has accepted that.
"""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from types import CoroutineType, FunctionType, SimpleNamespace
from typing import Any

from replidict.calls import lost_changes
from replidict.calls.lost_changes import BlockVariable, check_read, revision_read
from replidict.calls.value_codec import ValueCodec
from replidict.errors import LostChangeWarning, ReplidictError, TransactionConflict
from replidict.fsm.values.codec import DEFAULT_CODEC
from replidict.options import Options
from replidict.signals import reraise_if_from_signal

ALLOW_VARIABLE = "REPLIDICT_ALLOW_LOST_CHANGES"


def require_checks() -> None:
    """Raise `ReplidictError` if the checks don't work on this interpreter. If the user allows it, turn them off."""
    if _checks_work():
        return
    if os.environ.get(ALLOW_VARIABLE) != "1":
        raise ReplidictError(
            f"on {sys.implementation.name} {sys.version.split()[0]}, this release of replidict can't "
            "notice when `d[key] += 1` overwrites another write, or `d[key].append(item)` changes only a copy. Use "
            "CPython 3.15 without compiling replidict, or a newer replidict. To go on without these checks, set the "
            f"environment variable {ALLOW_VARIABLE}=1"
        )
    lost_changes.is_enabled = False


@cache
def _checks_work() -> bool:
    """Whether the checks stop each sample function that loses a change, and none of the correct ones."""
    wrong = _append, _assign_item, _append_after_await, _add, _replace_variable
    right = _count, _append_and_store, _reuse_variable
    try:
        return all(map(_is_stopped, wrong)) and not any(map(_is_stopped, right))
    except Exception:  # noqa: BLE001 -- unknown bytecode may cause any error
        reraise_if_from_signal()
        return False


def _is_stopped(function: Callable[[Any], object]) -> bool:
    """Run a function as if it were the program's, because the checks leave the package's own code alone."""
    of_program = FunctionType(function.__code__, {"__name__": "program"})
    try:
        result = of_program(_Dict())
        if isinstance(result, CoroutineType):
            with suppress(StopIteration):
                result.send(None)
    except LostChangeWarning, TransactionConflict:
        return True
    return False


class _Dict:
    """Calls the checks as a dict does. Each key has the value `[0]`, and is written by somebody else after each read.
    A `with` statement stands for an edit."""

    def __init__(self) -> None:
        self._keyspace: Any = SimpleNamespace(prefix="")
        self._codec = ValueCodec(DEFAULT_CODEC, Options())

    def __getitem__(self, key: str) -> list[int]:
        value = [0]
        check_read(self._keyspace, self._codec, key, value, revision=1)
        return value

    async def get(self, key: str) -> list[int]:
        return self[key]

    def __setitem__(self, key: str, value: list[int]) -> None:
        if revision_read(sys._getframe(1), key) is not None:
            raise TransactionConflict("the key has changed")

    def __enter__(self) -> list[int]:
        self._variable = BlockVariable()
        self._value = [0]
        return self._value

    def __exit__(self, *exception: object) -> None:
        self._variable.check_not_replaced("key", self._value)


def _append(d: _Dict) -> None:
    d["key"].append(1)


def _assign_item(d: _Dict) -> None:
    d["key"][0] = 1


async def _append_after_await(d: _Dict) -> None:
    (await d.get("key")).append(1)


def _add(d: _Dict) -> None:
    d["key"] += [1]


def _replace_variable(d: _Dict) -> None:
    with d as value:
        value = [1]  # noqa: F841 -- this is the mistake


def _count(d: _Dict) -> int:
    return d["key"].count(0)


def _append_and_store(d: _Dict) -> None:
    value = d["key"]
    value.append(1)
    d["key"] = value


def _reuse_variable(d: _Dict) -> list[int]:
    with d as value:
        value = [1]
    return [*value]
