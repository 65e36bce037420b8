"""What a transaction's reads cost, and what they see, while others write to the dict."""

from __future__ import annotations

import random
from contextlib import suppress
from unittest import mock

import pytest

from replidict import Options, ReplicatedDict, TransactionConflict
from replidict.machine.key_map import KeyMap
from replidict.operations.keyspace import Keyspace
from tests.support.clusters import emptied
from tests.support.concurrency import meanwhile
from tests.support.internals import copy_of

COUNT = 200

READS = {
    "old keys": lambda d, t, number: t[f"old/{number}"],
    "absent keys": lambda d, t, number: t.get(f"absent/{number}"),
    "numbers": lambda d, t, number: t.get(number),
    "new keys": lambda d, t, number: (meanwhile(d.set, f"new/{number}", 0), t[f"new/{number}"]),
    "prefixes": lambda d, t, number: t.scan(f"old/{number}/"),
}


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_other_writes_do_not_make_a_transaction_check_its_reads_again(replidict_dict, read):
    """With a write between any two reads, the work still grows only with the number of reads."""
    d = replidict_dict
    d.update({f"old/{number}": 0 for number in range(COUNT)})
    with (
        mock.patch.object(KeyMap, "find", autospec=True, side_effect=KeyMap.find) as find,
        mock.patch.object(Keyspace, "has_summary", autospec=True, side_effect=Keyspace.has_summary) as has_summary,
        d.transaction() as t,
    ):
        for number in range(COUNT):
            read(d, t, number)
            d["visits"] = number
        t["result"] = 1
    assert find.call_count + has_summary.call_count < 8 * COUNT


def test_a_transaction_that_only_reads_outlives_changes_to_what_it_has_read(dict_of_module):
    """It goes on seeing the state at which it began."""
    d = emptied(dict_of_module)
    d.update({"a": 1, "b": 2, "c": 3, 4: 4, "e/1": 5})
    with d.transaction() as t:
        assert t["a"] == 1
        d["a"] = 0
        assert (t["b"], t["c"], t[4], t["a"]) == (2, 3, 4, 1)
        if copy_of(d).prefixes is None:  # only a full copy knows which keys were removed
            assert "absent" not in t and t.scan("e/") == [("e/1", 5)]


def test_a_function_that_only_reads_runs_once_on_a_current_copy(replidict_dict):
    d = replidict_dict
    d["a"] = 1
    assert d.transact(lambda t: (t["a"], meanwhile(d.increment, "a")), attempts=1) == (1, 2)


@pytest.mark.parametrize("history", [3, 10_000])
def test_all_reads_are_from_one_state(tmp_path, history):
    """Reads and other writes alternate at random. All that a body has seen was true at one revision, and it commits a
    write only if that is still true. It makes no difference if the history has dropped some changes."""
    rng = random.Random(history)
    keys = [*(f"{group}/{number}" for group in range(20) for number in range(5)), *range(50)]

    def look(m, what):
        return sorted((k, v) for k, v in m.items() if str(k).startswith(what)) if what in prefixes else m.get(what)

    prefixes = {f"{group}/" for group in range(20)}
    with ReplicatedDict(tmp_path / "d", options=Options(history_entries=history), timeout=60) as d:
        d.update(dict.fromkeys(keys[::2], 0))
        for run in range(40):
            states = [d.snapshot()]
            seen = []
            with suppress(TransactionConflict), d.transaction() as t:
                for what in rng.choices([*keys, *sorted(prefixes)] if run % 2 else keys, k=60):
                    seen.append((what, t.scan(what) if what in prefixes else t.get(what)))
                    if len(seen) > 35 and rng.random() < 0.3:
                        d.update(dict.fromkeys(rng.sample(keys, 2), rng.random()))
                        states.append(d.snapshot())
                        d.pop(rng.choice(keys), None)
                        states.append(d.snapshot())
                t["run"] = run
            fitting = [state for state in states if all(look(state, what) == found for what, found in seen)]
            assert fitting and (d.get("run") != run or fitting[-1] is states[-1])
