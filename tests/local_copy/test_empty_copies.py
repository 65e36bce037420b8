"""An empty copy that no leader has confirmed answers no read, because it would claim that no key exists."""

import asyncio
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from inspect import isawaitable

import pytest

from replidict import NotCommitted, ReadTimeout, ReplicatedDict, ReplidictError, aio
from replidict.contrib.entries import TimedEntries
from replidict.contrib.prometheus import Collector
from replidict.local_copy import dict_copy
from tests.support import command
from tests.support.clusters import (
    KINDS,
    QUICK,
    cluster,
    free_addresses,
    open_member,
    opener_for,
    set_timeout,
    wait_until,
)
from tests.support.internals import copy_of

SHORT = 0.01


@contextmanager
def node_without_data(root, cause, kind="own"):
    """Yield a dict of this kind, whose node has no leader, and a function that starts the other two nodes. They have
    the key "a/k". The node has either "lost its disk", or "missed the first write"."""
    with cluster(root, options=QUICK, timeout=60) as nodes:
        addresses = [node.status().address for node in nodes]
        nodes[0].close()
        nodes[1]["a/k"] = 1
    if cause == "lost its disk":
        shutil.rmtree(root / "n0")
    with ExitStack() as stack:
        d = stack.enter_context(open_member(root, addresses, 0, options=QUICK, timeout=60))
        if kind != "own":
            d = stack.enter_context(opener_for(d, root / "n0", kind, timeout=60)())
            assert not d.wait_ready(0)
        wait_until(lambda: copy_of(d).awaits_data, "the empty copy is loaded")

        def start_others():
            for number in (1, 2):
                stack.enter_context(open_member(root, addresses, number, options=QUICK))

        yield d, start_others


def in_transaction(d):
    with d.transaction(linearizable=False) as t:
        return t.get("a/k")


def in_own_thread(d):
    try:
        return copy_of(d).call_and_wait(lambda: d.get("a/k"))
    except ReplidictError as error:  # that thread can't wait
        raise ReadTimeout(str(error)) from error


READS = {
    "[]": lambda d: d["a/k"],
    "in": lambda d: "a/k" in d,
    "in, another type": lambda d: 7 in d,
    "get": lambda d: d.get("a/k"),
    "get, own timeout": lambda d: d.get("a/k", timeout=0),
    "get, linearizable": lambda d: d.get("a/k", linearizable=True),
    "get, max_staleness": lambda d: d.get("a/k", max_staleness=3600),
    "get_many": lambda d: d.get_many(["a/k", "z"]),
    "versioned": lambda d: d.versioned("a/k"),
    "ttl": lambda d: d.ttl("a/k"),
    "len": len,
    "bool": bool,
    "iter": list,
    "reversed": lambda d: list(reversed(d)),
    "keys": lambda d: list(d.keys()),
    "values": lambda d: list(d.values()),
    "items": lambda d: list(d.items()),
    "in items": lambda d: ("a/k", 1) in d.items(),
    "==": lambda d: d == {},
    "|": lambda d: d | {},
    "copy": lambda d: d.copy(),
    "snapshot": lambda d: d.snapshot(),
    "scan": lambda d: d.scan("a/"),
    "revision": lambda d: d.revision,
    "usage": lambda d: d.usage(),
    "quotas": lambda d: d.quotas(),
    "tokens": lambda d: d.tokens(),
    "sub-dict": lambda d: d.sub("a/").get("k"),
    "sub-dict, len": lambda d: len(d.sub("a/")),
    "sub-dict, listing": lambda d: list(d.sub("a/")),
    "typed view": lambda d: d.sub("a/", type=int).get("k"),
    "typed view, len": lambda d: len(d.sub("a/", type=int)),
    "consistent view": lambda d: "a/k" in d.with_consistency(max_staleness=3600),
    "transaction": in_transaction,
    "transact": lambda d: d.transact(lambda t: t.get("a/k")),
    "locks": lambda d: d.locks(),
    "locked": lambda d: d.lock("a/lock").locked(),
    "leader": lambda d: d.leader("a/lock"),
    "queues": lambda d: d.queues(),
    "queue, counts": lambda d: d.queue("a/jobs/").counts(),
    "queue, len": lambda d: len(d.queue("a/jobs/")),
    "queue, scan": lambda d: d.queue("a/jobs/").scan(),
    "stream, read": lambda d: d.stream("a/log/").read(),
    "stream, len": lambda d: len(d.stream("a/log/")),
    "stream, last": lambda d: d.stream("a/log/").last,
    "a cache's entry": lambda d: TimedEntries(d).read(["a/k"]),
    "a cache's listing": lambda d: TimedEntries(d).listing("a/", linearizable=False),
    "the node's own thread": in_own_thread,
    "aio, in": lambda d: "a/k" in d.aio,
    "aio, len": lambda d: d.aio.read(len, d.aio),
    "aio, get": lambda d: d.aio.get("a/k"),
    "aio, get_many": lambda d: d.aio.get_many(["a/k"]),
    "aio, versioned": lambda d: d.aio.versioned("a/k"),
    "aio, snapshot": lambda d: d.aio.snapshot(),
    "aio, usage": lambda d: d.aio.usage(),
    "aio, transact": lambda d: d.aio.transact(lambda t: t.get("a/k")),
}

WRITES = {
    "set": lambda d: d.set("a/k", 2),
    "add": lambda d: d.add("a/k", 2),
    "setdefault": lambda d: d.setdefault("a/k", 2),
    "compare_and_set": lambda d: d.compare_and_set("a/k", 1, 2),
    "pop": lambda d: d.pop("a/k", None),
    "popitem": lambda d: d.sub("a/").popitem(),
    "delete": lambda d: d.delete("a/k"),
    "delete_many": lambda d: d.delete_many(["a/k"]),
    "clear": lambda d: d.sub("a/").clear(),
    "expire": lambda d: d.expire("a/k", 60),
    "typed increment": lambda d: d.sub("a/", type=int).increment("k"),
    "typed clear": lambda d: d.sub("a/", type=int).clear(),
    "keep_unknown": lambda d: d.sub("a/", type=dict, keep_unknown=True).set("k", {}),
    "edit": lambda d: d.edit("a/k", {}).__enter__(),
    "transact": lambda d: d.transact(lambda t: t.set("a/k", 2)),
    "lease": lambda d: d.lease(60),
    "put": lambda d: d.queue("a/jobs/").put(1),
    "append": lambda d: d.stream("a/log/").append(1),
}


def outcome_of(call, d):
    """Return the result or the error of a call, which may return an awaitable."""

    async def awaited(result):
        return await result

    try:
        result = call(d)
        return asyncio.run(awaited(result)) if isawaitable(result) else result
    except (ReplidictError, KeyError) as error:
        return error


CASES = [("lost its disk", kind) for kind in KINDS if not kind.startswith("connected")]  # it accepts no connection
CASES += [("missed the first write", kind) for kind in KINDS]


@pytest.mark.slow
@pytest.mark.parametrize(("cause", "kind"), CASES)
def test_no_read_gives_an_empty_answer(tmp_path, cause, kind, monkeypatch):
    """Each read raises `ReadTimeout`, and each write `NotCommitted`. Once the others are back, the dict is whole."""
    monkeypatch.setattr(dict_copy, "LEADER_WAIT", 0.0)
    with node_without_data(tmp_path, cause, kind) as (d, start_others):
        set_timeout(d, SHORT)
        reads = {name: outcome_of(read, d) for name, read in READS.items()}
        assert {name: each for name, each in reads.items() if not isinstance(each, ReadTimeout)} == {}
        assert "wait_ready()" in str(reads["in"]) and "Check " in str(reads["in"])
        writes = {name: outcome_of(write, d) for name, write in WRITES.items()}
        assert {name: each for name, each in writes.items() if not isinstance(each, NotCommitted)} == {}
        with d.watch(snapshot=True) as watch:
            assert watch.next(SHORT) is None
        assert list(Collector(d).collect())

        start_others()
        set_timeout(d, 60)
        assert d["a/k"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["lost its disk", "missed the first write"])
def test_neither_http_nor_the_command_gives_an_empty_answer(tmp_path, cause):
    """They report that there was no answer, and not that a key is absent."""
    from tests.support.http import client_of  # the quick tests lack Starlette

    with node_without_data(tmp_path, cause) as (d, _):
        set_timeout(d, SHORT)
        with client_of(d) as client:
            for path in ("/kv/a%2Fk?", "/kv/a%2Fk?consistency=linearizable&", "/kv?"):
                assert client.get(f"{path}timeout={SHORT}").status_code == 503, path
            assert client.get("/locks").status_code == 503
        reads = ["get a/k", "keys", "keys --values", "export", "jobs", "jobs a/jobs/", "locks", "usage", "quota list"]
        for words in [*reads, "token list"]:
            done = command.run(d, *words.split(), "--timeout", "0.3")
            assert done.exit_code > 2 and not done.stdout, (words, done.output)
        assert "no backup was made" in command.run(d, "backup", tmp_path / "backup").output


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "attached", "attached-none", "connected"])
def test_locks_watches_and_leaders_wait_in_the_background(tmp_path, kind):
    """Setting them up reads nothing, so it works on a node without data. They begin when the data has arrived."""
    heard = []
    has_led = threading.Event()
    with node_without_data(tmp_path, "missed the first write", kind) as (d, start_others), ExitStack() as stack:
        assert not d.lock("a/lock").acquire(timeout=SHORT)
        stack.callback(d.run_as_leader("a/leader", lambda held: has_led.set()).stop)
        watch = stack.enter_context(d.watch("a/k"))
        set_timeout(d, SHORT)
        stack.enter_context(d.on_change(heard.append, "a/k", snapshot=True))
        set_timeout(d, 60)
        assert not heard
        start_others()
        assert watch.next(60).events[0].value == 1
        wait_until(lambda: heard and has_led.is_set(), "the listener and the leader have begun")
        assert [event.value for event in heard] == [1]


@pytest.mark.slow
def test_a_program_without_a_connection_still_waits_for_data(tmp_path):
    """A connected program keeps leaving a node that has no leader. Its errors must not depend on that moment."""
    with cluster(tmp_path, options=QUICK, timeout=60) as nodes:
        addresses = [node.status().address for node in nodes]
    with open_member(tmp_path, addresses, 0, options=QUICK) as node, ReplicatedDict.connect(addresses[0]) as d:
        node.close()
        wait_until(lambda: not copy_of(d).link.accepted, "the connection is lost")
        set_timeout(d, SHORT)
        with pytest.raises(ReadTimeout, match="is running and reachable"):
            d.get("a/k")
        d.on_change(print).close()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["attached", "attached-none"])
def test_a_shared_program_watches_from_the_revision_of_its_cluster(tmp_path, kind, monkeypatch):
    """From revision 0, it would get old changes as new ones, or `HistoryLost`."""
    monkeypatch.setattr(dict_copy, "LEADER_WAIT", 60.0)
    with node_without_data(tmp_path, "lost its disk", kind) as (d, start_others), ThreadPoolExecutor() as pool:
        opening = pool.submit(d.watch, "a/k")
        start_others()
        with opening.result() as watch:
            d["a/k"] = 2
            assert [event.value for event in watch.next(60).events] == [2]


@pytest.mark.parametrize("share", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_plain_reads_block_an_event_loop_only_just_after_opening(tmp_path, share):
    """`aio.open` has already waited for the dict's timeout. If each read did so again, a web server could not even
    answer its health check."""

    async def waits():
        peers = free_addresses(3)
        async with aio.open(tmp_path, address=peers[0], peers=peers, share=share, timeout=5 if share else 0.1) as a:
            copy = copy_of(a)
            wait = copy.wait
            timeouts = []
            copy.wait = lambda lock, blocking, seconds: timeouts.append(seconds) or wait(lock, blocking, seconds)
            for read in (lambda: "k" in a, lambda: len(a), lambda: a.scan(), lambda: a.sync.get_many(["k"])):
                with pytest.raises(ReadTimeout):
                    read()
            return set(timeouts)

    assert asyncio.run(waits()) == {0}
