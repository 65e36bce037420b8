"""Simulates transactions under faults: money, duties and seats stay consistent, and the results are strictly
serializable."""

from collections.abc import Mapping
from typing import Any
from unittest import mock

import pytest

from replidict.api.transaction_commit import Commit
from replidict.api.transaction_state import TransactionState
from replidict.fsm import transactions
from replidict.fsm.key_map import KeyMap
from replidict.fsm.values.equality import canonical_key
from tests.simulator.bank import simulate_bank
from tests.support.history import Operation
from tests.support.linearizability import check


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 5), marks=pytest.mark.slow)], ids=str)
def test_transactions_hold_under_faults(seeds: range) -> None:
    """Whatever crashes, failing disks, partitions and pauses occur, no node's state breaks a rule, and the results that
    the clients got are strictly serializable."""
    done = 0
    conflicts = 0
    for seed in seeds:
        violation, done_by_seed, conflicts_by_seed = simulate_bank(seed)
        assert violation is None, violation
        done = done + done_by_seed
        conflicts = conflicts + conflicts_by_seed
    assert done > 100 and conflicts > 0


command = TransactionState.command
store_all = KeyMap.store_all


def without_a_read(state: TransactionState) -> Commit:
    commit = command(state)
    commit.checks = commit.checks[:1]
    return commit


def without_the_whole(state: TransactionState) -> Commit:
    commit = command(state)
    commit.whole = None
    return commit


def without_the_prefixes(state: TransactionState) -> Commit:
    commit = command(state)
    commit.ranges = []
    return commit


def by_presence(op: Any, items: Mapping[Any, Any], revision: int) -> list[bytes] | None:
    changed = [key for key, seen in op.checks if (seen is None) is not (items.get(canonical_key(key)) is None)]
    return changed if changed or op.whole not in (None, revision) else None


MUTANTS: dict[str, tuple[Any, str, Any]] = {
    "checks are evaluated": (transactions, "conflicts", lambda *ignored: None),
    "checks are evaluated by revision": (transactions, "conflicts", by_presence),
    "each read is recorded": (TransactionState, "command", without_a_read),
    "a phantom is seen": (TransactionState, "command", without_the_whole),
    "a phantom under a prefix is seen": (TransactionState, "command", without_the_prefixes),
    "a transaction is not split": (KeyMap, "store_all", lambda self, pairs: store_all(self, pairs[:1])),
}


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_mutant_is_found(mutant: str) -> None:
    """If one rule of transactions is removed, the bank simulation finds a violation within eight seeds."""
    with mock.patch.object(*MUTANTS[mutant]):
        assert any(simulate_bank(seed)[0] is not None for seed in range(8))


def transact(client: str, call: float, ret: float | None, reads: Any, writes: Any, result: Any = True) -> Operation:
    return Operation(client, call, ret, "transact", None, (tuple(reads.items()), tuple(writes.items())), result)


def test_the_checker_knows_transactions() -> None:
    """The checker accepts results that some order explains, even if one outcome is unknown. It rejects write skew, a
    stale read, and an order that contradicts the times of the calls."""
    start = {"a": 1, "b": 1}
    # The arguments are the client, the times of call and return, what was read, and what was written.
    skew = [
        transact("x", 0, 3, {"a": 1, "b": 1}, {"a": 2}),
        transact("y", 1, 4, {"a": 1, "b": 1}, {"b": 3}),
    ]
    assert not check(skew, initial=start).ok
    assert check([skew[0], transact("y", 1, 4, {"a": 2, "b": 1}, {"b": 3})], initial=start).ok
    # Client y reads a key that x has deleted before.
    late = [transact("x", 0, 1, {"a": 1}, {"a": 2, "b": None}), transact("y", 2, 3, {"b": 1}, {"c": 1})]
    assert not check(late, initial=start).ok
    # Client x never returns, but y has seen its writes. So z can't read the old value afterwards.
    unknown = [
        transact("x", 0, None, {"a": 1}, {"a": 2, "b": 2}, None),
        transact("y", 2, 3, {"a": 2, "b": 2}, {"c": 1}),
    ]
    assert check(unknown, initial=start).ok
    assert not check([*unknown, transact("z", 4, 5, {"a": 1}, {"c": 2})], initial=start).ok
