"""How membership changes are refused, made and answered, as tables (thesis 4.1, 4.2)."""

from __future__ import annotations

import pytest

from replidict.fsm import commands as cmd
from replidict.messages.peer_messages import (
    AddMember,
    AppendEntries,
    Change,
    ChangeReply,
    ChangeRequest,
    Entry,
    MembersReply,
    MembersRequest,
    RemoveMember,
    TransferTo,
)
from replidict.raft.configurations import Configurations, MemberSet
from tests.support.raft_parts import TIMEOUT, Parts, a_leader, a_node, address


def members(index: int, voters: str, learners: str = "") -> MemberSet:
    return MemberSet(index, frozenset(map(address, voters)), frozenset(map(address, learners)))


def entry(index: int, voters: str, learners: str = "") -> Entry:
    return Entry(index, 1, cmd.encode(members(index, voters, learners).configuration()))


def ask(a: Parts, change: Change) -> list[tuple[str, str]]:
    """Ask for a change, and return the list to which its answer is added."""
    replies: list[tuple[str, str]] = []
    a.reconfiguration.ask(change, lambda verdict, why: replies.append((verdict, why)))
    return replies


@pytest.mark.parametrize(
    ("change", "verdict", "why"),
    [
        (AddMember("b:1", True), "done", ""),
        (AddMember("b:1", False), "never", "remove it first"),
        (AddMember("nowhere", True), "never", "must end in a port"),
        (AddMember("b:1", True, "id of another"), "never", "with another disk than this node's: remove it from the"),
        (AddMember("c:1", True, "id of c"), "never", "a founding member"),
        (RemoveMember("x:1"), "absent", "is not a member"),
        (RemoveMember("a:1"), "later", "is handing over first"),
        (TransferTo("a:1"), "done", ""),
        (TransferTo("x:1"), "never", "is not a voter"),
    ],
)
def test_changes_that_are_answered_at_once(change: Change, verdict: str, why: str) -> None:
    """If nothing needs to change, the answer is "done". If the change is impossible, or has to wait, the answer says
    why. Nothing is appended to the log."""
    with a_leader() as a:
        a.state.store.member.set_first_seen({"b:1": "id of b"})
        ((answer, text),) = ask(a, change)
        assert answer == verdict and why in text
        assert a.state.log.last_index == 3  # as before the request


@pytest.mark.parametrize(
    ("change", "voters", "learners"),
    [
        (AddMember("d:1", True), "abc", "d"),  # 4.2.1: a new voter begins as a learner
        (AddMember("d:1", False), "abc", "d"),
        (RemoveMember("c:1"), "ab", ""),
    ],
)
def test_a_change_is_in_force_at_once_and_done_when_committed(change: Change, voters: str, learners: str) -> None:
    """A configuration is in force as soon as it is in the log (4.1). The caller is answered when it is committed."""
    with a_leader() as a:
        replies = ask(a, change)
        expected = members(4, voters, learners)
        assert (a.state.members.voters, a.state.members.learners) == (expected.voters, expected.learners)
        assert set(a.state.peers) == {"b:1", "c:1"} | expected.learners, "whom it lets go is listened to until then"
        a.reconfiguration.settle()
        assert replies == []
        a.outbox.commit_and_send()
        a.acknowledge(b=4)
        a.replication.advance_commit_index()
        a.reconfiguration.settle()
        assert replies == [("done", "")]


def test_one_change_at_a_time() -> None:
    """The next change has to wait until the previous one is committed and applied (4.1)."""
    with a_leader() as a:
        ask(a, AddMember("d:1", True))
        assert ask(a, AddMember("e:1", True)) == [("later", "another membership change is in progress")]
        a.outbox.commit_and_send()
        a.acknowledge(b=4)
        a.replication.advance_commit_index()
        a.state.last_applied = 4
        assert ask(a, AddMember("e:1", True)) == []


def test_no_change_before_an_entry_of_the_own_term_is_committed() -> None:
    """A new leader refuses changes at first, because it may not know of one in progress (correction of July 2015 to
    4.1)."""
    with a_leader(committed=False) as a:
        assert ask(a, AddMember("d:1", True)) == [("later", "the leader has only just been elected")]


@pytest.mark.parametrize(
    ("voters", "away", "change", "verdict"),
    [
        ("abc", "c", RemoveMember("c:1"), None),  # a lost member can be removed
        ("abcd", "d", RemoveMember("c:1"), None),
        ("abcde", "de", RemoveMember("c:1"), "later"),  # two of the remaining four can't be reached
        ("abcde", "de", RemoveMember("e:1"), None),
        ("abcde", "de", RemoveMember("c:1", force=True), None),
    ],
)
def test_a_majority_stays_within_reach(voters: str, away: str, change: RemoveMember, verdict: str | None) -> None:
    """A voter can be removed only if a majority of the remaining ones can be reached, unless the removal is forced."""
    with a_leader(voters=voters, away=away) as a:
        replies = [verdict for verdict, _ in ask(a, change)]
        assert replies == ([] if verdict is None else [verdict])


@pytest.mark.parametrize(
    ("voter", "behind", "heard", "rounds", "promoted"),
    [
        (True, 0, True, [0.9], True),
        (True, 1, True, [0.9], False),  # one entry may be large, and the connection slow
        (True, 0, True, [1.1, 1.1], False),  # it is slower than the writers
        (True, 0, True, [5.0, 1.1, 0.9], True),
        (True, 0, False, [0.9], False),
        (False, 0, True, [0.9], False),  # a node that joined with voter=False is never promoted
    ],
)
def test_a_learner_becomes_a_voter(voter: bool, behind: int, heard: bool, rounds: list[float], promoted: bool) -> None:
    """The leader promotes a connected learner once it has stored, within one election timeout, all entries that were
    committed when that time began (4.2.1). `rounds` says how many election timeouts it takes each time, while others
    write."""

    def commit() -> int:
        a.log.append(cmd.NO_OP)
        a.outbox.commit_and_send()
        a.acknowledge(b=a.state.log.last_index)
        a.replication.advance_commit_index()
        a.state.last_applied = a.state.commit_index
        return a.state.commit_index

    def tick_with_replies() -> None:
        for peer in a.state.peers.values():
            peer.heard_at = a.now
        a.reconfiguration.tick()

    with a_leader() as a:
        ask(a, AddMember("d:1", voter))
        committed = commit()
        a.peer("d").connected = heard
        a.replication.rounds.answer(a.peer("d"), 1)
        tick_with_replies()
        for timeouts in rounds:
            a.now += timeouts * TIMEOUT
            a.acknowledge(d=committed - behind)
            committed = commit()
            tick_with_replies()
        assert ("d:1" in a.state.members.voters) == promoted


def test_a_change_of_a_leader_that_is_deposed_is_lost() -> None:
    """If the leader is deposed, its last change may or may not be made. The caller can safely ask again."""
    with a_leader() as a:
        replies = ask(a, AddMember("d:1", True))
        a.elections.see_term(9)
        a.reconfiguration.settle()
        assert replies == [("lost", "the leader has stepped down")]


@pytest.mark.parametrize(("is_kept", "verdict"), [(True, "done"), (False, "later")])
def test_a_change_is_done_only_if_the_next_leader_commits_its_entry(is_kept: bool, verdict: str) -> None:
    """A single message deposes the leader, and commits either the change or another entry at the same index."""
    with a_leader() as a:
        replies = ask(a, AddMember("d:1", True))
        kept = a.state.log.entries_from(4, 1 << 20) if is_kept else []
        first_of_next_term = Entry(4 + len(kept), 3, cmd.NO_OP)
        message = AppendEntries(3, 3, 2, first_of_next_term.index, [*kept, first_of_next_term])
        a.receive(a.follower.on_append_entries, "b", message)
        a.reconfiguration.settle()
        assert [answer for answer, _ in replies] == [verdict]
        assert ("d:1" in a.state.members.learners) == is_kept


def test_a_follower_asks_the_leader() -> None:
    """A follower asks the leader for changes, and for the progress of all members. Each request is answered once, or
    fails when the leader is lost."""
    with a_node(term=5) as a:
        assert ask(a, AddMember("d:1", True)) == [("later", "no leader could be reached")]
        a.elections.follow(a.peer("b"), 5)
        replies = ask(a, AddMember("d:1", True))
        lost = ask(a, RemoveMember("c:1"))
        progress: list[object] = []
        a.reconfiguration.ask_progress(progress.append)
        first, second, third = a.sent_to("b")
        assert isinstance(first, ChangeRequest) and first.change == AddMember("d:1", True)
        assert isinstance(second, ChangeRequest) and isinstance(third, MembersRequest)
        a.receive(a.outbox.on_reply, "b", ChangeReply(5, first.request_id, "done", ""))
        reply = MembersReply(5, third.request_id, {"a:1": (3, 0.0)})
        a.receive(a.outbox.on_reply, "b", reply)
        assert (replies, progress, lost) == ([("done", "")], [reply], [])

        # The connection to the leader is replaced, so the unanswered request fails.
        a.peer("b").connections += 1
        a.outbox.take_lost()
        assert lost == [("lost", "the leader was lost")]


def test_a_follower_is_asked() -> None:
    """A node that is not the leader immediately refuses a request to change the members or to report their progress."""
    with a_node(term=5) as a:
        request = ChangeRequest(5, 7, AddMember("d:1", True))
        replies = a.receive(a.reconfiguration.on_change_request, "b", request)
        assert replies == [ChangeReply(5, 7, "later", "a:1 is no longer the leader")]
        assert a.receive(a.reconfiguration.on_members_request, "b", MembersRequest(5, 8)) == [MembersReply(5, 8, None)]


# -- the configurations in a log --------------------------------------------------------------------------------------


def test_configurations_in_a_log() -> None:
    """The last configuration in the log is in force. Members that it removes are still heard until it is committed. If
    it is truncated, the previous one is in force again."""
    configurations = Configurations(
        members(0, "abc"), [entry(3, "abc", "d"), Entry(4, 1, cmd.NO_OP), entry(5, "ab", "d")]
    )
    assert configurations.current == members(5, "ab", "d")
    assert configurations.addresses == {"a:1", "b:1", "c:1", "d:1"}
    assert configurations.committed(4) == members(3, "abc", "d")
    assert configurations.cut(5) and configurations.current == members(3, "abc", "d")
    assert not configurations.cut(4)
    assert configurations.applied(2) is None
    assert configurations.applied(4) == members(3, "abc", "d")
    assert configurations.addresses == {"a:1", "b:1", "c:1", "d:1"}
    assert not configurations.note([entry(2, "a")]), "one that is older than what is known changes nothing"


def test_a_committed_configuration_is_adopted() -> None:
    """A configuration that other nodes know to be committed is adopted, if it is later than the last one that this node
    knows to be committed."""
    configurations = Configurations(members(3, "abc"), [entry(5, "abcd"), entry(9, "abcde")])
    assert not configurations.adopt(members(2, "ab"), 4)
    assert configurations.adopt(members(7, "bcd"), 4)
    assert configurations.committed(4) == members(7, "bcd") and configurations.current == members(9, "abcde")


@pytest.mark.parametrize(
    ("voters", "learners", "agreeing", "majority"),
    [
        ("a", "", "a", True), ("ab", "", "a", False), ("abc", "", "ab", True), ("abc", "", "a", False),
        ("abcd", "", "ab", False), ("abc", "de", "ade", False), ("abc", "de", "abd", True), ("abc", "", "axyz", False),
    ],
)  # fmt: skip
def test_is_majority(voters: str, learners: str, agreeing: str, majority: bool) -> None:
    """A majority is more than half of the voters. Other nodes don't count."""
    assert members(1, voters, learners).is_majority(map(address, agreeing)) == majority
