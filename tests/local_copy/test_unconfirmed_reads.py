"""A write doesn't destroy a value that the program has missed, because it read its copy without a leader."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from threading import get_ident

import pytest

from replidict import NotCommitted, ReplicatedDict, TransactionConflict
from replidict.fsm.key_map import KeyMap
from replidict.fsm.values.codec import encode_key
from replidict.local_copy import unconfirmed_reads
from replidict.local_copy.unconfirmed_reads import UnconfirmedReads
from tests.support.clusters import QUICK, cluster, open_member, opener_for, wait_until
from tests.support.internals import copy_of


@contextmanager
def stale_node_without_leader(root, missed, kind="own", known=("old", "unchanged")):
    """Yield a dict whose node has missed the `missed` values and has no leader, and the function `errors_of`. That
    function starts the given writes, starts a second node while they wait, and returns each write's error or None.
    """
    with cluster(root, options=QUICK, timeout=60) as nodes:
        addresses = [node.status().address for node in nodes]
        nodes[0].update(dict.fromkeys(known, "old"))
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
            begun = set()
            wait = copy_of(d).wait
            copy_of(d).wait = lambda *arguments: begun.add(get_ident()) or wait(*arguments)
            with ThreadPoolExecutor(len(writes)) as pool:
                running = [pool.submit(write) for write in writes]
                wait_until(lambda: len(begun) >= len(writes) or any(map(Future.done, running)), "all writes wait")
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
            "1": d.sub("cleared/").clear,
            (1, 2): lambda: d.set((1, 2), "mine"),
        }
        allowed = [
            lambda: d.set("scanned/1", "mine"),
            lambda: d.set("unread", "mine"),
            lambda: d.set("unchanged", "mine"),
            lambda: d.set("absent", "mine"),
            lambda: d.set("same", "new"),
            lambda: typed.set("1", "mine"),
        ]
        errors = errors_of([*refused.values(), *allowed])
        assert [error and error.keys for error in errors] == [(key,) for key in refused] + [None] * len(allowed)
        assert "wait_ready()" in str(errors[0])
        written = dict.fromkeys(["scanned/1", "unread", "unchanged", "absent", "typed/1"], "mine")
        assert d.snapshot() == dict.fromkeys(keys, "new") | written

        # The copy is confirmed now, so a write that was refused before succeeds.
        d["in"] = "mine"
        wait_until(lambda: copy_of(d).unconfirmed_reads is None, "reads are no longer noted")


def in_transaction(view):
    with view.transaction() as t:
        t["k"] = "mine"


REFUSING = {
    "set": lambda view: view.set("k", "mine"),
    "__setitem__": lambda view: view.__setitem__("k", "mine"),
    "update": lambda view: view.update(k="mine"),
    "__ior__": lambda view: view.__ior__({"k": "mine"}),
    "delete": lambda view: view.delete("k"),
    "__delitem__": lambda view: view.__delitem__("k"),
    "clear": lambda view: view.clear(),
}
DESTRUCTIVE = REFUSING | {
    "set_many": lambda view: view.set_many({"k": "mine"}),
    "delete_many": lambda view: view.delete_many(["k"]),
    "pop": lambda view: view.pop("k"),
    "popitem": lambda view: view.popitem(),
    "expire": lambda view: view.expire("k", 0.001),
    "register": lambda view: view.register("k", "mine").close(),
    "transaction": in_transaction,
    "transact": lambda view: view.transact(lambda t: t.set("k", "mine")),
    "submit": lambda view: view.submit("k", "mine").result(),
}
"""Every public call that overwrites or deletes a key, whatever it holds."""

BASED_ON_CURRENT_DATA = "add compare_and_set edit increment replace revert set_if setdefault"
WRITING_NO_GIVEN_KEY = """
    add_peer aio attach backup barrier break_lock close connect copy create_token get get_many items keys leader lease
    lock locks members on_change on_stop queue queues quotas remove_peer restore revision revoke_token run_as_leader
    scan semaphore set_quota snapshot status stream sub tokens transfer_leadership ttl update_token usage values
    versioned wait_ready watch with_consistency
"""

READS = {
    "lookup": lambda view: view["k"],
    "count of 0": len,
    "count": len,
    "listing": lambda view: [*view, *view.items(), *view.values(), view.scan(), view.snapshot()],
    "none": lambda view: None,
}


def test_no_destructive_call_is_missing():
    """A new method must be sorted into one of the lists."""
    public = {name for name in dir(ReplicatedDict) if not name.startswith("_")}
    assert public - DESTRUCTIVE.keys() == {*BASED_ON_CURRENT_DATA.split(), *WRITING_NO_GIVEN_KEY.split()}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "attached-none"])
def test_each_destructive_call_after_each_kind_of_read(tmp_path, caplog, kind):
    """Only `set`, `update`, `delete` and `clear` refuse, and only after a lookup or a count of 0. Any other write over
    a missed value is made, and is logged if the key was read."""
    cases = {f"{read}/{call}/": (read, call) for read in READS for call in DESTRUCTIVE}
    missed = {f"{prefix}k": "new" for prefix in cases}
    known = [key for key in missed if not key.startswith("count of 0")]
    with stale_node_without_leader(tmp_path, missed, kind, known) as (d, errors_of):
        for prefix, (read, _) in cases.items():
            READS[read](d.sub(prefix))
        writes = []
        for prefix, (_, call) in cases.items():
            typing = {"type": str, "keep_unknown": True} if call == "submit" else {}  # this makes `submit` wait
            writes.append(partial(DESTRUCTIVE[call], d.sub(prefix, **typing)))
        errors = errors_of(writes)
        kept = set()
        for (prefix, (read, call)), error in zip(cases.items(), errors, strict=True):
            is_refused = call in REFUSING and read in ("lookup", "count of 0")
            assert isinstance(error, TransactionConflict) if is_refused else error is None, (prefix, error)
            assert (f"'{prefix}k'" in caplog.text) == (read != "none" and not is_refused), prefix
            if is_refused:
                kept.add(f"{prefix}k")
        wait_until(lambda: {key for key, value in d.items() if value == "new"} == kept, "the other writes are made")


@pytest.mark.slow
def test_submit_warns_once_without_waiting(tmp_path, caplog):
    """`submit` returns at once, so it warns of a key that was read before it knows of a newer value."""
    with stale_node_without_leader(tmp_path, {"old": "new"}) as (d, errors_of):
        d.submit("unread", 1)
        futures = [d.submit("old", d["old"] + "er") for _ in range(2)]
        assert caplog.text.count("submit() may replace a newer value of 'old'") == 1
        assert errors_of([d.barrier]) == [None]
        assert futures[-1].result() and d["old"] == "older"


@pytest.mark.slow
def test_coroutines_are_refused_and_adapters_are_not(tmp_path):
    """After a lookup in a stale copy, an asyncio write over a missed value raises
    `TransactionConflict`. An adapter's write is not refused, because its library would not expect that error.
    """
    from replidict.contrib.apscheduler import ReplidictJobStore  # the quick tests lack APScheduler

    with stale_node_without_leader(tmp_path, {"users": ["ann"], "apscheduler/job": "new"}) as (d, errors_of):
        assert "users" not in d and "apscheduler/job" not in d
        jobs = ReplidictJobStore(d)

        async def write():
            task = asyncio.create_task(d.aio.set("users", []))
            await asyncio.sleep(0)
            await asyncio.to_thread(d.barrier)
            await task

        errors = errors_of([lambda: asyncio.run(write()), lambda: jobs.remove_job("job")])
        assert [type(error) for error in errors] == [TransactionConflict, type(None)]
        assert d["users"] == ["ann"] and "apscheduler/job" not in d


@pytest.mark.slow
def test_a_snapshot_counts_as_a_read_if_the_program_gets_it(tmp_path, caplog):
    """A watch or listener with `snapshot=True` counts as a read of the stale copy, so a write over a missed value
    is logged, or refused if the key was named. A listener without a snapshot does not count.
    """
    keys = ["watched/1", "heard", "not heard"]
    with stale_node_without_leader(tmp_path, dict.fromkeys(keys, "new")) as (d, errors_of):
        with d.sub("watched/").watch(snapshot=True) as watch:
            assert not watch.next(0).events
        d.on_change(id, "heard", snapshot=True).close()
        d.on_change(id, "not heard").close()
        errors = errors_of([partial(d.set, key, "mine") for key in keys])
        assert [type(error) for error in errors] == [type(None), TransactionConflict, type(None)]
    assert "'watched/1'" in caplog.text and "'not heard'" not in caplog.text


@pytest.mark.slow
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
