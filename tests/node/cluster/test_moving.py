"""With `discover=`, real nodes come back with their directories at other addresses."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from replidict import Options, RemovedError, ReplicatedDict, ReplidictError, StorageError
from replidict.api.internals import recent_of
from replidict.node.feature_level import FeatureLevel
from replidict.storage import offline
from tests.support.clusters import (
    cluster,
    free_addresses,
    node_of,
    standing_still,
    steady_leader,
    wait_until,
)
from tests.support.serving import run


class Machines:
    """Numbered node directories that a test opens at any address, and the addresses that `discover=` lists."""

    def __init__(self, root, opened):
        self.root = root
        self._opened = opened
        self.nodes = {}
        self.listed = []

    def open(self, number, address):
        how = {"address": address, "discover": lambda: self.listed, "timeout": 60}
        d = self._opened.enter_context(ReplicatedDict(self.root / str(number), **how))
        self.nodes[number] = d
        return d

    def start_at(self, addresses):
        """Close all nodes, and open the directories at these addresses, in order."""
        for d in self.nodes.values():
            d.close()
        self.listed = addresses
        for number, address in enumerate(addresses):
            self.open(number, address)
        for d in self.nodes.values():
            others = tuple(sorted(set(addresses) - {d.status().address}))
            wait_until(lambda d=d, others=others: d.status().connected == others, "all are connected")


@pytest.fixture
def machines(tmp_path):
    with ExitStack() as opened:
        yield Machines(tmp_path, opened)


@pytest.mark.slow
def test_all_nodes_come_back_at_other_addresses(machines):
    """A cluster keeps its data if one node restarts at a new address and two at addresses that other members had.
    Statuses, calls, errors and commands all use the current addresses."""
    a, b, c, new = free_addresses(4)
    machines.start_at([a, b, c])
    machines.nodes[0]["key"] = "value"
    machines.start_at([b, c, new])
    first, second, third = machines.nodes.values()
    assert [d.get("key", linearizable=True) for d in (first, second, third)] == ["value"] * 3

    steady_leader([first, second, third])
    third.transfer_leadership(b)
    assert first.status().is_leader and third.status().leader == b
    wait_until(lambda: recent_of(third).elections[0].address == b, "the status page has the election")
    with ReplicatedDict.connect(new) as connected:
        assert {each.address: each.is_leader for each in connected.members()} == {b: True, c: False, new: False}
    # `remove_peer` takes the current address, not a former one.
    with pytest.raises(ReplidictError, match=f"{a} is not a member: the member that was there has moved to {b}"):
        third.remove_peer(a)
    third.remove_peer(c)
    wait_until(lambda: second.status().role == "removed", "the node that is at that address now stops")
    with pytest.raises(RemovedError, match=c):
        second["key"] = 1

    # The offline commands show the current addresses too.
    for d in (third, first):
        d.close()
    found = offline.inspect(machines.root / "2")
    assert sorted(found.addresses_of(found.members.voters)) == sorted([b, new])
    for command in (["inspect"], ["inspect", "--json"], ["recover", "--yes"]):
        printed = run(*command, str(found.path)).stdout
        assert b in printed and a not in printed


@pytest.mark.slow
@pytest.mark.parametrize("call", ["remove_peer", "transfer_leadership"])
def test_a_call_that_waits_for_a_leader_means_the_member_that_is_at_the_address_then(machines, call):
    """If a call that names a member waits for a leader while two members swap addresses, it acts on the member that has
    the address after the swap."""
    a, b, c = free_addresses(3)
    machines.start_at([a, b, c])
    machines.nodes[0]["key"] = "value"
    for d in machines.nodes.values():
        d.close()
    first = machines.open(0, a)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(getattr(first, call), c)
        machines.open(1, c)
        wait_until(lambda: first.status().connected == (c,), "the first two have met")
        machines.open(2, b)
        waiting.result()
    if call == "remove_peer":
        wait_until(lambda: c not in first.status().peers, "the node that is at that address now has left")
        assert first.status().peers == (b,)
    else:
        assert first.status().leader == c


@pytest.mark.further_cases_exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("command", ["restore", "recover"])
def test_the_first_node_of_a_restored_or_recovered_cluster_starts_at_any_address(machines, command):
    """A restored or recovered directory can be opened at a new address, and another node can join at the old one. The
    command often runs before the node's address is known."""
    old, new = free_addresses(2)
    how = {"voter_count": 1}
    with ReplicatedDict(machines.root / "recover", address=old, discover=[old], **how) as d:
        d["key"] = "value"
        d.backup(machines.root / "backup")
    path = machines.root / command
    arguments = [machines.root / "backup", path, "--address", old] if command == "restore" else [path, "--yes"]
    assert run(command, *map(str, arguments)).returncode == 0
    with (
        ReplicatedDict(path, address=new, discover=[new], **how) as first,
        ReplicatedDict(machines.root / "second", address=old, discover=[new], **how) as second,
    ):
        assert second.get("key", linearizable=True) == "value"
        assert {each.address: each.is_leader for each in first.members()} == {new: True, old: False}


@pytest.mark.slow
def test_a_shared_node_moves_only_when_its_programs_have_stopped(tmp_path):
    """Opening a shared directory with a new address is refused while its node still runs. The error says to stop all
    programs first."""
    old, new = free_addresses(2)
    how = {"voter_count": 1, "discover": [old], "share": True}
    with ReplicatedDict(tmp_path, address=old, **how) as d:
        d["key"] = "value"
        with pytest.raises(ValueError, match=f"is running at {old}, not at {new}.*stop all programs"):
            ReplicatedDict(tmp_path, address=new, **how)


@pytest.mark.slow
def test_adding_a_forgotten_member_adds_that_node_where_it_was_last(machines):
    """`add_peer` with the last address of a member that has moved and was then forgotten adds that member again. It
    doesn't add an unknown node at the member's first address."""
    a, old, new = free_addresses(3)
    how = {"voter_count": 1, "discover": [a], "options": Options(replace_after=1, forget_after=1)}
    with ReplicatedDict(machines.root / "first", address=a, **how) as first:
        first["key"] = "value"
        for address in (old, new):
            with ReplicatedDict(machines.root / "second", address=address, **how) as second:
                assert second.get("key", linearizable=True) == "value"
        wait_until(lambda: not first.status().peers, "it is forgotten")
        first.add_peer(new)
        assert first.status().peers == (new,)
        with ReplicatedDict(machines.root / "second", address=new, **how) as second:
            assert second.get("key", linearizable=True) == "value" and first.status().peers == (new,)


@pytest.mark.slow
def test_the_lost_majority_of_a_recovered_cluster_stops_at_any_address(machines):
    """After `recover`, the other old members stop even if they come back at new addresses. The recovered node doesn't
    know those addresses, so they have to ask it."""
    a, b, c, *new = free_addresses(5)
    machines.start_at([a, b, c])
    machines.nodes[0]["key"] = "value"
    for d in machines.nodes.values():
        d.close()

    # Recover node 0 alone. The other two then come back at new addresses, one after the other.
    assert run("recover", str(machines.root / "0"), "--yes").returncode == 0
    machines.listed = [a, *new]
    machines.open(0, a)
    old = [machines.open(1, new[0])]
    wait_until(lambda: node_of(old[0]).engine.elections.abstains, "the first one knows of the recovery")
    old.append(machines.open(2, new[1]))
    wait_until(lambda: all(d.status().role == "removed" for d in old), "both have stopped")


@pytest.mark.slow
def test_a_node_stays_where_it_is_while_the_others_would_not_recognize_it(tmp_path):
    """A node that was created with `peers=` is known by its address, so opening it at a new one is refused. The error
    says to keep the directory, whose address is unchanged."""
    with cluster(tmp_path, 2) as nodes:
        old, other = (d.status().address for d in nodes)
    [new] = free_addresses(1)
    with pytest.raises(ValueError, match=f"can't move to {new} yet.*Keep this directory"):
        ReplicatedDict(tmp_path / "n0", address=new, discover=[other])
    assert offline.inspect(tmp_path / "n0").identity.address == old


@pytest.mark.slow
def test_the_level_waits_for_members_at_their_present_addresses(machines, monkeypatch):
    """After two members have swapped addresses, `level_waits_for` names each member once, by its current address."""
    monkeypatch.setattr(FeatureLevel, "_own_hold", lambda self, level: "holds it")
    a, b, c = free_addresses(3)
    machines.start_at([a, b, c])
    machines.nodes[0]["key"] = "value"
    machines.start_at([b, a, c])
    first = machines.nodes[0]
    everybody = "; ".join(f"{address} holds it" for address in sorted([a, b, c]))
    wait_until(lambda: first.status().level_waits_for == everybody, "each member is named once")


@pytest.mark.slow
def test_a_copy_is_refused_and_is_not_called_damaged(machines):
    """A copy of a running node's directory can't be opened at a new address, even after the original has stopped.
    `inspect` reports it as a refused copy, not as damaged. The original can still move."""
    old, new = free_addresses(2)
    how = {"voter_count": 1, "discover": [old]}
    with ReplicatedDict(machines.root / "original", address=old, **how) as original:
        original["key"] = "value"
        with standing_still(original):
            shutil.copytree(machines.root / "original", machines.root / "copy")
        with pytest.raises(StorageError, match=f"another process is already running as {old}"):
            ReplicatedDict(machines.root / "copy", address=new, **how)
    with pytest.raises(StorageError, match="must not be opened again"):
        ReplicatedDict(machines.root / "copy", address=new, **how)
    found = offline.inspect(machines.root / "copy")
    assert found.damage is None and old in found.refused_copy
    with ReplicatedDict(machines.root / "original", address=new, **how) as original:
        assert original.get("key", linearizable=True) == "value"


@pytest.mark.slow
def test_copies_of_a_lone_member_report_each_other_as_a_second_cluster(machines):
    """If the directory of a one-node cluster is copied and both copies run at new addresses, each reports the other in
    `other_cluster`. No peer is there to refuse one of them."""
    old, a, b = free_addresses(3)
    how = {"voter_count": 1}
    with ReplicatedDict(machines.root / "a", address=old, discover=[old], **how) as d:
        d["key"] = "value"
    shutil.copytree(machines.root / "a", machines.root / "b")
    with (
        ReplicatedDict(machines.root / "a", address=a, discover=[a, b], **how) as first,
        ReplicatedDict(machines.root / "b", address=b, discover=[a, b], **how) as second,
    ):
        wait_until(lambda: first.status().other_cluster == (b,), "the first has noticed")
        wait_until(lambda: second.status().other_cluster == (a,), "the second has noticed")
