"""A link between two members is down, while both reach a majority."""

from math import inf

import pytest

from replidict import NotCommitted, ReadTimeout
from replidict.raft.policy import handover
from tests.support.clusters import cluster, node_of, steady_leader, wait_for_leader, wait_until, wire_of


def cut(one, other):
    """Cut the network link between two nodes."""
    node_of(one).call(lambda: wire_of(one).cut([other.status().address])).result()


def links_down(node):
    """Return, as this node sees it, the peers from which each member is disconnected."""
    return {member.address: member.disconnected for member in node.members() if member.disconnected}


@pytest.mark.slow
def test_errors_and_members_name_the_link_that_is_down(tmp_path, monkeypatch):
    """If the link between two members is down, every member lists it in `members()`. A follower that is cut off from
    the leader also names the link in its status and errors."""
    monkeypatch.setattr(handover, "STEADY", inf)  # otherwise the third member would soon take over
    with cluster(tmp_path) as nodes:
        leader = steady_leader(nodes)
        wait_for_leader(nodes, 600.0)
        follower, other_follower = (node for node in nodes if node is not leader)
        follower_address = follower.status().address
        for far_end in (other_follower, leader):
            cut(follower, far_end)
            far_address = far_end.status().address
            expected = {follower_address: (far_address,), far_address: (follower_address,)}
            wait_until(lambda e=expected: all(links_down(node) == e for node in nodes), "all members list the link")
        # The second cut has restored the first link, which counts as up even before a report has arrived through it.
        wait_until(lambda: follower.status().unreachable_leader, "the other follower has reported its leader")
        assert [node.status().unreachable_leader for node in (follower, other_follower, leader)] == [
            far_address,
            None,
            None,
        ]
        named = f"link between this node, {follower_address}, and the leader, {far_address}"
        with pytest.raises(NotCommitted, match=named):
            follower.set("key", 1, timeout=0.1)
        with pytest.raises(ReadTimeout, match=named):
            follower.get("key", linearizable=True, timeout=0.1)
