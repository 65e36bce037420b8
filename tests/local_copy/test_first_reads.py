"""A node that has just been opened withholds its copy until a leader has confirmed it."""

import asyncio
import shutil
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from replidict import NotCommitted, Options, OutcomeUnknown, ReadTimeout, aio
from replidict.contrib.prometheus import Collector
from replidict.local_copy import dict_copy
from replidict.raft.engine import Engine
from replidict.runtime.threads import clock
from replidict.testing import Cluster
from tests.support.clusters import (
    KINDS,
    QUICK,
    STEADY,
    cluster,
    free_addresses,
    in_an_outage,
    open_member,
    opener_for,
    set_timeout,
    standing_still,
    steady_leader,
    wait_for_leader,
    wait_until,
)
from tests.support.internals import copy_of


@pytest.fixture
def long_leader_wait(monkeypatch):
    """Only the reader's own timeout ends its wait, however slow the machine is."""
    monkeypatch.setattr(dict_copy, "LEADER_WAIT", 3600.0)


@contextmanager
def member(root, addresses, number, kind="own", timeout=60):
    """Open node `number`, and yield its own dict or one of this `kind` that uses the node."""
    with open_member(root, addresses, number, options=QUICK, timeout=timeout) as node:
        if kind == "own":
            yield node
        else:
            with opener_for(node, root / f"n{number}", kind, timeout=timeout)() as d:
                yield d


@contextmanager
def two_of_three(root):
    """Yield the two running members of a cluster of three, and all addresses. The third has lost its disk."""
    with cluster(root, options=QUICK, timeout=60) as (first, second, third):
        addresses = [d.status().address for d in (first, second, third)]
        third.close()
        shutil.rmtree(root / "n2")
        yield first, second, addresses


@pytest.fixture
def stopped(tmp_path):
    """The addresses of a cluster of three that has the key "a", and was closed."""
    with cluster(tmp_path, options=QUICK, timeout=60) as nodes:
        nodes[0]["a"] = 1
        for node in nodes:
            node.barrier()
        return [node.status().address for node in nodes]


def count_fallback_warnings(caplog):
    """Count the warnings that a read used an unconfirmed copy. Close the dict first, which flushes its log."""
    return sum("wait_ready" in message for message in caplog.messages)


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.usefixtures("long_leader_wait")
def test_a_first_read_sees_what_the_node_has_missed(tmp_path, kind, caplog):
    """The first read on a new or restarted node waits until the node has caught up, and logs no warning."""
    with two_of_three(tmp_path) as (first, _, addresses):
        first["users"] = ["ann"]
        with member(tmp_path, addresses, 2, kind) as d:
            assert "users" in d
        first["users"] = ["ann", "bob"]
        with member(tmp_path, addresses, 2, kind) as d:
            assert d["users"] == ["ann", "bob"]
    assert not count_fallback_warnings(caplog)


@pytest.mark.slow
@pytest.mark.usefixtures("long_leader_wait")
def test_aio_open_waits_for_the_first_read(tmp_path):
    """`aio.open` returns only when the copy is readable. Otherwise the first plain read would block the event loop."""

    async def read():
        async with aio.open(tmp_path / "n2", address=addresses[2], peers=addresses, timeout=60) as a:
            return copy_of(a).is_readable, a["users"]

    with two_of_three(tmp_path) as (first, _, addresses):
        first["users"] = ["ann"]
        assert asyncio.run(read()) == (True, ["ann"])


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "attached", "attached-none"])
def test_without_a_leader_the_wait_ends(tmp_path, stopped, kind, caplog, monkeypatch):
    """If no leader appears within six election timeouts, the first read uses the local copy, however long its own
    timeout is. One warning is logged.
    """
    monkeypatch.setattr(dict_copy, "LEADER_WAIT", 0.0)
    began = clock()
    with member(tmp_path, stopped, 0, kind) as d:
        assert d.get("a", timeout=3600) == d["a"] == 1
        assert clock() >= began + 6 * QUICK.election_timeout
    assert count_fallback_warnings(caplog) == 1


@pytest.mark.slow
def test_a_slow_start_does_not_use_up_the_wait(tmp_path, stopped, monkeypatch):
    """An attached process begins its wait for a leader only when its node responds. So a node that is slow to start
    does not use up that wait.
    """
    monkeypatch.setattr(dict_copy, "LEADER_WAIT", 0.0)
    options = Options(heartbeat=0.01, election_timeout=0.05)
    leader_wait = 6 * options.election_timeout
    with member(tmp_path, stopped, 0) as node:
        attach = opener_for(node, tmp_path / "n0", "attached", options=options, timeout=60)
        with attach() as d:
            with standing_still(node):
                original_deadline = clock() + leader_wait
                wait_until(lambda: clock() > original_deadline, "the wait would be over")
            assert d["a"] == 1
            assert clock() >= original_deadline + leader_wait


READS = {
    "in": lambda d: "a" in d,
    "get": lambda d: d.get("a", False, timeout=0),
    "await": lambda d: asyncio.run(d.aio.get("a", False, timeout=0)),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "attached", "attached-part"])
@pytest.mark.parametrize("read", READS)
@pytest.mark.usefixtures("long_leader_wait")
def test_a_reader_whose_timeout_ends_uses_the_copy(tmp_path, stopped, kind, read, caplog):
    """If a plain read times out while it waits for a leader, it returns what the unconfirmed copy has, and logs one
    warning. `wait_ready`, `repr` and `status` don't end the wait.
    """
    with member(tmp_path, stopped, 0, kind) as d:
        assert not d.wait_ready(0)
        wait_until(lambda: copy_of(d).is_unconfirmed, "only the confirmation is missing")
        assert "not up to date" in repr(d) and d.status().leader is None
        assert copy_of(d).is_unconfirmed
        set_timeout(d, 0.01)
        assert READS[read](d)
    assert count_fallback_warnings(caplog) == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "attached", "attached-part"])
@pytest.mark.usefixtures("long_leader_wait")
def test_a_watch_whose_timeout_ends_takes_a_snapshot_of_the_copy(tmp_path, stopped, kind):
    """If an asyncio watch with `snapshot=True` times out in `next` while it waits for a leader, it returns a snapshot
    of the unconfirmed copy.
    """

    async def first_change(d):
        async with d.aio.watch(prefix="a", snapshot=True) as watch:
            return await watch.next(0.01)

    with member(tmp_path, stopped, 0, kind) as d:
        assert not d.wait_ready(0)
        wait_until(lambda: copy_of(d).is_unconfirmed, "only the confirmation is missing")
        change = asyncio.run(first_change(d))
    assert [(event.key, event.value) for event in change.events] == [("a", 1)]


@pytest.mark.usefixtures("long_leader_wait")
def test_a_linearizable_read_does_not_fall_back(tmp_path, stopped, caplog):
    """Without a majority, a linearizable read raises `ReadTimeout`. The copy stays unconfirmed, so plain reads still
    wait for a leader.
    """
    with member(tmp_path, stopped, 0) as d:
        for read in (d.get, d.get_many, d.versioned):
            with pytest.raises(ReadTimeout, match="majority"):
                read(("a",), linearizable=True, timeout=0.01)
        assert copy_of(d).is_unconfirmed
    assert not count_fallback_warnings(caplog)


@pytest.mark.usefixtures("long_leader_wait")
def test_a_scrape_or_a_write_does_not_fall_back(tmp_path, stopped):
    """Neither a Prometheus scrape nor a write that times out ends the wait for a leader. The copy stays unconfirmed, so
    the program's first read still waits.
    """
    with open_member(tmp_path, stopped, 0, options=QUICK, timeout=3600) as d:
        assert list(Collector(d).collect())
        for write in (d.queue("jobs/").put, d.queue("jobs/").cancel, d.stream("log/").append):
            with pytest.raises(NotCommitted):
                write(1, timeout=0.01)
        assert copy_of(d).is_unconfirmed


@pytest.mark.slow
@pytest.mark.usefixtures("long_leader_wait")
@pytest.mark.parametrize("kind", ["own", "attached"])
def test_a_typed_registration_waits_for_the_fields_that_it_must_keep(tmp_path, stopped, kind):
    """In a copy that can't be read yet, the key would look absent."""

    @dataclass
    class Instance:
        port: int

    async def register(view):
        registering = asyncio.ensure_future(view.register("web", Instance(2)))
        await asyncio.sleep(0)  # it begins to wait
        with await asyncio.to_thread(open_member, tmp_path, stopped, 1, options=QUICK):
            registration = await registering
            value = await d.aio.get("instances/web", linearizable=True)
            await registration.close()
        return value

    with member(tmp_path, stopped, 0) as d, member(tmp_path, stopped, 1):
        d["instances/web"] = {"port": 1, "zone": "a"}
    with member(tmp_path, stopped, 0, kind) as d:
        assert not d.wait_ready(0)
        wait_until(lambda: copy_of(d).is_unconfirmed, "only the confirmation is missing")
        view = d.aio.sub("instances/", type=Instance, keep_unknown=True)
        set_timeout(d, 0.01)
        with pytest.raises(OutcomeUnknown, match="not registered"):
            d.sub("instances/", type=Instance).register("web", Instance(2))
        set_timeout(d, 60)
        assert asyncio.run(register(view)) == {"port": 2, "zone": "a"}


@pytest.mark.slow
@pytest.mark.usefixtures("long_leader_wait")
@pytest.mark.parametrize("kind", ["own", "attached"])
def test_a_transaction_waits_for_its_own_timeout(tmp_path, stopped, kind):
    """Without a leader, a transaction's first read waits for the transaction's timeout, not the dict's longer one. If
    it is not linearizable, it then reads the local copy, but can't commit.
    """
    with (
        member(tmp_path, stopped, 0, kind, timeout=3600) as d,
        d.transaction(linearizable=False, timeout=0.01) as t,
    ):
        assert t["a"] == 1
    with member(tmp_path, stopped, 0, kind, timeout=3600) as d, pytest.raises(NotCommitted):
        d.transact(lambda t: t.increment("a"), timeout=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "connected-none"])
def test_a_linearizable_snapshot_needs_a_majority(tmp_path, kind):
    """Without a majority, a plain `snapshot` returns the local data, but a linearizable one raises `ReadTimeout`."""
    with in_an_outage(tmp_path, kind, 60) as d:
        assert d.snapshot() == {"a": 1, "b": [2]}
        with pytest.raises(ReadTimeout):
            d.snapshot(linearizable=True, timeout=0.01)
        with pytest.raises(ReadTimeout):
            asyncio.run(d.aio.snapshot(linearizable=True, timeout=0.01))


@pytest.mark.slow
@pytest.mark.usefixtures("long_leader_wait")
def test_a_node_that_is_getting_its_first_data_raises(tmp_path, monkeypatch):
    """A new node that has a leader, but none of the cluster's data yet, raises `ReadTimeout` instead of answering from
    its empty copy.
    """
    apply = Engine.apply
    with two_of_three(tmp_path) as (first, second, addresses):
        # Node 2 never applies an entry.
        monkeypatch.setattr(Engine, "apply", lambda engine: engine.address == addresses[2] or apply(engine))
        first["a"] = 1
        steady_leader([first, second])
        wait_for_leader([first, second])
        with open_member(tmp_path, addresses, 2, options=STEADY) as d:
            wait_until(lambda: d.status().leader is not None, "it has a leader")
            with pytest.raises(ReadTimeout, match="has not received the cluster's data"):
                d.get("a", timeout=0)


@pytest.mark.usefixtures("long_leader_wait")
def test_the_nodes_own_thread_does_not_wait(tmp_path, stopped):
    """A read in the node's own thread, such as one by a finalizer, uses the unconfirmed copy at once. Readers in other
    threads still have to wait.
    """
    with member(tmp_path, stopped, 0) as d:
        node = copy_of(d)
        assert node.call_and_wait(lambda: (d["a"], d.get("a", timeout=9), list(d))) == (1, 1, ["a"])
        assert not node.is_readable


@pytest.mark.slow
@pytest.mark.usefixtures("long_leader_wait")
def test_a_paused_node_can_be_read():
    """In a test cluster, a read on a paused node doesn't wait, even if the node was restarted without a majority."""
    with Cluster() as nodes:
        nodes[0]["a"] = 1
        nodes[0].barrier()
        nodes.partition()
        nodes[0].close()
        nodes.restart(0)
        nodes.pause(0)
        assert nodes[0]["a"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "attached"])
def test_new_founders_do_not_fall_back(tmp_path, kind, caplog):
    """The first read waits until the cluster is created and has a leader, and logs no warning about an unconfirmed
    copy."""
    addresses = free_addresses(2)
    with member(tmp_path, addresses, 0), member(tmp_path, addresses, 1, kind) as d:
        assert "a" not in d
    assert count_fallback_warnings(caplog) == 0
