"""The first start with `peers=`, and mistakes in that list, with real nodes. `tests/simulator/mutants/peer_lists.py`
shows that each rule is needed."""

import re
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any

import pytest

from replidict import NotCommitted, OutcomeUnknown, ReadTimeout, ReplicatedDict
from replidict.node.cluster import discovery
from replidict.transport.timeouts import Timeouts
from tests.support.clusters import (
    Dict,
    founding_as_before_2,
    free_addresses,
    leader_of,
    wait_until,
)
from tests.support.command import recover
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


@pytest.mark.slow
def test_a_first_start_says_for_which_peers_it_waits(start: Start, caplog, monkeypatch) -> None:
    """A majority is not enough to create a cluster. The status, the errors and the log name the missing node, and a
    write that has waited for it succeeds."""
    monkeypatch.setattr(discovery, "MISSED_AFTER", 0.0)
    *present, missing = addresses = free_addresses(3)
    nodes = [start(address, peers=addresses) for address in present]
    for d in nodes:
        assert_fails_with(d, rf"an answer from {missing} \(Connection refused[^)]*\), without which no cluster")
    wait_until(lambda: f"is waiting for an answer from {missing}" in caplog.text, "the wait is logged")
    write = nodes[0].submit("key", "value")
    last = start(missing, peers=addresses)
    write.result(60)
    assert last.get("key", linearizable=True) == "value"
    assert last.status().voter_count is None


@pytest.mark.slow
def test_a_call_ends_the_pause_between_two_rounds(start: Start, monkeypatch) -> None:
    """A node that has waited for long is a member right after the last one has started, and not a round later."""
    pauses = []
    await_news = discovery.Discovery._await_news

    def long_at_first_address(self, seconds):
        pauses.append(seconds)
        return await_news(self, 3600.0 if self._address == addresses[0] else seconds)

    monkeypatch.setattr(discovery.Discovery, "_await_news", long_at_first_address)
    addresses = free_addresses(2)
    early = start(addresses[0], peers=addresses)
    wait_until(lambda: bool(pauses), "it pauses")
    start(addresses[1], peers=addresses)
    assert early.wait_ready(60)


def test_one_node_with_an_archive_that_has_data_prevents_a_new_cluster(start: Start, tmp_path: Path) -> None:
    """Another node, which has no archive, doesn't even propose the cluster. So it still gets a new id at each start."""
    with ReplicatedDict[Any, Any](tmp_path / "lost", archive=tmp_path / "archive") as lost:
        lost["key"] = "value"
    with_archive, other = addresses = free_addresses(2)
    start(with_archive, peers=addresses, archive=tmp_path / "archive")
    d = start(other, peers=addresses)
    wait_until(lambda: f"the archive of {with_archive}" in d.status().waiting_for, "it has been told")
    node_id = d.status().node_id
    d.close()
    assert start(other, peers=addresses).status().node_id != node_id


def test_an_archive_with_data_prevents_a_new_cluster(start: Start, tmp_path: Path) -> None:
    """If all disks are lost, the nodes advise a restore, instead of beginning with an empty dict."""
    with ReplicatedDict[Any, Any](tmp_path / "lost", archive=tmp_path / "archive") as lost:
        lost["key"] = "value"
    addresses = free_addresses(2)
    for d in [start(address, peers=addresses, archive=tmp_path / "archive") for address in addresses]:
        assert_fails_with(d, "the archive .* has data.*replidict restore")


def test_peers_and_discover_create_no_cluster_together(start: Start) -> None:
    """The nodes would disagree on whether votes move by themselves, so both name the difference."""
    a, b = addresses = free_addresses(2)
    for d in (start(a, peers=addresses), start(b, discover=addresses, voter_count=2)):
        assert_fails_with(d, f"{b} has discover=")


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("how", [{"secret": SECRET}, {"share": True}], ids=["embedded", "shared"])
def test_new_peers_wait_beside_a_cluster(start: Start, how: dict[str, Any]) -> None:
    """New nodes whose `peers=` lists a node with data don't create a second cluster, and their errors say how to
    add them. With `join=`, the same directory gets the data."""
    addresses = free_addresses(3)
    old, *new = addresses
    start(old, **how)["order"] = "paid"
    for address in new:
        with start(address, peers=addresses, **how) as d:
            assert_fails_with(d, f"{old} belongs to a cluster that has no member at.*replidict add {address} ")
            node_id = d.status().node_id
    d = start(new[-1], join=old, **how)
    assert d.get("order", linearizable=True) == "paid"
    assert d.status().node_id == node_id


@pytest.mark.slow
def test_a_typo_is_corrected(start: Start) -> None:
    """If `peers=` has a typo, the errors on both nodes show the two lists. The cluster is created once the list is
    corrected."""
    a, b, c, typo = free_addresses(4)
    other = start(b, peers=[a, c])
    with start(a, peers=[b, typo]) as d:
        for node in (d, other):
            assert_fails_with(node, rf"{a} has peers=\[[^]]*{typo}.*spelled the same way")
            assert_fails_with(node, rf"{b} has peers=\[[^]]*{c}")
    start(c, peers=[a, b])
    start(a, peers=[b, c])["key"] = "value"
    assert other.get("key", linearizable=True) == "value"


@pytest.mark.slow
def test_a_correction_reaches_the_node_of_a_killed_program(tmp_path: Path) -> None:
    """If a program with `share=True` and a typo in `peers=` is killed, a corrected list takes effect in the next
    program, even though the old node process is still running."""
    a, b, typo = free_addresses(3)
    opening = f"d = ReplicatedDict({str(tmp_path)!r}, address={a!r}, peers=[{typo!r}], share=True, timeout=60)"
    program = f"import os\nfrom replidict import ReplicatedDict\n{opening}\nd.status()\nos._exit(0)"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)
    with ReplicatedDict[Any, Any](tmp_path, address=a, peers=[b], share=True, timeout=60) as d:
        wait_until(lambda: bool(d.status().waiting_for), "the node has reported")
        assert b in d.status().waiting_for and typo not in d.status().waiting_for


@pytest.mark.parametrize("first_start", [nullcontext, founding_as_before_2], ids=["new", "1.3.3"])
def test_without_a_list_a_waiting_node_is_not_opened(start: Start, first_start) -> None:
    """A directory that was created with `peers=` creates no cluster by itself, even after a failed join. With the list,
    it waits for its peer again."""
    own, peer = free_addresses(2)
    with first_start():
        start(own, peers=[peer]).close()
    with pytest.raises(NotCommitted, match="could not join"):
        start(own, join=peer, timeout=0.1)
    with pytest.raises(ValueError, match=r"not a member yet.*give that argument again.*empty directory"):
        start(own)
    status = start(own, peers=[peer]).status()
    assert not status.cluster_id and peer in status.waiting_for


@pytest.mark.parametrize("argument", ["peers", "discover"])
def test_a_copy_of_a_waiting_directory_is_another_node(tmp_path: Path, argument: str) -> None:
    """A machine's image may be taken while its node waits. If that node's id stayed, the image could later get the vote
    of the member that it has become, without that member's log."""
    own, _ = addresses = free_addresses(2)
    ReplicatedDict(tmp_path / "original", address=own, **{argument: addresses}).close()
    shutil.copytree(tmp_path / "original", tmp_path / "image")
    node_ids = set()
    for name in ("original", "image"):
        with ReplicatedDict[Any, Any](tmp_path / name, address=own, **{argument: addresses}) as d:
            node_ids.add(d.status().node_id)
    assert len(node_ids) == 2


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


def test_a_read_replica_is_told_how_to_use_peers(tmp_path: Path) -> None:
    """`voter=False` is refused beside `peers=`, and the error names the call that makes a read replica."""
    own, _ = addresses = free_addresses(2)
    with pytest.raises(ValueError, match=r"leave voter= out.*add_peer\(address, voter=False\)"):
        ReplicatedDict(tmp_path, address=own, peers=addresses, voter=False)


@pytest.mark.slow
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
def test_an_address_is_corrected_until_the_cluster_exists(tmp_path: Path, start: Start, how: dict[str, Any]) -> None:
    """A node's `address=` can be changed before its cluster is created, but not afterwards. The node gets a new id,
    because its directory may be a copy of another node's."""
    a, b, other = free_addresses(3)
    with ReplicatedDict[Any, Any](tmp_path / "b", address=a, peers=[a, b]) as d:
        old_id = d.status().node_id
    start(a, peers=[a, b])
    with ReplicatedDict[Any, Any](tmp_path / "b", address=b, peers=[a, b], timeout=60, **how) as d:
        d["key"] = "value"
        assert d.status().node_id != old_id
    with pytest.raises(ValueError, match=f"belongs to the node {b}"):
        ReplicatedDict(tmp_path / "b", address=other, peers=[a, other])


@pytest.mark.slow
def test_an_address_at_which_nobody_reaches_the_node_is_corrected(tmp_path: Path, start: Start) -> None:
    """A node that can call its peer, but can't be called, becomes no member, and its peer promises nothing."""
    a, wrong, right = free_addresses(3)
    with (
        start(a, peers=[wrong]) as peer,
        ReplicatedDict[Any, Any](tmp_path / "b", address=wrong, listen=right, peers=[a]) as d,
    ):
        assert_fails_with(peer, f"an answer from {wrong}")
        assert_fails_with(d, f"{a} to get an answer from {wrong}")
    start(a, peers=[right])
    with ReplicatedDict[Any, Any](tmp_path / "b", address=right, peers=[a]) as d:
        assert d.wait_ready(60)


@pytest.mark.slow
@pytest.mark.further_cases_exhaustive
@pytest.mark.parametrize("way_out", ["join", "remove", "another address"])
def test_added_machines_create_no_cluster(tmp_path: Path, start: Start, way_out: str) -> None:
    """New nodes that list only each other wait if a cluster has a member at one of their addresses, even after a
    restart while that cluster is down. The advice of their errors works."""
    old, added, other, unused = free_addresses(4)
    with start(old, peers=[unused]) as member, start(unused, peers=[old]):
        member["order"] = "paid"
        member.add_peer(added)
        with start(added, peers=[other]) as d:
            assert_fails_with(d, f"the cluster of \\S+ has a member at {added}")
        if way_out == "remove":
            member.remove_peer(added)
    with start(added, peers=[other]), start(other, peers=[added]) as d:
        assert_fails_with(d, f"add \\S+ to peers=.*replidict remove {added} .*empty its directory")
    path = tmp_path / added.rpartition(":")[2]
    if way_out == "join":
        start(old, peers=[unused])
        start(unused, peers=[old])
        assert start(added, peers=[old, unused]).get("order", linearizable=True) == "paid"
        return
    if way_out == "remove":
        shutil.rmtree(path)
    address = added if way_out == "remove" else unused
    start(other, peers=[address])
    with ReplicatedDict[Any, Any](path, address=address, peers=[other]) as d:
        assert d.wait_ready(60)


@pytest.mark.slow
def test_a_member_does_not_pause_for_long_until_an_added_node_has_joined(start: Start, monkeypatch) -> None:
    """Machines that are started together create a cluster within a fraction of a second, unless a member calls one."""
    old, added, other = free_addresses(3)
    with start(old) as member:
        member.add_peer(added)
    monkeypatch.setattr(discovery, "LONG_PAUSE", 3600.0)
    rounds = []
    monkeypatch.setattr(discovery.Discovery, "_keep_place", lambda self: rounds.append(self))
    start(old, peers=[added])
    wait_until(lambda: bool(rounds), "the member has called in vain")
    assert_fails_with(start(added, peers=[other]), f"the cluster of {old} has a member at {added}")


def test_an_address_is_corrected_along_with_join(tmp_path: Path, start: Start) -> None:
    """A node that is still waiting for its peers may join a cluster at another address."""
    old, typo, new = free_addresses(3)
    start(old)["key"] = "value"
    ReplicatedDict(tmp_path / "new", address=typo, peers=[old]).close()
    with ReplicatedDict[Any, Any](tmp_path / "new", address=new, join=old, timeout=60) as d:
        assert d.get("key", linearizable=True) == "value"


@pytest.mark.slow
@pytest.mark.parametrize("has_address", [False, True])
def test_a_single_dict_is_shown_the_whole_way(tmp_path: Path, start: Start, has_address: bool) -> None:
    """If a dict that was created alone is opened with `peers=`, the error names a command. After that command, the same
    program gives a cluster with the dict's data."""
    own, peer = addresses = free_addresses(2)
    with ReplicatedDict[Any, Any](tmp_path / "own", address=own if has_address else None) as d:
        d["key"] = "value"
    with pytest.raises(ValueError, match=r"To keep its data.*with the same peers=") as refusal:
        ReplicatedDict(tmp_path / "own", address=own, peers=addresses)
    arguments = shlex.split(str(refusal.value).partition("The command is: replidict recover ")[2])
    assert recover(*arguments, "--yes").exit_code == 0
    with ReplicatedDict(tmp_path / "own", address=own, peers=addresses):
        assert start(peer, peers=addresses).get("key", linearizable=True) == "value"


def test_a_silent_peer_does_not_hold_up_closing(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a peer accepts the connection but never answers, `close` cancels the pending request to it instead of
    waiting."""
    monkeypatch.setattr(Timeouts, "of", lambda options: Timeouts(handshake=3600.0))
    monkeypatch.setattr("replidict.client.rpc.SILENCE", 3600.0)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with start(free_addresses(1)[0], peers=[address]):
            question, _ = silent.accept()
        with question:
            question.settimeout(60)
            while question.recv(4096):  # until the node has hung up
                pass
