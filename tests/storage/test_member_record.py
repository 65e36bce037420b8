"""What a node stores about its place in the cluster: its identity, its vote, and what it knows of the other members."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from replidict.fsm.autopilot_state import AutopilotState
from replidict.messages.discovery_messages import Promises
from replidict.messages.peer_messages import Acknowledged
from replidict.storage.directory import Directory, InitialState, without_cluster
from replidict.storage.schema import Identity, Members, Recovered
from tests.support.storage import Rig, crash_and_reopen, open_rig

IDS = {"a": "id of a", "b": "id of b", "c": "id of c"}
DISCOVER = AutopilotState(3)
NEWCOMER = without_cluster(IDS["a"], Promises())


def member_of(members: Members) -> InitialState:
    return InitialState("cluster", IDS["a"], members)


def node_a(path: Path, beginning: InitialState) -> Rig:
    """Create a node at the address "a"."""
    with closing(Directory(path)) as directory:
        directory.create_database("a", lambda: beginning)
    return Rig(path)


def record_of(node: Rig) -> tuple[Any, ...]:
    member = node.store.member
    return member.identity, member.vote, member.members, member.pins, member.promises, member.joined_at


def assert_survives_a_crash(node: Rig) -> None:
    """Let the node crash, and check that its file has the record that it had in memory."""
    with crash_and_reopen(node) as restarted:
        assert record_of(restarted) == record_of(node)


def test_what_a_node_learns_about_its_peers_survives_a_crash(tmp_path: Path) -> None:
    """The next commit stores the peers' addresses, their acknowledgements and the witnesses, even without a new log
    entry. The address that was set last comes last."""
    node = node_a(tmp_path, member_of(Members(0, ["a", "b", "c"], [])))
    member = node.store.member
    member.set_address("id of b", "first")
    member.set_address("id of c", "second")
    member.set_address("id of b", "third")
    member.set_acknowledged("id of b", Acknowledged(7, "b"))
    member.set_witnesses(["c"])
    node.store.commit()
    assert list(member.pins.addresses.items()) == [("id of c", "second"), ("id of b", "third")]
    assert (member.pins.acknowledged, member.pins.witnesses) == ({"id of b": Acknowledged(7, "b")}, ["c"])
    assert_survives_a_crash(node)


def test_a_removed_member_is_forgotten(tmp_path: Path) -> None:
    """The address and the acknowledgement of a removed member are dropped, and those of the others stay."""
    with closing(node_a(tmp_path, member_of(Members(0, ["a", "b", "c"], [], IDS)))) as node:
        member = node.store.member
        for name in "bc":
            member.set_address(IDS[name], name)
            member.set_acknowledged(IDS[name], Acknowledged(7, name))
        member.set_members(Members(1, ["a", "b"], [], {"a": IDS["a"], "b": IDS["b"]}))
        assert member.pins.addresses == {"id of b": "b"}
        assert member.pins.acknowledged == {"id of b": Acknowledged(7, "b")}


def test_the_first_id_of_a_peer_stays_pinned(tmp_path: Path) -> None:
    """A peer that comes back with another id has lost its disk, so its new id doesn't replace the pinned one. Only the
    roster replaces a pin, and only that of a founder whose id is not in the configuration."""
    with closing(node_a(tmp_path, member_of(Members(0, ["a", "b", "c", "d"], [], {"d": "id of d"})))) as node:
        member = node.store.member
        member.set_first_seen({"b": "old disk"})
        member.set_first_seen({"b": "new disk", "c": "id of c"})
        assert member.pins.node_ids == {"b": "old disk", "c": "id of c"}
        roster = {**IDS, "d": "earlier id of d", "removed": "id of removed"}
        member.set_roster_entries(roster)
        assert member.pins.roster == roster
        assert member.pins.node_ids == {"b": "id of b", "c": "id of c"}


def test_repeating_what_is_stored_needs_no_commit(tmp_path: Path) -> None:
    """If the vote and a peer's id are on disk already, setting them again holds back no message."""
    with open_rig(tmp_path) as node:
        for is_news in (True, False):
            node.store.member.set_vote(3, "b")
            node.store.member.set_first_seen({"b": "id of b"})
            assert node.store.commit() is is_news


def test_a_new_term_without_a_vote_survives_a_crash(tmp_path: Path) -> None:
    """A node that has only heard of a term never returns to an earlier one (figure 2, persistent state)."""
    node = Rig(tmp_path)
    node.store.member.set_vote(3, None)
    node.store.commit()
    with crash_and_reopen(node) as restarted:
        assert restarted.store.member.term == 3


@pytest.mark.parametrize(
    ("members", "may_move"),
    [
        pytest.param(Members(0, ["a", "b"], [], IDS, autopilot=DISCOVER), True, id="discover"),
        pytest.param(Members(0, ["a"], [], IDS), True, id="alone"),
        pytest.param(Members(0, ["a", "b"], [], IDS), False, id="another voter"),
        pytest.param(Members(0, ["a"], ["b"], IDS), False, id="a learner"),
        pytest.param(Members(0, ["a", "b"], [], autopilot=DISCOVER), False, id="unknown id"),
    ],
)
def test_a_member_may_move_only_if_its_peers_would_recognize_it(
    tmp_path: Path, members: Members, may_move: bool
) -> None:
    """A member may change its address if the configuration has its id, and it uses `discover` or has no peers."""
    with closing(node_a(tmp_path, member_of(members))) as node:
        assert node.store.member.may_move is may_move


@pytest.mark.parametrize("is_member", [False, True])
def test_a_move_survives_a_crash(tmp_path: Path, is_member: bool) -> None:
    """A new address is stored at once."""
    node = node_a(tmp_path, member_of(Members(0, ["a"], [], IDS)) if is_member else NEWCOMER)
    assert node.store.member.may_move
    node.store.member.move("elsewhere")
    assert node.store.member.identity.address == "elsewhere"
    assert_survives_a_crash(node)


def test_promises_survive_a_crash(tmp_path: Path) -> None:
    """What a node promises while its cluster is being created is stored at once, so it can't help to create two."""
    node = node_a(tmp_path, NEWCOMER)
    node.store.member.save_promises(Promises(proposed=3))
    assert node.store.member.promises == Promises(proposed=3)
    assert_survives_a_crash(node)


def test_entering_a_cluster_survives_a_crash(tmp_path: Path) -> None:
    """A node that becomes a member stores its cluster, the members and the index of its admission at once, and drops
    its promises."""
    node = node_a(tmp_path, NEWCOMER)
    member = node.store.member
    identity = Identity("cluster", IDS["a"], "a")
    members = Members(9, ["b"], ["a"])
    member.enter(identity, members)
    assert (member.identity, member.members, member.joined_at, member.promises) == (identity, members, 9, None)
    assert_survives_a_crash(node)


@pytest.mark.parametrize(
    "members",
    [
        pytest.param(Members(4, ["a", "b"], []), id="joined"),
        pytest.param(Members(0, ["a"], []), id="alone"),
        pytest.param(Members(0, ["a", "b"], [], {"a": "id a", "b": "id b"}, autopilot=DISCOVER), id="discover"),
        pytest.param(Members(0, ["a", "b"], [], {"a": "id a", "b": "id b"}), id="peers"),
    ],
)
def test_only_a_founder_of_an_earlier_release_may_begin_anew(tmp_path: Path, members: Members) -> None:
    """A node that has joined, is a cluster by itself or has created one with others is bound to it at once."""
    with closing(node_a(tmp_path, member_of(members))) as node:
        assert not node.store.member.has_promised_nothing


def test_a_vote_binds_a_founder_to_its_cluster(tmp_path: Path) -> None:
    """Other nodes may rely on a founder once it has voted."""
    with open_rig(tmp_path, founders=["a", "b"]) as node:
        member = node.store.member
        assert member.has_promised_nothing
        member.set_vote(1, "b")
        assert not member.has_promised_nothing


def test_a_founder_that_begins_anew_keeps_nothing_of_its_old_cluster(tmp_path: Path) -> None:
    """The identity, the members and the pins are replaced, both in memory and on disk."""
    node = Rig(tmp_path, founders=["a", "b"])
    member = node.store.member
    member.set_first_seen({"b": "id of b"})
    node.store.commit()
    members = Members(9, ["b"], ["c"])
    member.begin_anew("c", InitialState("another cluster", "id of c", members))
    assert member.identity == Identity("another cluster", "id of c", "c")
    assert (member.members, member.joined_at, member.pins.node_ids) == (members, 9, {})
    assert_survives_a_crash(node)


@pytest.mark.parametrize("was_recovered", [False, True])
def test_a_node_is_newly_restored_until_its_members_change(tmp_path: Path, was_recovered: bool) -> None:
    """Only the configuration that `restore` or `recover` has written counts, so a node that has since been running is
    not put on probation."""
    index = 7 if was_recovered else 0
    node_ids = {"a": IDS["a"]}
    with closing(node_a(tmp_path, member_of(Members(index, ["a"], [], node_ids)))) as node:
        member = node.store.member
        if was_recovered:
            member.recovered = Recovered("old cluster", "2027-01-01", True, "old id", "a", 0, ["a"], last_index=index)
        assert member.is_newly_restored
        member.set_members(Members(index + 1, ["a"], ["b"], node_ids))
        assert not member.is_newly_restored
