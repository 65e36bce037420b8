"""The check that no test leaves a descriptor behind blames only what the test has opened."""

import socket

import pytest

from replidict.addresses import split_address
from tests.support.clusters import QUICK, cluster, node_of, wait_until, wire_of
from tests.support.descriptors import open_descriptors, opened_since
from tests.support.platforms import needs_linux

pytestmark = [pytest.mark.slow, needs_linux("a name for each socket")]


def test_members_may_connect_to_each_other_at_any_time(tmp_path):
    """In a cluster that several tests share, a new connection between members is no leak. Any other one is."""
    with cluster(tmp_path, 2, options=QUICK, timeout=60) as (d, _):
        before = open_descriptors()
        wire = wire_of(d)
        [peer] = wire._peers.values()
        old = peer.live
        node_of(d).call_and_wait(lambda: wire.close_peer(peer.node))
        wait_until(lambda: peer.live not in (None, old), "the members have connected again")
        wait_until(lambda: not opened_since(before), "their connection is excused")

        with socket.create_connection(split_address(d.status().address)) as other:
            assert str(other.fileno()) in dict(opened_since(before))
