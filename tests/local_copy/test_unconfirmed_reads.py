"""A write doesn't destroy a value that the program has missed, because it read its copy without a leader."""

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from threading import get_ident

import pytest

from replidict import NotCommitted, ReplicatedDict, TransactionConflict
from replidict.fsm.outcomes import Item
from replidict.fsm.state_machine import StateMachine
from replidict.fsm.values.codec import DEFAULT_CODEC, encode_key
from replidict.local_copy import unconfirmed_reads
from replidict.local_copy.unconfirmed_reads import Stage, UnconfirmedReads
from tests.support.clusters import KINDS, QUICK, cluster, open_member, opener_for, wait_until
from tests.support.internals import copy_of


@contextmanager
def stale_node_without_leader(root, missed, kind="own", known=("old", "unchanged"), has_read=True):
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
        # `connect` has already shown its copy. Without a leader, it keeps looking for another node, and a read with a
        # timeout of 0 fails between two connections.
        if has_read and not kind.startswith("connected"):
            wait_until(lambda: copy_of(d).is_unconfirmed, "only the confirmation is missing")
            d.get("anything", timeout=0)  # makes the copy fall back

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


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("kind", KINDS)
def test_only_a_write_over_what_was_read_and_has_changed_is_refused(tmp_path, kind):
    """A program reads a stale copy without a leader, and then writes. A write is refused only if it would replace a
    value that the program has read and that has changed meanwhile. A retry is not refused.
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
            "scanned/1": lambda: d.set("scanned/1", "mine"),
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
        assert "wait_ready()" in str(errors[1])
        written = dict.fromkeys(["unread", "unchanged", "absent", "typed/1"], "mine")
        assert d.snapshot() == dict.fromkeys(keys, "new") | written

        d["in"] = "mine"


def read_in_transaction(view):
    view.transact(lambda t: t["k"])


def read_by_watch(view):
    with view.watch("k", snapshot=True) as watch:
        watch.next(60)


NEW_READS = [
    lambda view: view["k"],
    lambda view: view.get_many(["k"]),
    lambda view: view.versioned("k"),
    lambda view: asyncio.run(view.aio.get("k")),
    lambda view: asyncio.run(view.aio.snapshot()),
    lambda view: view.scan(),
    read_in_transaction,
    read_by_watch,
]


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("kind", ["own", "attached-none"])
def test_the_check_lasts_until_the_program_knows_better(tmp_path, kind):
    """The node's first write doesn't end the check. Any new read of a key does, and so does a refusal, so that a retry
    can succeed. `wait_ready` ends it for all keys."""
    keys = [*(f"{number}/k" for number in range(len(NEW_READS))), "counted/k", "last"]
    with stale_node_without_leader(tmp_path, dict.fromkeys(keys, "new"), kind) as (d, errors_of):
        assert not d.get_many(keys)
        assert errors_of([lambda: d.set("started", True)]) == [None]
        for number, read in enumerate(NEW_READS):
            view = d.sub(f"{number}/")
            read(view)
            view["k"] = "mine"
        view = d.sub("counted/")
        assert len(view) == 1 and not view.add("k", "mine")  # neither of these shows the value
        with pytest.raises(TransactionConflict, match=r"`get\('k'\)`"):
            view["k"] = "mine"
        view["k"] = "mine"
        assert d.wait_ready() and not copy_of(d).read_observers
        del d["last"]


@pytest.mark.slow
def test_a_later_write_of_another_node_is_not_missed(tmp_path):
    """Once the copy is up to date, its reads are as good as any plain read. An assignment overwrites what comes after
    that, as it does on every node. A program that has missed nothing is no longer observed."""
    with stale_node_without_leader(tmp_path, {"other": 1}) as (d, errors_of):
        assert d["old"] == "old"
        assert errors_of([lambda: d.set("started", True)]) == [None]
        wait_until(lambda: not copy_of(d).needs_confirmation, "the copy is confirmed")
        with ReplicatedDict.connect(d.status().address) as other:
            other["old"] = "theirs"
        d["old"] = "mine"
        assert not copy_of(d).read_observers


@pytest.mark.slow
def test_a_watch_makes_up_for_its_old_snapshot(tmp_path):
    """A program that has got the newer value as an event has not missed it."""
    with (
        stale_node_without_leader(tmp_path, {"old": "new"}) as (d, errors_of),
        d.watch(snapshot=True) as watch,
    ):
        assert watch.next(0).kind == "snapshot"
        assert errors_of([lambda: d.set("started", True)]) == [None]
        assert watch.next(60).events[0].value == "new"
        d["old"] = "mine"


FIRST_READS = {
    "in": lambda d: "k" in d,
    "in keys": lambda d: "k" in d.keys(),  # noqa: SIM118 -- this spelling is the case
    "in items": lambda d: ("k", "new") in d.items(),
    "get": lambda d: d.get("k"),
    "get_many": lambda d: d.get_many(["k"]),
    "versioned": lambda d: d.versioned("k"),
    "iteration": list,
    "len": len,
    "scan": lambda d: d.scan(),
    "aio": lambda d: asyncio.run(d.aio.get("k")),
}


@pytest.mark.slow
@pytest.mark.parametrize("read", FIRST_READS)
def test_the_read_that_gives_up_waiting_for_a_leader_counts(tmp_path, read):
    """The check begins during a program's first read, and includes that read."""
    with stale_node_without_leader(tmp_path, {"a/k": "new"}, has_read=False) as (d, errors_of):
        assert not FIRST_READS[read](d.sub("a/"))
        [error] = errors_of([lambda: d.set("a/k", "mine")])
        assert isinstance(error, TransactionConflict) and d["a/k"] == "new"


@pytest.mark.slow
def test_a_busy_key_that_looked_absent_is_not_reset(tmp_path):
    """`if key not in d` has missed a counter, even if somebody increments it again before the program's write. A key
    that was really absent has not been missed."""
    with stale_node_without_leader(tmp_path, {"orders": 5}) as (d, errors_of):
        assert "orders" not in d and "new" not in d
        assert errors_of([lambda: d.set("started", True)]) == [None]
        wait_until(lambda: not copy_of(d).needs_confirmation, "the copy is confirmed")
        with ReplicatedDict.connect(d.status().address) as other:
            other.increment("orders")
            other.increment("new")
        with pytest.raises(TransactionConflict):
            d["orders"] = 0
        assert d["orders"] == 6
        d["new"] = 0


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["attached-part", "connected-none"])
def test_a_partial_copy_does_not_reset_a_busy_key(tmp_path, kind):
    """It can't tell when the key was created, so it refuses the write."""
    with stale_node_without_leader(tmp_path, {"orders": 5}, kind) as (d, errors_of):
        assert "orders" not in d
        assert errors_of([lambda: d.set("started", True)]) == [None]
        wait_until(lambda: copy_of(d).stale_reads.stage is not Stage.BEHIND, "the copy has caught up")
        with ReplicatedDict.connect(d.status().address) as other:
            other.increment("orders")
        with pytest.raises(TransactionConflict):
            d["orders"] = 0


def in_transaction(view):
    with view.transaction() as t:
        t["k"] = "mine"


def submit(view):
    future = view.submit("k", "mine")
    view.get("other", linearizable=True)  # `errors_of` can't see the wait for a future
    future.result()


REFUSING = {
    "set": lambda view: view.set("k", "mine"),
    "__setitem__": lambda view: view.__setitem__("k", "mine"),
    "update": lambda view: view.update(k="mine"),
    "__ior__": lambda view: view.__ior__({"k": "mine"}),
    "delete": lambda view: view.delete("k"),
    "__delitem__": lambda view: view.__delitem__("k"),
    "clear": lambda view: view.clear(),
    "set_many": lambda view: view.set_many({"k": "mine"}),
    "delete_many": lambda view: view.delete_many(["k"]),
    "expire": lambda view: view.expire("k", 0.001),
    "register": lambda view: view.register("k", "mine").close(),
    "transaction": in_transaction,
    "transact": lambda view: view.transact(lambda t: t.set("k", "mine")),
    "submit": submit,
}
"""Every public call that overwrites or deletes a key without using its value."""

DESTRUCTIVE = REFUSING | {"pop": lambda view: view.pop("k"), "popitem": lambda view: view.popitem()}

BASED_ON_CURRENT_DATA = "add compare_and_set edit increment replace revert set_if setdefault transform"
WRITING_NO_GIVEN_KEY = """
    add_peer aio attach backup barrier break_lock close connect copy create_token get get_many index items keys leader
    lease lock locks members on_change on_stop queue queues quotas remove_peer restore revision revoke_token
    run_as_leader scan semaphore set_quota snapshot status stream sub tokens transfer_leadership ttl update_token usage
    values versioned wait_ready watch with_consistency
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
def test_each_destructive_call_after_each_kind_of_read(tmp_path, kind):
    """Every write over a missed value is refused after a lookup, a listing or a count of 0. `pop` and `popitem` are
    not, because they return the value that they remove."""
    cases = {f"{read}/{call}/": (read, call) for read in READS for call in DESTRUCTIVE}
    missed = {f"{prefix}k": "new" for prefix in cases}
    known = [key for key in missed if not key.startswith("count of 0")]
    with stale_node_without_leader(tmp_path, missed, kind, known) as (d, errors_of):
        for prefix, (read, _) in cases.items():
            READS[read](d.sub(prefix))
        writes = []
        for prefix, (_, call) in cases.items():
            writes.append(partial(DESTRUCTIVE[call], d.sub(prefix)))
        errors = errors_of(writes)
        kept = set()
        for (prefix, (read, call)), error in zip(cases.items(), errors, strict=True):
            is_refused = call in REFUSING and read in ("lookup", "listing", "count of 0")
            assert isinstance(error, TransactionConflict) if is_refused else error is None, (prefix, error)
            if is_refused:
                kept.add(f"{prefix}k")
        wait_until(lambda: {key for key, value in d.items() if value == "new"} == kept, "the other writes are made")


@pytest.mark.slow
def test_submit_waits_only_for_a_key_that_was_read(tmp_path):
    """`submit` returns at once for any other key. The future of a refused write has the error."""
    with stale_node_without_leader(tmp_path, {"old": "new"}) as (d, errors_of):
        unread = d.submit("unread", 1)
        futures = []
        value = d["old"] + "er"
        assert errors_of([lambda: futures.append(d.submit("old", value))]) == [None]
        assert isinstance(futures[0].exception(), TransactionConflict)
        assert unread.result() and d["old"] == "new"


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
        assert [isinstance(error, TransactionConflict) for error in errors] == [True, False] and errors[1] is None
        assert d["users"] == ["ann"] and "apscheduler/job" not in d


@pytest.mark.slow
def test_a_snapshot_counts_as_a_read_if_the_program_gets_it(tmp_path):
    """A watch or listener with `snapshot=True` counts as a read of the stale copy, so a write over a missed value
    is refused. A listener without a snapshot does not count.
    """
    keys = ["watched/1", "heard", "not heard"]
    with stale_node_without_leader(tmp_path, dict.fromkeys(keys, "new")) as (d, errors_of):
        with d.sub("watched/").watch(snapshot=True) as watch:
            assert not watch.next(0).events
        d.on_change(id, "heard", snapshot=True).close()
        d.on_change(id, "not heard").close()
        errors = errors_of([partial(d.set, key, "mine") for key in keys])
        assert [error and error.keys for error in errors] == [("watched/1",), ("heard",), None]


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


class Record(UnconfirmedReads):
    """The record of a copy that was shown at revision 10."""

    has_ended = False

    def __init__(self, copies=lambda key: True):
        self.machine = StateMachine(DEFAULT_CODEC, 10)
        self.machine.revision = 10
        super().__init__(self.machine, copies, partial(setattr, self, "has_ended", True))

    def receive(self, keys):
        """Give these keys revision 15, and return the steps of catching up at revision 20."""
        self.machine.items.update({key: item_of(key) for key in keys})
        self.machine.revision = 20
        return self.catch_up()

    def missed_among(self, keys):
        return {key for key in keys if self.has_missed(item_of(key))}


def item_of(key):
    return Item(key, b"", revision=15, position=0)


@pytest.mark.parametrize(
    "read", [lambda reads, key: reads.note_key(key, None), lambda reads, key: reads.note_prefix(key, 10)]
)
def test_a_program_that_reads_without_end_is_taken_to_have_read_everything(monkeypatch, read):
    """That limits the memory used on a node that never gets a leader."""
    monkeypatch.setattr(unconfirmed_reads, "READS_MAX", 1)
    reads = Record()
    read(reads, "a")
    assert not reads.may_have_missed(encode_key("c"))
    read(reads, "b")
    assert reads.may_have_missed(encode_key("c"))


@pytest.mark.parametrize("is_copied", [True, False])
def test_later_reads_of_other_keys_end_no_check_and_take_bounded_memory(monkeypatch, is_copied):
    """After an old listing, a program may scan, read and write new keys for months. A missed value stays protected
    until it is read again."""
    monkeypatch.setattr(unconfirmed_reads, "READS_MAX", 5)
    reads = Record(lambda key: is_copied)
    reads.note_prefix("", 10)
    list(reads.receive(["missed"] if is_copied else []))
    for number in range(2000):
        reads.note_prefix(f"scanned/{number}/", 20)
        reads.update_key(f"written/{number}")
        reads.note_key(f"read/{number}", 21 + number)
    assert len(reads._keys) + len(reads._prefixes) <= (0 if is_copied else 15)
    assert reads.missed_among(["missed"])
    reads.note_key("missed", 15)
    assert not reads.missed_among(["missed"])


def test_the_record_shrinks_to_the_missed_keys_and_ends_with_the_last():
    """A missed key is dropped when it is looked up, listed or written, or found to be gone."""
    reads = Record()
    reads.note_prefix("a/", 10)
    for key in ("unchanged", "gone", "written"):
        reads.note_key(key, 3)
    changed = ["a/looked up", "a/listed/1", "a/listed/2", "gone", "written", "unread"]
    list(reads.receive(changed))
    assert [key for key in [*changed, "unchanged", "a/new"] if reads.concerns(key)] == changed[:-1]
    reads.note_key("a/looked up", 15)
    reads.note_prefix("a/listed/", 20)
    reads.update_key("written")
    assert reads.missed_among(changed) == {"gone"} and not reads.has_ended
    del reads.machine.items["gone"]
    reads.note_key("gone", None)
    assert reads.has_ended


@pytest.mark.parametrize("steps_before", range(1, 9))
def test_the_record_is_right_between_any_two_steps_of_shrinking(monkeypatch, steps_before):
    """Shrinking takes several steps, so that a large dict doesn't hold up its node. The program may read meanwhile."""
    monkeypatch.setattr(unconfirmed_reads, "BATCH_SIZE", 2)
    keys = [f"{group}/{number}" for number in range(3) for group in ("listed", "missed", "unread")]
    reads = Record()
    reads.note_prefix("listed/", 10)
    reads.note_prefix("missed/", 10)
    steps = reads.receive(keys)
    for _ in range(steps_before):
        next(steps)
    reads.note_prefix("listed/", 20)
    reads.note_key("missed/0", 15)
    assert reads.missed_among(keys) == {"missed/1", "missed/2"}
    list(steps)
    assert reads.missed_among(keys) == {"missed/1", "missed/2"}
    reads.note_prefix("missed/", 20)
    assert reads.has_ended
