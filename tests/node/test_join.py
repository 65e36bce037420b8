"""Membership changes and leadership transfers, with real nodes that use real connections."""

import queue
import re
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from replidict import (
    NotCommitted,
    OutcomeUnknown,
    RemovedError,
    ReplicatedDict,
    ReplidictError,
    SecurityError,
    StorageError,
)
from replidict.messages.client_messages import JoinedAnswer, JoinRequest
from replidict.messages.peer_messages import AddMember, Change, Lineage, Verdict
from replidict.node.cluster.joining import Joiner
from replidict.runtime.threads import Call
from replidict.storage.directory import Directory
from replidict.version import THIS
from tests.support.clusters import (
    STEADY,
    Dict,
    client_of,
    cluster,
    free_addresses,
    leader_of,
    open_member,
    open_old_founder,
    steady_leader,
    wait_for_leader,
    wait_until,
    wire_of,
    without_a_quorum,
)
from tests.support.internals import copy_of, runner_of
from tests.support.wire import SECRET, Certificates, security_arguments


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    """Closes the nodes that a test has opened."""
    with ExitStack() as opened:
        yield opened


def address_of(node: Dict) -> str:
    return str(node.status().address)


def open_joining(root: Path, address: str, asked: Dict | str, **how: Any) -> Dict:
    """Open a new node that joins the cluster of `asked`."""
    member = asked if isinstance(asked, str) else address_of(asked)
    return ReplicatedDict(root / address.rpartition(":")[2], address=address, join=member, **{"timeout": 30, **how})


def voters(node: Dict) -> list[str]:
    return [member.address for member in node.members() if member.voter]


def assert_settled(nodes: list[Dict]) -> None:
    """Wait until all nodes are voters, and check that their contents are equal."""
    addresses = sorted(address_of(node) for node in nodes)
    wait_until(lambda: voters(nodes[0]) == addresses, "all of them are voters")
    wait_until(lambda: all(len(node.status().peers) == len(nodes) - 1 for node in nodes), "all know all")
    for node in nodes:
        node.barrier(timeout=30)
    assert all(list(node.items()) == list(nodes[0].items()) for node in nodes)


# -- joining ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_replica_and_its_vote(tmp_path: Path, certificates: Certificates) -> None:
    """A node that joins with voter=False replicates everything and can write, but stays a learner until it is added as
    a voter."""
    how = security_arguments("secret", certificates)
    (address,) = free_addresses(1)
    with cluster(tmp_path, 2, **how) as nodes, open_joining(tmp_path, address, nodes[1], voter=False, **how) as replica:
        replica["by"] = "the replica"
        nodes[0]["by"] = "another"
        assert replica.get("by", linearizable=True) == "another"
        assert replica.status().role == "learner"
        assert address not in voters(nodes[0])
        replica.add_peer(address)
        assert_settled([*nodes, replica])
        with pytest.raises(ReplidictError, match=f"{address} is a voter: remove it first"):
            nodes[0].add_peer(address, voter=False)


@pytest.mark.slow
def test_room_made_beforehand(tmp_path: Path) -> None:
    """`add_peer` adds a member that is not running yet. It is not needed for a majority until it has joined."""
    (address,) = free_addresses(1)
    with cluster(tmp_path) as nodes:
        nodes[0].add_peer(address)
        nodes[1].add_peer(address)
        nodes[0]["key"] = "value"
        nodes[2].barrier()
        assert [member.address for member in nodes[2].members() if not member.voter] == [address]
        with open_joining(tmp_path, address, nodes[2]) as new:
            assert_settled([*nodes, new])


def test_a_dict_without_a_network_has_no_others(tmp_path: Path) -> None:
    """A dict without an address can't add members or transfer leadership, and says why."""
    with ReplicatedDict[Any, Any](tmp_path / "alone") as alone:
        with pytest.raises(ReplidictError, match="no network"):
            alone.add_peer("127.0.0.1:7000")
        with pytest.raises(ReplidictError, match="nobody to hand over to"):
            alone.transfer_leadership()


def test_another_spelling_of_a_member(tmp_path: Path) -> None:
    """A member can't be added a second time under another spelling of its address."""
    (address,) = free_addresses(1)
    port = address.rpartition(":")[2]
    spelled = f"localhost:{port}"
    with ReplicatedDict[Any, Any](tmp_path / "d", address=spelled, timeout=30) as node:
        for another in (address, f"[::1]:{port}", f"[0:0:0:0:0:0:0:1]:{port}"):
            with pytest.raises(ReplidictError, match=rf"is the member {spelled}, spelled differently"):
                node.add_peer(another)
        node.add_peer(spelled.upper())  # the same address, so there is nothing to do
        assert [member.address for member in node.members()] == [spelled]


def test_joining_with_another_spelling(tmp_path: Path) -> None:
    """A node that joins with another spelling of a member's address counts as that member."""
    port = free_addresses(1)[0].rpartition(":")[2]
    known = f"[0:0::1]:{port}"
    other = f"[::1]:{port}"
    with cluster(tmp_path, 1) as nodes, client_of(nodes[0]) as client:

        def join(address: str) -> JoinedAnswer:
            return client.request(JoinRequest, address, "0" * 32, False, *THIS)

        assert join(known).learners == join(other).learners == [known]


def test_join_is_for_the_first_time(tmp_path: Path) -> None:
    """A directory that contains a node is opened as it is, and join= is ignored."""
    address, nobody = free_addresses(2)
    with cluster(tmp_path, 1) as nodes:
        with open_joining(tmp_path, address, nodes[0]) as new:
            assert_settled([nodes[0], new])
            node_id = new.status().node_id
        with open_joining(tmp_path, address, nobody) as reopened:
            assert_settled([nodes[0], reopened])
            assert reopened.status().node_id == node_id


@pytest.mark.slow
def test_a_node_of_another_cluster_does_not_join(tmp_path: Path) -> None:
    """A node that has created its own cluster by mistake can't join another one. The error says what to do, and the
    node keeps its data."""
    [address] = free_addresses(1)
    with cluster(tmp_path, 1) as nodes:
        path = tmp_path / "other" / address.rpartition(":")[2]
        with ReplicatedDict[Any, Any](path, address=address, share=True) as other:
            other["k"] = "v"
            with pytest.raises(ValueError, match=r"a different cluster than .* give this node an empty directory"):
                open_joining(tmp_path / "other", address, nodes[0], share=True)
        with pytest.raises(ValueError, match=r"a different cluster than .* give this node an empty directory"):
            open_joining(tmp_path / "other", address, nodes[0])
        with ReplicatedDict[Any, Any](path, address=address) as other:
            assert other == {"k": "v"}


@pytest.mark.slow
@pytest.mark.parametrize("share", [False, True])
def test_a_cluster_of_one_is_not_the_one_of_its_peers(tmp_path: Path, share: bool) -> None:
    """A node that created a cluster alone can't be opened with peers= that never joined it. It can be emptied, or
    let the others join."""
    addresses = free_addresses(3)
    own, *others = addresses
    path = tmp_path / "alone"
    with ReplicatedDict[Any, Any](path, address=own, share=share) as first:
        first["k"] = "v"
        if share:  # the node is already running
            with pytest.raises(ValueError, match=f"{own} created a cluster alone"):
                ReplicatedDict[Any, Any](path, address=own, peers=others, share=True)
    with pytest.raises(ValueError, match=r"To keep its data.*replidict recover"):
        ReplicatedDict[Any, Any](path, address=own, peers=others, share=share)

    # The first solution: start with an empty directory.
    with ExitStack() as stack:
        nodes = [stack.enter_context(open_member(tmp_path, addresses, number)) for number in (1, 2, 0)]
        assert_settled(nodes)

    # The second solution: leave out peers=, and let the others join.
    with (
        ReplicatedDict[Any, Any](path, address=own, share=share) as first,
        open_joining(tmp_path, others[0], own) as second,
    ):
        assert second.get("k", linearizable=True) == "v"


def test_a_cluster_that_has_shrunk_knows_its_peers(tmp_path: Path) -> None:
    """A node's only peer joins it and is removed later. The node can still be opened with a peers= that names the
    removed peer. It stays the only voter, and accepts writes."""
    own, other = free_addresses(2)
    with ReplicatedDict[Any, Any](tmp_path / "first", address=own) as first:
        with open_joining(tmp_path, other, first) as second:
            assert_settled([first, second])
            first.remove_peer(other, timeout=30)
        wait_until(lambda: voters(first) == [own], "it is alone")
    with ReplicatedDict[Any, Any](tmp_path / "first", address=own, peers=[other]) as first:
        first.set("key", "value", timeout=60)
        assert first["key"] == "value"
        assert voters(first) == [own]


def test_an_interrupted_join(tmp_path: Path) -> None:
    """A node that crashed while it joined, after it had been admitted, has the same identity when it tries again."""
    (address,) = free_addresses(1)
    with cluster(tmp_path, 1) as nodes:
        directory = Directory(tmp_path / address.rpartition(":")[2])
        identity = directory.new_identity()
        security = wire_of(nodes[0])._security
        Joiner(address, address_of(nodes[0]), True, security, 30).join_cluster(identity)
        directory.close()
        with open_joining(tmp_path, address, nodes[0]) as new:
            assert_settled([nodes[0], new])
            assert new.status().node_id == identity


def test_a_node_that_could_not_join_creates_no_cluster(tmp_path: Path) -> None:
    """A node that tried to join, and may have been admitted, refuses to create a cluster when it is started without
    join=."""
    address, nobody = free_addresses(2)
    failed = f"not join the cluster of {nobody} within 0.1 s: no connection.* Start it again, with the same directory"
    with pytest.raises(NotCommitted, match=failed):
        ReplicatedDict[Any, Any](tmp_path / "n", address=address, join=nobody, timeout=0.1)
    with pytest.raises(ValueError, match=r"about to join a cluster.* give join= again"):
        ReplicatedDict[Any, Any](tmp_path / "n", address=address)


@pytest.mark.parametrize("left", [b"", b"0123", bytes(32), b"\xff" * 32])
def test_an_identity_that_was_being_written(tmp_path: Path, left: bytes) -> None:
    """If power failed before the identity for joining was on disk, the node creates another one."""
    with closing(Directory(tmp_path / "n")) as directory:
        directory.joining.write_bytes(left)
        identity = directory.new_identity()
        assert re.fullmatch("[0-9a-f]{32}", identity) and directory.new_identity() == identity


@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, -1])
def test_a_cluster_is_created_once(tmp_path: Path, stack: ExitStack, rank: int) -> None:
    """If the node that created a cluster loses its disk and is started with an empty one, it stops permanently, and the
    error says how to rejoin. Nobody can join the second cluster that it would have created."""
    addresses = sorted(free_addresses(4))
    founder = addresses.pop(rank)
    newcomer = addresses.pop()
    nodes = [stack.enter_context(ReplicatedDict[Any, Any](tmp_path / "first", address=founder, timeout=30))]
    for address in addresses:
        nodes.append(stack.enter_context(open_joining(tmp_path, address, nodes[0])))
    assert_settled(nodes)
    nodes.pop(0).close()
    nodes[0].set("key", "value", timeout=30)
    advice = f"remove {founder} from the cluster through .* and join="
    with ReplicatedDict[Any, Any](tmp_path / "empty", address=founder) as wiped:
        wait_until(lambda: wiped.status().role == "stopped", "it has heard of the others")
        with pytest.raises(StorageError, match=advice):
            wiped["key"] = "another"
        with pytest.raises(NotCommitted, match="could not join"):
            open_joining(tmp_path, newcomer, wiped, timeout=1)
    nodes[0].remove_peer(founder, timeout=30)
    with pytest.raises(StorageError, match=f"must not be opened again.*{advice}"):
        ReplicatedDict[Any, Any](tmp_path / "empty", address=founder)

    # Following the advice works.
    nodes.append(stack.enter_context(open_joining(tmp_path, founder, nodes[1])))
    assert_settled(nodes)
    assert nodes[-1]["key"] == "value"


@pytest.mark.slow
def test_a_member_that_was_away_stops_nobody(tmp_path: Path, stack: ExitStack) -> None:
    """A founder has lost its disk and joined again, and is now the only member. If a removed member returns that knows
    only the founder's previous identity, the founder keeps running, and the returning node learns of its removal."""
    founder, other, removed = sorted(free_addresses(3))
    first = stack.enter_context(ReplicatedDict[Any, Any](tmp_path / "first", address=founder, timeout=30))
    nodes = [first, *(stack.enter_context(open_joining(tmp_path, each, first)) for each in (other, removed))]
    assert_settled(nodes)

    # The third member is removed while it is down.
    nodes[2].close()
    nodes[0].remove_peer(removed, timeout=30)

    # The founder is removed, joins again with an empty directory, and becomes the only member.
    nodes[1].remove_peer(founder, timeout=30)
    nodes[0].close()
    rejoined = stack.enter_context(open_joining(tmp_path, founder, nodes[1]))
    assert_settled([nodes[1], rejoined])
    rejoined.remove_peer(other, timeout=30)
    wait_until(lambda: voters(rejoined) == [founder], "it is alone")

    # The third member returns with its old directory.
    with pytest.raises(RemovedError), open_joining(tmp_path, removed, rejoined) as returned:
        returned.barrier(timeout=30)
    # This is what a release before 0.8.0 reports instead.
    copy_of(rejoined).engine.admission.on_identity_conflict(removed, Lineage())
    rejoined.set("key", "goes on", timeout=30)


@pytest.mark.slow
def test_a_founder_does_not_join(tmp_path: Path, stack: ExitStack) -> None:
    """A new node can't join with the address of a founder of an earlier release that has never started, or with the
    leader's."""
    addresses = free_addresses(3)
    nodes = [stack.enter_context(open_old_founder(tmp_path, addresses, number)) for number in (0, 1)]
    leader = leader_of(nodes)
    for address in (addresses[2], address_of(leader)):
        with pytest.raises(ReplidictError, match="is a founding member"):
            runner_of(nodes[0]).cluster.admit(AddMember(address, True, "0" * 32), 30)
    with pytest.raises(ReplidictError, match=r"with peers=, like the other .*, or remove it from the cluster first"):
        open_joining(tmp_path, addresses[2], nodes[0])
    nodes.append(stack.enter_context(open_member(tmp_path, addresses, 2)))
    assert_settled(nodes)


# -- nodes that can't join --------------------------------------------------------------------------------------------


def test_arguments_that_make_no_sense(tmp_path: Path) -> None:
    """join= needs address= and excludes peers=. Invalid arguments are refused before anything is created."""
    one, two = free_addresses(2)
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"join": one}, "join= needs address="),
        ({"join": one, "address": one}, "own address"),
        ({"join": one.replace("127.0.0.1", "localhost"), "address": one}, "own address"),
        ({"join": one, "address": two, "peers": ["127.0.0.1:9"]}, "give one of them"),
        ({"join": "127.0.0.1", "address": two}, "join: bad address"),
        ({"join": 7000, "address": two}, "join: 7000 is not an address"),
        ({"voter": False, "address": two}, "give join="),
        ({"voter": 1, "join": one, "address": two}, "must be True or False"),
    ]
    for arguments, why in wrong:
        with pytest.raises(ValueError, match=why):
            ReplicatedDict(tmp_path / "d", **arguments)
    assert list(tmp_path.iterdir()) == []


def test_other_credentials(tmp_path: Path) -> None:
    """A node with another secret, or without one, can't join, and the error says what must be the same."""
    (address,) = free_addresses(1)
    with cluster(tmp_path, 1, secret=SECRET) as nodes:
        with pytest.raises(SecurityError, match="give nodes and clients the same tls= or secret="):
            open_joining(tmp_path, address, nodes[0])
        with pytest.raises(SecurityError, match="different secrets"):
            open_joining(tmp_path, address, nodes[0], secret=SECRET + "!")
        assert len(nodes[0].members()) == 1


def test_an_address_that_can_not_be_had(tmp_path: Path) -> None:
    """A node whose own address is in use is not admitted."""
    with cluster(tmp_path, 1) as nodes, socket.create_server(("127.0.0.1", 0)) as taken:
        with pytest.raises(ReplidictError, match="another process listens there"):
            open_joining(tmp_path, f"127.0.0.1:{taken.getsockname()[1]}", nodes[0])
        assert len(nodes[0].members()) == 1


@pytest.mark.slow
def test_without_a_leader(tmp_path: Path, stack: ExitStack) -> None:
    """Without a leader, a node still lists the members, but not their progress, and joining fails within its timeout.
    Once there is a leader, it succeeds with the same directory."""
    addresses = free_addresses(4)
    nodes = [stack.enter_context(open_member(tmp_path, addresses[:3], number)) for number in range(3)]
    leader_of(nodes)
    for node in nodes[1:]:
        node.close()
    wait_until(lambda: nodes[0].status().leader is None, "it knows of no leader")
    assert [(member.match_index, member.is_leader) for member in nodes[0].members()] == [(None, False)] * 3
    with pytest.raises(NotCommitted, match="no leader could be reached"):
        open_joining(tmp_path, addresses[3], nodes[0], timeout=1)
    with ThreadPoolExecutor(1) as thread:
        coming = thread.submit(open_joining, tmp_path, addresses[3], nodes[0], timeout=60)
        nodes[1:] = [stack.enter_context(open_member(tmp_path, addresses[:3], number)) for number in (1, 2)]
        nodes.append(stack.enter_context(coming.result()))
    assert_settled(nodes)


# -- leaving ----------------------------------------------------------------------------------------------------------


def assert_removed(node: Dict) -> None:
    """Check that this node stops because it was removed, and that its methods raise `RemovedError`."""
    wait_until(lambda: node.status().role == "removed", "it has heard of it")
    assert not node.status().is_leader
    with pytest.raises(RemovedError, match="was removed from its cluster"):
        node["key"] = "value"
    with pytest.raises(RemovedError):
        node.get("key")
    with pytest.raises(RemovedError):
        node.members()
    node.close()


@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, 2])
def test_removed_while_it_is_there(tmp_path: Path, rank: int) -> None:
    """A removed node stops by itself, whether it was the leader or not, and can't be opened again."""
    with cluster(tmp_path) as nodes:
        leader = leader_of(nodes)
        nodes.sort(key=lambda node: (node is not leader, address_of(node)))

        # The leader is now first, so rank 0 is the leader and rank 2 a follower.
        leaver = nodes[rank]
        remaining = [node for node in nodes if node is not nodes[rank]]
        address = address_of(leaver)
        path = runner_of(leaver).directory.path
        stop_errors: queue.Queue[ReplidictError] = queue.Queue()
        leaver.on_stop(stop_errors.put)
        remaining[0].remove_peer(address, timeout=30)
        assert isinstance(stop_errors.get(timeout=30), RemovedError)
        assert_removed(leaver)

        # The others keep working, and the removed node can't be opened with or without `join=`.
        remaining[1].set("key", "goes on", timeout=30)
        for join in (None, address_of(remaining[0])):
            with pytest.raises(RemovedError, match="empty directory and join="):
                ReplicatedDict(path, address=address, join=join)
        assert_settled(remaining)


def drop_done_answers(node: Dict) -> None:
    """Drop the answers that tell this node that a membership change is done."""
    changes = copy_of(node).engine.reconfiguration
    ask = changes.ask

    def ask_and_lose(change: Change, answer: Callable[[Verdict, str], None]) -> None:
        ask(change, lambda verdict, why: None if verdict == "done" else answer(verdict, why))

    changes.ask = ask_and_lose  # type: ignore[method-assign]


@pytest.mark.slow
@pytest.mark.parametrize(("leads", "answered"), [(True, False), (False, True)])
def test_a_node_removes_itself(tmp_path: Path, leads: bool, answered: bool) -> None:
    """A node can remove itself, even if it is the leader. The call returns, whether the node first learns that it was
    removed or that the change is done. Then the node stops."""
    with cluster(tmp_path) as nodes:
        leader = leader_of(nodes)
        leaver = leader if leads else next(node for node in nodes if node is not leader)
        remaining = [node for node in nodes if node is not leaver]
        if not answered:
            drop_done_answers(leaver)
        leaver.remove_peer(address_of(leaver), timeout=60)
        assert_removed(leaver)
        with pytest.raises(RemovedError):
            leaver.remove_peer(address_of(leaver))
        assert_settled(remaining)


@pytest.mark.slow
@pytest.mark.parametrize("removed", [True, False])
def test_stopped_while_it_changes_the_members(tmp_path: Path, removed: bool) -> None:
    """If a node is removed or closed while its membership change is in progress, the caller gets `OutcomeUnknown`."""
    (newcomer,) = free_addresses(1)
    with cluster(tmp_path) as nodes, ThreadPoolExecutor() as threads:
        leader = leader_of(nodes)
        asked = next(node for node in nodes if node is not leader)
        drop_done_answers(asked)
        change = threads.submit(asked.add_peer, newcomer, timeout=60)
        wait_until(lambda: newcomer in [member.address for member in leader.members()], "it is made")
        if removed:
            leader.remove_peer(address_of(asked), timeout=30)
        else:
            asked.close()
        with pytest.raises(OutcomeUnknown, match=f"adding {newcomer}: this node stopped .* may or may not be made"):
            change.result(60)


@pytest.mark.slow
def test_a_change_that_runs_out_of_time_gives_its_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a membership change times out during a retry, the error still says why the earlier attempt failed."""
    with without_a_quorum(tmp_path) as alone:
        node = copy_of(alone)
        call = node.call
        # The node's thread gets to the first request, but not to the second.
        behaviours = iter([call, lambda function: Call(function, None)])
        monkeypatch.setattr(node, "call", lambda function: next(behaviours, call)(function))
        with pytest.raises(NotCommitted, match="no leader could be reached"):
            alone.remove_peer(alone.status().peers[0], timeout=2)


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("which", [0, -1])
def test_removed_while_it_was_down(tmp_path: Path, stack: ExitStack, which: int) -> None:
    """A node that was removed while it was down learns of it when it is started. It stops without causing an
    election."""
    addresses = sorted(free_addresses(3))
    nodes = [stack.enter_context(open_member(tmp_path, addresses, number, options=STEADY)) for number in range(3)]
    nodes[0].set("key", "value", timeout=30)
    down = nodes.pop(which)
    number = addresses.index(address_of(down))
    down.close()
    nodes[0].remove_peer(addresses[number], timeout=30)
    assert_settled(nodes)
    before = leader_of(nodes).status().term
    assert_removed(open_member(tmp_path, addresses, number))
    assert leader_of(nodes).status().term == before


# -- members and leader -----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_hand_over(tmp_path: Path) -> None:
    """Any node can transfer leadership to any voter, and writes go on."""
    with cluster(tmp_path, timeout=120) as nodes:
        steady_leader(nodes)
        wait_for_leader(nodes)
        for asked in nodes:
            for to in map(address_of, nodes):
                asked.transfer_leadership(to)
                assert asked.status().leader == to
                asked["leader"] = to
        before = leader_of(nodes).status().address
        nodes[0].transfer_leadership()
        assert leader_of(nodes).status().address != before


@pytest.mark.slow
def test_the_configuration_says_who_is_at_an_address(tmp_path: Path) -> None:
    """Only the node id that the cluster's configuration names for an address may connect from it, even if another one
    was seen there before. If the configuration names none, the first id that was seen there may."""

    def refusal_for(node: Dict, node_id: str) -> str | None:
        engine = copy_of(node).engine
        return copy_of(node).call(lambda: engine.admission.identity_refusal(address, node_id)).result(30)

    with cluster(tmp_path) as nodes:
        (address,) = free_addresses(1)

        # The configuration doesn't name the address yet, and the id "first" was seen there.
        member = copy_of(nodes[0]).store.member
        copy_of(nodes[0]).call(lambda: member.set_first_seen({address: "first"})).result(30)
        assert refusal_for(nodes[0], "first") is None
        assert "was first and is now second" in str(refusal_for(nodes[0], "second"))

        # Now the configuration names the id "second".
        runner_of(nodes[0]).cluster.admit(AddMember(address, False, "second"), 30)
        for node in nodes:
            node.barrier()
            assert refusal_for(node, "second") is None
            assert "was second and is now first" in str(refusal_for(node, "first"))
            assert "was second and is now third" in str(refusal_for(node, "third"))
            assert refusal_for(node, "second") is None
