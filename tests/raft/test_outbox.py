"""Which messages a node sends after a commit to disk, and how its peers follow the configurations in its log."""

import pytest
from pysyncobj.node import Node

from replidict.fsm import commands as cmd
from replidict.messages.peer_messages import (
    AppendReply,
    DigestAt,
    Entry,
    MembersReply,
    MembersRequest,
    Message,
    SnapshotReply,
    VoteReply,
)
from replidict.raft.replicated_log import ReplicatedLog
from tests.support.raft_parts import TIMEOUT, Parts, Recorder, a_leader, a_node, address

DIGEST = DigestAt(2, b"digest")


@pytest.mark.parametrize(
    ("first", "second", "merged"),
    [
        (AppendReply(1, True, 2, round=1), AppendReply(1, True, 3, round=2), AppendReply(1, True, 3, round=2)),
        (AppendReply(1, True, 2, digest=DIGEST), AppendReply(1, True, 2), AppendReply(1, True, 2, digest=DIGEST)),
        (AppendReply(1, True, 2), AppendReply(1, True, 2, digest=DIGEST), AppendReply(1, True, 2, digest=DIGEST)),
        (AppendReply(1, True, 2, attentive=True), AppendReply(1, True, 2), AppendReply(1, True, 2, attentive=True)),
    ],
)
def test_merging_acknowledgements_loses_nothing(first: AppendReply, second: AppendReply, merged: AppendReply) -> None:
    """An acknowledgement that stands for two has the higher index, the digest of either, and says whether a caller
    waits. It is sent only once."""
    with a_node(term=1) as a:
        a.outbox.send_after_commit(a.peer("b"), first)
        a.outbox.send_after_commit(a.peer("b"), second)
        for _ in range(2):
            a.outbox.commit_and_send()
            assert a.network.sent == [("b", merged)]


@pytest.mark.parametrize(
    "messages",
    [
        [("b", AppendReply(1, False, 5)), ("b", AppendReply(1, True, 2))],
        [("b", AppendReply(1, True, 5)), ("b", AppendReply(1, False, 2))],
        [("b", AppendReply(1, True, 5)), ("b", VoteReply(1, False, True, 2))],
        [("b", AppendReply(1, True, 5)), ("c", AppendReply(1, True, 2))],
    ],
)
def test_other_messages_are_not_merged(messages: list[tuple[str, Message]]) -> None:
    """Refusals, votes and acknowledgements to different peers are sent as they are. The index in a refusal is only a
    hint, and must never turn into an acknowledgement."""
    with a_node(term=1) as a:
        for name, message in messages:
            a.outbox.send_after_commit(a.peer(name), message)
        a.outbox.commit_and_send()
        assert a.network.sent == messages


def test_an_acknowledgement_is_not_carried_into_a_later_term() -> None:
    """If the same node leads again in a later term, it may have other entries. So what was acknowledged to it in the
    earlier term doesn't count in the later one."""
    with a_node(term=1) as a:
        a.outbox.send_after_commit(a.peer("b"), AppendReply(1, True, 5))
        a.elections.see_term(3)
        a.outbox.send_after_commit(a.peer("b"), AppendReply(3, True, 2))
        a.outbox.commit_and_send()
        assert a.sent_to("b") == [AppendReply(3, False, 0), AppendReply(3, True, 2)]


def test_only_the_reply_to_a_snapshot_outlasts_a_full_queue() -> None:
    """The leader waits for the reply to a snapshot's chunk, so that reply is sent once the queue has room. A refusal of
    entries is dropped, because it could otherwise arrive after a later acknowledgement."""
    with a_node(term=1) as a:
        snapshot_reply = SnapshotReply(1, "snapshot", 100, False, 9)
        a.outbox.send_after_commit(a.peer("b"), AppendReply(1, False, 0))
        a.outbox.send_after_commit(a.peer("b"), snapshot_reply)
        a.network.full = True
        a.outbox.commit_and_send()
        a.network.full = False
        a.outbox.retry_answers()
        assert a.sent_to("b") == [snapshot_reply]


def test_a_request_to_a_follower_outlasts_a_change_of_leader() -> None:
    """A request that was not meant for the leader gets its reply, whoever leads by then."""
    with a_node(term=1) as a:
        answers: list[object] = []
        a.outbox.ask(a.peer("b"), MembersRequest, answers.append)
        a.elections.follow(a.peer("c"), 2)
        a.outbox.fail_lost_requests()
        reply = MembersReply(2, 1, None)
        a.outbox.on_reply(a.peer("b"), reply)
        assert answers == [reply]


# -- configurations ---------------------------------------------------------------------------------------------------


def append_configuration(a: Parts, voters: str, **node_ids: str) -> None:
    """Append a configuration with these voters. The keywords are the names of those whose node ids it records."""
    addresses = [address(name) for name in voters]
    ids_by_address = {address(name): node_id for name, node_id in node_ids.items()}
    command = cmd.encode(cmd.Configuration(addresses, [], ids_by_address))
    a.log.extend([Entry(a.state.log.last_index + 1, a.state.term, command)])


@pytest.fixture
def dropped(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses that the transport was told to disconnect and to refuse."""
    addresses: list[str] = []

    def drop_node(network: Recorder, node: Node) -> None:
        addresses.append(node.id)

    monkeypatch.setattr(Recorder, "dropNode", drop_node)
    return addresses


def test_a_member_is_dropped_with_its_truncated_entry(dropped: list[str]) -> None:
    """If the entry that added a member is truncated, the node disconnects that member, and requests to it fail."""
    with a_node("11") as a:
        append_configuration(a, "abcd")
        a.peer("d").on_connected()
        answers: list[object] = []
        a.outbox.ask(a.peer("d"), MembersRequest, answers.append)
        a.log.truncate(3)
        a.outbox.fail_lost_requests()
        assert (sorted(a.state.peers), dropped, answers) == (["b:1", "c:1"], ["d:1"], [None])


@pytest.mark.parametrize(
    ("connected_id", "node_ids", "is_dropped"),
    [
        ("old", {"b": "old"}, False),
        ("old", {}, False),
        (None, {"b": "new"}, False),  # no node has connected under that name yet
        ("old", {"b": "new"}, True),  # the name has passed to another node
        ("old", {"c": "old"}, True),  # the node has another name
    ],
)
def test_a_name_that_changes_hands_starts_afresh(
    dropped: list[str], connected_id: str | None, node_ids: dict[str, str], is_dropped: bool
) -> None:
    """If a configuration says that the node connected under a name is not that member, the node is disconnected. The
    member inherits neither its acknowledgements nor the messages that were meant for it."""
    with a_leader() as a:
        a.peer("b").node_id = connected_id
        vote = VoteReply(2, False, False, 2)
        a.outbox.send_after_commit(a.peer("b"), vote)
        append_configuration(a, "abc", **node_ids)
        a.peer("b").on_connected()
        a.outbox.commit_and_send()
        outcome = (dropped, a.peer("b").progress.match_index, a.sent_to("b"))
        assert outcome == ((["b:1"], 0, []) if is_dropped else ([], 3, [vote]))


def test_a_node_takes_the_name_that_the_configuration_gives_its_id() -> None:
    """If a node's member name differs from its address, the node uses the name, and doesn't take itself for a peer."""
    with a_node("11") as a:
        append_configuration(a, "bcd", d=a.state.store.member.identity.node_id)
        assert a.state.address == "d:1"
        assert "d:1" not in a.state.peers


def test_a_new_peer_has_an_election_timeout_to_answer() -> None:
    """The leader doesn't hold the time before a member was added against that member."""
    with a_leader(voters="a") as a:
        append_configuration(a, "ab")
        a.now += 0.9 * TIMEOUT
        a.elections.tick()
        assert a.state.is_leader


def test_a_leader_appends_the_stamped_command() -> None:
    """Without the stamps, the history could not find the state at a given time."""
    with a_leader() as a:
        log = ReplicatedLog(a.state, a.network, lambda command, term: command + b"stamp")
        log.append(cmd.NO_OP)
        assert a.state.log.appended[-1].command == cmd.NO_OP + b"stamp"
