"""A new member that has not received the cluster's data yet doesn't hand out its copy as the whole dict."""

import asyncio
import sys
from contextlib import ExitStack
from functools import partial

import pytest

from replidict import ReadTimeout, ReplicatedDict, ReplidictError
from replidict.api.internals import let_attach
from replidict.raft import replication
from replidict.raft.replication import Replication
from tests.support.clusters import free_addresses, wait_until
from tests.support.command import run
from tests.support.internals import copy_of

DATA = {"first": 1, "second": 2}
SHORT = 0.3
LONG = 60


@pytest.fixture
def start(tmp_path):
    with ExitStack() as opened:
        yield lambda name, **how: opened.enter_context(ReplicatedDict(tmp_path / name, **how))


class Feed:
    """A cluster of one with `DATA`, which sends other members its log only up to the index `limit`."""

    def __init__(self, start, monkeypatch):
        self.old, self.new = free_addresses(2)
        self.leader = start("old", address=self.old, discover=self.old, voter_count=1, timeout=LONG)
        self.limit = 0
        self.leader["first"] = 1
        self.halfway = self.leader.status().applied_index
        self.leader["second"] = 2
        send = Replication._send

        def send_up_to_limit(replication, peer, prev_index, prev_term, entries, now):
            if entries and prev_index >= self.limit:
                return False
            return send(replication, peer, prev_index, prev_term, entries, now)

        monkeypatch.setattr(replication, "MESSAGE_BYTES", 1)
        monkeypatch.setattr(Replication, "_send", send_up_to_limit)

    def send_all(self):
        self.limit = sys.maxsize


@pytest.fixture
def feed(start, monkeypatch):
    return Feed(start, monkeypatch)


def assert_refuses_snapshots(d, backup):
    """Check that snapshots, copies and backups of this dict fail, because it has not received the cluster's data."""
    for call in (d.snapshot, d.copy, d.sub("f", partial=True).snapshot, lambda: asyncio.run(d.aio.snapshot())):
        with pytest.raises(ReadTimeout, match="has not received the cluster's data"):
            call()
    with pytest.raises(ReplidictError, match=r"no backup was made.*has not received the cluster's data"):
        d.backup(backup)
    assert not backup.exists()


@pytest.mark.slow
def test_the_copy_is_handed_out_only_when_it_is_whole(start, feed, tmp_path):
    """A new member that has only a part of the data refuses reads, snapshots, backups, connections and exports. A watch
    gets its snapshot once all the data has arrived."""
    feed.limit = feed.halfway
    d = start("new", address=feed.new, discover=feed.old, voter_count=1, timeout=SHORT)
    wait_until(lambda: d.status().keys == 1, "it has a part of the data")
    assert_refuses_snapshots(d, tmp_path / "backup")
    with pytest.raises(ReadTimeout, match="has not received the cluster's data"):
        d.get("first")
    with pytest.raises(ReplidictError, match="has not received the cluster's data"):
        ReplicatedDict.connect(feed.new, timeout=1)
    exported = run(feed.new, "export", "--timeout", str(SHORT))
    assert exported.exit_code and not exported.stdout
    with d.watch(snapshot=True) as watch:
        assert watch.next(0) is None
        feed.send_all()
        assert {event.key: event.value for event in watch.next(LONG).events} == DATA
    assert d.snapshot() == DATA and d.backup(tmp_path / "backup").keys == 2


@pytest.mark.slow
def test_a_restart_does_not_make_a_part_whole(start, feed, tmp_path):
    """A member that has only a part of the data still refuses snapshots after a restart, and the offline commands call
    it incomplete. Once it has had all the data, it allows them even if its cluster is gone."""
    feed.limit = feed.halfway
    reopen = partial(start, "new", address=feed.new, join=feed.old, voter=False)
    with reopen(timeout=LONG) as d:
        wait_until(lambda: d.status().keys == 1, "it has a part of the data")
    assert "incomplete" in run(feed.old, "inspect", tmp_path / "new").stdout
    assert "only a part of the cluster's data" in run(feed.old, "recover", tmp_path / "new", given=b"n").stdout
    with reopen(timeout=SHORT) as d:
        assert_refuses_snapshots(d, tmp_path / "backup")
        feed.send_all()
        assert d.wait_ready(LONG)
    feed.leader.close()
    d = reopen(timeout=SHORT)
    assert d.snapshot() == DATA and d.backup(tmp_path / "backup").keys == 2


@pytest.mark.slow
def test_a_program_that_shares_a_new_member_waits_too(start, feed):
    """With `share=True`, a program's watch gets its snapshot only when the new member has all the data, although the
    program has received its own copy long before."""
    d = start("new", address=feed.new, discover=feed.old, voter_count=1, share=True, timeout=LONG)
    wait_until(lambda: not d.wait_ready(0) and copy_of(d).has_state, "its copy has arrived")

    async def first_change():
        async with d.aio.watch(snapshot=True) as watch:
            assert await watch.next(SHORT) is None
            feed.send_all()
            return await watch.next(LONG)

    assert {event.key: event.value for event in asyncio.run(first_change()).events} == d.snapshot() == DATA


@pytest.mark.slow
def test_a_coroutine_without_a_copy_waits_too(start, feed, tmp_path):
    """On a new member, `aio.snapshot()` of a dict that is attached with `copy=False` waits until all the data has
    arrived."""
    feed.limit = feed.halfway
    node = start("new", address=feed.new, discover=feed.old, voter_count=1, timeout=LONG)
    wait_until(lambda: node.status().keys == 1, "it has a part of the data")
    let_attach(node)

    async def snapshot(a):
        taken = asyncio.ensure_future(a.snapshot())
        await asyncio.wait([taken], timeout=SHORT)
        feed.send_all()
        return await taken

    with ReplicatedDict.attach(tmp_path / "new", copy=False, timeout=LONG) as d:
        assert asyncio.run(snapshot(d.aio)) == DATA


@pytest.mark.slow
def test_a_node_without_its_peers_is_not_handed_out_as_empty(start, tmp_path):
    """A node that has not met its peers yet may have lost its disk. It refuses a snapshot and a backup, because the
    others may have been writing for a long time."""
    addresses = free_addresses(3)
    d = start("late", address=addresses[0], peers=addresses, timeout=SHORT)
    with pytest.raises(ReadTimeout, match="has not received the cluster's data"):
        d.snapshot()
    with pytest.raises(ReplidictError, match="no backup was made"):
        d.backup(tmp_path / "backup")


@pytest.mark.slow
def test_recover_explains_directories_without_data(start, feed, tmp_path):
    """`recover` refuses the directory of a node that was still waiting for others, or had only just been admitted, and
    says why."""
    own, absent = free_addresses(2)
    start("waiting", address=own, discover=absent).close()
    start("admitted", address=feed.new, join=feed.old, voter=False, timeout=LONG).close()
    feed.leader.close()
    for names, why in [
        (["waiting"], "waiting has no data: its node was still waiting"),
        (["old", "waiting"], "waiting has no data: its node was still waiting"),
        (["admitted"], "stopped before it received anything"),
    ]:
        done = run(feed.old, "recover", *(tmp_path / name for name in names), "--yes")
        assert done.exit_code == 1 and why in done.stderr
