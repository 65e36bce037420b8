"""Members agree on transactions over ranges, although release 1.1.0 checks them with its readers' index."""

from contextlib import ExitStack
from random import Random

import pytest

from replidict import ReplicatedDict, TransactionConflict
from tests.compat.old_release import sources
from tests.support.clusters import wait_until
from tests.support.processes import Process, own_addresses, start_all


def commits_beside_a_write(d, writer, rng):
    """Run a transaction that scans a range, while `writer` changes keys that may be in it."""
    key = f"a/{rng.randrange(3)}/{rng.randrange(20)}"
    writes = [
        lambda: writer.set(key, 0),
        lambda: writer.set(key, 0, ttl=0.05),
        lambda: writer.delete(key),
        lambda: writer.sub(key[:4]).clear(),
        lambda: writer.queue(f"{key}/").put(0),
    ]
    try:
        with d.transaction() as t:
            page = t.scan(rng.choice(["", "a/", "a/0/", "a/1/"]), limit=rng.choice([None, 3]))
            t[f"a/{rng.randrange(2)}/{rng.randrange(20)}"] = len(page)
            rng.choice(writes)()
    except TransactionConflict:
        return False
    return True


@pytest.mark.exhaustive
def test_a_mixed_cluster_has_equal_digests_after_contended_transactions(tmp_path):
    """Each release leads in turn, and is restarted. The programs have no copy, so the members find the conflicts."""
    rng = Random(0)
    addresses = own_addresses(3)
    nodes = [Process(tmp_path / f"n{number}", address, addresses) for number, address in enumerate(addresses)]
    nodes[0].tree = sources("1.1.0")
    with ExitStack() as stack:
        for node in nodes:
            stack.callback(node.kill)
        start_all(nodes)
        writer = stack.enter_context(ReplicatedDict.connect(addresses[2], timeout=60))
        writer.update({f"users/{number}": 0 for number in range(5000)})
        limited = writer.create_token("app", write=["a/0/", "a/1/"])
        for leader in nodes[:2]:
            leader.do("transfer_leadership", leader.address)
            for token in (None, limited):
                with ReplicatedDict.connect(leader.address, token=token, copy=False, timeout=60) as d:
                    assert {commits_beside_a_write(d, writer, rng) for _ in range(80)} == {True, False}
            leader.kill()
            start_all([leader])
        applied = nodes[2].status()["applied_index"]

        def agree():
            statuses = [node.status() for node in nodes]
            are_recent = all(status["digest_index"] >= applied for status in statuses)
            return are_recent and len({status["digest"] for status in statuses}) == 1

        wait_until(agree, "the digests are equal")
