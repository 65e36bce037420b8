"""Sending the state to a process that copies all keys."""

from collections import Counter

from replidict import ReplicatedDict
from replidict.fsm import coordination
from replidict.node.serving import log_feed
from tests.support.clusters import QUICK, cluster
from tests.support.internals import copy_of


def test_ttls_are_encoded_in_steps(tmp_path, monkeypatch):
    """When a program connects, the node encodes the keys' deadlines a few at a time, so that writes are not held up.
    Writes that are made in between still reach the program."""
    send = log_feed.LogFeed.send
    encode = coordination.encode_deadline
    steps = []
    encoded = Counter()

    def counting(record):
        """Count the deadlines that are encoded in each step. At the first one, make the last key permanent."""
        encoded[len(steps)] += 1
        if encoded.total() == 1:
            node.submit("499", "permanent")
        return encode(record)

    with cluster(tmp_path, 1, options=QUICK, timeout=60) as (node,):
        node.set_many(dict.fromkeys(map(str, range(500))), ttl=600)
        monkeypatch.setattr(log_feed, "CHUNK_BYTES", 4096)
        monkeypatch.setattr(log_feed.LogFeed, "send", lambda self: steps.append(None) or send(self))
        monkeypatch.setattr(coordination, "encode_deadline", counting)
        with ReplicatedDict.connect(node.status().address, timeout=60) as d:
            assert node.expire("0", 900)
            d.barrier()
            assert d["499"] == "permanent" and max(encoded.values()) < 50
            assert copy_of(d).machine.coordination.leases.expiring == copy_of(node).machine.coordination.leases.expiring
