"""Mistakes in `peers=`, with real nodes. `tests/simulator/test_peer_lists.py` shows that each condition is needed."""

from __future__ import annotations

import asyncio
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from replidict import NotCommitted, OutcomeUnknown, ReadTimeout, ReplicatedDict, StorageError
from replidict.node.cluster import peer_lists
from replidict.node.founder_check import TAKEN
from tests.support.clusters import Dict, free_addresses, leader_of, node_of, opener_for, wait_until
from tests.support.platforms import needs_linux
from tests.support.wire import SECRET

Start = Callable[..., Dict]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Opens the node at an address, in a directory that is named after its port."""
    with ExitStack() as stack:

        def start(address: str, **arguments: Any) -> Dict:
            path = tmp_path / address.rpartition(":")[2]
            return stack.enter_context(ReplicatedDict(path, address=address, **{"timeout": 60, **arguments}))

        yield start


def assert_fails_with(d: Dict, text: str) -> None:
    """Wait until the status explains why the node has no leader. The errors of a write and a read must say the same."""
    wait_until(lambda: re.search(text, d.status().waiting_for or "") is not None, f"the status says {text}")
    with pytest.raises((NotCommitted, OutcomeUnknown), match=text):
        d.set("key", "value", timeout=0.05)
    with pytest.raises((ReadTimeout, NotCommitted), match=text):
        d.barrier(timeout=0.05)


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("how", [{"secret": SECRET}, {"share": True}], ids=["embedded", "shared"])
def test_new_peers_are_told_to_join(start: Start, how: dict[str, Any]) -> None:
    """New nodes whose `peers=` lists a node with data don't create a second cluster, and their errors say to use
    `join=`. With `join=`, the same directory gets the data."""
    addresses = free_addresses(3)
    old, *new = addresses
    start(old, **how)["order"] = "paid"
    for address in new:
        with start(address, peers=addresses, **how) as d:
            assert_fails_with(d, f"{old} belongs to another cluster.* join={old} instead of peers=")
            node_id = d.status().node_id
    d = start(new[-1], join=old, **how)
    assert d.get("order", linearizable=True) == "paid"
    assert d.status().node_id == node_id


@pytest.mark.slow
def test_a_typo_is_corrected(start: Start) -> None:
    """If `peers=` has a typo, the errors name the unreachable address, and the peer whose list of members differs. The
    node works once the list is corrected."""
    a, b, c, typo = free_addresses(4)
    start(b, peers=[a, c])
    with start(a, peers=[b, typo]) as d:
        assert_fails_with(d, rf"{b} \(it belongs to another cluster, with the members .*{c}")
        assert_fails_with(d, rf"{typo} \(Connection refused")
    start(c, peers=[a, b])["key"] = "value"
    assert start(a, peers=[b, c]).get("key", linearizable=True) == "value"


@pytest.mark.slow
def test_a_correction_reaches_the_node_of_a_killed_program(tmp_path: Path) -> None:
    """If a program with `share=True` and a typo in `peers=` is killed, a corrected list takes effect in the next
    program, even though the old node process is still running."""
    a, b, typo = free_addresses(3)
    opening = f"d = ReplicatedDict({str(tmp_path)!r}, address={a!r}, peers=[{typo!r}], share=True, timeout=60)"
    program = f"import os\nfrom replidict import ReplicatedDict\n{opening}\nd.status()\nos._exit(0)"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)
    with ReplicatedDict[Any, Any](tmp_path, address=a, peers=[b], share=True, timeout=60) as d:
        wait_until(lambda: bool(d.status().peers), "the node has reported")
        assert d.status().peers == (b,)


def test_without_a_list_the_members_stay(start: Start, tmp_path: Path) -> None:
    """A directory that was created with `peers=` keeps those members when it is opened without the list, even after a
    failed join. The errors name the directory and the members."""
    own, peer = free_addresses(2)
    start(own, peers=[peer]).close()
    with pytest.raises(NotCommitted, match="could not join"):
        start(own, join=peer, timeout=0.1)
    assert_fails_with(start(own), f"directory {re.escape(str(tmp_path))}.* {peer} .*earlier start.*empty directory")


@pytest.mark.slow
def test_a_timeout_says_who_has_left(start: Start) -> None:
    """When one of two voters is closed, the other's errors say that both must be open, and which one has left. They
    also say if `peers=` names other members than the directory has."""
    a, b, other = free_addresses(3)
    nodes = [start(a, peers=[b]), start(b, peers=[a])]
    leader_of(nodes)
    wait_until(lambda: nodes[0].status().waiting_for is None, "it waits for nothing")
    nodes[1].close()
    assert_fails_with(
        nodes[0], rf"2 of the 2 voters must have the dict open at the same time.*{b} \(the connection ended"
    )
    nodes[0].close()
    assert_fails_with(start(a, peers=[other]), rf"the members .*{b}.* differ from peers= .*{other}")


@pytest.mark.slow
def test_a_secret_on_one_node_only(start: Start) -> None:
    """If only one of two nodes has a secret, the errors on both say that they need the same one."""
    addresses = free_addresses(2)
    nodes = [start(addresses[0], peers=addresses, secret=SECRET), start(addresses[1], peers=addresses)]
    for d in nodes:
        assert_fails_with(d, "the same tls= or secret=")


def test_two_spellings_of_an_address(start: Start) -> None:
    """If two nodes spell their addresses differently, the errors on each show the other spelling. `address=` can then
    be corrected along with `peers=`."""
    addresses = free_addresses(2)
    by_name = [address.replace("127.0.0.1", "localhost") for address in addresses]
    first = start(addresses[0], peers=addresses)
    with start(by_name[1], peers=by_name) as second:
        assert_fails_with(first, f"{by_name[1]}.*spelled the same way")
        assert_fails_with(second, f"{addresses[0]}.*spelled the same way")
    start(addresses[1], peers=addresses)["key"] = "value"


@pytest.mark.slow
@pytest.mark.parametrize("how", [{}, {"share": True}], ids=["embedded", "shared"])
def test_an_address_is_corrected_until_the_first_election(tmp_path: Path, start: Start, how: dict[str, Any]) -> None:
    """A founder's `address=` can be changed before its first election, but not afterwards. The node gets a new id,
    because its directory may be a copy of another founder's."""
    a, b, other = free_addresses(3)
    with ReplicatedDict[Any, Any](tmp_path / "b", address=a, peers=[a, b]) as d:
        old_id = d.status().node_id
    start(a, peers=[a, b])
    with ReplicatedDict[Any, Any](tmp_path / "b", address=b, peers=[a, b], timeout=60, **how) as d:
        d["key"] = "value"
        assert d.status().node_id != old_id
    with pytest.raises(ValueError, match=f"belongs to the node {b}"):
        ReplicatedDict(tmp_path / "b", address=other, peers=[a, other])


def test_an_address_is_corrected_along_with_join(tmp_path: Path, start: Start) -> None:
    """A founder that has been in no election may join another cluster at another address."""
    old, typo, new = free_addresses(3)
    start(old)["key"] = "value"
    ReplicatedDict(tmp_path / "new", address=typo, peers=[old]).close()
    with ReplicatedDict[Any, Any](tmp_path / "new", address=new, join=old, timeout=60) as d:
        assert d.get("key", linearizable=True) == "value"


def test_a_single_dict_is_shown_the_whole_way(tmp_path: Path) -> None:
    """If a dict that was created without a network is opened with an address and peers, the error names the `recover`
    command, and says that the other nodes need `join=`."""
    own, peer = free_addresses(2)
    ReplicatedDict(tmp_path).close()
    with pytest.raises(ValueError, match=f"without peers=.*join={own}.*replidict recover .* --address {own}$"):
        ReplicatedDict(tmp_path, address=own, peers=[peer])


@pytest.mark.parametrize("has_address", [False, True])
def test_a_refused_first_node_warns_of_the_others(tmp_path: Path, has_address: bool) -> None:
    """If a node that created a cluster alone is opened with `peers=`, the error warns that peers with the same list may
    have created a cluster of their own, and must be emptied."""
    addresses = free_addresses(3)
    own, *_ = addresses
    ReplicatedDict(tmp_path, address=own if has_address else None).close()
    advice = f"To keep its data.*join={own}.*give this node join= too.*already started with peers=.*empty their"
    with pytest.raises(ValueError, match=advice):
        ReplicatedDict(tmp_path, address=own, peers=addresses)


@pytest.mark.slow
def test_the_wait_for_a_missing_founder_leaves_time_for_the_first_write(start: Start, monkeypatch) -> None:
    """Two of three founders write within their timeout, even if that is shorter than the usual wait."""
    monkeypatch.setattr("replidict.node.founder_check.FIRST_WAIT", 3600.0)
    addresses = free_addresses(3)
    _, d = (start(address, peers=addresses, timeout=1.5) for address in addresses[:2])
    d.set("key", "value", timeout=60)
    assert d["key"] == "value"


def write_in_transaction(d, timeout):
    with d.transaction(timeout=timeout) as t:
        t["key"] = 1


async def write_in_async_transaction(d, timeout):
    async with d.aio.transaction(linearizable=True, timeout=timeout) as t:
        t["key"] = 1


FIRST_WRITES = {
    "set": lambda d, timeout: d.set("key", 1, timeout=timeout),
    "set after a read": lambda d, timeout: d.set("key", d.get("key", timeout=0), timeout=timeout),
    "submit": lambda d, timeout: d.submit("key", 1).result(timeout),
    "transaction": write_in_transaction,
    "aio.transaction": lambda d, timeout: asyncio.run(write_in_async_transaction(d, timeout)),
    "transact": lambda d, timeout: d.transact(lambda t: t.set("key", 1), timeout=timeout),
    "put": lambda d, timeout: d.queue("jobs/").put(1, timeout=timeout),
    "lock": lambda d, timeout: d.lock("name").acquire(timeout=timeout),
    "set_quota": lambda d, timeout: d.set_quota("cache/", "1MB", timeout=timeout),
}


@pytest.mark.slow
@pytest.mark.parametrize(("call", "is_attached"), [*((call, False) for call in FIRST_WRITES), ("set", True)])
def test_a_write_with_a_short_timeout_ends_the_wait_of_both_founders(
    start: Start, monkeypatch, request, call, is_attached
) -> None:
    """Two of three founders elect a leader for a write, although their own timeouts would let them wait on."""
    monkeypatch.setattr("replidict.node.founder_check.FIRST_WAIT", 3600.0)
    addresses = free_addresses(3)
    start(addresses[0], peers=addresses, timeout=3600)
    d = start(addresses[1], peers=addresses, timeout=3600)
    if is_attached:
        d = opener_for(d, node_of(d).engine.state.directory, "attached", timeout=3600)()
        request.addfinalizer(d.close)

    def gets_leader():
        with suppress(NotCommitted, OutcomeUnknown, ReadTimeout, TimeoutError):  # a busy machine may need longer
            FIRST_WRITES[call](d, 1.5)
        return d.status().leader

    wait_until(gets_leader, "a write has ended the wait")


def test_a_transaction_that_has_written_nothing_does_not_end_the_wait(tmp_path, monkeypatch) -> None:
    """Otherwise, two founders could create a second cluster without any write."""
    monkeypatch.setattr("replidict.local_copy.dict_copy.ELECTION_TIME", 3600.0)
    monkeypatch.setattr("replidict.local_copy.dict_copy.LEADER_WAIT", 0.0)
    monkeypatch.setattr("replidict.local_copy.dict_copy.LEADER_WAIT_ELECTIONS", 0)
    peers = free_addresses(3)
    with ReplicatedDict(tmp_path, address=peers[0], peers=peers) as d:
        with d.transaction(linearizable=False, timeout=3000):
            wait_until(lambda: node_of(d).needs_leader, "the transaction may write")
        wait_until(lambda: not node_of(d).needs_leader, "no write is pending")


def test_a_silent_peer_does_not_hold_up_closing(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a peer accepts the connection but never answers, `close` cancels the pending request to it instead of
    waiting."""
    monkeypatch.setattr(peer_lists, "FIRST_WAIT", 3600.0)
    monkeypatch.setattr("replidict.client.rpc.SILENCE", 3600.0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with start(free_addresses(1)[0], peers=[address]) as d:
            questions = node_of(d).founder_check._calls
            wait_until(lambda: address in questions, "it asks")
        assert questions[address].done()


@needs_linux("a file that can't be read")
def test_a_founder_that_cannot_read_which_addresses_are_taken_does_not_start(tmp_path: Path) -> None:
    """A founder refuses to start if it can't read its file of addresses that belong to another cluster. It might
    otherwise create a second cluster while the first is silent."""
    own, other = free_addresses(2)
    (tmp_path / TAKEN).symlink_to("/proc/self/mem")
    with pytest.raises(StorageError, match="taken: can't be read"):
        ReplicatedDict(tmp_path, address=own, peers=[other])
