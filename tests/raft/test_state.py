"""What a node knows about itself and its peers: their addresses, their progress, and the rounds that they answer."""

from collections.abc import Iterator
from dataclasses import replace
from math import inf

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm.autopilot_state import AutopilotState, Forgotten, MemberChange
from replidict.messages.peer_messages import (
    AppendEntries,
    AppendReply,
    Entry,
    Link,
    LinksAre,
    MembersRequest,
    Process,
    RequestVote,
)
from replidict.raft.duplicates import Duplicates
from replidict.raft.links import Links
from replidict.raft.peer import RoundTrip
from replidict.raft.state import QuorumRounds
from tests.support.raft_parts import OPTIONS, TIMEOUT, Parts, a_leader, a_node, configure


@pytest.fixture
def a() -> Iterator[Parts]:
    with a_leader() as leader:
        yield leader


def reply(a: Parts, name: str, match_index: int, **fields: object) -> None:
    """Have a follower acknowledge the log up to an index."""
    a.replication.on_append_reply(a.peer(name), AppendReply(a.state.term, True, match_index, **fields))


def send(a: Parts) -> list[AppendEntries]:
    """Let the leader send what is due. Returns the messages to `b`."""
    a.network.sent.clear()
    a.replication.send()
    return a.sent_to("b")


def send_new_entry(a: Parts) -> list[int]:
    """Append an entry, and let the leader send. Returns the indices of the entries that were sent to `b`."""
    a.log.append(cmd.NO_OP)
    a.outbox.commit_and_send()
    return [entry.index for message in send(a) for entry in message.entries]


# -- names and addresses ----------------------------------------------------------------------------------------------


def test_a_member_is_found_at_the_address_to_which_it_has_moved(a: Parts) -> None:
    """`shown` maps each member's name, which is its first address, to its present address. That includes this node, a
    member that was removed for silence (`f`), and one whose removal is not committed yet (`c`)."""
    own_id = a.state.store.member.identity.node_id
    autopilot = AutopilotState(3, forgotten=[Forgotten("f:1", "id-f", False)])
    # This node runs at a:1, but has joined as old:1.
    voters = frozenset({"old:1", "b:1", "c:1"})
    configure(a, voters=voters, node_ids={"old:1": own_id, "c:1": "id-c"}, autopilot=autopilot)
    a.log.append(cmd.encode(a.state.members.without("c:1").configuration()))
    a.state.store.member.set_address("id-c", "c:2")
    a.state.store.member.set_address("id-f", "f:2")
    assert a.state.shown() == {"old:1": "a:1", "b:1": "b:1", "c:1": "c:2", "f:1": "f:2"}


@pytest.mark.parametrize(
    ("away", "shown_b", "shown_c"), [("b", "unknown-2.invalid:1", "b:1"), ("c", "b:1", "unknown-id-c.invalid:1")]
)
def test_of_two_members_at_one_address_the_connected_one_is_shown_there(away: str, shown_b: str, shown_c: str) -> None:
    """The other member gets a placeholder, which contains its node id if that is known."""
    with a_leader(away=away) as a:
        configure(a, node_ids={"c:1": "id-c"})
        a.state.store.member.set_address("id-c", "b:1")
        assert a.state.shown() == {"a:1": "a:1", "b:1": shown_b, "c:1": shown_c}


def test_people_are_told_a_members_present_address(a: Parts, caplog: pytest.LogCaptureFixture) -> None:
    """Warnings and the list of automatic changes show where a member is now, not the address at which it joined."""
    promotion = MemberChange(1, 0.0, "promoted", "c:1", "c:1 was needed")
    new_count = MemberChange(2, 0.0, "voter_count", None, "voter_count is 3")
    configure(a, node_ids={"c:1": "id-c"}, autopilot=AutopilotState(3, changes=[promotion, new_count]))
    a.state.store.member.set_address("id-c", "c:2")
    assert a.state.changes() == (replace(promotion, address="c:2", reason="c:2 was needed"), new_count)
    a.state.warn("a link", "c:1 is slow")
    assert "c:2 is slow" in caplog.text


def test_the_id_in_the_configuration_counts_before_the_one_that_was_first_seen(a: Parts) -> None:
    """The id that a node has stored for a peer counts only while the configuration has none for that member."""
    a.state.store.member.set_first_seen({"b:1": "first b", "c:1": "first c"})
    configure(a, node_ids={"c:1": "second c"})
    assert [a.state.node_id_of(name) for name in ("b:1", "c:1", "x:1")] == ["first b", "second c", None]


# -- votes and disks --------------------------------------------------------------------------------------------------


def test_an_uncommitted_configuration_is_in_force_after_a_restart() -> None:
    """A node uses the last configuration in its log, even if it never heard of the commit (4.1)."""
    with a_node("1", committed=1) as a:
        changed = replace(a.state.members, voters=frozenset({"a:1", "b:1"}))
        a.log.extend([Entry(2, 1, cmd.encode(changed.configuration()))])
        a.state.store.commit(1)
        assert Parts(a.state.store).state.members.voters == changed.voters


def test_a_learner_stands_for_election_once_its_promotion_is_in_its_log() -> None:
    """A learner stands for election as soon as its log has the entry that promotes it. It doesn't wait for the commit,
    because its log may be the only one that can win (4.1)."""
    with a_node("1") as a:
        configure(a, voters=frozenset({"b:1", "c:1"}), learners=frozenset({"a:1"}))
        a.log.extend([Entry(2, 1, cmd.encode(a.state.members.promoted("a:1").configuration()))])
        a.now += 3 * TIMEOUT
        a.elections.tick()
        a.outbox.commit_and_send()
        assert [type(message) for message in a.sent_to("b")] == [RequestVote]


@pytest.mark.parametrize(("full", "has_room"), [("", True), ("a", True), ("b", True), ("ab", False), ("bc", False)])
def test_a_cluster_has_room_while_a_majority_has(
    a: Parts, monkeypatch: pytest.MonkeyPatch, full: str, has_room: bool
) -> None:
    """The leader's own disk counts like that of any other voter."""
    monkeypatch.setattr(a.state.store, "has_room", lambda size: "a" not in full)
    for name in "bc":
        reply(a, name, 3, disk_full=name in full)
    assert a.state.has_room() == has_room


# -- rounds -----------------------------------------------------------------------------------------------------------


def test_a_leader_knows_how_long_it_has_waited_for_a_majority(a: Parts) -> None:
    """`waited` returns the age of the oldest heartbeat round that no majority has answered. Rounds count from 1, so an
    answer to round 0 is ignored."""
    rounds = QuorumRounds(a.state)
    # The rounds begin at the times 10 and 11. The leader and `b` are a majority.
    first = rounds.begin(10.0)
    second = rounds.begin(11.0)
    rounds.answer(a.peer("b"), 0)
    assert (rounds.waited(15.0), rounds.answered) == (5.0, {})
    rounds.answer(a.peer("b"), first)
    assert rounds.waited(15.0) == 4.0
    rounds.answer(a.peer("b"), second)
    assert rounds.waited(15.0) == 0.0


def test_a_round_of_an_earlier_term_is_neither_awaited_nor_confirmed(a: Parts) -> None:
    """When a new term resets the heartbeat rounds, the leader stops waiting for those of the earlier term. A late
    answer to one of them doesn't confirm it as the leader."""
    rounds = QuorumRounds(a.state)
    number = rounds.begin(10.0)
    rounds.reset()
    assert rounds.waited(15.0) == 0.0
    rounds.answer(a.peer("b"), number)
    assert rounds.confirmed_at == -inf


def test_a_round_trip_is_the_last_one_or_the_present_wait_if_that_is_longer() -> None:
    """`RoundTrip.seconds` returns the last measured round trip, or the present wait if that is longer. So a peer that
    has stopped answering is reported as slow before its answer arrives."""
    trip = RoundTrip()
    assert trip.seconds(0.0) is None
    trip.is_wanted = True
    trip.start(1, 10.0)  # round 1 is sent at the time 10
    assert (trip.seconds(12.0), trip.round, trip.is_wanted) == (2.0, 1, False)
    trip.stop(13.0)  # it is answered after 3 seconds
    assert (trip.seconds(19.0), trip.round) == (3.0, inf)
    trip.start(2, 20.0)
    assert (trip.seconds(21.0), trip.seconds(25.0)) == (3.0, 5.0)


@pytest.mark.parametrize("event", ["disconnection", "new connection", "new leader"])
def test_a_round_trip_is_forgotten_with_its_connection_or_term(a: Parts, event: str) -> None:
    """An answer that can no longer arrive doesn't make a peer look ever slower."""
    a.peer("b").round_trip.start(1, a.now)
    a.now += TIMEOUT
    if event == "disconnection":
        a.peer("b").on_disconnected()
    elif event == "new connection":
        a.peer("b").on_connected()
    else:
        a.elections.see_term(3)
    assert a.state.round_trips() == {}


# -- progress ---------------------------------------------------------------------------------------------------------


def test_a_late_acknowledgement_takes_nothing_back(a: Parts) -> None:
    """If the acknowledgement of entry 3 arrives after that of entry 4, entry 4 still counts as stored, and is
    committed."""
    send_new_entry(a)
    reply(a, "b", 4)
    reply(a, "b", 3)
    a.replication.advance_commit_index()
    assert a.state.commit_index == 4


@pytest.mark.parametrize("match_index", [4, 5])
def test_the_leader_continues_after_the_entries_that_a_follower_has(a: Parts, match_index: int) -> None:
    """If a follower acknowledges entries that the leader was about to resend on a new connection, the leader sends only
    the later ones."""
    send_new_entry(a)  # entry 4
    send_new_entry(a)  # entry 5
    a.peer("b").on_connected()
    reply(a, "b", match_index)
    assert send_new_entry(a) == list(range(match_index + 1, 7))


def test_a_new_connection_replaces_a_first_message_that_was_lost() -> None:
    """A leader doesn't wait for the answer to a message on a lost connection. If the follower has acknowledged nothing
    yet, the leader goes on from where it was, not from the beginning of the log."""
    with a_leader(committed=False) as a:
        # Entry 4 is held back, because `b` has not answered the message with entry 3.
        assert send_new_entry(a) == []
        a.peer("b").on_connected()
        assert send_new_entry(a) == [4, 5]


def test_a_new_leader_gives_its_followers_an_election_timeout_to_answer() -> None:
    """A new leader doesn't step down during its first election timeout, although no follower has answered it yet."""
    with a_node("1") as a:
        a.lead()
        for _ in range(9):
            a.now += TIMEOUT / 10
            a.elections.tick()
        assert a.state.is_leader


# -- connections ------------------------------------------------------------------------------------------------------


def test_a_peers_time_is_not_echoed_on_a_new_connection(a: Parts) -> None:
    """The leader echoes a follower's last time stamp, but not on a new connection. The follower may have restarted with
    another clock, and would then take its copy for more recent than it is."""
    reply(a, "b", 3, stamp=7.0)
    a.now += 2 * OPTIONS.heartbeat
    assert [message.echo for message in send(a)] == [7.0]
    a.peer("b").on_connected()
    a.now += 2 * OPTIONS.heartbeat
    assert [message.echo for message in send(a)] == [0.0]


def test_a_new_connection_suspends_the_lease(a: Parts) -> None:
    """When a peer reconnects, the leader has no lease until that peer has reported its election timeout. The peer may
    have restarted with a shorter one."""
    a.read_index.note_time()
    assert a.read_index.lease_until > a.now
    a.peer("b").on_connected()
    a.read_index.note_time()
    assert a.read_index.lease_until <= a.now


def test_a_request_is_lost_with_its_connection(a: Parts) -> None:
    """If a connection is lost, a request on it is answered with None, even if the peer has already connected again."""
    answers: list[object] = []
    a.outbox.ask(a.peer("b"), MembersRequest, answers.append)
    a.peer("b").on_disconnected()
    a.peer("b").on_connected()
    a.outbox.fail_lost_requests()
    assert answers == [None]


def test_reports_hold_only_for_the_connection_that_carried_them(a: Parts) -> None:
    """What a disconnected peer has said about its links and settings no longer counts. When it is back, it is sent this
    node's report again, even if that is unchanged."""
    links = Links(a.state, a.outbox)
    peer = a.peer("b")
    peer.voter_count = 3
    peer.voter = False
    # `b` reports that it is connected only to `a`, so its link to `c` is down.
    links.on_links_are(peer, LinksAre(2, "a:1", {"a:1": Link(Process("id-a"), [])}, {}))
    links.tick()
    (report,) = a.sent_to("b")
    assert links.down()["b:1"] == ["c:1"]

    # Without the connection, only what `a` sees itself counts.
    peer.on_disconnected()
    assert links.down()["b:1"] == ["a:1"]
    assert (peer.voter_count, peer.voter) == (None, True)

    # The same report is sent a second time.
    peer.on_connected()
    links.changed = True
    links.tick()
    assert a.sent_to("b") == [report, report]


def test_a_restarted_peer_does_not_inherit_the_rivals_of_its_previous_process(a: Parts) -> None:
    """If a new process of a member connects, the leader no longer reports the duplicates that it had noted for the
    member's previous process."""
    links = Links(a.state, a.outbox)
    peer = a.peer("b")
    # While the first process of `b` is connected, a second one is refused as a duplicate.
    peer.process = Process("id-b", "first")
    assert Duplicates(a.state, a.outbox, links, a.network).refusal(peer, Process("id-b", "second"))
    peer.outlived = ["second"]

    # The first process ends, and the second takes its place.
    peer.on_disconnected()
    peer.process = Process("id-b", "second")
    peer.on_connected()
    links.tick()
    (report,) = a.sent_to("c")
    assert (report.refused, report.links["b:1"].outlived) == ({}, [])
