"""No linearizable read is answered without a majority, whichever call makes it, and however it reaches a node."""

import asyncio
from contextlib import ExitStack, contextmanager
from itertools import product

import pytest

from replidict import ReadTimeout
from replidict.fsm.values.codec import encode_key
from replidict.messages import client_messages as msg
from tests.support.clusters import QUICK, client_of, cluster, opener_for, steady_leader, wait_for_leader

TIMEOUT = 0.02
"""Long enough for a wrong answer to arrive, unless the machine is busy. The right one is a timeout in any case."""

LINEARIZABLE = {"linearizable": True, "timeout": TIMEOUT}

CALLS = {
    "get": lambda d: d.get("a", **LINEARIZABLE),
    "get of a missing key": lambda d: d.get("b", **LINEARIZABLE),
    "get with max_staleness": lambda d: d.get("a", max_staleness=0, timeout=TIMEOUT),
    "get_many": lambda d: d.get_many(["a", "c"], **LINEARIZABLE),
    "get_many of partly copied keys": lambda d: d.get_many(["a", "b"], **LINEARIZABLE),
    "versioned": lambda d: d.versioned("a", **LINEARIZABLE),
    "snapshot": lambda d: d.snapshot(**LINEARIZABLE),
    "snapshot of a sub-dict": lambda d: d.sub("a/").snapshot(**LINEARIZABLE),
    "quotas": lambda d: d.quotas(timeout=TIMEOUT),
    "transact that only reads": lambda d: d.transact(lambda tx: tx["a"], timeout=TIMEOUT),
    "transact that fails": lambda d: d.transact(lambda tx: tx["a"] / 0, timeout=TIMEOUT),
    "tokens": lambda d: d.tokens(timeout=TIMEOUT),
}

REQUESTS = [
    (msg.GetRequest, encode_key("a"), True),
    (msg.ListKeysRequest, "", None, 10, True),
    (msg.ListEntriesRequest, "", None, 10, True),
    (msg.ExportRequest, ""),
    (msg.ListJobsRequest, "jobs/", None),
    (msg.CheckEntriesRequest, msg.encode_entries([])),
]


@pytest.fixture
def dicts(tmp_path):
    """A leader that has not yet noticed the loss of its only follower, and its clients, by their kinds."""
    with cluster(tmp_path, 2, options=QUICK, timeout=60) as nodes, ExitStack() as stack:
        leader = steady_leader(nodes)
        wait_for_leader(nodes)
        leader["a"] = 1
        number = int(leader is nodes[1])
        dicts = {"own": leader}
        for kind in ("attached", "connected", "connected-part", "connected-none"):
            open_dict = opener_for(leader, tmp_path / f"n{number}", kind, timeout=60)
            dicts[kind] = stack.enter_context(open_dict())
            assert dicts[kind].get("a", linearizable=True) == 1
        nodes[1 - number].close()
        yield dicts


@contextmanager
def times_out(what):
    with pytest.raises(ReadTimeout):
        yield
        pytest.fail(f"{what} was answered")


def test_a_call_needs_a_majority(dicts):
    """Each call times out, in a thread and in asyncio."""
    for kind, name in product(dicts, CALLS):
        with times_out(f"{name} ({kind})"):
            CALLS[name](dicts[kind])
        with times_out(f"{name} ({kind}, asyncio)"):
            asyncio.run(CALLS[name](dicts[kind].aio))


@pytest.mark.slow
def test_a_linearizable_transaction_needs_a_majority(dicts):
    """Its block doesn't begin."""

    async def begin_block(a):
        async with a.transaction(**LINEARIZABLE):
            pytest.fail("the block has begun")

    for d in dicts.values():
        with pytest.raises(ReadTimeout), d.transaction(**LINEARIZABLE):
            pytest.fail("the block has begun")
        with pytest.raises(ReadTimeout):
            asyncio.run(begin_block(d.aio))


@pytest.mark.slow
def test_a_request_of_the_command_needs_a_majority(dicts, monkeypatch):
    """The node answers each of these requests with a timeout."""
    monkeypatch.setattr("replidict.client.rpc.GRACE", 60.0)
    with client_of(dicts["own"], timeout=60) as client:
        client.timeout = TIMEOUT
        for request in REQUESTS:
            with times_out(request):
                client.request(*request)
