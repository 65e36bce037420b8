"""The chaos test of programs that share a dict: its checker finds errors, and a short run finds none."""

from math import inf
from pathlib import Path
from typing import Any

import pytest

from tests.chaos.account import Account
from tests.chaos.shared import check, run
from tests.chaos.work import Call, Journals, Note

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive
def test_a_short_run(tmp_path: Path) -> None:
    """Programs that share a dict start, fork, exit and are killed, and so is the node process. No write is lost or
    applied twice, and no process, socket or lock remains."""
    found = run(tmp_path, seconds=4.0, seed=1, within=inf, node_within=inf, gone_within=inf)
    assert found["violations"] == []
    assert found["added and kept"] and found["counters"]["n"]["value"]


def add(number: int, at: float, ret: float | None, value: Any = True, error: str | None = None) -> Call:
    """A call in which process 1 adds a key."""
    return Call(1, "add", {"key": f"a{number}", "value": number}, at, ret, value, error)


def count(at: float, value: int) -> Call:
    """A call in which process 2 increments the counter."""
    return Call(2, "count", {}, at, at + 0.1, value, None)


KILLED = Call(3, "add", {"key": "a2", "value": 2}, 1.0)
RIGHT = [add(1, 0.0, 0.1), count(0.0, 1), count(1.0, 2), KILLED]


@pytest.mark.parametrize(
    ("calls", "content", "why"),
    [
        (RIGHT, {"a1": 1, "n": 2}, None),
        (RIGHT, {"a1": 1, "a2": 2, "n": 2}, None),
        (RIGHT, {"n": 2}, "1 acknowledged writes are lost"),
        (RIGHT, {"a1": 1, "a3": 3, "n": 2}, "1 writes that were refused are there"),
        (RIGHT, {"a1": 1, "n": 3}, "n does not add up"),
        ([*RIGHT, count(2.0, 2)], {"a1": 1, "n": 3}, "n had a value twice"),
        ([*RIGHT, add(3, 2.0, 2.1, value=False)], {"a1": 1, "n": 2}, "a3 was there the first time"),
        ([*RIGHT, add(3, 2.0, 5.5)], {"a1": 1, "a3": 3, "n": 2}, "took 3.50 s"),
        ([*RIGHT, add(3, 2.0, 2.1, None, "OutcomeUnknown")], {"a1": 1, "n": 2}, "OutcomeUnknown"),
        ([*RIGHT, add(3, 3.2, 5.0)], {"a1": 1, "a3": 3, "n": 2}, "1 times a program wrote again more than 1.5 s after"),
    ],
)
def test_checker(calls: list[Call], content: dict[str, int], why: str | None) -> None:
    """The checker finds what is wrong in each history, and accepts the right ones."""
    account = Account()
    check(Journals(calls), content, {3: 1.2}, [3.0], account, 3.0, 1.5)
    assert [why in each for each in account.violations if why] == ([True] if why else [])
    assert bool(account.violations) == bool(why)


def test_unread_write_is_found() -> None:
    """It is an error if a process doesn't read its own write."""
    account = Account()
    check(Journals([], [Note("program", 1, 0.0, "unread", {"key": "a1"})]), {}, {}, [], account, 3.0, 1.5)
    assert account.violations == ["process 1 does not read a1, which it wrote"]
