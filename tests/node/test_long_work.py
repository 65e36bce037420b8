"""However large an entry's effect is, the node's thread keeps showing that it is alive."""

import sys
from itertools import pairwise

import pytest

from replidict.node.raft_node import RaftNode
from replidict.runtime import long_work
from tests.support.clusters import wait_until
from tests.support.internals import copy_of

pytestmark = pytest.mark.slow

COUNT = 2000


def add_keys_with_ttl(d):
    with d.transaction() as t:
        for number in range(COUNT):
            t.set(f"key/{number}", number, ttl=600)


def add_leases(d):
    leases = [copy_of(d).leases.ask(600)[0] for _ in range(COUNT)]
    wait_until(lambda: all(each.granted for each in leases), "all are granted")


def renew(d):
    leases = copy_of(d).leases
    before = d.status().applied_index
    copy_of(d).call_and_wait(lambda: leases.elapse(300))
    wait_until(lambda: d.status().applied_index > before, "they are renewed")


@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize(
    ("prepare", "act"),
    [
        (add_keys_with_ttl, lambda d: d.clear()),
        (add_keys_with_ttl, lambda d: d.sub("key/").clear()),
        (add_leases, renew),
    ],
    ids=["clear", "clear a sub-dict", "renew"],
)
def test_no_long_loop_is_silent(d, monkeypatch, prepare, act):
    """While a node applies an entry that affects thousands of keys or leases, it keeps calling `keep_alive`. The test
    counts the lines that run between two such calls: a few per element are fine, but the real work takes dozens."""
    node = copy_of(d)

    # Each element counts the lines that have run since a step began or `keep_alive` was called.
    silences = [0]
    prepare(d)
    node.call_and_wait(lambda: (node.store.flush(), node.machine.digest()))

    def count(frame, event, argument):
        silences[-1] += event == "line"
        return count

    def step(self, step=RaftNode.step):
        silences.append(0)
        step(self)

    # Use small batches, and trace the lines that the node's thread runs.
    monkeypatch.setattr(long_work, "BATCH_SIZE", 20)
    monkeypatch.setattr(node.machine.coordination, "limit", 20)
    # After `clear`, the node deletes the deadlines in the background. They must not pile up for one write.
    monkeypatch.setattr("replidict.storage.state.state_table.GATHER_ENTRIES", 20)
    monkeypatch.setattr(RaftNode, "step", step)
    monkeypatch.setattr(node.engine, "keep_alive", lambda: silences.append(0))
    node.call_and_wait(lambda: sys.settrace(count))
    try:
        act(d)
        node.call_and_wait(lambda: (node.store.write_changes(), node.machine.digest()))
    finally:
        node.call_and_wait(lambda: sys.settrace(None))
    assert max(silences) < 4 * COUNT < sum(silences)


@pytest.mark.parametrize("counters", [0, 100])
def test_a_backup_writes_buffered_values_in_pieces(d, monkeypatch, tmp_path, counters):
    """A backup writes the node's buffered values in pieces of a few MiB, and calls `keep_alive` in between. That also
    holds if many small counters make the average row look small."""
    node = copy_of(d)
    monkeypatch.setattr("replidict.storage.state.state_table.GATHER_ROWS", 5000)  # so that all changes stay buffered
    node.store.table.most_bytes = 16 * 2**20  # more than one step may write
    node._limit_keeper._normal_table_bytes = node.store.table.most_bytes
    for batch in range(40):
        d.update({(batch, number): bytes(10_000) for number in range(20)})
        d.update(dict.fromkeys(range(counters), batch))

    # Record how many bytes are still buffered at the start, and at each call of `keep_alive`.
    buffered = [node.store.table.bytes_behind]
    monkeypatch.setattr(node.engine, "keep_alive", lambda: buffered.append(node.store.table.bytes_behind))
    d.backup(tmp_path / "backup")
    assert max(before - after for before, after in pairwise([*buffered, 0])) <= 2 * 2**20 < buffered[0]
