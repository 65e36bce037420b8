"""A transaction that reads a prefix depends on the keys under it, and on no others."""

import random
import threading
from contextlib import suppress
from itertools import count
from types import SimpleNamespace
from unittest import mock

import pytest

from replidict import TransactionConflict
from replidict.calls.read_set import ReadSet
from replidict.fsm.key_range import KeyRange
from replidict.fsm.transactions import summaries, summary
from tests.support.clusters import emptied
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of

READS = {
    "scan": lambda t: t.scan("a/"),
    "page": lambda t: t.scan("a/", limit=5),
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


@pytest.fixture
def d(dict_of_module):
    return emptied(dict_of_module)


@pytest.fixture
def rng(request):
    """Each kind of dict gets other cases."""
    return random.Random(request.node.name)


def fill(d):
    """Reset the dict to two keys under "a/" and one under "b/"."""
    d.clear()
    d["a/1"] = 0
    d["a/2"] = 0
    d["b/1"] = 0


@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_other_keys_cause_no_conflict(d, read):
    """A transaction that has read the prefix "a/" commits although keys outside that prefix are written meanwhile."""
    fill(d)
    with d.lock("l") as held, d.transaction(fence=held) as t:
        assert t["b/1"] == 0
        write_concurrently(d.set, "a", 1)
        read(t)
        write_concurrently(d.set, "a0", 1)
        assert t["a0"] == 1 and "absent" not in t and t.scan("c/") == []
        write_concurrently(d.set, 5, 1)
        t["a/3"] = t.sub("n/", type=int).increment("count")
    assert d["a/3"] == 1


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_any_change_under_the_prefix_conflicts(d, change):
    """A transaction that has read a prefix conflicts with any change under it. The caller's process detects the
    conflict from its local copy. With that check disabled, the state machine detects it."""
    for read in READS.values():
        for stale in (ReadSet.stale, lambda self: False):
            fill(d)
            with mock.patch.object(ReadSet, "stale", stale), pytest.raises(TransactionConflict), d.transaction() as t:
                read(t)
                t["result"] = 1
                write_concurrently(change, d)
            assert "result" not in d


@pytest.mark.parametrize("read", [lambda t: t["b/1"], lambda t: t.scan("b/"), len, list, lambda t: t.scan()])
def test_a_body_never_sees_two_states(d, read):
    """If a prefix changes after a transaction has scanned it, a read that would show the newer state raises
    `TransactionConflict` instead of returning."""
    fill(d)
    seen = []
    with pytest.raises(TransactionConflict), d.transaction() as t:
        t.scan("a/")
        write_concurrently(d.update, {"a/3": 1, "b/1": 1})
        seen.append(read(t))
    assert not seen


def test_old_keys_are_read_without_checking_the_prefix_again(d):
    """After an unrelated write, a transaction reads an unchanged key without checking again whether the prefix that it
    scanned has changed."""
    fill(d)
    with d.transaction() as t:
        t.scan("a/")
        write_concurrently(d.set, "c", 1)
        with mock.patch.object(ReadSet, "_changed_keys", side_effect=AssertionError):
            assert t["b/1"] == 0


def test_all_ranges_are_summarized_in_one_pass_over_the_keys():
    """`summaries` gives the right summary for each of several random key ranges, and iterates over the keys only
    once."""

    class Counting(dict):
        passes = 0

        def __iter__(self):
            self.passes += 1
            return super().__iter__()

        def items(self):
            self.passes += 1
            return super().items()

    rng = random.Random(0)

    def texts(number, shortest):
        # Random strings of up to four characters, which include the last code point.
        return ["".join(rng.choices("ab\U0010ffff", k=rng.randint(shortest, 4))) for _ in range(number)]

    for _ in range(200):
        items = {key: SimpleNamespace(revision=rng.randrange(99)) for key in [5, *texts(10, 0)]}
        ranges = []
        expected = []
        counting = Counting(items)
        # Each range has the keys with this prefix from `first` up to, but not including, `behind`.
        for prefix in texts(rng.choice((1, 4)), 0):
            first = rng.choice(["", *texts(1, 0)])
            behind = rng.choice([None, *texts(1, 0)])
            keys = [key for key in items if key != 5 and key.startswith(prefix) and key >= first]
            ranges.append(KeyRange(prefix, first, behind))
            expected.append(summary([items[key] for key in keys if behind is None or key < behind]))
        assert summaries(counting, ranges) == expected and counting.passes == 1


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("stale", [ReadSet.stale, lambda self: False], ids=["here", "in the log"])
def test_a_page_depends_on_the_range_that_it_covers(d, stale, rng):
    """A transaction that has read a page with `scan` conflicts with a write if and only if the write would have changed
    that page."""
    keys = ["a", "a/", "a/1", "a/1\0", "a/2", "a/3", "a/4", "a0"]
    for _ in range(50):
        d.clear()
        d.update(dict.fromkeys(rng.sample(keys, 5), 0))
        prefix = rng.choice(["a/", "a/", ""])
        key = rng.choice(keys)
        page = {"after": rng.choice([None, *keys]), "limit": rng.randrange(4), "reverse": rng.random() < 0.5}
        with mock.patch.object(ReadSet, "stale", stale), suppress(TransactionConflict), d.transaction() as t:
            before = t.scan(prefix, **page)
            t[0] = "committed"
            write_concurrently(lambda key=key: d.delete(key) if rng.random() < 0.5 else d.set(key, 1))
        # The key 0 exists only if the transaction has committed.
        assert (0 in d) == (d.scan(prefix, **page) == before), (prefix, page, key, before)


@pytest.mark.slow
def test_a_page_has_the_own_writes_and_commits_only_if_it_is_still_right(d, rng):
    """In a transaction, each page of `scan` includes the transaction's own writes. If another write comes in between,
    the transaction commits only if the page is still the same."""
    keys = [f"a/{number}" for number in range(8)]
    for _ in range(50):
        d.clear()
        d.update(dict.fromkeys(rng.sample(keys, 5), 0))
        # None stands for deleting the key.
        own_writes = {key: rng.choice([None, 2]) for key in rng.sample(keys, 3)}
        page = {"after": rng.choice([None, *keys]), "limit": rng.randint(1, 3), "reverse": rng.random() < 0.5}
        with suppress(TransactionConflict), d.transaction() as t:
            for key, value in own_writes.items():
                t.pop(key, None) if value is None else t.set(key, value)
            seen = t.scan("a/", **page)
            t[0] = "committed"
            key = rng.choice(keys)
            write_concurrently(lambda key=key: d.delete(key) if rng.random() < 0.5 else d.set(key, 1))
        # The key 0 exists only if the transaction has committed.
        assert 0 not in d or d.scan("a/", **page) == seen


@pytest.mark.needs_copy("it counts the reads of the copy", part_will_do=True)
def test_a_page_reads_no_more_keys_than_it_returns(d):
    """In a transaction, `scan(limit=1)` looks up only a few of the 300 keys under the prefix."""
    d.update({f"a/{number:03}": 0 for number in range(300)})
    machine = copy_of(d).machine
    with d.transaction() as t, mock.patch.object(type(machine), "find", autospec=True) as find:
        find.side_effect = lambda self, key: self.items.get(key)
        for number in range(2):
            assert t.scan("a/", limit=1) == [(f"a/{number:03}", 0)]
            del t[f"a/{number:03}"]
        assert 0 < find.call_count < 20


def test_a_page_that_is_read_twice_is_the_same(d):
    """If a page changes between two identical scans in a transaction, the transaction raises `TransactionConflict`."""
    fill(d)
    with pytest.raises(TransactionConflict), d.transaction() as t:
        t.scan("a/", limit=1)
        write_concurrently(d.set, "a/1", 1)
        t.scan("a/", limit=1)


@pytest.mark.parametrize("page", [{"prefix": "\ud800"}, {"prefix": "a/", "after": "a/\ud800"}, {"prefix": "\ud7ff"}])
def test_a_scan_with_a_lone_surrogate_commits(d, page):
    d.transact(lambda t: t.set("count", len(t.scan(**page))), attempts=1)
    assert d["count"] == 0


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
def test_the_first_attempt_commits_beside_a_busy_writer(dict_of_module):
    """A transaction that reads 3,000 keys under one prefix never conflicts with a thread that keeps writing under
    another prefix."""
    d = emptied(dict_of_module)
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


@pytest.mark.slow
def test_listings_pages_and_counts_follow_the_own_writes(d, rng):
    """In a transaction, listings, pages and counts of nested sub-dicts reflect the transaction's own writes. Random
    calls give the same results, in the same order, as on a plain dict."""

    class Name(str):
        __slots__ = ()

    keys = [f"{first}/{second}/{third}" for first in "ab" for second in "ab" for third in "abc"]
    for _ in range(30):
        model = dict.fromkeys(rng.sample(keys, 6), 0)
        d.clear()
        d.update(model)
        with d.transaction() as t:
            for step in range(40):
                key = rng.choice(keys)
                prefix = key[: rng.choice([0, 2, 4])]
                view = t.sub(prefix, type=rng.choice([None, int])) if prefix else t
                part = [(key.removeprefix(prefix), value) for key, value in model.items() if key.startswith(prefix)]
                match rng.randrange(10):
                    case 0:
                        assert list(view.items()) == part
                    case 1 | 2:
                        assert len(view) == len(part)
                    case 3:
                        after = key.removeprefix(prefix)
                        assert view.scan(after=after, limit=2) == sorted(each for each in part if each[0] > after)[:2]
                        assert view.scan(limit=2, reverse=True) == sorted(part, reverse=True)[:2]
                    case 4 if part:
                        assert view.popitem() == part[-1]
                        del model[prefix + part[-1][0]]
                    case 5 | 6:
                        assert t.pop(rng.choice([str, Name])(key), None) == model.pop(key, None)
                    case _:
                        t[key] = model[key] = step
        assert list(d.items()) == list(model.items())
