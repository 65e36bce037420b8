"""A transaction that reads a prefix depends on the keys under it, and on no others."""

import random
import threading
from itertools import count
from types import SimpleNamespace
from unittest import mock

import pytest

from replidict import TransactionConflict
from replidict.machine.commands import TransactUnder
from replidict.machine.transactions import summaries, summary
from replidict.operations.read_set import ReadSet

READS = {
    "scan": lambda t: t.scan("a/"),
    "page": lambda t: t.scan("a/", limit=1),
    "len": lambda t: len(t.sub("a/")),
    "iter": lambda t: list(t.sub("a/").items()),
}

CHANGES = {
    "add": lambda d: d.set("a/3", 0),
    "change": lambda d: d.set("a/2", 0),
    "remove the oldest": lambda d: d.delete("a/1"),
    "remove the newest": lambda d: d.delete("a/2"),
    "exchange": lambda d: (d.delete("a/1"), d.set("a/0", 0)),
    "clear": lambda d: d.sub("a/").clear(),
}


def fill(d):
    d.clear()
    d["a/1"], d["a/2"], d["b/1"] = 0, 0, 0


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_other_keys_cause_no_conflict(any_dict, read):
    d = any_dict
    fill(d)
    with d.lock("l") as held, d.transaction(fence=held) as t:
        assert t["b/1"] == 0
        d["a"] = 1
        read(t)
        d["a0"] = 1
        assert t["a0"] == 1 and "absent" not in t and t.scan("c/") == []
        d[5] = 1
        t["a/3"] = t.sub("n/", type=int).increment("count")
    assert d["a/3"] == 1


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_any_change_under_the_prefix_conflicts(d, change):
    """The process notices it if its copy has the change, and otherwise the state machine does."""
    for read in READS.values():
        for stale in (ReadSet.stale, lambda self: False):
            fill(d)
            with mock.patch.object(ReadSet, "stale", stale), pytest.raises(TransactionConflict), d.transaction() as t:
                read(t)
                t["result"] = 1
                change(d)
            assert "result" not in d


@pytest.mark.parametrize("read", [lambda t: t["b/1"], lambda t: t.scan("b/"), len, list, lambda t: t.scan()])
def test_a_body_never_sees_two_states(d, read):
    fill(d)
    seen = []
    with pytest.raises(TransactionConflict), d.transaction() as t:
        t.scan("a/")
        d.update({"a/3": 1, "b/1": 1})
        seen.append(read(t))
    assert not seen


def test_old_keys_are_read_without_checking_the_prefix_again(d):
    fill(d)
    with d.transaction() as t:
        t.scan("a/")
        d["c"] = 1
        with mock.patch.object(ReadSet, "_changed_keys", side_effect=AssertionError):
            assert t["b/1"] == 0


def test_all_prefixes_are_summarized_in_one_pass_over_the_keys():
    class Counting(dict):
        passes = 0

        def __iter__(self):
            self.passes += 1
            return super().__iter__()

    rng = random.Random(0)

    def texts(number, shortest):
        return ["".join(rng.choices("ab\U0010ffff", k=rng.randint(shortest, 4))) for _ in range(number)]

    for _ in range(200):
        items = {key: SimpleNamespace(revision=rng.randrange(99)) for key in [5, *texts(10, 0)]}
        prefixes, counting = texts(4, 1), Counting(items)
        under = [[items[key] for key in items if key != 5 and key.startswith(prefix)] for prefix in prefixes]
        assert summaries(counting, prefixes) == [*map(summary, under)] and counting.passes == 1


def test_below_its_level_a_scan_depends_on_the_whole_dict(d):
    fill(d)
    with mock.patch.object(TransactUnder, "level", 1000):
        d.transact(lambda t: t.set("count", len(t.scan("a/"))), attempts=1)
        with pytest.raises(TransactionConflict), d.transaction() as t:
            t["count"] = len(t.scan("a/"))
            d["b/1"] = 1


def test_the_first_attempt_commits_beside_a_busy_writer(d):
    d.update({f"a/{number}": 1 for number in range(3000)})
    stop = threading.Event()

    def write():
        for number in count():
            d[f"b/{number % 50}"] = number
            if stop.is_set():
                return

    def total(t):
        t["total"] = sum(value for _, value in t.scan("a/")) + t.get("total", 0) + len(t.sub("c/"))

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for _ in range(20):
            d.transact(total, attempts=1)
    finally:
        stop.set()
        writer.join()
    assert d["total"] == 60_000 and "b/0" in d
