"""Any exception in a node's thread stops the node: waiting calls fail, its status says so, and it can be closed."""

import threading
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from replidict import ClosedError, NotCommitted, ReplicatedDict, StorageError
from replidict.local_copy.proposals import Proposals
from replidict.runtime.threads import Call
from tests.support.clusters import wait_until
from tests.support.concurrency import in_threads
from tests.support.internals import copy_of


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt, GeneratorExit, ValueError])
def test_what_is_raised_in_apply_ends_the_node(tmp_path: Path, error: type[BaseException]) -> None:
    """Any exception while an entry is applied stops the node: the write is not acknowledged, calls fail, and `close`
    returns. If the error doesn't recur when the node is reopened, it has the write (guarantees: Identical everywhere,
    Fail-stop)."""
    d = ReplicatedDict[str, Any](tmp_path)
    d["k"] = 1
    assert d.submit("other", 1).result(10) == 2
    failing = patch("replidict.fsm.state_machine.equal", side_effect=error)
    with failing, pytest.raises(StorageError, match=error.__name__):
        d.compare_and_set("k", 1.0, 2)
    wait_until(lambda: d.status().role == "stopped", "it says so")
    for call in (lambda: d["k"], lambda: len(d), lambda: d.set("k", 3), lambda: d.get("k", linearizable=True)):
        with pytest.raises(StorageError, match="has stopped"):
            call()
    d.close()
    with ReplicatedDict[str, Any](tmp_path) as reopened:
        assert reopened["k"] == 2


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt])
def test_what_is_raised_in_a_call_ends_the_node(tmp_path: Path, error: type[BaseException]) -> None:
    """If a function that was called in the node's thread raises `SystemExit` or `KeyboardInterrupt`, the node stops,
    and the caller gets `StorageError`. An ordinary exception only reaches the caller."""
    d = ReplicatedDict[str, int](tmp_path)

    def fail() -> None:
        raise error("bad")

    with pytest.raises(ZeroDivisionError):
        copy_of(d).call(lambda: 1 // 0).result(10)
    with pytest.raises(StorageError, match=f"has stopped: {error.__name__}: bad"):
        copy_of(d).call(fail).result(10)
    wait_until(lambda: d.status().role == "stopped", "it says so")
    d.close()


def test_no_call_is_left_unanswered(tmp_path: Path) -> None:
    """If many threads make calls while the node closes, each call is answered, or refused at once with
    `ClosedError`."""
    d = ReplicatedDict[str, int](tmp_path / "d")
    node = copy_of(d)
    asked: list[Call[int]] = []

    def ask() -> None:
        with pytest.raises(ClosedError):
            while True:
                asked.append(node.call(lambda: 1))

    def close() -> None:
        with d:
            wait_until(lambda: len(asked) > 1000, "many calls are under way")

    in_threads(close, *[ask] * 4)
    for future in asked:
        error = future.exception(30)
        assert error is None or isinstance(error, ClosedError)


def test_a_write_for_which_there_is_no_memory(tmp_path: Path) -> None:
    """If memory runs out while a write is encoded, the write is refused, and the node goes on."""
    no_memory = Mock(side_effect=MemoryError)
    with ReplicatedDict[str, int](tmp_path) as d:
        d["a"] = 1
        with patch.object(Proposals, "_encode", no_memory), pytest.raises(NotCommitted, match="no memory"):
            d["a"] = 2
        assert d["a"] == 1
        d["a"] = 3
        assert d["a"] == 3


def test_own_threads_have_a_stack_of_their_own(tmp_path: Path) -> None:
    """The package's threads have their own stack size: deeply nested keys work even if the program has chosen the
    smallest one, and the program's choice stays in force."""
    key: Any = 1
    for _ in range(60):
        key = (key,)
    before = threading.stack_size(64 * 1024)
    try:
        with ReplicatedDict[Any, int](tmp_path) as d:
            d[key] = 1
            assert d.submit(key, 2).result(10) == 2
            assert d[key] == 2
            assert threading.stack_size() == 64 * 1024
    finally:
        threading.stack_size(before)
