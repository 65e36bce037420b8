"""What a node must hold back or forget, so that nobody sees a state that is outdated or not committed."""

from unittest import mock

import pytest

from replidict import ReplicatedDict
from replidict.node.serving.log_feed import LogFeeds
from tests.support.clusters import node_of


@pytest.fixture
def node(tmp_path):
    """A node whose log has two writes."""
    with ReplicatedDict(tmp_path, timeout=60) as d:
        d["a"] = 1
        d["b"] = 2
        yield node_of(d)


def with_applied(node, index, function):
    """Call a function in the node's thread, as if the log were applied only up to `index`."""

    def call():
        with mock.patch.object(node.engine.state, "last_applied", index):
            return function()

    return node.call_and_wait(call)


def test_readers_may_have_seen_the_last_write_in_the_log(node):
    last = with_applied(node, 1, node._recovery._last_unapplied_write)
    assert last > 1
    assert with_applied(node, last - 1, node._recovery._last_unapplied_write) == last
    assert with_applied(node, last, node._recovery._last_unapplied_write) is None


def test_a_full_copy_gets_only_applied_entries(node):
    last, _ = with_applied(node, 2, lambda: LogFeeds(node, "connected").entries_from(2))
    assert last == 2


def test_a_snapshot_resets_the_clock_and_the_history_of_deadlines(node):
    before = node.machine.applied_index - 1
    assert node.deadline_history.since(before) == []
    node.call_and_wait(lambda: node.cluster_clock.skip_to(10**9))
    node.call_and_wait(node.on_snapshot_installed)
    assert node.cluster_clock.now() < 10**9
    assert node.deadline_history.since(before) is None
