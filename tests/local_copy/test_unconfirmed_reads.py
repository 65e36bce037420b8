"""A write doesn't destroy a value that the program has missed, because it read its copy without a leader."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest

from replidict import NotCommitted, TransactionConflict
from replidict.fsm.key_map import KeyMap
from replidict.fsm.values.codec import encode_key
from replidict.local_copy import unconfirmed_reads
from replidict.local_copy.unconfirmed_reads import UnconfirmedReads
from tests.support.clusters import QUICK, cluster, open_member, opener_for, wait_until
from tests.support.internals import copy_of


@contextmanager
def stale_node_without_leader(root, missed, kind="own"):
    """Yield a dict whose node has missed the `missed` values and has no leader, and the function `errors_of`. That
    function starts the given writes, starts a second node while they wait, and returns each write's error or None.
    """
    with cluster(root, options=QUICK, timeout=60) as nodes:
        addresses = [node.status().address for node in nodes]
        nodes[0].update(dict.fromkeys(["old", "unchanged"], "old"))
        nodes[0].close()
        nodes[1].update(missed)
    with ExitStack() as stack:
        d = stack.enter_context(open_member(root, addresses, 0, options=QUICK, timeout=60))
        if kind != "own":
            d = stack.enter_context(opener_for(d, root / "n0", kind, timeout=60)())
            assert not d.wait_ready(0)
        wait_until(lambda: copy_of(d).is_unconfirmed, "only the confirmation is missing")
        d.get("anything", timeout=0)

        def errors_of(writes):
            begun = []
            wait = copy_of(d).wait
            copy_of(d).wait = lambda *arguments: begun.append(None) or wait(*arguments)
            with ThreadPoolExecutor(len(writes)) as pool:
                running = [pool.submit(write) for write in writes]
                wait_until(lambda: len(begun) >= len(writes), "all writes are waiting")
                stack.enter_context(open_member(root, addresses, 1, options=QUICK))
            return [each.exception() for each in running]

        yield d, errors_of


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("kind", ["own", "attached", "attached-part", "attached-none"])
def test_only_a_write_over_what_was_read_and_has_changed_is_refused(tmp_path, kind):
    """A program reads a stale copy without a leader, and then writes. A write is refused only if it would replace a
    value that the program has read and that has changed meanwhile. Once the copy is confirmed, nothing is checked.
    """
    keys = ["old", "in", "get", "many", "counted/1", "scanned/1", "cleared/1", (1, 2), "unread", "same", "typed/1"]
    with stale_node_without_leader(tmp_path, dict.fromkeys(keys, "new"), kind) as (d, errors_of):
        typed = d.sub("typed/", type=str)
        # Read the stale copy in different ways.
        assert d["old"] == d["unchanged"] == "old"
        assert not any(["in" in d, d.get("get"), d.get_many(["many", "same", "absent"]), d.get("cleared/1")])
        assert not any([len(d.sub("counted/")), d.scan("scanned/"), d.get((1, 2))])
        # Without a leader, writes time out and are never applied.
        for view, key in ((d, "old"), (typed, "1")):
            with pytest.raises(NotCommitted, match="never will be"):
                view.set(key, "mine", timeout=0.01)

        def add_to_old():
            d["old"] += "er"

        refused = {
            "old": add_to_old,
            "in": lambda: d.set("in", "mine"),
            "get": lambda: d.update(harmless=1, get="mine"),
            "many": lambda: d.delete("many"),
            "counted/1": lambda: d.set("counted/1", "mine", ttl=60),
            "scanned/1": lambda: d.delete("scanned/1"),
            "1": d.sub("cleared/").clear,
            (1, 2): lambda: d.set((1, 2), "mine"),
        }
        allowed = [
            lambda: d.set("unread", "mine"),
            lambda: d.set("unchanged", "mine"),
            lambda: d.set("absent", "mine"),
            lambda: d.set("same", "new"),
            lambda: typed.set("1", "mine"),
        ]
        errors = errors_of([*refused.values(), *allowed])
        assert [error and error.keys for error in errors] == [(key,) for key in refused] + [None] * len(allowed)
        assert "wait_ready()" in str(errors[0])
        written = dict.fromkeys(["unread", "unchanged", "absent", "typed/1"], "mine")
        assert d.snapshot() == dict.fromkeys(keys, "new") | written

        # The copy is confirmed now, so a write that was refused before succeeds.
        d["in"] = "mine"
        wait_until(lambda: copy_of(d).unconfirmed_reads is None, "reads are no longer noted")


@pytest.mark.slow
def test_coroutines_are_refused_and_adapters_are_not(tmp_path):
    """After listing a stale copy, which counts as reading all keys, an asyncio write over a missed value raises
    `TransactionConflict`. An adapter's write is not refused, because its library would not expect that error.
    """
    from replidict.contrib.apscheduler import ReplidictJobStore  # the quick tests lack APScheduler

    with stale_node_without_leader(tmp_path, {"users": ["ann"], "apscheduler/job": "new"}) as (d, errors_of):
        assert "users" not in list(d)
        jobs = ReplidictJobStore(d)

        async def write():
            task = asyncio.create_task(d.aio.set("users", []))
            await asyncio.sleep(0)
            await asyncio.to_thread(d.barrier)
            await task

        errors = errors_of([lambda: asyncio.run(write()), lambda: jobs.remove_job("job")])
        assert [type(error) for error in errors] == [TransactionConflict, type(None)]
        assert d["users"] == ["ann"] and "apscheduler/job" not in d


def test_a_snapshot_counts_as_a_read_if_the_program_gets_it(tmp_path):
    """A watch or listener with `snapshot=True` counts as a read of the stale copy, so a write over a missed value
    raises `TransactionConflict`. A listener without a snapshot does not count.
    """
    keys = ["watched/1", "heard", "not heard"]
    with stale_node_without_leader(tmp_path, dict.fromkeys(keys, "new")) as (d, errors_of):
        with d.sub("watched/").watch(snapshot=True) as watch:
            assert not watch.next(0).events
        d.on_change(id, "heard", snapshot=True).close()
        d.on_change(id, "not heard").close()
        errors = errors_of([partial(d.set, key, "mine") for key in keys])
        assert [type(error) for error in errors] == [TransactionConflict, TransactionConflict, type(None)]


def test_a_program_does_not_conflict_with_its_own_write(tmp_path, monkeypatch):
    """A program reads a key from an unconfirmed copy and increments it. A further write to that key is not refused,
    even if the copy is still unconfirmed: the only change was the program's own.
    """
    with stale_node_without_leader(tmp_path, {"other": 1}) as (d, errors_of):
        monkeypatch.setattr(copy_of(d), "_seek_confirmation", lambda: None)
        assert "n" not in d
        assert errors_of([lambda: d.increment("n")]) == [None]
        d["n"] = 0  # raises no `TransactionConflict`


def test_a_program_that_reads_without_end_is_taken_to_have_read_everything(monkeypatch):
    """After more than `KEYS_MAX` keys were read from an unconfirmed copy, every key counts as read. That limits the
    memory used on a node that never gets a leader.
    """
    monkeypatch.setattr(unconfirmed_reads, "KEYS_MAX", 1)
    reads = UnconfirmedReads(KeyMap())
    reads.note_key("a")
    assert not reads.include(encode_key("c"))
    reads.note_key("b")
    assert reads.include(encode_key("c"))
