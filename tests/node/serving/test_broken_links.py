"""A link between two members is down, while both reach a majority."""

from __future__ import annotations

from math import inf

import pytest

from replidict import NotCommitted, ReadTimeout
from replidict.raft import handover
from tests.support.clusters import cluster, leader_of, node_of, wait_for_leader, wait_until, wire_of


def cut(one, other):
    node_of(one).call(lambda: wire_of(one).cut([other.status().address])).result()


def links_down(node):
    return {member.address: member.disconnected for member in node.members() if member.disconnected}


def test_errors_and_members_name_the_link_that_is_down(tmp_path, monkeypatch):
    """Every member lists the link, whether or not it is one of its ends, and whether or not the leader is."""
    monkeypatch.setattr(handover, "STEADY", inf)  # otherwise the third member would soon take over
    with cluster(tmp_path) as nodes:
        wait_for_leader(nodes, 600.0)
        leader = leader_of(nodes)
        one, other = (node for node in nodes if node is not leader)
        me = one.status().address
        for far_end in (other, leader):
            cut(one, far_end)
            there = far_end.status().address
            expected = {me: (there,), there: (me,)}
            wait_until(lambda e=expected: all(links_down(node) == e for node in nodes), "all members list the link")
        assert [node.status().unreachable_leader for node in (one, other, leader)] == [there, None, None]
        named = f"link between this node, {me}, and the leader, {there}"
        with pytest.raises(NotCommitted, match=named):
            one.set("key", 1, timeout=0.1)
        with pytest.raises(ReadTimeout, match=named):
            one.get("key", linearizable=True, timeout=0.1)
