"""What is special about a process that copies only some keys. The tests in `tests/api` show that the rest is alike."""

import asyncio
import os
import sys
import time
import uuid
import warnings
from contextlib import ExitStack, closing, nullcontext
from dataclasses import dataclass
from functools import partial

import pytest

from replidict import (
    HistoryLost,
    Options,
    ReadTimeout,
    ReplicatedDict,
    ReplidictError,
    StorageError,
    TransactionConflict,
)
from replidict.api.transaction_attempts import Attempts
from replidict.calls import answers
from replidict.client.network_link import NetworkLink
from replidict.client.partial_copy import PartialCopy
from replidict.fsm.key_runs import KeyRuns
from replidict.local_copy.reads import QueryRead
from replidict.messages import copy_messages as msg
from replidict.messages.effects import BatchOutcome, decode_effects
from replidict.messages.queries import Count, Find, Pairs
from replidict.node.serving import chunks
from tests.support.aio import in_a_loop, until
from tests.support.clusters import QUICK, alone, free_addresses, set_timeout, standing_still, wait_until
from tests.support.concurrency import write_concurrently
from tests.support.internals import copy_of, runner_of
from tests.support.storage import delete_directory

ONLY_POSIX = pytest.mark.skipif(sys.platform == "win32", reason="there is no fork, and open files can't be removed")


@pytest.fixture
def address():
    return free_addresses(1)[0]


@pytest.fixture
def node(tmp_path, address):
    with ReplicatedDict(tmp_path / "node", address=address, options=QUICK, timeout=60) as node:
        node.update({"flags/a": 1, "users/1": "alice"})
        yield node


@pytest.fixture
def connect(node, address):
    with ExitStack() as opened:
        yield lambda copy, timeout=60: opened.enter_context(ReplicatedDict.connect(address, copy=copy, timeout=timeout))


def messages_of(d, monkeypatch):
    """Record the queries that a process sends, and the effects that it gets."""
    copy = copy_of(d)
    asked = []
    effects = []
    post = copy.link.post
    on_message = copy.on_message

    def record_query(message):
        asked.extend([message] if isinstance(message, msg.AskQuery | msg.AskIndex | msg.Forward) else [])
        return post(message)

    def record_effects(message):
        effects.extend(decode_effects(message.effects) if isinstance(message, msg.Effects) else [])
        on_message(message)

    monkeypatch.setattr(copy.link, "post", record_query)
    monkeypatch.setattr(copy, "on_message", record_effects)
    return asked, effects


def feed_of(node):
    [feed] = runner_of(node)._connected._effects.feeds
    return feed


@pytest.mark.parametrize("copy", ["flags/", ["flags/a", "flags/"], iter(["flags/"])])
def test_only_the_prefixes_are_in_memory(node, connect, copy):
    """A client with `copy="flags/"` keeps only the keys under that prefix in memory, but can still read all keys."""
    d = connect(copy)
    node.update({"flags/b": 2, "users/2": "bob", 3: 3})
    d.barrier()
    assert list(copy_of(d).machine.items) == ["flags/a", "flags/b"]
    assert d.snapshot() == node.snapshot() and list(d) == list(node) and d.status().keys == 5


@pytest.mark.parametrize("copy", [None, 1, [b"flags/"], [True]])
def test_an_invalid_copy_is_refused(connect, copy):
    with pytest.raises(ValueError, match="must be True, False, or the prefixes"):
        connect(copy)


def test_an_embedded_node_has_all_keys(tmp_path):
    """`copy=False` is refused for a dict that runs its own node, because a node needs all keys. No directory is
    created."""
    with pytest.raises(ValueError, match="needs share=True or connect"):
        ReplicatedDict(tmp_path / "d", copy=False)
    assert not (tmp_path / "d").exists()


def test_in_an_outage_copied_keys_are_read_and_others_are_not_called_missing(node, connect):
    """When its node is gone, a client can still read the keys that it has copied. Reading any other key raises
    `ReadTimeout`, instead of reporting the key as missing."""
    node.set("flags/brief", 2, ttl=900)
    d = connect("flags/")
    set_timeout(d, 2)
    node.close()
    assert d["flags/a"] == 1 and "flags/none" not in d and 0 < d.ttl("flags/brief") <= 901
    assert d.scan("flags/", limit=1) == [("flags/a", 1)]
    with d.watch(prefix="flags/", snapshot=True) as watch:
        assert len(watch.next(0).events) == 2
    copy_of(d).timeout = 0.05
    for read in (lambda: d["users/1"], lambda: d.get("none"), lambda: "none" in d, lambda: len(d), d.locks):
        with pytest.raises(ReadTimeout, match="has no copy of the requested keys"):
            read()


def test_each_read_through_the_node_is_one_request(connect, monkeypatch):
    d = connect(False)
    asked, _ = messages_of(d, monkeypatch)
    assert d["users/1"] == d.get("users/1", linearizable=True) == d.versioned("users/1", linearizable=True).value
    assert asyncio.run(d.aio.get("users/1", linearizable=True)) == "alice"
    assert len(asked) == 4


@pytest.mark.slow
def test_other_writes_send_nothing_but_progress(node, connect, monkeypatch):
    """While others write keys and take locks that don't concern a client, the node sends it only a few `Progress`
    messages per second, which advance its revision."""
    d = connect("flags/")
    with d.watch("users/1") as watch, d.lock("mine"):
        d.barrier()
        _, effects = messages_of(d, monkeypatch)
        began = time.monotonic()
        for number in range(100):
            node.set(f"other/{number}", number, ttl=900)
            with node.lock("theirs"):
                pass
        wait_until(lambda: watch.next(0) is None and watch.revision == d.revision == node.revision, "pings move it on")
        kinds = [type(each).__name__ for each in effects if type(each).__name__ not in ("LeaseState", "BatchOutcome")]
        # The rate is at most five messages per second, with three to spare.
        assert set(kinds) == {"Progress"} and len(kinds) <= 5 * (time.monotonic() - began) + 3


def test_a_read_through_the_node_brings_the_earlier_changes_of_copied_keys(node, connect):
    """After a client has read an uncopied key from its node, its local copy includes all earlier writes, too."""
    d = connect("flags/")
    for number in range(50):
        node["flags/a"] = number
        node["users/1"] = number
        assert d["users/1"] == d["flags/a"] == number


@pytest.mark.slow
def test_a_copied_key_follows_its_deadline_and_its_lease(node, connect):
    """A client's local copy shows changes to a key's ttl and renewals of its lease, and drops the key when the lease
    ends."""
    d = connect("flags/")
    node.expire("flags/a", 900)
    wait_until(lambda: d.ttl("flags/a") is not None, "it has a ttl")
    node.expire("flags/a", None)
    wait_until(lambda: d.ttl("flags/a") is None, "it has none")
    with node.lease(3) as lease:
        node.set("flags/b", 1, lease=lease)
        wait_until(lambda: "flags/b" in d and d.ttl("flags/b") < 2.5, "its time runs")
        wait_until(lambda: d.ttl("flags/b") > 2.5, "it is renewed")
    wait_until(lambda: "flags/b" not in d, "it ends with the lease")


def test_a_large_dict_is_searched_and_sent_in_pieces(node, connect, monkeypatch):
    """If the node searches and sends keys in many small pieces, a client's listings, counts and pages still equal the
    node's."""
    monkeypatch.setattr(chunks, "SEARCH_AT_ONCE", 50)
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 10_000)
    node.update({f"{kind}/{number * 7 % 500:03}": number for number in range(500) for kind in ("flags", "users")})
    d = connect("flags/")
    node.update({f"{kind}/new {number}": number for number in range(200) for kind in ("users", "flags")})
    for view in (lambda d: d, lambda d: d.sub("users/"), lambda d: d.sub("flags/")):
        assert list(view(d).items()) == list(view(node).items()) and len(view(d)) == len(view(node))
        assert view(d).scan(after="2", limit=300) == view(node).scan(after="2", limit=300)
        assert view(d).scan(after="4", reverse=True) == view(node).scan(after="4", reverse=True)


@pytest.mark.slow
def test_nothing_piles_up_for_a_process_that_stops_reading(tmp_path, address):
    """If a client stops reading during a large scan and many writes, the node queues less than 4 MB for it. The client
    then catches up, and its watch reports the lost history."""
    options = Options(history_entries=20)
    with (
        ReplicatedDict(tmp_path / "node", address=address, options=options, timeout=60) as node,
        ReplicatedDict.connect(address, copy="flags/", timeout=60) as d,
        d.watch(prefix="users/") as watch,
    ):
        node.update({f"large/{number}": bytes(100_000) for number in range(300)})
        d.barrier()
        feed = feed_of(node)
        # Ask the node for all 30 MB of keys and values, without waiting for the answer.
        scan = QueryRead(lambda: None, Pairs(None))
        copy_of(d).call_and_wait(lambda: (copy_of(d).reads.submit(scan), copy_of(d).reads.step()))
        # The client stops reading.
        with standing_still(d):
            for number in range(200):
                node.update({f"flags/{number % 7}": number, "users/1": bytes(100_000)})
            assert feed._connection._connection.queued < 4_000_000
        wait_until(lambda: scan.answered and d.get("flags/3") == 199, "it catches up")
        assert d.sub("flags/").snapshot() == node.sub("flags/").snapshot()
        with pytest.raises(HistoryLost):
            while watch.next(60):
                pass


def test_everything_carries_on_when_the_node_restarts(tmp_path, node, connect, address):
    """When its node restarts, a client keeps its lock, its watch and stream reader continue, and its local copy catches
    up."""
    d = connect("flags/")
    held = (lock := d.lock("mine", ttl=600)).acquire() and lock.held
    with d.watch(prefix="users/") as watch, d.stream("log/").follow() as entries:
        d.barrier()
        node["other"] = 1
        node.close()
        with ReplicatedDict(tmp_path / "node", address=address, options=QUICK, timeout=60) as node:
            node.update({"users/2": "bob", "flags/b": 2})
            del node["flags/a"]
            node.stream("log/").append("back")
            assert watch.next(60).events[0].key == "users/2" and entries.next(60) == (1, "back")
            assert d.sub("flags/").snapshot() == {"b": 2}
            held.check()
            assert node.break_lock("mine", token=held.token) and held.lost.wait(60)
            d.close()


@pytest.mark.slow
def test_a_closed_watch_is_forgotten_by_the_node(node, connect):
    d = connect(False)
    with closing(d.watch("users/1")), d.register("worker", 1):
        assert node.status().watchers == d.status().watchers == 1
    wait_until(lambda: not copy_of(node).history.waiters.opened and not copy_of(d).machine.items, "both have ended")


def test_a_transaction_with_many_reads_sees_one_moment(node, connect):
    """A client's transaction reads many uncopied keys, and tolerates an unrelated write. Once a key that it has read is
    changed, its next read raises `TransactionConflict` instead of showing the newer state."""
    node.update({f"users/{number}": 0 for number in range(100)})
    d = connect("flags/")
    with pytest.raises(TransactionConflict, match="users/0"), d.transaction() as t:
        assert t["flags/a"] + sum(t[f"users/{number}"] for number in range(99)) == 1
        node["other"] = 1
        assert "users/none" not in t and "flags/none" not in t
        node.update({"users/0": 1, "users/99": 1})
        pytest.fail(f"the body went on with {t['users/99']}")


@pytest.fixture
def with_token(node, address):
    """A process with a token and no copy, from which the node takes only messages of a limited size."""
    with ReplicatedDict.connect(address, token=node.create_token("web", write="users/"), copy=False) as d:
        yield d


@in_a_loop
async def test_a_huge_key_is_absent(with_token):
    """As with a full copy. If it were sent, the node would drop the connection."""
    d = with_token
    key = "users/" + "x" * QUICK.max_frame_bytes
    assert [d.get(key), d.get(key, linearizable=True), d.versioned(key), await d.aio.get(key)] == [None] * 4
    assert key not in d and d.get_many([key, "users/1"]) == {"users/1": "alice"}
    with pytest.raises(KeyError):
        d.ttl(key)


def test_a_huge_prefix_is_refused(with_token):
    """The error says why, and the connection goes on working."""
    d = with_token
    prefix = "users/" + "x" * QUICK.max_frame_bytes
    for read in (d.scan, d.usage, lambda text: d.scan("users/", after=text)):
        with pytest.raises(ReplidictError, match="more than the node accepts"):
            read(prefix)
    with pytest.raises(ValueError, match="longer than any key"):
        d.watch(prefix=prefix[:100_000])
    assert d["users/1"] == "alice"


def test_get_many_is_one_query(connect, monkeypatch):
    """`get_many` sends no query if all keys are copied, and one query otherwise. A query that would be too large is
    refused before it is sent."""
    d = connect("flags/")
    asked = []
    submit = copy_of(d).reads.submit
    monkeypatch.setattr(copy_of(d).reads, "submit", lambda read: (asked.append(read), submit(read)))
    assert d.get_many(["flags/a", "flags/b"]) == {"flags/a": 1} and not asked
    assert d.get_many(["users/1", "users/2", "flags/a"], linearizable=True) == {"users/1": "alice", "flags/a": 1}
    with pytest.raises(ValueError, match="read fewer at a time"):
        d.get_many(str(number) * 20_000 for number in range(200))
    with pytest.raises(ValueError, match="read fewer at a time"), d.transaction(linearizable=False) as t:
        t.get_many(str(number) * 20_000 for number in range(200))
    assert len(asked) == 1


@in_a_loop
async def test_every_read_can_be_awaited(node, connect):
    """On an `AsyncDict` without a local copy, each plain read raises an error that recommends `await a.read(...)`. That
    call returns the same result as the read on a member."""
    a = connect(False).aio
    node.queue("jobs/").put(1)
    node.stream("log/").append(1)
    reads = [
        len,
        list,
        lambda d: (d["users/1"], "none" in d, d.ttl("users/1")),
        lambda d: (dict(d.items()), len(d.sub("users/"))),
        lambda d: d.scan("users/", versioned=True),
        lambda d: (d.leader("boss").token, len(d.locks()), d.lock("boss").locked()),
        lambda d: (d.queue("jobs/", type=int).counts(), len(d.queue("jobs/").scan()), d.queues()),
        lambda d: (d.stream("log/").last, d.stream("log/").read(), len(d.stream("log/"))),
    ]
    with node.lock("boss", ttl=600):
        for read in reads:
            with pytest.raises(ReplidictError, match=r"await a\.read\("):
                read(a)
            assert await a.read(read, a) == read(node)
    with pytest.raises(ReadTimeout):
        await a.read(lambda: uuid.uuid4() in a, timeout=0.05)
    with pytest.raises(TypeError, match="await it directly"):
        await a.read(lambda: a.get("users/1"))


@pytest.mark.parametrize("earlier", [1, 150])
@in_a_loop
async def test_a_follower_begins_after_the_newest_entry_of_its_node(node, connect, earlier):
    """On a client without a local copy, `follow()` begins after the newest entry that the node has, even if the client
    hasn't heard of that entry, or of the 150 latest."""
    d = connect(False)
    log = node.stream("log/")
    node.transact(lambda t: [log.append("before", t) for _ in range(earlier)])
    with d.stream("log/").follow() as entries:
        log.append("after")
        assert entries.next(60).value == "after"
    a = connect(False).aio
    log.append("before")
    async with a.stream("log/").follow() as entries:
        log.append("after")
        assert (await entries.next(60)).value == "after"


@in_a_loop
async def test_the_event_loop_is_never_blocked(connect):
    """On an `AsyncDict` with a partial copy, plain reads of copied keys work. Reads that would block to ask the node
    raise an error instead."""
    a = connect("flags/").aio
    assert a["flags/a"] == 1 and a.scan("flags/") == [("flags/a", 1)] and await a.get("users/1") == "alice"
    with pytest.raises(ReplidictError, match=r"'users/1' is not copied.*await a\.get"):
        a.sub("users/")["1"]
    for read in (a.scan, a.locks, a.queue("jobs/").counts, lambda: len(a)):
        with pytest.raises(ReplidictError, match="would block the event loop"):
            read()
    with pytest.raises(ReplidictError, match=r"await a\.transact"):
        async with a.transaction() as t:
            t.get("users/1")


@pytest.mark.parametrize("copy", [False, "jobs/"])
@in_a_loop
async def test_a_body_is_told_how_to_count_a_queue(node, connect, copy):
    """The error doesn't recommend the call that is being made. Its advice works, and the commit checks that count."""
    a = connect(copy).aio
    jobs = a.queue("jobs/")
    with pytest.raises(ReplidictError, match=r"await a\.read\(len, jobs\).*async def") as caught:
        await a.transact(lambda t: len(jobs))
    assert "a.transact" not in str(caught.value)
    counts = []

    async def put_if_empty(t):
        counts.append(await a.read(len, jobs))
        if counts[-1] == 0:
            await asyncio.to_thread(node.queue("jobs/").put, "of another process")
            jobs.put("too many", t)

    await a.transact(put_if_empty)
    assert counts == [0, 1] and len(node.queue("jobs/")) == 1


@pytest.mark.parametrize("read", [lambda t: t["flags/a"], lambda t: t.scan("flags/")], ids=["key", "prefix"])
@in_a_loop
async def test_a_change_between_two_runs_of_a_coroutines_transaction_is_a_conflict(connect, read):
    """`aio.transact` runs its function again after fetching an uncopied key. If a key that the earlier run has read is
    changed in between, that counts as a conflict."""
    a = connect("flags/").aio

    async def body(t):
        read(t)
        await write_concurrently(a.increment, "flags/a")
        t["name"] = t["users/1"]

    with pytest.raises(TransactionConflict, match="in all 3 attempts"):
        await a.transact(body, attempts=3)


@in_a_loop
async def test_the_runs_of_a_slow_coroutine_do_not_use_up_its_time(connect, monkeypatch):
    """The first attempt of `aio.transact` can fetch uncopied keys even after its overall timeout has passed. As in a
    thread, the timeout applies to each wait of that attempt."""
    a = connect("flags/").aio
    monkeypatch.setattr(Attempts, "is_late", lambda self: True)
    await a.transact(lambda t: t.set("names", [t["users/1"], t.get("users/2")]))
    assert await a.get("names") == ["alice", None]


@in_a_loop
async def test_a_snapshot_can_be_cancelled_while_no_node_answers(connect):
    d = connect(False)
    with standing_still(d):
        snapshot = asyncio.ensure_future(d.aio.snapshot())
        await until(lambda: copy_of(d).reads.new, "it has asked")
        snapshot.cancel()
        await asyncio.wait([snapshot], timeout=10)
        assert snapshot.cancelled()


@in_a_loop
async def test_a_coroutines_transaction_fetches_keys_without_using_attempts(connect):
    """`aio.transact` runs its function again for each uncopied key that it has to fetch, and these runs don't count as
    attempts. A function that reads new keys on every run fails at the timeout."""
    a = connect("flags/").aio

    async def copy_names(t):
        try:
            t["names"] = [t["users/1"], t.get("users/2"), t["flags/a"], len(t), t.scan("users/")]
        except BaseException:  # noqa: BLE001 -- even this must not commit half of the body
            pass

    await a.transact(copy_names, attempts=1)
    assert await a.get("names") == ["alice", None, 1, 2, [("users/1", "alice")]]
    with pytest.raises(ReplidictError, match=r"must read the same keys each time|no node answered"):
        await a.transact(lambda t: t.get(uuid.uuid4().hex), timeout=0.1)


def test_odd_arguments_stop_neither_the_node_nor_the_process(node, connect):
    """A client without a local copy accepts non-boolean `reverse=`, and refuses a prefix that it can't send. Both the
    client and its node keep working."""
    d = connect(False, timeout=5)
    for reverse in (1, None):
        assert d.scan(reverse=reverse) == node.scan(reverse=reverse)
    odd = d.sub("\ud800")
    assert odd.queue("jobs/").counts() == (0, 0, 0, 0) and odd.queues() == {}
    for read in (odd.queue("jobs/").scan, odd.stream("log/").read, odd.stream("log/").follow):
        with pytest.raises(ValueError, match="can't be sent to the node"):
            read()
    assert d["users/1"] == "alice"


@pytest.mark.parametrize("query", [Pairs(b"\xff"), Pairs(b"", b"\xff"), Find([b"\xc1"]), Count(b"users/")])
def test_a_query_that_fails_on_the_node_fails_alone(connect, monkeypatch, query):
    """If a query is malformed or fails on the node, the caller gets an error that is not a timeout, and later reads
    work."""
    monkeypatch.setattr(answers, "count_keys", lambda *_: 1 / 0)
    d = connect(False, timeout=5)
    with pytest.raises(ReplidictError) as raised:
        d._core.keyspace.ask(query)
    assert not isinstance(raised.value, ReadTimeout) and d["users/1"] == "alice"


@pytest.mark.slow
@ONLY_POSIX
def test_a_node_that_has_lost_its_files_still_answers_plain_reads(tmp_path):
    """If a node's directory is removed, an attached process without a local copy can still do plain reads. Writes and
    linearizable reads raise `StorageError`."""
    data = {f"key {number}": bytes(100_000) for number in range(10)}
    with alone(tmp_path / "d", "attached-none", timeout=10) as d:
        d.update(data)
        delete_directory(tmp_path / "d")
        wait_until(lambda: d.status().read_only is not None, "it has noticed")
        assert d["key 1"] == data["key 1"] and d.snapshot() == data
        for call in (d.barrier, lambda: d.get("key 1", linearizable=True), lambda: d.set("key 1", 2)):
            with pytest.raises(StorageError, match="was removed or renamed"):
                call()


@pytest.mark.parametrize(("kind", "snapshot"), [("connected-none", False), ("connected-part", True)])
@pytest.mark.parametrize("awaited", [False, True])
@in_a_loop
async def test_a_new_watch_needs_no_changes_since_the_last_ping(tmp_path, monkeypatch, awaited, kind, snapshot):
    """A client's new watch begins at the node's current revision. It doesn't raise `HistoryLost` although the node has
    dropped changes made since the client last heard from it."""
    monkeypatch.setattr("replidict.api.watch.ANSWER_TIME", 60)
    with (
        alone(tmp_path / "d", kind, options=Options(history_entries=5), timeout=60) as d,
        ReplicatedDict.connect(d.status().address, timeout=60) as other,
    ):
        for number in range(3):
            # Make more changes than the history holds, to keys that `d` doesn't copy and so doesn't hear of.
            other.update(dict.fromkeys(range(10), number))
            with closing((d.aio if awaited else d).watch("a", snapshot=snapshot)) as watch:
                # The same steps serve an asyncio watch and a blocking one, which is read in a thread.
                take = watch.next if awaited else partial(asyncio.to_thread, watch.next)
                async with watch if awaited else nullcontext():
                    assert not snapshot or (await take(60)).kind == "snapshot"
                    other["a"] = number
                    assert (await take(60)).events[0].value == number


def test_a_watch_resumes_as_far_back_as_the_history_of_the_node(node, address):
    """A client's watch can resume as far back as its node's history reaches, even if the client's own history is
    smaller."""
    after = node.revision
    for number in range(20):
        node["users/1"] = number
    small_history = Options(history_entries=5, history_bytes=1000)
    with (
        ReplicatedDict.connect(address, copy=False, options=small_history, timeout=60) as d,
        d.watch("users/1", after=after) as watch,
    ):
        assert [watch.next(60).events[0].value for _ in range(20)] == [*range(20)]


def test_a_watch_does_not_keep_the_values_that_it_has_returned(node, connect):
    """A client without a local copy forgets the changes that its watch has returned. After ten changes, its history
    holds only the last one."""
    with connect(False).watch(prefix="users/") as watch:
        for number in range(10):
            node[f"users/{number}"] = number
            assert watch.next(60).events[0].value == number
        history = watch._reader.cursor.history
        assert sum(len(history.batch(number)) for number in range(history.end)) == 1


@pytest.mark.slow
@ONLY_POSIX
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("kind", ["attached-part", "connected-part"])
def test_a_forked_child_copies_the_same_keys_and_drops_the_watches_quietly(tmp_path, kind):
    """A forked child copies the same prefixes as its parent, and can drop the parent's watch without a warning. The
    child reports what it sees by writing it to the watched key."""
    with alone(tmp_path / "d", kind, options=QUICK, timeout=60) as d:
        d.update({"a": 1, "b": 2})
        watches = [d.watch("b")]
        if (child := os.fork()) == 0:
            try:
                with warnings.catch_warnings(record=True, action="always") as warned:
                    watches.clear()
                d["b"] = d["a"], d["b"], list(copy_of(d).machine.items), len(warned)
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        with watches[0] as watch:
            assert watch.next(60).events[0].value == (1, 2, ["a"], 0)


@pytest.mark.slow
@in_a_loop
async def test_one_batch_does_not_return_an_uncopied_value_to_hundreds_of_callers(node, connect, monkeypatch):
    """Nodes store the results of each batch, and a client doesn't know how large an uncopied value is. So it puts at
    most 32 calls that return such a value into one batch."""
    d = connect(False)
    _, effects = messages_of(d, monkeypatch)
    with standing_still(d):
        calls = asyncio.gather(*(d.aio.setdefault("users/1") for _ in range(300)))
        await asyncio.sleep(0)
    assert await calls == ["alice"] * 300
    assert max(len(each.results) for each in effects if isinstance(each, BatchOutcome)) <= 32


def test_a_registration_keeps_the_unknown_fields_of_a_key_that_is_not_copied(node, connect):
    @dataclass
    class Service:
        port: int

    node["services/a"] = {"port": 1, "zone": "west"}
    with connect(False).sub("services/", type=Service, keep_unknown=True).register("a", Service(2)) as registration:
        assert node.get("services/a", linearizable=True) == {"port": 2, "zone": "west"}
        registration.update(Service(3))
        assert node.get("services/a", linearizable=True) == {"port": 3, "zone": "west"}


@pytest.mark.parametrize("copy", [False, "flags/"])
@in_a_loop
async def test_a_watch_that_is_awaited_later_does_not_need_the_changes_since_the_last_ping(tmp_path, address, copy):
    """An asyncio watch that is created while the client lags behind the node's history doesn't raise `HistoryLost` when
    it is first awaited. It reports the next change."""
    options = Options(history_entries=5)
    with (
        ReplicatedDict(tmp_path / "node", address=address, options=options, timeout=60) as node,
        ReplicatedDict.connect(address, copy=copy, timeout=60) as d,
    ):
        with standing_still(d):
            node.update(dict.fromkeys(range(10)))
            watch = d.aio.watch("flags/a")
        assert await d.aio.get("users/1") is None
        node["flags/a"] = 1
        assert (await watch.next(60)).events[0].value == 1


@in_a_loop
async def test_a_new_watch_does_not_skip_a_change_to_a_value_that_was_then_read_from_the_copy(tmp_path, address):
    """If a client opens a watch and then reads an outdated value from its local copy, the watch must not skip the
    change that the client has missed. If that change is no longer in the history, it raises `HistoryLost`."""
    options = Options(history_entries=5)
    with (
        ReplicatedDict(tmp_path / "node", address=address, options=options, timeout=60) as node,
        ReplicatedDict.connect(address, copy="flags/", timeout=60) as d,
    ):
        # While the client is paused, "flags/a" is written, and ten more changes push that write out of the history.
        with standing_still(d):
            node["flags/a"] = 1
            node.update(dict.fromkeys(range(10)))
            watch = d.aio.watch("flags/a")
            assert "flags/a" not in d
        await d.aio.barrier()
        with pytest.raises(HistoryLost):
            await watch.next(60)


def test_a_plain_read_needs_no_timeout(node, connect, monkeypatch):
    """A client without a local copy can do plain reads with `timeout=0`, although it has to ask its node. Without a
    node, such a read raises `ReadTimeout`."""
    monkeypatch.setattr("replidict.local_copy.waiting.ANSWER_TIME", 60)
    d = connect(False)
    assert d.get("users/1", timeout=0) == d.versioned("users/1", timeout=0).value == "alice"
    assert asyncio.run(d.aio.get("users/1", timeout=0)) == "alice" and d.queues(timeout=0) == {}
    node.close()
    wait_until(lambda: not copy_of(d).link.accepted, "it has noticed")
    with pytest.raises(ReadTimeout, match="within 0 s"):
        d.get("users/1", timeout=0)


def test_a_follower_asks_again_after_its_query_has_failed(node, connect, monkeypatch):
    """If a stream reader's query fails on the node, `next` raises an error, and the following `next` returns the
    entry."""
    with connect(False).stream("log/").follow() as entries:
        assert entries.next(0) is None
        with monkeypatch.context() as patched:
            patched.setattr(answers, "entries_of", lambda *_, **__: 1 / 0)
            node.stream("log/").append("first")
            with pytest.raises(ReplidictError, match="internal error of the node"):
                entries.next(60)
        assert entries.next(60) == (1, "first")


def test_a_watch_resumes_after_a_revision_that_the_process_has_not_heard_of_yet(tmp_path, address):
    """A client without a local copy can start a watch after a revision that it hasn't heard of yet, even if the node's
    history no longer reaches back to the last revision that the client knows."""
    options = Options(history_entries=5)
    with (
        ReplicatedDict(tmp_path / "node", address=address, options=options, timeout=60) as node,
        ReplicatedDict.connect(address, copy=False, timeout=60) as d,
    ):
        node.update(dict.fromkeys(range(10)))
        # Start the watch just before the write of "flag".
        with d.watch("flag", after=node.set("flag", 1) - 1) as watch:
            assert watch.next(60).events[0].value == 1


def test_the_first_status_is_not_left_over_from_an_earlier_connection(node, connect, monkeypatch):
    """The first status that a node sends to a new client is current, not a cached one from an earlier connection."""
    reports = []
    on_status = NetworkLink.on_status
    monkeypatch.setattr(NetworkLink, "on_status", lambda link, it: (reports.append(it), on_status(link, it)))
    connect(False).close()
    wait_until(lambda: not runner_of(node)._connected._processes, "the node has noticed")
    reports.clear()
    revision = node.set("users/2", "bob")
    connect(False)
    wait_until(lambda: reports, "the node has reported")
    assert reports[0].status.revision == revision


def test_a_process_notices_that_its_keys_are_still_arriving(node, connect, monkeypatch):
    """While a client downloads its keys again after reconnecting, `is_receiving_state` is true, and afterwards it is
    false. That flag keeps the client from timing out or leaving its node."""
    # Make a reconnecting client download all its keys again, in several messages.
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1000)
    monkeypatch.setattr(PartialCopy, "_resume", lambda self: None)
    node.update({f"flags/{number}": number for number in range(100)})
    d = connect("flags/")
    copy = copy_of(d)
    on_message = copy_of(d).on_message
    arriving = []
    # Record the flag after each message, and force a reconnect.
    monkeypatch.setattr(copy, "on_message", lambda it: (on_message(it), arriving.append(copy.is_receiving_state)))
    copy.call_and_wait(lambda: copy.link.move_on("it is told to"))
    d.barrier()
    assert any(arriving) and not copy.is_receiving_state


def test_many_prefixes_are_found_with_one_search(node, connect, monkeypatch):
    """The node finds the keys for a client with 200 prefixes without a separate search for each, which would delay its
    writes."""
    # A search for a single prefix would now raise an error.
    monkeypatch.setattr(KeyRuns, "within", None)
    node.update({f"{number}{end}": 1 for number in range(400) for end in ("", "/", "/a", "0/")} | {"\U0010ffff!": 1})
    prefixes = (*(f"{number}/" for number in range(0, 400, 2)), "a", "b", "\U0010ffff")
    d = connect(prefixes)
    assert list(copy_of(d).machine.items) == [key for key in node if key.startswith(prefixes)]


def test_the_timeout_of_an_accepted_process_says_that_the_node_may_be_busy(connect):
    assert "has not arrived within 3 s. If the node is only busy" in str(copy_of(connect("flags/")).copy_timeout(3))
