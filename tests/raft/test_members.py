"""How membership changes are refused, made and answered, as tables (thesis 4.1, 4.2)."""

from dataclasses import replace

import pytest

from replidict.fsm import commands as cmd
from replidict.fsm.autopilot_state import AutopilotState, Forgotten
from replidict.messages.member_names import with_id
from replidict.messages.peer_messages import (
    AddMember,
    AppendEntries,
    AppendReply,
    Change,
    ChangeReply,
    ChangeRequest,
    DigestAt,
    Entry,
    Fitness,
    MembersReply,
    MembersRequest,
    RemoveMember,
    TimeoutNow,
    TransferTo,
)
from replidict.raft.configurations import Configurations, MemberSet
from tests.support.raft_parts import TIMEOUT, Parts, a_leader, a_node, address, configure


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
        """Append, commit and apply one entry. Returns its index."""
        a.log.append(cmd.NO_OP)
        a.outbox.commit_and_send()
        a.acknowledge(b=a.state.log.last_index)
        a.replication.advance_commit_index()
        a.state.last_applied = a.state.commit_index
        return a.state.commit_index

    def tick_with_replies() -> None:
        """Let the leader consider promotions, just after it has heard from all peers."""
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
            # The learner has all but `behind` of the entries that were committed when this round began.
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
        a.outbox.fail_lost_requests()
        assert lost == [("lost", "the leader was lost")]


def test_a_follower_is_asked() -> None:
    """A node that is not the leader immediately refuses a request to change the members or to report their progress."""
    with a_node(term=5) as a:
        request = ChangeRequest(5, 7, AddMember("d:1", True))
        replies = a.receive(a.reconfiguration.on_change_request, "b", request)
        assert replies == [ChangeReply(5, 7, "later", "a:1 is no longer the leader")]
        assert a.receive(a.reconfiguration.on_members_request, "b", MembersRequest(5, 8)) == [MembersReply(5, 8, None)]


def commit_all(a: Parts) -> None:
    """Have all peers acknowledge the whole log, and commit and apply it."""
    a.outbox.commit_and_send()
    for peer in a.state.peers.values():
        peer.progress.on_acknowledged(a.state.log.last_index)
    a.replication.advance_commit_index()
    a.state.last_applied = a.state.commit_index


def add_learner(a: Parts, name: str, match_index: int) -> None:
    """Add a connected learner that has answered the leader, and has the log up to an index."""
    configure(a, learners=a.state.members.learners | {address(name)})
    a.peer(name).connected = True
    a.replication.on_append_reply(a.peer(name), AppendReply(2, True, match_index, round=1))


def verdicts(replies: list[tuple[str, str]]) -> list[str]:
    return [verdict for verdict, _ in replies]


def test_the_leader_makes_the_change_that_a_follower_asks_for() -> None:
    """If a follower asks for a membership change, the leader makes it, and answers once it is committed."""
    with a_leader() as a:
        # The request is from term 2, and has the id 7.
        assert a.receive(a.reconfiguration.on_change_request, "b", ChangeRequest(2, 7, RemoveMember("c:1"))) == []
        commit_all(a)
        a.reconfiguration.settle()
        assert a.sent_to("b") == [ChangeReply(2, 7, "done", "")]


def test_a_change_is_lost_if_its_leader_steps_down_within_its_term() -> None:
    """A leader that is cut off from the majority may never see a new term, so its caller doesn't wait for one."""
    with a_leader() as a:
        replies = ask(a, AddMember("d:1", True))
        a.elections.step_down(a.state.term)
        a.reconfiguration.settle()
        assert verdicts(replies) == ["lost"]


def test_a_change_of_an_earlier_term_is_lost_even_if_its_leader_is_elected_again() -> None:
    """A pending change is reported as lost if its leader was deposed, even if that node is elected again. Another
    leader may have removed the entry in between."""
    with a_leader() as a:
        replies = ask(a, AddMember("d:1", True))
        a.elections.see_term(3)
        a.lead()
        a.reconfiguration.settle()
        assert verdicts(replies) == ["lost"]


@pytest.mark.parametrize("change", [RemoveMember("a:1", force=True), TransferTo()])
def test_the_only_voter_can_neither_leave_nor_hand_over(change: Change) -> None:
    """The request is refused for good, because no other node could lead."""
    with a_leader(voters="a") as a:
        assert verdicts(ask(a, change)) == ["never"]


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (TransferTo("b:1"), "no connection to b:1"),
        (TransferTo(), "no connection to any other voter"),
        (RemoveMember("a:1"), "a:1 leads, and no other voter is connected to hand over to"),
    ],
)
def test_a_leader_hands_over_only_to_a_connected_voter(change: Change, why: str) -> None:
    """If only a learner is connected, the leader refuses to hand over or to remove itself, and tells the caller to ask
    again later."""
    with a_leader() as a:
        add_learner(a, "d", 3)
        a.peer("b").on_disconnected()
        a.peer("c").on_disconnected()
        assert ask(a, change) == [("later", why)]


@pytest.mark.parametrize("trouble", ["disconnected", "silent", "has never answered"])
def test_a_voter_in_trouble_is_not_counted_on_for_the_next_majority(trouble: str) -> None:
    """If the voter `c` is in trouble, neither a request nor the leader itself removes the voter `b`, because the
    majority would then depend on `c`. The learner `d` can still be removed."""
    with a_leader(away="c" if trouble == "has never answered" else "") as a:
        add_learner(a, "d", 3)
        a.peer("c").connected = trouble != "disconnected"
        if trouble == "silent":
            a.now += TIMEOUT
            a.peer("b").heard_at = a.now
        assert verdicts(ask(a, RemoveMember("b:1"))) == ["later"]
        assert not a.reconfiguration.try_change(a.state.members.without("b:1"))
        a.peer("b").on_disconnected()
        assert ask(a, RemoveMember("d:1")) == []  # accepted, and answered after the commit


def test_the_leaders_own_changes_are_made_one_at_a_time() -> None:
    """Two learners that have caught up are promoted one after the other, so that the majorities overlap (4.1). A
    learner that is behind doesn't hold them up."""
    with a_leader() as a:
        for name, match_index in {"d": 1, "e": 3, "f": 3}.items():
            add_learner(a, name, match_index)
        a.reconfiguration.tick()
        a.reconfiguration.tick()
        assert a.state.members.learners == {"d:1", "f:1"}
        commit_all(a)
        a.peer("d").on_disconnected()
        a.reconfiguration.tick()
        assert a.state.members.learners == {"d:1"}


def test_no_promotion_before_an_entry_of_the_own_term_is_committed() -> None:
    """A new leader promotes no learner until it has committed an entry of its own term. An earlier leader may have
    begun another change, and the two majorities need not overlap (correction of July 2015 to 4.1)."""
    with a_leader(committed=False) as a:
        # The learner has the whole log. The voter `b` answers, but lacks entry 3, the first of this term.
        add_learner(a, "d", 3)
        a.replication.on_append_reply(a.peer("b"), AppendReply(2, True, 2, round=1))
        a.reconfiguration.tick()
        assert a.state.members.learners == {"d:1"}
        commit_all(a)
        a.reconfiguration.tick()
        assert "d:1" in a.state.members.voters


def test_a_learner_does_not_promote_itself() -> None:
    """Only the leader promotes learners."""
    with a_node("1") as a:
        configure(a, voters=frozenset({"b:1", "c:1"}), learners=frozenset({"a:1"}))
        a.reconfiguration.tick()
        assert (a.state.members.learners, a.terms) == ({"a:1"}, "1")


def test_a_peer_without_entries_or_in_the_middle_of_a_snapshot_is_not_up_to_date() -> None:
    """A peer isn't up to date if it has no entries (`b`) or is receiving a snapshot (`c`), even while a new leader
    knows of no committed entry that the peer could lack."""
    with a_leader(voters="abcd", committed=False) as a:
        for name, match_index in {"b": 0, "c": 2, "d": 2}.items():
            a.replication.on_append_reply(a.peer(name), AppendReply(2, True, match_index, round=1))
        a.peer("c").progress.snapshot_sending = "a snapshot"
        assert a.reconfiguration.up_to_date() == {"d:1"}


def test_the_leader_reports_each_members_progress() -> None:
    """The report has each member's last stored entry, its silence, and its digest. A silence may have begun before the
    leader's election. The digests of an earlier term are not reported."""
    reports: list[MembersReply] = []
    with a_leader() as a:
        a.peer("b").digest = DigestAt(3, b"of b")
        a.digest_comparison.latest = DigestAt(3, b"of a")
        a.peer("c").silence = 60.0
        a.now += 2.0
        a.reconfiguration.ask_progress(reports.append)
        a.elections.see_term(3)
        a.reconfiguration.ask_progress(reports.append)
        a.lead()
        a.reconfiguration.ask_progress(reports.append)
    first_term, without_leader, next_term = reports
    assert first_term.progress == {"a:1": (3, 0.0), "b:1": (3, 2.0), "c:1": (3, 60.0)}
    assert first_term.digests == {"a:1": DigestAt(3, b"of a"), "b:1": DigestAt(3, b"of b")}
    assert (without_leader, next_term.digests) == (None, {})


# -- names and node ids -----------------------------------------------------------------------------------------------


def test_a_new_configuration_has_all_ids_that_the_leader_knows() -> None:
    """A new configuration has the leader's own node id, those of the previous configuration, those that the leader has
    seen on connections, and the newcomer's. If they conflict, the previous configuration wins."""
    with a_leader() as a:
        member = a.state.store.member
        member.set_first_seen({"b:1": "id-b", "c:1": "an earlier c"})
        configure(a, node_ids={"c:1": "id-c"})
        ask(a, AddMember("d:1", True, "id-d"))
        assert a.state.members.node_ids == {"a:1": member.identity.node_id, "b:1": "id-b", "c:1": "id-c", "d:1": "id-d"}


@pytest.mark.parametrize(
    ("change", "answers", "learners"),
    [
        (AddMember("c:3", True, "id-c"), ["done"], set()),  # `c` has moved once more
        (AddMember("c:1", True), ["done"], set()),  # an operator names it
        (AddMember("c:2", True, "id-x"), ["never"], set()),  # another disk at its present address
        (AddMember("c:1", True, "id-x"), [], {"c:1#id-x"}),  # another node at its old address
    ],
)
def test_a_member_that_has_moved_keeps_its_name(change: AddMember, answers: list[str], learners: set[str]) -> None:
    """The member `c:1` has moved to `c:2`. It is never added a second time, and no other node gets its name or vote."""
    with a_leader() as a:
        configure(a, node_ids={"c:1": "id-c"})
        a.state.store.member.set_address("id-c", "c:2")
        assert verdicts(ask(a, change)) == answers
        assert a.state.members.learners == learners


def test_a_name_with_an_id_can_be_added_and_reached() -> None:
    """A member gets such a name if another one has had its address."""
    name = with_id("d:1", "id-d")
    with a_leader() as a:
        assert ask(a, AddMember(name, True)) == []
        assert a.state.members.learners == {name}
        assert a.state.address_of(name) == "d:1"


def test_a_new_configuration_changes_no_remembered_id() -> None:
    """The entry may still be truncated, and the next node at that address would then be refused."""
    with a_leader() as a:
        ask(a, AddMember("d:1", True, "id-d"))
        assert "d:1" not in a.state.store.member.pins.node_ids


def test_any_node_can_join_at_an_address_that_is_not_a_members() -> None:
    """It doesn't matter that the leader has once seen another node there."""
    with a_leader() as a:
        a.state.store.member.set_first_seen({"d:1": "an earlier d"})
        assert ask(a, AddMember("d:1", True, "id-d")) == []
        assert a.state.members.node_ids["d:1"] == "id-d"


def test_a_member_is_recognized_in_another_spelling() -> None:
    """A member is not added again under another spelling of its address, which would give it two votes. A member from
    release 0.2.0, whose address is not normalized, can be removed by the normalized address."""
    with a_leader() as a:
        configure(a, learners=frozenset({"localhost:7", "Old:7"}))
        assert verdicts(ask(a, AddMember("127.0.0.1:7", True))) == ["never"]
        ask(a, RemoveMember("old:7"))
        assert a.state.members.learners == {"localhost:7"}


def test_a_learner_that_an_operator_has_added_can_join_and_change_its_mind() -> None:
    """If an operator has added a learner by its address, the first node that joins there gives it an id. That node can
    later ask not to become a voter."""
    with a_leader() as a:
        # The arguments are the address, whether it is to become a voter, and the node's id.
        for change in (AddMember("d:1", True), AddMember("d:1", True, "id-d"), AddMember("d:1", False, "id-d")):
            assert ask(a, change) == []
            assert a.state.members.node_ids.get("d:1") == change.node_id
            assert ("d:1" in a.state.members.promotable) == change.voter
            commit_all(a)


@pytest.mark.parametrize(
    ("autopilot", "voter_count", "verdict"),
    [(AutopilotState(3), 3, "later"), (AutopilotState(3), 0, "never"), (None, 3, "never")],
)
def test_a_member_with_a_new_disk_is_replaced_only_with_discover(
    autopilot: AutopilotState | None, voter_count: int, verdict: str
) -> None:
    """If a node with a new id asks to join at a member's address, it is told to ask again later only if both it and the
    cluster use `discover`. Otherwise it is refused, and an operator has to remove the member first. `autopilot=None`
    and `voter_count=0` mean no `discover`."""
    with a_leader() as a:
        configure(a, node_ids={"c:1": "id-c"}, autopilot=autopilot)
        assert verdicts(ask(a, AddMember("c:1", True, "id-x", voter_count))) == [verdict]


# -- clusters with `discover` -----------------------------------------------------------------------------------------

FORGOTTEN = AutopilotState(3, forgotten=[Forgotten("f:1", "id-f", False), Forgotten("g:1", "id-g", False)])


@pytest.mark.parametrize(
    ("change", "node_id", "forgotten"),
    [
        (AddMember("f:1", True), "id-f", ["g:1"]),
        (AddMember("x:1", True), None, ["f:1", "g:1"]),
        (AddMember("x:1", True, "id-f", 3), "id-f", ["g:1"]),
        (AddMember("f:1", True, "id-x", 3), "id-x", ["f:1#id-f", "g:1"]),
    ],
)
def test_a_newcomer_shares_no_name_or_id_with_a_forgotten_member(
    change: AddMember, node_id: str | None, forgotten: list[str]
) -> None:
    """A member that was removed for silence (a forgotten one) keeps its id if it is added again. If another node takes
    its name, it is renamed so that it can still come back."""
    with a_leader() as a:
        configure(a, autopilot=FORGOTTEN)  # f:1 and g:1 are forgotten, with the ids id-f and id-g
        ask(a, change)
        members = a.state.members
        assert members.standbys == {change.address} and members.node_ids.get(change.address) == node_id
        assert [member.address for member in members.autopilot.forgotten] == forgotten
        assert members.autopilot.discovering.get(change.address, 0) == change.voter_count


def test_adding_a_member_again_keeps_its_voter_count() -> None:
    """An operator's request doesn't make a member look as if it had been started without `discover`."""
    with a_leader() as a:
        configure(a, autopilot=AutopilotState(3, discovering={"b:1": 3}))
        assert ask(a, AddMember("b:1", True)) == [("done", "")]


def test_a_forgotten_member_can_be_removed_for_good() -> None:
    """It can then no longer come back, while other forgotten members still can."""
    with a_leader() as a:
        configure(a, autopilot=FORGOTTEN)
        assert ask(a, RemoveMember("f:1")) == []
        assert not a.state.members.has_forgotten("id-f") and a.state.members.has_forgotten("id-g")


@pytest.mark.parametrize(
    ("voter_count", "is_closing", "change", "answers"),
    [
        (4, False, RemoveMember("c:1"), ["later"]),
        (3, False, RemoveMember("c:1"), []),
        (4, True, RemoveMember("c:1"), []),
        (4, False, RemoveMember("c:1", force=True), []),
        (4, False, RemoveMember("d:1"), []),
    ],
)
def test_no_voter_is_removed_while_a_standby_is_about_to_fill_a_vacancy(
    voter_count: int, is_closing: bool, change: RemoveMember, answers: list[str]
) -> None:
    """If more voters are wanted than the three that exist, and the standby `d` can fill the vacancy, removing a voter
    is answered with "later". Forcing the removal, or removing the standby, is accepted. An accepted change has no
    answer yet."""
    with a_leader() as a:
        configure(a, autopilot=AutopilotState(voter_count))
        add_learner(a, "d", 3)
        a.peer("d").closing = is_closing
        assert verdicts(ask(a, change)) == answers


# -- leadership transfer ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("target", "is_deposed", "answer"),
    [
        (None, True, ("done", "")),
        ("b:1", True, ("later", "another voter took over")),
        (None, False, ("later", "the new leader did not take over in time")),
    ],
)
def test_a_transfer_is_answered_once_when_it_ends(
    target: str | None, is_deposed: bool, answer: tuple[str, str]
) -> None:
    """A leadership transfer is answered once, when the leader is deposed or the time is up. A caller that has named the
    successor must ask again, because the old leader doesn't know who has won. No member is added during a transfer."""
    with a_leader() as a:
        replies = ask(a, TransferTo(target))
        a.transfer.tick()
        a.reconfiguration.settle()
        assert replies == []
        assert ask(a, AddMember("d:1", True)) == [("later", "the leader is handing over")]

        # End the transfer.
        if is_deposed:
            a.elections.see_term(3)
        else:
            a.now += TIMEOUT
            a.transfer.tick()
        for _ in range(2):
            a.reconfiguration.settle()
            assert replies == [answer]


@pytest.mark.parametrize("end", ["timeout", "target removed", "deposed"])
def test_held_commands_are_appended_once_if_a_transfer_fails(end: str) -> None:
    """Commands that are held back during a leadership transfer are appended if the transfer fails, or dropped if the
    node no longer leads. A later transfer doesn't append them again."""
    with a_leader() as a:
        a.transfer.begin("b:1")
        a.transfer.hold(cmd.NO_OP)
        if end == "timeout":
            a.now += TIMEOUT
        elif end == "target removed":
            configure(a, voters=frozenset({"a:1", "c:1"}))
        else:
            a.elections.see_term(3)
        a.transfer.tick()
        assert a.transfer.target is None and a.network.sent == []

        # A second transfer times out.
        a.transfer.begin("c:1")
        a.now += TIMEOUT
        a.transfer.tick()
        # Each digit is the term of one log entry. The log was "112" at the start.
        assert a.terms == ("112" if end == "deposed" else "1122")


def test_a_transfer_can_be_given_more_time() -> None:
    """If a leadership transfer is extended, its target is still told to start an election after the usual time limit of
    one election timeout."""
    with a_leader() as a:
        a.transfer.begin("b:1")
        a.transfer.extend(TIMEOUT)
        a.now += 1.5 * TIMEOUT
        a.transfer.tick()
        assert a.sent_to("b") == [TimeoutNow(2)]


@pytest.mark.parametrize(
    ("committed", "match_index", "silence", "successor"),
    [(3, 3, 0.0, "c:1"), (3, 2, 0.0, "b:1"), (3, 3, TIMEOUT, "b:1"), (0, 0, 0.0, "b:1")],
)
def test_a_higher_priority_counts_only_if_the_voter_is_up_to_date(
    committed: int, match_index: int, silence: float, successor: str
) -> None:
    """The voter `c` has the highest priority. It becomes the successor if it has answered recently, and has all
    committed entries."""
    with a_leader(committed=False) as a:
        a.state.commit_index = committed
        fitness = Fitness(5, 0.0, True, 2, 0)
        a.replication.on_append_reply(a.peer("c"), AppendReply(2, True, match_index, fitness=fitness))
        a.now += silence
        a.replication.on_append_reply(a.peer("b"), AppendReply(2, True, 3))
        assert a.transfer.begin() and a.transfer.target == successor


# -- the configurations in a log --------------------------------------------------------------------------------------


def test_configurations_in_a_log() -> None:
    """The last configuration in the log is in force. Members that it removes are still heard until it is committed. If
    it is truncated, the previous one is in force again."""
    # The arguments are the log index, the voters and the learners. Entry 3 adds `d`, and entry 5 removes `c`.
    configurations = Configurations(
        members(0, "abc"), [entry(3, "abc", "d"), Entry(4, 1, cmd.NO_OP), entry(5, "ab", "d")]
    )
    assert configurations.current == members(5, "ab", "d")
    assert configurations.addresses == {"a:1", "b:1", "c:1", "d:1"}
    assert configurations.committed(4) == members(3, "abc", "d")

    # `cut` truncates from an index on, and returns whether that drops a configuration.
    assert configurations.cut(5) and configurations.current == members(3, "abc", "d")
    assert not configurations.cut(4)

    # `applied` returns the configuration that has been newly applied, if any.
    assert configurations.applied(2) is None
    assert configurations.applied(4) == members(3, "abc", "d")
    assert configurations.addresses == {"a:1", "b:1", "c:1", "d:1"}
    assert not configurations.note([entry(2, "a")]), "one that is older than what is known changes nothing"


def test_a_committed_configuration_is_adopted() -> None:
    """A configuration that other nodes know to be committed is adopted, if it is later than the last one that this node
    knows to be committed."""
    # Each configuration is given by its log index and its voters. This node's commit index is 4.
    configurations = Configurations(members(3, "abc"), [entry(5, "abcd"), entry(9, "abcde")])
    assert not configurations.adopt(members(2, "ab"), 4)
    assert configurations.adopt(members(7, "bcd"), 4)
    assert configurations.committed(4) == members(7, "bcd") and configurations.current == members(9, "abcde")


def test_an_adopted_configuration_is_in_force_for_good() -> None:
    """A committed configuration that was adopted from another node counts as new only once: not when it is reported
    again, and not when its own entry arrives or is applied. Truncating the log doesn't undo it."""
    # Each configuration is given by its log index and its voters. This node's commit index is 4.
    adopted = members(7, "bcd")
    configurations = Configurations(members(3, "abc"), [entry(5, "abcd")])
    assert configurations.adopt(adopted, 4) and configurations.current == adopted
    assert configurations.addresses == adopted.all
    assert not configurations.adopt(adopted, 4)
    assert not configurations.cut(5) and configurations.current == adopted
    assert not configurations.note([entry(7, "bcd")])
    assert configurations.applied(7) is None


def test_a_reported_configuration_replaces_an_uncommitted_one_at_its_index() -> None:
    """The entry in this node's log is from a leader that was deposed before it could commit it."""
    configurations = Configurations(members(3, "abc"), [entry(5, "abcd")])
    assert configurations.adopt(members(5, "ab"), 4) and configurations.current == members(5, "ab")


def test_a_configuration_is_committed_with_its_entry() -> None:
    """No later entry is needed. Other commands are not decoded, so one from a newer release doesn't keep a node from
    starting."""
    configurations = Configurations(members(3, "abc"), [entry(4, "ab"), Entry(5, 1, b"\x91\x7f")])
    assert configurations.committed(4) == members(4, "ab")


def test_a_configuration_is_the_same_in_the_log_and_on_disk() -> None:
    """That includes what only a cluster with `discover` has, such as its forgotten members."""
    original = replace(members(3, "abc", "d"), node_ids={"b:1": "id-b"}, autopilot=FORGOTTEN)
    assert MemberSet.of(3, original.configuration()) == MemberSet.of(3, original.stored()) == original


def test_a_name_belongs_to_the_node_that_had_it_last() -> None:
    """A node whose removal is not applied yet is still known by its name, unless another node has been given it."""
    first = replace(members(3, "abc"), node_ids={"b:1": "id-b", "c:1": "id-c"})
    configurations = Configurations(first, [entry(4, "ab")])  # entry 4 removes `c`
    assert (configurations.name_of("id-c"), configurations.identity("c:1")) == ("c:1", "id-c")

    # Entry 5 adds a learner with the same name and another id.
    last = replace(members(5, "ab", "c"), node_ids={"c:1": "id-x"})
    configurations.note([Entry(5, 1, cmd.encode(last.configuration()))])
    assert [configurations.name_of(node_id) for node_id in ("id-c", "id-x", "id-y")] == [None, "c:1", None]


def test_a_node_that_is_added_again_has_its_latest_name() -> None:
    """Its old name, which had a vote, is still in the applied configuration."""
    first = replace(members(3, "abc"), node_ids={"c:1": "id-c"})
    last = replace(members(5, "ab", "d"), node_ids={"d:1": "id-c"})
    configurations = Configurations(first, [entry(4, "ab"), Entry(5, 1, cmd.encode(last.configuration()))])
    assert configurations.name_of("id-c") == configurations.own_name("id-c") == "d:1"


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
