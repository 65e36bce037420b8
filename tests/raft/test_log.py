"""How a follower's log is made equal to the leader's, and what is committed, as tables (Raft 5.3, 5.4.2, figures 2, 7
and 8)."""

import pytest

from replidict.errors import StorageError
from replidict.fsm import commands as cmd
from replidict.messages.peer_messages import AppendEntries, AppendReply, CommitTo, Propose
from replidict.raft.forwarding import Forwarding
from replidict.raft.replication import COMMIT_DELAY
from replidict.raft.state import QuorumRounds, Role
from tests.support.raft_parts import FIGURE_7, OPTIONS, TIMEOUT, Parts, a_node, entries


def appended(term: int, log: str, after: int, commit: int = 0) -> AppendEntries:
    """Return the message in which a leader with this log sends the entries after the first `after` ones."""
    return AppendEntries(term, after, int(log[after - 1]) if after else 0, commit, entries(log, after))


@pytest.mark.parametrize(
    ("log", "term", "leader", "after", "becomes", "success", "match"),
    [
        # Figure 2, AppendEntries, rule 1: a leader of an old term is refused, and learns the current term.
        ("11", 5, (4, "1144"), 2, "11", False, 0),
        # Rule 2: the preceding entry must exist, and have the same term.
        ("11", 1, (1, "1111"), 3, "11", False, 2),
        ("1122", 2, (3, "1133"), 3, "1122", False, 2),
        ("1122", 2, (3, "1133"), 2, "1133", True, 4),
        # Rule 3: entries are deleted from the first conflict on. Matching ones are kept, and so are those after the
        # message's last.
        ("1122", 2, (3, "1123"), 1, "1123", True, 4),
        ("11223", 3, (3, "1122"), 1, "11223", True, 4),
        ("1122", 3, (3, "1122"), 4, "1122", True, 4),
        ("1122", 3, (3, "11"), 2, "1122", True, 2),
        # Rule 4: missing entries are appended.
        ("", 0, (1, "111"), 0, "111", True, 3),
        ("11", 1, (2, "1122"), 2, "1122", True, 4),
        ("11", 1, (2, "1122"), 1, "1122", True, 4),
    ],
)
def test_append_entries(
    log: str, term: int, leader: tuple[int, str], after: int, becomes: str, success: bool, match: int
) -> None:
    """A follower with `log` receives the leader's entries that follow index `after` (each digit is an entry's term).
    What it acknowledges is on its disk. If it refuses, it says where the logs may agree.
    """
    leaders_term, leaders_log = leader
    with a_node(log, term=term) as a:
        (reply,) = a.receive(a.follower.on_append_entries, "b", appended(leaders_term, leaders_log, after))
        assert isinstance(reply, AppendReply)
        assert (reply.term, reply.success, reply.match_index) == (max(term, leaders_term), success, match)
        assert a.terms == becomes
        assert a.state.log.durable_index == len(becomes)
        assert a.state.leader == ("b:1" if leaders_term >= term else None)


@pytest.mark.parametrize(
    ("log", "message", "commit", "committed"),
    [
        ("11", appended(1, "1111", 2, commit=3), 0, 3),
        ("11", appended(1, "1111", 2, commit=9), 0, 4),  # rule 5: no further than the message has verified
        ("1111", appended(1, "11", 2, commit=4), 0, 2),
        ("1111", appended(1, "1111", 4, commit=1), 3, 3),  # the commit index never goes back
        ("1122", appended(3, "1133", 3, commit=4), 1, 1),
    ],
)
def test_commit_index_of_a_follower(log: str, message: AppendEntries, commit: int, committed: int) -> None:
    """A follower adopts the leader's commit index, but only as far as its log is known to match (figure 2, rule 5)."""
    with a_node(log, committed=commit) as a:
        a.receive(a.follower.on_append_entries, "b", message)
        assert a.state.commit_index == committed


@pytest.mark.parametrize(("sender", "term", "committed"), [("b", 3, 2), ("c", 3, 0), ("b", 2, 0), ("b", 4, 0)])
def test_commit_to(sender: str, term: int, committed: int) -> None:
    """Only the leader of the current term advances the commit index, up to what it has verified in that term."""
    with a_node("1111", term=2) as a:
        a.receive(a.follower.on_append_entries, "b", appended(3, "11", 2))
        a.receive(a.follower.on_commit_to, sender, CommitTo(term, 4))
        assert a.state.commit_index == committed


def test_what_matched_the_last_leader_is_not_committed_for_the_next() -> None:
    """A follower does not apply a new leader's commit index to entries that came from the previous leader. They may
    differ from the new leader's, so only entries that the new leader has compared are committed.
    """
    with a_node("11") as a:
        # `b` leads term 2, and sends the entries 3 and 4. Then `c` leads term 3, and has committed up to 4.
        a.receive(a.follower.on_append_entries, "b", appended(2, "1122", 2))
        a.elections.follow(a.peer("c"), 3)
        a.receive(a.follower.on_commit_to, "c", CommitTo(3, 4))
        assert a.state.commit_index == 0

        # A heartbeat of `c` shows that the logs match up to entry 2.
        a.receive(a.follower.on_append_entries, "c", appended(3, "11", 2, commit=4))
        assert a.state.commit_index == 2


@pytest.mark.parametrize("after", [0, 1, 3])
def test_entries_that_were_compacted_are_skipped(after: int) -> None:
    """A late message may begin with entries that the follower has applied and deleted. Only the rest is appended."""
    # Each digit is the term of one entry. The message has the entries of "11222" that follow index `after`.
    with a_node("1122", committed=3) as a:
        a.state.log.compact(3, term=2)
        (reply,) = a.receive(a.follower.on_append_entries, "b", appended(2, "11222", after))
        assert isinstance(reply, AppendReply)
        assert (reply.success, reply.match_index) == (True, 5)
        assert a.state.log.entries_from(4, 1 << 20) == entries("11222", after=3)


def test_what_is_committed_is_not_cut_off() -> None:
    """If the leader's log differs from this node's in a committed entry, data was lost, and the node stops."""
    with a_node("1122", committed=3) as a:
        with pytest.raises(StorageError, match="differs from entry 3 on, but this node has committed up to 3"):
            a.receive(a.follower.on_append_entries, "b", appended(3, "1133", 2))
        assert a.terms == "1122"


@pytest.mark.parametrize("compacted", [False, True])
def test_a_heartbeat_that_contradicts_a_committed_entry_stops_the_node(compacted: bool) -> None:
    """If the entry that a heartbeat names differs from a committed one, data was lost, and the node stops. That also
    holds for the last entry that the node has deleted, whose term it still knows."""
    # Each digit is the term of one entry. The heartbeat says that entry 3 has term 3, but here it has term 2.
    with a_node("1122", committed=3) as a:
        if compacted:
            a.state.log.compact(3, term=2)
        with pytest.raises(StorageError, match="differs from entry 3 on"):
            a.receive(a.follower.on_append_entries, "b", appended(3, "113", 3))


@pytest.mark.parametrize(("committed", "hint"), [(0, 1), (3, 3)])
def test_a_refusal_skips_the_conflicting_term_but_nothing_committed(committed: int, hint: int) -> None:
    """A follower whose last entry conflicts asks for all entries of that term again, except the committed ones."""
    with a_node("12222", committed=committed) as a:
        (reply,) = a.receive(a.follower.on_append_entries, "b", appended(3, "12233", 5))
        assert (reply.success, reply.match_index) == (False, hint)


def test_two_leaders_of_a_term_stop_each_other() -> None:
    """If another node leads the same term as this one, a voter has lost its vote, and the node stops."""
    with a_node("11") as a:
        a.lead()
        with pytest.raises(StorageError, match="b:1 leads term 2, and so does this node"):
            a.receive(a.follower.on_append_entries, "b", appended(2, "11", 2))


def replicate_whole_log(leader: Parts, follower: Parts) -> None:
    """Deliver messages until the follower has the leader's whole log."""
    messages = 0
    while follower.terms != leader.terms or leader.peer("b").progress.match_index < len(leader.terms):
        messages += 1
        assert messages <= 6, "it takes too many messages"
        leader.network.sent.clear()
        leader.now += leader.state.options.heartbeat
        leader.replication.send()
        for message in leader.sent_to("b"):
            assert isinstance(message, AppendEntries)
            for reply in follower.receive(follower.follower.on_append_entries, "b", message):
                assert isinstance(reply, AppendReply)
                leader.replication.on_append_reply(leader.peer("b"), reply)


@pytest.mark.parametrize("log", ["111445566", "1114", "11144556666", "111445566677", "1114444", "11122233333"])
def test_figure_7(log: str) -> None:
    """The leader of term 8 makes the log of each follower in figure 7 of the Raft paper equal to its own, whether it
    has missing or extra entries. That takes at most one message per term, and one for the missing entries.
    """
    with (
        a_node(FIGURE_7, term=7) as leader,
        a_node(log, term=7) as follower,
    ):
        leader.lead()
        replicate_whole_log(leader, follower)
        assert follower.terms == leader.terms == FIGURE_7 + "8"


def test_a_follower_that_lost_what_it_acknowledged_gets_it_again(caplog: pytest.LogCaptureFixture) -> None:
    """With durability="process", a member can lose its last entries in a power failure. It gets them again, even if the
    leader is still the same, and the leader logs that."""
    with a_node(FIGURE_7, term=7) as leader:
        leader.lead()
        # The follower first has the log of figure 7 in the Raft paper, and then restarts with only 4 entries.
        for log in (FIGURE_7, FIGURE_7[:4]):
            leader.peer("b").on_reconnected()
            with a_node(log, term=8) as follower:
                replicate_whole_log(leader, follower)
        assert "lacks entries that it had acknowledged, up to 11" in caplog.text


@pytest.mark.parametrize(
    ("reply", "counts"),
    [
        (AppendReply(3, True, 3), 3),
        (AppendReply(2, True, 3), 0),  # from an earlier term: the follower may have deleted the entries since
        (AppendReply(3, False, 3), 0),
    ],
)
def test_append_reply(reply: AppendReply, counts: int) -> None:
    """An acknowledgement counts only in its own term, and a refusal never counts."""
    with a_node("112") as a:
        a.lead()
        a.receive(a.replication.on_append_reply, "b", reply)
        assert a.peer("b").progress.match_index == counts


def test_an_append_reply_of_a_higher_term_deposes() -> None:
    """A leader that learns of a higher term becomes a follower (figure 2, rules for all servers), and forgets which
    rounds were confirmed."""
    with a_node("112") as a:
        a.lead()
        a.receive(a.replication.on_append_reply, "b", AppendReply(9, False, 0))
        assert (a.state.role, a.state.term, a.state.leader) == (Role.FOLLOWER, 9, None)
        assert a.replication.rounds.confirmed_at == float("-inf")


def test_an_acknowledgement_of_what_there_is_not_stops_the_leader() -> None:
    """If a follower acknowledges entries that the leader doesn't have, one of them has lost data, and the leader
    stops."""
    with a_node("112") as a:
        a.lead()
        with pytest.raises(StorageError, match="acknowledges entry 9, but this leader's log ends at 4"):
            a.receive(a.replication.on_append_reply, "b", AppendReply(3, True, 9))


@pytest.mark.parametrize(
    ("log", "durable", "match", "committed"),
    [
        # The node leads the next term, so its log ends with the first entry of that term.
        ("12", 3, {"b": 3, "c": 3}, 3),
        ("12", 3, {"b": 3}, 0),  # no majority
        ("12", 2, {"b": 3, "c": 3}, 0),  # the leader counts itself only up to its own disk
        ("12", 2, {"b": 3, "c": 3, "d": 3}, 3),  # a majority without the leader is enough
        ("12", 3, {"b": 3, "c": 2}, 0),
        # Figure 8, (c): entry 2 is on a majority, but of an earlier term. (e): it is committed with one of the leader's
        # own term.
        ("12", 3, {"b": 2, "c": 2}, 0),
        ("12", 3, {"b": 2, "c": 2, "d": 2, "e": 2}, 0),
        ("12", 3, {"b": 3, "c": 3, "d": 2, "e": 2}, 3),
    ],
)
def test_commit_rule(log: str, durable: int, match: dict[str, int], committed: int) -> None:
    """When an entry of the leader's own term is on the disks of a majority, it is committed, with all before it
    (5.4.2). The leader's own entry has index 3. Its disk has the log up to `durable`, and `match` says how far each
    follower has it."""
    with a_node(log, voters="abcde") as a:
        a.lead()
        if durable == 3:
            a.outbox.commit_and_send()
        assert a.state.log.durable_index == durable
        a.acknowledge(**match)
        a.replication.advance_commit_index()
        assert a.state.commit_index == committed


@pytest.mark.parametrize(
    ("voters", "followers", "committed"), [("ab", "", 0), ("ab", "b", 2), ("abcd", "b", 0), ("abcd", "bc", 2)]
)
def test_half_of_the_voters_commit_nothing(voters: str, followers: str, committed: int) -> None:
    """Exactly half of the voters is not enough to commit an entry. `followers` are those that have the entry, besides
    the leader.
    """
    with a_node("1", voters=voters) as a:
        a.lead()
        a.outbox.commit_and_send()
        a.acknowledge(**dict.fromkeys(followers, 2))
        a.replication.advance_commit_index()
        assert a.state.commit_index == committed


def test_a_leader_does_not_count_acknowledgements_from_its_previous_term() -> None:
    """A re-elected leader forgets what followers acknowledged in its previous term. Another leader has replaced those
    entries meanwhile, so the same indices now stand for other entries (figure 2).
    """
    with a_node("1", voters="abcde") as a:
        a.lead()  # term 2
        for _ in range(3):
            a.log.append(cmd.NO_OP)
        a.receive(a.replication.on_append_reply, "b", AppendReply(2, True, 5))  # `b` has all 5 entries

        # `c` leads term 3, and replaces all but the first entry. Then this node leads term 4.
        a.receive(a.follower.on_append_entries, "c", appended(3, "13", 1))
        a.lead()
        assert a.terms == "134"  # the term of each entry
        assert a.peer("b").progress.match_index == 0
        # With the old acknowledgement of `b`, this one would make a majority for entry 3.
        a.receive(a.replication.on_append_reply, "c", AppendReply(4, True, 3))
        a.replication.advance_commit_index()
        assert a.state.commit_index == 0


def test_rounds_in_turn() -> None:
    """A round is confirmed once a majority has answered it or a later round. Answers to rounds that never began, or
    from before a reset, don't count.
    """
    with a_node(voters="abcde") as a:
        rounds = QuorumRounds(a.state)
        times = {rounds.begin(float(time)): float(time) for time in (10, 20, 30)}
        first, second, third = times
        rounds.answer(a.peer("b"), third)
        rounds.answer(a.peer("d"), third + 1)
        assert (rounds.confirmed, rounds.answered.get(a.peer("d"), 0), rounds.began_at) == (0, 0, 30.0)
        rounds.answer(a.peer("c"), second)
        assert (rounds.confirmed, rounds.confirmed_at) == (second, 20.0)
        rounds.answer(a.peer("c"), first)
        assert rounds.answered.get(a.peer("c"), 0) == second

        # After a reset, the leader and one follower are no majority of five.
        rounds.reset()
        assert (rounds.confirmed_at, rounds.answered.get(a.peer("b"), 0)) == (float("-inf"), 0)
        fourth = rounds.begin(40.0)
        rounds.answer(a.peer("b"), fourth)
        assert fourth > third and rounds.confirmed_at == float("-inf")


def test_heartbeats_keep_the_leader_in_office() -> None:
    """An idle leader sends each follower an empty `AppendEntries` once per heartbeat interval. From the answers it
    knows when a majority last followed it."""
    with a_node("1") as a:
        a.lead()
        a.outbox.commit_and_send()
        a.replication.send()
        began = a.now
        for name in "bc":
            a.acknowledge(**{name: 2})
        a.network.sent.clear()
        a.replication.send()
        assert a.network.sent == []
        a.now += a.state.options.heartbeat
        a.replication.send()
        (heartbeat,) = a.sent_to("b")
        assert isinstance(heartbeat, AppendEntries) and heartbeat.prev_index <= 2
        a.receive(a.replication.on_append_reply, "b", AppendReply(2, True, 2, round=1))
        assert a.replication.rounds.confirmed_at == began < a.now < began + TIMEOUT


@pytest.mark.parametrize("attentive", [False, True])
def test_who_waits_hears_at_once_of_what_is_committed(attentive: bool) -> None:
    """A follower's reply says whether a watcher or a lock request is waiting on it (`attentive`). The leader tells such
    a follower of a commit at once, and no other.
    """
    with a_node("1") as a:
        a.follower.on_append_entries(a.peer("b"), appended(1, "11", 1))
        a.state.listener.waiting = attentive
        (reply,) = a.receive(a.follower.on_append_entries, "b", appended(1, "111", 2))
        assert isinstance(reply, AppendReply) and reply.attentive == attentive

    # The leader's side.
    with a_node("1") as a:
        a.lead()
        a.outbox.commit_and_send()
        a.replication.send()
        a.network.sent.clear()
        a.acknowledge(b=2)
        a.receive(a.replication.on_append_reply, "c", AppendReply(2, True, 2, attentive=attentive))
        a.replication.advance_commit_index()
        a.replication.send_commit_index()
        assert a.sent_to("c") == ([CommitTo(2, 2)] if attentive else []) and a.sent_to("b") == []


def test_after_a_slow_step_writes_go_before_the_commit_index() -> None:
    """After a slow step, the leader waits `COMMIT_DELAY` before it sends the commit index alone, so that queued writes
    can carry it. Otherwise those writes would wait a second time, while the followers apply the same slow entry.
    """
    with a_node("1") as a:
        a.lead()
        a.outbox.commit_and_send()
        a.replication.send()
        a.network.sent.clear()
        a.receive(a.replication.on_append_reply, "b", AppendReply(2, True, 2))
        a.replication.advance_commit_index()
        # Entry 2 is now committed. The second step comes late, as after slow work, and only the third sends the index.
        for seconds, expected in [(0, []), (10 * COMMIT_DELAY, []), (COMMIT_DELAY, [CommitTo(2, 2)])]:
            a.now += seconds
            a.replication.send_commit_index()
            assert a.sent_to("b") == expected


def test_a_command_too_large_for_a_message_is_not_appended() -> None:
    """A batch that is too large for a message is replaced by an empty one with the same number, and any other such
    command by a no-op. Otherwise it would block replication forever. This holds for local and forwarded commands.
    """
    large = cmd.encode(cmd.Batch(7, 3, 2, [cmd.Put(b"k", bytes(OPTIONS.max_frame_bytes - 200))]))
    small = cmd.encode(cmd.Batch(7, 3, 2, [cmd.Put(b"k", b"v")]))
    no_session = cmd.encode(cmd.OpenSession(bytes(OPTIONS.max_frame_bytes)))
    with a_node("11", term=1) as a:
        a.lead()
        proposed: list[bytes] = []
        forwarding = Forwarding(a.state, a.outbox, a.elections, proposed.append)
        for command in (small, large, no_session):
            forwarding.send(command)
            forwarding.on_propose(a.peer("b"), Propose(a.state.term, command))
    empty = cmd.encode(cmd.Batch(7, 3, 2, []))
    assert proposed == [small, small, empty, empty, cmd.NO_OP, cmd.NO_OP]


def test_an_acknowledgement_waits_for_the_disk() -> None:
    """A follower's answer is held back until the entries are stored (figure 2). So is its answer to a heartbeat that
    follows them, which acknowledges them too."""
    with a_node("1", term=1) as a:
        a.follower.on_append_entries(a.peer("b"), appended(1, "11", 1))
        a.follower.on_append_entries(a.peer("b"), appended(1, "11", 2))
        assert a.sent_to("b") == []
        a.outbox.commit_and_send()
        assert [reply.match_index for reply in a.sent_to("b")] == [2]
