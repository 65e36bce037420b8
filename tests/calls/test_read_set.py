"""What a transaction's reads cost, and what they see, while others write to the dict."""

import random
from contextlib import suppress
from functools import partial
from unittest import mock

import pytest

from replidict import Options, ReadTimeout, ReplicatedDict, TransactionConflict
from replidict.api.transaction_attempts import Attempts
from replidict.calls.keyspace import Keyspace
from replidict.calls.read_set import FEW_KEYS, Changed, ReadSet
from replidict.calls.remote_read_set import RemoteReadSet
from replidict.fsm.key_map import KeyMap
from replidict.fsm.overlays import UnexpiredMap
from replidict.local_copy.key_ranges import TRIES
from replidict.local_copy.watch_history import MIRRORED_ENTRIES
from tests.support.clusters import QUICK, alone, cluster, emptied, opener_for, standing_still, wait_until
from tests.support.concurrency import write_concurrently, write_for_body
from tests.support.internals import copy_of

COUNT = 200

READS = {
    "old keys": lambda d, t, number: t[f"old/{number}"],
    "absent keys": lambda d, t, number: t.get(f"absent/{number}"),
    "numbers": lambda d, t, number: t.get(number),
    "new keys": lambda d, t, number: (write_concurrently(d.set, f"new/{number}", 0), t[f"new/{number}"]),
    "prefixes": lambda d, t, number: t.scan(f"old/{number}/"),
}


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_other_writes_do_not_make_a_transaction_check_its_reads_again(replidict_dict, read):
    """Even with an unrelated write between any two reads of a transaction, the number of lookups grows only linearly
    with the number of reads."""
    d = replidict_dict
    d.update({f"old/{number}": 0 for number in range(COUNT)})
    with (
        mock.patch.object(KeyMap, "find", autospec=True, side_effect=KeyMap.find) as find,
        mock.patch.object(Keyspace, "has_summary", autospec=True, side_effect=Keyspace.has_summary) as has_summary,
        d.transaction() as t,
    ):
        for number in range(COUNT):
            read(d, t, number)
            write_concurrently(d.set, "visits", number)
        t["result"] = 1
    assert find.call_count + has_summary.call_count < 8 * COUNT


@pytest.mark.slow
@pytest.mark.parametrize("read", [lambda t, key: t.get(key), lambda t, key: t.scan(key)], ids=["absent keys", "scans"])
def test_nor_do_they_for_the_copied_keys_of_a_partial_copy(tmp_path, read):
    """On a partial copy, unrelated writes don't make a transaction check all its earlier reads again: the number of
    lookups grows only linearly with the number of reads."""
    with (
        alone(tmp_path / "d", "connected-part", options=QUICK, timeout=60) as d,
        mock.patch.object(KeyMap, "find", autospec=True, side_effect=KeyMap.find) as find,
        mock.patch.object(Keyspace, "has_summary", autospec=True, side_effect=Keyspace.has_summary) as has_summary,
        d.transaction() as t,
    ):
        for number in range(COUNT // 2):
            read(t, f"a/{number}/")
            write_concurrently(d.set, "a/visits", number)
    assert find.call_count + has_summary.call_count < 8 * COUNT


def test_a_transaction_that_only_reads_outlives_changes_to_what_it_has_read(dict_of_module):
    """A read-only transaction keeps seeing the state at which it began, even if a key changes after the transaction has
    read it."""
    d = emptied(dict_of_module)
    d.update({"a": 1, "b": 2, "c": 3, 4: 4, "e/1": 5})
    with d.transaction() as t:
        assert t["a"] == 1
        write_concurrently(d.set, "a", 0)
        assert (t["b"], t["c"], t[4], t["a"]) == (2, 3, 4, 1)
        if copy_of(d).prefixes is None:  # only a full copy knows which keys were removed
            assert "absent" not in t and t.scan("e/") == [("e/1", 5)]


def test_a_transaction_never_sees_half_of_a_removal(dict_of_module):
    """Two keys are removed at once. A transaction that has seen one doesn't find the other absent, whatever the type of
    the keys, and however many others it has read."""
    d = emptied(dict_of_module)
    for first, second in [("a", "b"), (1, 2), ((1, "a"), b"b"), (None, 2.0)]:
        for earlier in (0, FEW_KEYS + 1):
            d.update({first: 1, second: 1})
            with pytest.raises(TransactionConflict), d.transaction() as t:
                assert not any(t.get(f"a/{number}") for number in range(earlier))
                assert first in t
                write_concurrently(d.delete_many, [first, second])
                t.get(second)


def test_later_reads_fit_a_count_of_all_keys(dict_of_module):
    """A transaction that has counted no keys never finds one, by any kind of read."""
    for read in (lambda t: t.get("a"), lambda t: t.get(1), lambda t: t.scan("a"), lambda t: t.scan(), len):
        d = emptied(dict_of_module)
        with pytest.raises(TransactionConflict), d.transaction() as t:
            assert len(t) == 0
            write_concurrently(d.update, {"a": 1, 1: 1})
            read(t)


def test_a_function_that_only_reads_runs_once_on_a_current_copy(replidict_dict):
    """If a function of `transact` only reads, and the local copy was current, it is not run again although the key is
    changed meanwhile."""
    d = replidict_dict
    d["a"] = 1
    assert d.transact(lambda t: (t["a"], write_concurrently(d.increment, "a")), attempts=1) == (1, 2)


@pytest.mark.slow
@pytest.mark.parametrize("history", [3, 10_000])
def test_all_reads_are_from_one_state(tmp_path, history):
    """A transaction's reads alternate at random with other writes. Everything that it has read was true at one
    revision, and it commits only if that is still true, even if the history has dropped some changes."""
    rng = random.Random(history)
    keys = [*(f"{group}/{number}" for group in range(20) for number in range(5)), *range(50)]

    def read_from(m, what):
        # Return what reading the key or prefix `what` gives in the state `m`.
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
                        write_concurrently(d.update, dict.fromkeys(rng.sample(keys, 2), rng.random()))
                        states.append(write_concurrently(d.snapshot))
                        write_concurrently(d.pop, rng.choice(keys), None)
                        states.append(write_concurrently(d.snapshot))
                t["run"] = run
            # Find the states that agree with all reads. If the transaction has committed, the latest state must be
            # among them.
            fitting = [state for state in states if all(read_from(state, what) == found for what, found in seen)]
            assert fitting and (d.get("run") != run or fitting[-1] is states[-1])


@pytest.mark.slow
def test_an_outdated_run_on_a_partial_copy_does_not_replace_the_read_barrier(tmp_path):
    """After a conflict, a client without a local copy runs `transact` again only once a majority has confirmed that its
    node is current. If the majority is lost, it raises `ReadTimeout`."""
    with (
        cluster(tmp_path, 2, options=QUICK, timeout=60) as (node, other),
        opener_for(node, tmp_path / "n0", "connected-none", timeout=60)() as d,
    ):
        d.update(a=1, b=2)

        def body(t):
            if t["a"] == 1:
                # In the first run, cause a conflict and then take the majority away.
                write_concurrently(d.set, "a", 0)
                other.close()
                wait_until(lambda: node.status().leader is None, "the majority is lost")
            return t["b"]

        # Give each attempt only 50 ms to wait.
        with mock.patch.object(Attempts, "seconds", return_value=0.05), pytest.raises(ReadTimeout):
            d.transact(body)


@pytest.mark.parametrize("read", [lambda t: t.get("e/2"), lambda t: t.scan("e/")], ids=["key", "scan"])
@pytest.mark.parametrize("earlier", [0, 2 * FEW_KEYS])
def test_expired_keys_that_come_back_count_as_changed(replidict_dict, read, earlier):
    """Expired keys are hidden before their removal is committed, and reappear if a new leader lacks that entry. A
    transaction that saw such a key as absent then conflicts."""
    d = replidict_dict
    d.update({"e/1": 1, "e/2": 2})
    machine = copy_of(d).machine
    # Hide both keys from readers, as if they had expired.
    machine.readable = UnexpiredMap(machine.items, ["e/1", "e/2"])
    with pytest.raises(TransactionConflict, match="'e/1' changed"), d.transaction() as t:
        # With many `earlier` reads, the transaction checks the history instead of comparing each key.
        assert not any(map(t.get, [*range(earlier), "e/1"]))
        # The keys reappear.
        machine.readable = machine.items
        read(t)


def test_a_removal_is_noticed_if_the_history_had_only_a_part_of_its_revision(replidict_dict):
    """The node adds the changes of one revision to its history piece by piece. A transaction that has seen only some of
    them still notices that a key was removed in that revision."""
    d = replidict_dict
    d.update(a=1, b=2, c=3)
    history = copy_of(d).history
    changes_after = history.changes_after

    def while_it_adds_pieces(revision):
        # Delete two keys in one revision, but hide the last change, the removal of "c", from the reader.
        d.delete_many(["b", "c"])
        return changes_after(revision)[:-1]

    with pytest.raises(TransactionConflict), d.transaction() as t:
        assert t["a"] == 1
        write_concurrently(d.set, "a", 0)
        with mock.patch.object(history, "changes_after", partial(write_concurrently, while_it_adds_pieces)):
            assert "absent" not in t
        t.get("c")


def test_scans_of_an_idle_dict_do_not_send_the_earlier_reads_to_the_node(tmp_path):
    """If nothing is written meanwhile, a transaction's scans on a client without a local copy don't send its earlier
    reads to the node to be checked. `_expected` would build that list."""
    with (
        alone(tmp_path / "d", "connected-none", options=QUICK, timeout=60) as d,
        mock.patch.object(RemoteReadSet, "_expected", autospec=True, side_effect=RemoteReadSet._expected) as sent,
        d.transaction() as t,
    ):
        assert not any(t.scan(f"{number}/") for number in range(10))
    assert not sent.called


def test_reads_that_the_node_answers_fit_each_other(tmp_path):
    """Without a local copy, a listing of all keys must fit an earlier count. A page must fit an earlier read, even if
    it is newer than the revision that the node reports for it."""
    with alone(tmp_path / "d", "connected-none", options=QUICK, timeout=60) as d:
        d.update(a=1, b=1)
        keyspace = Keyspace(copy_of(d), QUICK)
        current, counted, paged = (RemoteReadSet(copy_of(d), keyspace) for _ in range(3))
        assert current.count([]) == counted.count([]) == (2, 0) and len(current.everything("")) == 2
        assert paged.find("a") and paged.is_present("b") is None
        d.update(a=2, b=2, c=2)
        with pytest.raises(Changed):
            counted.everything("")
        _, page = keyspace.pairs("b", None, 1)
        with (
            mock.patch.object(keyspace, "pairs", return_value=(paged.revision, page)),
            mock.patch.object(paged, "_is_current", return_value=True),  # the copy hasn't heard of the write yet
            pytest.raises(Changed),
        ):
            paged.page("b", None, 1)


HARMLESS = {
    "setdefault": lambda d: d.setdefault("a", 0),
    "add": lambda d: d.add("a", 0, ttl=3600),
    "expire": lambda d: d.expire("a", 3600),
    "pop": lambda d: d.pop("absent", None),
    "delete_many": lambda d: d.delete_many(["absent"]),
}


@pytest.mark.filterwarnings("error")
def test_a_write_that_changes_nothing_is_not_blamed_for_a_conflict(dict_of_module):
    """If a body's direct write to the dict changes nothing, `transact` doesn't blame it for conflicts that other
    writers cause. It retries without a warning, and commits."""
    d = emptied(dict_of_module)

    def body(t, write):
        t["b"] = t["a"], t.get("absent")
        write_for_body(write, d)
        if t["a"] < 2:
            write_concurrently(d.increment, "a")

    for write in HARMLESS.values():
        d["a"] = 0
        d.transact(body, write)
        assert d["b"] == (2, None)


@pytest.mark.parametrize("others", [0, MIRRORED_ENTRIES])
def test_a_partial_copy_notices_removals_after_many_reads(tmp_path, others):
    """On a partial copy, a transaction that has read many keys still notices when one of them is removed, even if many
    other writes follow."""
    with alone(tmp_path / "d", "connected-part", options=QUICK, timeout=60) as d:
        d.update(a1=1, a2=2)
        with pytest.raises(TransactionConflict, match="'a1' changed"), d.transaction() as t:
            # After this many reads, the transaction checks the history of changes instead of comparing each key.
            assert t["a1"] and not any(t.get(f"a/{number}") for number in range(2 * FEW_KEYS))
            write_concurrently(d.delete_many, ["a1", "a2"])
            # With `MIRRORED_ENTRIES` other writes, the removal has left that history.
            d.update({f"c/{number}": 0 for number in range(others)})
            t.get("a2")


@pytest.mark.parametrize(("earlier", "tries"), [(0, TRIES), (2 * FEW_KEYS, TRIES), (2 * FEW_KEYS, 0)])
def test_an_absent_key_that_comes_and_goes_during_a_read_is_noticed(monkeypatch, replidict_dict, tries, earlier):
    """A transaction has seen "flag" as absent. If the flag is then set, and removed again just after another key is
    read, that read raises `Changed`. With `tries=0`, the check compares copies of the keys instead."""
    d = replidict_dict
    monkeypatch.setattr("replidict.calls.read_set.TRIES", tries)
    machine = copy_of(d).machine
    reads = ReadSet(Keyspace(copy_of(d), Options()), None)
    assert not any(map(reads.find, [*range(earlier), "flag"]))
    d.update(flag=True, status="busy")

    def read():
        # Read another key, and remove the flag right afterwards, as the node's thread might.
        status = machine.find("status")
        machine.items.pop("flag", None)
        return status

    # Pause the node, and pretend that it is applying the next revision. The removed flag is put back at the end.
    with (
        standing_still(d),
        mock.patch.object(machine, "revision", machine.revision + 1),
        mock.patch.dict(machine.items),
        pytest.raises(Changed),
    ):
        reads._read_in_same_state(read)


def test_a_scan_of_all_keys_that_shows_an_unfinished_entry_must_fit_the_earlier_reads(replidict_dict):
    """A scan of all keys may show the effects of a log entry that is still being applied, but report the revision
    before it. The transaction must still conflict if that contradicts an earlier read."""
    d = replidict_dict
    d.update(a=1, b=1)
    machine = copy_of(d).machine
    with pytest.raises(TransactionConflict), d.transaction() as t:
        assert t["a"] == 1
        settled = machine.settled
        write_concurrently(d.update, {"a": 2, "b": 2})
        # Fake a scan that returns the new values together with the revision before them.
        with mock.patch.object(Keyspace, "pairs", return_value=(settled, [*machine.items.items()])):
            t.scan()
