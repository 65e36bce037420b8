"""The chaos tests of transactions and increments: their checkers find errors, and short runs find none."""

from pathlib import Path

import pytest

from tests.chaos import increment, transactions
from tests.chaos.check_bank import ACCOUNTS, BEGINNING, Transfer, check_transfers, wrong_with
from tests.chaos.increment import check_counter
from tests.chaos.work import Call

pytestmark = pytest.mark.slow

FIRST, SECOND = ACCOUNTS[:2]


@pytest.mark.parametrize(
    ("change", "what"),
    [
        ({}, None),
        ({FIRST: 90, SECOND: 110}, None),
        ({FIRST: 90}, "the accounts hold"),
        ({"duty 1a": False}, None),
        ({"duty 1a": False, "duty 1b": False}, "nobody is on duty 1"),
        (dict.fromkeys((f"seat {number}" for number in range(5)), 1), "5 seats are taken"),
    ],
)
def test_a_wrong_state_is_found(change: dict[str, object], what: str | None) -> None:
    """The checker finds money that appeared or vanished, a duty that both people left, and too many seats taken."""
    found = wrong_with(BEGINNING | change)
    assert found is None if what is None else found is not None and what in found
    assert wrong_with({}) is None, "the bank is not open"


def test_wrong_transfers_are_found() -> None:
    """The checker finds a transfer that was lost, applied twice, applied though refused, or never requested."""
    # The transfer "one" moves 10 between accounts that begin with 100 each. `done=None` is an unknown outcome.
    transfer = Transfer("one", FIRST, SECOND, 10, done=True)
    content = BEGINNING | {FIRST: 90, SECOND: 110, "moved one": [FIRST, SECOND, 10]}
    assert check_transfers(content, [transfer]) == []
    assert check_transfers(content, [Transfer("one", FIRST, SECOND, 10, done=None)]) == []

    # The transfer is lost, applied though refused, applied twice, and never requested.
    assert "is not there" in check_transfers(BEGINNING, [transfer])[0]
    assert "is there" in check_transfers(content, [Transfer("one", FIRST, SECOND, 10, done=False)])[0]
    assert "make" in check_transfers(content | {FIRST: 80, SECOND: 120}, [transfer])[0]
    assert "nobody asked" in check_transfers(content, [])[0]


def counted(call: float, ret: float | None, value: int | None, error: str | None = None) -> Call:
    return Call(1, "increment", {"key": "x"}, call, ret, value, error, surely_not=error == "NotCommitted")


def test_wrong_counters_are_found() -> None:
    """The checker finds an increment that was lost or applied twice, a repeated value, and values that go back."""
    # `counted` takes a call's start, end and result. `check_counter` takes the key, the step, the calls and the final
    # value, and returns the errors first.
    calls = [counted(1, 2, 1), counted(3, 4, 2)]
    died = counted(5, None, None, "Died")
    refused = counted(6, 7, None, "NotCommitted")
    assert check_counter("x", 1, calls, 2)[0] == []
    assert check_counter("x", 1, [*calls, died, refused], 3)[0] == []

    # The final value is too high, and then too low.
    assert check_counter("x", 1, [*calls, died, refused], 4)[0]
    assert check_counter("x", 1, calls, 1)[0]

    # Two calls return the same value, and then a later call returns a smaller one.
    assert check_counter("x", 1, [counted(1, 5, 1), counted(2, 4, 1)], 2)[0]
    assert check_counter("x", 1, [counted(1, 2, 2), counted(3, 4, 1)], 2)[0]
    assert check_counter("x", 1, [counted(1, 4, 2), counted(3, 5, 1)], 2)[0] == [], "they overlap"

    # 8 is not a multiple of the step.
    assert check_counter("x", 7, [counted(1, 2, 8)], 8)[0]


@pytest.mark.exhaustive
def test_a_short_run_of_transactions(tmp_path: Path) -> None:
    """The leader is killed. In every state on every node the sum of all accounts is the same, each transfer is applied
    once or never, and no duty or seat is given away twice (guarantee: Serializable)."""
    summary = transactions.run(tmp_path, seconds=0, seed=1, plan=["kill the leader"])
    assert summary["violations"] == []
    assert summary["transfers done"] > 20 and all(summary["states looked at"].values())


@pytest.mark.exhaustive
def test_a_short_run_of_increments(tmp_path: Path) -> None:
    """The leader is killed, and then two nodes. Each increment of the 64 threads counts once
    (guarantee: Exactly once)."""
    summary = increment.run(tmp_path, seconds=0, seed=1, plan=["kill the leader", "kill two"])
    assert summary["violations"] == []
    assert all(counter["acknowledged"] > 100 for counter in summary["counters"].values())
