"""When a leader may answer a read, and how a follower asks it, as tables (thesis 6.4; 3.10 for leadership
transfers)."""

from math import inf

import pytest

from replidict.fsm import commands as cmd
from replidict.messages.peer_messages import (
    AddMember,
    AppendEntries,
    AppendReply,
    CommitTo,
    ConfirmLeader,
    LeaderConfirmed,
    ReadIndexReply,
    ReadIndexRequest,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from replidict.options import CLOCK_DRIFT
from replidict.raft.read_index import ASK_ALL_AFTER
from tests.support.raft_parts import TIMEOUT, Parts, a_leader, a_node

Answers = list[int | None]


def make_leader(a: Parts, committed: bool = True) -> None:
    """Make the node a leader with the first entry of its term on its disk. The entry is committed, unless `committed`
    is false."""
    a.lead()
    a.outbox.commit_and_send()
    if committed:
        a.acknowledge(b=a.state.log.last_index, c=a.state.log.last_index)
        a.replication.advance_commit_index()
        a.state.last_applied = a.state.commit_index


def read(a: Parts) -> Answers:
    """Ask for a read index, and return the list to which the answer is added."""
    answers: Answers = []
    a.read_index.ask(answers.append)
    a.read_index.tick()
    return answers


def test_a_round_for_each_read() -> None:
    """The leader answers with its commit index once a majority has confirmed a round that began after the read arrived.
    One round serves all reads that arrived before it (6.4, steps 2 and 3)."""
    with a_node("11") as a:
        make_leader(a)
        first: Answers = []
        a.read_index.ask(first.append)
        second = read(a)
        assert a.sent_to("b") == a.sent_to("c") == [ConfirmLeader(2, 1)]
        third = read(a)
        a.receive(a.read_index.on_leader_confirmed, "b", LeaderConfirmed(2, 1))
        assert (first, second, third) == ([3], [3], [])
        a.receive(a.read_index.on_leader_confirmed, "c", LeaderConfirmed(2, 2))
        assert third == [3]


def test_no_read_before_an_entry_of_the_own_term_is_committed() -> None:
    """A new leader doesn't know yet what is committed, so it can't answer (6.4, step 1)."""
    with a_node("11") as a:
        make_leader(a, committed=False)
        assert read(a) == [None]


@pytest.mark.parametrize(
    ("message", "answers"),
    [
        (LeaderConfirmed(2, 1), [3]),
        (LeaderConfirmed(2, 2), []),  # a round that was never begun
        (LeaderConfirmed(1, 1), []),  # from an earlier term
        (LeaderConfirmed(9, 1), [None]),  # there is, or was, another leader
    ],
)
def test_leader_confirmed(message: LeaderConfirmed, answers: Answers) -> None:
    """Only an answer in the leader's own term confirms the round. If the term is higher, waiting reads fail."""
    with a_node("11") as a:
        make_leader(a)
        waiting = read(a)
        a.receive(a.read_index.on_leader_confirmed, "b", message)
        a.read_index.tick()
        assert waiting == answers


def test_a_round_is_sent_again_to_those_who_did_not_answer() -> None:
    """Messages can be lost with a connection, so the round is sent again every heartbeat interval to nodes that have
    not answered."""
    with a_node("11", voters="abcde") as a:
        make_leader(a)
        read(a)
        a.receive(a.read_index.on_leader_confirmed, "b", LeaderConfirmed(2, 1))
        a.network.sent.clear()
        a.read_index.tick()
        assert a.network.sent == []
        a.now += a.state.options.heartbeat
        a.read_index.tick()
        assert sorted(a.network.sent) == [(name, ConfirmLeader(2, 1)) for name in "cde"]


def test_the_quickest_are_asked_first() -> None:
    """The leader sends a confirmation round only to the followers that confirmed the previous one. It asks all
    followers if those are late, and also once per heartbeat interval, so that it notices a quicker one.
    """
    with a_node("11") as a:
        make_leader(a)

        def asked() -> str:
            """Return the names of the followers that were sent a message since the last call."""
            names = "".join(sorted(name for name, _ in a.network.sent))
            a.network.sent.clear()
            return names

        def confirm(name: str) -> None:
            a.receive(a.read_index.on_leader_confirmed, name, LeaderConfirmed(2, a.read_index._rounds.number))

        a.read_index.end_lease()
        asked()  # discard earlier messages
        read(a)
        assert asked() == "bc"
        confirm("c")
        assert a.read_index.due == inf
        waiting = read(a)
        assert asked() == "c"

        # c is late, so both are asked. b answers first, and gets the next round alone.
        a.now += ASK_ALL_AFTER
        late = read(a)
        assert asked() == "bc"
        confirm("b")
        assert waiting == late == [3]
        read(a)
        assert asked() == "b"
        confirm("b")

        # After a heartbeat interval, both are asked again.
        a.now += a.state.options.heartbeat
        read(a)
        assert asked() == "bc"


def test_waiting_reads_fail_when_the_leader_steps_down() -> None:
    """When a leader steps down, its waiting reads fail, and no further round is due."""
    with a_node("11") as a:
        make_leader(a)
        waiting = read(a)
        assert a.read_index.due < inf
        a.elections.see_term(3)
        a.read_index.tick()
        assert waiting == [None]
        assert a.read_index.due == inf


@pytest.mark.parametrize(
    ("term", "answered", "leader"),
    [(4, LeaderConfirmed(5, 7), None), (5, LeaderConfirmed(5, 7), "b:1"), (6, LeaderConfirmed(6, 7), "b:1")],
)
def test_confirm_leader(term: int, answered: LeaderConfirmed, leader: str | None) -> None:
    """A follower answers with its term, which is on its disk by then. If the leader's term is higher, the node follows
    it."""
    with a_node("11", term=5) as a:
        assert a.receive(a.read_index.on_confirm_leader, "b", ConfirmLeader(term, 7)) == [answered]
        assert (a.state.leader, a.state.store.member.term) == (leader, answered.term)


@pytest.mark.parametrize(
    ("after", "shortest", "transfer", "answers"),
    [
        (0.89, 1.0, False, [3]),
        (0.91, 1.0, False, []),  # a lease is shorter than an election timeout, because clock rates differ
        (0.44, 0.5, False, [3]),
        (0.46, 0.5, False, []),  # a voter with a shorter `election_timeout` shortens the lease
        (0.0, 0.0, False, []),  # a voter has not reported its timeout yet
        (0.89, None, False, [3]),  # a voter that was never connected has promised nothing
        (0.0, 1.0, True, []),  # a node that was told to start an election does not wait until the lease ends
    ],
)
def test_lease(after: float, shortest: float | None, transfer: bool, answers: Answers) -> None:
    """For a while after a majority has answered, the leader answers a read at once, with its commit index 3 (6.4.1).
    `after` is the time since then, and `shortest` is the election timeout of `c`, both in the leader's election
    timeouts."""
    with a_node("11") as a:
        make_leader(a)
        a.peer("c").election_timeout = (shortest or 0.0) * TIMEOUT
        a.peer("c").connections = int(shortest is not None)
        read(a)
        a.receive(a.read_index.on_leader_confirmed, "b", LeaderConfirmed(2, 1))  # `b` confirms round 1 of term 2
        if transfer:
            assert a.transfer.begin("b:1")
            a.transfer.tick()
            assert a.sent_to("b")[-1:] == [TimeoutNow(2)]
        a.now += after * TIMEOUT
        assert read(a) == answers


@pytest.mark.parametrize(("after", "answers"), [(0.89, [3]), (0.91, [])])
def test_a_lease_begins_when_the_leader_asks(after: float, answers: Answers) -> None:
    """The leader's lease counts from when it sent the confirmation request, not from when the answer arrived. It lasts
    for about 0.9 election timeouts (6.4.1).
    """
    with a_node("11") as a:
        make_leader(a)
        asked_at = a.now
        read(a)
        a.now = asked_at + 0.5 * TIMEOUT
        a.receive(a.read_index.on_leader_confirmed, "b", LeaderConfirmed(2, 1))
        a.now = asked_at + after * TIMEOUT
        assert read(a) == answers


@pytest.mark.parametrize(("term", "after", "granted"), [(5, 0.9, False), (5, 1.1, True), (4, 0.0, True)])
def test_confirming_the_leader_is_a_promise_not_to_vote(term: int, after: float, granted: bool) -> None:
    """A follower that confirms the current leader refuses to vote for one election timeout, because the leader's lease
    relies on that. Confirming a leader of an earlier term is no such promise (6.4.1).
    """
    with a_node("11", term=5) as a:
        a.elections.follow(a.peer("b"), 5)
        a.now += 2 * TIMEOUT
        a.receive(a.read_index.on_confirm_leader, "b", ConfirmLeader(term, 7))
        a.now += after * TIMEOUT
        (reply,) = a.receive(a.elections.on_request_vote, "c", RequestVote(6, 2, 1))
        assert isinstance(reply, VoteReply) and reply.granted == granted


@pytest.mark.parametrize("is_elected_again", [False, True])
def test_reads_fail_when_the_leader_steps_down(is_elected_again: bool) -> None:
    """A read that waits for a majority fails, once, if the leader steps down. Being elected again doesn't save the
    read, because another leader may have committed entries beyond its index."""
    with a_leader() as a:
        a.read_index.end_lease()
        answers = read(a)
        a.elections.step_down(2)
        if is_elected_again:
            make_leader(a)
        for _ in range(2):
            a.read_index.tick()
            assert answers == [None]


def test_a_former_leader_begins_no_round() -> None:
    """A read that arrived just before the leader stepped down fails, and no member is asked to confirm that leader."""
    with a_leader() as a:
        answers: Answers = []
        a.read_index.ask(answers.append)
        a.elections.step_down(2)
        a.read_index.tick()
        assert (answers, a.network.sent) == ([None], [])


def test_a_read_waits_for_the_removal_of_expired_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """The read index includes the entry that removes expired keys, even if that entry is not committed yet."""
    with a_leader() as a:
        monkeypatch.setattr(a.state.listener, "expire_due", lambda: 4)
        assert read(a) == [4]


def test_the_only_voter_needs_no_confirmation() -> None:
    """The only voter gives a read its index at once. When it has applied all committed entries, its copy is current
    for as long as it stays the only voter."""
    with a_leader(voters="a") as a:
        # Entry 3 is committed, but not applied yet.
        a.state.last_applied = 2
        assert read(a) == [3]
        a.state.last_applied = 3
        a.read_index.tick()
        assert (a.read_index.lease_until, a.read_index.fresh_as_of) == (inf, inf)


def test_new_reads_do_not_prolong_the_wait_for_a_silent_follower() -> None:
    """If the follower that is asked first stays silent, the other one is asked in time, even while reads keep
    arriving."""
    with a_leader() as a:
        a.read_index.end_lease()
        read(a)
        a.receive(a.read_index.on_leader_confirmed, "b", LeaderConfirmed(2, 1))  # from now on, `b` is asked first
        for _ in range(3):
            read(a)
            a.now += 0.6 * ASK_ALL_AFTER
        assert a.sent_to("c") == [ConfirmLeader(2, 4)]  # term 2, round 4: the round of the last read


def test_a_lost_round_is_repeated_after_an_earlier_one_is_confirmed() -> None:
    """If only the first of two rounds is answered, the second is sent again, so that its read doesn't wait for ever."""
    with a_leader() as a:
        a.read_index.end_lease()
        read(a)
        read(a)
        a.receive(a.read_index.on_leader_confirmed, "b", LeaderConfirmed(2, 1))
        a.now += a.state.options.heartbeat
        a.read_index.tick()
        assert a.sent_to("b") == [ConfirmLeader(2, 2)]


def test_confirmations_keep_the_leader_in_office() -> None:
    """A leader doesn't step down while a majority answers its rounds, even if no acknowledgements arrive."""
    with a_leader() as a:
        a.now += 2 * TIMEOUT
        read(a)
        a.receive(a.read_index.on_leader_confirmed, "b", LeaderConfirmed(2, 1))
        a.elections.tick()
        assert a.state.is_leader


def test_the_lease_ends_with_the_leadership() -> None:
    """A leader that steps down loses its lease. If it is elected again, the answers from its earlier term give it no
    new one."""
    with a_leader() as a:
        a.now += 2 * TIMEOUT
        read(a)
        a.receive(a.read_index.on_leader_confirmed, "b", LeaderConfirmed(2, 1))
        assert read(a) == [3]
        a.elections.see_term(3)
        a.read_index.tick()
        assert a.read_index.lease_until == -inf
        make_leader(a)
        assert read(a) == []
        assert read(a) == [], "beginning a round doesn't bring the old answers back"


def test_the_lease_ends_before_a_successor_is_told_to_stand() -> None:
    """Other threads read under the lease without waiting for the node's next step. So the lease has ended by the time
    that the leader tells a follower to start an election."""
    with a_leader() as a:
        a.read_index.tick()
        assert a.read_index.lease_until > a.now
        a.transfer.begin("b:1")
        a.transfer.tick()
        assert (a.sent_to("b"), a.read_index.lease_until) == ([TimeoutNow(2)], -inf)


def test_a_learner_does_not_shorten_the_lease() -> None:
    """A learner doesn't vote, so the leader keeps its lease although it doesn't know the learner's election timeout."""
    with a_leader() as a:
        a.reconfiguration.ask(AddMember("d:1", voter=False), lambda verdict, why: None)
        a.peer("d").on_connected()
        assert read(a) == [3]


def test_a_leader_is_fresh_only_when_it_has_applied_what_is_committed() -> None:
    """While committed entries are missing from the leader's copy, that copy counts as stale, and there is no lease."""
    with a_leader() as a:
        a.read_index.tick()
        assert a.read_index.fresh_as_of == a.now
        a.log.append(cmd.NO_OP)
        a.acknowledge(b=4, c=4)
        a.replication.advance_commit_index()
        a.read_index.tick()
        assert (a.read_index.lease_until, a.read_index.fresh_as_of) == (-inf, -inf)


def test_a_new_leader_is_not_fresh_before_it_has_committed_in_its_term() -> None:
    """Its copy may lack what earlier leaders have committed, even if a majority has answered its heartbeat."""
    with a_node("11") as a:
        make_leader(a, committed=False)
        a.replication.rounds.confirmed_at = a.now
        a.read_index.note_time()
        assert a.read_index.fresh_as_of == -inf


def test_heartbeats_keep_the_leader_fresh() -> None:
    """The leader's copy is as recent as the last heartbeat that a majority has answered, even if the last round for a
    read is older."""
    with a_leader() as a:
        a.now += 2 * TIMEOUT
        read(a)
        a.receive(a.read_index.on_leader_confirmed, "b", LeaderConfirmed(2, 1))
        a.now += TIMEOUT
        a.replication.send()
        a.receive(a.replication.on_append_reply, "b", AppendReply(2, True, 3, round=2))
        a.read_index.tick()
        assert a.read_index.fresh_as_of == a.now


@pytest.mark.parametrize(("log", "acknowledged", "told"), [("11", 3, True), ("11", 2, False)])
def test_transfer(log: str, acknowledged: int, told: bool) -> None:
    """The leader tells its successor to start an election once that node has the whole log, which ends at index 3.
    Commands that arrive meanwhile wait, and are appended if nobody has taken over within an election timeout (3.10)."""
    with a_node(log) as a:
        make_leader(a, committed=False)
        a.acknowledge(c=acknowledged)
        assert a.transfer.begin() and a.transfer.target
        a.transfer.tick()
        assert (TimeoutNow(2) in a.sent_to("c")) == told

        # A command waits until the transfer times out.
        a.transfer.hold(b"a command")
        a.now += 0.99 * TIMEOUT
        a.transfer.tick()
        assert (a.transfer.target, a.state.log.last_index) == (a.peer("c").address, 3)
        a.now += 0.01 * TIMEOUT
        a.transfer.tick()
        assert a.transfer.target is None
        assert [entry.command for entry in a.state.log.entries_from(4, 1 << 20)] == [b"a command"]


def test_transfer_to_nobody() -> None:
    """A node that is not connected, or not a voter, can't take over. A follower can't transfer leadership."""
    with a_node("11") as a:
        assert not a.transfer.begin("b:1"), "it does not lead"
        make_leader(a)
        a.peer("b").connected = False
        assert not a.transfer.begin("b:1")
        assert not a.transfer.begin("x:1")
        assert a.transfer.begin("c:1")


# -- followers --------------------------------------------------------------------------------------------------------


def test_a_follower_asks_the_leader() -> None:
    """A follower's read is answered once, with the reply to its own request from the leader that it asked."""
    with a_node("11", term=5) as a:
        assert read(a) == [None], "there is no leader"
        a.elections.follow(a.peer("b"), 5)
        answers = read(a)
        (question,) = a.sent_to("b")
        assert isinstance(question, ReadIndexRequest)
        a.receive(a.outbox.on_reply, "c", ReadIndexReply(5, question.request_id, 1))
        a.receive(a.outbox.on_reply, "b", ReadIndexReply(5, question.request_id + 1, 1))
        assert answers == []
        for _ in range(2):
            a.receive(a.outbox.on_reply, "b", ReadIndexReply(5, question.request_id, 2))
        assert answers == [2]


def test_a_follower_is_asked() -> None:
    """A node that is not the leader immediately answers a request for a read index with None."""
    with a_node("11", term=5) as a:
        replies = a.receive(a.read_index.on_read_index_request, "b", ReadIndexRequest(5, 7))
        assert replies == [ReadIndexReply(5, 7, None)]


@pytest.mark.parametrize(("voters", "term", "answered"), [("abc", 2, True), ("abc", 1, False), ("abcde", 2, False)])
def test_a_question_is_an_answer(voters: str, term: int, answered: bool) -> None:
    """A follower's request for a read index in the leader's term also confirms the leader. With three voters that makes
    a majority, so the leader answers at once (rule 3).
    """
    with a_node("11", voters=voters) as a:
        make_leader(a)
        # The leader is in term 2, and its commit index is 3. The request has the id 7.
        replies = a.receive(a.read_index.on_read_index_request, "b", ReadIndexRequest(term, 7))
        assert replies == ([ReadIndexReply(2, 7, 3)] if answered else [])


def test_a_learner_does_not_confirm_the_leader() -> None:
    """Neither a learner's request nor its confirmation counts towards a majority, because the voters may have elected
    another leader. The learner gets its read index only after a voter has confirmed.
    """
    with a_node("11") as a:
        make_leader(a)
        a.reconfiguration.ask(AddMember("d:1", voter=False), lambda verdict, why: None)
        a.peer("d").connected = True
        assert a.receive(a.read_index.on_read_index_request, "d", ReadIndexRequest(2, 7)) == []
        a.read_index.tick()
        assert a.receive(a.read_index.on_leader_confirmed, "d", LeaderConfirmed(2, 1)) == []
        a.receive(a.read_index.on_leader_confirmed, "b", LeaderConfirmed(2, 1))
        assert a.sent_to("d") == [ReadIndexReply(2, 7, 3)]


def test_the_answer_goes_back_by_its_connection() -> None:
    """The leader answers a follower only on the connection of the request. If the send queue is full, it answers
    later."""
    with a_node("11", voters="abcde") as a:
        make_leader(a)
        # `b` sends the requests 1 and 2, and `c` sends request 3.
        for number, name in enumerate("bbc", 1):
            a.receive(a.read_index.on_read_index_request, name, ReadIndexRequest(2, number))
        a.peer("c").connections += 1  # c reconnects, so it gets no answer
        a.read_index.tick()

        # `d` and `b` confirm the leader, but its send queue is full when it can answer.
        a.receive(a.read_index.on_leader_confirmed, "d", LeaderConfirmed(2, 1))
        a.network.sent.clear()
        a.network.full = True
        a.receive(a.read_index.on_leader_confirmed, "b", LeaderConfirmed(2, 1))
        a.outbox.retry_answers()
        assert a.network.sent == []
        a.network.full = False
        a.outbox.retry_answers()
        # Each reply has the term, the request's id and the read index.
        assert a.network.sent == [("b", ReadIndexReply(2, 1, 3)), ("b", ReadIndexReply(2, 2, 3))]


@pytest.mark.parametrize("what", ["nothing", "the connection", "a new connection", "the leader", "the member"])
def test_calls_that_are_lost(what: str) -> None:
    """A request to the leader fails if its connection closes, if there is another leader, or if the leader is removed.
    A later reply is ignored."""
    with a_node(term=5) as a:
        answers: list[object] = []
        assert not a.outbox.ask_leader(ReadIndexRequest, answers.append), "nobody leads"
        leader = a.peer("b")
        a.elections.follow(leader, 5)
        assert a.outbox.ask_leader(ReadIndexRequest, answers.append)
        (question,) = a.sent_to("b")
        assert isinstance(question, ReadIndexRequest)
        match what:
            case "the connection":
                leader.connected = False
            case "a new connection":
                leader.connections += 1
            case "the leader":
                a.elections.follow(a.peer("c"), 6)
            case "the member":
                del a.state.peers["b:1"]
        a.outbox.fail_lost_requests()
        assert answers == ([] if what == "nothing" else [None])
        reply = ReadIndexReply(5, question.request_id, 1)
        for _ in range(2):
            a.outbox.on_reply(leader, reply)
            a.outbox.fail_lost_requests()
            assert answers == ([reply] if what == "nothing" else [None])


def test_a_full_queue_is_no_question() -> None:
    """If the send queue is full, the request is not sent, and nobody waits for a reply."""
    with a_node(term=5) as a:
        answers: list[object] = []
        a.elections.follow(a.peer("b"), 5)
        a.network.full = True
        assert not a.outbox.ask_leader(ReadIndexRequest, answers.append)
        a.peer("b").connected = False
        a.outbox.fail_lost_requests()
        assert answers == []


@pytest.mark.parametrize(
    ("echo", "age", "commit", "as_of"),
    [
        (1.0, 0.1, 2, 1.0 - 0.1 * (1 + CLOCK_DRIFT)),
        (1.0, inf, 2, -inf),  # the leader does not know yet what is committed
        (0.0, 0.1, 2, -inf),  # the leader has no time stamp from this process yet
        (9.0, 0.1, 2, -inf),  # this machine's clock has started again
        (1.0, 0.1, 3, -inf),  # something that was committed then is not applied here yet
    ],
)
def test_freshness(echo: float, age: float, commit: int, as_of: float) -> None:
    """A follower computes, by its own clock, the time up to which its copy is known to be complete. The leader returns
    the follower's time stamp (`echo`), and says how long before that it was last confirmed as the leader (`age`).
    """
    with a_node("11", committed=2) as a:
        a.now = 2.0
        a.state.last_applied = 2
        a.receive(a.follower.on_append_entries, "b", AppendEntries(1, 2, 1, commit, [], 1, echo, age))
        a.read_index.tick()
        assert a.read_index.fresh_as_of == as_of


def test_a_reading_follower_is_told_the_commit_index_at_once() -> None:
    """A follower that was given a read index can't answer until it knows that this index is committed. So the leader
    tells it without the usual delay."""
    with a_leader() as a:
        a.receive(a.read_index.on_read_index_request, "b", ReadIndexRequest(2, 7))
        a.replication.send_commit_index()
        assert a.sent_to("b") == [ReadIndexReply(2, 7, 3), CommitTo(2, 3)]


def test_a_new_leader_does_not_make_a_copy_stale() -> None:
    """A follower still knows how recent its copy is after a message from a new leader, which can't tell that yet."""
    with a_node("11", committed=2) as a:
        a.now = 2.0
        a.state.last_applied = 2
        # The first leader vouches for the copy as of the follower's time 1.0 (`echo`). The second has not been
        # confirmed by a majority yet, so its `age` is infinite.
        a.receive(a.follower.on_append_entries, "b", AppendEntries(1, 2, 1, 2, [], echo=1.0, age=0.0))
        a.receive(a.follower.on_append_entries, "c", AppendEntries(2, 2, 1, 2, [], echo=1.5, age=inf))
        a.read_index.tick()
        assert a.read_index.fresh_as_of == 1.0


def test_a_former_leader_knows_how_fresh_it_is() -> None:
    """When a leader steps down, its copy is still complete up to the last round that a majority has confirmed."""
    with a_node("11") as a:
        make_leader(a)
        a.now = 5.0
        read(a)
        a.receive(a.read_index.on_leader_confirmed, "b", LeaderConfirmed(2, 1))
        a.read_index.tick()
        fresh = a.read_index.fresh_as_of
        a.now = 6.0
        a.elections.see_term(9)
        a.read_index.tick()
        assert a.read_index.fresh_as_of == fresh > 0


def test_acknowledgements_become_one() -> None:
    """Acknowledgements that wait for the same sync are sent as one, with the highest index. If the term has risen
    meanwhile, the message is a refusal."""
    with a_node() as a:
        b = a.peer("b")
        # A reply has the term, whether it is a success, and the acknowledged index.
        for reply in (AppendReply(1, True, 3), AppendReply(1, True, 2)):
            a.outbox.send_after_commit(b, reply)
        assert a.network.sent == []
        a.outbox.commit_and_send()
        assert a.sent_to("b") == [AppendReply(1, True, 3)]

        # The term rises while an acknowledgement waits for the sync.
        a.network.sent.clear()
        a.outbox.send_after_commit(b, AppendReply(1, True, 4))
        a.elections.see_term(2)
        a.outbox.commit_and_send()
        assert a.sent_to("b") == [AppendReply(2, False, 0)]
